"""Excel number formats: render numbers as displayed, such as `10%` and `$18.50` for 0.1 and 18.5."""

from __future__ import annotations

import re
import zipfile
from pathlib import Path

_DIGITS = re.compile(r"[#0?][#0?,]*(?:\.([#0?]+))?")
_SPACING = re.compile(r"[_*].")
_CONDITION = re.compile(r"\[(?:\$([^\]-]*))?[^\]]*\]")
"""`[$€-407]` is a currency symbol. Other brackets, such as `[Red]`, display nothing."""
_QUOTED = re.compile(r'"([^"]*)"|\\(.)')
_NO_NUMBER = re.compile(r"[/EGyhs@]")
"""Fractions, powers of ten, `General` and dates."""


def read_formatted_numbers(path: Path, sheet: str) -> dict[tuple[int, int], str]:
    """Return the displayed text of formatted numbers by (1-based line, 0-based column). Empty unless .xlsx or .xlsm."""
    import openpyxl  # type: ignore[import-untyped]

    if not zipfile.is_zipfile(path) or path.suffix.lower() not in (".xlsx", ".xlsm"):
        return {}
    book = openpyxl.load_workbook(path, read_only=True, data_only=True)
    numbers = []
    for row in book[sheet].iter_rows():
        numbers += [cell for cell in row if cell.data_type == "n" and isinstance(cell.value, int | float)]
    texts = {(cell.row, cell.column - 1): format_excel_number(cell.value, cell.number_format) for cell in numbers}
    return {place: text for place, text in texts.items() if text is not None}


def format_excel_number(value: float, code: str) -> str | None:
    """Format a number with an Excel format code; return None for unsupported codes."""
    part, *others = code.split(";")
    sign = ""
    if value < 0 and others:
        part = others[0]
    elif value < 0:
        sign = "-"
    part = _CONDITION.sub(lambda match: match[1] or "", _SPACING.sub("", part))
    literal = _QUOTED.sub("", part)
    digits = _DIGITS.search(part)
    if digits is None or _NO_NUMBER.search(literal):
        return None
    decimals = digits[1] or ""
    scaled = abs(value) * 100 ** literal.count("%")
    separator = "," if "," in digits[0] else ""
    number = f"{scaled:{separator}.{len(decimals)}f}"
    if decimals.endswith("#"):
        optional_start = len(number) - decimals.count("#")
        number = number[:optional_start] + number[optional_start:].rstrip("0")
    before = _unquote(part[: digits.start()])
    after = _unquote(part[digits.end() :])
    return f"{sign}{before}{number.rstrip('.')}{after}".strip()


def _unquote(code: str) -> str:
    return _QUOTED.sub(lambda match: match[1] or match[2] or "", code)
