"""Rank runs and settings by their held-out results.

Runs are compared on a fixed set of held-out records. Each pair is tested once, so ordinary confidence intervals
suffice, widened for multiple runs. Settings that ran with several seeds are compared by Tukey's test with a pooled
variance (`anova`).
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np
from scipy.special import ndtri, stdtrit

from preftune.evaluation.anova import SeedAnova
from preftune.evaluation.reports import formatting
from preftune.evaluation.verdict.sequential import (
    CONFIDENCE_LEVEL,
)
from preftune.language import listed, t

LossByPrompt = Mapping[str, float]
"""Each held-out prompt's contribution to a run's loss."""


@dataclass(frozen=True)
class ResultDifference:
    """The difference of two results, with its interval."""

    value: float
    low: float
    high: float
    by_prompt: bool = False
    """Whether the comparison is paired, by prompt or by seed."""


@dataclass(frozen=True)
class RunResult:
    """A run's latest held-out result with its 95% interval. The bounds are None if it has no interval."""

    name: str
    value: float
    low: float | None
    high: float | None
    shares: LossByPrompt | None = None
    """For a loss, each prompt's contribution to it."""

    def above(self, other: RunResult, level: float) -> ResultDifference | None:
        """Return this result minus `other`, with its interval, or None if no interval can be computed.

        Losses on the same prompts get a paired interval. Other results are treated as independent (Newcombe's
        interval), which is conservative on the same held-out records.
        """
        gap = self.value - other.value
        shares = self._paired_differences(other)
        if shares is not None:
            margin = float(stdtrit(len(shares) - 1, 0.5 + level / 2) * np.std(shares, ddof=1) / len(shares) ** 0.5)
            return ResultDifference(gap, gap - margin, gap + margin, by_prompt=True)
        if self.low is None or self.high is None or other.low is None or other.high is None:
            return None
        wider = float(ndtri(0.5 + level / 2) / ndtri(0.975))
        down = math.hypot(self.value - self.low, other.high - other.value)
        up = math.hypot(self.high - self.value, other.value - other.low)
        return ResultDifference(gap, gap - wider * down, gap + wider * up)

    def _paired_differences(self, other: RunResult) -> list[float] | None:
        """Return per-prompt loss differences, scaled to average to the total, or None if the prompts differ."""
        if (
            self.shares is None
            or other.shares is None
            or self.shares.keys() != other.shares.keys()
            or len(self.shares) < 2
        ):
            return None
        return [len(self.shares) * (share - other.shares[prompt]) for prompt, share in self.shares.items()]


@dataclass(frozen=True)
class RunRanking:
    """Runs by their held-out results, the best first."""

    metric: str
    title: str
    unit: str
    results: Sequence[RunResult]
    seeds: int = 0
    """The number of seeds that each result averages over; 0 for single runs."""
    resolution: float = 0.0
    """The smallest step of a discrete metric, such as the accuracy on a few pairs."""
    seed_gaps: Mapping[str, ResultDifference] = field(default_factory=dict)
    """With `seeds`, each setting's difference from the best one, by name."""

    def gap(self, result: RunResult) -> ResultDifference | None:
        """Return `result` minus the best result, or None if no interval can be computed.

        The best of many equal runs is far from the worst by chance alone, so the 95% intervals are simultaneous over
        all pairs of runs (Bonferroni; Tukey for means over seeds).
        """
        if self.seeds:
            return self.seed_gaps.get(result.name)
        pairs = math.comb(len(self.results), 2)
        return result.above(self.results[0], 1 - (1 - CONFIDENCE_LEVEL) / pairs)

    @property
    def tied_with_best(self) -> list[str]:
        """The names of the runs that do not differ significantly from the best one."""
        gaps = {other.name: self.gap(other) for other in self.results[1:]}
        return [name for name, gap in gaps.items() if gap is None or gap.low <= 0 <= gap.high]

    def _paired_gap(self, result: RunResult) -> ResultDifference | None:
        """Return the paired difference from the best result, or None for the best one and for unpaired results."""
        if result is self.results[0]:
            return None
        gap = self.gap(result)
        if gap is None or not gap.by_prompt:
            return None
        return gap

    def behind(self, result: RunResult) -> str:
        """Format the paired difference from the best result with its interval, or return "" if there is none."""
        gap = self._paired_gap(result)
        if gap is None:
            return ""
        return self._format(gap.value, gap.low, gap.high)

    def ends(self, result: RunResult) -> tuple[float | None, float | None]:
        """Return the result's interval. If paired, this is the interval of its difference, offset by the best value."""
        gap = self._paired_gap(result)
        if gap is None:
            return result.low, result.high
        best = self.results[0].value
        lowest, highest = self.bounds
        return max(best + gap.low, lowest), min(best + gap.high, highest)

    @property
    def bounds(self) -> tuple[float, float]:
        """The range of the metric. A loss is assumed non-negative unless a result is negative (a custom loss)."""
        if self.unit == "accuracy":
            return 0.0, 1.0
        if self.metric == "loss" and all(result.value >= 0 for result in self.results):
            return 0.0, math.inf
        return -math.inf, math.inf

    def shown(self, result: RunResult) -> str:
        """Format the value with its interval."""
        return self._format(result.value, result.low, result.high)

    def _format(self, value: float, low: float | None, high: float | None) -> str:
        between = formatting.format_interval(low, high, self.unit)
        return formatting.format_quantity(value, self.unit) + (f" ({between})" if between != formatting.DASH else "")

    def sentence(self) -> str:
        """Say which run is best, and whether that may be chance."""
        best, *others = self.results
        what = t(self.title)
        if self.seeds:
            what = t("{what}, mean over {n} seeds", what=what, n=self.seeds)
        sentences = [t("{what}: {name}, {value}.", what=what, name=best.name, value=self.shown(best))]
        behind = self.behind(others[0]) if others else ""
        if behind:
            gap = self.gap(others[0])
            line = "The next one is {name}, higher by {gap}."
            if gap is not None and gap.value < 0:
                behind = self._format(-gap.value, -gap.high, -gap.low)
                line = "The next one is {name}, lower by {gap}."
            sentences.append(t(line, name=others[0].name, gap=behind))
        if others and self.tied_with_best:
            sentences.append(self._describe_uncertainty(others))
        return listed(sentences, " ")

    def _describe_uncertainty(self, others: Sequence[RunResult]) -> str:
        """Say which runs may be as good as the best one."""
        if any(self.gap(other) is None for other in others):
            return t("This metric has no interval: small differences may be chance.")
        if len(self.tied_with_best) < len(others):
            return t(
                "It cannot be told apart from {names}: these differences may be chance.",
                names=t(", ").join(self.tied_with_best),
            )
        if self.seeds:
            return t("But these settings cannot be told apart: run more seeds.")
        return t("But the runs cannot be told apart: the differences may be chance. Hold out more records.")


def rank_settings_over_seeds(ranked: RunRanking, runs: Mapping[str, tuple[str, str]]) -> RunRanking:
    """Rank settings instead of runs, paired by seed. `runs` maps each run's name to its settings and seed."""
    by_settings: dict[str, dict[str, float]] = {}
    for run in ranked.results:
        settings, seed = runs[run.name]
        by_settings.setdefault(settings, {})[seed] = run.value
    anova = SeedAnova(by_settings, CONFIDENCE_LEVEL, ranked.resolution)
    lowest, highest = ranked.bounds

    results = []
    for settings, values in by_settings.items():
        mean = float(np.mean(list(values.values())))
        margin = anova.mean_margin(settings)
        if margin is None:
            results.append(RunResult(settings, mean, None, None))
        else:
            results.append(RunResult(settings, mean, max(mean - margin, lowest), min(mean + margin, highest)))
    ascending = ranked.results[0].value < ranked.results[-1].value
    results.sort(key=lambda result: result.value, reverse=not ascending)

    best, span = results[0], highest - lowest
    gaps = {}
    for result in results[1:]:
        difference = result.value - best.value
        margin = anova.difference_margin(result.name, best.name)
        if margin is not None:
            low, high = max(difference - margin, -span), min(difference + margin, span)
            gaps[result.name] = ResultDifference(difference, low, high, by_prompt=True)
    return replace(ranked, results=results, seeds=min(map(len, by_settings.values())), seed_gaps=gaps)
