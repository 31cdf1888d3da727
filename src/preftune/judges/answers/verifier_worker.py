"""The worker process of `verifier.py`: reads `[answer, reference]` as JSON lines and writes `true` or `false`.

It runs as a script and does not import Preftune.
"""

from __future__ import annotations

import contextlib
import json
import logging
import re
import signal
import sys
from functools import lru_cache
from typing import Any

MEMORY_BYTES = 2 << 30
RELATIVE_TOLERANCE = 1e-5
# SymPy itself converts fractions and bare names. Neither can call a function or reach an attribute.
_LITERAL = re.compile(r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+|/\d+)?|[a-zA-Z]\w*", re.ASCII)


def restrict_sympify() -> None:
    """Let SymPy convert only numerals and names from strings. It passes strings to `eval`, and ours come from a model."""
    from sympy.parsing import sympy_parser

    parse_expr = sympy_parser.parse_expr

    def parse_literal(text: str, *args: Any, **kwargs: Any) -> Any:
        if not _LITERAL.fullmatch(text):
            raise ValueError("only numerals and names are converted from strings")
        return parse_expr(text, *args, **kwargs)

    sympy_parser.parse_expr = parse_literal


def require_solutions() -> None:
    """Keep math-verify from calling two equations equivalent because SymPy finds no solution of either: `log_2(32) = 5` and `= 6`."""
    from math_verify import grader
    from sympy import solve

    solve_and_compare = grader.sympy_solve_and_compare

    def compare_solutions(reference: Any, answer: Any, *precision: int) -> bool:
        if not reference.free_symbols or not solve(reference, reference.free_symbols):
            return False
        return bool(solve_and_compare(reference, answer, *precision))

    grader.sympy_solve_and_compare = compare_solutions


@lru_cache(maxsize=256)
def parse_formula(latex: str) -> list[Any]:
    """Return the SymPy expression, if the whole formula can be parsed, and its normalized text."""
    from latex2sympy2_extended import NormalizationConfig
    from math_verify import LatexExtractionConfig, parse

    normalization = NormalizationConfig(basic_latex=True, units=False, malformed_operators=True, nits=True, boxed="all")
    config = LatexExtractionConfig(normalization_config=normalization)
    # "first_match" keeps it from falling back to a fraction inside a formula that it cannot parse.
    parsed: list[Any] = parse(f"$${latex}$$", [config], extraction_mode="first_match", parsing_timeout=None)
    return parsed


def compare(answer: str, reference: str) -> bool:
    """Return whether two formulas are equivalent."""
    from math_verify import verify

    parsed_answer, parsed_reference = parse_formula(answer), parse_formula(reference)
    if not parsed_answer or not parsed_reference:
        return False
    with contextlib.suppress(Exception):  # what cannot be evaluated is left to math-verify
        if "%" not in answer + reference and differ_in_value(parsed_answer[0], parsed_reference[0]):
            return False
    return bool(verify(parsed_reference, parsed_answer, allow_set_relation_comp=True, timeout_seconds=None))


def differ_in_value(answer: Any, reference: Any) -> bool:
    """Return whether two expressions have different values at one point. False if that cannot be decided.

    math-verify rounds to six decimals, which makes all small numbers equal, and it may simplify a wrong answer for seconds.
    """
    from sympy import Derivative, Eq, Expr, Integral, Rational

    sides = [answer, reference]
    equations = [side for side in sides if isinstance(side, Eq)]
    if len({equation.lhs for equation in equations}) > 1:
        return False
    if any(not equation.lhs.is_Symbol or equation.rhs.has(equation.lhs) for equation in equations):
        return False
    sides = [side.rhs if isinstance(side, Eq) else side for side in sides]
    if not all(isinstance(side, Expr) and not side.is_Symbol and not side.has(Derivative, Integral) for side in sides):
        return False
    symbols = sides[0].free_symbols | sides[1].free_symbols
    names = sorted({symbol.name for symbol in symbols})
    point = {symbol: Rational(37 + 10 * names.index(symbol.name), 101) for symbol in symbols}
    one, other = (side.doit().evalf(30, subs=point) for side in sides)
    if not (one.is_number and other.is_number and one.is_finite and other.is_finite):
        return False
    if max(abs(one), abs(other)) < 1e-100:
        return False
    return bool(abs(one - other) > RELATIVE_TOLERANCE * abs(other))


def limit_cpu_time(seconds: float) -> None:
    """End this process after so much CPU time; 0 cancels. SIGPROF has no handler, so it also ends a computation inside C code."""
    if hasattr(signal, "setitimer"):
        signal.signal(signal.SIGPROF, signal.SIG_DFL)
        signal.setitimer(signal.ITIMER_PROF, seconds)


def limit_memory() -> None:
    with contextlib.suppress(ImportError, ValueError, OSError):  # not available on every platform
        import resource

        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES, MEMORY_BYTES))


def main() -> None:
    cpu_seconds = float(sys.argv[1])
    replies, sys.stdout = sys.stdout, sys.stderr
    logging.disable()  # math-verify warns that its own timeouts are off
    try:
        restrict_sympify()
        require_solutions()
        compare("x + 1", "1 + x")  # imports everything before the first time limit starts
    except Exception as error:
        print(json.dumps(f"{type(error).__name__}: {error}"), file=replies, flush=True)
        return
    limit_memory()
    print(json.dumps("ready"), file=replies, flush=True)
    for line in sys.stdin:  # ends when the parent does
        limit_cpu_time(cpu_seconds)
        try:
            is_equal = compare(*json.loads(line))
        except Exception:  # SymPy may raise anything on a malformed formula
            is_equal = False
        limit_cpu_time(0)
        print(json.dumps(is_equal), file=replies, flush=True)


if __name__ == "__main__":
    main()
