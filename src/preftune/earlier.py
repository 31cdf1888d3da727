"""Modules that moved: code that imports them by the name that a release gave them goes on to work."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "preftune.api": "preftune.cli.api",
    "preftune.config.policy_gradient": "preftune.methods.online",
    "preftune.data.formats.splits": "preftune.data.held_out",
    "preftune.experiments.quickstart.rules": "preftune.experiments.quickstart.answers",
    "preftune.formats": "preftune.data.formats",
    "preftune.losses.divergence": "preftune.losses.kl",
    "preftune.losses.likelihood": "preftune.losses.single",
    "preftune.losses.listwise": "preftune.losses.ranking",
    "preftune.losses.pointwise": "preftune.losses.single",
    "preftune.losses.unpaired": "preftune.losses.single",
    "preftune.losses.whitening": "preftune.losses.advantages",
    "preftune.methods.suggest": "preftune.feedback.methods",
    "preftune.methods.without_effect": "preftune.training.prepared",
}
"""Where modules and packages are now, by their names in earlier releases: those that the manuals named, and what own methods use."""


class Earlier(MetaPathFinder, Loader):
    """Imports a module of `MOVED`, or one inside it, from its new place."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if _place(name) else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(
            _place(module.__name__)
        )  # Python takes what stands there afterwards


def _place(name: str) -> str:
    if not name.startswith("preftune."):
        return ""
    return next((new + name[len(old) :] for old, new in MOVED.items() if f"{name}.".startswith(f"{old}.")), "")
