"""The method registry. Custom methods are registered with `add`; no other code branches on a method's name."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import replace
from importlib import import_module
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

from preftune.config.choices import CUSTOM_FUNCTION_SETTINGS, is_code_reference
from preftune.config.schema import find_closest
from preftune.errors import UserError
from preftune.language import listed, t
from preftune.methods import distillation, online, preference, process, ranking, reward, rounds, supervised, unpaired
from preftune.methods.method import Method, Options
from preftune.methods.policy_gradient import PolicyGradient
from preftune.methods.record_loss import Outputs, RecordLoss
from preftune.runs.custom_code import load_custom_object

__all__ = [
    "DPO",
    "METHODS",
    "SFT",
    "Method",
    "Options",
    "Outputs",
    "PolicyGradient",
    "RecordLoss",
    "add",
    "find_method",
    "register_installed_methods",
]

_METHOD_MODULES = (supervised, reward, process, preference, unpaired, ranking, rounds, online, distillation)
_OUTER_METHOD_MODULES = ("preftune.diffusion.methods", "preftune.experiments.weak.methods")
"""Modules outside the core that define methods."""


def _collect_builtin_methods() -> dict[str, Method]:
    methods = {}
    for module in (*_METHOD_MODULES, *map(import_module, _OUTER_METHOD_MODULES)):
        for method in module.ROWS:
            methods[method.name] = method
    return methods


METHODS: dict[str, Method] = _collect_builtin_methods()
"""Built-in and registered methods, by name."""
SFT = supervised.ROWS[0]
"""The method that trains on pretraining text in an online run."""
DPO = preference.ROWS[0]
"""The default method for comparisons."""
_BUILTIN_NAMES = frozenset(METHODS)


def add(method: Method) -> None:
    """Register a custom method, so that `preftune.train` and later steps accept its name.

    Raises UserError if a built-in method has that name, and TypeError if its settings or defaults are invalid.
    """
    if method.name in _BUILTIN_NAMES:
        raise UserError(t("there is a method '{name}' already", method.name), fix="Give yours another name.")
    assert method.config  # build the config class now, so that invalid settings fail here
    METHODS[method.name] = method


def register_installed_methods(name: str | None = None) -> None:
    """Register the methods in installed packages' `preftune.methods` entry points, or only the one called `name`."""
    for point in entry_points(group="preftune.methods"):
        if point.name not in METHODS and name in (None, point.name):
            method = load_custom_object(f"{point.module}:{point.attr}", "method")
            METHODS[point.name] = _validate_and_rename(method, point.name)


_file_method_cache: dict[tuple[str, str], Method] = {}


def _load_method_from_file(spec: str) -> Method:
    """Load the method `file.py:NAME` and name it `spec`. The file is executed again only if it has changed."""
    path = Path(spec.rpartition(":")[0])
    digest = hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else ""
    key = (spec, digest)
    if key not in _file_method_cache:
        _file_method_cache[key] = _validate_and_rename(load_custom_object(spec, "method"), spec)
    return _file_method_cache[key]


def _validate_and_rename(method: Any, name: str) -> Method:
    """Return the method under this name. Raises UserError if it is not a valid `Method`."""
    if not isinstance(method, Method):
        what = t("this is no method but a {kind}", type(method).__name__)
        raise UserError(what, where=name, fix="Make it with preftune.methods.Method(...).")
    named = replace(method, name=name)
    try:
        assert named.config  # build the config class now, so that invalid settings fail here
    except TypeError as error:
        raise UserError(t("the method's settings are wrong: {error}", error), where=name) from error
    return named


def find_configured_method(name: str, setting: Callable[[str], Any]) -> Method:
    """Return the named method with the custom functions that a config names, and with their settings.

    `setting` returns the config's value for a key.
    """
    method = find_method(name)
    config_base = method.config_base
    keys = [
        key for key in CUSTOM_FUNCTION_SETTINGS if key in config_base.model_fields and key not in config_base.unused
    ]
    specs = {key: setting(key) for key in keys}
    for key, spec in specs.items():
        if isinstance(spec, str) and is_code_reference(spec):
            from preftune.methods import custom_functions, custom_loss

            customise = {
                "loss": custom_loss.with_custom_loss,
                "advantages": custom_functions.with_custom_advantages,
                "logits": custom_functions.with_custom_logits_processor,
            }[key]
            method = customise(method, spec)
    return method


def find_method(name: str) -> Method:
    """Look up a method in `METHODS`, in installed packages, or in a file (`my.py:METHOD`).

    Raises UserError for an unknown name, and suggests the methods with that alias, or else the closest name.
    """
    if name not in METHODS:
        register_installed_methods(name)
    if name in METHODS:
        return METHODS[name]
    if is_code_reference(name):
        return _load_method_from_file(name)
    alias = name.lower().replace("-", "_")
    matches = [f"{row.name} ({row.title})" for row in METHODS.values() if alias == row.name or alias in row.aliases]
    suggestion = listed(matches, " or ") or find_closest(name, METHODS)
    if suggestion:
        fix = t("Did you mean {near}?", suggestion)
    else:
        fix = t("The methods are {names}.", ", ".join(METHODS))
    raise UserError(t("there is no method '{name}'", name), fix=fix)
