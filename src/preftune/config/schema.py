"""What a config may hold, read from its pydantic model: every key with type, default and doc, and the nearest right key to a wrong one."""

from __future__ import annotations

import json
import re
import types
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from difflib import SequenceMatcher, get_close_matches
from functools import cache
from typing import Any, Literal, Union, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from preftune.config.foreign import NAMES, ForeignSetting, translate
from preftune.language import listed, t

_WORDS = {int: t("whole number"), float: t("number"), bool: t("true or false"), str: t("text"), type(None): t("null")}
_BARE = re.compile(r"[a-z][a-z0-9_./-]*")
_NOT_TEXT = frozenset({"true", "false", "null", "yes", "no", "on", "off", "y", "n"})
_ESCAPED = re.compile("[\\x7f-\\x9f\\u2028\\u2029\\ufeff\\ufffe\\uffff]")
_CLOSE_ENOUGH = 0.65
_SURELY_MEANT = 0.75


@dataclass(frozen=True, slots=True)
class SettingRow:
    """One key of a config: its dotted name, what it may be, its default as YAML ("" where it must be given), and its doc."""

    key: str
    holds: str
    default: str
    doc: str
    required: bool
    section: type[BaseModel] | None

    @property
    def brief(self) -> str:
        """The first sentence of the doc in the present language; of a long one the first part."""
        from rich.cells import cell_len

        sentence = re.split(r"(?<!\.)\. |; |[。；]", t(self.doc))[0].rstrip(".")
        return sentence if cell_len(sentence) <= 70 else re.split(r": | \(|, |[：（，]", sentence)[0]


def keys(kind: type[BaseModel], prefix: str = "", given: BaseModel | None = None) -> Iterator[SettingRow]:
    """Every key in order, a section before its own keys; `given` holds the values to show as defaults."""
    for name, field in kind.model_fields.items():
        if name in getattr(kind, "unused", ()):
            continue
        required = field.is_required() and given is None
        value = (
            None
            if required
            else getattr(given, name)
            if given is not None
            else field.get_default(call_default_factory=True)
        )
        section = section_of(kind, name)
        shown = "" if required else "" if isinstance(value, BaseModel) else as_yaml(value)
        yield SettingRow(prefix + name, type_words(field.annotation), shown, field.description or "", required, section)
        if section is not None:
            yield from keys(section, f"{prefix}{name}.", value if isinstance(value, BaseModel) else None)


def template(kind: type[BaseModel]) -> str:
    """Commented YAML with every key, its doc and its default; optional sections stand there commented out."""
    lines, required = list[str](), f"  # {t('required')}"
    off: tuple[str, ...] = ()  # dotted prefixes of the sections that are null by default
    for row in keys(kind):
        depth = row.key.count(".")
        mark = "# " if row.key.startswith(off) and off else ""
        pad = mark + "  " * depth
        name = row.key.rpartition(".")[2]
        lines += ([""] if depth == 0 and lines else []) + [f"{pad}# {t('{doc} ({holds})', t(row.doc), row.holds)}"]
        if row.section is None or (row.default and not mark):
            lines.append(f"{pad}{name}: {row.default}".rstrip() + required * row.required)
        if row.section is not None and row.default == "null" and not mark:
            off = (*off, row.key + ".")
            lines.append(f"# {name}:")
        elif row.section is not None:
            lines.append(f"{pad}{name}:" + required * row.required)
    return "\n".join(lines) + "\n"


def section_of(kind: type[BaseModel], name: str | int) -> type[BaseModel] | None:
    """The model of a field that is a section (possibly optional), or None."""
    field = kind.model_fields.get(str(name))
    return None if field is None else _section(field.annotation)


def sections_of(kind: type[BaseModel], name: str) -> type[BaseModel] | None:
    """The model of the values of a field that holds several sections by name, or None."""
    field = kind.model_fields.get(name)
    annotation = None if field is None else field.annotation
    return _section(get_args(annotation)[1]) if get_origin(annotation) is dict else None


def walk(kind: type[BaseModel], location: Sequence[str | int]) -> tuple[str | int, ...]:
    """A pydantic error location without the names of union members: only keys and list positions."""
    key: list[str | int] = []
    current: type[BaseModel] | None = kind
    for part in location:
        if current is None and isinstance(part, str):
            continue
        key.append(part)
        current = section_of(current, part) if current is not None else None
    return tuple(key)


def optional(kind: type[BaseModel], key: Sequence[str | int]) -> bool:
    """Whether null is allowed at a key."""
    field = _field(kind, key)
    return field is not None and type(None) in get_args(field.annotation)


def counterpart(kind: type[BaseModel], key: Sequence[str | int]) -> ForeignSetting | None:
    """What is known of a key that the config lacks: it is the name of another tool, or its section is left out. Nothing is guessed."""
    name = str(key[-1]).rpartition(".")[2].replace("-", "_")
    rows, whole = keys_of(kind), ".".join(map(str, key))
    known = ForeignSetting(whole, same=True) if whole in rows else translate(whole, rows)
    if known and known.key:
        return known
    depth = min((row.count(".") for row in rows if row.rpartition(".")[2] == name), default=None)
    exact = [row for row in rows if row.rpartition(".")[2] == name and row.count(".") == depth]
    return ForeignSetting(exact[0], same=len(exact) == len(key) == 1) if exact else known


def meant(kind: type[BaseModel], key: Sequence[str | int]) -> ForeignSetting | None:
    """What a wrong key most likely meant: its counterpart, or a typing mistake. None if unknown."""
    if known := counterpart(kind, key):
        return known
    section, name = ".".join(str(part) for part in key[:-1]), str(key[-1]).rpartition(".")[2].replace("-", "_")
    rows = keys_of(kind)
    scores = {row: _typing_mistake(name, row.rpartition(".")[2]) for row in rows}
    best = max(rows, key=lambda row: scores[row] + 0.05 * (row.rpartition(".")[0] == section) - 0.01 * row.count("."))
    if scores[best] >= _SURELY_MEANT:
        return ForeignSetting(best)
    return next((translate(near, rows) for near in get_close_matches(name, NAMES, 1, 0.9)), None)


@cache
def keys_of(kind: type[BaseModel]) -> tuple[str, ...]:
    """The dotted names of all keys."""
    return tuple(row.key for row in keys(kind))


def closest(word: str, words: Iterable[str]) -> str | None:
    """The one of `words` that `word` most likely meant, or None."""
    scored = max(((_similarity(word, other), other) for other in words), default=(0.0, ""), key=lambda pair: pair[0])
    return scored[1] if scored[0] > _CLOSE_ENOUGH else None


def as_yaml(value: Any) -> str:
    """A value as one line of YAML: JSON with plain words left bare and everything that YAML would fold or refuse escaped."""
    if isinstance(value, str) and _BARE.fullmatch(value) and value not in _NOT_TEXT:
        return value
    return _ESCAPED.sub(lambda match: f"\\u{ord(match.group()):04x}", json.dumps(value, ensure_ascii=False))


def type_words(annotation: Any) -> str:
    """A type in a user's words: `int | None` is "whole number or null"."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Literal:
        return " | ".join(str(choice) for choice in arguments)
    if origin in (Union, types.UnionType):
        return listed(map(type_words, arguments), " or ")
    if origin in (tuple, list):
        inner = {type_words(argument) for argument in arguments if argument is not Ellipsis}
        return t("list of {kind}", inner.pop()) if len(inner) == 1 else t("list")
    if origin is dict:
        return t("mapping of {names} to {values}", *map(type_words, arguments))
    if hasattr(annotation, "__metadata__"):
        return type_words(arguments[0])
    return (
        t("section")
        if _section(annotation)
        else _WORDS.get(annotation, getattr(annotation, "__name__", str(annotation)))
    )


def _field(kind: type[BaseModel], key: Sequence[str | int]) -> FieldInfo | None:
    current: type[BaseModel] | None = kind
    field: FieldInfo | None = None
    for part in key:
        field = None if current is None else current.model_fields.get(str(part))
        current = None if current is None else section_of(current, part)
    return field


def _section(annotation: Any) -> type[BaseModel] | None:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    if get_origin(annotation) in (Union, types.UnionType):
        return next((found for found in map(_section, get_args(annotation)) if found), None)
    return None


def _similarity(wrong: str, right: str) -> float:
    a, b = (word.lower().replace("-", "_") for word in (wrong, right))
    if a == b:
        return 1.0
    if sorted(a.replace("_", "")) == sorted(b.replace("_", "")):
        return 0.95
    ratio = SequenceMatcher(None, a, b, autojunk=False).ratio()
    shares_words = set(a.split("_")) < set(b.split("_")) or set(b.split("_")) < set(a.split("_"))
    starts = min(len(a), len(b)) >= 3 and (a.startswith(b) or b.startswith(a))
    return max(ratio, 0.8 * (shares_words or starts))


def _typing_mistake(wrong: str, right: str) -> float:
    """How likely a key was mistyped or has a word too many. Stricter than `_similarity`, since a wrong answer is worse than none."""
    a, b = set(wrong.split("_")), set(right.split("_"))
    if sorted(wrong.replace("_", "")) == sorted(right.replace("_", "")):
        return 0.95
    return max(SequenceMatcher(None, wrong, right, autojunk=False).ratio(), 0.8 * (len(a & b) > 1 and (a < b or b < a)))
