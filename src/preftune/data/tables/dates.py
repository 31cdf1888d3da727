"""Dates and times as people and programs write them. Whether the day or the month comes first is decided for a whole column."""

from __future__ import annotations

import re
import unicodedata
import warnings
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import cache
from typing import Any, ClassVar, NamedTuple

from dateutil.parser import parser, parserinfo  # type: ignore[import-untyped]

from preftune.data.tables.names import words_in_dates
from preftune.data.tables.values import number_or_none

_NUMBERS = re.compile(r"(?<![\d./-])(?<!\d\. )(\d{1,2})([./-]) ?(\d{1,2})\2 ?(?:\d{4}|\d\d)(?!\d)")
"""A date in numbers that ends with the year."""
_WITHOUT_YEAR = datetime(1, 1, 1)


class Dates(NamedTuple):
    """How a column writes its times. `day_first` is None where 5/6/2024 can be in May or in June."""

    day_first: bool | None = None

    def read(self, cell: Any) -> float | None:
        """Seconds since 1970; None for what is no time, or has two meanings."""
        text = " ".join(unicodedata.normalize("NFKC", str(cell)).split())
        if (number := number_or_none(cell)) is not None:
            if 2e4 < number < 8e4 and number % 1:  # days, as Excel counts them
                return (number - 25569) * 86400
            return number if 1e8 < number < 1e10 else number / 1000 if 1e11 < number < 1e13 else None  # in milliseconds
        numbers = _NUMBERS.search(text)
        if numbers and self.day_first is None and numbers[1] != numbers[3]:
            return None
        moment: datetime | None
        try:
            moment = datetime.fromisoformat(text)
        except ValueError:
            moment = _parsed(text, day_first=bool(numbers and self.day_first))
        if moment is None or moment.year == _WITHOUT_YEAR.year:
            return None
        return (moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp()


def dates_in(cells: Iterable[Any]) -> Dates:
    """How the cells of a column write their times: 30.03.2025 beside 02.04.2025 shows that the day comes first."""
    numbers = [match for cell in cells if (match := _NUMBERS.search(unicodedata.normalize("NFKC", str(cell))))]
    day, month = any(int(match[1]) > 12 for match in numbers), any(int(match[3]) > 12 for match in numbers)
    if day != month:
        return Dates(day)
    return Dates(True if not day and numbers and all(match[2] == "." for match in numbers) else None)


def time_of(value: Any) -> float | None:
    """Seconds since 1970 of a single time; None for what is none, or has two meanings."""
    return dates_in([value]).read(value)


class UnclearTime(ValueError):
    """A text that is no time, or one with two meanings."""

    def __init__(self, text: str, *, two_ways: bool) -> None:
        super().__init__(text)
        self.text, self.two_ways = text, two_ways


def order_of(times: Sequence[Any], dates: Dates) -> list[int]:
    """The places of the times from the first to the last. Raises UnclearTime, for 5/6/2024 only if the order hangs on its meaning.

    Equal times are in the order of the file, or in the reverse one if the newest come first.
    """
    orders = []
    for known in (dates,) if dates.day_first is not None else (Dates(False), Dates(True)):
        moments = [known.read(time) for time in times]
        if None in moments:
            raise UnclearTime(str(times[moments.index(None)]), two_ways=False)
        newest_first = moments[0] > moments[-1]  # type: ignore[operator]
        orders.append(sorted(range(len(moments)), key=lambda n: (moments[n], -n if newest_first else n)))
    if orders[0] != orders[-1]:
        raise UnclearTime(str(times[0]), two_ways=True)
    return orders[0]


@cache
def _parser() -> tuple[parser, re.Pattern[str], re.Pattern[str]]:
    """Reads dates with the words of the vocabulary, and what says that a time is before or after noon."""
    words = words_in_dates()

    class _Words(parserinfo):
        MONTHS: ClassVar = [(*english, *more) for english, more in zip(parserinfo.MONTHS, words["months"], strict=True)]
        HMS: ClassVar = [
            (*english, *words[name])
            for english, name in zip(parserinfo.HMS, ("hours", "minutes", "seconds"), strict=True)
        ]
        JUMP: ClassVar = [*parserinfo.JUMP, *words["skipped"]]

    return parser(_Words()), re.compile("|".join(words["before_noon"])), re.compile("|".join(words["after_noon"]))


def _parsed(text: str, *, day_first: bool) -> datetime | None:
    """The moment; that of a text without a year is in the year 1."""
    known, before_noon, after_noon = _parser()
    for half, name in ((before_noon, "AM"), (after_noon, "PM")):
        if half.search(text):
            text = f"{half.sub(' ', text)} {name}"
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # an unknown name of a time zone changes no order
        try:
            moment: datetime = known.parse(text, default=_WITHOUT_YEAR, dayfirst=day_first)
        except (ValueError, OverflowError):
            return None
    return moment
