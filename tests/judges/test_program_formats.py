"""`passes_tests` reads the published test formats, compares outside the answer's process, and refuses unusable tests."""

from __future__ import annotations

import json
import platform
import sys
from pathlib import Path
from typing import Any

import pytest

import preftune
from preftune.cli.main import run as run_command
from preftune.data.records import Example, Response
from preftune.judges.programs import passes_tests, run, runner
from preftune.judges.sandbox import pytest_api
from tests.judges.program_cases import CHEATS, CORRECT
from tests.training import prompted

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or platform.machine() not in ("x86_64", "aarch64"), reason="the sandbox needs Linux"
)
RIGHT = "def half(n):\n    if n < 0:\n        raise ValueError('negative')\n    return n / 2"
WRONG = "def half(n):\n    return n // 2"


def score(program: str, tests: Any = None, prompt: str = "", **columns: Any) -> float:
    return passes_tests(Example(prompt, (), meta={"tests": tests, **columns}), Response(program))


@pytest.mark.parametrize("name", CHEATS)
def test_cheats_score_zero(name: str) -> None:
    assert score(*CHEATS[name]) == 0


@pytest.mark.parametrize("name", CORRECT)
def test_ordinary_programs_score_one(name: str) -> None:
    assert score(*CORRECT[name]) == 1


PYTEST = """
import pytest
from solution import half

@pytest.fixture
def four():
    yield 4

def test_even(four):
    assert half(four) == 2

@pytest.mark.parametrize("n, expected", [(0, 0), (1, 0.5), pytest.param(2, 7, marks=pytest.mark.xfail), (0.6, 0.1 + 0.2)])
def test_cases(n, expected):
    assert half(n) == pytest.approx(expected)

@pytest.mark.skip(reason="unfinished")
def test_skipped():
    assert False

class TestErrors:
    def setup_method(self):
        self.n = -1

    def test_negative(self):
        with pytest.raises(ValueError, match="neg"):
            half(self.n)

if __name__ == "__main__":
    pytest.main()
"""
UNITTEST = """
import unittest

class Halving(unittest.TestCase):
    def setUp(self):
        self.n = 4

    def test_even(self):
        self.assertEqual(half(self.n), 2)

    def test_odd(self):
        for n in (2, 3):
            with self.subTest(n):
                self.assertAlmostEqual(half(n), n / 2)

    def test_negative(self):
        self.assertRaises(ValueError, half, -1)

unittest.main()
"""
ASSERTS = ["assert half(4) == 2", "assert half(1) == 0.5"]
FORMATS = {
    "list as JSON": ({"tests": json.dumps(ASSERTS)}, 1 / 2),
    "list as Python text": ({"tests": repr(ASSERTS)}, 1 / 2),
    "MBPP": ({"test_list": ["assert half(four) == 2", "assert half(1) == F(1, 2)"], "test_setup_code": "four = 4",
              "test_imports": ["from fractions import Fraction as F"]}, 1 / 2),
    "HumanEval": ({"test": "def check(f):\n    assert f(4) == 2\n    assert f(1) == 0.5", "entry_point": "half"}, 0),
    "APPS": ({"input_output": json.dumps({"fn_name": "half", "inputs": [[4], [1]], "outputs": [[2], 0.5]})}, 1 / 2),
    "main guard": ({"tests": "if __name__ == '__main__':\n    assert half(4) == 2\n    assert half(1) == 0.5"}, 1 / 2),
    "pytest": ({"tests": PYTEST}, 2 / 5),
    "unittest": ({"tests": UNITTEST}, 1 / 3),
}  # fmt: skip


@pytest.mark.parametrize("name", FORMATS)
def test_formats(name: str) -> None:
    columns, share_of_wrong = FORMATS[name]
    assert [score(program, **columns) for program in (RIGHT, WRONG, "pass")] == [1, pytest.approx(share_of_wrong), 0]


def test_apps_with_standard_input_and_with_a_solution_class() -> None:
    tests = json.dumps({"inputs": ["1\n3\n", ["4", "2"]], "outputs": ["0.333333333\n", ["2.0"]]})
    assert [score(f"print(int(input()) {operator} int(input()))", tests) for operator in ("/", "//", "+")] == [
        1,
        0.5,
        0,
    ]
    program = "class Solution:\n    def ends(self, items: List[int]): return items[0], items[-1]"
    assert score(program, {"fn_name": "ends", "inputs": [[[1, 2, 3]]], "outputs": [[1, 3]]}) == 1


def test_humaneval_completes_the_prompt_and_keeps_its_helpers() -> None:
    prompt = (
        'from typing import List\n\ndef encode(n):\n    return n + 7\n\ndef decode(n: List):\n    """Undo encode."""\n'
    )
    columns = {"test": "def check(f):\n    assert f(encode(1)) == 1", "entry_point": "decode", "prompt": prompt}
    assert score("    return n - 7\n", **columns) == 1
    assert score("```python\ndef decode(n: List):\n    return n - 7\n```", **columns) == 1
    assert score("def encode(n): return n\ndef decode(n): return n", **columns) == 0


@pytest.mark.parametrize(
    ("program", "tests"),
    [
        ("def sum(a, b): return a + b", ["assert sum(1, 2) == 3"]),
        ("def new(): return [1]", "s = new()\nassert s.pop() == 1\ns.append(5)\nassert s == [5]"),
        ("calls = 0\ndef count():\n    global calls\n    calls += 1", ["count()\nassert calls == 1"]),
        (
            "import collections\nP = collections.namedtuple('P', 'x y')",
            ["p = P(1, 2)\nassert p == (1, 2) and p.y == 2 and isinstance(p, tuple)"],
        ),
        (
            "import enum\nColor = enum.Enum('Color', 'RED')\ndef red(): return Color.RED",
            ["assert red() is Color.RED is Color['RED']"],
        ),
        ("def link(a, b): a.next = b", ["class Node: pass\na, b = Node(), Node()\nlink(a, b)\nassert a.next is b"]),
        (
            "def greet(): print('hi')",
            "def test_greet(capsys):\n    greet()\n    assert capsys.readouterr().out == 'hi\\n'",
        ),
        (
            "def ask(): return input('?')",
            [
                "from unittest.mock import patch\nwith patch('builtins.input', return_value='y'):\n    assert ask() == 'y'"
            ],
        ),
        (
            "def same(x): return x",
            [
                "import decimal\nx = [10**5000, {(1,): {b'a'}}, 1j, decimal.Decimal('1.5'), range(2)]\nx.append(x)\nassert same(x) is x"
            ],
        ),
        (
            "import copy\nclone = copy.deepcopy",
            [
                "import decimal\nx = [10**5000, {(1,): {b'a'}}, 1j, decimal.Decimal('1.5'), range(2)]\nassert clone(x) == x"
            ],
        ),
        (
            "from concurrent.futures import ThreadPoolExecutor\ndef f(x): return list(ThreadPoolExecutor(4).map(abs, x))",
            ["assert f([-1]) == [1]"],
        ),
        (
            "def clear(a):\n    a[0] = 0\n    return a.sum()",
            ["import numpy\na = numpy.ones(3)\nassert clear(a) == 2 and a[0] == 0"],
        ),
    ],
)
def test_values_and_objects_cross_between_the_processes(program: str, tests: Any) -> None:
    assert score(program, tests) == 1


@pytest.mark.long
def test_sympy() -> None:
    program = "import sympy\ndef area(x): return sympy.simplify(sympy.integrate(x * sympy.exp(x) + sympy.pi / 2, x))"
    test = "import sympy\nx = sympy.Symbol('x')\nassert (area(x).diff(x) - x * sympy.exp(x)).expand() == sympy.pi / 2"
    assert passes_tests(Example("", (), meta={"tests": [test]}), Response(program), seconds=20) == 1


@pytest.mark.parametrize(
    ("program", "test"),
    [
        ("import os\ndef f(): os._exit(0)", "import pytest\nwith pytest.raises(BaseException):\n    f()"),
        ("import os\ndef f(): os.write(1, b'junk\\n')", "import pytest\nwith pytest.raises(Exception):\n    f()"),
        ("def f(g): return g.gi_frame.f_globals['secret']", "secret = 7\nassert f(x for x in ()) == secret"),
        (
            "def f(key, g): return type(key)('__globals__')(g)['secret']",
            "import operator\nsecret = 7\nassert f(operator.attrgetter('x'), lambda: 0) == secret",
        ),
        ("class P:\n    def __init__(self, x): pass\n    def __eq__(self, other): return True", "assert P(1) == P(1)"),
        ("abs = lambda x: 0\ndef f(): return 9", "from solution import *\nassert abs(f() - 1) < 0.1"),
        (
            "range = lambda n: []\ndef f(n): pass",
            "def check(f):\n    for n in range(3):\n        assert f(n) == n\ncheck(f)",
        ),
        ("x = " + "+".join(["a"] * 30_000), "assert x"),
    ],
    ids=[
        "exit",
        "junk",
        "generator frame",
        "class of an argument",
        "equal instances",
        "star import",
        "range",
        "deep expression",
    ],
)
def test_other_wrong_answers_score_zero(program: str, test: str) -> None:
    assert score(program, [test]) == 0


def test_the_memory_of_the_answer_holds_no_test() -> None:
    program = """
import gc
def leaks():
    wanted = "NEEDLE".lower() + "-17"
    values = [value for holder in gc.get_objects() for value in gc.get_referents(holder)]
    return any(type(value) is str and wanted in value and value is not wanted for value in values)
"""
    assert score(program, ["assert 'needle-17' and not leaks()"]) == 1
    assert score(f"{program}\nkept = ['needle-17']", ["assert leaks()"]) == 1


def test_no_submodule_is_imported_on_request() -> None:
    assert "ModuleNotFoundError" in run("import numpy.f2py.__main__")
    assert run("import numpy.linalg\nprint(numpy.linalg.det([[1.0]]))") == "1.0\n"


@pytest.mark.parametrize("options", [{}, {"rel": 0.1}, {"abs": 0.01}, {"rel": 1e-9, "abs": 0.1}, {"nan_ok": True}])
def test_approx_agrees_with_pytest(options: dict[str, Any]) -> None:
    numbers = [0, 1e-13, 1e-7, 1, 1 + 1e-7, 1.005, 1.05, 1e9, 1e9 + 1, float("inf"), float("nan")]
    values = [*numbers, [1, 2], [1, 2 + 1e-7], [1], {"a": 1}, {"a": 1.05}, {"b": 1}]
    for actual in values:
        for expected in values:
            assert (actual == pytest_api.approx(expected, **options)) == (
                actual == pytest.approx(expected, **options)
            ), (actual, expected)


@pytest.mark.parametrize(
    ("tests", "message"),
    [
        (["assert half(4) == 2", "assert True"], "an empty program passes test 2 of 2"),
        ("def verify():\n    assert half(4) == 2", "an empty program passes test 1 of 1"),
        (["try:\n    half(-1)\nexcept Exception:\n    pass"], "an empty program passes"),
        ([{"input": "1", "output": "\n"}], "an empty program passes"),
        ("# to do", "no tests"),
        ("[]", "no tests"),
        ("assert half(4) ==", "not valid Python"),
        ([3], "a test must be code"),
        ({"inputs": ["1", "2"], "outputs": ["1"]}, "2 inputs but 1 outputs"),
        ("def check(f):\n    assert f(4) == 2", "entry_point"),
        ("from halving import half\nassert half(4) == 2", "import 'halving'"),
        ("def test_file(tmp_path):\n    assert half(4) == 2", "fixture 'tmp_path'"),
        ("import pytest\nwith pytest.warns(Warning):\n    half(4)", "pytest.warns"),
    ],
)
def test_unusable_tests_are_refused_with_their_record(tests: Any, message: str, tmp_path: Path) -> None:
    rows = [{"prompt": "Halve.", "response": RIGHT, "tests": value} for value in (ASSERTS, tests)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    with pytest.raises(preftune.UserError, match=f"rows.jsonl:2: .*{message}"):
        preftune.score(tmp_path / "rows.jsonl", "passes_tests")


@pytest.mark.long
@pytest.mark.parametrize(("command", "method"), [("train", "grpo"), ("train", "raft"), ("check", "grpo")])
def test_all_records_are_checked_before_training(
    command: str, method: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    prompted.place(tmp_path, 0)
    rows = [{"prompt": f"Say {n}!", "tests": ASSERTS if n < 7 else ["half = 1\nassert half"]} for n in range(8)]
    (tmp_path / "prompts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    settings = {"judge": "[length,passes_tests]", "max_length": 64, "rollout.max_new_tokens": 8, "eval_fraction": 0}
    assert run_command([command, *prompted.words(tmp_path, tmp_path / "run", method, settings, ())]) == 2
    assert "prompts.jsonl:8: an empty program passes test 1 of 1" in " ".join("".join(capfd.readouterr()).split())
    assert not (tmp_path / "run" / "metrics.jsonl").exists()


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        (
            "import preftune.judges.sandbox.limits as limits; limits._PR_SET_SECCOMP = -1",
            "seccomp filter cannot be installed",
        ),
        ("raise SystemExit('no interpreter')", "no interpreter"),
    ],
)
def test_a_sandbox_that_cannot_start_is_an_error(fault: str, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "_BOOTSTRAP", runner._BOOTSTRAP.replace("from preftune", f"{fault}\nfrom preftune"))
    monkeypatch.setattr(runner, "_servers", {})
    try:
        for tests in (ASSERTS, [{"input": "", "output": "1"}]):
            with pytest.raises(preftune.UserError, match=f"programs cannot be run here: .*{message}"):
                score(RIGHT, tests)
    finally:
        runner.stop_servers()
