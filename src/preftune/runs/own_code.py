"""Code of the user's own that a setting names: `file.py:name`, `module:name`, or an object that the running program gave. No torch."""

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

GIVEN = "python"
"""`python:NAME` names an object that the running program gave; no other program knows it."""
_given: dict[str, Any] = {}
_beside: dict[str, Path] = {}
"""Modules that a file of the user's imported from its own folder, with that folder."""


def load(word: str, what: str) -> Any:
    """What the word names. The file runs anew each time. Raises UserError if it is not there; `what` says what it should be."""
    place, _, name = word.rpartition(":")
    if place == GIVEN:
        return given(word, what)
    module = _module(place, what)
    if not hasattr(module, name):
        fix = t("Write the name of the {what} after the colon: {place}:NAME.", t(what), place)
        raise UserError(t("it has no {what} {name!r}", t(what), name), where=place, fix=fix)
    return getattr(module, name)


def settings_for(function: Callable[..., Any], settings: Any) -> dict[str, Any]:
    """Those of a method's settings for which the function has a parameter."""
    return {
        name: getattr(settings, name)
        for name in inspect.signature(function).parameters
        if name in type(settings).model_fields
    }


def _module(place: str, what: str) -> ModuleType:
    try:
        if not place.endswith(".py"):
            if "" not in sys.path and str(Path.cwd()) not in sys.path:
                sys.path.insert(0, str(Path.cwd()))  # as with `python -m`
            return importlib.import_module(place)
        if not Path(place).is_file():
            raise UserError("no such file", where=place)
        spec = importlib.util.spec_from_file_location(f"preftune.own:{Path(place).resolve()}", place)
        assert spec is not None and spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        sys.modules[spec.name] = module  # dataclasses look for their module there
        with _importing_beside(Path(place).resolve().parent):
            spec.loader.exec_module(module)
        return module
    except UserError:
        raise
    except Exception as error:  # the user's file may raise anything
        why = t("the module of the {what} cannot be imported: {kind}: {error}", t(what), type(error).__name__, error)
        raise UserError(why, where=place) from error


@contextmanager
def _importing_beside(folder: Path) -> Iterator[None]:
    """The modules of this folder are found first, as by a script there; afterwards, for imports inside functions, last."""
    for name in [name for name, place in _beside.items() if place != folder]:
        sys.modules.pop(name, None)  # another folder may have a module of the same name
        del _beside[name]
    before = {*sys.modules}
    sys.path.insert(0, str(folder))
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        if str(folder) not in sys.path:
            sys.path.append(str(folder))
        new = [(name, getattr(sys.modules[name], "__file__", None)) for name in {*sys.modules} - before]
        _beside.update(
            {
                name: folder
                for name, file in new
                if file and folder in Path(file).parents and "site-packages" not in file
            }
        )


def give(thing: Any, taken: Sequence[str] = ()) -> str:
    """The word by which a config names this object in this process. It differs from the words in `taken`."""
    inner = thing
    while isinstance(inner, partial):
        inner = inner.func
    name = re.sub(r"\W", "", getattr(inner, "__name__", type(inner).__name__)) or "function"
    words = (f"{GIVEN}:{name}{number or ''}" for number in range(len(taken) + 1))
    word = next(word for word in words if word not in taken)
    _given[word] = thing
    return word


def given(word: str, what: str) -> Any:
    """The object that was given under this word."""
    if word not in _given:
        fix = "Continue the run with preftune.train in that program, or put it into a file: file.py:name."
        raise UserError(
            t("this {what} was given by a Python program, and only that program has it", t(what)), where=word, fix=fix
        )
    return _given[word]


def file_hash(word: str) -> str:
    """A hash of the file that the word names, which was loaded before."""
    place = word.rpartition(":")[0]
    if place == GIVEN:
        return code_hash(given(word, "function"), word)
    return _hash_of(place if place.endswith(".py") else sys.modules[place].__file__)


def code_hash(thing: Callable[..., Any], word: str) -> str:
    """A hash of the file that holds the code; for an object given in Python, of its own code and of the values that it was made with."""
    place = word.rpartition(":")[0]
    if place != GIVEN:
        return _hash_of(inspect.getsourcefile(thing))
    return hashlib.sha256(re.sub(r" at 0x[0-9a-f]+", "", repr(_ordered(_made_of(thing)))).encode()).hexdigest()[:16]


def _hash_of(file: str | None) -> str:
    """A hash of the file and, after a `+`, of the modules beside it that it imports."""
    if not file:
        return ""
    short = lambda *files: hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:16]
    own = Path(file).resolve()
    others = sorted({*_imported_beside(own, {own})} - {own})
    return f"{short(own)}+{short(*others)}" if others else short(own)


def _imported_beside(file: Path, seen: set[Path]) -> set[Path]:
    """`seen` and the modules in the file's folder that it imports, also through each other."""
    nodes = list(ast.walk(ast.parse(file.read_bytes())))
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module for node in nodes if isinstance(node, ast.ImportFrom) and node.module and not node.level]
    for name in names:
        found = file.parent / name.replace(".", "/")
        for module in (found.with_suffix(".py"), found / "__init__.py"):
            if module.is_file() and module not in seen:
                seen.add(module)
                _imported_beside(module, seen)
    return seen


def _made_of(thing: Any) -> list[Any]:
    """The code of a function, a class or a callable object, and the values that it was made with."""
    if isinstance(thing, partial):
        return [thing.args, thing.keywords, *_made_of(thing.func)]
    if inspect.isclass(thing):
        members = [(name, _function_in(member)) for kind in thing.__mro__[:-1] for name, member in vars(kind).items()]
        return [
            (name, _made_of(member))
            for name, member in members
            if inspect.isfunction(member) or not name.startswith("__")
        ]
    if inspect.isfunction(thing):
        values = [inspect.getclosurevars(thing).nonlocals, thing.__defaults__, thing.__kwdefaults__]
        try:
            return [*values, inspect.getsource(thing)]
        except (OSError, TypeError):  # typed into a plain interpreter
            code = thing.__code__
            return [*values, code.co_code, code.co_consts, code.co_names]
    if callable(thing) and not inspect.isroutine(thing):
        kind = type(thing)
        others = [(name, made) for name, made in _made_of(kind) if not name.startswith("__")]
        return [getattr(thing, "__dict__", {}), *_made_of(kind.__call__), *others]
    return [thing]


def _ordered(value: Any) -> Any:
    """The value with sorted lists for its sets, which have another order in each process."""
    if isinstance(value, set | frozenset):
        return sorted(map(_ordered, value), key=repr)
    if type(value) in (list, tuple):
        return type(value)(map(_ordered, value))
    return {name: _ordered(inner) for name, inner in value.items()} if type(value) is dict else value


def _function_in(member: Any) -> Any:
    """The function of a property, a static method or a class method; any other member as it is."""
    return getattr(member, "fget", None) or getattr(member, "__func__", member)
