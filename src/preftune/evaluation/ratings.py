"""Which model people prefer: ratings, means and win rates, with intervals that know that one annotator's judgements resemble each other."""

from __future__ import annotations

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from preftune.statistics import holm

Floats = NDArray[np.float64]
TASTE = 0.1
"""Correlation of two judgements of one annotator that the weights assume."""
FEWEST = 3
"""So many annotators show how people differ. What fewer say holds for these people."""
ELO = 400 / math.log(10)
"""Elo points of one unit of log-odds."""
START = 1000.0
RIDGE = 0.5
"""Default penalty on ratings: half a judgement's weight, so that a model that never lost has a finite rating."""


def annotator_weights(annotators: Sequence[Hashable]) -> Floats:
    """Weights of judgements, 1 on average: n judgements of one annotator count as n / (1 + TASTE (n - 1)).

    So the first ones of somebody count most, and nobody counts more than ten times as much as who judged once. Where all judged equally
    much, all weights are 1.
    """
    index, counts = numbered(annotators)
    weights: Floats = (1 / (1 + TASTE * (counts - 1)))[index]
    return weights * len(weights) / weights.sum()


@dataclass(frozen=True, slots=True)
class Grouping:
    """Judgements in groups that each have a cause in common."""

    index: NDArray[np.int64]
    """[judgements] the group of each."""
    count: int

    def variance(self, moved: Floats, known: Floats) -> tuple[float, float, float]:
        """Variance of an estimate, its degrees of freedom, and among how many groups it is shared, from [judgements] how far each one moves
        the estimate, and its share in it.

        The correction and the degrees of freedom are those of Bell and McCaffrey (2002) for a mean of groups with shares w: a group that
        has most of it pulls the estimate to itself, so its residuals say little of how groups differ.
        """
        sums = np.bincount(self.index, moved, self.count)
        sums -= sums.mean()  # a ridge leaves a mean, which says nothing of how groups differ
        share = np.bincount(self.index, known, self.count).clip(0)
        if not share.any():
            return 0.0, 1.0, 0.0
        w = np.minimum(share / share.sum(), 1 - 1e-6)
        total, weight = float((w**2).sum()), w**2 / (1 - w)
        trace, away = float((weight * (1 - 2 * w + total)).sum()), total / 2 - w
        squares = (
            2 * weight.sum() * (weight * away**2).sum()
            + 2 * (weight * away).sum() ** 2
            + (weight**2 * (1 + 4 * away)).sum()
        )
        return float((sums**2 / (1 - w)).sum()), max(trace**2 / float(squares), 1.0), 1 / total


class Spread(NamedTuple):
    """How far the estimates of a weighted regression may be off, in two groupings at once: V = V_annotator + V_prompt - V_both
    (Cameron, Gelbach and Miller, 2011).
    """

    design: Floats
    """[judgements, estimates]"""
    pull: Floats
    """[judgements, estimates] how far each judgement moves the estimates if it is larger by one."""
    residuals: Floats
    groupings: Sequence[Grouping]
    """By annotator, by prompt, and by both."""
    independent: Floats
    """Covariance of the estimates if all judgements were independent: the errors are never smaller."""

    def errors(self, wanted: Floats) -> tuple[Floats, Floats, Floats]:
        """Standard errors of [K, estimates] combinations, their degrees of freedom, and among how many groups the judgements are shared."""
        found, all_pulls, design = [], np.asfortranarray(self.pull), np.asfortranarray(self.design)  # read by column
        for one in wanted:
            used = np.flatnonzero(one)  # two of perhaps a hundred models
            pull, share = all_pulls[:, used] @ one[used], design[:, used] @ one[used]
            by_annotator, by_prompt, by_both = (
                of.variance(pull * self.residuals, pull * share) for of in self.groupings
            )
            variance = max(by_annotator[0] + by_prompt[0] - by_both[0], float(one @ self.independent @ one))
            found.append((variance**0.5, *map(min, by_annotator[1:], by_prompt[1:])))
        errors, freedom, groups = np.array(found).reshape(-1, 3).T
        return errors, freedom, groups

    def reach(self, wanted: Floats, level: float = 0.95) -> Floats:
        """Half the widths of their intervals."""
        from scipy.special import stdtrit  # Student's t; slow to import, and the app starts without it

        errors, freedom, _ = self.errors(wanted)
        width: Floats = stdtrit(freedom, 0.5 + level / 2) * errors
        return width

    def better(self, estimates: Floats, alpha: float = 0.05) -> NDArray[np.bool_]:
        """[M, M] whether the first M estimates are larger than each other beyond chance, by t-tests with Holm's correction.

        What one annotator or one prompt decides alone is not known to hold for others.
        """
        size = len(estimates)
        larger = np.zeros((size, size), dtype=bool)
        one, other = np.triu_indices(size, 1)
        if not len(one):
            return larger
        from scipy.special import stdtr

        wanted = np.zeros((len(one), len(self.independent)))
        pairs = np.arange(len(one))
        wanted[pairs, one], wanted[pairs, other] = 1, -1
        errors, freedom, groups = self.errors(wanted)
        gap = estimates[one] - estimates[other]
        chance = np.where(groups < 2, 1.0, 2 * stdtr(freedom, -np.abs(gap) / np.maximum(errors, 1e-6)))
        for i, j, differs, ahead in zip(one, other, holm(chance) <= alpha, gap, strict=True):
            larger[(i, j) if ahead > 0 else (j, i)] = differs
        return larger


def groupings(annotators: Sequence[Hashable], prompts: Sequence[Hashable]) -> Sequence[Grouping]:
    """Judgements by annotator, by prompt, and by both.

    Fewer than FEWEST annotators cannot show how people differ, nor can one prompt show how prompts do: their judgements are then taken one
    by one, and the estimates hold for these annotators, or for this prompt.
    """
    alone = range(len(annotators))
    who = alone if len(set(annotators)) < FEWEST else annotators
    what = alone if len(set(prompts)) < 2 else prompts
    indices = (numbered(names)[0] for names in (who, what, list(zip(who, what, strict=True))))
    return [Grouping(index, int(index.max()) + 1) for index in indices]


def numbered(names: Sequence[Hashable]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """The number of each one's group, and how many each group has."""
    numbers: dict[Hashable, int] = {}
    index = np.array([numbers.setdefault(name, len(numbers)) for name in names], dtype=np.int64)
    return index, np.bincount(index)


@dataclass(frozen=True, slots=True)
class ModelComparison:
    """One judgement: `outcome` is 1 where `first` won, 0 where `second` did, 0.5 for a tie.

    `effects` are numbers that may sway annotators whatever the models are, such as 1 for "first was shown on the left, -1 on the right",
    or the log-ratio of both lengths.
    """

    first: str
    second: str
    outcome: float
    annotator: Hashable = None
    prompt: Hashable = None
    effects: Mapping[str, float] = field(default_factory=dict)
    gap: int = 0
    """By how many characters the response of `first` is longer."""


@dataclass(frozen=True, slots=True)
class Rating:
    """A model's place: Elo points with a 95% interval, and the ranks that verdicts leave open (`verdict.ranked`)."""

    model: str
    points: float
    low: float
    high: float
    best_rank: int
    worst_rank: int
    judgements: int


@dataclass(frozen=True, slots=True)
class Effect:
    """By how many log-odds one unit of something else than the model moves a judgement, with its 95% interval."""

    name: str
    value: float
    low: float
    high: float


@dataclass(frozen=True)
class Ladder:
    """Models from the best to the worst, and what else moved the judgements."""

    ratings: list[Rating]
    effects: list[Effect]


def bradley_terry(
    comparisons: Sequence[ModelComparison], ridge: float = RIDGE, level: float = 0.95, effect_ridge: float = 1e-9
) -> Ladder:
    """Ratings that explain the judgements best: P(i beats j) = sigma(r_i - r_j + effects), ties half a win for each side.

    Maximises sum w log P - ridge / 2 * sum r^2 - effect_ridge / 2 * sum effect^2, with the weights w of `annotator_weights`. Intervals are
    for people in general; with fewer than FEWEST annotators, for these annotators. All ranks are open. Raises ValueError where there is no
    comparison.
    """
    if not comparisons:
        raise ValueError("no comparison, so no rating")
    models = sorted({name for one in comparisons for name in (one.first, one.second)})
    names = sorted({name for one in comparisons for name in one.effects})
    design = design_of(comparisons, models, names)
    outcome = np.array([one.outcome for one in comparisons])
    penalty = np.diag([ridge] * len(models) + [effect_ridge] * len(names))
    annotators, prompts = [one.annotator for one in comparisons], [one.prompt for one in comparisons]
    weights = annotator_weights(annotators)
    fitted, inverse = fit(design, outcome, penalty, weights)
    chance = expit(design @ fitted)
    residuals, variances = outcome - chance, chance * (1 - chance)
    # Judgements that the fit explains wholly, as it does few ones, have no residuals and are not certain; ties vary less than wins.
    dispersion = (weights @ np.square(residuals) + 1) / (weights @ variances + 1)
    known = (design * (weights**2 * variances)[:, None]).T @ design + penalty
    pull = design * weights[:, None] @ inverse
    spread = Spread(
        design * variances[:, None],
        pull,
        residuals,
        groupings(annotators, prompts),
        independent=dispersion * inverse @ known @ inverse,
    )
    size = len(models)
    wanted = np.eye(size + len(names))
    wanted[:size, :size] -= 1 / size  # ratings are relative: their mean is 1000
    reach = spread.reach(wanted, level)
    points = START + ELO * (fitted[:size] - fitted[:size].mean())
    counts = np.abs(design[:, :size]).sum(0).astype(int)
    order = np.argsort(-points, kind="stable")
    ratings = [
        Rating(
            models[i],
            float(points[i]),
            float(points[i] - ELO * reach[i]),
            float(points[i] + ELO * reach[i]),
            1,
            size,
            int(counts[i]),
        )
        for i in order
    ]
    effects = [
        Effect(n, float(v), float(v - r), float(v + r))
        for n, v, r in zip(names, fitted[size:], reach[size:], strict=True)
    ]
    return Ladder(ratings, effects)


def design_of(comparisons: Sequence[ModelComparison], models: Sequence[str], names: Sequence[str]) -> Floats:
    """[N, models + effects]: 1 for the first model, -1 for the second, then the effects."""
    index, design = {model: i for i, model in enumerate(models)}, np.zeros((len(comparisons), len(models) + len(names)))
    for row, one in enumerate(comparisons):
        design[row, index[one.first]] += 1
        design[row, index[one.second]] -= 1
        design[row, len(models) :] = [one.effects.get(name, 0.0) for name in names]
    return design


def expit(x: Floats) -> Floats:
    """The logistic function."""
    return (1 + np.tanh(x / 2)) / 2


def fit(design: Floats, outcome: Floats, penalty: Floats, weights: Floats | None = None) -> tuple[Floats, Floats]:
    """Penalised logistic regression: the estimates, at which the gradient is 0, and the inverse of the Hessian there. All weights are 1
    unless given.
    """
    from scipy.optimize import root  # slow to import, and the app starts without it

    w = np.ones(len(design)) if weights is None else weights

    def gradient(at: Floats) -> Floats:
        slope: Floats = design.T @ (w * (expit(design @ at) - outcome)) + penalty @ at
        return slope

    def hessian(at: Floats) -> Floats:
        p = expit(design @ at)
        curvature: Floats = (design * (w * p * (1 - p))[:, None]).T @ design + penalty
        return curvature

    fitted: Floats = root(
        gradient, np.zeros(design.shape[1]), jac=hessian, options={"xtol": 1e-13}
    ).x  # relative to the estimates
    inverse: Floats = np.linalg.inv(hessian(fitted)).astype(np.float64)
    return fitted, inverse


class ScoreMean(NamedTuple):
    """A mean with its 95% interval; the ends are NaN where there is too little to say."""

    value: float
    low: float
    high: float
    is_best: bool = False
    """Whether it is larger than that of every other model beyond chance, for people in general."""


def mean_scores(
    scores: Sequence[float],
    models: Sequence[str],
    annotators: Sequence[Hashable],
    prompts: Sequence[Hashable],
    sign: int = 1,
) -> Mapping[str, ScoreMean]:
    """The mean score of each model. With `sign` -1 the lowest is the best.

    Some people are strict and some lenient, and who judged which model may not be chance. So the means are those of the model
    score = model + annotator + noise with random annotators, fitted by REML. Means and intervals stay within the scores that occur.
    """
    y, (who, counts), (which, _) = np.asarray(scores, dtype=np.float64), numbered(annotators), numbered(models)
    names, size = list(dict.fromkeys(models)), len(y)
    one_hot = np.eye(len(names))[which]
    if size < 2 or not np.ptp(y):
        return {name: ScoreMean(float(y[which == n].mean()), np.nan, np.nan) for n, name in enumerate(names)}
    table = np.column_stack([one_hot, y])
    means = np.stack([np.bincount(who, column) for column in table.T], 1) / counts[:, None]

    def fit(ratio: float) -> tuple[Floats, Floats, Floats, Floats]:
        """Design, inverse of its squares, estimates and residuals of the scores as if they were independent: `ratio` is the variance of
        leniency as a multiple of that of the noise.
        """
        kept = 1 / np.sqrt(1 + ratio * counts)
        independent = table - ((1 - kept)[:, None] * means)[who]
        x, inverse = independent[:, :-1], np.linalg.inv(independent[:, :-1].T @ independent[:, :-1])
        estimates = inverse @ (x.T @ independent[:, -1])
        return x, inverse, estimates, independent[:, -1] - x @ estimates

    def misfit(log_ratio: float) -> float:
        """-2 log of the restricted likelihood, without constants."""
        ratio = float(np.exp(log_ratio))
        _, inverse, _, residuals = fit(ratio)
        left = np.square(residuals).sum() + 1e-9 * y.var()
        return float(
            (size - len(names)) * np.log(left) + np.log(1 + ratio * counts).sum() - np.linalg.slogdet(inverse)[1]
        )

    from scipy.optimize import minimize_scalar  # slow to import, and the app starts without it

    ratio = float(np.exp(minimize_scalar(misfit, bounds=(-9, 6), method="bounded").x)) if len(counts) > 1 else 0.0
    x, inverse, estimates, residuals = fit(ratio)
    # Few scores may be explained wholly and are not certain: one more, as far off as scores vary.
    noise = (np.square(residuals).sum() + y.var()) / (size - len(names) + 1)
    spread = Spread(x, x @ inverse, residuals, groupings(annotators, prompts), noise * inverse)
    reach, better = spread.reach(np.eye(len(names))), spread.better(sign * estimates)
    is_best = (better.sum(1) == max(len(names) - 1, 1)) & (len(counts) >= FEWEST)
    values, lows, highs = (
        ends.clip(y.min(), y.max()).tolist() for ends in (estimates, estimates - reach, estimates + reach)
    )
    return {name: ScoreMean(*row) for name, *row in zip(names, values, lows, highs, is_best.tolist(), strict=True)}


def win_rate(
    outcomes: Sequence[float], annotators: Sequence[Hashable], prompts: Sequence[Hashable]
) -> tuple[float, float, float]:
    """How often the first of two models wins with people in general, and its 95% interval; with the weights of `annotator_weights`.

    The interval is that of Agresti and Coull (1998), two wins and two losses added, so that it also holds where one model always won.
    """
    won, weights = np.asarray(outcomes, dtype=np.float64), annotator_weights(annotators)
    size = len(won)
    middle = float(weights @ won + 2) / (size + 4)
    apart = weights @ np.square(won - middle) + 2 * middle**2 + 2 * (1 - middle) ** 2
    alone = np.array([[apart / (size + 3) / (size + 4) * np.square(weights).mean()]])
    spread = Spread(
        np.ones((size, 1)), weights[:, None] / (size + 4), won - middle, groupings(annotators, prompts), alone
    )
    reach = float(spread.reach(np.ones((1, 1)))[0])
    return float(weights @ won / size), max(middle - reach, 0.0), min(middle + reach, 1.0)


def holds_for_others(outcomes: Sequence[float], annotators: Sequence[Hashable], prompts: Sequence[Hashable]) -> bool:
    """Whether other people would prefer the same of two models, as far as FEWEST or more can show it."""
    if len(set(annotators)) < FEWEST:
        return False
    _, low, high = win_rate(outcomes, annotators, prompts)
    return low > 0.5 or high < 0.5
