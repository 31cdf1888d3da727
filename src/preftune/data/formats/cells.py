"""CSV and TSV parsing (delimiter and quoting detection), and header detection for CSV files and workbook sheets."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, dropwhile, islice, pairwise
from statistics import mode
from typing import Any, NamedTuple

from preftune.data.formats.recognise import is_known_column
from preftune.data.reasons import RowError
from preftune.data.tables.names import cell_words
from preftune.data.tables.values import DecimalComma, number_or_none
from preftune.errors import UserError
from preftune.language import t

_SINGLE_COLUMN_DELIMITER = "\x1f"
"""The delimiter used for a file with one column: it occurs in no text."""
_SEPARATOR_LINE = re.compile(r"\s*sep=(.)[ \t]*\r?\n", re.IGNORECASE)
_DELIMITERS = ",;\t|"
_LONGEST_CELL = 1 << 30
"""A response may be longer than the 128 kB that csv allows."""
_WITH_COMMA = re.compile(r"\s*[+-]?\d+,\d+\s*")
_NUMBER = re.compile(r"\s*[+-]?[\d.]+(?:,\d+)?\s*")
_DECIMAL_POINT = re.compile(r"(?<=;)\s*[+-]?(?:0\.\d+|\d+\.(?:\d{1,2}|\d{4,}))\s*(?=;|\r?\n|\Z)")
"""A number with a decimal point in a semicolon-separated file. If there is none, `1.250` may mean 1250."""
_MARKDOWN_RULE = re.compile(r"\s*:?---+:?\s*")
"""The line below the header of a Markdown table."""
_TOTAL = re.compile(rf"\s*(?:grand )?(?:{'|'.join(cell_words('totals'))})\s*[:：]?\s*[\d.,]*\s*", re.IGNORECASE)
"""The first cell of a spreadsheet's totals row."""
_QUALTRICS = '{"ImportId"'
"""The prefix of the cells in the third row of a Qualtrics export.

Row two has the questions, row one short names such as `Q1`.
"""
_SURVEYMONKEY = {"Open-Ended Response", "Response"}
"""The subheadings below the questions in a SurveyMonkey export."""
_LONGEST_NAME = 100
_MAX_TITLE_ROWS = 5
_ROWS_TO_TRY = 50
Record = tuple[int, Sequence[Any]]
"""The cells of a row, and the line on which it starts."""


def iter_delimited_rows(
    text: str, name: str, *, tabs: bool, heading: int | None = None
) -> Iterator[tuple[int, dict[str, Any] | RowError]]:
    """Yield each row of CSV or TSV text with the line on which it starts.

    With `tabs` the delimiter is a tab; otherwise it is detected. `heading` is as in `iter_named_rows`.
    Raises UserError, located at `name`, if the quoting is ambiguous.
    """
    delimiter, raw_records = split_delimited_text(text, name, tabs=tabs)
    uses_decimal_comma = delimiter == ";" and not _DECIMAL_POINT.search(text)
    number = _NUMBER if uses_decimal_comma else _WITH_COMMA
    for line, row in iter_named_rows(raw_records, heading):
        if delimiter == ";" and isinstance(row, dict):
            row = {key: DecimalComma(cell) if number.fullmatch(cell) else cell for key, cell in row.items()}
        if delimiter == "|" and isinstance(row, dict):  # people align such tables with spaces
            row = {key: cell.strip() for key, cell in row.items()}
        yield line, row


def split_delimited_text(text: str, name: str, *, tabs: bool) -> tuple[str, Iterator[Record]]:
    """Return the delimiter and the raw records. Iterating raises UserError, located at `name`, at a misplaced quote."""
    declared = _SEPARATOR_LINE.match(text)  # Excel's `sep=;` line
    if declared:
        text = text[declared.end() :]
        delimiter = declared[1]
    elif tabs:
        delimiter = "\t"
    else:
        delimiter = _detect_delimiter(text)
    text = _with_double_quotes(text, delimiter)
    is_unquoted = '"' in text and _quotes_are_text(text, delimiter, name)
    quoting = csv.QUOTE_NONE if is_unquoted else csv.QUOTE_MINIMAL
    return delimiter, _explain_quote_errors(_parse_records(text, delimiter, quoting, above=bool(declared)), name)


def has_table_header(text: str) -> bool:
    """Return whether the first line has column names, as in Excel's `Unicode Text` files."""
    return sum(map(is_known_column, re.split(r"[\t,;]", text.lstrip().partition("\n")[0]))) > 1


class Heading(NamedTuple):
    """The header of a table: its line and the column names."""

    line: int
    """0 if the table has no header."""
    names: list[str]
    rows: int
    """The number of non-empty rows up to and including the header."""


def iter_named_rows(
    records: Iterable[Record], heading: int | None = None
) -> Iterator[tuple[int, dict[str, Any] | RowError]]:
    """Yield records as rows keyed by column name, skipping titles above the header, empty records and totals.

    `heading` is the line of the header, or 0 if there is none. By default it is detected.
    """
    filled = _iter_nonempty_records(records, heading)
    first = list(islice(filled, _MAX_TITLE_ROWS + 1))
    if not first:
        return
    _, names, above = detect_heading(first, heading)
    for line, cells in _without_totals(chain(first[above:], filled)):
        if sum(bool(name) and str(cell).strip() == name for cell, name in zip(cells, names, strict=False)) > 1:
            continue  # the header again: files were joined, or each page of a sheet has one
        if len(cells) > len(names) and all(map(_is_empty, cells[len(names) :])):
            cells = cells[: len(names)]
        if len(cells) != len(names):
            yield line, RowError("broken_csv", f"{len(cells)} cells where the header has {len(names)}")
        else:
            row = {}
            for number, (name, cell) in enumerate(zip(names, cells, strict=True), 1):
                if name:
                    row[name] = cell
                elif not _is_empty(cell):
                    row[default_column_name(number)] = cell
            yield line, row


def take_first_records(records: Iterable[Record]) -> list[Record]:
    """Return the first records, for a preview."""
    return list(islice(records, _ROWS_TO_TRY))


def find_heading(records: Iterable[Record], heading: int | None = None) -> Heading:
    """Return the header that `iter_named_rows` uses for these records."""
    first = list(islice(_iter_nonempty_records(records, heading), _MAX_TITLE_ROWS + 1))
    if not first:
        return Heading(0, [], 0)
    return detect_heading(first, heading)


def detect_heading(first: Sequence[Record], heading: int | None) -> Heading:
    """Return the header among the first non-empty records."""
    rows = [cells for _, cells in first]
    qualtrics_index = _find_qualtrics_questions(rows)
    if qualtrics_index is not None:
        index = qualtrics_index
    elif heading:
        index = 0
    else:
        index = _count_title_rows(rows)
    width = 0
    if heading is not None:  # the user may have chosen a title, which has fewer cells than the rows
        width = max(map(len, rows[index:]))
    if heading == 0:
        return Heading(0, list(map(default_column_name, range(1, width + 1))), index)
    merged = None
    if qualtrics_index is None:
        merged = _merge_two_row_header(rows[index : index + 2])
    names = _unique_column_names(merged or rows[index])
    height = 1 if qualtrics_index is None and merged is None else 2
    return Heading(first[index][0], names + [""] * (width - len(names)), index + height)


def _find_qualtrics_questions(rows: Sequence[Sequence[Any]]) -> int | None:
    """Return the index of the row with the questions in a Qualtrics export; None for other tables."""
    for index, next_row in enumerate(rows[1:]):
        if all(str(cell).startswith(_QUALTRICS) for cell in next_row):
            return index
    return None


def _merge_two_row_header(rows: Sequence[Sequence[Any]]) -> list[Any] | None:
    """Return the column names if the header spans both rows, as when merged cells are saved as text; otherwise None."""
    starts = [column for column, name in enumerate(rows[0]) if not _is_empty(name)]
    starts.append(len(rows[0]))
    groups = [
        (left, right - 1)
        for left, right in pairwise(starts)
        if right - left > 1 and not any(map(_is_empty, rows[-1][left:right]))
    ]
    if len(rows) > 1 and len(groups) < len(starts) - 1:
        return join_header_rows(rows[0], rows[1], groups)
    return None


def join_header_rows(names: Sequence[Any], below: Sequence[Any], groups: Sequence[tuple[int, int]]) -> list[Any] | None:
    """Merge a two-row header into one name per column; return None if the second row is data.

    Each group is the first and the last of the columns that share a name in the upper row.
    """
    grouped = {column for left, right in groups for column in range(left, right + 1)}
    subnames = list(below)
    for column, cell in enumerate(below):
        if column not in grouped and cell in _SURVEYMONKEY:
            subnames[column] = ""
    if len(subnames) != len(names):
        return None
    for column, (name, cell) in enumerate(zip(names, subnames, strict=False)):
        if column not in grouped and name and cell not in ("", name):
            return None
    if len({subnames[column] for column in grouped}) < len(grouped):  # `A` and `B` below both `Response` and `Rating`
        for left, right in groups:
            subnames[left : right + 1] = [f"{names[left]} {cell}" for cell in subnames[left : right + 1]]
    return [cell or name for name, cell in zip(names, subnames, strict=True)]


def default_column_name(number: int) -> str:
    """Return the name given to an unnamed column."""
    return f"column {number}"


def _iter_nonempty_records(records: Iterable[Record], heading: int | None) -> Iterator[Record]:
    """Yield the non-empty records, starting at the line `heading` if it is given."""
    filled = (
        (line, cells)
        for line, cells in records
        if not all(_is_empty(cell) or _MARKDOWN_RULE.fullmatch(str(cell)) for cell in cells)
    )
    return dropwhile(lambda record: record[0] < (heading or 0), filled)


def _without_totals(records: Iterable[tuple[int, Sequence[Any]]]) -> Iterator[tuple[int, Sequence[Any]]]:
    """Drop trailing totals rows: those with only a word such as `Total`, numbers, and response letters."""
    totals: list[tuple[int, Sequence[Any]]] = []
    for line, cells in records:
        filled = [str(cell) for cell in cells if not _is_empty(cell)]
        if len(cells) > 1 and _TOTAL.fullmatch(filled[0]) and all(map(_is_letter_or_number, filled[1:])):
            totals.append((line, cells))
            continue
        yield from totals
        totals.clear()
        yield line, cells


def _is_letter_or_number(cell: str) -> bool:
    return len(cell) == 1 or number_or_none(cell) is not None


def _is_empty(cell: Any) -> bool:
    return cell is None or (isinstance(cell, str) and not cell.strip())


def _count_title_rows(records: Sequence[Sequence[Any]]) -> int:
    """Count the title rows above the header. A title is a single text that is not a known column name.

    A line such as `Answers of May, , Date:, 1 June` is a title too, if known column names follow.
    """
    known_counts = [_count_known_names(record) for record in records]
    likeliest = known_counts.index(max(known_counts))
    if known_counts[likeliest] > 1 and all(
        known_counts[index] == 0 and any(map(_is_empty, records[index])) for index in range(likeliest)
    ):
        return likeliest
    for number, record in enumerate(records):
        texts = [str(cell).strip() for cell in record if not _is_empty(cell)]
        if len(texts) > 1:
            are_names = len(set(texts)) == len(texts) and all(
                len(text) <= _LONGEST_NAME and "\n" not in text for text in texts
            )
            return number if are_names else 0
        if not texts or is_known_column(texts[0]):
            break
    return 0


def _count_known_names(record: Sequence[Any]) -> int:
    texts = (str(cell) for cell in record if not _is_empty(cell))
    return sum(len(text) <= _LONGEST_NAME and is_known_column(text) for text in texts)


def _unique_column_names(header: Sequence[Any]) -> list[str]:
    """Return the column names, with a number after repeated ones: `response`, `response (2)`."""
    names: list[str] = []
    for cell in header:
        if _is_empty(cell):
            names.append("")
            continue
        name = " ".join(str(cell).split())
        repeats = 0
        if name:
            numbered = rf"{re.escape(name)} \(\d+\)"
            repeats = sum(name == earlier or re.fullmatch(numbered, earlier) is not None for earlier in names)
        names.append(f"{name} ({repeats + 1})" if repeats else name)
    return names


def _detect_delimiter(text: str) -> str:
    """Detect the delimiter: a comma, a semicolon (where Excel writes decimal commas), a tab or `|`."""
    lines = [line for line in islice(io.StringIO(text), _ROWS_TO_TRY) if line.strip()]
    first_name_has_line_break = bool(lines) and lines[0].startswith('"') and lines[0].count('"') % 2 == 1
    if first_name_has_line_break:
        header = 0
        header_text = "".join(lines[:2])
    else:
        header = _find_first_delimited_line(lines[: _MAX_TITLE_ROWS + 1])
        header_text = "".join(lines[header : header + 1])
    candidates = [mark for mark in _DELIMITERS if mark in header_text]
    if not candidates or (header and is_known_column(lines[0])):
        return _SINGLE_COLUMN_DELIMITER
    regularity = {mark: _regular_record_share("".join(lines[header:]), mark) for mark in candidates}
    best = max(candidates, key=lambda mark: regularity[mark])
    above = [[line] for line in lines[:header]]
    if not above or (regularity[best] == 1 and _count_title_rows([*above, lines[header].split(best)])):
        return best
    return _SINGLE_COLUMN_DELIMITER


def _find_first_delimited_line(lines: Sequence[str]) -> int:
    """Return the index of the first line with a possible delimiter, or 0."""
    for index, line in enumerate(lines):
        if any(mark in line for mark in _DELIMITERS):
            return index
    return 0


def _regular_record_share(text: str, delimiter: str) -> float:
    """Return the share of records that have the most common number of cells when split at `delimiter`."""
    csv.field_size_limit(_LONGEST_CELL)
    widths = [len(cells) for cells in csv.reader(io.StringIO(text, newline=""), delimiter=delimiter) if cells]
    if len(widths) > 2:
        widths.pop()  # the last record may be cut off
    usual_width = mode(widths)
    if usual_width <= 1:
        return 0
    return widths.count(usual_width) / len(widths)


def _parse_records(text: str, delimiter: str, quoting: int, above: int = 0) -> Iterator[tuple[int, list[str]]]:
    """Yield each record's first line and its cells, skipping blank lines.

    `above` is the number of lines before `text`.
    """
    csv.field_size_limit(_LONGEST_CELL)
    header = text.lstrip().partition("\n")[0].split(delimiter)
    spaced = len(header) > 1 and all(name.startswith(" ") for name in header[1:])  # people type `prompt, answer`
    reader = csv.reader(
        io.StringIO(text, newline=""),
        delimiter=delimiter,
        quoting=quoting,  # type: ignore[arg-type]
        skipinitialspace=spaced,
        strict=True,
    )
    line = above + 1
    try:
        for cells in reader:
            if cells:
                yield line, cells
            line = above + reader.line_num + 1
    except csv.Error as error:
        raise _BadQuote(line, str(error)) from None


def _with_double_quotes(text: str, delimiter: str) -> str:
    """Replace `\\"`, the escaped quote of Spark and MySQL, with `""` if only that makes the text a regular table."""
    if '\\"' not in text or _is_regular(text, delimiter):
        return text
    doubled = text.replace('\\"', '""')
    if _is_regular(doubled, delimiter):
        return doubled
    return text


def _is_regular(text: str, delimiter: str) -> bool:
    """Return whether the quotes follow the rules of CSV, and all records have as many cells as the first one."""
    try:
        records = [cells for _, cells in _parse_records(text, delimiter, csv.QUOTE_MINIMAL)]
    except _BadQuote:
        return False
    return all(len(cells) == len(records[0]) and not any('""' in cell for cell in cells) for cells in records)


def _explain_quote_errors(raw_records: Iterator[Record], name: str) -> Iterator[Record]:
    try:
        yield from raw_records
    except _BadQuote as error:
        raise error.to_user_error(name) from None


class _BadQuote(Exception):
    """The record that starts on `line` breaks the quoting rules of CSV."""

    def __init__(self, line: int, why: str) -> None:
        self.line = line
        self.why = why

    def to_user_error(self, name: str) -> UserError:
        """Return the error to show to the user."""
        return UserError(
            t("wrong quotes in the row that starts here: {why}", self.why),
            where=f"{name}:{self.line}",
            fix=_QUOTING_FIX,
        )


def _quotes_are_text(text: str, delimiter: str, name: str) -> bool:
    """Return whether `"` is an ordinary character, as opposed to enclosing a cell that may span lines (RFC 4180).

    Many files, especially TSV files, are written without quoting. Read with quoting, a single `"` would swallow all
    rows up to the next one. In such files each line has as many cells as the header.
    Raises UserError if both readings are plausible.
    """
    names = text.lstrip().partition("\n")[0].strip().split(delimiter)
    if all(len(name) > 1 and name[0] == name[-1] == '"' for name in names):  # a program quoted every cell
        return False
    tabs = delimiter == "\t"
    lines = list(_parse_records(text, delimiter, csv.QUOTE_NONE))
    regular = all(len(cells) == len(lines[0][1]) for _, cells in lines)
    full_lines = {line for line, cells in lines if len(cells) == len(lines[0][1]) and cells[0]}
    swallowing = 0  # the first line of a quoted cell that seems to contain whole rows
    try:
        for line, cells in _parse_records(text, delimiter, csv.QUOTE_MINIMAL):
            last = line + sum(cell.count("\n") for cell in cells)
            if tabs:  # commas are common in texts, tabs are not
                is_suspicious = last > line
            else:
                joins_lone_quotes = any(cell.startswith(("\n", "\r")) and cell.endswith(delimiter) for cell in cells)
                is_suspicious = last > line + 2 or joins_lone_quotes
            if not swallowing and is_suspicious and full_lines.issuperset(range(line, last + 1)):
                swallowing = line
    except _BadQuote as error:
        if tabs or regular:
            return True
        raise error.to_user_error(name) from None
    if delimiter == _SINGLE_COLUMN_DELIMITER:
        return False
    if tabs:
        is_nearly_regular = len(lines) >= 100 * (len(lines) - len(full_lines))
        all_cells = chain.from_iterable(cells for _, cells in lines)
        return is_nearly_regular and (swallowing > 0 or any(map(_has_bare_quote, all_cells)))
    if swallowing and regular:
        raise UserError(
            "a quoted cell that starts here seems to contain whole rows", where=f"{name}:{swallowing}", fix=_QUOTING_FIX
        )
    return False


def _has_bare_quote(cell: str) -> bool:
    """Return whether the cell has a quote that a CSV writer would have escaped, as in: say "no"."""
    return '"' in cell and not cell.startswith('"') and '"' in cell.removesuffix('"').replace('""', "")


_QUOTING_FIX = 'Write cells with quotes as "say ""no""", or save the data as JSON lines'
