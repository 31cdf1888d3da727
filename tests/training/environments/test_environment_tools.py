"""The built-in tools compute exactly, and the sandbox holds."""

from __future__ import annotations

import platform
import sys

import pytest

from preftune.training.environments.tools import calculator, python

linux = pytest.mark.skipif(
    sys.platform != "linux" or platform.machine() not in ("x86_64", "aarch64"), reason="the sandbox needs Linux"
)


@pytest.mark.parametrize(
    ("expression", "value"),
    [
        ("12345678901234567890 * 98765432109876543210", "1219326311370217952237463801111263526900"),
        ("(1 + 2) * 3 / 2", "4.5"),
        ("-7 // 2", "-4"),
        ("2^10", "1024"),
        ("1,234 + 1", "1235"),
    ],
)
def test_the_calculator_is_exact(expression: str, value: str) -> None:
    assert calculator(expression) == value


@pytest.mark.parametrize("expression", ["9**9**9", "__import__('os')", "(-8)**0.5", "a + 1", "1 +"])
def test_the_calculator_refuses_everything_else(expression: str) -> None:
    with pytest.raises((ValueError, SyntaxError)):
        calculator(expression)


@linux
def test_a_program_s_output_or_error_comes_back() -> None:
    assert python("import math\nprint(math.comb(50, 25))") == "126410606437752\n"
    assert python("print(1)\n1 / 0") == "1\nZeroDivisionError: division by zero\n"


PROGRAM = """
import sys
os = sys.modules["os"]
for forbidden in (lambda: open("/"), lambda: os.fork(), lambda: os.mkdir("/x"), lambda: os.kill(os.getppid(), 0)):
    try:
        forbidden()
        print("done")
    except OSError as error:
        print(type(error).__name__)
"""


@linux
def test_a_program_cannot_use_files_processes_or_the_network() -> None:
    assert python(PROGRAM) == "PermissionError\n" * 4
    assert "Error" in python("import socket")


@linux
def test_a_program_gets_no_more_memory_than_it_may_have() -> None:
    assert python("x = 'a' * 10**9") == "MemoryError: \n"
