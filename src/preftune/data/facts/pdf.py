"""The text of a PDF as Markdown: headings are larger than the rest, and columns of text stay apart."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from preftune.errors import UserError
from preftune.language import t
from preftune.runs.packages import import_package

_LARGER = 1.1
"""Lines whose letters are so much larger than most are headings."""
_WORDS = {"x_tolerance_ratio": 0.15}
"""A gap of this share of the size of the letters separates words; TeX sets them closer than office programs do."""
_EDGE = 2
"""Lines at the top and at the foot of a page that may be on each page."""
_END = re.compile(r"[.!?:。！？]$")


class _Line(NamedTuple):
    text: str
    size: float = 0.0
    """0 for a table."""
    goes_on: bool = False
    """Whether the next line belongs to it: the first word there had no place here."""


def markdown_of_pdf(path: Path) -> str:
    """The whole text. Raises UserError if the file is broken."""
    pdfplumber = import_package("pdfplumber", str(path), "documents")
    try:
        with pdfplumber.open(path) as document:
            lines = _joined([list(_lines(page)) for page in document.pages])
    except Exception as error:  # a broken file gives errors of many kinds
        raise UserError(t("not a readable PDF: {error}", error), where=str(path), fix="Save it again.") from error
    usual = median([line.size for line in lines if line.size for _ in line.text] or [0.0])
    markdown, goes_on = list[str](), False
    for line in lines:
        is_heading = line.size > _LARGER * usual
        markdown += [f"\n# {line.text}\n"] if is_heading else [line.text] if goes_on and line.size else ["", line.text]
        goes_on = line.goes_on and not is_heading
    return "\n".join(markdown)


def _joined(pages: Sequence[list[_Line]]) -> list[_Line]:
    """The lines of all pages, without their numbers. What stands at the top or the foot of each page comes once."""
    edges = [{line.text for line in [*page[:_EDGE], *page[-_EDGE:]]} for page in pages]
    again = [
        {text for text in edge if text in before or text.strip("- ").isdigit()}
        for before, edge in pairwise([set[str](), *edges])
    ]
    return [line for page, known in zip(pages, again, strict=True) for line in page if line.text not in known]


def _lines(page: Any) -> Iterator[_Line]:
    """The lines of a page in the order in which they were written, each table in the place of its first line."""
    tables = {table.bbox: as_markdown(table.extract(**_WORDS)) for table in page.find_tables()}
    lines = page.extract_text_lines(use_text_flow=True, **_WORDS)
    sizes = [median(char["size"] for char in line["chars"]) for line in lines]
    for line, size, below in zip(lines, sizes, [*lines[1:], {"text": ""}], strict=False):
        if box := next((box for box in tables if _is_within(line, box)), None):
            if tables[box]:
                yield _Line(tables[box])
            tables[box] = ""
            continue
        beside = [
            one["x1"]
            for one, other in zip(lines, sizes, strict=True)
            if other <= _LARGER * size and _overlap(one, line)
        ]
        next_word = len(below["text"].partition(" ")[0]) + 1
        would_end = line["x1"] + next_word * (line["x1"] - line["x0"]) / len(line["text"])
        yield _Line(line["text"], size, would_end > max(beside) and not _END.search(line["text"]))


def _is_within(thing: Mapping[str, Any], box: Sequence[float]) -> bool:
    left, top, right, bottom = box
    return bool(
        left <= (thing["x0"] + thing["x1"]) / 2 <= right and top <= (thing["top"] + thing["bottom"]) / 2 <= bottom
    )


def _overlap(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return bool(one["x0"] < other["x1"] and other["x0"] < one["x1"])


def as_markdown(table: Sequence[Sequence[str | None]]) -> str:
    """A table with an empty header: which row has the names of the columns is found out later."""
    rows = [
        "| " + " | ".join(" ".join((cell or "").split()).replace("|", "\\|") for cell in row) + " |" for row in table
    ]
    return "\n".join([*(mark * len(table[0]) + "|" for mark in ("|  ", "| --- ")), *rows])
