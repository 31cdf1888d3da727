"""How a model reads images: with which parts, and whether prompts with images can stand in one packed row."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
import transformers
from torch import nn
from transformers import MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING, PROCESSOR_MAPPING, AutoImageProcessor
from transformers.utils import cached_file

from preftune.data.packing.batch import collate
from preftune.data.packing.images import PromptImages
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.errors import UserError
from preftune.language import t
from preftune.models.rounding import TOLERANCE


def parts_beside_text(model: Any) -> dict[str, nn.Module]:
    """The parts of a transformers model that read images and sound, by name; none of a model for text alone."""
    parts, text = dict(model.base_model.named_children()), model.get_decoder()
    if model.base_model is text or text not in parts.values():
        return {}
    return {f"{model.base_model_prefix}.{name}": part for name, part in parts.items() if part is not text}


@torch.no_grad()
def prove_images(backbone: Any, prompts: Iterable[PromptImages | None]) -> None:
    """Keep the packed row for prompts with images where it gives this model's own numbers, else fall back to padded rows with a notice.

    The shortest of the prompts shows it. Raises UserError where padded rows do not give them either.
    """
    images = (
        None
        if backbone.proven
        else min((one for one in prompts if one is not None), key=lambda one: len(one.text), default=None)
    )
    if images is None:
        return
    backbone.proven, packed = True, backbone.packed
    made = {name: value.to(backbone.device) for name, value in images.reader.read(images.text, images.files)[1].items()}
    ids = made["input_ids"][0].cpu().numpy()
    text = ids[~np.isin(ids, images.reader.token_ids)]
    responses = (text[:2], text[:3], text[:1])
    record = TokenizedRecord("probe", "", ids, responses, (True,) * 3, np.zeros(3), np.zeros((3, 3)), images=images)
    batch = collate([record]).to(backbone.device)
    same = lambda ours, others: bool((ours - others).abs().max() < TOLERANCE[torch.float32] * others.abs().max())
    with backbone.unrounded():  # what bf16 rounds away may hide that tokens of an image see each other
        backbone.use_packed(False)
        theirs = backbone.decoder(**made, use_cache=False).last_hidden_state[0]
        try:
            padded = backbone(batch)
            known = same(padded[: len(ids)], theirs)
        except Exception:  # an unknown architecture may raise anything
            known = False
        if not known:
            what = t(
                "images are not supported for {kind}: it reads more than their pixels and positions",
                type(backbone.hf).__name__,
            )
            raise UserError(what, where="model", fix="Please report the architecture.")
        if not packed:
            return
        backbone.use_packed(True)
        with contextlib.suppress(Exception):
            if same(backbone(batch), padded):
                return
        backbone.use_packed(False)
        line = "{kind} reads prompts with images as padded rows instead of one packed row: same numbers, more tokens."
        backbone.notices.append(t(line, type(backbone.hf).__name__))


FILES = ("processor_config.json", "preprocessor_config.json", "video_preprocessor_config.json")
"""The files that say how a model reads images, sound and video. Other programs do not start without them."""


def reads_images(config: Any) -> bool:
    """Whether a model with this config reads images."""
    return type(config) in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING


def processor_files(path: str) -> dict[str, bytes]:
    """The files about processors in a folder or on the Hub, by name."""
    read = {"_raise_exceptions_for_missing_entries": False, "_raise_exceptions_for_connection_errors": False}
    found = {name: cached_file(path, name, **read) for name in FILES}
    return {name: open(file, "rb").read() for name, file in found.items() if file is not None}


def read_processor(path: str, config: Any, tokenizer: Any) -> Any:
    """The processor around this tokenizer. It reads no videos: the part of transformers for these needs torchvision."""
    named = (json.loads(content).get("processor_class") for content in processor_files(path).values())
    kind: Any = getattr(transformers, next(filter(None, named), ""), None) or PROCESSOR_MAPPING[type(config)]

    class ImageProcessor(kind):
        def check_argument_for_proper_class(self, argument_name: str, argument: Any) -> Any:
            return None if argument is None else super().check_argument_for_proper_class(argument_name, argument)

    parts = {"image_processor": AutoImageProcessor.from_pretrained(path), "tokenizer": tokenizer}
    settings, _ = kind.get_processor_dict(path)
    return ImageProcessor.from_args_and_dict([parts.get(name) for name in kind.get_attributes()], settings)
