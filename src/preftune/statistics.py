"""Estimates with confidence intervals (Wilson, cluster bootstrap), e-values and calibration, in NumPy and SciPy.

Responses to the same prompt are not independent. Pass what groups the values (the prompt, the annotator) as `clusters`,
otherwise the interval is much too narrow.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray
from scipy.special import expit, ndtr, stdtrit

Floats = NDArray[np.float64]
Clusters = Sequence[Any] | NDArray[Any] | None
"""The cluster of each value, of any type that sorts; None: the values are independent."""

BOOTSTRAP_CELLS = 4_000_000  # numbers in memory at once while resampling: 32 MB

BET_FRACTIONS = np.linspace(-0.995, 0.995, 200)
"""The fractions of wealth that `betting_e_value` bets on the first model. Negative fractions bet on the second."""


@dataclass(frozen=True, slots=True)
class Estimate:
    """A value with its interval from `low` to `high`. Without an interval both are NaN and `method` says why.

    `n` counts the values, `clusters` the independent groups among them (`n` when the values are independent).
    """

    value: float
    low: float
    high: float
    n: int
    clusters: int
    level: float
    method: str


def replace_non_finite(value: Any) -> Any:
    """Return nested metrics as JSON data, with null for NaN and infinity."""
    if isinstance(value, dict):
        return {name: replace_non_finite(inner) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [replace_non_finite(inner) for inner in value]
    if isinstance(value, float) and not np.isfinite(value):
        return None
    return value


def proportion_ci(successes: float, n: int, level: float = 0.95) -> Estimate:
    """Return Wilson's score interval for a proportion of `n` independent trials.

    Ties count as half a success, and `n` = 0 gives NaN. Raises ValueError unless 0 <= successes <= n and 0 < level < 1.
    """
    _check_level(level)
    if not 0 <= successes <= n:
        raise ValueError(f"successes must lie in [0, n]: {successes} of {n}")
    if n == 0:
        return Estimate(np.nan, np.nan, np.nan, 0, 0, level, "no values")
    from statsmodels.stats.proportion import proportion_confint  # slow to import

    low, high = proportion_confint(successes, n, alpha=1 - level, method="wilson")
    return Estimate(successes / n, float(low), float(high), n, n, level, "Wilson")


def clustered_mean_ci(
    values: ArrayLike, clusters: Clusters = None, level: float = 0.95, rounds: int = 2000, seed: int = 0
) -> Estimate:
    """Return the mean of one-dimensional `values` with a bootstrap interval that resamples whole clusters.

    Every value has the same weight, so a larger cluster counts more. With fewer than about 15 clusters the interval is
    only rough. When all clusters have the same mean its width is zero (for proportions `share_ci` does better); one
    cluster gives no interval.

    Raises ValueError for values that are not finite, lists of different lengths, a level outside (0, 1) or no rounds.
    """
    x = _as_finite_vector(values, "values")
    index, count = _cluster_index(x.size, clusters, level, rounds)
    if x.size == 0:
        return Estimate(np.nan, np.nan, np.nan, 0, 0, level, "no values")
    mean = float(x[0] + (x - x[0]).mean())  # exact when all values are equal
    if count == 1:
        return Estimate(mean, np.nan, np.nan, x.size, 1, level, "no interval: all values come from one cluster")
    sums = np.bincount(index, x - mean).astype(np.float64)
    sizes = np.bincount(index).astype(np.float64)
    means = mean + _resampled_means(sums, sizes, rounds, np.random.default_rng(seed))
    low, high = expanded_percentiles(means, count, level)
    return Estimate(mean, low, high, x.size, count, level, f"bootstrap over {count} clusters")


def clustered_ci(
    statistic: Callable[[NDArray[np.int64]], float],
    size: int,
    clusters: Clusters = None,
    level: float = 0.95,
    rounds: int = 1000,
    seed: int = 0,
) -> Estimate:
    """Return any statistic of `size` values with a cluster-bootstrap interval, like `clustered_mean_ci`.

    `statistic` takes indices of values (an index may occur several times) and returns a number. Resamples where the
    result is not finite are left out, and `method` counts them; if they are half of all or more, there is no interval.

    Raises ValueError for lists of different lengths, a level outside (0, 1) or no rounds.
    """
    index, count = _cluster_index(size, clusters, level, rounds)
    if size == 0:
        return Estimate(np.nan, np.nan, np.nan, 0, 0, level, "no values")
    value = float(statistic(np.arange(size)))
    if count == 1 or not np.isfinite(value):
        reason = "all values come from one cluster" if count == 1 else "the figure is not defined for these values"
        return Estimate(value, np.nan, np.nan, size, count, level, f"no interval: {reason}")
    rng = np.random.default_rng(seed)
    probabilities = np.full(count, 1 / count)
    resampled = np.empty(rounds, dtype=float)
    for round_index in range(rounds):
        repeats = rng.multinomial(count, probabilities)[index]
        resampled[round_index] = statistic(np.repeat(np.arange(size), repeats))
    finite = resampled[np.isfinite(resampled)]
    if 2 * finite.size <= rounds:
        return Estimate(
            value, np.nan, np.nan, size, count, level, "no interval: the figure is not defined for most resamples"
        )
    low, high = expanded_percentiles(finite, count, level)
    note = ""
    if finite.size < rounds:
        note = f", {rounds - finite.size} of {rounds} resamples left out"
    return Estimate(value, low, high, size, count, level, f"bootstrap over {count} clusters{note}")


def paired_difference_ci(
    after: ArrayLike,
    before: ArrayLike,
    clusters: Clusters = None,
    level: float = 0.95,
    rounds: int = 2000,
    seed: int = 0,
) -> Estimate:
    """Return the mean of `after - before` for paired values, with the interval of `clustered_mean_ci`."""
    a, b = _as_finite_vector(after, "after"), _as_finite_vector(before, "before")
    if a.shape != b.shape:
        raise ValueError(f"pairs need equally many values: {a.size} after, {b.size} before")
    return clustered_mean_ci(a - b, clusters, level, rounds, seed)


def pair_correctness(margins: ArrayLike) -> Floats:
    """Return 1 where a margin (chosen minus rejected) is positive, 0 where it is negative, and 0.5 for a tie."""
    return 0.5 + 0.5 * np.sign(_as_finite_vector(margins, "margins"))


def pair_accuracy(margins: ArrayLike) -> float:
    """Return the fraction of pairs with a positive margin, counting a tie as 0.5, or NaN without pairs."""
    right = pair_correctness(margins)
    return float(right.mean()) if right.size else float("nan")


def accuracy_ci(
    margins: ArrayLike, clusters: Clusters = None, level: float = 0.95, rounds: int = 2000, seed: int = 0
) -> Estimate:
    """Return the accuracy with Wilson's interval for independent pairs, or that of `share_ci` with `clusters`."""
    right = pair_correctness(margins)
    if clusters is None:
        return proportion_ci(float(right.sum()), right.size, level)
    return share_ci(right, clusters, level, rounds, seed)


def share_ci(
    shares: ArrayLike, clusters: Clusters = None, level: float = 0.95, rounds: int = 2000, seed: int = 0
) -> Estimate:
    """Return the mean of values in [0, 1] with the interval of `clustered_mean_ci`.

    When all clusters have the same mean (for example, all answers are right), the bootstrap interval has no width. Then
    the result is Wilson's interval with one trial per cluster.
    """
    estimate = clustered_mean_ci(shares, clusters, level, rounds, seed)
    if estimate.clusters < 2 or estimate.high - estimate.low > 1e-9:
        return estimate
    wilson = proportion_ci(estimate.value * estimate.clusters, estimate.clusters, level)
    method = f"Wilson over {estimate.clusters} clusters, as all agree"
    return Estimate(estimate.value, wilson.low, wilson.high, estimate.n, estimate.clusters, level, method)


def holm_correction(chances: Floats) -> Floats:
    """Return Holm-corrected p-values (Holm, 1979). The `statsmodels` version runs garbage collection on every call."""
    order = np.argsort(chances)
    corrected = np.empty(len(chances))
    corrected[order] = np.maximum.accumulate(chances[order] * np.arange(len(chances), 0, -1)).clip(max=1)
    return corrected


def betting_e_value(outcomes: ArrayLike, times: ArrayLike = 1, mean: float = 0.5) -> Floats:
    """Return the e-value against `mean` of [..., N] outcomes in [0, 1], each observed `times` times.

    This is the wealth of a gambler who starts with 1 and bets on every outcome at fair odds (arXiv:2010.09686),
    averaged over many fixed stakes. The test is anytime-valid: if the mean is true, the wealth ever reaches 1 / alpha
    with probability at most alpha, under any stopping rule.
    """
    stakes = np.where(BET_FRACTIONS > 0, BET_FRACTIONS / mean, BET_FRACTIONS / (1 - mean))
    deviations = np.asarray(outcomes, dtype=np.float64) - mean
    logs = (np.asarray(times)[..., None] * np.log1p(stakes * deviations[..., None])).sum(-2)
    wealth = np.exp(np.minimum(logs, 700))  # stays finite
    averaged: Floats = np.average(wealth, axis=-1, weights=1 - BET_FRACTIONS**2)
    return averaged


def preference_confidence(margins: ArrayLike) -> Floats:
    """Return the Bradley-Terry probability of the higher-scored response: sigmoid(|margin|), from 0.5 to 1."""
    return expit(np.abs(_as_finite_vector(margins, "margins")))


def expected_calibration_error(confidences: ArrayLike, correct: ArrayLike, bins: int = 10, least: float = 0.5) -> float:
    """Compute the ECE: the sum over equal bins on [`least`, 1] of (fraction of pairs) * |accuracy - mean confidence|.

    Returns NaN without values. `confidences` are the probabilities of the preferred response (see
    `preference_confidence`); `correct` is 1, 0, or 0.5 for a tie. A confidence on the edge of two bins belongs to the
    upper one. Raises ValueError for a confidence below `least` or above 1.
    """
    p, right = _as_finite_vector(confidences, "confidences"), _as_finite_vector(correct, "correct")
    if p.shape != right.shape:
        raise ValueError(f"one correctness per confidence: {p.size} confidences, {right.size} correctnesses")
    if p.size == 0:
        return float("nan")
    if bins < 1:
        raise ValueError(f"bins must be at least 1: {bins}")
    if p.min() < least or p.max() > 1:
        raise ValueError(f"confidences must lie in [{least:g}, 1]" + (": give max(p, 1 - p)" if least == 0.5 else ""))
    index = np.minimum(((p - least) / (1 - least) * bins).astype(np.int64), bins - 1)
    return float(np.abs(np.bincount(index, weights=right - p, minlength=bins)).sum() / p.size)


def expanded_percentiles(resampled: Floats, clusters: int, level: float) -> tuple[float, float]:
    """Return Hesterberg's expanded percentile interval (arXiv:1411.5279) of a statistic's resamples.

    Plain percentiles give too narrow an interval when there are few clusters C. So the normal quantile is replaced by
    sqrt(C / (C - 1)) times that of Student's t with C - 1 degrees of freedom.
    """
    tail = ndtr(-np.sqrt(clusters / (clusters - 1)) * stdtrit(clusters - 1, 0.5 + level / 2))
    low, high = np.quantile(resampled, [tail, 1 - tail])
    return float(low), float(high)


def _resampled_means(sums: Floats, sizes: Floats, rounds: int, rng: np.random.Generator) -> Floats:
    """Return [rounds] means of resampled clusters, given the sum and the size of each cluster."""
    count = sizes.size
    means = []
    block = max(1, BOOTSTRAP_CELLS // count)
    for start in range(0, rounds, block):
        taken = rng.multinomial(count, np.full(count, 1 / count), size=min(block, rounds - start))
        means.append((taken @ sums) / (taken @ sizes))
    return np.concatenate(means)


def _cluster_index(size: int, clusters: Clusters, level: float, rounds: int) -> tuple[NDArray[np.int64], int]:
    """Return [size] the cluster index of each value, and the number of clusters."""
    _check_level(level)
    if rounds < 1:
        raise ValueError(f"rounds must be at least 1: {rounds}")
    names = np.arange(size) if clusters is None else np.asarray(clusters)
    if names.shape != (size,):
        raise ValueError(f"one cluster per value: {size} values, {names.size} clusters")
    unique, index = np.unique(names, return_inverse=True)
    return index, unique.size


def _as_finite_vector(values: ArrayLike, name: str) -> Floats:
    flat = np.asarray(values, dtype=np.float64)
    if flat.ndim != 1:
        raise ValueError(f"{name} must have one dimension, not the shape {flat.shape}")
    if not np.isfinite(flat).all():
        raise ValueError(
            f"{name} contain {int((~np.isfinite(flat)).sum())} numbers that are not finite; remove them first"
        )
    return flat


def _check_level(level: float) -> None:
    if not 0 < level < 1:
        raise ValueError(f"level must lie between 0 and 1: {level}")
