"""Tables of documents as lines: each cell with the name of its column, so that a price stays with its product."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, takewhile

Row = Sequence[str]
_MARKS = re.compile(r"\d[\d.,:]*(?:\s?([^\W\d_]{1,2})\b)?|[@%€$£¥]")
"""A number with a short unit such as `kg`, or another sign that words do not have."""


def lines_of(rows: Iterable[Row], *, named: bool = False) -> Iterator[tuple[str, str]]:
    """Each row as a line, behind the group that it belongs to: the text that stands alone above it, such as `Roses` in a price list.

    After an empty row a table may have other columns. `named`: the first row has the names of the columns. Else it is found out.
    """
    names: Row = ()
    last: Row = ()
    for is_filled, block in groupby(([cell.strip() for cell in row] for row in rows), any):
        if not is_filled:
            continue
        above, table = _without_titles(list(block))
        if table and (named or not _goes_on(table[0], last)):
            names = table[0] if named or _are_names(*_narrow(table)) else ()
            table, named = table[bool(names) :], False
        last = table[-1] if table else last
        yield from _lines([*above, *table], names)


def row_text(cells: Iterable[tuple[str, object]]) -> str:
    """The cells of a row, each with the name of its column, as a line."""
    filled = [(name, str(cell).strip()) for name, cell in cells if cell is not None and str(cell).strip()]
    return "; ".join(f"{name}: {cell}" if name else cell for name, cell in filled)


def _lines(rows: Sequence[Row], names: Row) -> Iterator[tuple[str, str]]:
    group = ""
    for row, below in zip(rows, [*rows[1:], ()], strict=True):
        if _is_alone(row) and below and not _is_alone(below):
            group = next(filter(None, row))
        elif names and not _is_alone(row):
            yield group, row_text(zip(names, row, strict=False))
        else:
            filled = list(filter(None, row))
            yield group, (": " if len(filled) == 2 else ", ").join(filled)


def _without_titles(rows: list[Row]) -> tuple[list[Row], list[Row]]:
    titles = list(takewhile(_is_alone, rows))
    return titles, rows[len(titles) :]


def _is_alone(row: Row) -> bool:
    return len(row) > 1 and sum(map(bool, row)) == 1


def _narrow(rows: Sequence[Row]) -> list[Row]:
    """The rows without empty columns."""
    return list(zip(*(column for column in zip(*rows, strict=True) if any(column)), strict=True))


def _are_names(first: Row, *below: Row) -> bool:
    """Whether the first row has the names of the columns. Where two columns have no numbers it has none: there each row can stand alone."""
    marks = [(_marks(name), [_marks(row[at]) for row in below if row[at]]) for at, name in enumerate(first)]
    if any(others and all(others) and not own for own, others in marks):
        return True
    return (
        len(first) > 2 and bool(below) and not any(own and 2 * others.count(own) > len(others) for own, others in marks)
    )


def _goes_on(row: Row, last: Row) -> bool:
    """Whether a row has its numbers where the last one above an empty row has them."""
    return bool(last) and all(
        _marks(cell) == _marks(other) for cell, other in zip(row, last, strict=False) if cell and other
    )


def _marks(cell: str) -> list[str]:
    return [f"0{mark[1] or ''}" if mark[0][0].isdigit() else mark[0] for mark in _MARKS.finditer(cell)]
