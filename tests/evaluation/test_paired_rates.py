"""Rates on a benchmark and their paired differences, against statsmodels and simulation."""

from __future__ import annotations

import numpy as np
import pytest
from statsmodels.stats.contingency_tables import mcnemar
from statsmodels.stats.proportion import proportion_confint

from preftune.evaluation.verdict.paired_rates import Outcomes, compare_rates, estimate_rate


def make_pair(both: int, only_first: int, only_second: int, neither: int) -> tuple[Outcomes, Outcomes]:
    first = [True] * (both + only_first) + [False] * (only_second + neither)
    second = [True] * both + [False] * only_first + [True] * only_second + [False] * neither
    return Outcomes.from_flags(first), Outcomes.from_flags(second)


def test_one_outcome_per_prompt_gives_wilson_and_mcnemar():
    first, second = make_pair(30, 14, 4, 52)
    rate = estimate_rate(first)
    assert (rate.low, rate.high) == pytest.approx(proportion_confint(44, 100, method="wilson"))
    (difference,) = compare_rates([(first, second)])
    assert difference.p_value == pytest.approx(mcnemar([[30, 14], [4, 52]]).pvalue)
    # Bonett and Price: with p = 15/102 and q = 5/102, p - q ± 1.96 sqrt((p + q - (p - q)²) / 102).
    estimate = difference.estimate
    assert (estimate.value, estimate.low, estimate.high) == pytest.approx((0.1, 0.01424, 0.18184), abs=1e-4)
    assert difference.change == "higher"


def test_a_difference_that_is_significant_only_on_its_own_is_a_maybe():
    found = compare_rates([make_pair(30, 4, 14, 52), make_pair(30, 5, 5, 60), make_pair(30, 30, 0, 40)])
    assert [one.change for one in found] == ["maybe_lower", "unclear", "higher"]


def test_models_that_agree_on_a_few_prompts_are_not_known_to_be_equal():
    (difference,) = compare_rates([make_pair(2, 0, 0, 2)])
    assert difference.estimate.low < -0.4 and difference.estimate.high > 0.4


def test_the_rate_of_two_levels_is_the_mean_of_their_rates():
    outcomes = Outcomes([[[True], [False]], [[True], [True, True, False]]])
    assert estimate_rate(outcomes).value == pytest.approx((1 / 2 + 3 / 4) / 2)


def test_equal_models_with_correlated_instructions_are_rarely_told_apart():
    rng = np.random.default_rng(0)
    sizes = rng.integers(1, 4, 120)

    def draw() -> Outcomes:
        followed = [(rng.random(size) < skill).tolist() for size, skill in zip(sizes, rng.beta(0.5, 1, len(sizes)))]
        return Outcomes([[[all(one)] for one in followed], followed])

    found = [compare_rates([(draw(), draw())])[0] for _ in range(200)]
    assert sum(one.change != "unclear" for one in found) <= 16
    assert sum(one.estimate.low < 0 < one.estimate.high for one in found) >= 182
