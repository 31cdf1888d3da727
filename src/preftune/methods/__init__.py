"""All methods by name. Code outside the package adds its own with `add`; no code compares a method's name."""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import replace
from importlib import import_module
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

from preftune.config.choices import OWN_FUNCTIONS, is_code
from preftune.config.schema import closest
from preftune.errors import UserError
from preftune.language import listed, t
from preftune.methods import distillation, online, preference, process, ranking, reward, rounds, supervised, unpaired
from preftune.methods.method import Method, Options
from preftune.methods.policy_gradient import PolicyGradient
from preftune.methods.record_loss import Outputs, RecordLoss
from preftune.runs.own_code import load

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
    "add_installed",
    "find",
]

_FILES = (supervised, reward, process, preference, unpaired, ranking, rounds, online, distillation)
_ELSEWHERE = ("preftune.experiments.images.methods", "preftune.experiments.weak.methods")
"""Methods outside the core."""

METHODS: dict[str, Method] = {row.name: row for file in (*_FILES, *map(import_module, _ELSEWHERE)) for row in file.ROWS}
"""The methods of this package, and those that were added."""
SFT = supervised.ROWS[0]
"""What trains on pretraining text in an online run."""
DPO = preference.ROWS[0]
"""What learns from comparisons where nobody named a method."""
_OWN = frozenset(METHODS)


def add(method: Method) -> None:
    """Make a method of your own known, so that `preftune.train` and everything after it take its name.

    Raises UserError if a method of this package has that name, and TypeError if its settings or defaults are wrong.
    """
    if method.name in _OWN:
        raise UserError(t("there is a method '{name}' already", method.name), fix="Give yours another name.")
    assert method.config  # made now, so that a mistake in the settings shows here
    METHODS[method.name] = method


def add_installed(name: str | None = None) -> None:
    """Add the methods of installed packages, which name them under `preftune.methods` in their entry points; or only that of one name."""
    for point in entry_points(group="preftune.methods"):
        if point.name not in METHODS and name in (None, point.name):
            method = load(f"{point.module}:{point.attr}", "method")
            METHODS[point.name] = _named(method, point.name)


_files: dict[tuple[str, str], Method] = {}


def _own(word: str) -> Method:
    """The method of a file, which is called as its word is. The file runs anew only if it has changed."""
    place = Path(word.rpartition(":")[0])
    key = (word, hashlib.sha256(place.read_bytes()).hexdigest() if place.is_file() else "")
    if key not in _files:
        _files[key] = _named(load(word, "method"), word)
    return _files[key]


def _named(method: Any, name: str) -> Method:
    """The method under this name. Raises UserError if it is none."""
    if not isinstance(method, Method):
        what = t("this is no method but a {kind}", type(method).__name__)
        raise UserError(what, where=name, fix="Make it with preftune.methods.Method(...).")
    named = replace(method, name=name)
    try:
        assert named.config  # made now, so that a mistake in the settings shows here
    except TypeError as error:
        raise UserError(t("the method's settings are wrong: {error}", error), where=name) from error
    return named


def configured(name: str, setting: Callable[[str], Any]) -> Method:
    """`find`, with the functions of the user's own that a config names, and with their settings. `setting` says what the config has."""
    method = find(name)
    kind = method.config_base
    words = {key: setting(key) for key in OWN_FUNCTIONS if key in kind.model_fields and key not in kind.unused}
    for key, word in words.items():
        if isinstance(word, str) and is_code(word):
            from preftune.methods import own_functions, own_loss

            place = {
                "loss": own_loss.with_loss,
                "advantages": own_functions.with_advantages,
                "logits": own_functions.with_logits,
            }[key]
            method = place(method, word)
    return method


def find(name: str) -> Method:
    """The method of that name: one of `METHODS`, of an installed package, or of a file (`my.py:METHOD`).

    Raises UserError for an unknown name, with the method that others call so, or else the nearest name.
    """
    if name not in METHODS:
        add_installed(name)
    if name in METHODS:
        return METHODS[name]
    if is_code(name):
        return _own(name)
    word = name.lower().replace("-", "_")
    known = [f"{row.name} ({row.title})" for row in METHODS.values() if word == row.name or word in row.aliases]
    near = listed(known, " or ") or closest(name, METHODS)
    fix = t("Did you mean {near}?", near) if near else t("The methods are {names}.", ", ".join(METHODS))
    raise UserError(t("there is no method '{name}'", name), fix=fix)
