"""Table linearization: each row becomes one line, in which every cell follows its column headers."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import groupby, pairwise, zip_longest
from typing import NamedTuple

from preftune.data.retrieval.blocks import Cell, Table

Row = Sequence[Cell]
_MAX_HEADER_ROWS = 4
_QUANTITY = re.compile(r"(?<![A-Za-z\d])(?<![A-Za-z]-)\d[\d.,:]*(?:\s?([^\W\d_]{1,2})\b)?|([@%€$£¥])")
"""A number with a short unit such as `kg`, or a symbol that words do not contain."""
_YEAR = re.compile(r"(?:19|20)\d\d")


class LinearRow(NamedTuple):
    """A table row as `column: value` texts, with the title of its group of rows, such as `Roses` in a price list."""

    group: str
    cells: list[str]
    has_headers: bool = False


def linearize_rows(table: Table) -> Iterator[LinearRow]:
    """Yield the rows of a table. After an empty row another table may begin, as is common in spreadsheets."""
    names: list[str] = []
    previous: Row = ()
    for is_filled, part in groupby(table.rows, lambda row: bool(_get_filled(row))):
        if not is_filled:
            continue
        rows = list(part)
        marked = table.header_rows if rows[0] is table.rows[0] else 0
        start = _count_titles(rows)
        body = rows[start:]
        if body and not _continues_table(body[0], previous):
            count = _count_header_rows(body, max(0, marked - start))
            names = _name_columns(body[:count])
            if not count and len(_get_filled(previous)) > 2 and _labels_numbers(previous, body):
                names = _name_columns([previous])  # an empty row sets the header apart
            body = body[count:]
        if body:
            previous = body[-1]
        for title in rows[:start]:
            if not body or not _is_group_title(title):
                yield LinearRow("", [_get_filled(title)[0].text])
        titles = [_get_filled(title)[0].text for title in rows[:start] if _is_group_title(title)]
        yield from _linearize_body(body, names, titles)


def _linearize_body(rows: Sequence[Row], names: Sequence[str], titles: Sequence[str]) -> Iterator[LinearRow]:
    group = " > ".join(titles)
    for row, below in zip_longest(rows, rows[1:], fillvalue=()):
        filled = _get_filled(row)
        if _is_group_title(row) and len(_get_filled(below)) > 1:
            group = " > ".join([*titles, filled[0].text])
        elif names and not _is_group_title(row):
            # A cell that is merged across columns is the value of each, unless they have the same name.
            pairs = dict.fromkeys(zip([*names, *[""] * len(row)], row, strict=False))
            yield LinearRow(
                group, [format_cell(name, cell.text) for name, cell in pairs if cell.text], has_headers=True
            )
        elif len(filled) == 2:
            yield LinearRow(group, [format_cell(filled[0].text, filled[1].text)])
        else:
            yield LinearRow(group, [format_cell("", cell.text) for cell in filled])


def count_rows_without_headers(table: Table) -> int:
    """Count the rows of more than three cells whose columns have no names, so that their values are ambiguous."""
    return sum(len(row.cells) > 3 and not row.has_headers for row in linearize_rows(table))


def format_cell(name: str, value: str) -> str:
    """Format a cell as `name: value`. Semicolons become commas, because they separate the cells of a row."""
    text = f"{name.rstrip(':： ')}: {value}" if name else value
    return " ".join(text.split()).replace("; ", ", ")


def _get_filled(row: Row) -> list[Cell]:
    """Return the cells with text, merged ones once."""
    return [cell for cell in dict.fromkeys(row) if cell.text.strip()]


def _count_titles(rows: Sequence[Row]) -> int:
    """Count the leading rows with a single cell. A cell merged over some columns but not the first is a header."""
    for count, row in enumerate(rows):
        filled = _get_filled(row)
        if len(filled) > 1 or (row.count(filled[0]) > 1 and any(_starts_before(other, row) for other in rows[:4])):
            return count
    return len(rows)


def _starts_before(row: Row, other: Row) -> bool:
    def find_start(cells: Row) -> int:
        return cells.index(_get_filled(cells)[0])

    return find_start(row) < find_start(other)


def _is_group_title(row: Row) -> bool:
    """Return whether a row is one merged or bold cell. A plain one may be a record with empty values."""
    filled = _get_filled(row)
    return len(row) > 1 and len(filled) == 1 and (filled[0].is_bold or row.count(filled[0]) > 1)


def _count_header_rows(rows: Sequence[Row], marked: int) -> int:
    """Count the header rows. A header continues while the next row subdivides one of its merged cells."""
    most = min(_MAX_HEADER_ROWS, len(rows) - 1)
    count = 1
    while count < most and _subdivides(rows[count - 1], rows[count], is_top=count == 1):
        count += 1
    is_bold = all(cell.is_bold for cell in _get_filled(rows[0]))
    if marked or is_bold or count > 1 or _looks_like_header(rows[0], rows[1:]):
        return min(most, max(count, marked))
    return 0


def _subdivides(upper: Row, lower: Row, *, is_top: bool) -> bool:
    """Return whether `lower` names the columns under a merged cell, beside a corner that is merged or empty."""
    has_corner = lower[0] is upper[0] or not lower[0].text or (is_top and not upper[0].text)
    if not has_corner and not all(cell.is_bold for cell in _get_filled(lower)):
        return False
    columns = pairwise(zip(upper, lower, strict=False))
    return any(left is right and left.text and first is not second for (left, first), (right, second) in columns)


def _looks_like_header(first: Row, below: Sequence[Row]) -> bool:
    """Guess whether an unmarked first row is a header. Two columns without numbers are keys and values."""
    values = [cell.text for cell in _get_filled(first)[1:]]
    if len(set(values)) > 1 and all(map(_YEAR.fullmatch, values)):
        return True
    resembles_body = False
    for column, cell in enumerate(first):
        shape = _get_shape(cell)
        cells = [row[column] for row in below if column < len(row) and row[column].text]
        shapes = list(map(_get_shape, cells))
        if cell.text and not shape and shapes and all(shapes):
            return True
        is_label = cell.text[:1].isalpha() and not any(other.text[:1].isalpha() for other in cells)  # "Size 1"
        if shape and not is_label and 2 * shapes.count(shape) > len(shapes):
            resembles_body = True
    return len(values) > 1 and not resembles_body


def _labels_numbers(row: Row, below: Sequence[Row]) -> bool:
    """Return whether a row has no quantities, and the first row below has some."""
    return not any(map(_get_shape, row)) and any(map(_get_shape, below[0]))


def _continues_table(row: Row, previous: Row) -> bool:
    """Return whether a row has the same kinds of values as the last row before the preceding empty one."""
    if not previous or all(cell.is_bold for cell in _get_filled(row)):
        return False
    pairs = [(cell, other) for cell, other in zip(row, previous, strict=False) if cell.text and other.text]
    return bool(pairs) and all(_get_shape(cell) == _get_shape(other) for cell, other in pairs)


def _get_shape(cell: Cell) -> list[tuple[str, str]]:
    """Return the unit or symbol of each quantity in a cell, which is equal for `$4.50` and `$12`."""
    return _QUANTITY.findall(cell.text)


def _name_columns(header: Sequence[Row]) -> list[str]:
    """Join the header cells above each column, as in `Weekend / Child`."""
    columns = zip_longest(*header, fillvalue=Cell(""))
    return [" / ".join(cell.text for cell in _get_filled(column)) for column in columns]
