"""Arithmetic for the calculator tool, evaluated without running code."""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Mapping
from typing import Any

MAX_DIGITS = 4000
"""Maximum number of digits of an operand or a power."""
_OPERATORS: Mapping[type, Callable[..., Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.Pow: operator.pow,
    ast.USub: operator.neg,
    ast.UAdd: operator.pos,
}


def evaluate_arithmetic(expression: str) -> int | float:
    """Evaluate an expression of numbers, parentheses and + - * / // % **. Raises an error for anything else."""
    return _evaluate_node(ast.parse(expression, mode="eval").body)


def _evaluate_node(node: ast.expr) -> int | float:
    if isinstance(node, ast.Constant) and isinstance(node.value, int | float):
        return node.value
    if isinstance(node, ast.UnaryOp) and type(node.op) in _OPERATORS:
        negated: int | float = _OPERATORS[type(node.op)](_evaluate_node(node.operand))
        return negated
    if not isinstance(node, ast.BinOp) or type(node.op) not in _OPERATORS:
        raise ValueError("only numbers, parentheses and + - * / // % ** are allowed")
    left = _evaluate_node(node.left)
    right = _evaluate_node(node.right)
    digits: float = 0
    if isinstance(node.op, ast.Pow):
        digits = len(str(left)) * abs(right)
    if digits > MAX_DIGITS or len(str(left)) > MAX_DIGITS:
        raise ValueError("the number is too large")
    value: int | float = _OPERATORS[type(node.op)](left, right)
    if isinstance(value, complex):
        raise ValueError("the result is not a real number")
    return value
