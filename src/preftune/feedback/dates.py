"""Localized date formatting."""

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


def format_date(day: date) -> str:
    """Format a date for display, including the year only if it is not the current one."""
    text = t(MONTHS[day.month - 1], day=day.day)
    if day.year == date.today().year:
        return text
    return t("{day} {year}", day=text, year=day.year)
