"""Images of prompts as a model reads them. Its `transformers` processor says which tokens and which numbers an image becomes."""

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


class _Noting:
    """The tokenizer of a processor. It notes the text that it gets: the prompt with all tokens of its images."""

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer, self.text = tokenizer, ""

    def __call__(self, text: Any = None, **options: Any) -> Any:
        self.text = text if isinstance(text, str) else text[0]
        return self.tokenizer(text, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.tokenizer, name)


class ImageReader:
    """Reads images with the processor of a model."""

    def __init__(self, processor: Any) -> None:
        self.processor = processor
        self.expanded = lru_cache(2**16)(lambda text, images: self.read(text, images)[0])
        """The text alone: a run asks for it several times."""
        self.token_ids = torch.tensor(
            [int(token) for token in processor.image_token_ids if token is not None], dtype=torch.long
        )

    def read(self, text: str, images: Sequence[str]) -> tuple[str, dict[str, Tensor]]:
        """The text with all tokens of its images, and what the processor makes of both. Raises UserError, also for a broken image."""
        processor, opened = copy.copy(self.processor), [open_image(image) for image in images]
        processor.tokenizer = noting = _Noting(self.processor.tokenizer)
        try:
            made = processor(text=[text], images=[opened], return_tensors="pt")
        except (ValueError, IndexError, StopIteration) as error:
            what = t(
                "the model's processor refuses the images of a prompt: {error}",
                str(error).partition("\n")[0] or type(error).__name__,
            )
            raise UserError(what, fix="The chat template must write each image: use the model's own.") from error
        return noting.text, {name: value for name, value in made.items() if isinstance(value, Tensor)}


class PromptTokens(list[int]):
    """The token ids of a prompt, with its images if it has any."""

    def __init__(self, ids: Iterable[int], images: PromptImages | None = None) -> None:
        super().__init__(ids)
        self.images = images


def images_of(prompt: Sequence[int]) -> PromptImages | None:
    """The images of a prompt that `ChatTokenizer.encode_prompt` gave."""
    return getattr(prompt, "images", None)


_OF_TOKENS = ("input_ids", "attention_mask", "token_type_ids", "mm_token_type_ids")


@dataclass(frozen=True)
class PromptImages:
    """The images of a prompt: files or `data:` addresses, which are opened again for each batch. `text` is what the chat template wrote.

    `turns` are those of the prompt.
    """

    reader: ImageReader
    text: str
    files: tuple[str, ...]
    turns: tuple[Message, ...] = ()

    def tensors(self) -> dict[str, Tensor]:
        """What the model reads of them."""
        made = self.reader.read(self.text, self.files)[1]
        return {name: value for name, value in made.items() if name not in _OF_TOKENS}


def files_hash(prompts: Iterable[PromptImages | None]) -> dict[str, str]:
    """SHA-256 of all image files of these prompts; nothing if there are none. Images in the data itself are not among them."""
    files = {file for images in prompts if images is not None for file in images.files if not file.startswith("data:")}
    each = "".join(hashlib.sha256(read_image(file)).hexdigest() for file in sorted(files))
    return {"images": hashlib.sha256(each.encode()).hexdigest()} if files else {}


@dataclass(frozen=True)
class BatchImages:
    """What a model reads of the images of a batch, for each of its records."""

    records: tuple[Mapping[str, Tensor], ...]
    token_ids: Tensor
    """The ids that stand for images."""
    prompts: tuple[PromptImages | None, ...]
    """What they were made of."""

    @classmethod
    def of(cls, prompts: Sequence[PromptImages | None]) -> BatchImages | None:
        """The images of these prompts; None if there are none."""
        reader = next((images.reader for images in prompts if images is not None), None)
        if reader is None:
            return None
        return cls(tuple({} if one is None else one.tensors() for one in prompts), reader.token_ids, tuple(prompts))

    def to(self, device: torch.device | str) -> BatchImages:
        """The same on a device."""
        records = tuple(
            {name: value.to(device, non_blocking=True) for name, value in record.items()} for record in self.records
        )
        return replace(self, records=records, token_ids=self.token_ids.to(device))

    def part(self, indices: Sequence[int]) -> BatchImages | None:
        """Those of some records."""
        records = tuple(self.records[index] for index in indices)
        return replace(self, records=records) if any(records) else None

    def joined(self, times: Sequence[int], names: Sequence[str] = ()) -> dict[str, Tensor]:
        """The arguments of the model, those of each record so often, as the processor joins them: with zeros where others are larger.

        Only these `names`, if there are any.
        """
        rows = [record for record, count in zip(self.records, times, strict=True) for _ in range(count)]
        known = dict.fromkeys(name for row in rows for name in row if not names or name in names)
        return {name: _joined([row[name] for row in rows if name in row]) for name in known}


def _joined(tensors: Sequence[Tensor]) -> Tensor:
    largest = [max(sizes) for sizes in zip(*(tensor.shape[1:] for tensor in tensors), strict=True)]
    room = lambda tensor: [
        n for size, most in zip(reversed(tensor.shape[1:]), reversed(largest)) for n in (0, most - size)
    ]
    return torch.cat([F.pad(tensor, room(tensor)) for tensor in tensors])
