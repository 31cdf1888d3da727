"""Localization (i18n). A message keeps its template and fields, so it can be rendered in each reader's language.

English needs no catalogue. Other languages are gettext files such as `languages/zh.po`, which `python -m
tests.catalogue` updates.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from gettext import GNUTranslations, NullTranslations
from io import BytesIO
from numbers import Integral, Real
from pathlib import Path
from string import Formatter
from typing import Any, Self

LANGUAGES = {"en": "English", "zh": "中文"}
CATALOGUES = Path(__file__).parent / "languages"

_current_language: ContextVar[str | None] = ContextVar("language", default=None)


class Message(str):
    """A string that keeps its template and fields, so that `t` can translate it. Create it with `t` or `plural`."""

    forms: tuple[str, ...]
    fields: Mapping[str, Any]

    def __new__(cls, forms: tuple[str, ...], fields: Mapping[str, Any]) -> Self:
        catalogue = _load_catalogue(current_language())
        if len(forms) > 1:
            template = catalogue.ngettext(forms[0], forms[1], fields["n"])
        else:
            template = forms[0] and catalogue.gettext(forms[0])  # gettext("") would return the catalogue's header
        translated = {name: t(value) if isinstance(value, Message) else value for name, value in fields.items()}
        message = super().__new__(cls, template.format(**translated) if fields else template)
        message.forms = forms
        message.fields = fields
        return message

    def __format__(self, spec: str) -> str:
        """Support `{text:A}` (capitalize), `{text:a}` (lowercase the first letter) and `{text:.}` (no full stop)."""
        if spec == ".":
            return self.rstrip(".。")
        if spec == "A":
            return self[:1].upper() + self[1:]
        if spec == "a":
            return self[:1].lower() + self[1:]
        return super().__format__(spec)

    def __add__(self, other: str) -> str:
        return t("{text}{more}", self, other)

    def __radd__(self, other: str) -> str:
        return t("{text}{more}", other, self)

    def __reduce__(self) -> Any:
        return Message, (self.forms, self.fields), self.__dict__


def t(text: str, /, *values: Any, **fields: Any) -> str:
    """Translate a message into the current language, as in `t("no {column} in {file}", column, file)`.

    Positional values fill the placeholders in order. Values that are messages are translated too; others are unchanged.
    """
    if isinstance(text, Message):
        return Message(text.forms, text.fields)
    return Message((text,), _bind_placeholders(text, values) | fields)


def plural(one: str, several: str, /, *values: Any, **fields: Any) -> str:
    """Translate a message with a singular and a plural form. The field `n` selects the form."""
    return Message((one, several), _bind_placeholders(several, values) | fields)


def listed(parts: Iterable[str], between: str = ", ") -> str:
    """Return `between.join(parts)` as a translatable message. Use a space to join sentences."""
    text = ""
    for part in parts:
        if not text:
            text = part
        elif between == " ":
            text = t("{text} {part}", text, part)
        else:
            text = t("{text}{between}{part}", text, t(between), part)
    return text


def message_to_json(text: str) -> Any:
    """Serialize a text for JSON. A message with fields keeps its template, so it can be translated later."""
    if isinstance(text, Message) and text.fields:
        return _serialize_message(text)
    return str(text)


def message_from_json(stored: Any) -> str:
    """Restore a text stored by `message_to_json`, in the current language."""
    if not isinstance(stored, Mapping):
        return t(stored)
    return Message(
        tuple(stored["forms"]),
        {
            name: message_from_json(value) if isinstance(value, Mapping) else value
            for name, value in stored["fields"].items()
        },
    )


def _serialize_message(text: Message) -> dict[str, Any]:
    return {
        "text": str(text),
        "forms": text.forms,
        "fields": {name: _serialize_field(value) for name, value in text.fields.items()},
    }


def _serialize_field(value: Any) -> Any:
    """Serialize a field. A message is marked as one even without fields, because other strings are not translated."""
    if isinstance(value, Message):
        return _serialize_message(value)
    if isinstance(value, Real):  # includes NumPy scalars
        return int(value) if isinstance(value, Integral) else float(value)
    return str(value)


def _bind_placeholders(text: str, values: tuple[Any, ...]) -> dict[str, Any]:
    if not values:
        return {}
    return dict(zip(_placeholder_names(text), values, strict=True))


@cache
def _placeholder_names(text: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(name for _, name, _, _ in Formatter().parse(text) if name))


@cache
def _load_catalogue(code: str) -> NullTranslations:
    if code == "en":
        return NullTranslations()
    import polib  # reads .po files directly, so there is no compile step

    return GNUTranslations(BytesIO(polib.pofile(str(CATALOGUES / f"{code}.po")).to_binary()))


def current_language() -> str:
    """Return the current language code: English outside `use_language`."""
    return _current_language.get() or "en"


@contextmanager
def use_language(code: str | None = None) -> Iterator[None]:
    """Set the language of `t` within the block. None keeps the enclosing block's language, or uses the terminal's."""
    token = _current_language.set(code or _current_language.get() or detect_terminal_language())
    try:
        yield
    finally:
        _current_language.reset(token)


def detect_terminal_language() -> str:
    """Return the terminal's language from LC_ALL, LC_MESSAGES or LANG, or English if it is not supported."""
    locale = next(filter(None, map(os.environ.get, ("LC_ALL", "LC_MESSAGES", "LANG"))), "")
    return next((code for code in LANGUAGES if locale.lower().startswith(code)), "en")


def translate_for_terminal(text: str) -> str:
    """Translate a message into the terminal's language."""
    with use_language(detect_terminal_language()):
        return t(text)
