"""The part of pytest's API that tests of generated programs use. Tests in the sandbox import it as `pytest`.

pytest itself is not a dependency, and it needs files to collect and run tests.
"""

import cmath
import contextlib
import inspect
import io
import itertools
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from numbers import Number
from types import SimpleNamespace
from typing import Any, NamedTuple, NoReturn

from preftune.judges.sandbox.proxies import unwrap

__all__ = ["approx", "fail", "fixture", "main", "mark", "param", "raises"]

BUILT_IN_FIXTURES = ("capsys",)
SKIPPING_MARKS = ("skip", "xfail")


class Failed(BaseException):
    """A failed test. As in pytest, `except Exception` does not catch it."""


def fail(reason: str = "", pytrace: bool = True) -> NoReturn:
    """Fail the test."""
    raise Failed(reason)


def main(*arguments: Any) -> int:
    """Do nothing: the tests have already been collected."""
    return 0


class approx:
    """Equal to numbers, and to sequences, dictionaries and arrays of numbers, within pytest's tolerances."""

    __array_ufunc__ = None  # Makes `array == approx(...)` use the comparison below.

    def __init__(self, expected: Any, rel: float | None = None, abs: float | None = None, nan_ok: bool = False) -> None:
        self.expected = expected
        self.nan_ok = nan_ok
        self.absolute = 1e-12 if abs is None else abs
        default_relative = 1e-6 if abs is None else 0.0
        self.relative = default_relative if rel is None else rel

    def __eq__(self, actual: object) -> bool:
        return self._is_close(actual, self.expected)

    def _is_close(self, actual: Any, expected: Any) -> bool:
        actual, expected = _to_builtin(actual), _to_builtin(expected)
        if isinstance(expected, Mapping):
            same_keys = isinstance(actual, Mapping) and actual.keys() == expected.keys()
            return same_keys and all(self._is_close(actual[key], expected[key]) for key in expected)
        if isinstance(expected, list | tuple):
            same_length = isinstance(actual, list | tuple) and len(actual) == len(expected)
            return same_length and all(map(self._is_close, actual, expected))
        if actual == expected:
            return True
        if not all(isinstance(value, Number) for value in (actual, expected)):
            return False
        if cmath.isnan(expected):
            return self.nan_ok and cmath.isnan(actual)
        tolerance = max(float(self.relative) * float(abs(expected)), self.absolute)
        return not cmath.isinf(expected) and bool(abs(actual - expected) <= tolerance)


def _to_builtin(value: Any) -> Any:
    numpy = sys.modules.get("numpy")
    return value.tolist() if numpy and isinstance(value, numpy.ndarray | numpy.generic) else unwrap(value)


class raises:
    """A context manager that fails unless its block raises `expected`. With a function, it calls that at once."""

    def __init__(self, expected: Any, /, *call: Any, **keywords: Any) -> None:
        self.expected = expected
        self.pattern = None if call else keywords.get("match")
        if call:
            with self:
                call[0](*call[1:], **keywords)

    def __enter__(self) -> "raises":
        return self

    def __exit__(self, kind: Any, error: Any, traceback: Any) -> bool:
        if kind is None:
            fail("did not raise")
        if not issubclass(kind, self.expected):
            return False
        self.type, self.typename, self.value = kind, kind.__name__, error
        return self.pattern is None or self.match(self.pattern)

    def match(self, pattern: str) -> bool:
        """Fail unless the exception's message matches `pattern`."""
        if not re.search(pattern, str(self.value)):
            fail("the message does not match")
        return True


class param:
    """One case of `mark.parametrize`."""

    def __init__(self, *values: Any, marks: Any = (), id: str | None = None) -> None:
        self.values = values
        marks = marks if isinstance(marks, list | tuple) else [marks]
        self.skipped = any(one.name in SKIPPING_MARKS for one in marks)


class _Mark:
    """A mark without effect at run time. Skipped tests are left out when the tests are read."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return arguments[0] if len(arguments) == 1 and callable(arguments[0]) else self


class _Marks:
    def __getattr__(self, name: str) -> _Mark:
        return _Mark(name)

    def parametrize(self, argnames: str | Sequence[str], argvalues: Any, **ignored: Any) -> Callable[[Any], Any]:
        names = argnames.replace(",", " ").split() if isinstance(argnames, str) else argnames
        is_single = isinstance(argnames, str) and len(names) == 1
        cases = []
        for case in argvalues:
            if not isinstance(case, param):
                case = param(case) if is_single else param(*case)
            if not case.skipped:
                cases.append(dict(zip(names, case.values, strict=True)))

        def decorate(test: Any) -> Any:
            test.parameter_sets = [*getattr(test, "parameter_sets", []), cases]
            return test

        return decorate


mark = _Marks()


class _Fixture(NamedTuple):
    function: Callable[..., Any]
    autouse: bool


def fixture(function: Any = None, *, autouse: bool = False, scope: str = "function") -> Any:
    """Declare a fixture. Each test has its own process, so every scope is that of one test."""
    if function is None:
        return lambda function: _Fixture(function, autouse)
    return _Fixture(function, autouse)


def list_cases(test: Any, owner: type | None) -> list[dict[str, Any]]:
    """Return the arguments of each parametrized case of a test, or one empty case."""
    sets = [*getattr(test, "parameter_sets", []), *getattr(owner, "parameter_sets", [])]
    return [{name: value for case in cases for name, value in case.items()} for cases in itertools.product(*sets)]


def run_case(namespace: dict[str, Any], owner: type | None, name: str, arguments: dict[str, Any]) -> None:
    """Call a test function, or a method of `owner`, with its setup functions and fixtures."""
    instance = owner() if owner else None
    test = getattr(instance, name) if owner else namespace[name]
    fixtures = {key: value for key, value in namespace.items() if type(value) is _Fixture}
    for key, value in inspect.getmembers(owner, lambda member: type(member) is _Fixture):
        fixtures[key] = _Fixture(value.function.__get__(instance), value.autouse)
    fixtures.setdefault("capsys", _Fixture(_capture_output, autouse=False))
    values = dict(arguments)

    with contextlib.ExitStack() as teardown:

        def resolve(key: str) -> Any:
            if key not in values:
                function = fixtures[key].function
                if inspect.isgeneratorfunction(function):
                    values[key] = teardown.enter_context(call(contextlib.contextmanager(function)))
                else:
                    values[key] = call(function)
            return values[key]

        def call(function: Callable[..., Any]) -> Any:
            wanted = [key for key in inspect.signature(function).parameters if key in values or key in fixtures]
            return function(**{key: resolve(key) for key in wanted})

        _run_setup(namespace.get("setup_module"), None)
        if owner:
            _run_setup(getattr(owner, "setup_class", None), owner)
            _run_setup(getattr(instance, "setup_method", None), test)
        else:
            _run_setup(namespace.get("setup_function"), test)
        for key in [key for key, value in fixtures.items() if value.autouse]:
            resolve(key)
        result = call(test)
        if result is False or inspect.iscoroutine(result) or inspect.isgenerator(result):
            fail("the test returned False, or its body did not run")


def _run_setup(function: Callable[..., Any] | None, argument: Any) -> None:
    if function is not None:
        function(*[argument][: len(inspect.signature(function).parameters)])


def _capture_output() -> Iterator[Any]:
    with contextlib.redirect_stdout(io.StringIO()) as output:

        def readouterr() -> Any:
            text = output.getvalue()
            output.seek(0)
            output.truncate()
            return _Captured(text, "")

        yield SimpleNamespace(readouterr=readouterr)


class _Captured(NamedTuple):
    out: str
    err: str
