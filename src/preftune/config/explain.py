"""Validation errors of a config, one line each, in reading order: the place, what was expected, and the right key."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from preftune.config.schema import closest, keys, meant, optional, section_of, walk
from preftune.errors import UserError
from preftune.language import listed, t

Key = tuple[str | int, ...]


class MissingSetting(UserError):
    """The config lacks the setting `name`."""

    name = ""


@dataclass(frozen=True, slots=True)
class SettingPlace:
    """Where a key and its value stand, in words and in reading order."""

    key: str
    value: str
    order: tuple[int, int, int]


@dataclass(frozen=True, slots=True)
class _Problem:
    order: tuple[int, int, int]
    where: str
    what: str
    fix: str = ""
    key: str = ""  # the key that is missing, or the one proposed for an unknown key


_LAST = (10**9, 0, 0)


def explain(
    kind: type[BaseModel], error: ValidationError, places: Mapping[Key, SettingPlace], source: str
) -> list[UserError]:
    """All mistakes in reading order; what is missing comes last."""
    grouped: dict[Key, list[ErrorDetails]] = {}
    for detail in error.errors(include_url=False):
        grouped.setdefault(walk(kind, detail["loc"]), []).append(detail)
    inner = [
        key for key in grouped if not any(other[: len(key)] == key for other in grouped if other != key)
    ]  # a list is not short of a bad item
    problems = [_describe(kind, key, grouped[key], places, source) for key in inner or grouped]
    proposed = {p.key for p in problems if p.order != _LAST and p.key}
    problems = sorted((p for p in problems if p.order != _LAST or p.key not in proposed), key=lambda p: p.order)
    return [_error(problem) for problem in problems]


def _error(problem: _Problem) -> UserError:
    missing = problem.order == _LAST and problem.key
    error = (MissingSetting if missing else UserError)(problem.what, where=problem.where, fix=problem.fix)
    if isinstance(error, MissingSetting):
        error.name = problem.key
    return error


def _describe(
    kind: type[BaseModel], key: Key, details: Sequence[ErrorDetails], places: Mapping[Key, SettingPlace], source: str
) -> _Problem:
    error, name = details[0], dotted(key)
    context = error.get("ctx", {})
    if error["type"] == "config":
        name = str(context["key"])
        key = tuple(name.split("."))
    place = next(
        (places[key[:n]] for n in range(len(key), 0, -1) if key[:n] in places), SettingPlace(source, source, _LAST)
    )
    if error["type"] == "config":
        return _Problem(place.order, place.key, str(context["message"]))
    if error["type"] == "extra_forbidden":
        return _unknown(kind, key, place)
    if error["type"] == "missing" and isinstance(key[-1], str):
        fix = t("Give it in the config file, or as {name}=VALUE.", name) if place.order == _LAST else "Add it there."
        if name == "model":
            fix = listed((fix, t("`preftune models` suggests some.")), " ")
        return _Problem(_LAST, place.key, t("`{name}` is missing", name), fix, name)
    what, fix = _complaint(kind, key, details)
    return _Problem(place.order, place.value, what, fix)


def _unknown(kind: type[BaseModel], key: Key, place: SettingPlace) -> _Problem:
    name = dotted(key)
    everything = [row.key for row in keys(kind)]
    answer = meant(kind, key)
    siblings = [k.rpartition(".")[2] for k in everything if k.rpartition(".")[0] == dotted(key[:-1])]
    if answer and answer.key:
        fix = t("Did you mean `{key}`?", answer.key) + (t(" {note}", t(answer.note)) if answer.note else "")
    elif answer:
        fix = (
            t("It is not a setting here: {reason}.", t(answer.note)) if answer.note else t("It is not a setting here.")
        )
    elif len(siblings) <= 12:
        names = ", ".join(siblings) or t("none")
        fix = (
            t("The keys of `{section}` are {names}.", dotted(key[:-1]), names)
            if len(key) > 1
            else t("The keys are {names}.", names)
        )
    else:
        fix = "`preftune config METHOD` prints all keys."
    return _Problem(place.order, place.key, t("unknown key `{name}`", name), fix, answer.key if answer else "")


_EXPECTED = {
    "int_type": "a whole number",
    "int_from_float": "a whole number",
    "float_type": "a number",
    "finite_number": "a finite number",
    "bool_type": "true or false",
    "string_type": "text",
    "model_type": "a mapping of `key: value`",
    "dict_type": "a mapping of `key: value`",
    "tuple_type": "a list",
    "list_type": "a list",
}
_BOUND = {
    "greater_than": ("`{name}` must be above {bound:g}, not {given}", "gt"),
    "greater_than_equal": ("`{name}` must be at least {bound:g}, not {given}", "ge"),
    "less_than": ("`{name}` must be below {bound:g}, not {given}", "lt"),
    "less_than_equal": ("`{name}` must be at most {bound:g}, not {given}", "le"),
}


def _complaint(kind: type[BaseModel], key: Key, details: Sequence[ErrorDetails]) -> tuple[str, str]:
    """What a wrong value should have been, and what it was."""
    error, name = details[0], dotted(key)
    context, given = error.get("ctx", {}), error["input"]
    if error["type"] in _BOUND:
        what, bound = _BOUND[error["type"]]
        return t(what, name, context[bound], given_words(given)), ""
    choices = [c for d in details if d["type"] == "literal_error" for c in _choices(d)]
    expected: list[str] = [t(_EXPECTED[d["type"]]) for d in details if d["type"] in _EXPECTED]
    section = section_of(kind, key[0]) if len(key) == 1 else None
    if error["type"] == "model_type" and section is not None and getattr(section, "shorthand", None):
        expected = [t("text"), t("a list"), *expected]
    if error["type"] == "string_too_short":
        return t("`{name}` must not be empty", name), ""
    if not choices and not expected:
        message = error["msg"].removeprefix("Value error, ")
        if error["type"] in ("missing", "too_short", "too_long"):
            whole = dotted(key[:-1]) if isinstance(key[-1], int) else name
            return t(
                "`{key}` has too many values" if error["type"] == "too_long" else "`{key}` has too few values", whole
            ), ""
        return t("`{key}`: {what}", name, t(message)), ""
    if choices:
        expected.insert(0, t("one of {choices}", ", ".join(choices)) if len(choices) > 1 else choices[0])
    if optional(kind, key):
        expected.append("null")
    near = closest(given, choices) if isinstance(given, str) else None
    what = t(
        "`{name}` must be {expected}, not {given}", name, listed(dict.fromkeys(expected), " or "), given_words(given)
    )
    return what, t("Did you mean {near}?", near) if near else ""


def _choices(detail: ErrorDetails) -> list[str]:
    return [part.strip("'") for part in str(detail.get("ctx", {})["expected"]).replace(" or ", ", ").split(", ")]


def given_words(value: Any) -> str:
    if isinstance(value, Mapping):
        return t("a mapping")
    if isinstance(value, list | tuple):
        return t("a list")
    if isinstance(value, str):
        return t("the text '{text}'", value if len(value) <= 40 else value[:37] + "...")
    return t("nothing (null)") if value is None else json.dumps(value)


def dotted(key: Key) -> str:
    return ".".join(str(part) for part in key)
