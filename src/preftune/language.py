"""Messages are values: a template and its fields. They are written as text where somebody reads them, in the reader's language.

English needs no catalogue. The others are gettext files, `languages/zh.po`, which `python -m tests.catalogue` completes.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, reduce
from gettext import GNUTranslations, NullTranslations
from io import BytesIO
from numbers import Integral, Real
from pathlib import Path
from string import Formatter
from typing import Any, Self

LANGUAGES = {"en": "English", "zh": "中文"}
CATALOGUES = Path(__file__).parent / "languages"

_chosen: ContextVar[str | None] = ContextVar("language", default=None)


class Message(str):
    """A text that knows what it was made of, so that `t` can say it in other languages. Make it with `t` or `plural`."""

    forms: tuple[str, ...]
    fields: Mapping[str, Any]

    def __new__(cls, forms: tuple[str, ...], fields: Mapping[str, Any]) -> Self:
        known = _catalogue(language())
        template = (
            known.ngettext(forms[0], forms[1], fields["n"]) if len(forms) > 1 else forms[0] and known.gettext(forms[0])
        )
        shown = {name: t(value) if isinstance(value, Message) else value for name, value in fields.items()}
        made = super().__new__(cls, template.format(**shown) if fields else template)
        made.forms, made.fields = forms, fields
        return made

    def __format__(self, spec: str) -> str:
        """In a template `{text:A}` begins with a capital letter, `{text:a}` with a small one, and `{text:.}` has no full stop."""
        if spec == ".":
            return self.rstrip(".。")
        first = {"A": str.upper, "a": str.lower}.get(spec)
        return first(self[:1]) + self[1:] if first else super().__format__(spec)

    def __add__(self, other: str) -> str:
        return t("{text}{more}", self, other)

    def __radd__(self, other: str) -> str:
        return t("{text}{more}", other, self)

    def __reduce__(self) -> Any:
        return Message, (self.forms, self.fields), self.__dict__


def t(text: str, /, *values: Any, **fields: Any) -> str:
    """The message `t("no {column} in {file}", column, file)`, in the present language.

    Values fill the places in their order. Those that are messages are translated too, and all others stay as they are.
    """
    return Message(
        *((text.forms, text.fields) if isinstance(text, Message) else ((text,), _filled(text, values) | fields))
    )


def plural(one: str, several: str, /, *values: Any, **fields: Any) -> str:
    """`t` with a form for one: the field `n` is the number that decides."""
    return Message((one, several), _filled(several, values) | fields)


def listed(parts: Iterable[str], between: str = ", ") -> str:
    """`between.join(parts)` as a message. Between sentences, in English, is a space."""
    one_more = lambda text, part: (
        t("{text} {part}", text, part) if between == " " else t("{text}{between}{part}", text, t(between), part)
    )
    return reduce(lambda text, part: one_more(text, part) if text else part, parts, "")


def to_json(text: str) -> Any:
    """A text for a JSON file. A message with fields brings all that it takes to say it in another language."""
    return _whole(text) if isinstance(text, Message) and text.fields else str(text)


def from_json(stored: Any) -> str:
    """The text that `to_json` stored, in the present language."""
    if not isinstance(stored, Mapping):
        return t(stored)
    return Message(
        tuple(stored["forms"]),
        {name: from_json(value) if isinstance(value, Mapping) else value for name, value in stored["fields"].items()},
    )


def _whole(text: Message) -> dict[str, Any]:
    return {
        "text": str(text),
        "forms": text.forms,
        "fields": {name: _as_field(value) for name, value in text.fields.items()},
    }


def _as_field(value: Any) -> Any:
    """A message is marked as one, also without fields: any other text in a message stays as it is."""
    if isinstance(value, Message):
        return _whole(value)
    if isinstance(value, Real):  # also those of NumPy
        return int(value) if isinstance(value, Integral) else float(value)
    return str(value)


def _filled(text: str, values: tuple[Any, ...]) -> dict[str, Any]:
    return dict(zip(_places(text), values, strict=True)) if values else {}


@cache
def _places(text: str) -> tuple[str, ...]:
    return tuple(dict.fromkeys(name for _, name, _, _ in Formatter().parse(text) if name))


@cache
def _catalogue(code: str) -> NullTranslations:
    if code == "en":
        return NullTranslations()
    import polib  # reads what translators write, so there is nothing to compile

    return GNUTranslations(BytesIO(polib.pofile(str(CATALOGUES / f"{code}.po")).to_binary()))


def language() -> str:
    """The present language: English outside of `speaking`."""
    return _chosen.get() or "en"


@contextmanager
def speaking(code: str | None = None) -> Iterator[None]:
    """In this block `t` speaks the language. None: that of the block around it, else that of the user's terminal."""
    token = _chosen.set(code or _chosen.get() or of_environment())
    try:
        yield
    finally:
        _chosen.reset(token)


def of_environment() -> str:
    """The language of the user's terminal, as LC_ALL, LC_MESSAGES or LANG name it; English if there are no words for it."""
    locale = next(filter(None, map(os.environ.get, ("LC_ALL", "LC_MESSAGES", "LANG"))), "")
    return next((code for code in LANGUAGES if locale.lower().startswith(code)), "en")


def spoken(text: str) -> str:
    """A message in the language of the terminal."""
    with speaking(of_environment()):
        return t(text)
