"""Confidence intervals for studies with a few seeds and many test items each."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence

import numpy as np
from numpy.typing import NDArray
from scipy.stats import binomtest

ROUNDS = 2000
Floats = NDArray[np.float64]
ItemIds = Sequence[Sequence[Hashable]]
"""For each seed, an id for each of its test items."""


def over_seeds(
    seeds: Sequence[Floats],
    statistic: Callable[[Floats], Floats] = lambda means: means[..., 0],
    *,
    item_ids: ItemIds | None = None,
    rounds: int = ROUNDS,
    random: int = 0,
) -> tuple[float, float, float]:
    """Return a statistic of means over test items with its 95% bootstrap interval: (value, low, high).

    `seeds` has an array [items, columns] for each seed. `statistic` maps means [..., columns] to [...].
    Each round resamples seeds and items with replacement. All columns get the same items, so comparisons are paired.
    The interval is NaN if the statistic is undefined (NaN) for the data itself or for half of the rounds.

    Pass `item_ids` unless every seed generates new test items. Without it, an item that k seeds share counts as
    k independent observations, and the interval is too narrow by a factor of up to sqrt(k).

    >>> over_seeds([np.array([[1.0, 0.0], [1.0, 0.0]])], lambda means: means[..., 0] - means[..., 1])
    (1.0, 1.0, 1.0)
    """
    rng = np.random.default_rng(random)
    value = float(statistic(np.mean([one.mean(0) for one in seeds], axis=0)))
    chosen = rng.integers(len(seeds), size=(rounds, len(seeds)))
    if item_ids is None:
        means = _resample_independent_items(seeds, chosen, rng)
    else:
        means = _resample_shared_items(seeds, item_ids, chosen, rng)
    values = np.asarray(statistic(means.mean(1)), dtype=float)
    values = values[np.isfinite(values)]
    if not np.isfinite(value) or 2 * len(values) <= rounds:
        return value, float("nan"), float("nan")
    low, high = np.quantile(values, (0.025, 0.975))
    return value, float(low), float(high)


def estimate_rate(outcomes: Sequence[Sequence[float]], *, rounds: int = ROUNDS) -> tuple[float, float, float]:
    """Return the rate of 0/1 outcomes [seeds, items] on a fixed test set, with its 95% interval.

    Outcomes that are identical for all seeds, such as an untrained model's greedy answers, are a single binomial
    sample. They get a Wilson interval, which unlike the bootstrap does not collapse at 0% and 100%.
    """
    table = np.array(outcomes, dtype=float)
    items = table.shape[1]
    if (table == table[0]).all():
        test = binomtest(round(table[0].sum()), items)
        interval = test.proportion_ci(method="wilson")
        return float(test.statistic), float(interval.low), float(interval.high)
    return over_seeds([row[:, None] for row in table], item_ids=[range(items)] * len(table), rounds=rounds)


def _resample_independent_items(seeds: Sequence[Floats], chosen: NDArray[np.int64], rng: np.random.Generator) -> Floats:
    """Return means [rounds, seeds, columns], resampling the items of each chosen seed separately."""
    means = np.empty((*chosen.shape, seeds[0].shape[1]))
    for index, values in enumerate(seeds):
        # The mean depends only on how often each distinct row is drawn.
        rows, counts = np.unique(values, axis=0, return_counts=True)
        draws = rng.multinomial(len(values), counts / len(values), size=(chosen == index).sum())
        means[chosen == index] = draws @ rows / len(values)
    return means


def _resample_shared_items(
    seeds: Sequence[Floats], item_ids: ItemIds, chosen: NDArray[np.int64], rng: np.random.Generator
) -> Floats:
    """Return means [rounds, seeds, columns], resampling the distinct items once per round for all seeds."""
    distinct = dict.fromkeys(item for ids in item_ids for item in ids)
    positions = {item: position for position, item in enumerate(distinct)}
    draws = rng.multinomial(len(positions), np.full(len(positions), 1 / len(positions)), size=len(chosen))
    seed_means = []
    for values, ids in zip(seeds, item_ids, strict=True):
        weights = draws[:, [positions[item] for item in ids]]
        # A round can miss all items of a seed. Its mean is then NaN, and the caller drops the round.
        with np.errstate(invalid="ignore"):
            seed_means.append(weights @ values / weights.sum(1, keepdims=True))
    return np.take_along_axis(np.stack(seed_means, axis=1), chosen[..., None], axis=1)
