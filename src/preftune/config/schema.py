"""Config introspection: list each key with its type, default and description, and suggest keys for misspelled ones."""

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

from preftune.config.foreign import FOREIGN_SETTING_NAMES, ForeignSetting, translate_setting
from preftune.language import listed, t

_TYPE_NAMES = {
    int: t("whole number"),
    float: t("number"),
    bool: t("true or false"),
    str: t("text"),
    type(None): t("null"),
}
_BARE_WORD = re.compile(r"[a-z][a-z0-9_./-]*")
_YAML_KEYWORDS = frozenset({"true", "false", "null", "yes", "no", "on", "off", "y", "n"})
_ESCAPED = re.compile("[\\x7f-\\x9f\\u2028\\u2029\\ufeff\\ufffe\\uffff]")
_MIN_SIMILARITY = 0.65
_MIN_TYPO_SCORE = 0.75


@dataclass(frozen=True, slots=True)
class SettingRow:
    """One key of a config: its dotted name, type, default as YAML (empty if required) and description."""

    key: str
    holds: str
    default: str
    doc: str
    required: bool
    section: type[BaseModel] | None

    @property
    def brief(self) -> str:
        """The first sentence of the description in the current language, or its first clause if it is long."""
        from rich.cells import cell_len

        sentence = re.split(r"(?<!\.)\. |; |[。；]", t(self.doc))[0].rstrip(".")
        if cell_len(sentence) <= 70:
            return sentence
        return re.split(r": | \(|, |[：（，]", sentence)[0]


def iter_settings(kind: type[BaseModel], prefix: str = "", given: BaseModel | None = None) -> Iterator[SettingRow]:
    """Yield every key in order, each section before its keys. `given` holds the values to show as defaults."""
    for name, field in kind.model_fields.items():
        if name in getattr(kind, "unused", ()):
            continue
        required = field.is_required() and given is None
        if given is not None:
            value = getattr(given, name)
        elif required:
            value = None
        else:
            value = field.get_default(call_default_factory=True)
        section = get_section_class(kind, name)
        default = ""
        if not required and not isinstance(value, BaseModel):
            default = format_yaml_value(value)
        yield SettingRow(
            prefix + name, describe_type(field.annotation), default, field.description or "", required, section
        )
        if section is not None:
            yield from iter_settings(section, f"{prefix}{name}.", value if isinstance(value, BaseModel) else None)


def render_config_template(kind: type[BaseModel]) -> str:
    """Return commented YAML with every key, its description and its default. Optional sections are commented out."""
    lines: list[str] = []
    disabled_sections: tuple[str, ...] = ()  # dotted prefixes of the sections that are null by default
    for row in iter_settings(kind):
        depth = row.key.count(".")
        is_disabled = row.key.startswith(disabled_sections)
        indent = "  " * depth
        if is_disabled:
            indent = "# " + indent
        name = row.key.rpartition(".")[2]
        required_note = f"  # {t('required')}" if row.required else ""
        if depth == 0 and lines:
            lines.append("")
        lines.append(f"{indent}# {t('{doc} ({holds})', t(row.doc), row.holds)}")
        if row.section is None or (row.default and not is_disabled):
            lines.append(f"{indent}{name}: {row.default}".rstrip() + required_note)
        if row.section is not None and row.default == "null" and not is_disabled:
            disabled_sections = (*disabled_sections, row.key + ".")
            lines.append(f"# {name}:")
        elif row.section is not None:
            lines.append(f"{indent}{name}:" + required_note)
    return "\n".join(lines) + "\n"


def get_section_class(kind: type[BaseModel], name: str | int) -> type[BaseModel] | None:
    """Return the class of a field that is a section (possibly optional), or None."""
    field = kind.model_fields.get(str(name))
    if field is None:
        return None
    return _section_class(field.annotation)


def get_named_sections_class(kind: type[BaseModel], name: str) -> type[BaseModel] | None:
    """Return the value class of a field that maps names to sections, or None."""
    field = kind.model_fields.get(name)
    if field is None or get_origin(field.annotation) is not dict:
        return None
    return _section_class(get_args(field.annotation)[1])


def error_location_to_key(kind: type[BaseModel], location: Sequence[str | int]) -> tuple[str | int, ...]:
    """Reduce a pydantic error location to keys and list indices, dropping the names of union members."""
    key: list[str | int] = []
    current: type[BaseModel] | None = kind
    for part in location:
        if current is None and isinstance(part, str):
            continue
        key.append(part)
        if current is not None:
            current = get_section_class(current, part)
    return tuple(key)


def allows_null(kind: type[BaseModel], key: Sequence[str | int]) -> bool:
    """Return whether null is allowed at a key."""
    field = _get_field(kind, key)
    return field is not None and type(None) in get_args(field.annotation)


def find_equivalent_setting(kind: type[BaseModel], key: Sequence[str | int]) -> ForeignSetting | None:
    """Resolve an unknown key that is another tool's name for a setting, or that omits its section. Does not guess."""
    name = str(key[-1]).rpartition(".")[2].replace("-", "_")
    valid_keys = list_setting_keys(kind)
    full_key = ".".join(map(str, key))
    if full_key in valid_keys:
        return ForeignSetting(full_key, same=True)
    foreign = translate_setting(full_key, valid_keys)
    if foreign and foreign.key:
        return foreign
    same_name = [valid for valid in valid_keys if valid.rpartition(".")[2] == name]
    if not same_name:
        return foreign
    min_depth = min(valid.count(".") for valid in same_name)
    shallowest = [valid for valid in same_name if valid.count(".") == min_depth]
    return ForeignSetting(shallowest[0], same=len(shallowest) == len(key) == 1)


def suggest_setting(kind: type[BaseModel], key: Sequence[str | int]) -> ForeignSetting | None:
    """Suggest the setting that an unknown key most likely means, by equivalence or as a typo. None if there is none."""
    equivalent = find_equivalent_setting(kind, key)
    if equivalent:
        return equivalent
    section = ".".join(str(part) for part in key[:-1])
    name = str(key[-1]).rpartition(".")[2].replace("-", "_")
    valid_keys = list_setting_keys(kind)
    scores = {valid: _typo_score(name, valid.rpartition(".")[2]) for valid in valid_keys}

    def rank(valid: str) -> float:
        """Break near ties in favour of the same section and of shallow keys."""
        section_bonus = 0.05 if valid.rpartition(".")[0] == section else 0.0
        return scores[valid] + section_bonus - 0.01 * valid.count(".")

    best = max(valid_keys, key=rank)
    if scores[best] >= _MIN_TYPO_SCORE:
        return ForeignSetting(best)
    foreign_names = get_close_matches(name, FOREIGN_SETTING_NAMES, 1, 0.9)
    if foreign_names:
        return translate_setting(foreign_names[0], valid_keys)
    return None


@cache
def list_setting_keys(kind: type[BaseModel]) -> tuple[str, ...]:
    """Return the dotted names of all keys."""
    return tuple(row.key for row in iter_settings(kind))


def find_closest(word: str, words: Iterable[str]) -> str | None:
    """Return the entry of `words` that is most similar to `word`, or None if none is close."""
    scored = ((_similarity(word, other), other) for other in words)
    score, best = max(scored, default=(0.0, ""), key=lambda pair: pair[0])
    return best if score > _MIN_SIMILARITY else None


def format_yaml_value(value: Any) -> str:
    """Format a value as one line of YAML: JSON, with plain words unquoted and characters that YAML alters escaped."""
    if isinstance(value, str) and _BARE_WORD.fullmatch(value) and value not in _YAML_KEYWORDS:
        return value
    return _ESCAPED.sub(lambda match: f"\\u{ord(match.group()):04x}", json.dumps(value, ensure_ascii=False))


def describe_type(annotation: Any) -> str:
    """Describe a type in plain words: `int | None` is "whole number or null"."""
    origin = get_origin(annotation)
    arguments = get_args(annotation)
    if origin is Literal:
        return " | ".join(str(choice) for choice in arguments)
    if origin in (Union, types.UnionType):
        return listed(map(describe_type, arguments), " or ")
    if origin in (tuple, list):
        inner = {describe_type(argument) for argument in arguments if argument is not Ellipsis}
        return t("list of {kind}", inner.pop()) if len(inner) == 1 else t("list")
    if origin is dict:
        return t("mapping of {names} to {values}", *map(describe_type, arguments))
    if hasattr(annotation, "__metadata__"):
        return describe_type(arguments[0])
    if _section_class(annotation):
        return t("section")
    return _TYPE_NAMES.get(annotation, getattr(annotation, "__name__", str(annotation)))


def _get_field(kind: type[BaseModel], key: Sequence[str | int]) -> FieldInfo | None:
    current: type[BaseModel] | None = kind
    field: FieldInfo | None = None
    for part in key:
        if current is None:
            return None
        field = current.model_fields.get(str(part))
        current = get_section_class(current, part)
    return field


def _section_class(annotation: Any) -> type[BaseModel] | None:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    if get_origin(annotation) in (Union, types.UnionType):
        return next((section for section in map(_section_class, get_args(annotation)) if section), None)
    return None


def _similarity(wrong: str, right: str) -> float:
    a, b = (word.lower().replace("-", "_") for word in (wrong, right))
    if a == b:
        return 1.0
    if sorted(a.replace("_", "")) == sorted(b.replace("_", "")):
        return 0.95
    ratio = SequenceMatcher(None, a, b, autojunk=False).ratio()
    shares_words = set(a.split("_")) < set(b.split("_")) or set(b.split("_")) < set(a.split("_"))
    is_prefix = min(len(a), len(b)) >= 3 and (a.startswith(b) or b.startswith(a))
    if shares_words or is_prefix:
        return max(ratio, 0.8)
    return ratio


def _typo_score(wrong: str, right: str) -> float:
    """Score how likely `wrong` is `right` with a typo or an extra word.

    This is stricter than `_similarity`, because a wrong suggestion is worse than none.
    """
    if sorted(wrong.replace("_", "")) == sorted(right.replace("_", "")):
        return 0.95
    ratio = SequenceMatcher(None, wrong, right, autojunk=False).ratio()
    wrong_words = set(wrong.split("_"))
    right_words = set(right.split("_"))
    if len(wrong_words & right_words) > 1 and (wrong_words < right_words or right_words < wrong_words):
        return max(ratio, 0.8)
    return ratio
