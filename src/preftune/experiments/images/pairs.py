"""Tables with a prompt and image files in each row. Every file is opened before the run starts."""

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

from preftune.data.dataset import Dropped
from preftune.data.formats.files import DataSource, sha256, sources
from preftune.data.formats.order import ordering, preferences
from preftune.data.formats.table import FORMATS
from preftune.data.held_out import seed_of, split
from preftune.data.lineage import judgements_of
from preftune.data.reasons import RowError, advice, meaning
from preftune.data.records import Example
from preftune.data.tables.columns import value_at
from preftune.errors import UserError
from preftune.experiments.images.methods import ImageConfig, ImageData
from preftune.home import cache_home
from preftune.language import t
from preftune.runs.manifest import read_manifest


@dataclass(frozen=True)
class Pair:
    """One row: a prompt and its image files, the preferred one first."""

    id: str
    where: str
    prompt: str
    files: tuple[Path, ...]
    share: float = 1.0
    """Of the votes that are for the first image."""

    @property
    def tokens(self) -> int:
        """What the log counts: its images."""
        return len(self.files)


@dataclass(frozen=True)
class Table:
    """The rows of a data section, and a SHA-256 of the table and all its images."""

    pairs: list[Pair]
    hashes: dict[str, str]
    judgements: dict[str, str] = field(default_factory=dict)
    """Those of people behind the rows, by feedback project."""


def read_tables(config: ImageConfig, columns: Sequence[str], resolution: int) -> tuple[Table, Table | None]:
    """The rows to train on, and held-out rows if the config asks for some: from `eval_data`, or with prompts of `data` held out.

    Raises UserError with file and line for a row without a prompt or image file, and for an image that is broken or too small.
    """
    train, held_out = read_table(config.data, columns, resolution), None
    if config.eval_data is not None:
        held_out = read_table(config.eval_data, columns, resolution)
    elif config.eval_fraction:
        out = _held_out({pair.prompt for pair in train.pairs}, config)
        held_out = Table([pair for pair in train.pairs if pair.prompt in out], {})
        train = replace(train, pairs=[pair for pair in train.pairs if pair.prompt not in out])
        if not train.pairs:
            raise UserError(
                "no row is left to train on: all have the same prompt",
                where="eval_fraction",
                fix="Give `eval_data` instead.",
            )
    if held_out and config.eval_limit:
        held_out = Table(held_out.pairs[: config.eval_limit], held_out.hashes)
    return train, held_out


def _held_out(prompts: Set[str], config: ImageConfig) -> set[str]:
    """The prompts that a run holds out."""
    if (seed := seed_of(None if config.restart else read_manifest(Path(config.output)))) is None:
        return {
            str(example.prompt)
            for example in split([Example(prompt, ()) for prompt in prompts], config.eval_fraction)[1]
        }
    order = np.random.default_rng(seed).permutation(len(prompts))
    return {sorted(prompts)[i] for i in order[: max(1, round(len(prompts) * config.eval_fraction))]}


def read_table(config: ImageData, columns: Sequence[str], resolution: int) -> Table:
    """All rows of a data section; relative names of images are looked up beside the table."""
    files = sources(list(config.path))
    judged = list[Example]()
    pairs = [pair for file in files for pair in _rows(file, config, columns, judged)][: config.limit]
    if not pairs:
        raise UserError(
            "no image was preferred over another" if judged else "there are no rows", where=", ".join(config.path)
        )
    digest = hashlib.sha256(sha256(files).encode())
    with ThreadPoolExecutor(os.cpu_count()) as pool:  # decoding runs outside the interpreter's lock
        for checked in pool.map(lambda pair: [_check(file, pair.where, resolution) for file in pair.files], pairs):
            digest.update("".join(checked).encode())
    return Table(pairs, {", ".join(config.path): digest.hexdigest()}, judgements_of(judged))


def _rows(file: DataSource, config: ImageData, columns: Sequence[str], judged: list[Example]) -> Iterator[Pair]:
    """The pairs of a file. `judged` gets the records that people judged."""
    folder = Path(file.name).expanduser().parent
    for number, (where, row) in enumerate(file.rows()):
        if isinstance(row, RowError):
            raise UserError(meaning(row.reason), where=where, fix=advice(row.reason))
        if isinstance(row, Example) or FORMATS["preftune"].recognise(row):
            record = FORMATS["preftune"].record(row, where)
            if isinstance(record, Dropped):
                raise UserError(str(record), where=where, fix=advice(record.reason))
            judged.append(record)
            yield from _of_record(
                record, f"{file.name}:{number}", cache_home() if isinstance(row, Example) else folder, len(columns)
            )
            continue
        prompt, *images = (_text(row, name, config.columns or {}, where) for name in ("prompt", *columns))
        yield Pair(f"{file.name}:{number}", where, prompt, tuple(folder / Path(image).expanduser() for image in images))


def _of_record(record: Example, name: str, folder: Path, count: int) -> Iterator[Pair]:
    """The pairs of images of which one was preferred; for methods that take one image the best of a record, unless it is called bad."""
    files = [folder / Path(response.text).expanduser() for response in record.responses]
    if count == 1:
        order = [float("-inf") if known is None else known for known in ordering(record)]
        best = order.index(max(order))
        if record.responses[best].label is not False:
            yield Pair(name, record.where, record.question, (files[best],))
        return
    for (i, j), share in preferences(record).items():
        if share != 0.5:
            better = (files[i], files[j]) if share > 0.5 else (files[j], files[i])
            yield Pair(f"{name}:{i}-{j}", record.where, record.question, better, max(share, 1 - share))


def _text(row: Any, name: str, columns: dict[str, str], where: str) -> str:
    column = columns.get(name, name)
    try:
        value = value_at(row, column)
    except KeyError:
        fix = t(
            "Add it, or name the column: data.columns={{{name}: COLUMN}}. The row has {columns}.", name, ", ".join(row)
        )
        raise UserError(t("the row has no `{column}`", column), where=where, fix=fix) from None
    if not isinstance(value, str) or not (value or name == "prompt"):
        what = "`{column}` must be text" if name == "prompt" else "`{column}` must be the name of an image file"
        raise UserError(t(what, column), where=where)
    return value


def _check(file: Path, where: str, resolution: int) -> str:
    """SHA-256 of an image file. Raises UserError if it cannot be read to its end, or is smaller than the model needs."""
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
        why = (
            t("it is no image")
            if isinstance(error, UnidentifiedImageError)
            else getattr(error, "strerror", "") or error
        )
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


def pixels(files: Sequence[Path], resolution: int) -> Tensor:
    """[B, 3, H, W] images from -1 to 1, scaled and cut in the middle to a square."""
    return torch.stack([_pixels(file, resolution) for file in files])


def _pixels(file: Path, resolution: int) -> Tensor:
    with Image.open(file) as opened:
        image = ImageOps.exif_transpose(opened).convert("RGB")
    if image.size != (resolution, resolution):
        image = ImageOps.fit(image, (resolution, resolution), Image.Resampling.LANCZOS)
    return torch.from_numpy(np.array(image)).permute(2, 0, 1).float() / 127.5 - 1
