"""Numbers in Excel files as people see them: `10%` and `$18.50`, where the file has 0.1 and 18.5."""

from __future__ import annotations

import re
import zipfile
from pathlib import Path

_DIGITS = re.compile(r"[#0?][#0?,]*(?:\.([#0?]+))?")
_SPACING = re.compile(r"[_*].")
_CONDITION = re.compile(r"\[(?:\$([^\]-]*))?[^\]]*\]")
"""`[$€-407]` stands for a currency. What other brackets hold, such as `[Red]`, is no text."""
_QUOTED = re.compile(r'"([^"]*)"|\\(.)')
_NO_NUMBER = re.compile(r"[/EGyhs@]")
"""Fractions, powers of ten, `General` and dates."""


def shown_numbers(path: Path, sheet: str) -> dict[tuple[int, int], str]:
    """The numbers with a format, by their line from 1 and column from 0. Empty for other files than those of Excel since 2007."""
    import openpyxl  # type: ignore[import-untyped]

    if not zipfile.is_zipfile(path) or path.suffix.lower() not in (".xlsx", ".xlsm"):
        return {}
    book = openpyxl.load_workbook(path, read_only=True, data_only=True)
    numbers = [
        cell
        for row in book[sheet].iter_rows()
        for cell in row
        if cell.data_type == "n" and isinstance(cell.value, int | float)
    ]
    texts = {(cell.row, cell.column - 1): as_shown(cell.value, cell.number_format) for cell in numbers}
    return {place: text for place, text in texts.items() if text is not None}


def as_shown(value: float, code: str) -> str | None:
    """A number in a format of Excel; None for formats that are not known here."""
    positive, *others = code.split(";")
    part, sign = (others[0], "") if value < 0 and others else (positive, "-" if value < 0 else "")
    part = _CONDITION.sub(lambda found: found[1] or "", _SPACING.sub("", part))
    literal = _QUOTED.sub("", part)
    digits = _DIGITS.search(part)
    if digits is None or _NO_NUMBER.search(literal):
        return None
    decimals = digits[1] or ""
    number = f"{abs(value) * 100 ** literal.count('%'):{',' if ',' in digits[0] else ''}.{len(decimals)}f}"
    if decimals.endswith("#"):
        number = number[: len(number) - decimals.count("#")] + number[len(number) - decimals.count("#") :].rstrip("0")
    before, after = (
        _QUOTED.sub(lambda found: found[1] or found[2] or "", text)
        for text in (part[: digits.start()], part[digits.end() :])
    )
    return f"{sign}{before}{number.rstrip('.')}{after}".strip()
