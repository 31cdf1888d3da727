"""How people write a day."""

from __future__ import annotations

from datetime import date

from preftune.language import t

MONTHS = (
    "{day} January",
    "{day} February",
    "{day} March",
    "{day} April",
    "{day} May",
    "{day} June",
    "{day} July",
    "{day} August",
    "{day} September",
    "{day} October",
    "{day} November",
    "{day} December",
)


def written(day: date) -> str:
    """A day as people write it, with the year where it is another one."""
    text = t(MONTHS[day.month - 1], day=day.day)
    return text if day.year == date.today().year else t("{day} {year}", day=text, year=day.year)
