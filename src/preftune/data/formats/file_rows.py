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
from preftune.data.formats.json_documents import api_log_to_conversation, extract_json_rows
from preftune.data.formats.tools import without_nulls
from preftune.data.formats.transcripts import parse_text_conversation
from preftune.data.images import encode_image_object
from preftune.data.reasons import RowError
from preftune.data.tables.values import are_turns
from preftune.errors import UserError
from preftune.language import t
from preftune.text import ENCODINGS, detect_file_encoding

_ENDINGS = (".jsonl", ".json", ".ndjson", ".csv", ".tsv")
TEXT_DATA_SUFFIXES = (*_ENDINGS, *(f"{ending}.gz" for ending in _ENDINGS))
SUFFIXES = (*TEXT_DATA_SUFFIXES, ".parquet", ".arrow")
PROMPT_FILE_SUFFIXES = (".txt",)
"""Files with one prompt a line."""
LARGEST_ROW = 64 << 20
MAX_ROW_COLUMNS = 2_000
MAX_ROW_DEPTH = 100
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


def get_file_reader(path: Path) -> Callable[[Path, str], Iterator[SourceRow]]:
    """Return the reader for a file's suffix. For .json and .jsonl the content decides between JSON and JSON lines."""
    ending = path.name.lower().removesuffix(".gz").rpartition(".")[2]
    readers: dict[str, Callable[[Path, str], Iterator[SourceRow]]] = {
        "parquet": read_parquet_file,
        "arrow": read_arrow_file,
        "csv": read_delimited_file,
        "tsv": read_delimited_file,
        "txt": read_text_prompts,
    }
    return readers.get(ending, read_json_file)


def read_text_prompts(path: Path, name: str) -> Iterator[SourceRow]:
    """Read a .txt file with one prompt per line, or with a table."""
    text = _read_text(path, name)
    if cells.has_table_header(text):
        yield from read_delimited_file(path, name)
        return
    if parse_text_conversation(text) or _CHAT.match(text):
        fix = "Write a table: prompt and response in a row, or conversation, sender (user or assistant) and message"
        raise UserError("this is a conversation, and not one prompt a line", where=name, fix=fix)
    for number, line in enumerate(re.split(r"\r\n|\n|\r", text), 1):
        if line.strip():
            yield SourceRow(f"{name}:{number}", validate_row({"prompt": line.strip()}))


def _open_as_utf8(path: Path) -> IO[bytes]:
    """Open a text file transcoded to UTF-8. Invalid bytes are preserved, so that their rows can be reported."""
    encoding = _detect_encoding(path, path.stat().st_mtime_ns)
    if encoding.startswith("utf-8"):
        return _open_binary(path)
    with _open_binary(path) as file:
        content = _read_whole_file(file, str(path))
    try:
        text = content.decode(encoding, errors="strict" if encoding.startswith("utf-16") else "surrogateescape")
    except UnicodeError:
        raise UserError(
            "the file begins as UTF-16 but the rest is not UTF-16", where=str(path), fix="Save it as UTF-8"
        ) from None
    return io.BytesIO(text.encode(errors="surrogateescape"))


def guess_legacy_encoding(path: Path) -> str:
    """Return the guessed encoding (a key of ENCODINGS) of a non-Unicode text file; "" for all other files."""
    if not path.name.lower().endswith((*PROMPT_FILE_SUFFIXES, *TEXT_DATA_SUFFIXES)):
        return ""
    encoding = _detect_encoding(path, path.stat().st_mtime_ns)
    return "" if encoding.startswith("utf") else encoding


def describe_encoding(path: Path, name: str) -> tuple[str, ...]:
    """Return a notice if a text file is not in Unicode."""
    encoding = guess_legacy_encoding(path)
    if not encoding:
        return ()
    text = "{name} is read as {encoding}. If letters are wrong, save it as UTF-8."
    return (t(text, name, t(ENCODINGS[encoding])),)


@lru_cache(maxsize=64)
def _detect_encoding(path: Path, mtime_ns: int) -> str:
    """Detect a file's encoding. `mtime_ns` only invalidates the cache."""
    with _open_binary(path) as file:
        return detect_file_encoding(file)


def _read_whole_file(file: IO[bytes], name: str) -> bytes:
    """Read all bytes of a file. Raises UserError if they exceed the limit after decompression."""
    # One read of the limit's size would reserve that much memory, however small the file is.
    content = io.BytesIO()
    while content.tell() <= LARGEST_WHOLE and (chunk := file.read(1 << 20)):
        content.write(chunk)
    if content.tell() > LARGEST_WHOLE:
        raise UserError(
            t("the file is larger than {most} GB", LARGEST_WHOLE >> 30),
            where=name,
            fix="Save it as JSON lines or Parquet",
        )
    return content.getvalue()


def _open_binary(path: Path) -> IO[bytes]:
    if path.name.lower().endswith(".gz"):
        return gzip.open(path, "rb")  # type: ignore[return-value]
    return path.open("rb")


def read_json_file(path: Path, name: str) -> Iterator[SourceRow]:
    """Read a JSON document or JSON lines, whichever the file holds."""
    with _open_as_utf8(path) as file:
        start = file.read(4096)
    first = start.removeprefix(_BOM).lstrip()[:1]
    lines_by_name = path.name.lower().removesuffix(".gz").endswith(".jsonl")
    if first == b"[" or (first == b"{" and not lines_by_name and not _has_object_lines(path)):
        yield from _read_json_document(path, name)
    else:
        yield from _read_json_lines(path, name)


def _has_object_lines(path: Path) -> bool:
    """Return whether a .json file holds JSON lines: its first line is a whole (or broken) object, and more follow."""
    with _open_as_utf8(path) as file:
        lines = (line for line in file if line.removeprefix(_BOM).strip())
        first = next(lines)
        second = next(lines, None)
    try:
        return second is not None and isinstance(json.loads(first.decode("utf-8-sig")), dict)
    except (ValueError, RecursionError):
        return not first.rstrip().endswith((b"{", b"[", b","))  # a pretty-printed document breaks its lines there


def _read_json_lines(path: Path, name: str) -> Iterator[SourceRow]:
    """Read JSON lines, skipping blank ones. Only \\n ends a line: U+2028 and similar characters are text."""
    with _open_as_utf8(path) as file:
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
                yield SourceRow(where, _parse_json_line(line))


def _parse_json_line(line: bytes) -> Any:
    try:
        return value_to_row(_DECODER.decode(line.decode("utf-8")))
    except UnicodeDecodeError as error:
        return RowError("bad_utf8", f"byte {error.start + 1} of the line")
    except json.JSONDecodeError as error:
        return RowError("broken_json", f"{error.msg} at character {error.pos + 1}")
    except (ValueError, RecursionError) as error:
        return RowError("broken_json", str(error))


_DECODER = json.JSONDecoder(parse_constant=lambda name: None if name == "NaN" else float(name))
"""Python writes NaN for what is missing."""


def value_to_row(value: Any) -> Any:
    """Return a JSON object or a bare list of messages as a validated row; a RowError for anything else."""
    if are_turns(value):
        value = {"messages": value}
    if not isinstance(value, dict):
        return RowError("not_an_object", f"it is a {type(value).__name__}")
    return validate_row(api_log_to_conversation(value))


def validate_row(value: Any) -> Any:
    """Return the row if its strings are valid Unicode and it is not too large; else a RowError."""
    try:
        written = json.dumps(value, ensure_ascii=False, default=str).encode("utf-8")
    except UnicodeEncodeError as error:
        is_undecoded_byte = "\udc80" <= error.object[error.start] <= "\udcff"
        return RowError("bad_utf8" if is_undecoded_byte else "bad_unicode")
    except RecursionError:
        return RowError("too_large", f"more than {MAX_ROW_DEPTH} levels")
    if len(written) > LARGEST_ROW or len(value) > MAX_ROW_COLUMNS:
        return RowError("too_large", f"{len(written) >> 20} MB and {len(value):,} columns")
    if written.count(b"[") + written.count(b"{") > MAX_ROW_DEPTH and _is_deep(value):
        return RowError("too_large", f"more than {MAX_ROW_DEPTH} levels")
    return value


def _is_deep(value: Any) -> bool:
    """Return whether lists and objects are nested deeper than `MAX_ROW_DEPTH`."""
    level = [value]
    for _ in range(MAX_ROW_DEPTH):
        next_level: list[Any] = []
        for container in level:
            items = container.values() if isinstance(container, dict) else container
            next_level += [item for item in items if isinstance(item, (dict, list))]
        level = next_level
        if not level:
            return False
    return True


def _read_json_document(path: Path, name: str) -> Iterator[SourceRow]:
    """Read one JSON document: an array of rows, or an object that holds them."""
    text = _read_text(path, name)
    if text.lstrip().startswith("["):
        yield from _read_json_array(text, name)
        return
    try:
        document = _DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        raise _broken_json_error(error, text, name) from None
    for number, row in enumerate(extract_json_rows(document, name), 1):
        yield SourceRow(f"{name}:row {number}", value_to_row(row))


def _read_text(path: Path, name: str) -> str:
    with _open_as_utf8(path) as file:
        return _read_whole_file(file, name).decode("utf-8-sig", errors="surrogateescape")


def _read_json_array(text: str, name: str) -> Iterator[SourceRow]:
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
            raise _broken_json_error(error, text, name) from None
        yield SourceRow(f"{name}:{line}", value_to_row(row))
        position = skip_space(position)
        closed = text[position : position + 1] == "]"
        if not closed and text[position : position + 1] != ",":
            raise _broken_json_error(json.JSONDecodeError("Expecting ',' or ']'", text, position), text, name)
        position = skip_space(position + 1)
    if position < len(text) and text[position:].strip(" \t\r\n]"):
        raise _broken_json_error(json.JSONDecodeError("Extra data", text, position), text, name)


def _broken_json_error(error: Exception, text: str, name: str) -> UserError:
    if not isinstance(error, json.JSONDecodeError):
        return UserError(t("broken JSON: {error}", error), where=name, fix="Correct the file")
    what = t("broken JSON: {error} (column {column})", error.msg, error.colno)
    if error.pos >= len(text.rstrip()) or error.msg.startswith("Unterminated"):
        what = t("the JSON is cut off (column {column})", error.colno)
    return UserError(what, where=f"{name}:{error.lineno}", fix="Correct the file, or download it again")


def read_delimited_file(path: Path, name: str, heading: int | None = None) -> Iterator[SourceRow]:
    """Read a CSV or TSV file. `heading` is as in `cells.iter_named_rows`."""
    for line, row in cells.iter_delimited_rows(_read_text(path, name), name, tabs=_has_tabs(path), heading=heading):
        if not isinstance(row, RowError):
            row = validate_row(row)
        yield SourceRow(f"{name}:{line}", row)


def preview_delimited_file(path: Path, name: str, heading: int | None) -> tuple[list[cells.Record], cells.Heading]:
    """Return the first raw records of a CSV or TSV file, and its header."""
    text = _read_text(path, name).encode(errors="replace").decode()  # broken characters are shown as question marks
    first = cells.take_first_records(cells.split_delimited_text(text, name, tabs=_has_tabs(path))[1])
    return first, cells.find_heading(first, heading)


def read_delimited_cells(path: Path, name: str) -> list[list[str]]:
    """Return the cells of all raw records of a CSV or TSV file."""
    _, records = cells.split_delimited_text(_read_text(path, name), name, tabs=_has_tabs(path))
    return [list(record) for _, record in records]


def _has_tabs(path: Path) -> bool:
    return path.name.lower().endswith((".tsv", ".tsv.gz"))


def read_parquet_file(path: Path, name: str) -> Iterator[SourceRow]:
    """Read a Parquet file batch by batch."""
    import pyarrow  # type: ignore[import-untyped]
    import pyarrow.parquet  # type: ignore[import-untyped]

    try:
        yield from _read_batches(pyarrow.parquet.ParquetFile(path).iter_batches(batch_size=512), name)
    except pyarrow.ArrowException as error:
        raise UserError(
            t("not a readable Parquet file: {error}", error), where=name, fix="Download or write it again"
        ) from error


def read_arrow_file(path: Path, name: str) -> Iterator[SourceRow]:
    """Read a file saved by `datasets`, in Arrow's stream format or its file format."""
    import pyarrow
    import pyarrow.ipc  # type: ignore[import-untyped]

    try:
        with pyarrow.memory_map(str(path)) as file:
            if file.read(6) == b"ARROW1":
                reader = pyarrow.ipc.open_file(file)
                yield from _read_batches(map(reader.get_batch, range(reader.num_record_batches)), name)
            else:
                file.seek(0)
                yield from _read_batches(pyarrow.ipc.open_stream(file), name)
    except pyarrow.ArrowException as error:
        raise UserError(t("not a readable Arrow file: {error}", error), where=name, fix="Save it again") from error


def _read_batches(batches: Iterable[Any], name: str) -> Iterator[SourceRow]:
    """Return the rows of Arrow's record batches."""
    for number, row in enumerate((row for batch in batches for row in batch.to_pylist()), 1):
        yield SourceRow(f"{name}:row {number}", value_to_row(to_jsonable(row)))


def to_jsonable(value: Any) -> Any:
    """Convert Arrow and Hub values to JSON data. Dates, decimals and bytes become text, and images `data:` URLs."""
    image = encode_image_object(value)
    if image is not None:
        return image
    if isinstance(value, dict):
        return {
            str(key): to_jsonable(without_nulls(item) if key in ("tools", "tool_calls") else item)
            for key, item in value.items()
        }
    if isinstance(value, (list, tuple)):
        return [to_jsonable(item) for item in value]
    if isinstance(value, bytes):
        return value.decode("utf-8", errors="replace")
    if value != value:
        return None  # NaN is what pandas and Arrow write for a missing value
    if value is None or isinstance(value, (str, int, float, bool)):
        return value
    return str(value)
