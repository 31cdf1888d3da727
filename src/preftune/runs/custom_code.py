"""Load and hash custom code named by a setting: `file.py:name`, `module:name`, or a registered Python object.

Does not import torch.
"""

from __future__ import annotations

import ast
import hashlib
import importlib
import importlib.util
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

from preftune.errors import UserError
from preftune.language import t

IN_PROCESS_PREFIX = "python"
"""`python:NAME` refers to an object that the running program registered. Other processes cannot resolve it."""
_registered_objects: dict[str, Any] = {}
_sibling_modules: dict[str, Path] = {}
"""The modules that a user's file imported from its folder, mapped to that folder."""


def load_custom_object(word: str, what: str) -> Any:
    """Load the object that the spec `word` names, executing its file anew each time.

    Raises UserError if it is missing. `what` is the kind of object, for the message.
    """
    location, _, name = word.rpartition(":")
    if location == IN_PROCESS_PREFIX:
        return get_registered_object(word, what)
    module = _import_module(location, what)
    if not hasattr(module, name):
        fix = t("Write the name of the {what} after the colon: {place}:NAME.", t(what), location)
        raise UserError(t("it has no {what} {name!r}", t(what), name), where=location, fix=fix)
    return getattr(module, name)


def select_accepted_settings(function: Callable[..., Any], settings: Any) -> dict[str, Any]:
    """Return those of a method's settings that the function has a parameter for."""
    return {
        name: getattr(settings, name)
        for name in inspect.signature(function).parameters
        if name in type(settings).model_fields
    }


def _import_module(location: str, what: str) -> ModuleType:
    try:
        if not location.endswith(".py"):
            if "" not in sys.path and str(Path.cwd()) not in sys.path:
                sys.path.insert(0, str(Path.cwd()))  # as with `python -m`
            return importlib.import_module(location)
        if not Path(location).is_file():
            raise UserError("no such file", where=location)
        spec = importlib.util.spec_from_file_location(f"preftune.own:{Path(location).resolve()}", location)
        assert spec is not None and spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        sys.modules[spec.name] = module  # dataclasses look for their module there
        with _import_from_folder(Path(location).resolve().parent):
            spec.loader.exec_module(module)
        return module
    except UserError:
        raise
    except Exception as error:  # the user's file may raise anything
        why = t("the module of the {what} cannot be imported: {kind}: {error}", t(what), type(error).__name__, error)
        raise UserError(why, where=location) from error


@contextmanager
def _import_from_folder(folder: Path) -> Iterator[None]:
    """Put `folder` first on `sys.path`, as for a script. Afterwards it stays last, for imports inside functions."""
    for name in [name for name, origin in _sibling_modules.items() if origin != folder]:
        sys.modules.pop(name, None)  # another folder may have a module of the same name
        del _sibling_modules[name]
    before = {*sys.modules}
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        if str(folder) not in sys.path:
            sys.path.append(str(folder))
        for name in {*sys.modules} - before:
            file = getattr(sys.modules[name], "__file__", None)
            if file and folder in Path(file).parents and "site-packages" not in file:
                _sibling_modules[name] = folder


def register_object(thing: Any, taken: Sequence[str] = ()) -> str:
    """Register an object in this process, and return a spec for it that is not in `taken`."""
    inner = thing
    while isinstance(inner, partial):
        inner = inner.func
    name = re.sub(r"\W", "", getattr(inner, "__name__", type(inner).__name__)) or "function"
    specs = (f"{IN_PROCESS_PREFIX}:{name}{number or ''}" for number in range(len(taken) + 1))
    spec = next(spec for spec in specs if spec not in taken)
    _registered_objects[spec] = thing
    return spec


def get_registered_object(word: str, what: str) -> Any:
    """Return the object registered under the spec `word`."""
    if word not in _registered_objects:
        fix = "Continue the run with preftune.train in that program, or put it into a file: file.py:name."
        raise UserError(
            t("this {what} was given by a Python program, and only that program has it", t(what)), where=word, fix=fix
        )
    return _registered_objects[word]


def hash_source_file(word: str) -> str:
    """Hash the file that the spec `word` names. It must have been loaded already."""
    location = word.rpartition(":")[0]
    if location == IN_PROCESS_PREFIX:
        return hash_custom_code(get_registered_object(word, "function"), word)
    return _hash_with_imports(location if location.endswith(".py") else sys.modules[location].__file__)


def hash_custom_code(thing: Callable[..., Any], word: str) -> str:
    """Hash the file that contains the code or, for a registered object, its code and the values it captured."""
    if word.rpartition(":")[0] != IN_PROCESS_PREFIX:
        return _hash_with_imports(inspect.getsourcefile(thing))
    description = re.sub(r" at 0x[0-9a-f]+", "", repr(_sort_sets(_fingerprint_parts(thing))))
    return hashlib.sha256(description.encode()).hexdigest()[:16]


def _short_hash(*files: Path) -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:16]


def _hash_with_imports(file: str | None) -> str:
    """Return the hash of the file and, after a `+`, that of the sibling modules it imports."""
    if not file:
        return ""
    path = Path(file).resolve()
    siblings = sorted({*_find_sibling_imports(path, {path})} - {path})
    if siblings:
        return f"{_short_hash(path)}+{_short_hash(*siblings)}"
    return _short_hash(path)


def _find_sibling_imports(file: Path, seen: set[Path]) -> set[Path]:
    """Add the modules in the file's folder that it imports, directly or indirectly, to `seen` and return it."""
    nodes = list(ast.walk(ast.parse(file.read_bytes())))
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module for node in nodes if isinstance(node, ast.ImportFrom) and node.module and not node.level]
    for name in names:
        base = file.parent / name.replace(".", "/")
        for module in (base.with_suffix(".py"), base / "__init__.py"):
            if module.is_file() and module not in seen:
                seen.add(module)
                _find_sibling_imports(module, seen)
    return seen


def _fingerprint_parts(target: Any) -> list[Any]:
    """Return the code of a function, class or callable object, and the values it captured."""
    if isinstance(target, partial):
        return [target.args, target.keywords, *_fingerprint_parts(target.func)]
    if inspect.isclass(target):
        members = [
            (name, _unwrap_descriptor(member)) for kind in target.__mro__[:-1] for name, member in vars(kind).items()
        ]
        return [
            (name, _fingerprint_parts(member))
            for name, member in members
            if inspect.isfunction(member) or not name.startswith("__")
        ]
    if inspect.isfunction(target):
        values = [inspect.getclosurevars(target).nonlocals, target.__defaults__, target.__kwdefaults__]
        try:
            return [*values, inspect.getsource(target)]
        except (OSError, TypeError):  # typed into a plain interpreter
            code = target.__code__
            return [*values, code.co_code, code.co_consts, code.co_names]
    if callable(target) and not inspect.isroutine(target):
        kind = type(target)
        others = [(name, parts) for name, parts in _fingerprint_parts(kind) if not name.startswith("__")]
        return [getattr(target, "__dict__", {}), *_fingerprint_parts(kind.__call__), *others]
    return [target]


def _sort_sets(value: Any) -> Any:
    """Replace sets with sorted lists, because set order differs between processes."""
    if isinstance(value, set | frozenset):
        return sorted(map(_sort_sets, value), key=repr)
    if type(value) in (list, tuple):
        return type(value)(map(_sort_sets, value))
    if type(value) is dict:
        return {name: _sort_sets(inner) for name, inner in value.items()}
    return value


def _unwrap_descriptor(member: Any) -> Any:
    """Return the function behind a property, static method or class method, and any other member unchanged."""
    return getattr(member, "fget", None) or getattr(member, "__func__", member)
