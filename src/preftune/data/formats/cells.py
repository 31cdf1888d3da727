"""The rows of CSV and TSV text, with quoting or without, and of the sheets of workbooks."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, dropwhile, islice, pairwise
from statistics import mode
from typing import Any, NamedTuple

from preftune.data.formats.recognise import is_known
from preftune.data.reasons import RowError
from preftune.data.tables.names import cell_words
from preftune.data.tables.values import DecimalComma, number_or_none
from preftune.errors import UserError
from preftune.language import t

_ALONE = "\x1f"
"""Separates the cells of a file with one column: it occurs in no text."""
_SEPARATOR_LINE = re.compile(r"\s*sep=(.)[ \t]*\r?\n", re.IGNORECASE)
_MARKS = ",;\t|"
"""What may separate cells."""
_LONGEST_CELL = 1 << 30
"""A response may be longer than the 128 kB that csv allows."""
_WITH_COMMA, _NUMBER = re.compile(r"\s*[+-]?\d+,\d+\s*"), re.compile(r"\s*[+-]?[\d.]+(?:,\d+)?\s*")
_DECIMAL_POINT = re.compile(r"(?<=;)\s*[+-]?(?:0\.\d+|\d+\.(?:\d{1,2}|\d{4,}))\s*(?=;|\r?\n|\Z)")
"""A number that has a point where Excel writes a comma in such files. Without one, `1.250` may be a thousand and more."""
_RULE = re.compile(r"\s*:?---+:?\s*")
"""Below the header of a table in Markdown."""
_TOTAL = re.compile(rf"\s*(?:grand )?(?:{'|'.join(cell_words('totals'))})\s*[:：]?\s*[\d.,]*\s*", re.IGNORECASE)
"""What the last row of a spreadsheet begins with, if it counts the others."""
_QUALTRICS = '{"ImportId"'
"""How the cells of the third row begin in Qualtrics' exports. Above it are the questions, and above them short names such as `Q1`."""
_SURVEYMONKEY = {"Open-Ended Response", "Response"}
"""What stands below the names of questions in SurveyMonkey's exports."""
_LONGEST_NAME = 100
_MOST_TITLES = 5
_ROWS_TO_TRY = 50
Record = tuple[int, Sequence[Any]]
"""The cells of a row, and the line on which it starts."""


def rows(
    text: str, name: str, *, tabs: bool, heading: int | None = None
) -> Iterator[tuple[int, dict[str, Any] | RowError]]:
    """Each row with the line on which it starts.

    `tabs` says that tabs separate the cells; else the text shows it. `heading` is as in `table`.
    Raises UserError, with `name`, if quotes make the text unclear.
    """
    delimiter, found = records(text, name, tabs=tabs)
    commas = delimiter == ";" and not _DECIMAL_POINT.search(text)
    for line, row in table(found, heading):
        if delimiter == ";" and isinstance(row, dict):
            number = _NUMBER if commas else _WITH_COMMA
            row = {key: DecimalComma(cell) if number.fullmatch(cell) else cell for key, cell in row.items()}
        if delimiter == "|" and isinstance(row, dict):  # people align such tables with spaces
            row = {key: cell.strip() for key, cell in row.items()}
        yield line, row


def records(text: str, name: str, *, tabs: bool) -> tuple[str, Iterator[Record]]:
    """What separates the cells, and the rows as they are in the file. These raise UserError, with `name`, where a quote is wrong."""
    said = _SEPARATOR_LINE.match(text)  # Excel's own way to say what separates cells
    text = text[said.end() :] if said else text
    delimiter = said[1] if said else "\t" if tabs else _delimiter(text)
    text = _with_double_quotes(text, delimiter)
    quoting = csv.QUOTE_NONE if '"' in text and _quotes_are_text(text, delimiter, name) else csv.QUOTE_MINIMAL
    return delimiter, _explained(_records(text, delimiter, quoting, above=bool(said)), name)


def is_table(text: str) -> bool:
    """Whether the first line has names of columns, as where Excel saves `Unicode Text`."""
    return sum(map(is_known, re.split(r"[\t,;]", text.lstrip().partition("\n")[0]))) > 1


class Heading(NamedTuple):
    """The row with the names of the columns."""

    line: int
    """0 where no row has them."""
    names: list[str]
    rows: int
    """How many of the filled rows end with it."""


def table(records: Iterable[Record], heading: int | None = None) -> Iterator[tuple[int, dict[str, Any] | RowError]]:
    """Records as rows by the names of the columns. What is above the names is left out, as are empty records and totals.

    `heading` is the line with the names, or 0 where no line has them; else it is found.
    """
    filled = _filled(records, heading)
    first = list(islice(filled, _MOST_TITLES + 1))
    if not first:
        return
    _, names, above = heading_in(first, heading)
    for line, cells in _without_totals(chain(first[above:], filled)):
        if sum(bool(name) and str(cell).strip() == name for cell, name in zip(cells, names, strict=False)) > 1:
            continue  # the header again: files were joined, or each page of a sheet has one
        if len(cells) > len(names) and all(map(_is_empty, cells[len(names) :])):
            cells = cells[: len(names)]
        if len(cells) != len(names):
            yield line, RowError("broken_csv", f"{len(cells)} cells where the header has {len(names)}")
        else:
            named = enumerate(zip(names, cells, strict=True), 1)
            yield line, {name or unnamed(at): cell for at, (name, cell) in named if name or not _is_empty(cell)}


def beginning(records: Iterable[Record]) -> list[Record]:
    """The first records, as many as people look at."""
    return list(islice(records, _ROWS_TO_TRY))


def heading_of(records: Iterable[Record], heading: int | None = None) -> Heading:
    """The heading that `table` takes."""
    first = list(islice(_filled(records, heading), _MOST_TITLES + 1))
    return heading_in(first, heading) if first else Heading(0, [], 0)


def heading_in(first: Sequence[Record], heading: int | None) -> Heading:
    """The same, for the first filled records."""
    rows = [cells for _, cells in first]
    questions = next(
        (at for at, cells in enumerate(rows[1:]) if all(str(cell).startswith(_QUALTRICS) for cell in cells)), None
    )
    at = questions if questions is not None else 0 if heading else _titles(rows)
    width = (
        max(map(len, rows[at:])) if heading is not None else 0
    )  # a title that somebody chose has fewer cells than the rows
    if heading == 0:
        return Heading(0, list(map(unnamed, range(1, width + 1))), at)
    below = _second_row(rows[at : at + 2]) if questions is None else None
    names = _names(below or rows[at])
    return Heading(
        first[at][0], names + [""] * (width - len(names)), at + (1 if questions is None and below is None else 2)
    )


def _second_row(rows: Sequence[Sequence[Any]]) -> list[Any] | None:
    """The names of the columns where the second of these rows has a part of them, as where merged cells were saved as text."""
    starts = [*(column for column, name in enumerate(rows[0]) if not _is_empty(name)), len(rows[0])]
    groups = [
        (left, right - 1)
        for left, right in pairwise(starts)
        if right - left > 1 and not any(map(_is_empty, rows[-1][left:right]))
    ]
    return joined(rows[0], rows[1], groups) if len(rows) > 1 and len(groups) < len(starts) - 1 else None


def joined(names: Sequence[Any], below: Sequence[Any], groups: Sequence[tuple[int, int]]) -> list[Any] | None:
    """The names of columns that stand in two rows: those from the first to the last column of a group share a name above their own ones."""
    under = {column for left, right in groups for column in range(left, right + 1)}
    below = [cell if column in under or cell not in _SURVEYMONKEY else "" for column, cell in enumerate(below)]
    alone = (pair for column, pair in enumerate(zip(names, below, strict=False)) if column not in under)
    if len(below) != len(names) or any(name and cell not in ("", name) for name, cell in alone):
        return None
    again = len({below[column] for column in under}) < len(under)  # `A` and `B` below both `Response` and `Rating`
    for left, right in groups if again else ():
        below[left : right + 1] = [f"{names[left]} {cell}" for cell in below[left : right + 1]]
    return [cell or name for name, cell in zip(names, below, strict=True)]


def unnamed(number: int) -> str:
    """What a column without a name is called."""
    return f"column {number}"


def _filled(records: Iterable[Record], heading: int | None) -> Iterator[Record]:
    """The records that are not empty, from the heading on if it is known."""
    filled = (
        (line, cells)
        for line, cells in records
        if not all(_is_empty(cell) or _RULE.fullmatch(str(cell)) for cell in cells)
    )
    return dropwhile(lambda record: record[0] < (heading or 0), filled)


def _without_totals(records: Iterable[tuple[int, Sequence[Any]]]) -> Iterator[tuple[int, Sequence[Any]]]:
    """The records without those at the end that have only a word such as `Total`, numbers, and letters of responses."""
    totals: list[tuple[int, Sequence[Any]]] = []
    is_count = lambda cell: len(cell) == 1 or number_or_none(cell) is not None
    for line, cells in records:
        filled = [str(cell) for cell in cells if not _is_empty(cell)]
        if len(cells) > 1 and _TOTAL.fullmatch(filled[0]) and all(map(is_count, filled[1:])):
            totals.append((line, cells))
            continue
        yield from totals
        totals.clear()
        yield line, cells


def _is_empty(cell: Any) -> bool:
    return cell is None or (isinstance(cell, str) and not cell.strip())


def _titles(records: Sequence[Sequence[Any]]) -> int:
    """How many of the first records are titles: each is one text that is no usual name of a column, and several names follow.

    A line such as `Answers of May, , Date:, 1 June` is one too, if usual names follow.
    """
    usual = [
        sum(len(str(cell)) <= _LONGEST_NAME and is_known(str(cell)) for cell in record if not _is_empty(cell))
        for record in records
    ]
    if max(usual) > 1 and all(
        usual[n] == 0 and any(map(_is_empty, records[n])) for n in range(usual.index(max(usual)))
    ):
        return usual.index(max(usual))
    for number, record in enumerate(records):
        texts = [str(cell).strip() for cell in record if not _is_empty(cell)]
        if len(texts) > 1:
            are_names = len(set(texts)) == len(texts) and all(
                len(text) <= _LONGEST_NAME and "\n" not in text for text in texts
            )
            return number if are_names else 0
        if not texts or is_known(texts[0]):
            break
    return 0


def _names(header: Sequence[Any]) -> list[str]:
    """The names of the columns. A name that comes again gets a number: `response`, `response (2)`."""
    names: list[str] = []
    for cell in header:
        name = "" if _is_empty(cell) else " ".join(str(cell).split())
        again = (
            sum(name == known or re.fullmatch(rf"{re.escape(name)} \(\d+\)", known) is not None for known in names)
            if name
            else 0
        )
        names.append(f"{name} ({again + 1})" if again else name)
    return names


def _delimiter(text: str) -> str:
    """What separates the cells: a comma, or where Excel writes decimal commas a semicolon; some files have tabs or `|`."""
    lines = [line for line in islice(io.StringIO(text), _ROWS_TO_TRY) if line.strip()]
    goes_on = (
        bool(lines) and lines[0].startswith('"') and lines[0].count('"') % 2 == 1
    )  # the name of the first column has a line break
    header = (
        0
        if goes_on
        else next((at for at, line in enumerate(lines[: _MOST_TITLES + 1]) if any(mark in line for mark in _MARKS)), 0)
    )
    marks = [mark for mark in _MARKS if mark in "".join(lines[header : header + 1 + goes_on])]
    if not marks or (header and is_known(lines[0])):
        return _ALONE
    fits = {mark: _regular("".join(lines[header:]), mark) for mark in marks}
    best = max(marks, key=lambda mark: fits[mark])
    above = [[line] for line in lines[:header]]
    return best if not above or (fits[best] == 1 and _titles([*above, lines[header].split(best)])) else _ALONE


def _regular(text: str, mark: str) -> float:
    """The share of records that have as many cells as most have, if this mark separates them. The last one may be cut off."""
    csv.field_size_limit(_LONGEST_CELL)
    widths = [len(cells) for cells in csv.reader(io.StringIO(text, newline=""), delimiter=mark) if cells]
    widths = widths[:-1] if len(widths) > 2 else widths
    most = mode(widths)
    return widths.count(most) / len(widths) if most > 1 else 0


def _records(text: str, delimiter: str, quoting: int, above: int = 0) -> Iterator[tuple[int, list[str]]]:
    """The line on which each record starts, and its cells; blank lines are left out. `above` counts the lines before the text."""
    csv.field_size_limit(_LONGEST_CELL)
    header = text.lstrip().partition("\n")[0].split(delimiter)
    spaced = len(header) > 1 and all(name.startswith(" ") for name in header[1:])  # people type `prompt, answer`
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, quoting=quoting, skipinitialspace=spaced, strict=True
    )  # type: ignore[arg-type]
    line = above + 1
    try:
        for cells in reader:
            if cells:
                yield line, cells
            line = above + reader.line_num + 1
    except csv.Error as error:
        raise _BadQuote(line, str(error)) from None


def _with_double_quotes(text: str, delimiter: str) -> str:
    """The text with `""` for each `\\"`, as Spark and MySQL write a quote in a quoted cell, if it is no regular table otherwise."""
    if '\\"' not in text or _is_regular(text, delimiter):
        return text
    doubled = text.replace('\\"', '""')
    return doubled if _is_regular(doubled, delimiter) else text


def _is_regular(text: str, delimiter: str) -> bool:
    """Whether the quotes follow the rules of CSV, and all records have as many cells as the first one."""
    try:
        records = [cells for _, cells in _records(text, delimiter, csv.QUOTE_MINIMAL)]
    except _BadQuote:
        return False
    return all(len(cells) == len(records[0]) and not any('""' in cell for cell in cells) for cells in records)


def _explained(found: Iterator[Record], name: str) -> Iterator[Record]:
    try:
        yield from found
    except _BadQuote as error:
        raise error.explained(name) from None


class _BadQuote(Exception):
    """The record that starts on `line` breaks the quoting rules of CSV."""

    def __init__(self, line: int, why: str) -> None:
        self.line, self.why = line, why

    def explained(self, name: str) -> UserError:
        """The same for the user."""
        return UserError(
            t("wrong quotes in the row that starts here: {why}", self.why), where=f"{name}:{self.line}", fix=_QUOTING
        )


def _quotes_are_text(text: str, delimiter: str, name: str) -> bool:
    """Whether a `"` is a normal character. False: it begins or ends a quoted cell, which may have several lines (RFC 4180).

    Many files, above all TSV files, are written without quoting. If they were read with quoting, a single `"` would swallow all rows up to
    the next one. In such files each line has as many cells as the header. Raises UserError if it is not clear which reading is right.
    """
    names = text.lstrip().partition("\n")[0].strip().split(delimiter)
    if all(len(name) > 1 and name[0] == name[-1] == '"' for name in names):  # a program quoted every cell
        return False
    tabs, lines = delimiter == "\t", list(_records(text, delimiter, csv.QUOTE_NONE))
    regular = all(len(cells) == len(lines[0][1]) for _, cells in lines)
    rows = {line for line, cells in lines if len(cells) == len(lines[0][1]) and cells[0]}
    swallowing = 0
    try:
        for line, cells in _records(text, delimiter, csv.QUOTE_MINIMAL):
            last = line + sum(cell.count("\n") for cell in cells)
            between = any(
                cell.startswith(("\n", "\r")) and cell.endswith(delimiter) for cell in cells
            )  # two cells with a `"` each
            likely = last > line if tabs else last > line + 2 or between  # commas are common in texts, tabs are not
            if not swallowing and likely and rows.issuperset(range(line, last + 1)):
                swallowing = line
    except _BadQuote as error:
        if tabs or regular:
            return True
        raise error.explained(name) from None
    if delimiter == _ALONE:
        return False
    if tabs:
        return len(lines) >= 100 * (len(lines) - len(rows)) and (
            swallowing > 0 or any(_bare_quote(c) for _, cells in lines for c in cells)
        )
    if swallowing and regular:
        raise UserError(
            "a quoted cell that starts here seems to contain whole rows", where=f"{name}:{swallowing}", fix=_QUOTING
        )
    return False


def _bare_quote(cell: str) -> bool:
    """Whether the cell has a quote that no program with quoting writes, as in: say "no"."""
    return '"' in cell and not cell.startswith('"') and '"' in cell.removesuffix('"').replace('""', "")


_QUOTING = 'Write cells with quotes as "say ""no""", or save the data as JSON lines'
