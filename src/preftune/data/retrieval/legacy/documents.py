"""Document loading and chunking for retrieval: Word, PDF, HTML, Markdown, text, and tables such as Excel price lists.

Every document is converted to Markdown first.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from operator import itemgetter
from pathlib import Path

from preftune.data.formats.file_rows import read_delimited_cells
from preftune.data.formats.files import TABLE_SUFFIXES, open_table_source
from preftune.data.formats.workbooks import WORKBOOK_SUFFIXES, list_workbook_sheets, read_sheet_cells
from preftune.data.retrieval.chunking import Passage
from preftune.data.retrieval.legacy.pdf import pdf_to_markdown
from preftune.data.retrieval.legacy.tables import format_row, linearize_table
from preftune.errors import UserError
from preftune.language import t
from preftune.text import count_words, read_text
from preftune.utils.packages import import_package

MAX_PASSAGE_WORDS = 30
"""Maximum words per passage, as far as its paragraphs allow."""
_JSON_SUFFIXES = (".jsonl", ".json")
_CUSTOM_SHEET_NAME = re.compile(r"(?!(?:Sheet|Tabelle|Feuil|Hoja|Foglio|工作表)\s?\d*$).", re.DOTALL)
"""Matches a sheet name that is not a default one."""
_CELL_SEPARATOR = re.compile(r"(?<!\\)\|")
_TABLE_HEADER_RULE = re.compile(r"\s*\|?\s*:?-{2,}:?\s*(?:\|\s*:?-+:?\s*)*\|?\s*")
_SENTENCE_BOUNDARY = re.compile(r"(?<=[.!?])\s+|(?<=[。！？])")
_INVISIBLE_HTML = re.compile(
    r"<(script|style|head|nav|noscript|template)\b.*?</\1\s*>|<!--.*?-->", re.DOTALL | re.IGNORECASE
)
_BOLD = re.compile(r"\*\*(.+?)\*\*")
_BOLD_HEADING = re.compile(r"\*\*([^*]{1,60}[^*.!?。！？])\*\*")
"""A bold line that is not a sentence. Many people write headings that way."""
_DOT_LEADERS = re.compile(r"(?:[ \t]*[.…]){4,}[ \t]*")
"""Dot leaders, as between a dish and its price."""
_LIST_ITEM_START = re.compile(r"\n(?=\s*(?:[-*+•]|\d+[.)])\s)")
"""The start of a list item."""


def read_passages(path: Path) -> list[Passage]:
    """Split a document into passages. Raises `UserError` if it has no text, like a scanned PDF."""
    chunks = list[Passage]()
    for heading, pieces in _split_sections(_file_to_markdown(path)):
        part = list[str]()
        for piece in pieces:
            if part and count_words(" ".join([*part, piece])) > MAX_PASSAGE_WORDS:
                chunks.append(Passage(path.name, heading, "\n".join(part)))
                part = []
            part.append(piece)
        if part:
            chunks.append(Passage(path.name, heading, "\n".join(part)))
    if not chunks:
        raise UserError(
            "this document has no text", where=str(path), fix="If it is scanned, save it with text recognition (OCR)."
        )
    return chunks


def _split_sections(markdown: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each heading with its pieces: paragraphs, list items, sentences of long paragraphs, and table rows."""
    heading = ""
    pieces: list[str] = []
    for kind, block in groupby(markdown.splitlines(), _classify_line):
        lines = list(block)
        if kind == "heading":
            yield heading, pieces
            heading = lines[-1].strip(" #*:")
            pieces = []
        elif kind == "table":
            for group, rows in groupby(_linearize_markdown_table(lines), itemgetter(0)):
                if group:
                    yield heading, pieces
                    yield _join_headings(heading, group), [text for _, text in rows]
                    pieces = []
                else:
                    pieces += [text for _, text in rows]
        elif kind == "text":
            pieces += _split_paragraph(lines)
    yield heading, pieces


def _split_paragraph(lines: Sequence[str]) -> list[str]:
    """Split a paragraph into its list items, and long items into sentences."""
    text = _DOT_LEADERS.sub(" … ", _BOLD.sub(r"\1", "\n".join(lines)))
    pieces = []
    for part in _LIST_ITEM_START.split(text):
        item = " ".join(part.replace("\\|", "|").split())
        if count_words(item) > MAX_PASSAGE_WORDS:
            pieces += _SENTENCE_BOUNDARY.split(item)
        else:
            pieces.append(item)
    return pieces


def _classify_line(line: str) -> str:
    line = line.strip()
    if re.match(r"#{1,6} ", line) or _BOLD_HEADING.fullmatch(line.rstrip(":")):
        return "heading"
    if line.startswith("|"):
        return "table"
    return "text" if line else ""


def _linearize_markdown_table(lines: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Linearise a Markdown table into (group, line) pairs. An empty header leaves the column names to be inferred."""
    cells = []
    for line in lines:
        inner = line.strip().removeprefix("|").removesuffix("|")
        cells.append([cell.replace("\\|", "|").strip() for cell in _CELL_SEPARATOR.split(inner)])
    has_header = len(lines) > 1 and bool(_TABLE_HEADER_RULE.fullmatch(lines[1]))
    rows = [cells[0], *cells[2:]] if has_header else cells
    top: list[str] = next(filter(any, rows), [])
    is_bold = all(map(_BOLD.fullmatch, filter(None, top)))
    named = (has_header and any(cells[0])) or is_bold
    unbolded = []
    for row in rows:
        unbolded.append([_BOLD.sub(r"\1", cell) for cell in row])
    return linearize_table(unbolded, named=named)


# Conversion of each file type to Markdown.


def _file_to_markdown(path: Path) -> str:
    kind = path.suffix.lower()
    if kind in WORKBOOK_SUFFIXES:
        tables = []
        for sheet in list_workbook_sheets(path):
            name = sheet if _CUSTOM_SHEET_NAME.match(sheet) else path.stem
            tables.append(_table_to_markdown(name, read_sheet_cells(path, sheet)))
        return "\n\n".join(tables)
    if kind in TABLE_SUFFIXES:
        return _table_to_markdown(path.stem, read_delimited_cells(path, str(path)))
    if kind in _JSON_SUFFIXES:
        rows = (format_row(row.row.items()) for row in open_table_source(path).rows() if isinstance(row.row, Mapping))
        return "\n\n".join([f"# {path.stem}", *rows])
    if kind in _READERS:
        return _READERS[kind](path)
    known = ", ".join((*_READERS, *TABLE_SUFFIXES, *_JSON_SUFFIXES))
    raise UserError("unknown kind of document", where=str(path), fix=t("Known endings: {endings}", known))


def _table_to_markdown(name: str, rows: Iterable[Sequence[str]]) -> str:
    """Format a table as Markdown text, with a heading for each group of rows."""
    parts = list[str]()
    for group, lines in groupby(linearize_table(rows), itemgetter(0)):
        parts += [f"# {_join_headings(name, group)}", *(" ".join(text.split()) for _, text in lines)]
    return "\n\n".join(parts)


def _join_headings(heading: str, group: str) -> str:
    return ", ".join(filter(None, (heading, group)))


def _docx_to_markdown(path: Path) -> str:
    mammoth = import_package("mammoth", str(path), "legacy-documents")
    with path.open("rb") as file:
        try:
            no_images = mammoth.images.img_element(lambda image: {"src": ""})
            return _html_to_markdown(mammoth.convert_to_html(file, convert_image=no_images).value)
        except Exception as error:  # a broken file gives errors of many kinds
            raise UserError(
                t("not a readable Word file: {error}", error), where=str(path), fix="Save it again as .docx."
            ) from error


def _html_to_markdown(page: str) -> str:
    import_package("lxml", extra="legacy-documents")  # reads pages as browsers do
    markdownify = import_package("markdownify", extra="legacy-documents")
    page = _INVISIBLE_HTML.sub(" ", page).replace("|", "\\|")
    plain = {
        "escape_asterisks": False,
        "escape_underscores": False,
        "escape_misc": False,
        "strip": ["a", "em", "i", "img"],
    }
    return str(markdownify.markdownify(page, heading_style="ATX", bs4_options="lxml", **plain))


_READERS: Mapping[str, Callable[[Path], str]] = {
    ".docx": _docx_to_markdown,
    ".pdf": pdf_to_markdown,
    **dict.fromkeys((".html", ".htm"), lambda path: _html_to_markdown(read_text(path))),
    **dict.fromkeys((".txt", ".md", ".markdown", ".rst", ".yml", ".yaml"), read_text),
}
