"""Table linearisation for retrieval: each cell gets its column name, so that a price stays with its product."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, takewhile

Row = Sequence[str]
_NUMBER_OR_SYMBOL = re.compile(r"\d[\d.,:]*(?:\s?([^\W\d_]{1,2})\b)?|[@%€$£¥]")
"""A number with a short unit such as `kg`, or a symbol that words do not contain."""


def linearize_table(rows: Iterable[Row], *, named: bool = False) -> Iterator[tuple[str, str]]:
    """Yield (group, line) for each row. The group is the last single-cell row above, such as `Roses` in a price list.

    After an empty row the columns may change. With `named` the first row is the header; otherwise that is inferred.
    """
    names: Row = ()
    last: Row = ()
    for is_filled, block in groupby(([cell.strip() for cell in row] for row in rows), any):
        if not is_filled:
            continue
        above, table = _split_off_titles(list(block))
        if table and (named or not _continues_table(table[0], last)):
            names = ()
            if named or _is_header_row(*_drop_empty_columns(table)):
                names = table[0]
                table = table[1:]
            named = False
        if table:
            last = table[-1]
        yield from _linearize_rows([*above, *table], names)


def format_row(cells: Iterable[tuple[str, object]]) -> str:
    """Format a row as `column: cell; column: cell`, skipping empty cells."""
    filled = [(name, str(cell).strip()) for name, cell in cells if cell is not None and str(cell).strip()]
    return "; ".join(f"{name}: {cell}" if name else cell for name, cell in filled)


def _linearize_rows(rows: Sequence[Row], names: Row) -> Iterator[tuple[str, str]]:
    group = ""
    for row, below in zip(rows, [*rows[1:], ()], strict=True):
        if _has_single_cell(row) and below and not _has_single_cell(below):
            group = next(filter(None, row))
        elif names and not _has_single_cell(row):
            yield group, format_row(zip(names, row, strict=False))
        else:
            filled = list(filter(None, row))
            separator = ": " if len(filled) == 2 else ", "
            yield group, separator.join(filled)


def _split_off_titles(rows: list[Row]) -> tuple[list[Row], list[Row]]:
    titles = list(takewhile(_has_single_cell, rows))
    return titles, rows[len(titles) :]


def _has_single_cell(row: Row) -> bool:
    return len(row) > 1 and sum(map(bool, row)) == 1


def _drop_empty_columns(rows: Sequence[Row]) -> list[Row]:
    """Remove empty columns."""
    columns = [column for column in zip(*rows, strict=True) if any(column)]
    return list(zip(*columns, strict=True))


def _is_header_row(first: Row, *below: Row) -> bool:
    """Return whether the first row is a header. Two columns without numbers have none: each row is self-contained."""
    resembles_body = False
    for column, name in enumerate(first):
        header_marks = _find_numbers_and_symbols(name)
        body_marks = [_find_numbers_and_symbols(row[column]) for row in below if row[column]]
        if body_marks and all(body_marks) and not header_marks:
            return True
        if header_marks and 2 * body_marks.count(header_marks) > len(body_marks):
            resembles_body = True
    return len(first) > 2 and bool(below) and not resembles_body


def _continues_table(row: Row, last: Row) -> bool:
    """Return whether a row has numbers in the same columns as `last`, the row above the preceding empty row."""
    return bool(last) and all(
        _find_numbers_and_symbols(cell) == _find_numbers_and_symbols(other)
        for cell, other in zip(row, last, strict=False)
        if cell and other
    )


def _find_numbers_and_symbols(cell: str) -> list[str]:
    """Return the cell's symbols and units, with each number replaced by 0."""
    marks = []
    for match in _NUMBER_OR_SYMBOL.finditer(cell):
        if match[0][0].isdigit():
            marks.append(f"0{match[1] or ''}")
        else:
            marks.append(match[0])
    return marks
