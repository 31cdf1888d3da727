"""PDF to Markdown conversion. Headings are detected by font size, and text columns are kept apart."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from preftune.errors import UserError
from preftune.language import t
from preftune.utils.packages import import_package

_HEADING_SIZE_RATIO = 1.1
"""A line is a heading if its font size exceeds the median by this factor."""
_WORD_OPTIONS = {"x_tolerance_ratio": 0.15}
"""A gap of this share of the font size separates words; TeX sets them closer than office programs do."""
_HEADER_FOOTER_LINES = 2
"""Number of lines at the top and bottom of a page that may be a running header or footer."""
_SENTENCE_END = re.compile(r"[.!?:。！？]$")


class _Line(NamedTuple):
    text: str
    size: float = 0.0
    """0 for a table."""
    goes_on: bool = False
    """Whether the line wraps: the first word of the next line would not have fitted on it."""


def pdf_to_markdown(path: Path) -> str:
    """Convert a PDF to Markdown. Raises `UserError` if the file is broken."""
    pdfplumber = import_package("pdfplumber", str(path), "legacy-documents")
    try:
        with pdfplumber.open(path) as document:
            lines = _concatenate_pages([list(_extract_lines(page)) for page in document.pages])
    except Exception as error:  # a broken file gives errors of many kinds
        raise UserError(t("not a readable PDF: {error}", error), where=str(path), fix="Save it again.") from error
    text_lines = [line for line in lines if line.size]
    character_sizes = [line.size for line in text_lines for _ in line.text]
    body_size = median(character_sizes or [0.0])
    markdown: list[str] = []
    in_paragraph = False
    for line in lines:
        is_heading = line.size > _HEADING_SIZE_RATIO * body_size
        if is_heading:
            markdown.append(f"\n# {line.text}\n")
        elif in_paragraph and line.size:
            markdown.append(line.text)
        else:
            markdown += ["", line.text]
        in_paragraph = line.goes_on and not is_heading
    return "\n".join(markdown)


def _concatenate_pages(pages: Sequence[list[_Line]]) -> list[_Line]:
    """Concatenate the pages without page numbers, keeping running headers and footers only once."""
    lines = []
    previous_edge: set[str] = set()
    for page in pages:
        edge = {line.text for line in [*page[:_HEADER_FOOTER_LINES], *page[-_HEADER_FOOTER_LINES:]]}
        skipped = {text for text in edge if text in previous_edge or text.strip("- ").isdigit()}
        lines += [line for line in page if line.text not in skipped]
        previous_edge = edge
    return lines


def _extract_lines(page: Any) -> Iterator[_Line]:
    """Yield a page's lines in content-stream order, with each table in place of its first line."""
    tables = {table.bbox: table_to_markdown(table.extract(**_WORD_OPTIONS)) for table in page.find_tables()}
    lines = page.extract_text_lines(use_text_flow=True, **_WORD_OPTIONS)
    sizes = [median(char["size"] for char in line["chars"]) for line in lines]
    for line, size, below in zip(lines, sizes, [*lines[1:], {"text": ""}], strict=False):
        box = next((box for box in tables if _is_within(line, box)), None)
        if box:
            if tables[box]:
                yield _Line(tables[box])
            tables[box] = ""
            continue
        right_edges = [
            other["x1"]
            for other, other_size in zip(lines, sizes, strict=True)
            if other_size <= _HEADING_SIZE_RATIO * size and _overlap_horizontally(other, line)
        ]
        next_word = len(below["text"].partition(" ")[0]) + 1
        would_end = line["x1"] + next_word * (line["x1"] - line["x0"]) / len(line["text"])
        yield _Line(line["text"], size, would_end > max(right_edges) and not _SENTENCE_END.search(line["text"]))


def _is_within(line: Mapping[str, Any], box: Sequence[float]) -> bool:
    left, top, right, bottom = box
    x = (line["x0"] + line["x1"]) / 2
    y = (line["top"] + line["bottom"]) / 2
    return bool(left <= x <= right and top <= y <= bottom)


def _overlap_horizontally(first: Mapping[str, Any], second: Mapping[str, Any]) -> bool:
    return bool(first["x0"] < second["x1"] and second["x0"] < first["x1"])


def table_to_markdown(table: Sequence[Sequence[str | None]]) -> str:
    """Format a table as Markdown with an empty header. The header row is inferred later."""
    width = len(table[0])
    lines = ["|  " * width + "|", "| --- " * width + "|"]
    for row in table:
        cells = [" ".join((cell or "").split()).replace("|", "\\|") for cell in row]
        lines.append("| " + " | ".join(cells) + " |")
    return "\n".join(lines)
