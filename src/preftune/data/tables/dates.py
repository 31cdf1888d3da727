"""Date and time parsing. Whether the day or the month comes first is decided for a whole column."""

from __future__ import annotations

import re
import unicodedata
import warnings
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import cache
from typing import Any, ClassVar, NamedTuple

from dateutil.parser import parser, parserinfo  # type: ignore[import-untyped]

from preftune.data.tables.names import date_words
from preftune.data.tables.values import number_or_none

_NUMERIC_DATE = re.compile(r"(?<![\d./-])(?<!\d\. )(\d{1,2})([./-]) ?(\d{1,2})\2 ?(?:\d{4}|\d\d)(?!\d)")
"""A date in numbers that ends with the year."""
_WITHOUT_YEAR = datetime(1, 1, 1)


class DateFormat(NamedTuple):
    """How a column writes its times. `day_first` is None where 5/6/2024 can be in May or in June."""

    day_first: bool | None = None

    def read(self, cell: Any) -> float | None:
        """Return the Unix time in seconds; None if the cell is not a time or is ambiguous."""
        number = number_or_none(cell)
        if number is not None:
            return _number_to_seconds(number)
        text = " ".join(unicodedata.normalize("NFKC", str(cell)).split())
        numbers = _NUMERIC_DATE.search(text)
        if numbers and self.day_first is None and numbers[1] != numbers[3]:
            return None
        moment: datetime | None
        try:
            moment = datetime.fromisoformat(text)
        except ValueError:
            moment = _parse_datetime(text, day_first=bool(numbers and self.day_first))
        if moment is None or moment.year == _WITHOUT_YEAR.year:
            return None
        if not moment.tzinfo:
            moment = moment.replace(tzinfo=UTC)
        return moment.timestamp()


def _number_to_seconds(number: float) -> float | None:
    """Return the Unix time that a number most likely means, judging by its magnitude."""
    if 2e4 < number < 8e4 and number % 1:  # days, as Excel counts them
        return (number - 25569) * 86400
    if 1e8 < number < 1e10:
        return number
    if 1e11 < number < 1e13:  # milliseconds
        return number / 1000
    return None


def detect_date_format(cells: Iterable[Any]) -> DateFormat:
    """Detect the date format of a column: 30.03.2025 next to 02.04.2025 shows that the day comes first."""
    searches = (_NUMERIC_DATE.search(unicodedata.normalize("NFKC", str(cell))) for cell in cells)
    matches = [match for match in searches if match]
    first_is_day = any(int(match[1]) > 12 for match in matches)
    second_is_day = any(int(match[3]) > 12 for match in matches)
    if first_is_day != second_is_day:
        return DateFormat(first_is_day)
    if not first_is_day and matches and all(match[2] == "." for match in matches):
        return DateFormat(True)
    return DateFormat(None)


def parse_timestamp(value: Any) -> float | None:
    """Return the Unix time of a single value; None if it is not a time or is ambiguous."""
    return detect_date_format([value]).read(value)


class UnclearTime(ValueError):
    """A text that is not a time, or with `two_ways` an ambiguous one."""

    def __init__(self, text: str, *, two_ways: bool) -> None:
        super().__init__(text)
        self.text = text
        self.two_ways = two_ways


def argsort_times(times: Sequence[Any], dates: DateFormat) -> list[int]:
    """Return the indices that sort the times. Raises UnclearTime, for 5/6/2024 only if its meaning affects the order.

    Equal times keep the order of the file, or the reverse order if the newest come first.
    """
    candidates = [dates]
    if dates.day_first is None:
        candidates = [DateFormat(False), DateFormat(True)]
    orders = []
    for candidate in candidates:
        moments = [candidate.read(time) for time in times]
        if None in moments:
            raise UnclearTime(str(times[moments.index(None)]), two_ways=False)
        indices = list(range(len(moments)))
        if moments[0] > moments[-1]:  # type: ignore[operator]
            indices.reverse()
        orders.append(sorted(indices, key=moments.__getitem__))  # type: ignore[arg-type]  # there is no None
    if orders[0] != orders[-1]:
        raise UnclearTime(str(times[0]), two_ways=True)
    return orders[0]


@cache
def _build_parser() -> tuple[parser, re.Pattern[str], re.Pattern[str]]:
    """Return a date parser that knows the vocabulary's words, and the patterns for before and after noon."""
    words = date_words()

    class _Words(parserinfo):
        MONTHS: ClassVar = [(*english, *more) for english, more in zip(parserinfo.MONTHS, words["months"], strict=True)]
        HMS: ClassVar = [
            (*english, *words[name])
            for english, name in zip(parserinfo.HMS, ("hours", "minutes", "seconds"), strict=True)
        ]
        JUMP: ClassVar = [*parserinfo.JUMP, *words["skipped"]]

    return parser(_Words()), re.compile("|".join(words["before_noon"])), re.compile("|".join(words["after_noon"]))


def _parse_datetime(text: str, *, day_first: bool) -> datetime | None:
    """Parse free-form text as a time. A text without a year is placed in the year 1."""
    date_parser, before_noon, after_noon = _build_parser()
    for half, name in ((before_noon, "AM"), (after_noon, "PM")):
        if half.search(text):
            text = f"{half.sub(' ', text)} {name}"
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # an unknown name of a time zone changes no order
        try:
            moment: datetime = date_parser.parse(text, default=_WITHOUT_YEAR, dayfirst=day_first)
        except (ValueError, OverflowError):
            return None
    return moment
