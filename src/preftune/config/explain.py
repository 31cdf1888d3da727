"""Turn pydantic validation errors into one-line messages with the location, the expected value and a suggested key."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from preftune.config.schema import (
    allows_null,
    error_location_to_key,
    find_closest,
    get_section_class,
    iter_settings,
    suggest_setting,
)
from preftune.errors import UserError
from preftune.language import listed, t

Key = tuple[str | int, ...]


class MissingSetting(UserError):
    """The config lacks the setting `name`."""

    name = ""


@dataclass(frozen=True, slots=True)
class SettingPlace:
    """The locations of a key and of its value, formatted for messages, and their position in reading order."""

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


_NO_POSITION = (10**9, 0, 0)


def explain_validation_errors(
    kind: type[BaseModel], error: ValidationError, places: Mapping[Key, SettingPlace], source: str
) -> list[UserError]:
    """Return one error per problem, in reading order, with missing settings last."""
    grouped: dict[Key, list[ErrorDetails]] = {}
    for detail in error.errors(include_url=False):
        grouped.setdefault(error_location_to_key(kind, detail["loc"]), []).append(detail)
    # Report only the innermost keys: a list with an invalid item is not also too short.
    innermost = [key for key in grouped if not _has_descendant(key, grouped)]
    problems = [_describe_problem(kind, key, grouped[key], places, source) for key in innermost or grouped]
    # A key that is suggested for a misspelled one is not also reported as missing.
    suggested = {problem.key for problem in problems if problem.order != _NO_POSITION and problem.key}
    problems = [problem for problem in problems if problem.order != _NO_POSITION or problem.key not in suggested]
    problems.sort(key=lambda problem: problem.order)
    return [_to_user_error(problem) for problem in problems]


def find_place(places: Mapping[Key, SettingPlace], key: Key) -> SettingPlace | None:
    """Return the location of `key` or, failing that, of its nearest ancestor."""
    for length in range(len(key), 0, -1):
        if key[:length] in places:
            return places[key[:length]]
    return None


def _has_descendant(key: Key, others: Iterable[Key]) -> bool:
    return any(other[: len(key)] == key for other in others if other != key)


def _to_user_error(problem: _Problem) -> UserError:
    is_missing = problem.order == _NO_POSITION and problem.key
    if not is_missing:
        return UserError(problem.what, where=problem.where, fix=problem.fix)
    error = MissingSetting(problem.what, where=problem.where, fix=problem.fix)
    error.name = problem.key
    return error


def _describe_problem(
    kind: type[BaseModel], key: Key, details: Sequence[ErrorDetails], places: Mapping[Key, SettingPlace], source: str
) -> _Problem:
    error = details[0]
    name = format_key(key)
    context = error.get("ctx", {})
    if error["type"] == "config":
        name = str(context["key"])
        key = tuple(name.split("."))
    place = find_place(places, key) or SettingPlace(source, source, _NO_POSITION)
    if error["type"] == "config":
        return _Problem(place.order, place.key, str(context["message"]))
    if error["type"] == "extra_forbidden":
        return _describe_unknown_key(kind, key, place)
    if error["type"] == "missing" and isinstance(key[-1], str):
        fix = "Add it there."
        if place.order == _NO_POSITION:
            fix = t("Give it in the config file, or as {name}=VALUE.", name)
        if name == "model":
            fix = listed((fix, t("`preftune models` suggests some.")), " ")
        return _Problem(_NO_POSITION, place.key, t("`{name}` is missing", name), fix, name)
    what, fix = _describe_invalid_value(kind, key, details)
    return _Problem(place.order, place.value, what, fix)


def _describe_unknown_key(kind: type[BaseModel], key: Key, place: SettingPlace) -> _Problem:
    suggestion = suggest_setting(kind, key)
    if suggestion is None:
        fix = _describe_valid_keys(kind, format_key(key[:-1])) or "`preftune config METHOD` prints all keys."
    elif suggestion.key:
        fix = t("Did you mean `{key}`?", suggestion.key)
        if suggestion.note:
            fix += t(" {note}", t(suggestion.note))
    elif suggestion.note:
        fix = t("It is not a setting here: {reason}.", t(suggestion.note))
    else:
        fix = t("It is not a setting here.")
    what = t("unknown key `{name}`", format_key(key))
    return _Problem(place.order, place.key, what, fix, suggestion.key if suggestion else "")


def _describe_valid_keys(kind: type[BaseModel], section: str) -> str:
    """List the keys of a section, or return an empty string if there are too many."""
    siblings = []
    for row in iter_settings(kind):
        parent, _, name = row.key.rpartition(".")
        if parent == section:
            siblings.append(name)
    if len(siblings) > 12:
        return ""
    names = ", ".join(siblings) or t("none")
    if section:
        return t("The keys of `{section}` are {names}.", section, names)
    return t("The keys are {names}.", names)


_EXPECTED_TYPE_NAMES = {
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
_BOUND_MESSAGES = {
    "greater_than": ("`{name}` must be above {bound:g}, not {given}", "gt"),
    "greater_than_equal": ("`{name}` must be at least {bound:g}, not {given}", "ge"),
    "less_than": ("`{name}` must be below {bound:g}, not {given}", "lt"),
    "less_than_equal": ("`{name}` must be at most {bound:g}, not {given}", "le"),
}


def _describe_invalid_value(kind: type[BaseModel], key: Key, details: Sequence[ErrorDetails]) -> tuple[str, str]:
    """Return what is wrong with a value, and a suggested fix."""
    error = details[0]
    name = format_key(key)
    context = error.get("ctx", {})
    given = error["input"]
    if error["type"] in _BOUND_MESSAGES:
        what, bound = _BOUND_MESSAGES[error["type"]]
        return t(what, name, context[bound], describe_value(given)), ""
    choices = []
    for detail in details:
        if detail["type"] == "literal_error":
            choices += _literal_choices(detail)
    expected: list[str] = [
        t(_EXPECTED_TYPE_NAMES[detail["type"]]) for detail in details if detail["type"] in _EXPECTED_TYPE_NAMES
    ]
    section = get_section_class(kind, key[0]) if len(key) == 1 else None
    if error["type"] == "model_type" and section is not None and getattr(section, "shorthand", None):
        expected = [t("text"), t("a list"), *expected]
    if error["type"] == "string_too_short":
        return t("`{name}` must not be empty", name), ""
    if not choices and not expected:
        return _describe_other_error(key, error), ""
    if len(choices) > 1:
        expected.insert(0, t("one of {choices}", ", ".join(choices)))
    elif choices:
        expected.insert(0, choices[0])
    if allows_null(kind, key):
        expected.append("null")
    near = find_closest(given, choices) if isinstance(given, str) else None
    what = t(
        "`{name}` must be {expected}, not {given}", name, listed(dict.fromkeys(expected), " or "), describe_value(given)
    )
    if near:
        return what, t("Did you mean {near}?", near)
    return what, ""


def _describe_other_error(key: Key, error: ErrorDetails) -> str:
    """Describe a list of the wrong length, or pass on pydantic's message."""
    if error["type"] not in ("missing", "too_short", "too_long"):
        return t("`{key}`: {what}", format_key(key), t(error["msg"].removeprefix("Value error, ")))
    list_key = key[:-1] if isinstance(key[-1], int) else key
    if error["type"] == "too_long":
        return t("`{key}` has too many values", format_key(list_key))
    return t("`{key}` has too few values", format_key(list_key))


def _literal_choices(detail: ErrorDetails) -> list[str]:
    return [part.strip("'") for part in str(detail.get("ctx", {})["expected"]).replace(" or ", ", ").split(", ")]


def describe_value(value: Any) -> str:
    """Describe a value briefly, for an error message."""
    if isinstance(value, Mapping):
        return t("a mapping")
    if isinstance(value, list | tuple):
        return t("a list")
    if isinstance(value, str):
        return t("the text '{text}'", value if len(value) <= 40 else value[:37] + "...")
    if value is None:
        return t("nothing (null)")
    return json.dumps(value)


def format_key(key: Key) -> str:
    """Join the parts of a key with dots."""
    return ".".join(str(part) for part in key)
