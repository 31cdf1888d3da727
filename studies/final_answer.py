"""Count the false zeros and false ones of `final_answer` on labelled answers, and time it.

    python -m studies.final_answer answers.jsonl.gz [--checker math-verify] [--split dev] [--show-errors]

A row has `prompt`, `reference_answer`, `response` and `is_correct`. GSM8K's `example_model_solutions.jsonl` is read
too. Rows are split into `dev` and `test` by a hash of the prompt: change rules on `dev`, report on `test`. To measure
another release, put its `src` on PYTHONPATH.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import json
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class Row:
    prompt: str
    reference: str
    response: str
    is_correct: bool

    @property
    def split(self) -> str:
        return "test" if hashlib.sha256(self.prompt.encode()).digest()[0] % 2 else "dev"


@dataclass(frozen=True)
class Result:
    row: Row
    accepted: bool
    seconds: float


def read_rows(path: Path) -> Iterator[Row]:
    open_file = gzip.open if path.suffix == ".gz" else open
    with open_file(path, "rt", encoding="utf-8") as file:
        for record in map(json.loads, file):
            if "ground_truth" not in record:
                yield Row(record["prompt"], record["reference_answer"], record["response"], record["is_correct"])
                continue
            reference = record["ground_truth"].rpartition("A:")[2].strip()
            for solution in record.values():
                if isinstance(solution, dict):
                    yield Row(record["question"], reference, solution["solution"], solution["is_correct"])


def check_with_preftune(row: Row) -> bool:
    from preftune.judges.answers import is_correct_answer

    return is_correct_answer(row.response, row.reference, row.prompt)


def check_with_math_verify(row: Row) -> bool:
    """Check a row with math-verify's defaults. It only finds LaTeX in delimiters, so a bare reference gets them."""
    from math_verify import parse, verify

    reference = row.reference if "$" in row.reference else f"${row.reference}$"
    return verify(parse(reference), parse(row.response))


CHECKERS = {"preftune": check_with_preftune, "math-verify": check_with_math_verify}


def format_summary(name: str, results: list[Result]) -> str:
    right = [result.accepted for result in results if result.row.is_correct]
    wrong = [result.accepted for result in results if not result.row.is_correct]
    milliseconds = [1000 * result.seconds for result in results]
    times = f"{statistics.mean(milliseconds):.2f} | {statistics.median(milliseconds):.2f} | {max(milliseconds):.0f}"
    return f"| {name} | {right.count(False)} of {len(right)} | {wrong.count(True)} of {len(wrong)} | {times} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--checker", choices=CHECKERS, default="preftune")
    parser.add_argument("--split", choices=("dev", "test", "all"), default="all")
    parser.add_argument("--show-errors", action="store_true")
    arguments = parser.parse_args()

    check = CHECKERS[arguments.checker]
    check(Row("", "x^2 + 1", r"\boxed{1 + x^2}", True))  # start-up is not timed
    results = []
    for row in read_rows(arguments.data):
        if arguments.split not in ("all", row.split):
            continue
        start = time.perf_counter()
        accepted = check(row)
        results.append(Result(row, accepted, time.perf_counter() - start))
        if arguments.show_errors and accepted != row.is_correct:
            print(f"scored {accepted:d}: {row.reference!r} <- {row.response[-200:]!r}")

    print("| rows | false zeros | false ones | mean ms | median ms | max ms |\n| --- | --- | --- | --- | --- | --- |")
    for name in ("dev", "test", "all") if arguments.split == "all" else (arguments.split,):
        selected = [result for result in results if name in ("all", result.row.split)]
        if selected:
            print(format_summary(name, selected))


if __name__ == "__main__":
    main()
