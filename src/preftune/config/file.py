"""Strict config files: YAML and `key=value` overrides become a frozen pydantic model, or one line that names the place and the right key.

A file holds JSON's types only (mappings, lists, text, numbers, true/false, null): no tags, no dates, no code. Types are strict: the text
"16" is not a number and 1.0 is not a whole number. An override changes only the keys it names.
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

from preftune.config import earlier
from preftune.config.explain import Key, SettingPlace, dotted, explain, given_words
from preftune.config.foreign import NAMES
from preftune.config.missing import missing_files, no_folder
from preftune.config.schema import as_yaml, closest, counterpart, keys_of, section_of
from preftune.errors import UserError, UserErrors
from preftune.language import t
from preftune.text import read_text

FOREIGN = 3
"""A file with so many settings of other tools is one of theirs."""
Model = TypeVar("Model", bound=BaseModel)


class Section(BaseModel):
    """Base of every section of a config: frozen, finite numbers, unknown keys refused.

    Where `shorthand` names a field, a section may be written as that field's value alone (`data: train.jsonl`).
    """

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False, validate_default=True, defer_build=True)
    shorthand: ClassVar[str | None] = None
    unused: ClassVar[frozenset[str]] = frozenset()
    """Keys of a base class that have no effect in this one: they are not shown, and a config that sets one is refused."""

    @model_validator(mode="after")
    def _refuse_unused(self) -> Self:
        for name in type(self).unused:
            refuse(self.changed(name), name, t("`{name}` has no effect for this method", name))
        return self

    def changed(self, name: str) -> bool:
        """Whether the section has a key of this name whose value is not the default."""
        fields = type(self).model_fields
        return name in fields and getattr(self, name) != fields[name].default


def with_defaults(kind: type[Model], defaults: Mapping[str, Any], **fields: Any) -> type[Model]:
    """A subclass of the config class `kind` with other defaults, and with `fields` (see pydantic.create_model) in place of its own.

    The defaults of a section are a mapping. They belong to the section's class: a config that sets one key of the section keeps the others.
    Raises TypeError for a default of an unknown key.
    """
    unknown = sorted(set(defaults) - set(kind.model_fields))
    if unknown:
        raise TypeError(f"defaults for no key of {kind.__name__}: {', '.join(unknown)}")
    for name, value in defaults.items():
        general, section = kind.model_fields[name], section_of(kind, name)
        if section is None:
            fields[name] = (general.rebuild_annotation(), Field(value, description=general.description))
        else:
            own = with_defaults(section, value)
            fields[name] = (own, Field(own(), description=general.description))
    return create_model(kind.__name__, __base__=kind, __module__=kind.__module__, __doc__=kind.__doc__, **fields)


def refuse(wrong: object, key: str, message: str) -> None:
    """For validators: refuse the config if something is `wrong`. The `message` points at the dotted `key`."""
    if wrong:
        raise PydanticCustomError("config", "{message}", {"message": message, "key": key})


class _Source:
    """One source of settings (a file, or one override) as plain data, and the place of every key in it."""

    def __init__(self, text: str, name: str, number: int, locate: Callable[[int, int], str]) -> None:
        self.name, self.number, self.locate = name, number, locate
        self.places: dict[Key, SettingPlace] = {}
        yaml = YAML(typ="safe", pure=True)
        self._construct = yaml.constructor.construct_object
        try:
            node = yaml.compose(text)
            self.value: Any = None if node is None else self._plain(node, (), ())
        except MarkedYAMLError as error:
            where = self._at(error.problem_mark) if error.problem_mark else name
            what = t("not valid YAML: {problem}", error.problem or error.context)
            raise UserError(what, where=where, fix=_yaml_hint(error.problem)) from None
        except YAMLError as error:
            raise UserError(t("not valid YAML: {error}", str(error).splitlines()[0]), where=name) from None
        except RecursionError:
            raise UserError("not a config: nested too deeply", where=name) from None

    def _at(self, mark: Any) -> str:
        return self.locate(mark.line + 1, mark.column + 1)

    def _plain(self, node: Node, key: Key, inside: tuple[Node, ...]) -> Any:
        if any(node is outer for outer in inside):
            raise UserError("an alias refers to the part that holds it", where=self._at(node.start_mark))
        if isinstance(node, MappingNode) and _tag(node) == "map":
            return self._mapping(node, key, (*inside, node))
        if isinstance(node, SequenceNode) and _tag(node) == "seq":
            return [self._item(item, (*key, i), (*inside, node)) for i, item in enumerate(node.value)]
        return self._scalar(node)

    def _mapping(self, node: MappingNode, key: Key, inside: tuple[Node, ...]) -> dict[str, Any]:
        result: dict[str, Any] = {}
        for name, value in node.value:
            if not isinstance(name, ScalarNode):
                raise UserError("a key must be a word", where=self._at(name.start_mark))
            here = (*key, name.value)
            if name.value in result:
                what = t("`{name}` is given twice, first at {place}", dotted(here), self.places[here].key)
                raise UserError(what, where=self._at(name.start_mark))
            empty = isinstance(value, ScalarNode) and not value.value and value.style is None
            self._remember(here, name, name if empty else value)
            result[name.value] = self._plain(value, here, inside)
        return result

    def _item(self, node: Node, key: Key, inside: tuple[Node, ...]) -> Any:
        self._remember(key, node, node)
        return self._plain(node, key, inside)

    def _remember(self, key: Key, name: Node, value: Node) -> None:
        order = (self.number, name.start_mark.line, name.start_mark.column)
        self.places[key] = SettingPlace(self._at(name.start_mark), self._at(value.start_mark), order)

    def _scalar(self, node: Node) -> Any:
        kind = _tag(node)
        if not isinstance(node, ScalarNode) or kind not in (
            "str",
            "timestamp",
            "value",
            "null",
            "bool",
            "int",
            "float",
        ):
            what = t("the tag {tag} is not allowed in a config", node.tag)
            raise UserError(what, where=self._at(node.start_mark), fix="Write the plain value.")
        if kind in ("str", "timestamp", "value"):
            return node.value
        try:
            return self._construct(node)
        except (ValueError, KeyError):
            raise UserError(
                t("{value!r} cannot be read as {kind}", node.value[:40], kind), where=self._at(node.start_mark)
            ) from None

    def under(self, key: Key, place: SettingPlace) -> None:
        """Move everything under `key`: what `a.b=value` means."""
        for name in reversed(key):
            self.value = {name: self.value}
        self.places = {(*key, *inner): place for inner in self.places}
        self.places |= {key[: i + 1]: place for i in range(len(key))}

    def resolve(self, kind: type[BaseModel]) -> dict[str, str]:
        """Write all settings as today's config has them: those of earlier releases, short forms, and other tools' that mean the same.

        Returns what the latter are called here.
        """
        for old, new in earlier.rename(self.value, keys_of(kind)).items():
            self.places |= {
                (*new, *key[len(old) :]): place for key, place in self.places.items() if key[: len(old)] == old
            }
        self.expand(kind)
        renamed: dict[str, str] = {}
        for section, key in list(_unknown(kind, self.value)):
            answer, name = counterpart(kind, key), str(key[-1])
            if answer and (ours := answer.ours(section[name])):
                renamed[dotted(key)] = answer.key
                del section[name]
                self._add(
                    kind,
                    ours,
                    next((self.places[key[:n]] for n in range(len(key), 0, -1) if key[:n] in self.places), None),
                )
        return renamed

    def _add(self, kind: type[BaseModel], settings: Mapping[str, Any], place: SettingPlace | None) -> None:
        """Add settings that stand at `place` under another name. One that is there already is refused, unless it is only implied."""
        for number, (name, value) in enumerate(settings.items()):
            added = _Data(value)
            added.under(tuple(name.split(".")), place or SettingPlace("", "", (0, 0, 0)))
            added.expand(kind)
            if twice := next(
                (key for key in added.places if key in self.places and not isinstance(_at(self.value, key), dict)), None
            ):
                if number:
                    continue
                what = t("`{name}` is given twice, first at {place}", dotted(twice), self.places[twice].key)
                raise UserError(what, where=place.key if place else "")
            _merge(self.value, added.value, self.places, ())
            self.places |= added.places

    def expand(self, kind: type[BaseModel], key: Key = ()) -> None:
        """Write every section that is given in its short form out in full."""
        holder = self.value
        for name in key:
            holder = holder[name]
        for name, value in list(holder.items()) if isinstance(holder, dict) else []:
            section, here = section_of(kind, name), (*key, name)
            short = getattr(section, "shorthand", None)
            if (
                section is not None and short is None and isinstance(value, bool)
            ):  # `lora=true`: a section with its defaults, and false for none
                holder[name] = {} if value else None
            elif section is not None and short and isinstance(value, str | list):
                holder[name] = {short: value}
                moved = {old: place for old, place in self.places.items() if old[: len(here)] == here}
                self.places |= {(*here, short, *old[len(here) :]): place for old, place in moved.items()}
            elif section is not None:
                self.expand(section, here)


class _Data(_Source):
    """A setting that is plain data already. What is wrong in it is at the place of the whole."""

    def __init__(self, value: Any) -> None:
        self.value, self.places = deepcopy(value), {}


Overrides = Sequence[str] | Mapping[str, Any]
"""Settings of the command line, `key=value` or `--key=value`, or of Python."""


def load(
    kind: type[Model],
    path: Path | None,
    overrides: Overrides = (),
    *,
    base: Mapping[str, Any] | None = None,
    files: bool = False,
) -> Model:
    """The config `kind` from `base`, over it the YAML file `path`, over it the overrides.

    With `files`, those that the config names must exist. Raises UserError with all mistakes, each with `file:line:column` or the override,
    what was expected, and the right key.
    """
    values: dict[str, Any] = {}
    places: dict[Key, SettingPlace] = {}
    for source in _sources(kind, path, overrides, base or {}):
        _merge(values, source.value, places, ())
        places |= source.places
    mistakes = [*missing_files(values, places), *no_folder(values.get("output"), places)] if files else []
    try:
        config = kind.model_validate_json(json.dumps(values), strict=True)
    except ValidationError as error:
        mistakes = explain(kind, error, places, str(path or "")) + mistakes
    if mistakes:
        raise UserErrors(mistakes) if len(mistakes) > 1 else mistakes[0]
    return config


def peek(path: Path, key: str) -> Any:
    """The value of one top-level key of a YAML file, or None: for a caller that needs it to know which config to load."""
    return _file(path).value.get(key)


def to_yaml(model: BaseModel) -> str:
    """The resolved config as YAML that `load` reads back to an equal model."""
    return "".join(f"{line}\n" for line in _lines(_used(model, model.model_dump(mode="json")), ""))


def _used(model: BaseModel, values: dict[str, Any]) -> dict[str, Any]:
    """The values without those of unused keys."""
    unused = getattr(type(model), "unused", ())
    inner = lambda name, value: (
        _used(section, value) if isinstance(section := getattr(model, name, None), BaseModel) else value
    )
    return {name: inner(name, value) for name, value in values.items() if name not in unused}


def json_schema(kind: type[BaseModel]) -> dict[str, Any]:
    """JSON Schema of a config, for editors."""
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **kind.model_json_schema()}


def _lines(values: Mapping[str, Any], indent: str) -> Iterator[str]:
    for name, value in values.items():
        if isinstance(value, dict) and value:
            yield f"{indent}{name}:"
            yield from _lines(value, indent + "  ")
        else:
            yield f"{indent}{name}: {as_yaml(value)}"


def _sources(
    kind: type[BaseModel], path: Path | None, overrides: Overrides, base: Mapping[str, Any]
) -> Iterator[_Source]:
    source = _Source(json.dumps(dict(base)), "defaults", 0, partial(_always, "defaults"))
    source.resolve(kind)
    yield source
    if path is not None:
        source = _file(path)
        if (
            "use" not in source.value
            and len([key for key in source.value if key in NAMES and key not in kind.model_fields]) >= FOREIGN
        ):
            what = "this is a config of another tool"
            raise UserError(
                what,
                where=str(path),
                fix=t("Write it with our settings: preftune convert {path} --output ours.yaml", path),
            )
        source.resolve(kind)
        yield source
    given: dict[str, str] = {}
    for number, word in enumerate(_words(overrides) if isinstance(overrides, Mapping) else overrides):
        name, equals, text = word.partition("=")
        where = t("override '{word}'", word)
        if name.startswith("--"):
            name, equals, text = name.removeprefix("--").replace("-", "_"), "=", text if equals else "true"
        if not equals or not name or not all(name.split(".")):
            raise UserError(
                "not a setting", where=where, fix="Write key=value, for instance lr=1e-5 or data.limit=100."
            )
        source = (
            _Data(overrides[name])
            if isinstance(overrides, Mapping)
            else _Source(text, where, 2 + number, partial(_always, where))
        )
        source.under(tuple(name.split(".")), SettingPlace(where, where, (2 + number, 0, 0)))
        setting = (earlier.SETTINGS | source.resolve(kind)).get(name, name)
        if setting in given:
            raise UserError(t("`{name}` is given twice, first as '{given}'", setting, given[setting]), where=where)
        given[setting] = word
        yield source


def _words(settings: Mapping[str, Any]) -> Iterator[str]:
    """Settings of Python as on the command line, for messages that point at them."""
    for name, value in settings.items():
        try:
            yield f"{name}={json.dumps(value)}"
        except TypeError:
            fix = "Give text, numbers, lists or dicts; a model by its name."
            raise UserError(t("`{name}` cannot be a {kind}", name, type(value).__name__), fix=fix) from None


def _unknown(kind: type[BaseModel], values: Any, outer: Key = ()) -> Iterator[tuple[dict[str, Any], Key]]:
    """Settings that the config does not have: their section's values, and their keys."""
    for name, value in values.items() if isinstance(values, dict) else ():
        section = section_of(kind, name)
        if name not in kind.model_fields:
            yield values, (*outer, name)
        elif section is not None:
            yield from _unknown(section, value, (*outer, name))


def _file(path: Path) -> _Source:
    if not path.exists():
        beside = {other.stem: other for other in path.parent.glob("*.y*ml")}
        near = closest(path.stem, beside)
        written = "`preftune recipes` writes the recipes." if path.parent == Path("recipes") and not beside else ""
        raise UserError(
            "there is no such file", where=str(path), fix=t("Did you mean {near}?", beside[near]) if near else written
        )
    source = _Source(read_text(path), str(path), 1, lambda line, column: f"{path}:{line}:{column}")
    if source.value is None:
        source.value = {}
    if not isinstance(source.value, dict):
        raise UserError(
            t("a config is a mapping of `key: value` lines, not {given}", given_words(source.value)),
            where=f"{path}:1:1",
        )
    return source


def _merge(old: dict[str, Any], new: Mapping[str, Any], places: dict[Key, SettingPlace], key: Key) -> None:
    for name, value in new.items():
        here = (*key, name)
        if isinstance(value, dict) and isinstance(old.get(name), dict):
            _merge(old[name], value, places, here)
            continue
        old[name] = value
        for stale in [k for k in places if k[: len(here)] == here]:
            del places[stale]


def _at(values: Any, key: Key) -> Any:
    for name in key:
        values = values.get(name) if isinstance(values, dict) else None
    return values


def _always(where: str, line: int, column: int) -> str:
    return where


def _tag(node: Node) -> str:
    return str(node.tag).removeprefix("tag:yaml.org,2002:")


def _yaml_hint(trouble: str | None) -> str:
    trouble = trouble or ""
    if "\\t" in trouble:
        return "Indent with spaces, not tabs."
    if "another document" in trouble:
        return "A config is one document: remove the `---`."
    if "cannot start any token" in trouble or "mapping values are not allowed" in trouble:
        return "Put text that holds such characters in quotes."
    return ""
