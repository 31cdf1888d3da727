"""Reads the tests of a record: HumanEval, MBPP and APPS formats, pytest and unittest files, and plain asserts."""

from __future__ import annotations

import ast
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from preftune.data.records import Example
from preftune.judges.programs.collection import CodeTest, collect_tests, parse_tests
from preftune.judges.programs.extraction import extract_program
from preftune.language import t

DEFAULT_COLUMN = "tests"
_OTHER_COLUMNS = ("test", "test_list", "input_output")
"""Where HumanEval, MBPP and APPS keep their tests."""
_SETUP_COLUMNS = ("test_imports", "test_setup_code")
_APPS_IMPORTS = (
    "import collections, fractions, heapq, itertools, math, random, sys, time",
    "from collections import Counter, OrderedDict, defaultdict, deque",
    "from functools import lru_cache, reduce",
    "from itertools import accumulate, combinations, permutations, product",
    "from typing import *",
)
"""The starter code of APPS uses names such as `List` without importing them."""


@dataclass(frozen=True)
class OutputTest:
    """The program reads `stdin` and must print `expected`. With `tolerant`, decimal numbers may differ by rounding."""

    stdin: str
    expected: str
    tolerant: bool = False


@dataclass(frozen=True)
class CallTest:
    """The program's function must return `expected`."""

    function: str
    arguments: list[Any]
    expected: Any


Test = CodeTest | OutputTest | CallTest


@dataclass(frozen=True)
class Suite:
    """The tests of a record."""

    tests: list[Test]
    starter_code: str
    """The prompt's code, if it ends in the function that the answer completes."""
    preamble: list[str]
    """Statements that run before the answer, in its process. They hold no expected values."""


def read_suite(example: Example, column: str) -> Suite:
    """Return the tests of a record. Raises ValueError if it has none, or if they cannot be understood."""
    candidates = [column]
    if column == DEFAULT_COLUMN:
        candidates += _OTHER_COLUMNS
    value: Any = next((example.meta[name] for name in candidates if example.meta.get(name)), [])
    value = _parse_cell(value)
    setup = "\n".join(_join_lines(_parse_cell(example.meta.get(name) or "")) for name in _SETUP_COLUMNS)
    entry_point = str(example.meta.get("entry_point") or "")
    starter_code, helpers = _read_starter_code(example, entry_point)

    tests: list[Test] = []
    is_list = isinstance(value, list | tuple)
    for item in value if is_list else [value]:
        if isinstance(item, str):
            tests += collect_tests(item, f"{helpers}\n{setup}", entry_point, split_asserts=not is_list)
        elif isinstance(item, Mapping):
            tests += _read_inputs_and_outputs(item, example.meta.get("fn_name"))
        else:
            raise ValueError(t("a test must be code, or an `input` with its `output`, not {test!r:.80}", item))
    if not tests:
        raise ValueError(t("the record has no tests in the column {column!r}", column))

    shared = [node for node in parse_tests(setup).body if isinstance(node, ast.Import | ast.ImportFrom | ast.ClassDef)]
    preamble = [helpers, *map(ast.unparse, shared)]
    if any(isinstance(test, CallTest) for test in tests):
        preamble = [*_APPS_IMPORTS, *preamble]
    return Suite(tests, starter_code, preamble)


def _parse_cell(value: Any) -> Any:
    """Return the list or dictionary that a table's cell holds as JSON or Python text. Code is returned as it is."""
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{", "(")):
        return value
    for parse in (json.loads, ast.literal_eval):
        try:
            return parse(value.strip())
        except (ValueError, SyntaxError, TypeError, RecursionError):
            continue
    return value


def _join_lines(value: Any) -> str:
    if isinstance(value, list | tuple):
        return "\n".join(map(str, value))
    return str(value)


def _read_starter_code(example: Example, entry_point: str) -> tuple[str, str]:
    """Return the prompt's code if it ends in the function `entry_point`, and the part before that function.

    HumanEval's tests call helper functions of the prompt. They get those of the prompt, not the answer's versions.
    """
    if not entry_point or not example.prompt:
        return "", ""
    if isinstance(example.prompt, str):
        prompt = example.prompt
    else:
        prompt = example.prompt[-1].content
    code = extract_program(str(prompt))
    for ending in ("", "\n    pass"):
        try:
            statements = parse_tests(code + ending).body
        except ValueError:
            continue
        if statements and isinstance(statements[-1], ast.FunctionDef) and statements[-1].name == entry_point:
            return code, "\n".join(map(ast.unparse, statements[:-1]))
    return "", ""


def _read_inputs_and_outputs(item: Mapping[str, Any], function: str | None) -> Sequence[Test]:
    """Read one `input` with its `output`, or the lists `inputs` and `outputs` of APPS."""
    if "input" in item and "output" in item:
        inputs, outputs = [item["input"]], [item["output"]]
    elif isinstance(item.get("inputs"), list) and isinstance(item.get("outputs"), list):
        inputs, outputs = item["inputs"], item["outputs"]
    else:
        raise ValueError(t("a test must be code, or an `input` with its `output`, not {test!r:.80}", item))
    if len(inputs) != len(outputs):
        raise ValueError(t("the tests have {inputs} inputs but {outputs} outputs", len(inputs), len(outputs)))
    pairs = zip(inputs, outputs, strict=True)
    if function := item.get("fn_name") or function:
        return [_read_call(function, given, expected) for given, expected in pairs]
    return [OutputTest(_join_lines(given), _join_lines(expected), "inputs" in item) for given, expected in pairs]


def _read_call(function: str, arguments: Any, expected: Any) -> CallTest:
    if isinstance(arguments, list | tuple):
        return CallTest(function, list(arguments), expected)
    try:  # One JSON value for each line, as in LiveCodeBench.
        return CallTest(function, [json.loads(line) for line in arguments.splitlines()], json.loads(expected))
    except (ValueError, TypeError, AttributeError):
        raise ValueError(
            t("with `fn_name`, each input must be a list of arguments, not {input!r:.80}", arguments)
        ) from None
