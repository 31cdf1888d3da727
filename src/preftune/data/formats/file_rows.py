"""File readers that yield rows with their location: JSON, JSON lines, CSV, TSV, plain text, Parquet and Arrow."""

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
LARGEST_ROW = 64 << 20
MOST_COLUMNS = 2_000
DEEPEST = 100
"""The maximum nesting of lists and objects in a row."""
LARGEST_WHOLE = 4 << 30
"""The limit for files that are read at once: JSON documents, tables, workbooks. JSON lines and Parquet have none."""
_TIME = r"\d{1,4}[./-]\d{1,2}[./-]\d{2,4},? \d{1,2}:\d\d"
_NAME_AND_TIME = rf"[^\n]{{1,40}} {_TIME}[\d:]*[ \r]*\n"
_CHAT = re.compile(rf"[\u200e\u200f\s]*\[?{_TIME}[^\n]*(?:\] | - )|{_NAME_AND_TIME}(?:[^\n]+\n)+\s*\n{_NAME_AND_TIME}")
"""The start of a chat exported from WhatsApp, WeChat and similar apps: a time, or a name and a time."""
_BOM = b"\xef\xbb\xbf"


class SourceRow(NamedTuple):
    """A row and its file:line.

    `row` is a RowError if it is unreadable, and an `Example` if the source holds records.
    """

    where: str
    row: Any


def reader_of(path: Path) -> Callable[[Path, str], Iterator[SourceRow]]:
    """Return the reader for a file's suffix. For .json and .jsonl the content decides between JSON and JSON lines."""
    ending = path.name.lower().removesuffix(".gz").rpartition(".")[2]
    readers: dict[str, Callable[[Path, str], Iterator[SourceRow]]] = {
        "parquet": parquet,
        "arrow": arrow,
        "csv": delimited,
        "tsv": delimited,
        "txt": prompts,
    }
    return readers.get(ending, json_file)


def prompts(path: Path, name: str) -> Iterator[SourceRow]:
    """Read a .txt file with one prompt per line, or with a table."""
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
    """Open a text file transcoded to UTF-8. Invalid bytes are preserved, so that their rows can be reported."""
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
    """Return the guessed encoding (a key of ENCODINGS) of a non-Unicode text file; "" for all other files."""
    if not path.name.lower().endswith((*TEXT, *WRITTEN)):
        return ""
    encoding = _encoding(path, path.stat().st_mtime_ns)
    return "" if encoding.startswith("utf") else encoding


def about_encoding(path: Path, name: str) -> tuple[str, ...]:
    """Return a notice if a text file is not in Unicode."""
    encoding = guessed_encoding(path)
    if not encoding:
        return ()
    text = "{name} is read as {encoding}. If letters are wrong, save it as UTF-8."
    return (t(text, name, t(ENCODINGS[encoding])),)


@lru_cache(maxsize=64)
def _encoding(path: Path, mtime_ns: int) -> str:
    """Detect a file's encoding. `mtime_ns` only invalidates the cache."""
    with _raw(path) as file:
        return written_in(file)


def _whole(file: IO[bytes], name: str) -> bytes:
    """Read all bytes of a file. Raises UserError if they exceed the limit after decompression."""
    content = file.read(LARGEST_WHOLE + 1)
    if len(content) > LARGEST_WHOLE:
        raise UserError(
            t("the file is larger than {most} GB", LARGEST_WHOLE >> 30),
            where=name,
            fix="Save it as JSON lines or Parquet",
        )
    return content


def _raw(path: Path) -> IO[bytes]:
    if path.name.lower().endswith(".gz"):
        return gzip.open(path, "rb")  # type: ignore[return-value]
    return path.open("rb")


def json_file(path: Path, name: str) -> Iterator[SourceRow]:
    """Read a JSON document or JSON lines, whichever the file holds."""
    with _open(path) as file:
        start = file.read(4096)
    first = start.removeprefix(_BOM).lstrip()[:1]
    lines_by_name = path.name.lower().removesuffix(".gz").endswith(".jsonl")
    if first == b"[" or (first == b"{" and not lines_by_name and not _has_object_lines(path)):
        yield from _document(path, name)
    else:
        yield from _lines(path, name)


def _has_object_lines(path: Path) -> bool:
    """Return whether a .json file holds JSON lines: its first line is a whole (or broken) object, and more follow."""
    with _open(path) as file:
        lines = (line for line in file if line.removeprefix(_BOM).strip())
        first = next(lines)
        second = next(lines, None)
    try:
        return second is not None and isinstance(json.loads(first.decode("utf-8-sig")), dict)
    except (ValueError, RecursionError):
        return not first.rstrip().endswith((b"{", b"[", b","))  # a pretty-printed document breaks its lines there


def _lines(path: Path, name: str) -> Iterator[SourceRow]:
    """Read JSON lines, skipping blank ones. Only \\n ends a line: U+2028 and similar characters are text."""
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
    """Return a JSON object or a bare list of messages as a validated row; a RowError for anything else."""
    if are_turns(value):
        value = {"messages": value}
    if not isinstance(value, dict):
        return RowError("not_an_object", f"it is a {type(value).__name__}")
    return sound(as_conversation(value))


def sound(value: Any) -> Any:
    """Return the row if its strings are valid Unicode and it is not too large; else a RowError."""
    try:
        written = json.dumps(value, ensure_ascii=False, default=str).encode("utf-8")
    except UnicodeEncodeError as error:
        is_undecoded_byte = "\udc80" <= error.object[error.start] <= "\udcff"
        return RowError("bad_utf8" if is_undecoded_byte else "bad_unicode")
    except RecursionError:
        return RowError("too_large", f"more than {DEEPEST} levels")
    if len(written) > LARGEST_ROW or len(value) > MOST_COLUMNS:
        return RowError("too_large", f"{len(written) >> 20} MB and {len(value):,} columns")
    if written.count(b"[") + written.count(b"{") > DEEPEST and _is_deep(value):
        return RowError("too_large", f"more than {DEEPEST} levels")
    return value


def _is_deep(value: Any) -> bool:
    """Return whether lists and objects are nested deeper than `MAX_ROW_DEPTH`."""
    level = [value]
    for _ in range(DEEPEST):
        next_level: list[Any] = []
        for container in level:
            items = container.values() if isinstance(container, dict) else container
            next_level += [item for item in items if isinstance(item, (dict, list))]
        level = next_level
        if not level:
            return False
    return True


def _document(path: Path, name: str) -> Iterator[SourceRow]:
    """Read one JSON document: an array of rows, or an object that holds them."""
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
    """Yield the rows of a JSON array with their lines. They are decoded one by one, so that an error names its line."""
    space = re.compile(r"[ \t\r\n]*")

    def skip_space(start: int) -> int:
        return space.match(text, start).end()  # type: ignore[union-attr]  # the pattern matches everywhere

    position = skip_space(skip_space(0) + 1)
    line = 1
    counted_to = 0
    closed = text[position : position + 1] == "]"
    while not closed:
        line += text.count("\n", counted_to, position)
        counted_to = position
        try:
            row, position = _DECODER.raw_decode(text, position)
        except (ValueError, RecursionError) as error:
            raise _broken(error, text, name) from None
        yield SourceRow(f"{name}:{line}", as_row(row))
        position = skip_space(position)
        closed = text[position : position + 1] == "]"
        if not closed and text[position : position + 1] != ",":
            raise _broken(json.JSONDecodeError("Expecting ',' or ']'", text, position), text, name)
        position = skip_space(position + 1)
    if position < len(text) and text[position:].strip(" \t\r\n]"):
        raise _broken(json.JSONDecodeError("Extra data", text, position), text, name)


def _broken(error: Exception, text: str, name: str) -> UserError:
    if not isinstance(error, json.JSONDecodeError):
        return UserError(t("broken JSON: {error}", error), where=name, fix="Correct the file")
    what = t("broken JSON: {error} (column {column})", error.msg, error.colno)
    if error.pos >= len(text.rstrip()) or error.msg.startswith("Unterminated"):
        what = t("the JSON is cut off (column {column})", error.colno)
    return UserError(what, where=f"{name}:{error.lineno}", fix="Correct the file, or download it again")


def delimited(path: Path, name: str, heading: int | None = None) -> Iterator[SourceRow]:
    """Read a CSV or TSV file. `heading` is as in `cells.iter_named_rows`."""
    for line, row in cells.rows(_text(path, name), name, tabs=_has_tabs(path), heading=heading):
        if not isinstance(row, RowError):
            row = sound(row)
        yield SourceRow(f"{name}:{line}", row)


def delimited_top(path: Path, name: str, heading: int | None) -> tuple[list[cells.Record], cells.Heading]:
    """Return the first raw records of a CSV or TSV file, and its header."""
    text = _text(path, name).encode(errors="replace").decode()  # broken characters are shown as question marks
    first = cells.beginning(cells.records(text, name, tabs=_has_tabs(path))[1])
    return first, cells.heading_of(first, heading)


def delimited_cells(path: Path, name: str) -> list[list[str]]:
    """Return the cells of all raw records of a CSV or TSV file."""
    _, records = cells.records(_text(path, name), name, tabs=_has_tabs(path))
    return [list(record) for _, record in records]


def _has_tabs(path: Path) -> bool:
    return path.name.lower().endswith((".tsv", ".tsv.gz"))


def parquet(path: Path, name: str) -> Iterator[SourceRow]:
    """Read a Parquet file batch by batch."""
    import pyarrow  # type: ignore[import-untyped]
    import pyarrow.parquet  # type: ignore[import-untyped]

    try:
        yield from _batches(pyarrow.parquet.ParquetFile(path).iter_batches(batch_size=512), name)
    except pyarrow.ArrowException as error:
        raise UserError(
            t("not a readable Parquet file: {error}", error), where=name, fix="Download or write it again"
        ) from error


def arrow(path: Path, name: str) -> Iterator[SourceRow]:
    """Read a file saved by `datasets`, in Arrow's stream format or its file format."""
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
    """Return the rows of Arrow's record batches."""
    for number, row in enumerate((row for batch in batches for row in batch.to_pylist()), 1):
        yield SourceRow(f"{name}:row {number}", as_row(jsonable(row)))


def jsonable(value: Any) -> Any:
    """Convert Arrow and Hub values to JSON data. Dates, decimals and bytes become text, and images `data:` URLs."""
    image = portable(value)
    if image is not None:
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
    if value is None or isinstance(value, (str, int, float, bool)):
        return value
    return str(value)
