"""The anytime-valid test for votes, which arrive over time and are checked repeatedly.

A fixed-sample test finds a difference between two equal models in 30% of cases if it is checked after each of 300
votes. This test is a bet at fair odds on every question (`statistics.betting_e_value`). Its false-positive rate is at
most 5%, however often it is checked and whenever voting stops. That takes more votes: 39 wins of 60 are not enough,
42 are.

- Votes on the same question are correlated, so a question counts once, with their mean. A later vote changes this mean
  after the bet, which is a second chance: the evidence must be twice as strong with two votes per question, and so on.
- With several models, the threshold is multiplied by the number of pairs, so that all verdicts hold simultaneously.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence

import numpy as np
from numpy.typing import ArrayLike, NDArray

from preftune.evaluation.ratings import (
    encode_groups,
)
from preftune.statistics import Estimate, betting_e_value

Floats = NDArray[np.float64]
CONFIDENCE_LEVEL = 0.95
"""The probability of never declaring equal models different, however often the result is checked as votes arrive."""
MIN_COMPARISONS = 5


def anytime_valid_mean(outcomes: ArrayLike, questions: Sequence[Hashable], level: float = CONFIDENCE_LEVEL) -> Estimate:
    """Return the mean over questions of [N] outcomes in [0, 1], with the anytime-valid interval of a `Verdict`."""
    outcome = np.asarray(outcomes, dtype=np.float64)
    return compute_confidence_sequence(
        outcome.size, compute_question_means(outcome, questions), compute_evidence_threshold(questions, level), level
    )


def compute_question_means(outcome: Floats, questions: Sequence[Hashable]) -> Floats:
    """Return the mean outcome of each question."""
    index, counts = encode_groups(questions)
    means: Floats = np.bincount(index, outcome) / counts
    return means


def compute_evidence_threshold(questions: Sequence[Hashable], level: float, pairs: int = 1) -> float:
    """Return the e-value needed to reject: 20 at 95%, more with several votes per question or several model pairs."""
    _, counts = encode_groups(questions)
    return pairs * float((counts**2).sum() / counts.sum()) / (1 - level)


def compute_confidence_sequence(n: int, means: Floats, threshold: float, level: float) -> Estimate:
    """Return the mean over questions, with the interval of all means whose e-value stays below `threshold`."""
    values, counts = np.unique(means, return_counts=True)
    mean = float(values @ counts / counts.sum())

    def bisect_bound(outside: float) -> float:
        inside = mean
        if inside == outside:
            return outside
        for _ in range(20):
            middle = (inside + outside) / 2
            if betting_e_value(values, counts, middle) < threshold:
                inside = middle
            else:
                outside = middle
        return outside

    return Estimate(mean, bisect_bound(0.0), bisect_bound(1.0), n, len(means), level, f"bets on {len(means)} questions")
