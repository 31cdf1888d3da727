"""Who judged, when, and for how long; and columns that several people have, each one of their own, such as `Anna's choice`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from preftune.data.tables.columns import Columns, Table
from preftune.data.tables.dates import Dates, dates_in
from preftune.data.tables.names import column_names, meanings, plain_name, read_name
from preftune.data.tables.values import is_missing, name_in, number_or_none
from preftune.data.tables.verdicts import names_a_response

_OWN = re.compile(r"(.+)['’]s (?:rating|score|choice|vote|verdict)", re.IGNORECASE)
_OF_RESPONSE = re.compile(r"(.*\w)[\s_(:-]{1,3}(\w{1,6})\)?")
"""`Anna A`, `anna_1`, `Anna (A)`."""
_MOST_POINTS, _LONGEST_NAME = 10, 80
ABOUT_PEOPLE = ("annotator", "time", "seconds")
"""Fields with who judged, when, and for how long."""


class AboutPeople(NamedTuple):
    """The columns with these fields, {field: column}, and how the times are written."""

    columns: Columns
    dates: Dates

    def read(self, row: Mapping[str, Any]) -> tuple[str | None, float | None, float | None]:
        """The annotator of a row, the seconds that they took, and the time."""
        who, time, seconds = (row.get(self.columns.get(field, "")) for field in ABOUT_PEOPLE)
        factor = 0.001 if plain_name(self.columns.get("seconds", "")) in column_names("milliseconds") else 1.0
        spent = number_or_none(seconds)
        return name_of(who), None if spent is None else spent * factor, self.dates.read(time)


def about_people(rows: Sequence[Mapping[str, Any]], taken: Sequence[str], named: Columns) -> AboutPeople:
    """Find these columns by names and values among those that are not `taken`. Of several for the person, the most telling one counts.

    `named` are the columns that the user named.
    """
    cells: dict[str, list[Any]] = {}
    for row in rows:
        for name, value in row.items():
            if name not in taken and not is_missing(value):
                cells.setdefault(name, []).append(value)
    plain = {plain_name(name).removeprefix("your_"): name for name in reversed(list(cells))}
    among = lambda *fields: [plain[name] for field in fields for name in column_names(field) if name in plain]
    called_so = [name for word, name in reversed(plain.items()) if _is_annotator(word)]
    people = next(
        (
            known
            for names in (called_so, among("user"))
            if (known := [name for name in names if _are_names(cells[name])])
        ),
        [],
    )
    if not people and any("annotator" in row and is_missing(row["annotator"]) for row in rows):
        people = ["annotator"]
    telling = lambda name: (len(set(map(str, cells.get(name, [])))), plain_name(name).startswith("annotator"))
    found = {
        "annotator": max(people, key=telling, default=None),
        "time": next(
            (name for name in among("judged_at") if None not in map(dates_in(cells[name]).read, cells[name])), None
        ),
        "seconds": next(
            (n for n in among("seconds", "milliseconds") if None not in map(number_or_none, cells[n])), None
        ),
    }
    columns = {field: named.get(field) or column for field, column in found.items() if field in named or column}
    return AboutPeople(columns, dates_in(cells.get(columns.get("time", ""), ())))  # type: ignore[arg-type]  # no column is None


def _is_annotator(name: str) -> bool:
    role, _, more = name.partition("_")
    return name in column_names("annotator") or (
        "annotator" in meanings(role) and more in ("", "name", "id", "index", "email")
    )


def _are_names(values: Sequence[Any]) -> bool:
    names = {name_of(value) for value in values}
    return names != {"anonymous"} and all(name is not None and len(name) <= _LONGEST_NAME for name in names)


def name_of(value: Any) -> str | None:
    """The name of a person, or of a judge with several parts; a number from a spreadsheet is a whole one."""
    if isinstance(value, Mapping):
        value = next(
            (value[key] for key in ("email", "username", "name", "id") if not is_missing(value.get(key))), None
        )
    if isinstance(value, list | tuple):
        value = " ".join(map(str, value))
    if is_missing(value):
        return None
    text = str(int(value)) if isinstance(value, float) and value.is_integer() else name_in(str(value))
    return text.removesuffix(".0") if text.removesuffix(".0").isdigit() else text


# --- a column for each person ------------------------------------------------------------------------------------------------------------


def person_of(column: str) -> str | None:
    """Who has a column for what this one said: `Anna` of `Anna's choice`, `Rater 2`; None for other columns."""
    if own := _OWN.fullmatch(column.strip()):
        return own[1]
    name = read_name(column)
    return column if name.role == "annotator" and name.side else None


def may_be_person(column: str) -> bool:
    """Whether a column can be called after a person, and not after what is compared: `More helpful`, `Which is longer?`, `2nd`."""
    name = read_name(column)
    is_name = column[:1].isalpha() and "?" not in column and not (len(column) > 3 and column.isupper())
    return is_name and len(name.unknown) == len(name.words)


def people_in(rows: Sequence[Mapping[str, Any]], columns: Columns) -> tuple[dict[str, dict[str, str]], bool]:
    """{person: {field: column}} for a table with a column for each person, or one for each person and response; and whether that is sure.

    `columns` are the fields that are known. The user names people as `{annotator: "Anna, Ben"}`.
    """
    named = (
        [part.strip() for part in columns.get("annotator", "").split(",")]
        if columns.get("annotator") not in rows[0]
        else []
    )
    table = Table(
        rows,
        {
            field: column
            for field, column in columns.items()
            if field != "annotator" and not field.startswith("winner.")
        },
    )
    sides = tuple(field.removeprefix("response_") for field in columns if field.startswith("response_"))
    people: dict[str, dict[str, str]] = {}
    for column in table.free:
        if table.is_serial(column):
            continue
        field, person = "score", column
        if sides and (match := _OF_RESPONSE.fullmatch(column.strip())) and match[2].lower() in sides:
            field, person = f"score_{match[2].lower()}", match[1]
        elif sides:
            field = "winner"
        if _says_something(table.cells[column], sides, field):
            people.setdefault(person, {})[field] = column
    if named and any(named):
        wanted = {plain_name(name) for name in named}
        found = {
            person_of(person) or person: fields for person, fields in people.items() if plain_name(person) in wanted
        }
        return found, len(found) == len(wanted)
    whole = {
        person: fields
        for person, fields in people.items()
        if len(fields) == (1 if "winner" in fields or not sides else len(sides))
    }
    sure = {name: fields for person, fields in whole.items() if (name := person_of(person))}
    if sure:
        return sure, True
    maybe = {person: fields for person, fields in whole.items() if may_be_person(person)}
    return (maybe, False) if len(maybe) > 1 else ({}, False)


def _says_something(values: Sequence[Any], sides: tuple[str, ...], field: str) -> bool:
    """Whether the cells can be ratings, or numbers or letters of responses."""
    points = [number_or_none(value) for value in values if not is_missing(value)]
    if not points:
        return False
    if field == "winner":
        return names_a_response(values, sides) or all(point in (1, 2) for point in points)
    return all(point is not None and 0 <= point <= _MOST_POINTS for point in points) and (
        bool(sides) or not {*points} <= {0, 1}
    )
