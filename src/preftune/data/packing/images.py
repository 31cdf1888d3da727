"""Image inputs of vision-language models. The `transformers` processor turns an image into tokens and pixel values."""

from __future__ import annotations

import copy
import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from preftune.data.images import open_image, read_image
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.language import t


class _RecordingTokenizer:
    """Wraps a processor's tokenizer to record its input: the prompt with the image tokens expanded."""

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        self.text = ""
        self.ids: list[int] = []

    def __call__(self, text: Any = None, **options: Any) -> Any:
        self.text = text if isinstance(text, str) else text[0]
        encoded = self.tokenizer(text, **options)
        self.ids = torch.as_tensor(encoded["input_ids"]).flatten().tolist()
        return encoded

    def __getattr__(self, name: str) -> Any:
        return getattr(self.tokenizer, name)


class ImageReader:
    """Runs a model's processor on the images of a prompt."""

    def __init__(self, processor: Any) -> None:
        self.processor = processor
        self.expanded = lru_cache(2**16)(lambda text, images: self.read(text, images)[0])
        """Return only the expanded text. Cached, because a run asks for it several times."""
        self.token_ids = torch.tensor(
            [int(token) for token in processor.image_token_ids if token is not None], dtype=torch.long
        )

    def read(self, text: str, images: Sequence[str]) -> tuple[str, dict[str, Tensor]]:
        """Return the text with image tokens expanded, and the processor's tensors. Raises `UserError` on failure."""
        processor = copy.copy(self.processor)
        opened = [open_image(image) for image in images]
        recorder = _RecordingTokenizer(self.processor.tokenizer)
        processor.tokenizer = recorder
        try:
            inputs = processor(text=[text], images=[opened], return_tensors="pt")
        except Exception as error:  # processors raise anything if a text and its images don't match
            reason = str(error).partition("\n")[0] or type(error).__name__
            what = t("the model's processor refuses the images of a prompt: {error}", reason)
            raise UserError(what, fix="The chat template must write each image: use the model's own.") from error
        ids = inputs["input_ids"].flatten()
        if ids.tolist() != recorder.ids:
            what = t("images are not supported for {kind}: it changes the tokens of a prompt", type(processor).__name__)
            raise UserError(what, fix="Please report the architecture.")
        if len(self.token_ids) and not torch.isin(ids, self.token_ids).any():
            what = "the chat template leaves out the images of a prompt"
            raise UserError(what, fix="The chat template must write each image: use the model's own.")
        return recorder.text, {name: value for name, value in inputs.items() if isinstance(value, Tensor)}


class PromptTokens(list[int]):
    """The token ids of a prompt, with its images if it has any."""

    def __init__(self, ids: Iterable[int], images: PromptImages | None = None) -> None:
        super().__init__(ids)
        self.images = images


def get_prompt_images(prompt: Sequence[int]) -> PromptImages | None:
    """Return the images of a prompt from `ChatTokenizer.encode_prompt`."""
    return getattr(prompt, "images", None)


_TEXT_INPUT_NAMES = ("input_ids", "attention_mask", "token_type_ids", "mm_token_type_ids")


@dataclass(frozen=True)
class PromptImages:
    """The images of a prompt, as paths or `data:` URLs that are loaded again for each batch.

    `text` is the rendered prompt, and `turns` are its turns.
    """

    reader: ImageReader
    text: str
    files: tuple[str, ...]
    turns: tuple[Message, ...] = ()

    def tensors(self) -> dict[str, Tensor]:
        """Return the model's image inputs."""
        inputs = self.reader.read(self.text, self.files)[1]
        return {name: value for name, value in inputs.items() if name not in _TEXT_INPUT_NAMES}


def hash_image_files(prompts: Iterable[PromptImages | None]) -> dict[str, str]:
    """Return one SHA-256 over the prompts' image files, or an empty dict without any. Inline images are skipped."""
    files: set[str] = set()
    for images in prompts:
        if images is not None:
            files.update(file for file in images.files if not file.startswith("data:"))
    if not files:
        return {}
    hashes = "".join(hashlib.sha256(read_image(file)).hexdigest() for file in sorted(files))
    return {"images": hashlib.sha256(hashes.encode()).hexdigest()}


@dataclass(frozen=True)
class BatchImages:
    """The model's image inputs for each record of a batch."""

    records: tuple[Mapping[str, Tensor], ...]
    token_ids: Tensor
    """The ids of image tokens."""
    prompts: tuple[PromptImages | None, ...]
    """The source images of each record."""

    @classmethod
    def of(cls, prompts: Sequence[PromptImages | None]) -> BatchImages | None:
        """Process the images of these prompts. Returns None if there are none."""
        reader = next((images.reader for images in prompts if images is not None), None)
        if reader is None:
            return None
        records = tuple({} if images is None else images.tensors() for images in prompts)
        return cls(records, reader.token_ids, tuple(prompts))

    def to(self, device: torch.device | str) -> BatchImages:
        """Move the tensors to a device."""
        records = []
        for record in self.records:
            records.append({name: value.to(device, non_blocking=True) for name, value in record.items()})
        return replace(self, records=tuple(records), token_ids=self.token_ids.to(device))

    def part(self, indices: Sequence[int]) -> BatchImages | None:
        """Select the inputs of some records. Returns None if they have no images."""
        records = tuple(self.records[index] for index in indices)
        return replace(self, records=records) if any(records) else None

    def joined(self, times: Sequence[int], names: Sequence[str] = ()) -> dict[str, Tensor]:
        """Return the model's keyword arguments, with record i repeated `times[i]` times.

        Tensors are zero-padded and concatenated as the processor does it. If `names` is given, only those are returned.
        """
        by_name: dict[str, list[Tensor]] = {}
        for record, count in zip(self.records, times, strict=True):
            for name, tensor in record.items():
                if count > 0 and (not names or name in names):
                    by_name.setdefault(name, []).extend([tensor] * count)
        return {name: _pad_and_concatenate(tensors) for name, tensors in by_name.items()}


def _pad_and_concatenate(tensors: Sequence[Tensor]) -> Tensor:
    shapes = [tensor.shape[1:] for tensor in tensors]
    largest = [max(sizes) for sizes in zip(*shapes, strict=True)]
    padded = []
    for tensor in tensors:
        padding = []
        for size, target in zip(reversed(tensor.shape[1:]), reversed(largest)):
            padding += [0, target - size]
        padded.append(F.pad(tensor, padding))
    return torch.cat(padded)
