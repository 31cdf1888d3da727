"""Image preference datasets: rows with a prompt and image files. Every file is validated before the run starts."""

from __future__ import annotations

import hashlib
import io
import os
from collections.abc import Iterator, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image, ImageOps, UnidentifiedImageError
from torch import Tensor

from preftune.data.dataset import DroppedRow
from preftune.data.formats.files import DataSource, hash_sources, resolve_sources
from preftune.data.formats.order import pairwise_preferences, response_quality_values
from preftune.data.formats.table import FORMATS
from preftune.data.held_out import choose_split_rule, split_examples
from preftune.data.lineage import collect_annotation_ids
from preftune.data.reasons import RowError, get_reason_fix, get_reason_meaning
from preftune.data.records import Example
from preftune.data.tables.columns import get_value_at
from preftune.diffusion.methods import ImageConfig, ImageData
from preftune.errors import UserError
from preftune.home import cache_home
from preftune.language import t
from preftune.runs.resume import ResumeState


@dataclass(frozen=True)
class ImagePair:
    """One row: a prompt and its image files, the preferred one first."""

    id: str
    where: str
    prompt: str
    files: tuple[Path, ...]
    share: float = 1.0
    """Fraction of the votes for the first image."""

    @property
    def tokens(self) -> int:
        """Number of images, which the log counts in place of tokens."""
        return len(self.files)


@dataclass(frozen=True)
class ImageTable:
    """The rows of a data section, and a SHA-256 of the table and all its images."""

    pairs: list[ImagePair]
    hashes: dict[str, str]
    judgements: dict[str, str] = field(default_factory=dict)
    """The human annotations behind the rows, by feedback project."""


def read_image_splits(
    config: ImageConfig, columns: Sequence[str], resolution: int, resume: ResumeState | None = None
) -> tuple[ImageTable, ImageTable | None]:
    """Read the training rows and, if configured, held-out rows: from `eval_data`, or split from `data` by prompt.

    Raises UserError, with file and line, if a row lacks a prompt or image file, or an image is broken or too small.
    """
    train = read_image_table(config.data, columns, resolution)
    held_out = None
    if config.eval_data is not None:
        held_out = read_image_table(config.eval_data, columns, resolution)
    elif config.eval_fraction:
        eval_prompts = _select_eval_prompts({pair.prompt for pair in train.pairs}, config, resume)
        held_out = ImageTable([pair for pair in train.pairs if pair.prompt in eval_prompts], {})
        train = replace(train, pairs=[pair for pair in train.pairs if pair.prompt not in eval_prompts])
        if not train.pairs:
            raise UserError(
                "no row is left to train on: all have the same prompt",
                where="eval_fraction",
                fix="Give `eval_data` instead.",
            )
    if held_out and config.eval_limit:
        held_out = ImageTable(held_out.pairs[: config.eval_limit], held_out.hashes)
    return train, held_out


def _select_eval_prompts(prompts: Set[str], config: ImageConfig, resume: ResumeState | None) -> set[str]:
    """Return the prompts that the run holds out for evaluation."""
    rule = choose_split_rule(config, resume)
    if not isinstance(rule, int):
        _, held_out = split_examples([Example(prompt, ()) for prompt in prompts], config.eval_fraction, rule)
        return {str(example.prompt) for example in held_out}
    order = np.random.default_rng(rule).permutation(len(prompts))
    count = max(1, round(len(prompts) * config.eval_fraction))
    sorted_prompts = sorted(prompts)
    return {sorted_prompts[index] for index in order[:count]}


def read_image_table(config: ImageData, columns: Sequence[str], resolution: int) -> ImageTable:
    """Read and validate all rows of a data section. Relative image paths are resolved against the table's folder."""
    files = resolve_sources(list(config.path))
    annotated = list[Example]()
    pairs = [pair for file in files for pair in _iter_pairs(file, config, columns, annotated)][: config.limit]
    if not pairs:
        what = "no image was preferred over another" if annotated else "there are no rows"
        raise UserError(what, where=", ".join(config.path))
    digest = hashlib.sha256(hash_sources(files).encode())
    with ThreadPoolExecutor(os.cpu_count()) as pool:  # image decoding releases the GIL
        for hashes in pool.map(
            lambda pair: [_validate_and_hash_image(file, pair.where, resolution) for file in pair.files], pairs
        ):
            digest.update("".join(hashes).encode())
    return ImageTable(pairs, {", ".join(config.path): digest.hexdigest()}, collect_annotation_ids(annotated))


def _iter_pairs(
    file: DataSource, config: ImageData, columns: Sequence[str], annotated: list[Example]
) -> Iterator[ImagePair]:
    """Yield the pairs in a file, and append the records with human annotations to `annotated`."""
    folder = Path(file.name).expanduser().parent
    for number, (where, row) in enumerate(file.rows()):
        if isinstance(row, RowError):
            raise UserError(get_reason_meaning(row.reason), where=where, fix=get_reason_fix(row.reason))
        if isinstance(row, Example) or FORMATS["preftune"].recognise(row):
            record = FORMATS["preftune"].record(row, where)
            if isinstance(record, DroppedRow):
                raise UserError(str(record), where=where, fix=get_reason_fix(record.reason))
            annotated.append(record)
            image_root = cache_home() if isinstance(row, Example) else folder
            yield from _iter_record_pairs(record, f"{file.name}:{number}", image_root, len(columns))
            continue
        prompt, *images = (_get_text_cell(row, name, config.columns or {}, where) for name in ("prompt", *columns))
        yield ImagePair(
            f"{file.name}:{number}", where, prompt, tuple(folder / Path(image).expanduser() for image in images)
        )


def _iter_record_pairs(record: Example, name: str, folder: Path, images_per_row: int) -> Iterator[ImagePair]:
    """Yield a record's pairs that are not ties or, for single-image methods, its best image unless labelled bad."""
    files = [folder / Path(response.text).expanduser() for response in record.responses]
    if images_per_row == 1:
        scores = [float("-inf") if score is None else score for score in response_quality_values(record)]
        best = scores.index(max(scores))
        if record.responses[best].label is not False:
            yield ImagePair(name, record.where, record.question, (files[best],))
        return
    for (i, j), share in pairwise_preferences(record).items():
        if share != 0.5:
            best_first = (files[i], files[j]) if share > 0.5 else (files[j], files[i])
            yield ImagePair(f"{name}:{i}-{j}", record.where, record.question, best_first, max(share, 1 - share))


def _get_text_cell(row: Any, name: str, columns: dict[str, str], where: str) -> str:
    column = columns.get(name, name)
    try:
        value = get_value_at(row, column)
    except KeyError:
        fix = t(
            "Add it, or name the column: data.columns={{{name}: COLUMN}}. The row has {columns}.", name, ", ".join(row)
        )
        raise UserError(t("the row has no `{column}`", column), where=where, fix=fix) from None
    if not isinstance(value, str) or not (value or name == "prompt"):
        what = "`{column}` must be text" if name == "prompt" else "`{column}` must be the name of an image file"
        raise UserError(t(what, column), where=where)
    return value


def _validate_and_hash_image(file: Path, where: str, resolution: int) -> str:
    """Return the SHA-256 of an image file. Raises UserError if it cannot be decoded or is below the resolution."""
    try:
        content = file.read_bytes()
        with Image.open(io.BytesIO(content)) as image:
            size = image.size
            image.draft("RGB", (64, 64))  # a JPEG is then decoded at an eighth of its size
            image.load()
    except FileNotFoundError:
        raise UserError(
            t("there is no image file {file}", file), where=where, fix="Correct the name; it is relative to the table."
        ) from None
    except (UnidentifiedImageError, OSError, SyntaxError, ValueError) as error:
        if isinstance(error, UnidentifiedImageError):
            why: object = t("it is no image")
        else:
            why = getattr(error, "strerror", "") or error
        raise UserError(
            t("{file} cannot be read: {why}", file, why), where=where, fix="Replace the file or remove the row."
        ) from None
    if min(size) < resolution:
        fix = t("Give larger images, or set resolution to {size} or less.", min(size))
        raise UserError(
            t(
                "{file} has {width}x{height} pixels, fewer than the resolution of {resolution}",
                file,
                size[0],
                size[1],
                resolution,
            ),
            where=where,
            fix=fix,
        )
    return hashlib.sha256(content).hexdigest()


def load_image_batch(files: Sequence[Path], resolution: int) -> Tensor:
    """Load images as a [B, 3, H, W] tensor in [-1, 1], resized and centre-cropped to a square."""
    return torch.stack([_load_image(file, resolution) for file in files])


def _load_image(file: Path, resolution: int) -> Tensor:
    with Image.open(file) as opened:
        image = ImageOps.exif_transpose(opened).convert("RGB")
    if image.size != (resolution, resolution):
        image = ImageOps.fit(image, (resolution, resolution), Image.Resampling.LANCZOS)
    return torch.from_numpy(np.array(image)).permute(2, 0, 1).float() / 127.5 - 1
