"""Find and mask structured personal data in a text: e-mail addresses, phone, card, account and identity numbers.

Patterns only propose candidates. libphonenumber decides what is a phone number, and pydantic-extra-types what is a card
number or an IBAN; both work offline. Names, postal addresses and anything else in free text are not detected.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Set
from functools import cache
from typing import Any, NamedTuple

from preftune.text import is_chinese

# Chinese has no spaces around a number, and may write it in full-width characters. Patterns see it as spaced ASCII.
_TO_ASCII = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)} | dict.fromkeys(range(0x2010, 0x2016), ord("-"))
_UNSPACED_SCRIPT = re.compile(r"[\u0e00-\u0e7f\u3000-\u9fff\uac00-\ud7af]")
_OTHER_SPACE = re.compile(r"[\u00a0\u2007\u2009\u202f]")
_BOUNDARY = "\n"

# `git@github.com:owner/name` is a host with a path.
_EMAIL = re.compile(r"(?<![\w%+-])\w[\w.%+'-]{0,63}@(?:[^\W_][\w-]{0,62}\.){1,8}[^\W\d_]{2,24}(?![\w-]|\.\w|:[\w/~])")
_START = r"(?<![^\W_])(?<!\d[.-])"
_END = r"(?![^\W_]|[.-]\d)"
_CARD_LAYOUTS = (
    r"\d{14,19}",
    r"\d{4}(?:[ .-]\d{4}){3}[ .-]\d{3}",
    r"\d{4}(?:[ .-]\d{4}){3}",
    r"\d{4}[ -]\d{6}[ -]\d{4,5}",
)
_CARDS = [re.compile(rf"{_START}(?=({layout}){_END})") for layout in _CARD_LAYOUTS]
_IBAN = re.compile(rf"{_START}(?=([A-Za-z]{{2}}\d\d(?: ?[A-Za-z\d]){{11,30}}))")
_CHINESE_ID = re.compile(rf"{_START}[1-8]\d{{5}}(?:19|20)\d\d(?:0[1-9]|1[0-2])[0-3]\d\d{{3}}[\dXx]{_END}")
_US_SOCIAL_SECURITY = re.compile(rf"{_START}(?<!\w-)(?!000|666|9)\d{{3}}-(?!00)\d\d-(?!0000)\d{{4}}{_END}")
_PHONE = re.compile(rf"{_START}(?<!\w-)(?<![#$€£¥])[+(]{{0,2}}\d[\d ().-]{{6,40}}\d{_END}")
_PHONE_LABEL = re.compile(
    r"(?:\b(?:(?:tele|cell)?phone|tel|mobile|cell|call|text|reach|whatsapp|my number)\b|电话|手机|致电|拨打|联系)"
    r"(?:\W|\b(?:me|us|is|at|on|back|number|no)\b|[号码是为我方式]){0,12}$",
    re.IGNORECASE,
)
_LABEL_REACH = 40
NATIONAL_REGIONS = ("US", "GB", "CN")
"""Phone numbers without a country code are recognized for these regions. US includes Canada."""
_MIN_NATIONAL_DIGITS = 10
_HAS_CANDIDATE = re.compile(r"[@＠]|\d(?:\D{0,2}\d){5}")


class PersonalValue(NamedTuple):
    """A piece of personal data in a text."""

    start: int
    end: int
    placeholder: str
    key: str
    """The value without formatting, by which it is recognized in another text."""


def find_personal_data(text: str) -> list[PersonalValue]:
    """Return the structured personal data in a text, in order and without overlaps."""
    if not _HAS_CANDIDATE.search(text):
        return []
    original = text.translate(_TO_ASCII)
    spaced = _UNSPACED_SCRIPT.sub(_BOUNDARY, _OTHER_SPACE.sub(" ", original))
    candidates = [
        *_find_emails(spaced),
        *_find_ibans(spaced),
        *_find_identity_numbers(spaced),
        *_find_cards(spaced),
        *_find_phone_numbers(spaced, original),
    ]
    found: list[PersonalValue] = []
    for value in sorted(candidates, key=lambda value: (value.start, -value.end)):
        if not found or value.start >= found[-1].end:
            found.append(value)
    return found


def mask_text(text: str, public: Set[str] = frozenset()) -> str:
    """Replace personal data with placeholders such as `[EMAIL]`, except values whose key is in `public`."""
    parts = []
    position = 0
    for value in find_personal_data(text):
        if value.key not in public:
            parts += [text[position : value.start], value.placeholder]
            position = value.end
    return "".join([*parts, text[position:]])


def _find_emails(text: str) -> Iterator[PersonalValue]:
    if "@" in text:
        for match in _EMAIL.finditer(text):
            yield PersonalValue(*match.span(), "[EMAIL]", match[0].lower())


def _find_cards(text: str) -> Iterator[PersonalValue]:
    from pydantic_extra_types.payment import PaymentCardBrand, PaymentCardNumber

    for pattern in _CARDS:
        for match in pattern.finditer(text):
            digits = re.sub(r"\D", "", match[1])
            try:
                brand = PaymentCardNumber(digits).brand
            except ValueError:
                continue
            if brand != PaymentCardBrand.other:  # one in ten of all numbers passes the checksum alone
                yield PersonalValue(*match.span(1), "[CARD]", digits)


@cache
def _iban_validator() -> Any:
    from pydantic import TypeAdapter
    from pydantic_extra_types.iban import IBAN

    return TypeAdapter(IBAN)


def _find_ibans(text: str) -> Iterator[PersonalValue]:
    for match in _IBAN.finditer(text):
        # The pattern may have run on into the next word, so each possible end is tried.
        for word in re.finditer(r"\w+", match[1]):
            try:
                iban = _iban_validator().validate_python(match[1][: word.end()])
            except ValueError:
                continue
            yield PersonalValue(match.start(), match.start() + word.end(), "[IBAN]", str(iban))


def _find_identity_numbers(text: str) -> Iterator[PersonalValue]:
    for match in _US_SOCIAL_SECURITY.finditer(text):
        yield PersonalValue(*match.span(), "[ID]", match[0])
    for match in _CHINESE_ID.finditer(text):
        number = match[0].upper()
        digits = [10 if digit == "X" else int(digit) for digit in reversed(number)]
        if sum(digit * 2**place for place, digit in enumerate(digits)) % 11 == 1:  # ISO 7064 MOD 11-2
            yield PersonalValue(*match.span(), "[ID]", number)


def _find_phone_numbers(text: str, original: str) -> Iterator[PersonalValue]:
    for candidate in _PHONE.finditer(text):
        if "+" not in candidate[0] and sum(map(str.isdigit, candidate[0])) < _MIN_NATIONAL_DIGITS:
            continue  # the library is slow on the many shorter numbers
        start = candidate.start()
        before = original[max(0, start - _LABEL_REACH) : start]
        is_labeled = bool(_PHONE_LABEL.search(before))
        for region in NATIONAL_REGIONS:
            for match in _match_phone_numbers(candidate[0], region, is_labeled):
                if _is_written_as_phone(match, region, is_labeled, original):
                    key = f"+{match.number.country_code}{match.number.national_number}"
                    yield PersonalValue(start + match.start, start + match.end, "[PHONE]", key)


def _match_phone_numbers(candidate: str, region: str, is_labeled: bool) -> Any:
    from phonenumbers import Leniency, PhoneNumberMatcher

    if is_labeled:
        leniency = Leniency.POSSIBLE
    elif "+" in candidate:
        leniency = Leniency.VALID
    else:
        leniency = Leniency.EXACT_GROUPING
    return PhoneNumberMatcher(candidate, region, leniency)


def _is_written_as_phone(match: Any, region: str, is_labeled: bool, text: str) -> bool:
    """Tell a phone number from an order number or an amount. Most runs of ten digits are valid in some country."""
    from phonenumbers import PhoneNumberType, number_type

    written = match.raw_string
    if "+" in written:
        return True
    if sum(map(str.isdigit, written)) < _MIN_NATIONAL_DIGITS:
        return False
    if is_labeled:
        return True
    is_grouped = not written.isdigit()
    if region == "CN":
        return number_type(match.number) == PhoneNumberType.MOBILE and (is_grouped or is_chinese(text))
    return is_grouped
