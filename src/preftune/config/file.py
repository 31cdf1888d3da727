"""Strict config loading: merge a YAML file and `key=value` overrides into a frozen pydantic model.

Each error is one line that gives the location and suggests the right key. A file may contain only JSON types (mappings,
lists, strings, numbers, true/false, null): no tags, dates or code. Values are not coerced: the string "16" is not a
number, and 1.0 is not an integer. An override changes only the keys that it names.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, Self, TypeVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError, create_model, model_validator
from pydantic_core import PydanticCustomError
from ruamel.yaml import YAML
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode

from preftune.config import compat
from preftune.config.explain import Key, SettingPlace, describe_value, explain_validation_errors, find_place, format_key
from preftune.config.foreign import FOREIGN_SETTING_NAMES
from preftune.config.missing import check_output_folder, find_missing_files
from preftune.config.schema import (
    find_closest,
    find_equivalent_setting,
    format_yaml_value,
    get_section_class,
    list_setting_keys,
)
from preftune.errors import UserError, UserErrors
from preftune.language import t
from preftune.text import read_text

MIN_FOREIGN_SETTINGS = 3
"""A file with at least this many settings of other tools is treated as another tool's config."""
Model = TypeVar("Model", bound=BaseModel)


class Section(BaseModel):
    """Base of every section of a config: frozen, finite numbers, unknown keys refused.

    Where `shorthand` names a field, a section may be written as that field's value alone (`data: train.jsonl`).
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, validate_default=True, defer_build=True)
    shorthand: ClassVar[str | None] = None
    unused: ClassVar[frozenset[str]] = frozenset()
    """Inherited keys that have no effect in this class. They are hidden, and a config that sets one is rejected."""

    @model_validator(mode="after")
    def _refuse_unused(self) -> Self:
        for name in type(self).unused:
            refuse(self.changed(name), name, t("`{name}` has no effect for this method", name))
        return self

    def changed(self, name: str) -> bool:
        """Return whether the section has the key `name` with a value other than its default."""
        fields = type(self).model_fields
        return name in fields and getattr(self, name) != fields[name].default


def with_defaults(kind: type[Model], defaults: Mapping[str, Any], **fields: Any) -> type[Model]:
    """Return a subclass of the config class `kind` with new defaults and with `fields` (see `pydantic.create_model`).

    A section's defaults are given as a mapping. They are stored in a subclass of the section, so a config that sets one
    of its keys keeps the other defaults. Raises TypeError for a default of an unknown key.
    """
    unknown = sorted(set(defaults) - set(kind.model_fields))
    if unknown:
        raise TypeError(f"defaults for no key of {kind.__name__}: {', '.join(unknown)}")
    for name, value in defaults.items():
        field = kind.model_fields[name]
        section = get_section_class(kind, name)
        if section is None:
            fields[name] = (field.rebuild_annotation(), Field(value, description=field.description))
        else:
            subclass = with_defaults(section, value)
            fields[name] = (subclass, Field(subclass(), description=field.description))
    return create_model(kind.__name__, __base__=kind, __module__=kind.__module__, __doc__=kind.__doc__, **fields)


def refuse(wrong: object, key: str, message: str) -> None:
    """In a validator, reject the config if `wrong` is truthy. `message` is reported at the dotted `key`."""
    if wrong:
        raise PydanticCustomError("config", "{message}", {"message": message, "key": key})


class _ConfigSource:
    """One source of settings (a file or an override) as plain data, with the location of each key."""

    def __init__(self, text: str, name: str, number: int, locate: Callable[[int, int], str]) -> None:
        self.name = name
        self.number = number
        self.locate = locate
        self.places: dict[Key, SettingPlace] = {}
        yaml = YAML(typ="safe", pure=True)
        self._construct = yaml.constructor.construct_object
        try:
            node = yaml.compose(text)
            self.value: Any = None if node is None else self._parse_node(node, (), ())
        except MarkedYAMLError as error:
            where = self._format_mark(error.problem_mark) if error.problem_mark else name
            what = t("not valid YAML: {problem}", error.problem or error.context)
            raise UserError(what, where=where, fix=_yaml_hint(error.problem)) from None
        except YAMLError as error:
            raise UserError(t("not valid YAML: {error}", str(error).splitlines()[0]), where=name) from None
        except RecursionError:
            raise UserError("not a config: nested too deeply", where=name) from None

    def _format_mark(self, mark: Any) -> str:
        return self.locate(mark.line + 1, mark.column + 1)

    def _parse_node(self, node: Node, key: Key, ancestors: tuple[Node, ...]) -> Any:
        if any(node is ancestor for ancestor in ancestors):
            raise UserError("an alias refers to the part that holds it", where=self._format_mark(node.start_mark))
        if isinstance(node, MappingNode) and _yaml_tag(node) == "map":
            return self._parse_mapping(node, key, (*ancestors, node))
        if isinstance(node, SequenceNode) and _yaml_tag(node) == "seq":
            return [self._parse_item(item, (*key, i), (*ancestors, node)) for i, item in enumerate(node.value)]
        return self._parse_scalar(node)

    def _parse_mapping(self, node: MappingNode, key: Key, ancestors: tuple[Node, ...]) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for name, value in node.value:
            if not isinstance(name, ScalarNode):
                raise UserError("a key must be a word", where=self._format_mark(name.start_mark))
            child_key = (*key, name.value)
            if name.value in result:
                what = t("`{name}` is given twice, first at {place}", format_key(child_key), self.places[child_key].key)
                raise UserError(what, where=self._format_mark(name.start_mark))
            is_empty = isinstance(value, ScalarNode) and not value.value and value.style is None
            self._record_place(child_key, name, name if is_empty else value)
            result[name.value] = self._parse_node(value, child_key, ancestors)
        return result

    def _parse_item(self, node: Node, key: Key, ancestors: tuple[Node, ...]) -> Any:
        self._record_place(key, node, node)
        return self._parse_node(node, key, ancestors)

    def _record_place(self, key: Key, name: Node, value: Node) -> None:
        order = (self.number, name.start_mark.line, name.start_mark.column)
        self.places[key] = SettingPlace(self._format_mark(name.start_mark), self._format_mark(value.start_mark), order)

    def _parse_scalar(self, node: Node) -> Any:
        kind = _yaml_tag(node)
        is_string = kind in ("str", "timestamp", "value")
        if not isinstance(node, ScalarNode) or not (is_string or kind in ("null", "bool", "int", "float")):
            what = t("the tag {tag} is not allowed in a config", node.tag)
            raise UserError(what, where=self._format_mark(node.start_mark), fix="Write the plain value.")
        if is_string:
            return node.value
        try:
            return self._construct(node)
        except (ValueError, KeyError):
            what = t("{value!r} cannot be read as {kind}", node.value[:40], kind)
            raise UserError(what, where=self._format_mark(node.start_mark)) from None

    def nest_under(self, key: Key, place: SettingPlace) -> None:
        """Nest the value under `key`, as the override `a.b=value` does."""
        for name in reversed(key):
            self.value = {name: self.value}
        self.places = {(*key, *inner): place for inner in self.places}
        self.places |= {key[: i + 1]: place for i in range(len(key))}

    def resolve(self, kind: type[BaseModel]) -> dict[str, str]:
        """Normalize legacy settings, shorthands and other tools' equivalent settings to the current schema.

        Returns the other tools' keys, mapped to ours.
        """
        for old, new in compat.migrate_legacy_settings(self.value, list_setting_keys(kind)).items():
            self.places |= {
                (*new, *key[len(old) :]): place for key, place in self.places.items() if key[: len(old)] == old
            }
        self.expand_shorthands(kind)
        renamed: dict[str, str] = {}
        for section, key in list(_find_unknown_keys(kind, self.value)):
            equivalent = find_equivalent_setting(kind, key)
            if not equivalent:
                continue
            name = str(key[-1])
            settings = equivalent.to_our_settings(section[name])
            if settings:
                renamed[format_key(key)] = equivalent.key
                del section[name]
                self._add_translated(kind, settings, find_place(self.places, key))
        return renamed

    def _add_translated(self, kind: type[BaseModel], settings: Mapping[str, Any], place: SettingPlace | None) -> None:
        """Add the settings that a foreign setting at `place` translates to.

        It is an error if the first one is already set. The others are only implied, so existing values win.
        """
        for number, (name, value) in enumerate(settings.items()):
            added = _PlainDataSource(value)
            added.nest_under(tuple(name.split(".")), place or SettingPlace("", "", (0, 0, 0)))
            added.expand_shorthands(kind)
            duplicate = next((key for key in added.places if self._has_value(key)), None)
            if duplicate:
                if number:
                    continue
                what = t("`{name}` is given twice, first at {place}", format_key(duplicate), self.places[duplicate].key)
                raise UserError(what, where=place.key if place else "")
            _merge_values(self.value, added.value, self.places, ())
            self.places |= added.places

    def _has_value(self, key: Key) -> bool:
        return key in self.places and not isinstance(_get_nested(self.value, key), dict)

    def expand_shorthands(self, kind: type[BaseModel], key: Key = ()) -> None:
        """Expand every section that is given in its short form."""
        parent = self.value
        for name in key:
            parent = parent[name]
        if not isinstance(parent, dict):
            return
        for name, value in list(parent.items()):
            section = get_section_class(kind, name)
            if section is None:
                continue
            section_key = (*key, name)
            shorthand = getattr(section, "shorthand", None)
            if shorthand is None and isinstance(value, bool):
                parent[name] = {} if value else None  # `lora=true` is the section with its defaults
            elif shorthand and isinstance(value, str | list):
                parent[name] = {shorthand: value}
                depth = len(section_key)
                moved = {old: place for old, place in self.places.items() if old[:depth] == section_key}
                self.places |= {(*section_key, shorthand, *old[depth:]): place for old, place in moved.items()}
            else:
                self.expand_shorthands(section, section_key)


class _PlainDataSource(_ConfigSource):
    """A setting that is already plain data. Errors inside it are reported at the location of the whole setting."""

    def __init__(self, value: Any) -> None:
        self.value = deepcopy(value)
        self.places = {}


Overrides = Sequence[str] | Mapping[str, Any]
"""Command-line settings (`key=value` or `--key=value`), or a mapping from the Python API."""


def load_config(
    kind: type[Model],
    path: Path | None,
    overrides: Overrides = (),
    *,
    base: Mapping[str, Any] | None = None,
    files: bool = False,
) -> Model:
    """Load a config of class `kind` from `base`, the YAML file `path` and `overrides`, in increasing precedence.

    With `files`, the files that the config names must exist. Raises UserError with all problems, each with its
    `file:line:column` or override, the expected value, and a suggested key.
    """
    values: dict[str, Any] = {}
    places: dict[Key, SettingPlace] = {}
    for source in _read_sources(kind, path, overrides, base or {}):
        _merge_values(values, source.value, places, ())
        places |= source.places
    mistakes = []
    if files:
        mistakes = [*find_missing_files(values, places), *check_output_folder(values.get("output"), places)]
    try:
        config = kind.model_validate_json(json.dumps(values), strict=True)
    except ValidationError as error:
        mistakes = explain_validation_errors(kind, error, places, str(path or "")) + mistakes
    if mistakes:
        raise UserErrors(mistakes) if len(mistakes) > 1 else mistakes[0]
    return config


def read_top_level_key(path: Path, key: str) -> Any:
    """Return one top-level value of a YAML file, or None. Callers use it to choose the config class to load."""
    return _read_config_file(path).value.get(key)


def to_yaml(model: BaseModel) -> str:
    """Serialize a config as YAML that `load_config` reads back to an equal model."""
    return "".join(f"{line}\n" for line in _yaml_lines(_drop_unused_keys(model, model.model_dump(mode="json")), ""))


def _drop_unused_keys(model: BaseModel, values: dict[str, Any]) -> dict[str, Any]:
    """Return `values` without the keys that the config class marks as unused."""
    unused = getattr(type(model), "unused", ())
    result = {}
    for name, value in values.items():
        if name in unused:
            continue
        section = getattr(model, name, None)
        if isinstance(section, BaseModel):
            value = _drop_unused_keys(section, value)
        result[name] = value
    return result


def json_schema(kind: type[BaseModel]) -> dict[str, Any]:
    """Return the JSON Schema of a config class, for editors."""
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **kind.model_json_schema()}


def _yaml_lines(values: Mapping[str, Any], indent: str) -> Iterator[str]:
    for name, value in values.items():
        if isinstance(value, dict) and value:
            yield f"{indent}{name}:"
            yield from _yaml_lines(value, indent + "  ")
        else:
            yield f"{indent}{name}: {format_yaml_value(value)}"


def _read_sources(
    kind: type[BaseModel], path: Path | None, overrides: Overrides, base: Mapping[str, Any]
) -> Iterator[_ConfigSource]:
    source = _ConfigSource(json.dumps(dict(base)), "defaults", 0, partial(_fixed_location, "defaults"))
    source.resolve(kind)
    yield source
    if path is not None:
        source = _read_config_file(path)
        foreign_keys = [key for key in source.value if key in FOREIGN_SETTING_NAMES and key not in kind.model_fields]
        if "use" not in source.value and len(foreign_keys) >= MIN_FOREIGN_SETTINGS:
            what = "this is a config of another tool"
            raise UserError(
                what,
                where=str(path),
                fix=t("Write it with our settings: preftune convert {path} --output ours.yaml", path),
            )
        source.resolve(kind)
        yield source
    given: dict[str, str] = {}
    for number, word in enumerate(_format_overrides(overrides) if isinstance(overrides, Mapping) else overrides):
        name, equals, text = word.partition("=")
        where = t("override '{word}'", word)
        if name.startswith("--"):
            name = name.removeprefix("--").replace("-", "_")
            if not equals:  # a bare flag
                equals = "="
                text = "true"
        if not equals or not name or not all(name.split(".")):
            raise UserError(
                "not a setting", where=where, fix="Write key=value, for instance lr=1e-5 or data.limit=100."
            )
        if isinstance(overrides, Mapping):
            source = _PlainDataSource(overrides[name])
        else:
            source = _ConfigSource(text, where, 2 + number, partial(_fixed_location, where))
        source.nest_under(tuple(name.split(".")), SettingPlace(where, where, (2 + number, 0, 0)))
        setting = (compat.RENAMED_SETTINGS | source.resolve(kind)).get(name, name)
        if setting in given:
            raise UserError(t("`{name}` is given twice, first as '{given}'", setting, given[setting]), where=where)
        given[setting] = word
        yield source


def _format_overrides(settings: Mapping[str, Any]) -> Iterator[str]:
    """Format settings from the Python API as `key=value`, so that error messages can quote them."""
    for name, value in settings.items():
        try:
            yield f"{name}={json.dumps(value)}"
        except TypeError:
            fix = "Give text, numbers, lists or dicts; a model by its name."
            raise UserError(t("`{name}` cannot be a {kind}", name, type(value).__name__), fix=fix) from None


def _find_unknown_keys(kind: type[BaseModel], values: Any, outer: Key = ()) -> Iterator[tuple[dict[str, Any], Key]]:
    """Yield each setting that the config class lacks, as the dict that contains it and its full key."""
    if not isinstance(values, dict):
        return
    for name, value in values.items():
        section = get_section_class(kind, name)
        if name not in kind.model_fields:
            yield values, (*outer, name)
        elif section is not None:
            yield from _find_unknown_keys(section, value, (*outer, name))


def _read_config_file(path: Path) -> _ConfigSource:
    if not path.exists():
        siblings = {other.stem: other for other in path.parent.glob("*.y*ml")}
        near = find_closest(path.stem, siblings)
        fix = ""
        if near:
            fix = t("Did you mean {near}?", siblings[near])
        elif path.parent == Path("recipes") and not siblings:
            fix = "`preftune recipes` writes the recipes."
        raise UserError("there is no such file", where=str(path), fix=fix)
    source = _ConfigSource(read_text(path), str(path), 1, lambda line, column: f"{path}:{line}:{column}")
    if source.value is None:
        source.value = {}
    if not isinstance(source.value, dict):
        raise UserError(
            t("a config is a mapping of `key: value` lines, not {given}", describe_value(source.value)),
            where=f"{path}:1:1",
        )
    return source


def _merge_values(old: dict[str, Any], new: Mapping[str, Any], places: dict[Key, SettingPlace], key: Key) -> None:
    """Merge `new` into `old` recursively, and forget the locations of the values that are replaced."""
    for name, value in new.items():
        child_key = (*key, name)
        if isinstance(value, dict) and isinstance(old.get(name), dict):
            _merge_values(old[name], value, places, child_key)
            continue
        old[name] = value
        for stale in [other for other in places if other[: len(child_key)] == child_key]:
            del places[stale]


def _get_nested(values: Any, key: Key) -> Any:
    for name in key:
        if not isinstance(values, dict):
            return None
        values = values.get(name)
    return values


def _fixed_location(where: str, line: int, column: int) -> str:
    return where


def _yaml_tag(node: Node) -> str:
    return str(node.tag).removeprefix("tag:yaml.org,2002:")


def _yaml_hint(problem: str | None) -> str:
    problem = problem or ""
    if "\\t" in problem:
        return "Indent with spaces, not tabs."
    if "another document" in problem:
        return "A config is one document: remove the `---`."
    if "cannot start any token" in problem or "mapping values are not allowed" in problem:
        return "Put text that holds such characters in quotes."
    return ""
