"""The converted config under construction. Each source setting ends up in exactly one of `carried`, `same`, `left`."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeAlias

from preftune.config.foreign import FOREIGN_SETTING_NAMES, ForeignSetting, translate_setting
from preftune.config.schema import find_equivalent_setting, format_yaml_value, iter_settings
from preftune.convert.old import CUSTOM_CODE_FILE, DISABLED_VALUES, RuntimeValue, SourceConfig, load_tools
from preftune.data.formats.files import is_data_name
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import find_method

_ON_BY_DEFAULT = ("shuffle", "shuffle_dataset", "apply_chat_template", "use_chat_template", "do_sample")
"""Settings that are on by default, so that turning them off has an effect."""


def add_hub_prefix(word: str, hub: str) -> str:
    """Prefix a Hub id with `hub`, and return a local path unchanged."""
    looks_like_id = re.fullmatch(r"[\w.-]+/[\w.-]+(:[\w./-]+)?", word)
    if looks_like_id and not Path(word).exists() and not is_data_name(word):
        return hub + word
    return word


class ConfigDraft:
    """The config being built, with access to the source settings by our names: `draft("lr")`.

    The settings that a rule reads are recorded as the sources of the value that it sets.
    """

    def __init__(self, old: SourceConfig) -> None:
        self.old = old
        self.method = ""
        self.steps = 1
        """Number of our steps per step of the source tool. In some tools a step is a whole rollout."""
        self.values: dict[str, Any] = {}
        self.comments: dict[str, str] = {}
        self.sources: dict[str, list[str]] = {}
        """Maps our key to the source settings that its value comes from."""
        self.left: dict[str, str] = {}
        """Maps each source setting that is left out to the reason."""
        self.same: set[str] = set()
        """Source settings that have no effect in either tool."""
        tool = load_tools()[old.tool]
        priority = {name: index for index, name in enumerate(tool.names)}
        by_priority = sorted(old.settings, key=lambda name: priority.get(name, -1))
        self._names = {setting: tool.name(setting) for setting in by_priority}
        """Maps source settings to their canonical names in `config/foreign.py`, the most specific first."""
        self._given: dict[str, dict[str, Any]] = {}
        """Source settings and their values, indexed by canonical name and by our equivalent key."""
        for setting, name in self._names.items():
            self._given.setdefault(name, {})[setting] = old.settings[setting]
        self._defaults = dict(tool.defaults)
        self._pending_sources: list[str] = []
        self._read_settings: list[str] = []
        """The source settings that the current rule has looked at, for its error message."""
        self._skipped_keys: set[str] = set()
        swift_default = old.tool == "ms-swift" and not self.peek("use_hf")
        self.hub = "modelscope:" if self.peek("use_modelscope") or swift_default else ""
        """Prefix for model and dataset ids. ms-swift uses ModelScope by default."""
        self.same.update(self.source_names("use_hf", "use_modelscope"))

    def choose(self, method: str) -> None:
        """Select the method, and index the source settings and defaults by that method's keys as well."""
        self.method = method
        self.kind = find_method(method).config
        self.rows = {row.key: row for row in iter_settings(self.kind)}
        jobs = load_tools()[self.old.tool].jobs
        tuner = "full" if self.peek("tuner_type") == "full" else ""
        defaults = {**self._defaults, **jobs.get(method, {}), **jobs.get(tuner, {})}
        self._defaults = {}
        for name, default in defaults.items():
            self._defaults |= self._translate(name, default)
        for setting, name in self._names.items():
            translated = self._translate(name, self.old.settings[setting])
            for key, value in translated.items():
                self._given.setdefault(key, {})[setting] = value
            if len(translated) == 1 and self.old.settings[setting] not in DISABLED_VALUES:
                entry = self._look_up(name)
                if entry:
                    self._defaults.pop(entry.key, None)  # the source overrides the default with an unsupported value

    def _look_up(self, name: str) -> ForeignSetting | None:
        """Return the entry for a canonical name in the table of other tools' settings.

        A dotted name must match as a whole to get a key: verl's `critic.optim.weight_decay` is not the policy's.
        """
        if "." in name and name in self.rows:
            return ForeignSetting(name, same=True)
        if "." in name and name in FOREIGN_SETTING_NAMES:
            return translate_setting(name, self.rows)
        entry = find_equivalent_setting(self.kind, [name.rpartition(".")[2]])
        if "." in name and entry and entry.key:
            return None
        return entry

    def _translate(self, name: str, value: Any) -> dict[str, Any]:
        """Return the value under its canonical name, and under our key if it has an equivalent."""
        entry = self._look_up(name)
        if not entry:
            return {name: value}
        return {name: value, **entry.to_our_settings(value)}

    # ------------------------------------------------------------ reading

    def __call__(self, *names: str) -> Any:
        """Return the source's value for our key or a canonical name, and record it as a source of the next `set`.

        Falls back to the tool's default. Returns None for a value that is only known at run time.
        """
        settings, value = self._find(names)
        self._pending_sources += settings
        return value

    def peek(self, *names: str) -> Any:
        """Return a value without recording it as a source, for settings that only affect how another one is read."""
        return self._find(names)[1]

    def _find(self, names: Sequence[str]) -> tuple[list[str], Any]:
        for name in names:
            for setting, value in self._given.get(name, {}).items():
                if isinstance(value, RuntimeValue):
                    return [], None
                if value not in (None, "") and setting not in self.left:
                    self._read_settings.append(setting)
                    return [setting], value
        return [], next((self._defaults[name] for name in names if name in self._defaults), None)

    def number(self, *names: str) -> Any:
        """Read a setting like `__call__`, but return None unless it is a number."""
        value = self(*names)
        if isinstance(value, int | float) and not isinstance(value, bool):
            return value
        return None

    def strings(self, *names: str) -> list[str]:
        """Read a setting like `__call__`, as a list of strings. It may be one value, comma-separated, or a list."""
        value = self(*names)
        if value is None:
            return []
        if isinstance(value, str):
            value = value.split(",")
        elif not isinstance(value, list):
            value = [value]
        for item in value:
            if isinstance(item, RuntimeValue):
                self.leave(item.reason, *names)
        return [str(item).strip(" ,") for item in value if not isinstance(item, RuntimeValue)]

    def source_names(self, *names: str) -> list[str]:
        """Return the names under which these settings appear in the source."""
        return [setting for name in names for setting in self._given.get(name, {})]

    def has(self, *names: str) -> bool:
        """Return whether the source explicitly sets one of these to something other than off."""
        return any(self.old.settings[setting] not in DISABLED_VALUES for setting in self.source_names(*names))

    # ------------------------------------------------------------ writing

    def fill(self, rules: Mapping[str, ConversionRule]) -> None:
        """Set each of our keys by its rule, or else by the name table, then classify the unused source settings."""
        for key in dict.fromkeys((*rules, *self.rows)):
            if key not in self.rows or key in self._skipped_keys:
                continue
            if any(_is_within(key, done) for done in self.values):
                continue
            self._pending_sources = []
            result = self._apply_rule(key, rules[key]) if key in rules else self.convert_by_name(key)
            if isinstance(result, tuple):
                self.set(key, *result)
            else:
                self.set(key, result)
        for setting in self._names.keys() - self.carried.keys() - self.same - self.left.keys():
            self._classify_unused(setting, self.old.settings[setting])

    def _apply_rule(self, key: str, rule: ConversionRule) -> Any:
        """Run a rule. Rules compute with whatever the source gave, so a value of the wrong kind is a UserError."""
        self._read_settings = []
        try:
            return rule(self)
        except (TypeError, ValueError, ArithmeticError, IndexError) as error:
            if not self._read_settings:
                raise
            given = ", ".join(f"{name}={self.old.settings[name]}" for name in dict.fromkeys(self._read_settings))
            what = t("`{key}` cannot be computed from {given}", key, given)
            raise UserError(what, where=self.old.name, fix="Correct the value, or leave it out.") from error

    def convert_by_name(self, key: str) -> Any:
        """Return the value and comment for our key from the name table alone, or None if the key is a section."""
        if self.rows[key].section:
            return None
        comment = ""
        if not self.source_names(key) and key.startswith(("method.", "rollout.")):
            comment = t("the default of {tool}", self.old.name)
        return self(key), comment

    def claim(self, *names: str) -> None:
        """Record these settings as sources of the next `set`, whatever their values."""
        self._pending_sources += self.source_names(*names)

    def set(self, key: str, value: Any, comment: str = "") -> None:
        """Set one of our keys, if the method has it. Its sources are the settings read since the last call."""
        row = self.rows.get(key)
        sources = self._pending_sources
        self._pending_sources = []
        if value is None or row is None:
            self.same.update(setting for setting in sources if self.old.settings[setting] in DISABLED_VALUES)
            return
        if isinstance(value, float) and value.is_integer() and "whole number" in row.holds:
            value = int(value)
        elif isinstance(value, int) and not isinstance(value, bool) and re.match("number", row.holds):
            value = float(value)
        elif value in (0, 1) and row.holds == "true or false":
            value = bool(value)
        self.values[key] = value
        self.sources[key] = sources
        if comment or f"{CUSTOM_CODE_FILE}:" in str(value):
            self.comments[key] = comment or t("put your functions into {file}", CUSTOM_CODE_FILE)

    def leave(self, reason: str, *names: str) -> None:
        """Leave source settings out, with a reason. They then count as unset, and `fill` skips keys of these names."""
        self._skipped_keys.update(names)
        for setting in self.source_names(*names):
            if self.old.settings[setting] in DISABLED_VALUES:
                self.same.add(setting)
            else:
                self.left.setdefault(setting, reason)

    def drop(self, key: str, reason: str) -> None:
        """Remove one of our keys, and report its sources as left out."""
        del self.values[key]
        self.left |= dict.fromkeys(self.sources.pop(key, []), reason)

    def _classify_unused(self, setting: str, value: Any) -> None:
        """Decide how to report a source setting that no rule has read."""
        name = self._names[setting]
        entry = self._look_up(name)
        key = note = existing_key = ""
        if entry:
            key = entry.key
            note = entry.note
            if entry.to_our_settings(value):
                existing_key = next((other for other in self.values if _is_within(other, key)), "")
        is_off = value is False or value in ("none", "no") or (value == 0 and entry and not key)
        if isinstance(value, RuntimeValue):
            self.left[setting] = value.reason
        elif value in (None, "", [], {}) or (is_off and name.rpartition(".")[2] not in _ON_BY_DEFAULT):
            self.same.add(setting)
        elif (
            existing_key
            and entry
            and format_yaml_value(self.values[existing_key]) == format_yaml_value(entry.to_our_settings(value)[key])
        ):
            self.sources[existing_key].append(setting)
        elif existing_key:
            sources = ", ".join(self.sources[existing_key]) or t("elsewhere")
            self.left[setting] = t("`{taken}` comes from {sources}", existing_key, sources)
        elif key:
            self.left[setting] = t("here it is `{key}`. {note}", key, t(note))
        else:
            self.left[setting] = note or "there is no such setting"

    @property
    def carried(self) -> dict[str, str]:
        """Maps each converted source setting to the key that has its value."""
        carried = {}
        for key, names in self.sources.items():
            for name in names:
                if name not in self.left:
                    carried[name] = key
        return carried


ConversionRule: TypeAlias = Callable[[ConfigDraft], Any]
"""Computes one of our values, or a (value, comment) pair, from the source settings. None if they do not set it."""


def _is_within(key: str, section: str) -> bool:
    """Return whether the dotted `key` is `section` itself or inside it."""
    return f"{key}.".startswith(f"{section}.")
