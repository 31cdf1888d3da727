"""Pictures that people judge: those that a table names or holds, checked, scaled, and kept with the project.

In every text a picture is the name of a file, `pictures/HASH.webp`, with the hash of what it was made of. So the same file is the same
picture everywhere, and records are complete beside a folder `pictures`.
"""

from __future__ import annotations

import base64
import binascii
import csv
import hashlib
import io
import math
import os
import re
import threading
import unicodedata
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any

from sqlalchemy import Engine, select

from preftune.data.dataset import Dataset
from preftune.data.formats.cells import unnamed
from preftune.data.formats.file_rows import SourceRow
from preftune.data.formats.files import DataSource, top_of
from preftune.data.formats.turns import images_in
from preftune.data.formats.workbooks import WORKBOOKS, cell_pictures
from preftune.data.images import IMAGES, MARK
from preftune.data.reasons import REASONS, RowError, meaning
from preftune.data.records import FACTS, Example, Message
from preftune.data.tables.names import LETTERS
from preftune.data.tables.values import PICTURE, is_picture
from preftune.feedback.database import insert_new
from preftune.feedback.new_items import Item
from preftune.feedback.schema import pictures
from preftune.language import t
from preftune.runs.durable import replace_file

FOLDER = "pictures"
ENDINGS = (".png", ".jpg", ".jpeg", ".jfif", ".webp", ".gif", ".bmp", ".tif", ".tiff", ".avif", ".heic", ".heif")
MOST_PIXELS, MOST_KEPT = 100_000_000, 2048 * 2048
"""Larger pictures are refused, or scaled."""
SHARP, QUALITY = 256 * 256, 92
"""Pictures with so few pixels keep each of them; others lose what nobody sees."""
_NAME = re.compile(rf"[^\n]{{0,500}}(?:{'|'.join(map(re.escape, ENDINGS))})", re.IGNORECASE)
_FOREIGN = re.compile(rf"(?:https?:)?//[^\s?#]+(?:{'|'.join(map(re.escape, ENDINGS))})(?:[?#]\S*)?", re.IGNORECASE)
_DATA = re.compile(r"data:image/[\w.+-]+(?:;[\w=-]+)*;base64,", re.IGNORECASE)
_MARKDOWN = re.compile(r"(?<=\]\()[^()\s]+(?=\))")

_LINE = re.compile(rf"(?:\n\n)?{PICTURE.pattern}(?:\n\n)?")

Find = Callable[[str], bytes | None]
"""What gives the content of a file that a cell names."""


def as_webp(content: bytes) -> bytes:
    """A picture as the app shows it: upright, on white, without data about its making. Raises RowError if it is none, or too large."""
    from PIL import Image, ImageOps

    try:
        with Image.open(io.BytesIO(content)) as opened:
            pixels = opened.width * opened.height
            if pixels > MOST_PIXELS:
                raise RowError("large_picture", f"{opened.width}x{opened.height}")
            scale = min(1.0, math.sqrt(MOST_KEPT / pixels))
            opened.draft(
                "RGB", (math.ceil(opened.width * scale), math.ceil(opened.height * scale))
            )  # a JPEG is decoded in this size
            profile = opened.info.get("icc_profile")
            image = ImageOps.exif_transpose(opened)
            if image.mode.startswith("I"):  # 16 bits of grey
                image = image.convert("I").point(lambda value: value / 256).convert("L")
            if image.has_transparency_data:
                image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
            image = image.convert("RGB")
        scale = min(1.0, math.sqrt(MOST_KEPT / (image.width * image.height)))
        if scale < 1:
            image = image.resize(
                (max(1, round(image.width * scale)), max(1, round(image.height * scale))), Image.Resampling.LANCZOS
            )
        made = io.BytesIO()
        sharp = image.width * image.height <= SHARP
        image.save(made, format="webp", lossless=sharp, quality=QUALITY, method=2, icc_profile=profile)
    except Image.DecompressionBombError:
        raise RowError("large_picture") from None
    except (OSError, SyntaxError, ValueError, ZeroDivisionError) as error:
        raise RowError("bad_picture", str(error)[:100]) from None
    return made.getvalue()


# --- from cells --------------------------------------------------------------------------------------------------------------------------


def read(rows: Iterable[SourceRow], find: Find, ready: Path) -> tuple[list[SourceRow], dict[str, str]]:
    """The rows with their pictures, each made ready in the folder `ready`; and why others cannot be shown, by what the cells say.

    A cell may name a file, hold a `data:` address, or have either in Markdown. Nothing is fetched from other addresses.
    """
    given = list(rows)
    wanted = list(dict.fromkeys(address for _, row in given for text in _texts(row) for address in _addresses(text)))
    if not wanted:
        return given, {}
    ready.mkdir(parents=True, exist_ok=True)
    with ThreadPoolExecutor(min(8, os.cpu_count() or 1)) as pool:  # pixels are computed outside the interpreter's lock
        made = dict(zip(wanted, pool.map(partial(_make, find=find, ready=ready), wanted), strict=True))
    names = {address: name for address, name in made.items() if is_picture(name)}
    problems = {address: reason for address, reason in made.items() if reason and address not in names}
    return [SourceRow(where, _with_names(row, names)) for where, row in given], problems


def _texts(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, Mapping | list):
        for inner in value.values() if isinstance(value, Mapping) else value:
            yield from _texts(inner)


def _addresses(text: str) -> Sequence[str]:
    if _DATA.match(text) or _NAME.fullmatch(text.strip()) or _FOREIGN.fullmatch(text.strip()):
        return [text]
    inner = _MARKDOWN.findall(text) if "![" in text else []
    return [one for one in inner if _DATA.match(one) or _NAME.fullmatch(one) or _FOREIGN.fullmatch(one)]


_WRITING = threading.Lock()
"""Two names may stand for the same picture."""


def _make(address: str, find: Find, ready: Path) -> str:
    """The name of the picture at an address, or the reason why there is none; empty for other text."""
    plain = address.strip()
    try:
        if _FOREIGN.fullmatch(plain):
            return "foreign_picture"
        content = _decoded(plain) if _DATA.match(plain) else find(plain)
        if content is None:
            return "no_picture" if re.fullmatch(r"\S+", plain) else ""
        exported = is_picture(f"{FOLDER}/{PurePosixPath(plain).name}")  # of a project: it keeps its name
        name = PurePosixPath(plain).stem if exported else hashlib.sha256(content).hexdigest()
        file = ready / f"{name}.webp"
        if not file.exists():
            picture = as_webp(content)
            with _WRITING:
                replace_file(file, picture)
        return f"{FOLDER}/{file.name}"
    except RowError as error:
        return error.reason


def _decoded(address: str) -> bytes:
    try:
        return base64.b64decode(address.partition(",")[2], validate=True)
    except binascii.Error:
        raise RowError("bad_picture") from None


def _with_names(value: Any, names: Mapping[str, str]) -> Any:
    if isinstance(value, str):
        return names.get(value) or (
            _MARKDOWN.sub(lambda match: names.get(match[0], match[0]), value) if "![" in value else value
        )
    if isinstance(value, Mapping):
        return {name: _with_names(inner, names) for name, inner in value.items()}
    return [_with_names(inner, names) for inner in value] if isinstance(value, list) else value


def without_unseen(data: Dataset, problems: Mapping[str, str]) -> Dataset:
    """The records without those whose question, or all of whose answers, should have pictures that cannot be shown."""
    return data.without(
        [_unseen(shown(example), [one.text for one in example.responses], problems) for example in data.examples]
    )


def is_unseen(item: Item, problems: Mapping[str, str]) -> str | None:
    """The reason why people would see names instead of pictures; None if they see what they judge."""
    return _unseen(item.prompt, [text for text, _ in item.responses], problems)


def _unseen(prompt: Any, texts: Sequence[str], problems: Mapping[str, str]) -> str | None:
    reasons = [problems[text] for text in texts if text in problems]
    if reasons and all(text in problems or is_picture(text) for text in texts):
        return reasons[0]
    asked = [prompt] if isinstance(prompt, str) else [turn["content"] for turn in prompt]
    return next((problems[line] for text in asked if problems for line in text.splitlines() if line in problems), None)


def why(reason: str) -> str:
    """What is wrong with a picture, and the way out."""
    return t("{meaning}: {fix}", meaning(reason), t(REASONS[reason].fix))


def shown(example: Example) -> str | list[dict[str, Any]]:
    """The prompt as people see it: each picture is a line with its name. A system turn with facts also says where these are from."""
    images = iter(images_in(example.prompt))
    if isinstance(example.prompt, str):
        return example.prompt
    named = lambda text: re.sub(rf"\s*{MARK}\s*", lambda match: f"\n\n{next(images, match[0])}\n\n", text).strip("\n")
    told = lambda turn: {FACTS: turn.extra[FACTS]} if FACTS in turn.extra else {}
    text = lambda turn: named(turn.content) if IMAGES in turn.extra else turn.content
    return [{"role": turn.role, "content": text(turn), **told(turn)} for turn in example.prompt]


def as_prompt(prompt: Any) -> str | tuple[Message, ...]:
    """The prompt of a record for what people saw."""
    if isinstance(prompt, str) and not PICTURE.search(prompt):
        return prompt
    turns = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
    named = lambda text: {IMAGES: [match[0] for match in PICTURE.finditer(text)]} if PICTURE.search(text) else {}
    extra = lambda turn: named(turn["content"]) | ({FACTS: turn[FACTS]} if FACTS in turn else {})
    return tuple(Message(turn["role"], _LINE.sub(MARK, turn["content"]), extra(turn)) for turn in turns)


def beside(file: DataSource, ready: Path) -> tuple[DataSource, dict[str, str]]:
    """A table on this computer with the pictures that it names, as `read` gives them."""
    path, sheet = Path(file.name).expanduser(), None
    if not path.exists() and ":" in file.name:
        path, sheet = Path(file.name.rpartition(":")[0]).expanduser(), file.name.rpartition(":")[2]

    def find(name: str) -> bytes | None:
        picture = path.parent / Path(name.replace("\\", "/")).expanduser()
        return picture.read_bytes() if picture.is_file() else None

    rows, problems = read(from_cells(file.rows(), path, sheet, None), find, ready)
    return file._replace(rows=lambda: iter(rows)), problems


def among(files: Mapping[str, Path]) -> Find:
    """Files by their names, with as many of their folders as tell them apart."""
    by_ending: dict[str, set[Path]] = {}
    for name, file in files.items():
        for ending in _endings(name):
            by_ending.setdefault(ending, set()).add(file)

    def find(name: str) -> bytes | None:
        found = next((by_ending[ending] for ending in _endings(name) if ending in by_ending), set())
        return min(found).read_bytes() if len(found) == 1 else None

    return find


def _endings(name: str) -> list[str]:
    """A name with all its folders, then without the first, and so on: `a/b.png`, `b.png`. Systems write the same name in several ways."""
    parts = [
        part
        for part in unicodedata.normalize("NFC", name).casefold().replace("\\", "/").split("/")
        if part not in ("", ".", "..")
    ]
    return ["/".join(parts[at:]) for at in range(len(parts))]


def from_cells(rows: Iterable[SourceRow], path: Path, sheet: str | None, heading: int | None) -> Iterator[SourceRow]:
    """The rows of a workbook with the pictures that lie in its cells."""
    found: Mapping[tuple[int, int], bytes] = {}
    names: Sequence[str] = ()
    for number, (where, row) in enumerate(rows):
        if not number and path.name.lower().endswith(WORKBOOKS):
            title = sheet or where.rpartition(":")[0].rpartition(":")[2]
            if found := cell_pictures(path, title):
                names = [name or unnamed(place) for place, name in enumerate(top_of(path, title, heading)[1].names, 1)]
        if found and isinstance(row, Mapping):
            line = int(where.rpartition(":")[2])
            here = {
                names[column]: content for (at, column), content in found.items() if at == line and column < len(names)
            }
            row = {
                **row,
                **{
                    name: f"data:image/any;base64,{base64.b64encode(content).decode()}"
                    for name, content in here.items()
                },
            }
        yield SourceRow(where, row)


# --- in the project ----------------------------------------------------------------------------------------------------------------------


def store(engine: Engine, ready: Path) -> None:
    """Keep the pictures of a folder with the project. Each is a transaction of its own: nobody waits long to judge."""
    with engine.connect() as connection:
        known = set(connection.scalars(select(pictures.c.name)))
    for file in ready.glob("*.webp"):
        if file.stem not in known:
            with engine.begin() as connection:
                row = {"name": file.stem, "content": file.read_bytes()}
                connection.execute(insert_new(connection, pictures).values(row).on_conflict_do_nothing())


def content_of(engine: Engine, name: str) -> bytes | None:
    """A picture by its hash."""
    with engine.connect() as connection:
        return connection.scalar(select(pictures.c.content).where(pictures.c.name == name))


def write(engine: Engine, examples: Iterable[Example], folder: Path) -> None:
    """Write the pictures of the records into the folder `pictures` beside them, except those that are there."""
    for name in Counter(name for example in examples for name in _names_in(example)):
        file = folder / FOLDER / f"{name}.webp"
        if not file.exists() and (content := content_of(engine, name)) is not None:
            file.parent.mkdir(parents=True, exist_ok=True)
            replace_file(file, content)


def _names_in(example: Example) -> Iterator[str]:
    texts = [*images_in(example.prompt), *(response.text for response in example.responses)]
    return (match[1] for text in texts for match in PICTURE.finditer(text))


# --- without a table ----------------------------------------------------------------------------------------------------------------------


_SIDE = re.compile(r"(.*[^\W_].*?)[ _.-]+([a-h1-8])", re.DOTALL | re.IGNORECASE)


def as_table(names: Sequence[str]) -> str:
    """A table with the same picture of each folder in a row, as several models drew it, or else `fox-a.png` beside `fox-b.png`.

    Empty where the names do not tell.
    """
    by_folder: dict[str, dict[str, str]] = {}
    by_side: dict[str, dict[str, str]] = {}
    for name in names:
        path = PurePosixPath(name)
        by_folder.setdefault(path.stem, {})[path.parent.name] = name
        if side := _SIDE.fullmatch(path.stem):
            by_side.setdefault(f"{path.parent}/{side[1]}", {})[side[2].lower()] = name
    for rows, are_models in ((by_folder, True), (by_side, False)):
        columns = sorted({column for row in rows.values() for column in row})
        whole = sum(len(row) == len(columns) for row in rows.values())
        if 2 <= len(columns) <= len(LETTERS) and 2 * whole > len(rows) and sum(map(len, rows.values())) == len(names):
            return _written(rows, columns, are_models)
    return ""


def _written(rows: dict[str, dict[str, str]], columns: Sequence[str], are_models: bool) -> str:
    text = io.StringIO()
    table, letters = csv.writer(text), LETTERS[: len(columns)]
    table.writerow(
        [
            "prompt",
            *(f"response_{letter}" for letter in letters),
            *(f"model_{letter}" for letter in letters if are_models),
        ]
    )
    for stem, row in rows.items():
        question = " ".join(re.split(r"[\s_]+", PurePosixPath(stem).name))
        table.writerow([question, *(row.get(column, "") for column in columns), *(columns if are_models else ())])
    return text.getvalue()
