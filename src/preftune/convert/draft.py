"""The new config while it is made. Each setting of the old one ends in exactly one of three places: `carried`, `same` or `left`."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from preftune.config.foreign import NAMES, ForeignSetting, translate
from preftune.config.schema import as_yaml, counterpart, keys
from preftune.convert.old import OFF, OWN_FILE, Computed, Old, tools
from preftune.data.formats.files import is_data_name
from preftune.language import t
from preftune.methods import find

_CHANGES_IF_OFF = ("shuffle", "shuffle_dataset", "apply_chat_template", "use_chat_template", "do_sample")
"""Settings that are on if nobody says otherwise."""
Rule: TypeAlias = "Callable[[Draft], Any]"
"""From the old settings to the value of one of ours, or to the value and a comment. None if they do not say."""


def named(word: str, hub: str) -> str:
    """A name with its hub; a path as it is."""
    on_a_hub = re.fullmatch(r"[\w.-]+/[\w.-]+(:[\w./-]+)?", word) and not Path(word).exists() and not is_data_name(word)
    return hub + word if on_a_hub else word


class Draft:
    """Our config, and the old settings by our names: `draft("lr")`. What a rule has asked for is where its value comes from."""

    def __init__(self, old: Old) -> None:
        self.old, self.method, self.steps = old, "", 1
        """`steps`: our steps in one of the old tool. For some, a step is a whole rollout."""
        self.values: dict[str, Any] = {}
        self.comments: dict[str, str] = {}
        self.sources: dict[str, list[str]] = {}
        """Our key: the old settings that its value comes from."""
        self.left: dict[str, str] = {}
        """Old settings that are not in the new config: the reason."""
        self.same: set[str] = set()
        """Old settings that change nothing, there or here."""
        tool = tools()[old.tool]
        order = {name: place for place, name in enumerate(tool.names)}
        self._names = {own: tool.name(own) for own in sorted(old.settings, key=lambda name: order.get(name, -1))}
        """The old tool's own names: those in the table, `config/foreign.py`. The most exact names come first."""
        self._given: dict[str, dict[str, Any]] = {}
        """By the table's name, and by our key if that means the same: the old tool's own names, each with its value."""
        for own, name in self._names.items():
            self._given.setdefault(name, {})[own] = old.settings[own]
        self._defaults = dict(tool.defaults)
        self._asked: list[str] = []
        self._closed: set[str] = set()
        swift = old.tool == "ms-swift" and not self.peek("use_hf")
        self.hub = "modelscope:" if self.peek("use_modelscope") or swift else ""
        """What stands before the names of models and data: ms-swift looks on ModelScope unless it is told otherwise."""
        self.same.update(self.written("use_hf", "use_modelscope"))

    def choose(self, method: str) -> None:
        """From here on the draft knows the method's keys, and the old settings by these too."""
        self.method, self.kind = method, find(method).config
        self.rows = {row.key: row for row in keys(self.kind)}
        jobs = tools()[self.old.tool].jobs
        defaults = {
            **self._defaults,
            **jobs.get(method, {}),
            **jobs.get("full" if self.peek("tuner_type") == "full" else "", {}),
        }
        self._defaults = {key: value for name in defaults for key, value in self._meaning(name, defaults[name]).items()}
        for own, name in self._names.items():
            meaning = self._meaning(name, self.old.settings[own])
            for key, value in meaning.items():
                self._given.setdefault(key, {})[own] = value
            if len(meaning) == 1 and self.old.settings[own] not in OFF and (answer := self._answer(name)):
                self._defaults.pop(answer.key, None)  # it says something else, which does not exist here

    def _answer(self, name: str) -> ForeignSetting | None:
        """What the table says. verl's `critic.optim.weight_decay` is not the policy's, so a name in a section is looked up as a whole."""
        if "." in name and (name in self.rows or name in NAMES):
            return ForeignSetting(name, same=True) if name in self.rows else translate(name, self.rows)
        answer = counterpart(self.kind, [name.rpartition(".")[2]])
        return None if "." in name and answer and answer.key else answer

    def _meaning(self, name: str, value: Any) -> dict[str, Any]:
        answer = self._answer(name)
        return {name: value, **(answer.ours(value) if answer else {})}

    # ------------------------------------------------------------ asking

    def __call__(self, *names: str) -> Any:
        """The old config's value for our key, or for a name of the table; else the tool's own value. None if only a run knows."""
        own, value = self._find(names)
        self._asked += own
        return value

    def peek(self, *names: str) -> Any:
        """The same, for a value that only decides how another one is read."""
        return self._find(names)[1]

    def _find(self, names: Sequence[str]) -> tuple[list[str], Any]:
        for own, value in ((own, value) for name in names for own, value in self._given.get(name, {}).items()):
            if isinstance(value, Computed):
                return [], None
            if value not in (None, "") and own not in self.left:
                return [own], value
        return [], next((self._defaults[name] for name in names if name in self._defaults), None)

    def number(self, *names: str) -> Any:
        """The same for a number."""
        value = self(*names)
        return value if isinstance(value, int | float) and not isinstance(value, bool) else None

    def texts(self, *names: str) -> list[str]:
        """The same for texts: one, several between commas, or a list."""
        value = self(*names)
        values = (
            value.split(",")
            if isinstance(value, str)
            else value
            if isinstance(value, list)
            else []
            if value is None
            else [value]
        )
        for item in values:
            if isinstance(item, Computed):
                self.leave(item.reason, *names)
        return [str(item).strip(" ,") for item in values if not isinstance(item, Computed)]

    def written(self, *names: str) -> list[str]:
        """What the old config calls these settings."""
        return [own for name in names for own in self._given.get(name, {})]

    def has(self, *names: str) -> bool:
        """Whether the old config itself says this, and not just that it is off."""
        return any(self.old.settings[own] not in OFF for own in self.written(*names))

    # ------------------------------------------------------------ deciding

    def fill(self, rules: Mapping[str, Rule]) -> None:
        """Set all our keys from the old settings: by a rule, or else by the table of names alone. Then say what became of the others."""
        for key in dict.fromkeys((*rules, *self.rows)):
            if (
                key in self.rows
                and key not in self._closed
                and not any(f"{key}.".startswith(f"{done}.") for done in self.values)
            ):
                self._asked = []
                found = rules[key](self) if key in rules else self.by_name(key)
                self.set(key, *(found if isinstance(found, tuple) else (found,)))
        for own in self._names.keys() - self.carried.keys() - self.same - self.left.keys():
            self._explain(own, self.old.settings[own])

    def by_name(self, key: str) -> Any:
        """Our key's value by the table of names alone."""
        by_default = not self.written(key) and key.startswith(("method.", "rollout."))
        return (
            None
            if self.rows[key].section
            else (self(key), t("the default of {tool}", self.old.name) if by_default else "")
        )

    def claim(self, *names: str) -> None:
        """Count these as asked for, whatever they say."""
        self._asked += self.written(*names)

    def set(self, key: str, value: Any, comment: str = "") -> None:
        """Set one of our keys, if the method has it, from the old settings that were asked for."""
        row, asked, self._asked = self.rows.get(key), self._asked, []
        if value is None or row is None:
            self.same.update(own for own in asked if self.old.settings[own] in OFF)
            return
        if isinstance(value, float) and value.is_integer() and "whole number" in row.holds:
            value = int(value)
        elif isinstance(value, int) and not isinstance(value, bool) and re.match("number", row.holds):
            value = float(value)
        elif value in (0, 1) and row.holds == "true or false":
            value = bool(value)
        self.values[key], self.sources[key] = value, asked
        if comment or f"{OWN_FILE}:" in str(value):
            self.comments[key] = comment or t("put your functions into {file}", OWN_FILE)

    def leave(self, reason: str, *names: str) -> None:
        """Say why old settings are not in the new config. From now on they count as not given, and our keys of these names are not set."""
        self._closed.update(names)
        for own in self.written(*names):
            if self.old.settings[own] in OFF:
                self.same.add(own)
            else:
                self.left.setdefault(own, reason)

    def drop(self, key: str, reason: str) -> None:
        """Take back one of our keys."""
        del self.values[key]
        self.left |= dict.fromkeys(self.sources.pop(key, []), reason)

    def _explain(self, own: str, value: Any) -> None:
        """Say what became of an old setting that no value comes from."""
        answer = self._answer(name := self._names[own])
        key, note = (answer.key, answer.note) if answer else ("", "")
        taken = (
            next((one for one in self.values if f"{one}.".startswith(f"{key}.")), "")
            if answer and answer.ours(value)
            else ""
        )
        is_off = value is False or value in ("none", "no") or (value == 0 and answer and not key)
        if isinstance(value, Computed):
            self.left[own] = value.reason
        elif value in (None, "", [], {}) or (is_off and name.rpartition(".")[2] not in _CHANGES_IF_OFF):
            self.same.add(own)
        elif taken and answer and as_yaml(self.values[taken]) == as_yaml(answer.ours(value)[key]):
            self.sources[taken].append(own)
        elif taken:
            self.left[own] = t(
                "`{taken}` comes from {sources}", taken, ", ".join(self.sources[taken]) or t("elsewhere")
            )
        else:
            self.left[own] = (
                t("here it is `{key}`. {note}", key, t(note)) if key else note or "there is no such setting"
            )

    @property
    def carried(self) -> dict[str, str]:
        """Old settings: our keys that have their values."""
        return {name: key for key, names in self.sources.items() for name in names if name not in self.left}
