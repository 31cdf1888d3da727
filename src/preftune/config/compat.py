"""Backward compatibility for settings. Legacy names keep working; help and schemas show only the current ones.

Add an entry here when you rename a setting, a value or an environment variable. Also add one for a new setting whose
default changes behaviour, because runs that started earlier have no value for it. Does not import torch.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from typing import Any

from pydantic import BaseModel

from preftune.config.schema import get_named_sections_class, get_section_class

Key = tuple[str, ...]

RENAMED_SETTINGS = {
    "method.old_logp": "method.old_logprobs",
    "method.weigh": "method.loss_average",
    "rollout.ahead": "rollout.asynchronous",
    "rollout.vllm.url": "rollout.vllm.urls",
}
"""Legacy setting names, mapped to the current ones."""

RENAMED_VALUES: dict[str, dict[Any, Any]] = {
    "alarms.action": {"tell": "warn"},
    "rollout.asynchronous": {1: True, 0: False},
    "rollout.vllm.urls": {None: []},
}
"""For each setting (by its current name), legacy values mapped to the current ones."""

LEGACY_ENV_VARIABLES = {"PREFTUNE_CPU": "PREFTUNE_KERNELS"}
"""Environment variables, mapped to their legacy names."""

LEGACY_VALUES: dict[str, dict[str, Any]] = {
    "RunConfig": {
        "added_tokens": "escape",
        "eval_limit": None,
        "response_format": "verbatim",
        "router_aux_loss_coef": 0.0,
    },
    "OnlineConfig": {"skip_zero_gradients": False, "metric_sample": 1.0},
    "LoraConfig": {"trainable_tokens": [], "combine": False},
    "AlarmConfig": {"refusals": None, "degeneration": None},
    "DataConfig": {"template": "none"},
    "EndpointConfig": {"lowest": -1e300, "highest": 1e300},
}
"""By config class: the values that reproduce the behaviour from before a setting existed, where the default differs."""

SUPERSEDED_DEFAULTS: dict[str, dict[str, Any]] = {"VllmConfig": {"parallel": 64, "weights": "folder"}}
"""By config class: former defaults of settings that do not affect results. Runs that recorded them get the new ones."""

CORRECTED_RULES = ("final_answer", "passes_tests")
"""Built-in rewards that gave wrong scores until release 50e7ebfc. A run that began then is warned when it resumes."""


def migrate_legacy_settings(values: Mapping[str, Any], known: Collection[str]) -> dict[Key, Key]:
    """Replace legacy names and values with the current ones, in place, and return which keys moved where.

    `known` holds the current keys. A setting given under both names keeps both, so that the legacy one is rejected as
    unknown.
    """
    moved: dict[Key, Key] = {}
    for old, new in RENAMED_SETTINGS.items():
        *parents, old_name = old.split(".")
        *new_parents, new_name = new.split(".")
        section = _get_section(values, parents)
        if section is None or old_name not in section or new not in known or new_name in section:
            continue
        assert parents == new_parents, "a setting that moves to another section needs more than a line in this table"
        section[new_name] = section.pop(old_name)
        moved[(*parents, old_name)] = (*parents, new_name)
    for key, replacements in RENAMED_VALUES.items():
        *parents, name = key.split(".")
        section = _get_section(values, parents)
        if section is None or name not in section:
            continue
        value = section[name]
        if isinstance(value, str | int | None) and value in replacements:
            section[name] = replacements[value]
    return moved


def fill_legacy_defaults(kind: type[BaseModel], recorded: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's recorded config, with `LEGACY_VALUES` for the settings that did not exist when it started."""
    config: dict[str, Any] = {}
    for base in kind.__mro__:
        config |= LEGACY_VALUES.get(base.__name__, {})
    defaults = SUPERSEDED_DEFAULTS.get(kind.__name__, {})
    for name, value in recorded.items():
        if name in defaults and value == defaults[name]:
            continue
        section = get_section_class(kind, name)
        named_sections = get_named_sections_class(kind, name)
        if section is not None and isinstance(value, Mapping):
            value = fill_legacy_defaults(section, value)
        elif named_sections is not None and isinstance(value, Mapping):
            value = {part: fill_legacy_defaults(named_sections, inner) for part, inner in value.items()}
        config[name] = value
    return config


def get_env_variable(name: str) -> str | None:
    """Return the value of an environment variable, falling back to its legacy name."""
    return os.environ.get(name, os.environ.get(LEGACY_ENV_VARIABLES.get(name, name)))


def _get_section(values: Any, key: Collection[str]) -> dict[str, Any] | None:
    for name in key:
        if not isinstance(values, dict):
            return None
        values = values.get(name)
    return values if isinstance(values, dict) else None
