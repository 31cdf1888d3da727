"""False-positive rates of Preftune's statistical verdicts: `python -m studies.verdicts`, a minute or two."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import numpy as np

from preftune.evaluation.preferences import accuracy_gain_over_length
from preftune.evaluation.verdict import RunRanking, RunResult, decide_verdict
from preftune.statistics import clustered_ci, clustered_mean_ci, proportion_ci

ROUNDS = 500
QUESTIONS = (20, 50, 100, 300)
"""How many questions the app lets people ask at once."""


def asks_more(rng: np.random.Generator) -> bool:
    """Simulate sequential testing of two equally good models, and return whether a difference is ever claimed.

    Two annotators compare them on 50 questions. The result is checked after every 20 votes, and as many more questions
    as advised are added, up to four times.
    """
    outcomes, names, questions = list[float](), list[int](), 50
    for _ in range(5):
        first, taste = len(names), rng.beta(2, 2, questions)  # the two annotators are correlated
        for n in [*rng.permutation(questions), *rng.permutation(questions)]:
            outcomes.append(float(rng.random() < taste[n]))
            names.append(first + n)
            if len(names) % 20 == 0:
                said = decide_verdict(outcomes, None, names)
                if said.state != "open":
                    return True
        if said.needed is None:
            return False
        questions = next((count for count in QUESTIONS if count >= said.needed), QUESTIONS[-1])
    return False


def separates(rng: np.random.Generator, runs: int, metric: str) -> bool:
    """Return whether any of several equally good runs is separated from the best, on the same 200 held-out prompts."""
    prompts, results = rng.normal(2, 0.5, 200), []
    for n in range(runs):
        if metric == "loss":
            shares = (prompts + rng.normal(0, 0.1, 200)) / 200
            results.append(
                RunResult(str(n), shares.sum(), None, None, dict(zip(map(str, range(200)), shares, strict=True)))
            )
        else:
            rate = proportion_ci(rng.binomial(200, 0.65), 200)
            results.append(RunResult(str(n), rate.value, rate.low, rate.high))
    ranked = RunRanking(metric, "", "", sorted(results, key=lambda one: one.value if metric == "loss" else -one.value))
    return len(ranked.tied_with_best) < runs - 1


def learned(rng: np.random.Generator, pairs: int, follows: float) -> bool:
    """Return whether a length-only model, which follows length on a share of pairs, is credited with learning more."""
    longer = rng.random(pairs) < 0.62  # the longer response is the preferred one
    right = np.where(rng.random(pairs) < follows, longer, ~longer).astype(float)
    agrees = clustered_mean_ci(right, rounds=400)
    more = clustered_ci(
        lambda index: accuracy_gain_over_length(right[index], longer[index].astype(float)), pairs, rounds=400
    )
    return agrees.low > 0.5 and more.low > 0


def main() -> None:
    cases: dict[str, Callable[[np.random.Generator], bool]] = {
        "Did it get better? Equally good models, more asked as advised": asks_more
    }
    for runs in (2, 6, 12):
        for metric in ("loss", "accuracy"):
            cases[f"sweep: {runs} equal runs, {metric}"] = partial(separates, runs=runs, metric=metric)
    for pairs in (50, 200):
        for follows in (0.9, 1.0):
            cases[f"learned only length, follows it in {follows:.0%} of {pairs} judgements"] = partial(
                learned, pairs=pairs, follows=follows
            )
    for name, case in cases.items():
        wrong = sum(case(np.random.default_rng(seed)) for seed in range(ROUNDS))
        print(f"{wrong / ROUNDS:6.1%}  {name}", flush=True)


if __name__ == "__main__":
    main()
