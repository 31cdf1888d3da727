"""Bradley-Terry ratings against hand-worked numbers, statsmodels, and simulated judgements whose truth is known."""

import math
from dataclasses import replace

import numpy as np
import pytest
import statsmodels.api as sm
from scipy.special import expit
from statsmodels.stats.multitest import multipletests

from preftune.evaluation import ratings
from preftune.evaluation.ratings import ELO_PER_LOGIT, Clustering, ModelComparison, fit_bradley_terry, holm_correction
from preftune.feedback.models import rank_models

EXACT = 1e-9
"""A ridge too small to matter."""


def battles(first: str, second: str, *outcomes: float) -> list[ModelComparison]:
    return [ModelComparison(first, second, outcome) for outcome in outcomes]


@pytest.mark.parametrize(("outcomes", "gap"), [((1, 1, 1, 0), math.log(3)), ((1, 1, 1, 0, 0.5, 0.5), math.log(2))])
def test_bradley_terry_by_hand(outcomes: tuple[float, ...], gap: float) -> None:
    found = {r.model: r.points for r in fit_bradley_terry(battles("a", "b", *outcomes), EXACT).ratings}
    assert found["a"] - found["b"] == pytest.approx(ELO_PER_LOGIT * gap, abs=1e-4)


def test_a_balanced_circle_has_equal_ratings() -> None:
    found = fit_bradley_terry([*battles("a", "b", 1), *battles("b", "c", 1), *battles("c", "a", 1)]).ratings
    assert [r.points for r in found] == pytest.approx([1000] * 3)
    assert {(r.best_rank, r.worst_rank) for r in found} == {(1, 3)}, "verdicts on pairs give ranks"


def test_a_model_that_never_lost_has_a_finite_rating() -> None:
    """Ratings 1.93, -1.05 and -0.88 with a ridge of 0.5: a beat b 20 of 20 times, b and c won 5 each."""
    found = fit_bradley_terry([*battles("a", "b", *[1] * 20), *battles("b", "c", *[1, 0] * 5)], ridge=0.5).ratings
    assert {r.model: round((r.points - 1000) / ELO_PER_LOGIT, 2) for r in found} == {"a": 1.93, "b": -1.05, "c": -0.88}


def test_it_is_the_logistic_regression_of_statsmodels_with_its_clustered_errors() -> None:
    rng = np.random.default_rng(0)
    people = np.repeat(np.arange(12), 25)
    left = rng.choice([-1.0, 1.0], 300)
    won = rng.random(300) < expit(0.7 + 0.4 * left + rng.normal(0, 0.8, 12)[people])
    given = [
        ModelComparison("a", "b", float(w), int(p), None, {"left": s})
        for w, p, s in zip(won, people, left, strict=True)
    ]
    ladder = fit_bradley_terry(given, EXACT)
    peer = sm.Logit(won.astype(float), np.column_stack([np.ones(300), left])).fit(
        disp=0, cov_type="cluster", cov_kwds={"groups": people}
    )
    points = {r.model: r for r in ladder.ratings}
    assert (points["a"].points - points["b"].points) / ELO_PER_LOGIT == pytest.approx(peer.params[0], abs=1e-5)
    assert ladder.effects[0].value == pytest.approx(peer.params[1], abs=1e-5)
    # each model's interval is half as wide as that of their difference; statsmodels also multiplies by (n - 1) / (n - k)
    from scipy.stats import t

    error = (points["a"].high - points["a"].points) / ELO_PER_LOGIT * 2 / t.ppf(0.975, 11)
    assert error == pytest.approx(peer.bse[0], rel=5e-3)


def test_ratings_of_many_judgements_take_few_passes_over_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sums over thousands of judgements are not exact to the last digit: a fit that waits for this goes on and on."""
    rng, passes = np.random.default_rng(0), list[int]()
    design = np.column_stack([rng.choice([-1.0, 0.0, 1.0], (20_000, 3)), rng.normal(0, 1, 20_000)])
    won = (rng.random(20_000) < expit(design @ [0.5, 0.0, -0.5, 0.2])).astype(float)
    monkeypatch.setattr(ratings, "expit", lambda x: passes.append(1) or expit(x))
    found, _ = ratings.fit_logistic_regression(design, won, np.eye(4) * 1e-9)
    assert found == pytest.approx(sm.Logit(won, design).fit(disp=0, tol=1e-12).params, abs=1e-7) and len(passes) < 50


def simulated(
    seed: int, truth: list[float], annotators: int = 30, prompts: int = 60, each: int = 20
) -> list[ModelComparison]:
    """Judgements by people with tastes of their own, of prompts that suit some models."""
    rng = np.random.default_rng(seed)
    taste, suits = rng.normal(0, 0.4, (annotators, len(truth))), rng.normal(0, 0.4, (prompts, len(truth)))
    who, what = np.repeat(np.arange(annotators), each), rng.integers(0, prompts, annotators * each)
    first = rng.integers(0, len(truth), len(who))
    second = (first + rng.integers(1, len(truth), len(who))) % len(truth)
    strength = np.array(truth) + taste[who] + suits[what]
    rows = np.arange(len(who))
    won = rng.random(len(who)) < expit(strength[rows, first] - strength[rows, second])
    columns = (first.tolist(), second.tolist(), won.tolist(), who.tolist(), what.tolist())
    return [
        ModelComparison(f"m{a}", f"m{b}", float(w), person, prompt)
        for a, b, w, person, prompt in zip(*columns, strict=True)
    ]


def test_intervals_cover_the_truth_with_annotator_and_prompt_effects() -> None:
    """The truth is what very many annotators and prompts would give."""
    abilities, runs = [0.6, 0.0, -0.6], 200
    many = fit_bradley_terry(simulated(10**6, abilities, 1000, 1000), EXACT).ratings
    truth = {r.model: r.points for r in many}
    covered = [
        r.low <= truth[r.model] <= r.high
        for seed in range(runs)
        for r in fit_bradley_terry(simulated(seed, abilities)).ratings
    ]
    assert 0.93 <= np.mean(covered) <= 0.97


def test_one_annotator_such_as_a_model_gives_the_intervals_over_prompts() -> None:
    """One cluster has no variance to estimate: its score equations sum to zero."""
    by_many = simulated(2, [1.0, 0.0, -1.0], annotators=1, each=600)
    nameless = [replace(one, annotator=None) for one in by_many]
    alone, ladder = (fit_bradley_terry(comparisons).ratings for comparisons in (by_many, nameless))
    assert alone == ladder and [r.model for r in alone] == ["m0", "m1", "m2"]
    assert all(20 < r.high - r.low < 300 for r in alone)


@pytest.mark.parametrize("count", [1, 3, 5])
def test_few_judgements_show_no_effects(count: int) -> None:
    """Length and side explain three judgements wholly, and nothing is left to see."""
    rng = np.random.default_rng(0)
    explained = [
        replace(one, effects={"longer": float(rng.normal()), "first on screen": (-1.0) ** n})
        for n, one in enumerate(battles("a", "b", *[1] * count))
    ]
    assert all(effect.low < 0 < effect.high for effect in fit_bradley_terry(explained).effects)


def unequal(rng: np.random.Generator, people: int, share: float, gap: float) -> list[ModelComparison]:
    """300 judgements of two models, of which the first annotator made this share. People differ in taste by 0.6 log-odds."""
    counts = [round(300 * share)] + [round(300 * (1 - share) / (people - 1))] * (people - 1)
    who, taste, suits = np.repeat(np.arange(people), counts), rng.normal(0, 0.6, people), rng.normal(0, 0.4, 100)
    what = rng.integers(0, 100, len(who))
    won = rng.random(len(who)) < expit(gap + taste[who] + suits[what])
    columns = (won.astype(float).tolist(), who.tolist(), what.tolist())
    return [ModelComparison("x", "y", *row, effects={"longer": 0.0}) for row in zip(*columns, strict=True)]


@pytest.mark.few(2)
@pytest.mark.parametrize(("people", "share"), [(3, 1 / 3), (5, 0.6), (9, 0.8), (12, 0.95)])
def test_one_busy_annotator_makes_no_best_model(people: int, share: float) -> None:
    """People in general prefer neither. With errors that take each annotator as equally telling, one in two is called the best."""
    rng = np.random.default_rng(people)
    assert np.mean([rank_models(unequal(rng, people, share, 0.0)).best != "" for _ in range(100)]) <= 0.08


def test_who_judged_most_does_not_outvote_the_others() -> None:
    """Eight other people are enough to say what people prefer."""
    rng = np.random.default_rng(0)
    assert np.mean([rank_models(unequal(rng, 9, 0.6, 1.2)).best == "x" for _ in range(20)]) > 0.8


def test_what_two_people_prefer_is_said_of_them_alone() -> None:
    found = rank_models(unequal(np.random.default_rng(0), 2, 0.5, 2.0))
    assert (found.best, found.favourite) == ("", "x")


def test_judgements_of_one_person_count_less_the_more_there_are() -> None:
    """21 of one count as 21 / (1 + 0.1 * 20) = 7 against the one of another."""
    mixed = [ModelComparison("a", "b", 1.0, "B")] + [ModelComparison("a", "b", 0.0, "A")] * 21
    found = {one.model: one.points for one in fit_bradley_terry(mixed, EXACT).ratings}
    assert found["b"] - found["a"] == pytest.approx(ELO_PER_LOGIT * math.log(7), abs=1e-4)


def test_degrees_of_freedom_are_those_of_the_quadratic_form() -> None:
    """Bell and McCaffrey: trace(A)^2 / trace(A^2) of the matrix A that makes the variance from independent groups."""
    w = np.array([0.6, 0.25, 0.1, 0.05])
    residual_maker = np.eye(4) - np.outer(np.ones(4), w)
    form = residual_maker.T @ np.diag(w**2 / (1 - w)) @ residual_maker
    _, freedom, groups = Clustering(np.arange(4), 4).variance(np.zeros(4), w)
    assert (freedom, groups) == pytest.approx((np.trace(form) ** 2 / np.trace(form @ form), 1 / np.square(w).sum()))


def test_holm_is_that_of_statsmodels() -> None:
    chances = np.random.default_rng(0).random(9) ** 3
    assert holm_correction(chances) == pytest.approx(multipletests(chances, method="holm")[1])
