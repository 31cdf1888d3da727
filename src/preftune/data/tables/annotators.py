"""Annotator columns: who annotated, when and for how long, and per-annotator columns such as `Anna's choice`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from preftune.data.tables.columns import Columns, Table
from preftune.data.tables.dates import DateFormat, detect_date_format
from preftune.data.tables.names import column_names, normalise_name, parse_column_name, word_meanings
from preftune.data.tables.values import clean_name, is_missing, number_or_none
from preftune.data.tables.verdicts import names_a_response

_POSSESSIVE_COLUMN = re.compile(r"(.+)['’]s (?:rating|score|choice|vote|verdict)", re.IGNORECASE)
_NAME_AND_SIDE = re.compile(r"(.*\w)[\s_(:-]{1,3}(\w{1,6})\)?")
"""`Anna A`, `anna_1`, `Anna (A)`."""
_MOST_POINTS = 10
_LONGEST_NAME = 80
ANNOTATOR_FIELDS = ("annotator", "time", "seconds")
"""The fields with who annotated, when, and for how long."""


class AnnotatorColumns(NamedTuple):
    """The columns with these fields, {field: column}, and how the times are written."""

    columns: Columns
    dates: DateFormat

    def read(self, row: Mapping[str, Any]) -> tuple[str | None, float | None, float | None]:
        """Return the annotator of a row, the seconds that they took, and the time."""
        annotator, time, duration = (row.get(self.columns.get(field, "")) for field in ANNOTATOR_FIELDS)
        seconds = number_or_none(duration)
        if seconds is not None and normalise_name(self.columns.get("seconds", "")) in column_names("milliseconds"):
            seconds *= 0.001
        return parse_annotator_name(annotator), seconds, self.dates.read(time)


def find_annotator_columns(rows: Sequence[Mapping[str, Any]], taken: Sequence[str], named: Columns) -> AnnotatorColumns:
    """Find the annotator, time and duration columns by name and values, among those that are not `taken`.

    `named` is the user's column mapping. Of several annotator columns, the one with the most distinct values is used.
    """
    cells: dict[str, list[Any]] = {}
    for row in rows:
        for name, value in row.items():
            if name not in taken and not is_missing(value):
                cells.setdefault(name, []).append(value)
    plain = {normalise_name(name).removeprefix("your_"): name for name in reversed(list(cells))}

    def listed_for(*fields: str) -> list[str]:
        names = [name for field in fields for name in column_names(field)]
        return [plain[name] for name in names if name in plain]

    def specificity(name: str) -> tuple[int, bool]:
        return len(set(map(str, cells.get(name, [])))), normalise_name(name).startswith("annotator")

    people = [name for word, name in reversed(plain.items()) if _is_annotator(word) and _are_names(cells[name])]
    if not people:
        people = [name for name in listed_for("user") if _are_names(cells[name])]
    if not people and any("annotator" in row and is_missing(row["annotator"]) for row in rows):
        people = ["annotator"]
    times = (
        name for name in listed_for("judged_at") if None not in map(detect_date_format(cells[name]).read, cells[name])
    )
    durations = (name for name in listed_for("seconds", "milliseconds") if None not in map(number_or_none, cells[name]))
    detected = {
        "annotator": max(people, key=specificity, default=None),
        "time": next(times, None),
        "seconds": next(durations, None),
    }
    columns = {}
    for field, column in detected.items():
        if field in named or column:
            columns[field] = named.get(field) or column
    time_cells = cells.get(columns.get("time", ""), ())  # type: ignore[arg-type]  # no column is None
    return AnnotatorColumns(columns, detect_date_format(time_cells))  # type: ignore[arg-type]


def _is_annotator(name: str) -> bool:
    role, _, more = name.partition("_")
    return name in column_names("annotator") or (
        "annotator" in word_meanings(role) and more in ("", "name", "id", "index", "email")
    )


def _are_names(values: Sequence[Any]) -> bool:
    names = {parse_annotator_name(value) for value in values}
    return names != {"anonymous"} and all(name is not None and len(name) <= _LONGEST_NAME for name in names)


def parse_annotator_name(value: Any) -> str | None:
    """Return an annotator's name, also from an object or a list of parts. A spreadsheet's 7.0 becomes "7"."""
    if isinstance(value, Mapping):
        value = next(
            (value[key] for key in ("email", "username", "name", "id") if not is_missing(value.get(key))), None
        )
    if isinstance(value, list | tuple):
        value = " ".join(map(str, value))
    if is_missing(value):
        return None
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    text = clean_name(str(value))
    if text.removesuffix(".0").isdigit():
        return text.removesuffix(".0")
    return text


# --- a column for each person -----------------------------------------------------------------------------------------


def annotator_of_column(column: str) -> str | None:
    """Return the annotator that a column belongs to: `Anna` for `Anna's choice`, or `Rater 2`; else None."""
    if possessive := _POSSESSIVE_COLUMN.fullmatch(column.strip()):
        return possessive[1]
    name = parse_column_name(column)
    return column if name.role == "annotator" and name.side else None


def may_be_person(column: str) -> bool:
    """Return whether a column may be named after a person, unlike `More helpful`, `Which is longer?` and `2nd`."""
    name = parse_column_name(column)
    is_name = column[:1].isalpha() and "?" not in column and not (len(column) > 3 and column.isupper())
    return is_name and len(name.unknown) == len(name.words)


def find_per_annotator_columns(
    rows: Sequence[Mapping[str, Any]], columns: Columns
) -> tuple[dict[str, dict[str, str]], bool]:
    """Find one column per annotator, or per annotator and response.

    Return {person: {field: column}} and whether the result is certain. `columns` are the fields known so far. The user
    names annotators as `{annotator: "Anna, Ben"}`.
    """
    named = []
    if columns.get("annotator") not in rows[0]:
        named = [part.strip() for part in columns.get("annotator", "").split(",")]
    assigned = {
        field: column for field, column in columns.items() if field != "annotator" and not field.startswith("winner.")
    }
    sides = tuple(field.removeprefix("response_") for field in columns if field.startswith("response_"))
    people = _group_by_person(Table(rows, assigned), sides)
    if any(named):
        return _select_people(people, named)
    complete = {}
    for person, fields in people.items():
        expected = 1 if "winner" in fields or not sides else len(sides)
        if len(fields) == expected:
            complete[person] = fields
    certain = {}
    for person, fields in complete.items():
        if name := annotator_of_column(person):
            certain[name] = fields
    if certain:
        return certain, True
    possible = {person: fields for person, fields in complete.items() if may_be_person(person)}
    if len(possible) > 1:
        return possible, False
    return {}, False


def _group_by_person(table: Table, sides: tuple[str, ...]) -> dict[str, dict[str, str]]:
    """Return {person: {field: column}} for all free columns whose cells can be ratings or verdicts."""
    people: dict[str, dict[str, str]] = {}
    for column in table.free:
        if table.is_serial(column):
            continue
        person, field = _split_person_and_field(column, sides)
        if _are_annotations(table.cells[column], sides, field):
            people.setdefault(person, {})[field] = column
    return people


def _split_person_and_field(column: str, sides: tuple[str, ...]) -> tuple[str, str]:
    if not sides:
        return column, "score"
    match = _NAME_AND_SIDE.fullmatch(column.strip())
    if match and match[2].lower() in sides:
        return match[1], f"score_{match[2].lower()}"
    return column, "winner"


def _select_people(
    people: Mapping[str, dict[str, str]], names: Iterable[str]
) -> tuple[dict[str, dict[str, str]], bool]:
    """Return the columns of the people that the user named, and whether all of them were found."""
    wanted = {normalise_name(name) for name in names}
    selected = {
        annotator_of_column(person) or person: fields
        for person, fields in people.items()
        if normalise_name(person) in wanted
    }
    return selected, len(selected) == len(wanted)


def _are_annotations(values: Sequence[Any], sides: tuple[str, ...], field: str) -> bool:
    """Return whether the cells can be ratings, or numbers or letters of responses."""
    points = [number_or_none(value) for value in values if not is_missing(value)]
    if not points:
        return False
    if field == "winner":
        return names_a_response(values, sides) or all(point in (1, 2) for point in points)
    are_ratings = all(point is not None and 0 <= point <= _MOST_POINTS for point in points)
    return are_ratings and (bool(sides) or not {*points} <= {0, 1})
