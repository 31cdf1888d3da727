"""The rows of one file, each with its place: JSON, JSON lines, tables, workbooks, plain text, Parquet and Arrow."""

from __future__ import annotations

import gzip
import io
import json
import re
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import IO, Any, NamedTuple

from preftune.data.formats import cells
from preftune.data.formats.documents import as_conversation, rows_in
from preftune.data.formats.tools import without_nulls
from preftune.data.formats.transcripts import conversation_in
from preftune.data.images import portable
from preftune.data.reasons import RowError
from preftune.data.tables.values import are_turns
from preftune.errors import UserError
from preftune.language import t
from preftune.text import ENCODINGS, written_in

_ENDINGS = (".jsonl", ".json", ".ndjson", ".csv", ".tsv")
WRITTEN = (*_ENDINGS, *(f"{ending}.gz" for ending in _ENDINGS))
SUFFIXES = (*WRITTEN, ".parquet", ".arrow")
TEXT = (".txt",)
"""Files with one prompt a line."""
LARGEST_ROW, MOST_COLUMNS, DEEPEST = 64 << 20, 2_000, 100
"""Limits of a row: bytes, columns, and levels of lists and objects."""
LARGEST_WHOLE = 4 << 30
"""Bytes of a file that is read as a whole: JSON documents, tables, workbooks. JSON lines and Parquet files have no limit."""
_TIME = r"\d{1,4}[./-]\d{1,2}[./-]\d{2,4},? \d{1,2}:\d\d"
_NAME_AND_TIME = rf"[^\n]{{1,40}} {_TIME}[\d:]*[ \r]*\n"
_CHAT = re.compile(rf"[\u200e\u200f\s]*\[?{_TIME}[^\n]*(?:\] | - )|{_NAME_AND_TIME}(?:[^\n]+\n)+\s*\n{_NAME_AND_TIME}")
"""How a chat begins that WhatsApp, WeChat and similar programs export: with a time, or with a name and a time."""
_BOM = b"\xef\xbb\xbf"


class SourceRow(NamedTuple):
    """A row and its file:line. `row` is a RowError if the line holds no JSON object, and a record where the source holds records."""

    where: str
    row: Any


def reader_of(path: Path) -> Callable[[Path, str], Iterator[SourceRow]]:
    """What reads a file of this ending. Both .json and .jsonl files may hold JSON or JSON lines: the content says it."""
    ending = path.name.lower().removesuffix(".gz").rpartition(".")[2]
    return {"parquet": parquet, "arrow": arrow, "csv": delimited, "tsv": delimited, "txt": prompts}.get(
        ending, json_file
    )


def prompts(path: Path, name: str) -> Iterator[SourceRow]:
    """One prompt a line, or a table."""
    text = _text(path, name)
    if cells.is_table(text):
        yield from delimited(path, name)
        return
    if conversation_in(text) or _CHAT.match(text):
        fix = "Write a table: prompt and response in a row, or conversation, sender (user or assistant) and message"
        raise UserError("this is a conversation, and not one prompt a line", where=name, fix=fix)
    for number, line in enumerate(re.split(r"\r\n|\n|\r", text), 1):
        if line.strip():
            yield SourceRow(f"{name}:{number}", sound({"prompt": line.strip()}))


def _open(path: Path) -> IO[bytes]:
    """The bytes of a text file as UTF-8, whatever it is written in. Broken characters stay broken: the rows with them are named."""
    encoding = _encoding(path, path.stat().st_mtime_ns)
    if encoding.startswith("utf-8"):
        return _raw(path)
    with _raw(path) as file:
        content = _whole(file, str(path))
    try:
        text = content.decode(encoding, errors="strict" if encoding.startswith("utf-16") else "surrogateescape")
    except UnicodeError:
        raise UserError(
            "the file begins as UTF-16 but the rest is not UTF-16", where=str(path), fix="Save it as UTF-8"
        ) from None
    return io.BytesIO(text.encode(errors="surrogateescape"))


def guessed_encoding(path: Path) -> str:
    """How a text file is written that is not in Unicode, as a guess: a key of ENCODINGS. Empty for all other files."""
    encoding = _encoding(path, path.stat().st_mtime_ns) if path.name.lower().endswith((*TEXT, *WRITTEN)) else "utf-8"
    return "" if encoding.startswith("utf") else encoding


def about_encoding(path: Path, name: str) -> tuple[str, ...]:
    """A line about a text file that is not in Unicode."""
    text = "{name} is read as {encoding}. If letters are wrong, save it as UTF-8."
    return (t(text, name, t(ENCODINGS[encoding])),) if (encoding := guessed_encoding(path)) else ()


@lru_cache(maxsize=64)
def _encoding(path: Path, changed: int) -> str:
    with _raw(path) as file:
        return written_in(file)


def _whole(file: IO[bytes], name: str) -> bytes:
    """All bytes of a file. Raises UserError if they are too many, also of a packed one."""
    content = file.read(LARGEST_WHOLE + 1)
    if len(content) > LARGEST_WHOLE:
        raise UserError(
            t("the file is larger than {most} GB", LARGEST_WHOLE >> 30),
            where=name,
            fix="Save it as JSON lines or Parquet",
        )
    return content


def _raw(path: Path) -> IO[bytes]:
    return gzip.open(path, "rb") if path.name.lower().endswith(".gz") else path.open("rb")  # type: ignore[return-value]


def json_file(path: Path, name: str) -> Iterator[SourceRow]:
    with _open(path) as file:
        start = file.read(4096)
    first = start.removeprefix(_BOM).lstrip()[:1]
    lines_by_name = path.name.lower().removesuffix(".gz").endswith(".jsonl")
    if first == b"[" or (first == b"{" and not lines_by_name and not _has_object_lines(path)):
        yield from _document(path, name)
    else:
        yield from _lines(path, name)


def _has_object_lines(path: Path) -> bool:
    """Whether a .json file holds JSON lines: its first line is a whole object (or a broken one), and another line follows."""
    with _open(path) as file:
        lines = (line for line in file if line.removeprefix(_BOM).strip())
        first, second = next(lines), next(lines, None)
    try:
        return second is not None and isinstance(json.loads(first.decode("utf-8-sig")), dict)
    except (ValueError, RecursionError):
        return not first.rstrip().endswith((b"{", b"[", b","))  # a pretty-printed document breaks its lines there


def _lines(path: Path, name: str) -> Iterator[SourceRow]:
    """JSON lines. Only \\n ends a line: U+2028 and similar characters are text. Blank lines are skipped."""
    with _open(path) as file:
        for number, line in enumerate(iter(lambda: file.readline(LARGEST_ROW + 1), b""), 1):
            where = f"{name}:{number}"
            if len(line) > LARGEST_ROW:
                raise UserError(
                    t("the line is longer than {most} MB", LARGEST_ROW >> 20),
                    where=where,
                    fix="Write one record a line",
                )
            if number == 1:
                line = line.removeprefix(_BOM)
            if line.strip():
                yield SourceRow(where, _parsed(line))


def _parsed(line: bytes) -> Any:
    try:
        return as_row(_DECODER.decode(line.decode("utf-8")))
    except UnicodeDecodeError as error:
        return RowError("bad_utf8", f"byte {error.start + 1} of the line")
    except json.JSONDecodeError as error:
        return RowError("broken_json", f"{error.msg} at character {error.pos + 1}")
    except (ValueError, RecursionError) as error:
        return RowError("broken_json", str(error))


_DECODER = json.JSONDecoder(parse_constant=lambda name: None if name == "NaN" else float(name))
"""Python writes NaN for what is missing."""


def as_row(value: Any) -> Any:
    """The value if it is a sound object, or a conversation without one; else a RowError."""
    value = {"messages": value} if are_turns(value) else value
    return (
        sound(as_conversation(value))
        if isinstance(value, dict)
        else RowError("not_an_object", f"it is a {type(value).__name__}")
    )


def sound(value: Any) -> Any:
    """The row if its strings are valid Unicode and it is not too large; else a RowError."""
    try:
        written = json.dumps(value, ensure_ascii=False, default=str).encode("utf-8")
    except UnicodeEncodeError as error:
        return RowError("bad_utf8" if "\udc80" <= error.object[error.start] <= "\udcff" else "bad_unicode")
    except RecursionError:
        return RowError("too_large", f"more than {DEEPEST} levels")
    if len(written) > LARGEST_ROW or len(value) > MOST_COLUMNS:
        return RowError("too_large", f"{len(written) >> 20} MB and {len(value):,} columns")
    if written.count(b"[") + written.count(b"{") > DEEPEST and _is_deep(value):
        return RowError("too_large", f"more than {DEEPEST} levels")
    return value


def _is_deep(value: Any) -> bool:
    """Whether lists and objects are nested in more than `DEEPEST` levels."""
    level = [value]
    for _ in range(DEEPEST):
        nested = (item.values() if isinstance(item, dict) else item for item in level)
        level = [inner for items in nested for inner in items if isinstance(inner, (dict, list))]
        if not level:
            return False
    return True


def _document(path: Path, name: str) -> Iterator[SourceRow]:
    """One JSON document: an array of rows, or an object that holds them."""
    text = _text(path, name)
    if text.lstrip().startswith("["):
        yield from _array(text, name)
        return
    try:
        document = _DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        raise _broken(error, text, name) from None
    for number, row in enumerate(rows_in(document, name), 1):
        yield SourceRow(f"{name}:row {number}", as_row(row))


def _text(path: Path, name: str) -> str:
    with _open(path) as file:
        return _whole(file, name).decode("utf-8-sig", errors="surrogateescape")


def _array(text: str, name: str) -> Iterator[SourceRow]:
    """The rows of an array with the lines they start on. They are decoded one by one, so that an error names its line."""
    space = re.compile(r"[ \t\r\n]*")

    def skip(at: int) -> int:
        return space.match(text, at).end()  # type: ignore[union-attr]  # the pattern matches everywhere

    at, line, counted = skip(skip(0) + 1), 1, 0
    closed = text[at : at + 1] == "]"
    while not closed:
        line, counted = line + text.count("\n", counted, at), at
        try:
            row, at = _DECODER.raw_decode(text, at)
        except (ValueError, RecursionError) as error:
            raise _broken(error, text, name) from None
        yield SourceRow(f"{name}:{line}", as_row(row))
        at = skip(at)
        closed = text[at : at + 1] == "]"
        if not closed and text[at : at + 1] != ",":
            raise _broken(json.JSONDecodeError("Expecting ',' or ']'", text, at), text, name)
        at = skip(at + 1)
    if at < len(text) and text[at:].strip(" \t\r\n]"):
        raise _broken(json.JSONDecodeError("Extra data", text, at), text, name)


def _broken(error: Exception, text: str, name: str) -> UserError:
    if not isinstance(error, json.JSONDecodeError):
        return UserError(t("broken JSON: {error}", error), where=name, fix="Correct the file")
    what = t("broken JSON: {error} (column {column})", error.msg, error.colno)
    if error.pos >= len(text.rstrip()) or error.msg.startswith("Unterminated"):
        what = t("the JSON is cut off (column {column})", error.colno)
    return UserError(what, where=f"{name}:{error.lineno}", fix="Correct the file, or download it again")


def delimited(path: Path, name: str, heading: int | None = None) -> Iterator[SourceRow]:
    """CSV or TSV; `heading` is as in `cells.table`."""
    for line, row in cells.rows(_text(path, name), name, tabs=_has_tabs(path), heading=heading):
        yield SourceRow(f"{name}:{line}", row if isinstance(row, RowError) else sound(row))


def delimited_top(path: Path, name: str, heading: int | None) -> tuple[list[cells.Record], cells.Heading]:
    """The first rows as they are in the file, and the names of the columns."""
    text = _text(path, name).encode(errors="replace").decode()  # broken characters are shown as question marks
    first = cells.beginning(cells.records(text, name, tabs=_has_tabs(path))[1])
    return first, cells.heading_of(first, heading)


def delimited_cells(path: Path, name: str) -> list[list[str]]:
    """All rows as they are in the file."""
    return [list(cells) for _, cells in cells.records(_text(path, name), name, tabs=_has_tabs(path))[1]]


def _has_tabs(path: Path) -> bool:
    return path.name.lower().endswith((".tsv", ".tsv.gz"))


def parquet(path: Path, name: str) -> Iterator[SourceRow]:
    import pyarrow  # type: ignore[import-untyped]
    import pyarrow.parquet  # type: ignore[import-untyped]

    try:
        yield from _batches(pyarrow.parquet.ParquetFile(path).iter_batches(batch_size=512), name)
    except pyarrow.ArrowException as error:
        raise UserError(
            t("not a readable Parquet file: {error}", error), where=name, fix="Download or write it again"
        ) from error


def arrow(path: Path, name: str) -> Iterator[SourceRow]:
    """What `datasets` saves: Arrow's stream format, or its file format."""
    import pyarrow
    import pyarrow.ipc  # type: ignore[import-untyped]

    try:
        with pyarrow.memory_map(str(path)) as file:
            if file.read(6) == b"ARROW1":
                reader = pyarrow.ipc.open_file(file)
                yield from _batches(map(reader.get_batch, range(reader.num_record_batches)), name)
            else:
                file.seek(0)
                yield from _batches(pyarrow.ipc.open_stream(file), name)
    except pyarrow.ArrowException as error:
        raise UserError(t("not a readable Arrow file: {error}", error), where=name, fix="Save it again") from error


def _batches(batches: Iterable[Any], name: str) -> Iterator[SourceRow]:
    """The rows of Arrow's record batches."""
    for number, row in enumerate((row for batch in batches for row in batch.to_pylist()), 1):
        yield SourceRow(f"{name}:row {number}", as_row(jsonable(row)))


def jsonable(value: Any) -> Any:
    """Arrow and Hub values as JSON data. Dates, decimals and bytes become text, images `data:` addresses."""
    if (image := portable(value)) is not None:
        return image
    if isinstance(value, dict):
        return {
            str(key): jsonable(without_nulls(item) if key in ("tools", "tool_calls") else item)
            for key, item in value.items()
        }
    if isinstance(value, (list, tuple)):
        return [jsonable(item) for item in value]
    if isinstance(value, bytes):
        return value.decode("utf-8", errors="replace")
    if value != value:
        return None  # NaN is what pandas and Arrow write for a missing value
    return value if value is None or isinstance(value, (str, int, float, bool)) else str(value)
