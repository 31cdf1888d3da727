"""Analysis of variance (ANOVA) for sweeps over settings and seeds, used by `verdict.rank_settings_over_seeds`.

Two or three seeds say little about the variance of one setting, so it is pooled over settings. Seeds that all settings
share are blocks (a randomised complete block design): a seed that is good for every setting adds nothing to the error
of a difference.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
from scipy.special import fdtrc, stdtrit

ResultsBySeed = Mapping[str, float]
"""The results of one setting, by seed."""
SCREENING_SHARE = 0.2
"""Share of the false-alarm rate that is spent on finding noisy settings. Tukey's test gets the rest."""


@dataclass(frozen=True)
class Variance:
    """An estimate of the variance of one run's result, with its degrees of freedom."""

    value: float
    df: float


class SeedAnova:
    """Margins of error for the means of settings, and for their differences.

    `resolution` is the smallest step of a discrete metric. Runs can tie on such a metric by chance, so no variance is
    taken to be smaller than that of rounding to it.
    """

    def __init__(self, results: Mapping[str, ResultsBySeed], level: float, resolution: float = 0.0) -> None:
        self.results = results
        self.level = level
        self.min_variance = resolution**2 / 12
        screening_alpha = SCREENING_SHARE * (1 - level) if len(results) > 2 else 0.0
        self.tukey_level = level + screening_alpha
        noisy = self._find_noisy_settings(screening_alpha)
        self.pooled = [name for name in results if name not in noisy]

    def mean_margin(self, name: str) -> float | None:
        """Return the half-width of the interval of a setting's mean, or None without an estimate of its variance."""
        variance = compute_total_variance(self._select_groups(name))
        if variance is None:
            return None
        standard_error = math.sqrt(max(variance.value, self.min_variance) / len(self.results[name]))
        return float(stdtrit(variance.df, 0.5 + self.level / 2)) * standard_error

    def difference_margin(self, first: str, second: str) -> float | None:
        """Return the half-width of the Tukey-Kramer interval of a difference, simultaneous over all pairs."""
        variance = compute_residual_variance(self._select_groups(first, second))
        if variance is None:
            return None
        weight = 1 / len(self.results[first]) + 1 / len(self.results[second])
        standard_error = math.sqrt(max(variance.value, self.min_variance) * weight)
        return tukey_critical_value(self.tukey_level, len(self.results), variance.df) * standard_error

    def _select_groups(self, *names: str) -> list[ResultsBySeed]:
        """Return the results that estimate these settings' variance: the pool, or only theirs if one is noisy."""
        if all(name in self.pooled for name in names):
            return [self.results[name] for name in self.pooled]
        return [self.results[name] for name in names]

    def _find_noisy_settings(self, alpha: float) -> list[str]:
        """Return the settings, at most half of all, whose variance is an outlier by Cochran's C test.

        In the pool, a setting that diverges would hide the differences between all others. The smallest candidate is
        tested first, so that two noisy settings cannot mask each other.
        """
        variances = {}
        for name, group in self.results.items():
            variance = compute_within_variance([group])
            if variance:
                variances[name] = variance
        names = sorted(variances, key=lambda name: variances[name].value, reverse=True)
        max_noisy = len(names) // 2
        for count in range(max_noisy, 0, -1):
            candidate = variances[names[count - 1]]
            others = names[count:]
            rest = compute_within_variance([self.results[name] for name in others])
            if rest is None or candidate.value <= self.min_variance:
                continue
            rest_variance = max(rest.value, self.min_variance)
            ratio = candidate.value / rest_variance if rest_variance else math.inf
            p_value = (len(others) + 1) * fdtrc(candidate.df, rest.df, ratio)
            if p_value < alpha / max_noisy:
                return names[:count]
        return []


def compute_within_variance(groups: Sequence[ResultsBySeed]) -> Variance | None:
    """Return the pooled variance around each setting's mean, or None if no setting has two seeds."""
    df = sum(len(group) - 1 for group in groups)
    if df == 0:
        return None
    squares = sum(len(group) * np.var(list(group.values())) for group in groups)
    return Variance(float(squares / df), df)


def compute_residual_variance(groups: Sequence[ResultsBySeed]) -> Variance | None:
    """Return the variance that neither setting nor seed explains. Seeds count only if all settings share them."""
    if not _is_complete_block_design(groups):
        return compute_within_variance(groups)
    table = np.array([[group[seed] for seed in groups[0]] for group in groups])  # [settings, seeds]
    residuals = table - table.mean(axis=0) - table.mean(axis=1, keepdims=True) + table.mean()
    df = (table.shape[0] - 1) * (table.shape[1] - 1)
    return Variance(float(np.square(residuals).sum() / df), df)


def compute_total_variance(groups: Sequence[ResultsBySeed]) -> Variance | None:
    """Return the variance of a run with a new seed.

    What a seed does to all settings alike is observed once per seed, not once per run: the degrees of freedom are
    Satterthwaite's.
    """
    total = compute_within_variance(groups)
    residual = compute_residual_variance(groups)
    if total is None or residual is None or total.value == 0 or not _is_complete_block_design(groups):
        return total
    residual_part = residual.value * (1 - 1 / len(groups))
    seed_part = total.value - residual_part
    seed_df = len(groups[0]) - 1
    df = total.value**2 / (seed_part**2 / seed_df + residual_part**2 / residual.df)
    return Variance(total.value, df)


@cache
def tukey_critical_value(level: float, groups: int, df: float) -> float:
    """Return the `level` quantile of the largest difference between equal groups, in standard errors."""
    if groups == 2:
        return float(stdtrit(df, 0.5 + level / 2))
    from scipy.stats import studentized_range  # slow to import, and the app starts without it

    return float(studentized_range.ppf(level, groups, df)) / math.sqrt(2)


def _is_complete_block_design(groups: Sequence[ResultsBySeed]) -> bool:
    """Return whether two or more settings ran with the same two or more seeds."""
    seeds = groups[0].keys()
    return len(groups) > 1 and len(seeds) > 1 and all(group.keys() == seeds for group in groups)
