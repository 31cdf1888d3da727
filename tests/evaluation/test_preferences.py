"""Figures on held-out preferences against loops, scipy, numbers worked by hand and laws."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from scipy import stats
from scipy.special import expit

from preftune.evaluation.preferences import (
    accuracy_gain_over_length,
    brier_score,
    calibration_error,
    compute_perplexity,
    compute_policy_metrics,
    compute_reward_metrics,
    find_preference_pairs,
    fit_temperature,
    negative_log_likelihood,
    pearson_correlation,
    predict_margins_from_length,
    spearman_correlation,
)
from preftune.statistics import clustered_ci, clustered_mean_ci, expected_calibration_error, pair_correctness
from tests import tiny

MARGINS = np.random.default_rng(5).normal(0.4, 1.5, 400)


def figures_of(found):
    assert len({f.key for f in found}) == len(found)
    return {f.key: f.estimate for f in found}


def many(count=40, width=3, seed=0, **changes):
    """Records with `width` responses of several lengths each, ranked, two records a prompt; and rewards that lean the right way."""
    rng = np.random.default_rng(seed)
    tokenized = [replace(tiny.record(5, tuple(rng.integers(1, 30, width)), seed=i), **changes) for i in range(count)]
    rewards = [
        tokenized_record.scores
        + rng.normal(0, 1, width)
        + 0.02 * np.array([len(r) for r in tokenized_record.responses])
        for tokenized_record in tokenized
    ]
    return tokenized, rewards, [f"p{i // 2}" for i in range(count)]


# --- calibration ----------------------------------------------------------------------------------------------------------------


def loop_ece(margins, bins=10):
    """Reward model metrics, computed by a loop over pairs and bins."""
    p = [1 / (1 + math.exp(-m)) for m in margins]
    total = 0.0
    for b in range(bins):
        low, high = 0.5 + b / bins / 2, 0.5 + (b + 1) / bins / 2
        members = [q for q in p if low <= max(q, 1 - q) < high or (b == bins - 1 and max(q, 1 - q) >= high)]
        if members:
            right = sum(1.0 if q > 0.5 else 0.5 if q == 0.5 else 0.0 for q in members) / len(members)
            total += len(members) / len(p) * abs(right - sum(max(q, 1 - q) for q in members) / len(members))
    return total


def test_ece_by_hand_and_by_a_loop():
    three = math.log(3)  # sigma is 3/4
    assert calibration_error(np.array([three, three, three, -three])) == pytest.approx(0.0, abs=1e-12)
    assert calibration_error(np.array([50.0, -50.0])) == pytest.approx(0.5)
    assert expected_calibration_error([0.55, 0.65, 0.75, 0.95], [1, 0, 1, 1], bins=5) == pytest.approx(0.35)
    assert calibration_error(MARGINS) == pytest.approx(loop_ece(MARGINS), abs=1e-12)
    assert calibration_error(np.round(MARGINS)) == pytest.approx(loop_ece(np.round(MARGINS)), abs=1e-12)  # with ties


def test_nll_and_brier_by_a_loop_and_without_overflow():
    for m, nll, square in zip(MARGINS, negative_log_likelihood(MARGINS), brier_score(MARGINS)):
        p = 1 / (1 + math.exp(-m))
        assert nll == pytest.approx(-math.log(p)) and square == pytest.approx((1 - p) ** 2)
    ends = np.array([-1e4, 0.0, 1e4])
    assert negative_log_likelihood(ends).tolist() == pytest.approx([1e4, math.log(2), 0.0])
    assert brier_score(ends).tolist() == pytest.approx([1.0, 0.25, 0.0])


def test_the_fitted_temperature_by_hand_and_by_a_grid():
    """3 of 4 right at margins of 2 ln 3: sigma is .75 at half the margin, so T = 2."""
    m = 2 * math.log(3)
    assert fit_temperature(np.array([m, m, m, -m])) == pytest.approx(2.0, rel=1e-6)
    grid = np.exp(np.linspace(-3, 3, 20001))
    best = grid[np.argmin([np.logaddexp(0, -MARGINS / t).mean() for t in grid])]
    assert fit_temperature(MARGINS) == pytest.approx(best, rel=1e-3)
    assert fit_temperature(7 * MARGINS) == pytest.approx(7 * fit_temperature(MARGINS), rel=1e-6)


def test_there_is_no_temperature_where_all_is_right_or_nothing_is_known():
    assert math.isnan(fit_temperature(np.array([1.0, 2.0])))  # T falls to 0
    assert math.isnan(fit_temperature(np.array([1.0, -1.0])))  # T grows without end
    assert math.isnan(fit_temperature(np.zeros(3)))


# --- intervals ------------------------------------------------------------------------------------------------------------------


def test_a_statistic_s_interval_is_that_of_the_mean_where_it_is_the_mean():
    names = np.repeat(np.arange(50), 8)
    ours = clustered_ci(lambda i: float(MARGINS[i].mean()), MARGINS.size, names, rounds=4000)
    mean = clustered_mean_ci(MARGINS, names, rounds=4000)
    assert (ours.value, ours.n, ours.clusters) == (pytest.approx(mean.value), 400, 50)
    assert (ours.low, ours.high) == pytest.approx((mean.low, mean.high), abs=0.02)


def test_the_interval_of_a_correlation_covers_the_truth_although_prompts_differ():
    """x and y share nothing but 25 prompts' own levels of each: pairs of a prompt are no independent evidence."""
    rng, inside, naive = np.random.default_rng(2), 0, 0
    for seed in range(100):
        x, y = (np.repeat(rng.standard_normal(25), 6) + 0.3 * rng.standard_normal(150) for _ in range(2))
        relation = lambda i, x=x, y=y: pearson_correlation(x[i], y[i])
        ours = clustered_ci(relation, 150, np.repeat(np.arange(25), 6), rounds=150, seed=seed)
        alone = clustered_ci(relation, 150, None, rounds=150, seed=seed)
        inside += ours.low <= 0 <= ours.high
        naive += alone.low <= 0 <= alone.high
    assert 0.87 <= inside / 100 <= 0.99 and naive / 100 < 0.75


def test_an_interval_that_cannot_be_made_says_why():
    one = clustered_ci(lambda i: 1.0, 3, ["a"] * 3)
    assert math.isnan(one.low) and "one cluster" in one.method
    undefined = clustered_ci(lambda i: math.nan, 3)
    assert math.isnan(undefined.value) and math.isnan(undefined.low) and "not defined" in undefined.method
    assert clustered_ci(lambda i: 1.0, 0).method == "no values"
    sometimes = clustered_ci(lambda i: math.nan if 0 in i else 1.0 if 1 in i else 0.5, 4, ["a", "b", "c", "d"])
    assert math.isnan(sometimes.value)
    some = clustered_ci(lambda i: float(i.mean()) if 3 in i else math.nan, 4, ["a", "b", "c", "d"])
    assert "left out" in some.method and some.low < some.value < some.high


@pytest.mark.parametrize("wrong", [{"level": 1.5}, {"rounds": 0}, {"clusters": ["a"]}])
def test_wrong_words_are_refused(wrong):
    with pytest.raises(ValueError):
        clustered_ci(lambda i: 1.0, 2, **wrong)


# --- length ---------------------------------------------------------------------------------------------------------------------


def test_correlations_equal_scipy_s():
    x, y = MARGINS[:60], np.round(MARGINS[60:120] + 0.5 * MARGINS[:60])
    assert pearson_correlation(x, y) == pytest.approx(stats.pearsonr(x, y).statistic)
    assert spearman_correlation(x, y) == pytest.approx(stats.spearmanr(x, y).statistic)
    assert math.isnan(pearson_correlation(x, np.ones(60)))


def test_length_within_a_prompt_does_not_see_differences_between_prompts():
    """Within each prompt the longer response scores less; across prompts long prompts' responses score more."""
    tokenized = [tiny.record(4, (10 * k, 10 * k + 5), seed=k) for k in range(1, 9)]
    rewards = [np.array([10.0 * k, 10.0 * k - 1]) for k in range(1, 9)]
    found = figures_of(compute_reward_metrics(rewards, tokenized, [t.id for t in tokenized]))
    lengths, flat = np.array([len(r) for t in tokenized for r in t.responses]), np.concatenate(rewards)
    assert (
        found["length_pearson"].value == pytest.approx(np.corrcoef(lengths, flat)[0, 1])
        and found["length_pearson"].value > 0.9
    )
    assert found["length_pearson_within"].value == pytest.approx(-1) == found["length_spearman_within"].value


def test_prompts_with_more_responses_do_not_tilt_the_relation_within_a_prompt():
    """Two responses to one prompt, five to another, each in the order of their lengths: the relation is perfect in ranks."""
    tokenized = [
        tiny.record(4, (3, 9), seed=1),
        tiny.record(4, (20, 12, 30, 5, 8), seed=2),
        tiny.record(4, (7,), seed=3),
    ]
    lengths = [np.array([len(r) for r in t.responses], dtype=float) for t in tokenized]
    falling = figures_of(compute_reward_metrics([-(v**3) for v in lengths], tokenized, [t.id for t in tokenized]))
    assert falling["length_spearman_within"].value == pytest.approx(-1) == falling["length_spearman"].value
    mixed = [np.array([1.0, 2.0]), np.array([3.0, 1.0, 2.0, 4.0, 5.0]), np.array([9.0])]
    ranks = (
        [stats.rankdata(v) - (len(v) + 1) / 2 for v in mixed],
        [stats.rankdata(v) - (len(v) + 1) / 2 for v in lengths],
    )
    expected = np.corrcoef(*(np.concatenate(side) for side in ranks))[0, 1]
    found = figures_of(compute_reward_metrics(mixed, tokenized, [t.id for t in tokenized]))
    assert found["length_spearman_within"].value == pytest.approx(expected)


# --- pairs and groups -----------------------------------------------------------------------------------------------------------


def test_pairs_follow_the_preference_and_ties_count_one_half():
    two = find_preference_pairs([tiny.record(6, (4, 7), seed=1), tiny.record(3, (5, 2, 3), seed=2)])
    assert two.margins([np.array([1.0, 3.0]), np.array([5.0, 1.0, 2.0])]).tolist() == [-2.0, 4.0, 3.0, -1.0]
    assert two.record.tolist() == [0, 1, 1, 1]
    tokenized, rewards, prompts = many()
    rewards = [np.zeros(3) for _ in rewards]
    found = figures_of(compute_reward_metrics(rewards, tokenized, prompts))
    assert (
        found["accuracy"].value == 0.5
        and found["nll"].value == pytest.approx(math.log(2))
        and found["brier"].value == 0.25
    )


def test_accuracy_against_a_loop_over_pairs_with_clusters_by_prompt():
    tokenized, rewards, prompts = many()
    right = [float(r[i] > r[j]) for r in rewards for i in range(3) for j in range(i + 1, 3)]
    found = figures_of(compute_reward_metrics(rewards, tokenized, prompts))
    assert found["accuracy"].value == pytest.approx(sum(right) / len(right))
    assert (found["accuracy"].n, found["accuracy"].clusters) == (120, 20)
    assert found["margin_median"].value == pytest.approx(
        np.median([r[i] - r[j] for r in rewards for i in range(3) for j in range(i + 1, 3)])
    )
    longer = [
        (len(t.responses[i]) > len(t.responses[j])) + 0.5 * (len(t.responses[i]) == len(t.responses[j]))
        for t in tokenized
        for i in range(3)
        for j in range(i + 1, 3)
    ]
    assert found["length_accuracy"].value == pytest.approx(np.mean(longer))


@pytest.mark.long
def test_a_constant_for_each_prompt_and_the_order_of_responses_change_nothing():
    tokenized, rewards, prompts = many()
    before = figures_of(compute_reward_metrics(rewards, tokenized, prompts))
    shifted = figures_of(compute_reward_metrics([r + 7.0 * i for i, r in enumerate(rewards)], tokenized, prompts))
    turned = [t.keep([2, 0, 1]) for t in tokenized]
    again = figures_of(compute_reward_metrics([r[[2, 0, 1]] for r in rewards], turned, prompts))
    for key, one in before.items():
        if key not in ("length_pearson", "length_spearman"):
            assert shifted[key].value == pytest.approx(one.value, abs=1e-9), key
        assert again[key].value == pytest.approx(one.value, abs=1e-9), key


def test_by_source_and_by_strength():
    tokenized, _, prompts = many(8, 2)
    tokenized = [
        replace(t, source="ab"[i % 2], margin=np.array([[0.0, 1.0 + i // 4], [0.0, 0.0]]))
        for i, t in enumerate(tokenized)
    ]
    found = figures_of(
        compute_reward_metrics([np.array([margin, 0.0]) for margin in (1, -1, 1, -1, 1, 1, -1, 1)], tokenized, prompts)
    )
    assert {key.removeprefix("accuracy/"): (e.value, e.n) for key, e in found.items() if key.startswith("accuracy/")} == {
        "source/a": (0.75, 4), "source/b": (0.5, 4), "strength/1": (0.5, 4), "strength/2": (0.75, 4)
    }  # fmt: skip


def test_many_strengths_are_put_into_four_equal_groups_weakest_first():
    tokenized, _, prompts = many(40, 2)
    tokenized = [replace(t, margin=np.array([[0.0, 1.0 + i], [0.0, 0.0]])) for i, t in enumerate(tokenized)]
    rewards = [np.array([margin, 0.0]) for margin in np.arange(40.0) - 9.5]
    found = [
        f.estimate
        for f in compute_reward_metrics(rewards, tokenized, prompts)
        if f.key.startswith("accuracy/strength/")
    ]
    assert [one.n for one in found] == [10, 10, 10, 10] and [one.value for one in found] == [0.0, 1.0, 1.0, 1.0]


def test_the_five_strengths_of_a_usual_scale_stay_apart():
    tokenized, rewards, prompts = many(40, 2)
    tokenized = [replace(t, margin=np.array([[0.0, 1.0 + i % 5], [0.0, 0.0]])) for i, t in enumerate(tokenized)]
    found = [
        f.key for f in compute_reward_metrics(rewards, tokenized, prompts) if f.key.startswith("accuracy/strength/")
    ]
    assert found == [f"accuracy/strength/{n}" for n in range(1, 6)]


def test_without_sources_strengths_or_several_attributes_there_are_no_groups():
    tokenized, rewards, prompts = many(8, 2)
    assert not [f.key for f in compute_reward_metrics(rewards, tokenized, prompts) if "/" in f.key]


def test_by_attribute_each_attribute_orders_its_own_pairs():
    nan = math.nan
    ratings = {"helpful": np.array([3.0, 1, 2]), "brief": np.array([1.0, 1, nan])}
    tokenized = [replace(t, ratings=ratings) for t in many(6)[0]]
    rewards = [np.array([3.0, 2.0, 1.0])] * 6
    found = figures_of(compute_reward_metrics(rewards, tokenized, [t.id for t in tokenized]))
    by_attribute = {key: (pytest.approx(e.value), e.n) for key, e in found.items() if "attribute" in key}
    assert by_attribute == {"accuracy/attribute/helpful": (2 / 3, 18)}  # `brief` is a tie


@pytest.mark.parametrize(
    ("taste", "certain"),
    [
        (lambda length: length / 40, False),
        (lambda length: -length / 40, False),
        (lambda length: -abs(length - 100) / 20, False),  # a middle length: once called "more than length" in 98%
        (lambda length: -abs(length - 100), True),
    ],
    ids=["long", "short", "middle", "always the middle"],
)
def test_a_model_that_learned_only_length_is_never_shown_to_know_more(taste: Any, certain: bool) -> None:
    """People choose by length and chance, or by length alone. The model's scores are exactly their taste."""
    rng, wrong = np.random.default_rng(0), 0
    for _ in range(20):
        first, second = rng.gamma(6, 17, (2, 200)).round() + 5
        likes = taste(first) - taste(second)
        chosen = likes > 0 if certain else rng.random(200) < expit(likes)
        better, worse, margins = (
            np.where(chosen, first, second),
            np.where(chosen, second, first),
            np.where(chosen, likes, -likes),
        )
        rules = [
            pair_correctness(one)
            for one in (margins, better - worse, predict_margins_from_length(margins, better, worse, np.arange(200)))
        ]
        wrong += (
            clustered_ci(
                lambda index, rules=rules: accuracy_gain_over_length(*(one[index] for one in rules)), 200, rounds=200
            ).low
            > 0
        )
    assert wrong <= 2


def test_a_model_that_knows_more_than_length_is_shown_to() -> None:
    """People want a middle length and a good answer, and the model knows both."""
    rng = np.random.default_rng(0)
    lengths, good = rng.gamma(6, 17, (2, 400)).round() + 5, rng.normal(0, 2, (2, 400))
    likes = np.subtract(*(good - abs(lengths - 100) / 20))
    sides = np.where(likes > 0, lengths, lengths[::-1])
    known = predict_margins_from_length(abs(likes), *sides, np.arange(400))
    assert (
        0.6 < pair_correctness(known).mean() < 0.85
        and accuracy_gain_over_length(np.ones(400), pair_correctness(sides[0] - sides[1]), pair_correctness(known))
        > 0.15
    )


def test_more_than_length_by_hand() -> None:
    half = np.arange(4) % 2
    assert (
        accuracy_gain_over_length(np.array([1, 1, 1, 0]), np.array([1, 0, 0, 0]), half) == 0
        and accuracy_gain_over_length(np.ones(4), half, half) == 0.5
    )
    assert accuracy_gain_over_length(np.ones(4), half, np.ones(4)) == 0
    assert not predict_margins_from_length(np.ones(3), np.full(3, 7.0), np.full(3, 7.0), np.arange(3)).any()
    assert predict_margins_from_length(np.zeros(0), np.zeros(0), np.zeros(0), np.zeros(0)).size == 0


# --- a policy -------------------------------------------------------------------------------------------------------------------


def test_policy_figures_by_hand():
    tokenized = [tiny.record(4, (10, 5), seed=1), tiny.record(4, (4, 8), seed=2)]
    logps, reference = (
        [np.array([-10.0, -8.0]), np.array([-4.0, -12.0])],
        [np.array([-12.0, -8.0]), np.array([-4.0, -13.0])],
    )
    found = figures_of(compute_policy_metrics(logps, reference, tokenized, ["a", "b"]))
    assert found["accuracy"].value == 0.5  # +2 against 0, 0 against +1
    assert found["margin_mean"].value == pytest.approx((2 - 1) / 2)
    assert found["logp_accuracy"].value == 0.5  # -10 < -8, -4 > -12
    assert found["mean_logp_accuracy"].value == 1.0  # -1 > -1.6, -1 > -1.5
    assert found["length_accuracy"].value == 0.5
    assert found["perplexity"].value == pytest.approx(math.exp(14 / 14)) and found[
        "reference_perplexity"
    ].value == pytest.approx(math.exp(16 / 14))
    assert found["best_length"].value == 7.0
    assert "accuracy" not in figures_of(compute_policy_metrics(logps, None, tokenized, ["a", "b"]))


def test_perplexity_weighs_tokens_and_demonstrations_need_no_pair():
    figure = compute_perplexity(np.array([2.0, 30.0]), np.array([2.0, 10.0]), ["a", "b"])
    assert figure.estimate.value == pytest.approx(math.exp(32 / 12))
    alone = [tiny.record(4, (3,), seed=1), tiny.record(4, (6,), seed=2)]
    found = figures_of(compute_policy_metrics([np.array([-3.0]), np.array([-6.0])], None, alone, ["a", "b"]))
    assert set(found) == {"perplexity", "best_length"} and found["perplexity"].value == pytest.approx(math.e)


def test_margins_of_one_prompt_have_no_interval():
    tokenized = [tiny.record(4, (3, 5), seed=i) for i in (1, 2)]
    found = figures_of(
        compute_reward_metrics(
            [tokenized_record.scores * margin for tokenized_record, margin in zip(tokenized, (1.0, 3.0))],
            tokenized,
            ["a", "a"],
        )
    )
    for one in (found["margin_mean"], found["margin_median"]):
        assert math.isnan(one.low) and math.isnan(one.high)
