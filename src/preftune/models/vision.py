"""Vision-language models (VLM): their processors, their non-text modules, and whether image prompts can be packed."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
import transformers
from torch import Tensor, nn
from transformers import MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING, PROCESSOR_MAPPING, AutoImageProcessor
from transformers.utils import cached_file, is_torchvision_available

from preftune.data.packing.batch import Batch, collate
from preftune.data.packing.images import PromptImages
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.errors import UserError
from preftune.language import t
from preftune.models.rounding import HIDDEN_STATE_TOLERANCE


def find_non_text_modules(model: Any) -> dict[str, nn.Module]:
    """Return a transformers model's vision and audio modules, by name; empty for a text-only model."""
    body = model.base_model
    text = model.get_decoder()
    if body is text:
        return {}
    prefix = "" if body is model else f"{model.base_model_prefix}."
    parts = dict(body.named_children())
    has_text_part = text in parts.values() or (body is model and "language_model" in parts)
    if not has_text_part:
        return {}
    head = model.get_output_embeddings()
    return {prefix + name: part for name, part in parts.items() if part is not head and text not in part.modules()}


@torch.no_grad()
def verify_image_packing(backbone: Any, prompts: Iterable[PromptImages | None]) -> None:
    """Verify that packing reproduces the model's outputs on image prompts, else fall back to padding with a notice.

    The check runs once, on the shortest prompt. Raises UserError if padded rows don't reproduce them either, or if
    the image doesn't change the model's outputs.
    """
    if backbone.proven:
        return
    with_images = [prompt for prompt in prompts if prompt is not None]
    if not with_images:
        return
    images = min(with_images, key=lambda prompt: len(prompt.text))
    backbone.proven = True  # the check itself runs the backbone
    was_packed = backbone.packed
    processed = images.reader.read(images.text, images.files)[1]
    inputs = {name: value.to(backbone.device) for name, value in processed.items()}
    ids = inputs["input_ids"][0].cpu().numpy()
    text = ids[~np.isin(ids, images.reader.token_ids)]
    responses = (text[:2], text[:3], text[:1])
    record = TokenizedRecord("probe", "", ids, responses, (True,) * 3, np.zeros(3), np.zeros((3, 3)), images=images)
    batch = collate([record]).to(backbone.device)
    with backbone.compute_in_fp32():  # bf16 rounding could hide that the tokens of an image attend to each other
        backbone.use_packed(False)
        try:
            padded = _verify_padded_rows(backbone, batch, inputs)
        except UserError:
            backbone.proven = False
            backbone.use_packed(was_packed)
            raise
        if not was_packed:
            return
        backbone.use_packed(True)
        with contextlib.suppress(Exception):
            if _states_match(backbone(batch), padded):
                return
        backbone.use_packed(False)
        line = "{kind} reads prompts with images as padded rows instead of one packed row: same numbers, more tokens."
        backbone.notices.append(t(line, type(backbone.hf).__name__))


def _verify_padded_rows(backbone: Any, batch: Batch, inputs: dict[str, Tensor]) -> Tensor:
    """Return the batch's padded hidden states. Raises UserError unless they are those of the processor's `inputs`."""
    kind = type(backbone.hf).__name__
    unsupported = t("images are not supported for {kind}: it reads more than their pixels and positions", kind)
    other_pixels = {name: 1 - value for name, value in inputs.items() if _holds_pixels(name, value)}
    try:
        expected = _compute_plain_states(backbone, inputs)
        with_other_image = _compute_plain_states(backbone, inputs | other_pixels)
        padded: Tensor = backbone(batch)
        matches = _states_match(padded[: len(expected)], expected)
    except Exception as error:  # an unknown architecture may raise anything
        raise UserError(unsupported, where="model", fix="Please report the architecture.") from error
    if torch.equal(expected, with_other_image):
        what = t("the images do not reach {kind}: its outputs are the same with other pixels", kind)
        raise UserError(what, where="model", fix="Use another vision-language model, or data without images.")
    if not matches:
        raise UserError(unsupported, where="model", fix="Please report the architecture.")
    return padded


def _holds_pixels(name: str, value: Tensor) -> bool:
    return value.is_floating_point() and not any(word in name for word in ("mask", "size", "position"))


class _DecoderFinishedError(Exception):
    """Ends a forward pass before the head, whose logits for a whole prompt could take gigabytes."""


def _compute_plain_states(backbone: Any, inputs: dict[str, Tensor]) -> Tensor:
    """Return one prompt's [T, D] hidden states from the whole model, which may prepare inputs for its decoder."""
    captured: list[Tensor] = []

    def capture(module: nn.Module, arguments: Any, output: Any) -> None:
        captured.append(output.last_hidden_state[0])
        raise _DecoderFinishedError

    with backbone.decoder.register_forward_hook(capture), contextlib.suppress(_DecoderFinishedError):
        backbone.hf(**inputs, use_cache=False)
    return captured[0]


def _states_match(actual: torch.Tensor, expected: torch.Tensor) -> bool:
    """Return whether two fp32 hidden states are equal within rounding."""
    return bool((actual - expected).abs().max() < HIDDEN_STATE_TOLERANCE[torch.float32] * expected.abs().max())


PROCESSOR_FILES = ("processor_config.json", "preprocessor_config.json", "video_preprocessor_config.json")
"""The files that configure image, audio and video preprocessing. Other programs do not start without them."""


def is_vision_language_model(config: Any) -> bool:
    """Return whether a model with this config accepts images."""
    return type(config) in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING


def read_processor_files(path: str) -> dict[str, bytes]:
    """Read the processor config files of a local or Hub model, by name."""
    options = {"_raise_exceptions_for_missing_entries": False, "_raise_exceptions_for_connection_errors": False}
    files = {name: cached_file(path, name, **options) for name in PROCESSOR_FILES}
    return {name: open(file, "rb").read() for name, file in files.items() if file is not None}


def _missing_torchvision_error(config: Any) -> UserError:
    what = t("the image processor of {type} needs torchvision, which is not installed", config.model_type)
    return UserError(what, where="model", fix="Run `pip install torchvision`.")


def load_processor(path: str, config: Any, tokenizer: Any) -> Any:
    """Load the model's processor with this tokenizer. Video is left out: transformers needs torchvision for it."""
    class_names = (json.loads(content).get("processor_class") for content in read_processor_files(path).values())
    class_name = next(filter(None, class_names), "")
    processor_class: Any = getattr(transformers, class_name, None) or PROCESSOR_MAPPING[type(config)]

    if getattr(processor_class, "is_dummy", False):
        raise _missing_torchvision_error(config)

    class ImageProcessor(processor_class):
        def check_argument_for_proper_class(self, argument_name: str, argument: Any) -> Any:
            if argument is None:
                return None
            return super().check_argument_for_proper_class(argument_name, argument)

    try:
        parts = {"image_processor": AutoImageProcessor.from_pretrained(path), "tokenizer": tokenizer}
    except (ImportError, ValueError) as error:
        if is_torchvision_available() or "torchvision" not in str(error).lower():
            raise
        raise _missing_torchvision_error(config) from error
    settings, _ = processor_class.get_processor_dict(path)
    ImageProcessor.__name__ = processor_class.__name__
    return ImageProcessor.from_args_and_dict([parts.get(name) for name in processor_class.get_attributes()], settings)
