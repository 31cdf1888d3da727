"""Power analysis for the sequential test: the smallest detectable win rate, and the number of prompts needed."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Hashable, Sequence

import numpy as np
from numpy.typing import ArrayLike
from scipy.special import betaincinv, ndtri

from preftune.evaluation.verdict.sequential import (
    CONFIDENCE_LEVEL,
    Floats,
    compute_evidence_threshold,
    compute_question_means,
)
from preftune.language import plural, t
from preftune.statistics import betting_e_value

POWER = 0.8
"""The statistical power used for detectable differences and required sample sizes."""
MAX_EXTRA_QUESTIONS = 2000
"""A difference that takes more questions than this to detect is treated as none."""
NEGLIGIBLE_DIFFERENCE = 0.1
"""A win rate between 40% and 60% is too small a difference to matter."""


def min_detectable_difference(
    outcomes: ArrayLike, prompts: Sequence[Hashable], level: float = CONFIDENCE_LEVEL, pairs: int = 1
) -> float:
    """Return the smallest distance from 50% detectable with probability `POWER`, given these prompts and ties."""
    means = compute_question_means(np.asarray(outcomes, dtype=np.float64), prompts)
    threshold = compute_evidence_threshold(prompts, level, pairs)
    spread = float(np.sqrt(np.square(means - 0.5).mean())) or 0.5
    win_rate = _solve_win_rate(len(means), threshold, spread)
    return spread if win_rate is None else win_rate - 0.5


def min_detectable_win_rate(
    prompts: int, level: float = CONFIDENCE_LEVEL, pairs: int = 1, votes_per_prompt: int = 1
) -> float | None:
    """Return the smallest true win rate detected with probability `POWER`, or None if no outcome could be decisive.

    This is for planning, so it assumes the outcomes that vary most: no ties, and votes on one prompt that always agree.
    """
    return _solve_win_rate(prompts, compute_evidence_threshold([0] * votes_per_prompt, level, pairs), spread=0.5)


def detectable_percent(
    prompts: int, level: float = CONFIDENCE_LEVEL, pairs: int = 1, votes_per_prompt: int = 1
) -> int | None:
    """Return `min_detectable_win_rate` in percent, rounded up so that it promises no more than the test delivers."""
    win_rate = min_detectable_win_rate(prompts, level, pairs, votes_per_prompt)
    return None if win_rate is None else math.ceil(100 * win_rate)


def describe_power(prompts: int, level: float = CONFIDENCE_LEVEL, pairs: int = 1, votes_per_prompt: int = 1) -> str:
    """Say, before a comparison starts, what difference it can detect."""
    percent = detectable_percent(prompts, level, pairs, votes_per_prompt)
    if percent is None:
        return plural(
            "{n} prompt is too few to detect a difference, even if one model always wins.",
            "{n} prompts are too few to detect a difference, even if one model always wins.",
            n=prompts,
        )
    text = (
        "{n} prompts detect a true win rate of {percent}% or more ({power:.0%} power, without ties). "
        "Smaller differences may be missed."
    )
    return t(text, n=prompts, percent=percent, power=POWER)


def _solve_win_rate(prompts: int, threshold: float, spread: float) -> float | None:
    """Return the win rate whose e-value reaches `threshold` with probability `POWER`, for outcomes 0.5 +- `spread`."""

    def is_decisive(wins: int) -> bool:
        return bool(betting_e_value([0.5 + spread, 0.5 - spread], [wins, prompts - wins]) >= threshold)

    wins_needed = bisect_left(range(prompts + 1), True, lo=prompts // 2, key=is_decisive)
    if wins_needed > prompts:
        return None
    win_probability = betaincinv(wins_needed, prompts - wins_needed + 1, POWER)  # inverts the binomial tail
    return float(0.5 + spread * (2 * win_probability - 1))


def estimate_questions_needed(differences: Floats, threshold: float) -> int | None:
    """Estimate how many more questions would detect the observed difference with probability `POWER`.

    If the observed difference is tiny, plan for `NEGLIGIBLE_DIFFERENCE` instead, and return None if there are already
    enough questions for that.
    """
    annotated = len(differences)
    observed_spread = float(np.sqrt(np.square(differences).mean()))

    def sample_size(difference: float, spread: float) -> int:
        return bisect_left(
            range(2 * MAX_EXTRA_QUESTIONS), True, lo=1, key=lambda n: _has_power(n, difference, spread, threshold)
        )

    total = sample_size(abs(float(differences.mean())), observed_spread)
    if total == 2 * MAX_EXTRA_QUESTIONS or total - annotated > MAX_EXTRA_QUESTIONS:
        total = sample_size(NEGLIGIBLE_DIFFERENCE, 0.5)
        return total - annotated if total > annotated else None
    return max(total - annotated, 1)


def _has_power(questions: int, difference: float, spread: float, threshold: float) -> bool:
    """Return whether this many questions detect a win rate `difference` away from 50% with probability `POWER`.

    Each outcome is 0.5 +- `spread`, and the better model gets the number of wins that it reaches with that probability.
    """
    if difference < 1e-9:
        return False
    lower_bound = difference - ndtri(POWER) * np.sqrt(max(spread**2 - difference**2, 0.0) / questions)
    share = np.clip(0.5 + lower_bound / spread / 2, 0.5, 1)
    return bool(
        betting_e_value([0.5 + spread, 0.5 - spread], [questions * share, questions * (1 - share)]) >= threshold
    )
