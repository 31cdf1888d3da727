"""Compare two models on the same benchmark items: rates, their paired difference, and which differences are real."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
from scipy.special import ndtri

from preftune.evaluation.verdict.several_models import sign_flip_test
from preftune.statistics import Estimate, Floats, holm_correction, proportion_ci

RateChange = Literal["higher", "lower", "maybe_higher", "maybe_lower", "unclear"]
"""`maybe`: significant on its own, but not after the correction for the number of rates."""


@dataclass(frozen=True)
class Outcomes:
    """Binary outcomes on P prompts, at one or more levels. The rate is the mean of the levels' rates.

    `levels[level][prompt]` lists that prompt's outcomes: one for an accuracy, or one for each of its instructions.
    """

    levels: Sequence[Sequence[Sequence[bool]]]

    @classmethod
    def from_flags(cls, flags: Sequence[bool]) -> Outcomes:
        """Return the outcomes of prompts that have one each."""
        return cls([[[bool(flag)] for flag in flags]])

    def linearize(self) -> Floats:
        """Return [P] independent values whose mean is the rate, with its variance (the delta method for a ratio)."""
        values = []
        for level in self.levels:
            hits = np.array([sum(outcomes) for outcomes in level], dtype=float)
            sizes = np.array([len(outcomes) for outcomes in level], dtype=float)
            rate = hits.sum() / sizes.sum()
            values.append(rate + (hits - rate * sizes) / sizes.mean())
        return np.asarray(np.mean(values, axis=0))

    def flatten(self) -> tuple[Floats, list[int]]:
        """Return all outcomes, and the index of the prompt of each."""
        items = [(hit, prompt) for level in self.levels for prompt, hits in enumerate(level) for hit in hits]
        return np.array([hit for hit, _ in items], dtype=float), [prompt for _, prompt in items]


@dataclass(frozen=True)
class RateDifference:
    """The first model's rate minus the second's."""

    estimate: Estimate
    p_value: float
    """Of the exact paired test, before the correction."""
    change: RateChange


def estimate_rate(outcomes: Outcomes, level: float = 0.95) -> Estimate:
    """Return the rate with Wilson's interval, at the effective sample size if a prompt has several outcomes."""
    values = outcomes.linearize()
    count = len(values)
    rate = float(np.clip(values.mean(), 0, 1))
    effective = count
    if values.var() > 1e-12:
        effective = min(len(outcomes.flatten()[1]), max(1, round(count * rate * (1 - rate) / values.var())))
    wilson = proportion_ci(rate * effective, effective, level)
    return Estimate(rate, wilson.low, wilson.high, count, count, level, "Wilson")


def compare_rates(pairs: Sequence[tuple[Outcomes, Outcomes]], level: float = 0.95) -> list[RateDifference]:
    """Compare two models on each of several rates, with Holm's correction over all of them.

    The test is McNemar's exact test, or its generalization that swaps the models prompt by prompt.
    """
    p_values = []
    for first, second in pairs:
        first_hits, prompts = first.flatten()
        second_hits, _ = second.flatten()
        p_values.append(sign_flip_test((1 + first_hits - second_hits) / 2, prompts))
    corrected = holm_correction(np.array(p_values))
    differences = []
    for (first, second), p_value, corrected_p in zip(pairs, p_values, corrected, strict=True):
        estimate = _estimate_difference(first.linearize() - second.linearize(), level)
        change: RateChange = "unclear"
        if corrected_p <= 1 - level:
            change = "higher" if estimate.value > 0 else "lower"
        elif p_value <= 1 - level:
            change = "maybe_higher" if estimate.value > 0 else "maybe_lower"
        differences.append(RateDifference(estimate, p_value, change))
    return differences


def _estimate_difference(differences: Floats, level: float) -> Estimate:
    """Return the mean with Bonett and Price's adjusted Wald interval, which adds one win and one loss.

    A bootstrap would give a width of zero to models that agree on every prompt, however few there are.
    """
    adjusted = np.concatenate([differences, [1.0, -1.0]])
    margin = float(ndtri(0.5 + level / 2) * adjusted.std() / np.sqrt(len(adjusted)))
    low = max(-1.0, float(adjusted.mean()) - margin)
    high = min(1.0, float(adjusted.mean()) + margin)
    count = len(differences)
    return Estimate(round(float(differences.mean()), 12), low, high, count, count, level, "paired, adjusted Wald")
