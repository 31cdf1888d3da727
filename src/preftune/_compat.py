"""Backward compatibility: modules and names of earlier releases still import, through the table `_compat.toml`.

Using an old name raises a `DeprecationWarning` with the new one. Python hides these warnings by default, except in
scripts and under pytest.
"""

from __future__ import annotations

import sys
import tomllib
import warnings
from collections.abc import Sequence
from functools import cache, partial
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType
from typing import Any

TABLE = Path(__file__).with_suffix(".toml")


@cache
def read_table() -> dict[str, Any]:
    """Return the table: `modules` maps old module paths to new ones, `names` each module's old names to new ones."""
    return tomllib.loads(TABLE.read_text(encoding="utf-8"))


def find_moved_module(name: str) -> str | None:
    """Return the new path of a module that moved, alone or with its package; None if it did not move."""
    moved = read_table()["modules"]
    prefix = name
    while prefix:
        if prefix in moved:
            return str(moved[prefix] + name[len(prefix) :])
        prefix = prefix.rpartition(".")[0]
    return None


def get_legacy_attribute(module: str, name: str) -> Any:
    """Return what `module.name` meant in an earlier release. Raises AttributeError if it meant nothing."""
    if not name.startswith("_"):
        if target := read_table()["names"].get(module, {}).get(name):
            new_module, _, new_name = target.rpartition(":")
            new_module = new_module or module
            warnings.warn(f"{module}.{name} is now {new_module}.{new_name}", DeprecationWarning, stacklevel=2)
            return getattr(import_module(new_module), new_name)
        moved = read_table()["modules"]
        old_paths = [module, *(old for old, new in moved.items() if new == module)]
        for old_path in old_paths:
            if f"{old_path}.{name}" in moved:
                return import_module(moved[f"{old_path}.{name}"])
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


class LegacyFinder(MetaPathFinder):
    """Imports moved modules from their new paths, and gives all other modules of Preftune their old names."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("preftune."):
            return None
        spec = PathFinder.find_spec(name, path)
        # An old package's folder can survive an update with only `__pycache__` in it; its spec has no origin.
        if spec is None or spec.origin is None or find_moved_module(name.rpartition(".")[0]):
            new_name = find_moved_module(name)
            return ModuleSpec(name, _AliasLoader(new_name)) if new_name else None
        if type(spec.loader) is SourceFileLoader:
            spec.loader = _LegacyNamesLoader(name, spec.origin)
        return spec


class _AliasLoader(Loader):
    """Makes an old module path refer to the same module object as the new one."""

    def __init__(self, new_name: str) -> None:
        self.new_name = new_name

    def exec_module(self, module: ModuleType) -> None:
        # The import system returns whatever is in `sys.modules` after this call.
        sys.modules[module.__name__] = import_module(self.new_name)


class _LegacyNamesLoader(SourceFileLoader):
    """Loads a module as usual, then adds a module-level `__getattr__` (PEP 562) for its old names."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module).setdefault("__getattr__", partial(get_legacy_attribute, module.__name__))
