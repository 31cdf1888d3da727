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
    if not verify(parsed_reference, parsed_answer, allow_set_relation_comp=True, timeout_seconds=None):
        return False
    return "%" in answer + reference or not differ_in_value(parsed_answer[0], parsed_reference[0])


def differ_in_value(answer: Any, reference: Any) -> bool:
    """Return whether two constants differ. math-verify rounds to six decimals, which makes all small numbers equal."""
    from sympy import Eq, Expr

    sides = [side.rhs if isinstance(side, Eq) and side.lhs.is_Symbol else side for side in (answer, reference)]
    if not all(isinstance(side, Expr) and side.is_number for side in sides):
        return False
    one, other = (side.doit().evalf(30, chop=False) for side in sides)
    if not (one.is_finite and other.is_finite) or max(abs(one), abs(other)) < 1e-100:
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
