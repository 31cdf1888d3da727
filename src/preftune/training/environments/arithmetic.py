"""Arithmetic for the calculator tool, evaluated without running code."""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Mapping
from typing import Any

MOST_DIGITS = 4000
"""Longest number that is computed with."""
_OPERATORS: Mapping[type, Callable[..., Any]] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv, ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod, ast.Pow: operator.pow, ast.USub: operator.neg, ast.UAdd: operator.pos,
}  # fmt: skip


def value_of(expression: str) -> int | float:
    """The exact value of an expression with numbers, parentheses and + - * / // % **. Raises an error for anything else."""
    return _value(ast.parse(expression, mode="eval").body)


def _value(node: ast.expr) -> int | float:
    if isinstance(node, ast.Constant) and isinstance(node.value, int | float):
        return node.value
    if isinstance(node, ast.UnaryOp) and type(node.op) in _OPERATORS:
        negated: int | float = _OPERATORS[type(node.op)](_value(node.operand))
        return negated
    if not isinstance(node, ast.BinOp) or type(node.op) not in _OPERATORS:
        raise ValueError("only numbers, parentheses and + - * / // % ** are allowed")
    left, right = _value(node.left), _value(node.right)
    digits = len(str(left)) * abs(right) if isinstance(node.op, ast.Pow) else 0
    if digits > MOST_DIGITS or len(str(left)) > MOST_DIGITS:
        raise ValueError("the number is too large")
    value: int | float = _OPERATORS[type(node.op)](left, right)
    if isinstance(value, complex):
        raise ValueError("the result is not a real number")
    return value
