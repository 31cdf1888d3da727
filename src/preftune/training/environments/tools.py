"""Built-in tools: a calculator, and a sandboxed Python interpreter."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from preftune.judges.programs import run
from preftune.training.environments.arithmetic import evaluate_arithmetic


def calculator(expression: str) -> str:
    """
    Compute an arithmetic expression exactly.

    Args:
        expression: The expression, with numbers, parentheses and + - * / // % **
    """
    return str(evaluate_arithmetic(expression.strip().replace("^", "**").replace("×", "*").replace(",", "")))


def python(code: str) -> str:
    """
    Run a Python program and return what it prints. It cannot use files or the network.

    Args:
        code: The program. It prints its result.
    """
    return run(code)


TOOLS: Mapping[str, Callable[..., Any]] = {"calculator": calculator, "python": python}
"""The tools by name."""
