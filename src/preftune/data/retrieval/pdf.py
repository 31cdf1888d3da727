"""PDF files, parsed with LiteParse (PDFium and layout analysis, without a model and without OCR)."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from preftune.data.retrieval.blocks import MAX_PAGES, Block, Cell, Heading, Paragraph, ParsedDocument, Table
from preftune.data.retrieval.pdf_superscripts import SuperscriptRestorer
from preftune.data.retrieval.pdf_tables import RuledTableFinder
from preftune.errors import UserError
from preftune.language import plural, t
from preftune.utils.packages import import_package

_PAGES_PER_BATCH = 50
_MARGIN = 0.08
"""The share of a page's height, at its top and bottom, that holds running headers and footers."""
_HEADING_HEIGHT_RATIO = 1.25
_MAX_HEADING_LENGTH = 60
_MAX_LISTED_PAGES = 10
_MARKUP = re.compile(r"\\([\\*_])|~~[^~]+~~|\*+")


def parse_pdf(path: Path) -> ParsedDocument:
    """Parse a PDF in batches of pages, which bounds memory. Pages without text are named in a notice."""
    blocks: list[Block] = []
    seen_in_margins: set[str] = set()
    empty_pages = []
    with closing(RuledTableFinder(path)) as tables:
        for page, superscripts in _iter_pages(path):
            if not page.text.strip():
                empty_pages.append(page.page_num)
            body = [block for block in tables.repair(page) if not _is_repeated_margin(block, page, seen_in_margins)]
            converted = [block for source in body for block in _convert_block(source, page, superscripts)]
            if blocks and converted and _join_across_pages(blocks[-1], converted[0]):
                del converted[0]
            blocks += converted
    for block in blocks:
        if isinstance(block, Table):
            _fill_row_headers(block)
    return ParsedDocument(blocks, _describe_empty_pages(empty_pages))


def _iter_pages(path: Path) -> Iterator[tuple[Any, SuperscriptRestorer]]:
    pdfium = import_package("pypdfium2", extra="documents")
    liteparse = import_package("liteparse", extra="documents")
    parser = liteparse.LiteParse(
        ocr_enabled=False,
        quiet=True,
        max_pages=MAX_PAGES,
        extract_blocks=True,
        extract_links=False,
        extract_vector_graphics=True,
        keep_headers_footers=True,  # it would drop them all, with the telephone number or "prices without tax"
    )
    try:
        for batch in parser.parse_batches(path, _PAGES_PER_BATCH):
            if batch.total_pages > MAX_PAGES:
                raise UserError(t("this PDF has more than {n:,} pages", MAX_PAGES), fix="Split it into smaller files.")
            with closing(pdfium.PdfDocument(path)) as document:
                restorers = [_read_superscripts(document, page.page_num) for page in batch.result.pages]
            yield from zip(batch.result.pages, restorers, strict=True)
    except liteparse.ParseError as error:
        if "password" in str(error).lower():
            raise UserError("this document has a password", fix="Save a copy without one.") from None
        raise


def _read_superscripts(document: Any, number: int) -> SuperscriptRestorer:
    with closing(document[number - 1]) as page:
        return SuperscriptRestorer(page)


def _is_repeated_margin(block: Any, page: Any, seen: set[str]) -> bool:
    """Return whether a block is a page number, or a header or footer that is in `seen`. Otherwise add it there."""
    if not block.text or block.bbox is None:
        return False
    middle = (block.bbox.y + block.bbox.height / 2) / page.height
    if _MARGIN < middle < 1 - _MARGIN:
        return False
    label = re.escape(page.page_label or str(page.page_num))
    text = re.sub(rf"(?<![\w$€£¥.,])(?:{page.page_num}|{label})\b", "", _strip_markup(block.text))
    is_repeated = text in seen or not text.strip("-– ")
    seen.add(text)
    return is_repeated


def _convert_block(block: Any, page: Any, superscripts: SuperscriptRestorer) -> Iterator[Block]:
    if block.kind == "table":
        header = [block.header] if block.header else []
        rows = [[Cell(superscripts.restore(cell.text)) for cell in row] for row in [*header, *block.rows]]
        if rows:
            yield Table(rows, len(header))
        return
    text = superscripts.restore(block.text or "\n".join(block.lines or ()))
    # LiteParse's heading levels are relative to a batch of pages, so headings are ranked by their size.
    if block.kind == "heading":
        yield Heading(text, -round(_measure_text_height(block, page)))
    elif _is_large_line(block, page):
        yield Heading(_strip_markup(text), -round(_measure_text_height(block, page)))
    elif block.kind == "list_item":
        yield Paragraph(f"{block.marker if block.ordered else '-'} {_strip_markup(text)}")
    elif block.kind == "paragraph":
        yield Paragraph(_strip_markup(text))
    elif text:
        yield Paragraph(text)


def _is_large_line(block: Any, page: Any) -> bool:
    """Return whether a short paragraph is in larger type than the page's text. LiteParse misses one-word headings."""
    if block.kind != "paragraph" or len(block.text) > _MAX_HEADING_LENGTH or not any(map(str.isalpha, block.text)):
        return False
    return _measure_text_height(block, page) > _HEADING_HEIGHT_RATIO * _compute_median_height(page.text_items)


def _measure_text_height(block: Any, page: Any) -> float:
    box = block.bbox
    if box is None:
        return 0.0
    inside = [
        item
        for item in page.text_items
        if box.x <= item.x + item.width / 2 <= box.x + box.width
        and box.y <= item.y + item.height / 2 <= box.y + box.height
    ]
    return _compute_median_height(inside)


def _compute_median_height(items: Sequence[Any]) -> float:
    """Return the median line height over the characters of text items."""
    return float(median([item.height for item in items for _ in item.text] or [0.0]))


def _strip_markup(text: str) -> str:
    """Remove the Markdown emphasis and escapes of LiteParse's paragraphs, and struck-out text."""
    return _MARKUP.sub(lambda match: match[1] or "", text)


def _fill_row_headers(table: Table) -> None:
    """Repeat the first cell in the rows below that have none. A PDF does not record which cells are merged."""
    if not all(cell.text for cell in table.rows[0]):  # the columns themselves are uncertain
        return
    for above, row in pairwise(table.rows[1:]):
        if not row[0].text and sum(bool(cell.text) for cell in row) > 1:
            row[0] = above[0]


def _join_across_pages(last: Block, first: Block) -> bool:
    """Append a page's first block to the last one of the page before, if it continues it. Return whether it does."""
    if isinstance(last, Paragraph) and isinstance(first, Paragraph) and first.text[:1].islower():
        last.text += f" {first.text}"
        return True
    if not isinstance(last, Table) or not isinstance(first, Table) or len(last.rows[0]) != len(first.rows[0]):
        return False
    repeats_header = [cell.text for cell in first.rows[0]] == [cell.text for cell in last.rows[0]]
    if first.header_rows and not repeats_header:
        return False
    last.rows += first.rows[1:] if repeats_header else first.rows
    return True


def _describe_empty_pages(numbers: list[int]) -> list[str]:
    if not numbers:
        return []
    pages = ", ".join(map(str, numbers[:_MAX_LISTED_PAGES]))
    if len(numbers) > _MAX_LISTED_PAGES:
        pages += ", …"
    notice = plural(
        "{n} page has no text ({pages}). If it is scanned, save the file with text recognition (OCR).",
        "{n} pages have no text ({pages}). If they are scanned, save the file with text recognition (OCR).",
        len(numbers),
        pages,
    )
    return [notice]
