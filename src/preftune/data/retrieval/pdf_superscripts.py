"""Raised digits in a PDF. LiteParse joins them to the number before, so `$39` with a footnote mark becomes `$391`."""

from __future__ import annotations

import re
from collections import defaultdict, deque
from contextlib import closing
from typing import Any

from preftune.data.retrieval.blocks import to_superscript

_DIGITS = re.compile(r"[0-9]{2,}")
_MAX_RELATIVE_HEIGHT = 0.85
_MIN_RELATIVE_RISE = 0.2


class SuperscriptRestorer:
    """Restores the superscripts of one page (a `pypdfium2.PdfPage`) in its texts, which must come in reading order."""

    def __init__(self, page: Any) -> None:
        self._spellings: dict[str, deque[str]] = defaultdict(deque)
        with closing(page.get_textpage()) as characters:
            for match in _DIGITS.finditer(characters.get_text_range()):
                self._spellings[match[0]].append(_spell_number(match, characters))

    def restore(self, text: str) -> str:
        """Return the text with its raised digits as Unicode superscripts."""
        return _DIGITS.sub(self._next_spelling, text)

    def _next_spelling(self, match: re.Match[str]) -> str:
        spellings = self._spellings[match[0]]
        return spellings.popleft() if spellings else match[0]


def _spell_number(match: re.Match[str], characters: Any) -> str:
    from pypdfium2.raw import FPDFText_GetCharIndexFromTextIndex

    digits = match[0]
    first = FPDFText_GetCharIndexFromTextIndex(characters, match.start())
    if first < 0 or first + len(digits) > characters.count_chars():
        return digits
    # Loose boxes depend on the font size and the baseline, not on the shape of the digit.
    _, bottom, _, top = characters.get_charbox(first, loose=True)
    for position in range(1, len(digits)):
        _, digit_bottom, _, digit_top = characters.get_charbox(first + position, loose=True)
        is_smaller = digit_top - digit_bottom < _MAX_RELATIVE_HEIGHT * (top - bottom)
        if is_smaller and digit_bottom - bottom > _MIN_RELATIVE_RISE * (top - bottom):
            return digits[:position] + to_superscript(digits[position:])
    return digits
