"""Parse a document of any supported format, in this process. `loading` does so in a worker process, with a cache."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from preftune.data.formats.file_rows import read_delimited_cells
from preftune.data.formats.files import TABLE_SUFFIXES, open_table_source
from preftune.data.formats.workbooks import WORKBOOK_SUFFIXES
from preftune.data.retrieval.blocks import (
    FILE_NAME_HEADING,
    MAX_CHARACTERS,
    MAX_FILE_BYTES,
    Cell,
    Heading,
    ParsedDocument,
    Table,
    check_cell_count,
)
from preftune.data.retrieval.chunking import Passage, split_into_passages
from preftune.data.retrieval.office import parse_office_file, parse_workbook
from preftune.data.retrieval.pdf import parse_pdf
from preftune.data.retrieval.tables import count_rows_without_headers
from preftune.data.retrieval.web import describe_guessed_encoding, parse_html, parse_markdown, parse_plain_text
from preftune.errors import UserError
from preftune.language import t

TEXT_SUFFIXES = (".txt", ".rst", ".yml", ".yaml")
MARKDOWN_SUFFIXES = (".md", ".markdown")
_MAX_ERROR_LENGTH = 200
_MIN_ROWS_FOR_NOTICE = 3


def read_passages(path: Path) -> list[Passage]:
    """Split a document into passages. Raises UserError if it is unreadable or has no text, like a scanned PDF."""
    try:
        check_file(path)
        passages, _ = parse_document(path)
    except UserError as error:
        raise UserError(error.what, where=str(path), fix=error.fix) from error
    return name_passages(passages, path)


def check_file(path: Path) -> None:
    """Raise UserError if a file's type is not supported or it is too large."""
    if path.suffix.lower() not in _PARSERS:
        raise UserError("unknown kind of document", fix=t("Known endings: {endings}", ", ".join(_PARSERS)))
    if path.stat().st_size > MAX_FILE_BYTES:
        raise UserError(t("this file is larger than {n} MB", MAX_FILE_BYTES >> 20), fix="Split it into smaller files.")


def parse_document(path: Path) -> tuple[list[Passage], list[str]]:
    """Return a document's passages, still without the file's name, and notices. Raises only UserError."""
    try:
        document = _PARSERS[path.suffix.lower()](path)
        passages = split_into_passages(document.blocks, "")
    except UserError:
        raise
    except Exception as error:  # a broken file gives errors of many kinds
        reason = str(error).replace(str(path), "")[:_MAX_ERROR_LENGTH] or type(error).__name__
        raise UserError(t("not a readable document: {error}", reason), fix="Save it again.") from error
    if not passages:
        raise UserError("this document has no text", fix="If it is scanned, save it with text recognition (OCR).")
    if sum(len(passage.text) for passage in passages) > MAX_CHARACTERS:
        what = t("this document has more than {n:,} characters", MAX_CHARACTERS)
        raise UserError(what, fix="Split it into smaller files.")
    return passages, [*document.notices, *_describe_missing_headers(document)]


def _describe_missing_headers(document: ParsedDocument) -> list[str]:
    count = sum(count_rows_without_headers(block) for block in document.blocks if isinstance(block, Table))
    if count < _MIN_ROWS_FOR_NOTICE:
        return []
    return [t("no column names were found for {n:,} table rows. Give each table one header row.", count)]


def name_passages(passages: Sequence[Passage], path: Path) -> list[Passage]:
    """Return the passages with the file's name as their source, and as the heading of unnamed tables."""
    return [
        Passage(path.name, passage.heading.replace(FILE_NAME_HEADING, path.stem), passage.text) for passage in passages
    ]


def _parse_delimited_text(path: Path) -> ParsedDocument:
    rows = read_delimited_cells(path, str(path))
    check_cell_count(sum(map(len, rows)))
    table = Table([[Cell(_replace_surrogates(text.strip())) for text in row] for row in rows])
    return ParsedDocument([Heading(FILE_NAME_HEADING, 1), table], describe_guessed_encoding(path))


def _parse_json_records(path: Path) -> ParsedDocument:
    records = [row.row for row in open_table_source(path).rows()]
    document = ParsedDocument([])
    for record in records:
        if isinstance(record, Mapping) and record:
            values = ["" if value is None else _replace_surrogates(str(value).strip()) for value in record.values()]
            document.blocks.append(Table([list(map(Cell, record)), list(map(Cell, values))], header_rows=1))
    if skipped := len(records) - len(document.blocks):
        document.notices.append(
            t("{n:,} of {all:,} rows are not JSON objects and were skipped.", skipped, len(records))
        )
    if document.blocks:
        document.blocks.insert(0, Heading(FILE_NAME_HEADING, 1))
    return document


def _replace_surrogates(text: str) -> str:
    """Replace undecodable bytes, which the table readers pass on as lone surrogates."""
    return text.encode(errors="replace").decode()


_PARSERS: Mapping[str, Callable[[Path], ParsedDocument]] = {
    ".pdf": parse_pdf,
    **dict.fromkeys((".docx", ".doc", ".odt", ".rtf", ".pptx", ".ppt", ".odp", ".epub"), parse_office_file),
    **dict.fromkeys(WORKBOOK_SUFFIXES, parse_workbook),
    **dict.fromkeys((".html", ".htm"), parse_html),
    **dict.fromkeys(MARKDOWN_SUFFIXES, parse_markdown),
    **dict.fromkeys(TEXT_SUFFIXES, parse_plain_text),
    **{suffix: _parse_delimited_text for suffix in TABLE_SUFFIXES if suffix not in WORKBOOK_SUFFIXES},
    **dict.fromkeys((".jsonl", ".json"), _parse_json_records),
}
