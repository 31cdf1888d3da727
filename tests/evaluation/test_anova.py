"""Settings compared over seeds: against scipy and statsmodels, and against simulations with a known truth."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import pytest
import statsmodels.api as sm
from scipy import stats

from preftune.evaluation.verdict import RunRanking, RunResult, rank_settings_over_seeds
from studies.sweep_power import Scenario, rank_scores, simulate_rate

TUKEY_LEVEL = 0.96
"""With three or more settings, one of the five percent goes to finding noisy settings."""


def rank(values: Mapping[str, Sequence[float]], metric: str = "loss", resolution: float = 0.0) -> RunRanking:
    runs = {f"{name}{seed}": (name, str(seed)) for name in values for seed in range(len(values[name]))}
    results = [RunResult(run, values[name][int(seed)], None, None) for run, (name, seed) in runs.items()]
    results.sort(key=lambda result: result.value, reverse=metric != "loss")
    unit = "accuracy" if metric == "accuracy" else ""
    return rank_settings_over_seeds(RunRanking(metric, "Best", unit, results, resolution=resolution), runs)


def gap_interval(ranking: RunRanking, name: str) -> tuple[float, float]:
    gap = ranking.gap(next(result for result in ranking.results if result.name == name))
    assert gap is not None
    return gap.low, gap.high


def test_two_settings_get_the_paired_t_test() -> None:
    values = {"a": [0.50, 0.62, 0.55], "b": [0.60, 0.74, 0.69]}
    assert gap_interval(rank(values), "b") == pytest.approx(
        stats.ttest_rel(values["b"], values["a"]).confidence_interval()
    )


def test_shared_seeds_are_blocks() -> None:
    values = {"a": [0.50, 0.62, 0.55], "b": [0.60, 0.74, 0.69], "c": [0.61, 0.70, 0.66]}
    design = np.hstack([np.repeat(np.eye(3), 3, axis=0), np.tile(np.eye(3), (3, 1))[:, 1:]])  # settings, then seeds
    fit = sm.OLS(np.ravel(list(values.values())), design).fit()
    contrast = fit.t_test([-1, 1, 0, 0, 0])
    margin = stats.studentized_range.ppf(TUKEY_LEVEL, 3, fit.df_resid) / np.sqrt(2) * contrast.sd.item()
    ranking = rank(values)
    assert gap_interval(ranking, "b") == pytest.approx(
        (contrast.effect.item() - margin, contrast.effect.item() + margin)
    )
    assert [result.name for result in ranking.results] == [
        "a",
        "c",
        "b",
    ] and "mean over 3 seeds: a" in ranking.sentence()


def test_after_a_failed_run_the_intervals_are_tukey_kramer_s() -> None:
    values = {"a": [0.50, 0.62, 0.55], "b": [0.60, 0.74], "c": [0.61, 0.70, 0.66]}
    expected = stats.tukey_hsd(*values.values()).confidence_interval(TUKEY_LEVEL)
    assert gap_interval(rank(values), "b") == pytest.approx((expected.low[1, 0], expected.high[1, 0]))


def test_a_setting_with_one_run_borrows_the_variance_of_the_others() -> None:
    assert rank({"a": [0.50, 0.51, 0.52], "b": [0.9]}).tied_with_best == []


def test_settings_that_diverge_do_not_hide_the_differences_between_the_others() -> None:
    values = {"a": [0.50, 0.51, 0.49], "b": [0.60, 0.59, 0.61], "c": [2.0, 9.0, 4.0], "d": [8.0, 3.0, 12.0]}
    ranking = rank(values)
    assert ranking.tied_with_best == ["c", "d"], "three such runs say little about their mean"
    assert ranking.results[0].low == pytest.approx(0.5, abs=0.03)


def test_intervals_stay_within_the_range_of_the_metric() -> None:
    accuracy = rank({"a": [0.4375, 0.75], "b": [0.625, 0.25]}, "accuracy")
    assert accuracy.shown(accuracy.results[0]) == "59.4% (0.0% to 100.0%)"
    assert gap_interval(accuracy, "b") == (-1, 1) and accuracy.ends(accuracy.results[1]) == (0, 1)
    assert rank({"a": [0.1, 0.9], "b": [1.0, 0.3]}).results[0].low == 0
    negative_loss = rank({"a": [-0.1, 0.9], "b": [1.0, 0.3]}).results[0].low
    assert negative_loss is not None and negative_loss < 0


def test_one_more_correct_pair_with_both_seeds_is_no_certain_lead() -> None:
    values = {"a": [11 / 16, 10 / 16], "b": [10 / 16, 9 / 16]}
    assert rank(values, "accuracy", resolution=1 / 16).tied_with_best == ["b"]


@pytest.mark.long
def test_false_alarms_are_rare_and_a_clear_lead_is_found() -> None:
    assert simulate_rate(Scenario(seed_std=3), settings=4, seeds=3, sweeps=1000) <= 0.055
    assert simulate_rate(Scenario(lead=4), settings=4, seeds=3, sweeps=300) >= 0.62


@pytest.mark.long
@pytest.mark.parametrize("seed_std", [0, 5])
def test_the_interval_of_a_mean_covers_the_truth_with_and_without_a_seed_effect(seed_std: float) -> None:
    rng, covered = np.random.default_rng(0), []
    for _ in range(600):
        scores = rng.normal(size=(4, 3)) + seed_std * rng.normal(size=3)
        result = next(result for result in rank_scores(scores).results if result.name == "0")
        assert result.low is not None and result.high is not None
        covered.append(result.low <= 0 <= result.high)
    assert 0.91 <= np.mean(covered) <= 0.98
