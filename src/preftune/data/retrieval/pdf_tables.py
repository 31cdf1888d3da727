"""Ruled tables that LiteParse reads as paragraphs, usually because their cells are narrow. pdfplumber finds them."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from preftune.utils.packages import import_package

_MIN_RULES = 6
"""The lines of a grid of two rows and two columns."""
_MAX_PAGES = 300
"""pdfplumber is about twenty times slower than LiteParse, so it looks at no more pages of a file."""


class RuledTableFinder:
    """Replaces LiteParse's text blocks with table blocks where they lie in a grid of lines."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._document: Any = None
        self._pages_left = _MAX_PAGES

    def repair(self, page: Any) -> list[Any]:
        """Return the blocks of a LiteParse page, with the tables that it missed."""
        blocks = list(page.blocks or ())
        if not self._pages_left or _count_rules_outside_tables(page) < _MIN_RULES:
            return blocks
        self._pages_left -= 1
        for box, rows in self._find_tables(page.page_num):
            inside = [block for block in blocks if block.bbox and _contains(box, _get_center(block.bbox))]
            if _can_replace(inside, rows):
                blocks[blocks.index(inside[0])] = _build_table_block(rows)
                blocks = [block for block in blocks if block not in inside]
        return blocks

    def close(self) -> None:
        if self._document is not None:
            self._document.close()

    def _find_tables(self, number: int) -> list[tuple[Sequence[float], list[list[str | None]]]]:
        pdfplumber = import_package("pdfplumber", extra="documents")
        try:
            self._document = self._document or pdfplumber.open(self._path)
            with closing(self._document.pages[number - 1]) as page:  # an open page keeps megabytes
                return [(table.bbox, table.extract(x_tolerance_ratio=0.15)) for table in page.find_tables()]
        except Exception:  # it rejects some files that PDFium reads; their text is still there
            return []


def _count_rules_outside_tables(page: Any) -> int:
    if page.vector_graphics is None:
        return 0
    boxes = [block.bbox for block in page.blocks or () if block.kind == "table" and block.bbox]
    tables = [(box.x - 10, box.y - 10, box.x + box.width + 10, box.y + box.height + 10) for box in boxes]
    centers = [((line.x1 + line.x2) / 2, (line.y1 + line.y2) / 2) for line in page.vector_graphics.lines]
    return sum(not any(_contains(table, center) for table in tables) for center in centers)


def _can_replace(blocks: Sequence[Any], rows: Sequence[Sequence[str | None]]) -> bool:
    """Return whether a grid is a table with exactly the text of these blocks, so that nothing is lost."""
    if not blocks or any(block.kind == "table" for block in blocks):
        return False
    if sum(sum(map(bool, row)) > 1 for row in rows) < 2:
        return False
    letters = _sort_letters(cell or "" for row in rows for cell in row)
    if any(unicodedata.bidirectional(letter) in ("R", "AL") for letter in letters):  # pdfplumber reverses these
        return False
    texts = [f"{block.marker or ''} {block.text or ''} {''.join(block.lines or ())}" for block in blocks]
    return letters == _sort_letters(texts)


def _sort_letters(texts: Iterable[str]) -> list[str]:
    return sorted(filter(str.isalnum, unicodedata.normalize("NFKC", "".join(texts))))


def _build_table_block(rows: Sequence[Sequence[str | None]]) -> Any:
    from liteparse.types import LayoutBlock, LayoutCell

    return LayoutBlock("table", rows=[[LayoutCell(" ".join((cell or "").split())) for cell in row] for row in rows])


def _get_center(box: Any) -> tuple[float, float]:
    return box.x + box.width / 2, box.y + box.height / 2


def _contains(box: Sequence[float], point: tuple[float, float]) -> bool:
    left, top, right, bottom = box
    return left <= point[0] <= right and top <= point[1] <= bottom
