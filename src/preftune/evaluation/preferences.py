"""Figures about held-out preferences, each with its interval: accuracy, margins, calibration, length, groups of records.

Only numbers, no model. Intervals resample whole prompts, because responses to the same prompt are not independent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import brentq
from scipy.special import expit
from scipy.stats import rankdata

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.errors import UserError
from preftune.judges.selection import best_of_n_kl_bound, best_of_n_value, sizes
from preftune.language import t
from preftune.models.values import Values
from preftune.statistics import (
    Estimate,
    accuracy_ci,
    clustered_ci,
    clustered_mean_ci,
    confidence,
    correctness,
    expected_calibration_error,
    share_ci,
)

Floats = NDArray[np.float64]
TEMPERATURES = (1e-3, 1e3)
"""Range in which the temperature is fitted."""
MOST_STRENGTHS = 5
"""With more different strengths than this, pairs are put into four groups of equal size."""

KNOTS, FOLDS, SMOOTHNESS = 100, 5, 10.0 ** np.arange(-8, 3)
"""For `margins_by_length`."""


@dataclass(frozen=True)
class Figure:
    """A number with its interval and one short sentence about it; for `unit` see `report.words.quantity`."""

    key: str
    name: str
    estimate: Estimate
    about: str
    unit: str = ""
    right: tuple[Floats, NDArray[np.str_]] | None = field(default=None, compare=False, repr=False)
    """Of an accuracy: 1 for each pair that is right, 0.5 for a tie, and the prompt of each."""


@dataclass(frozen=True)
class Pairs:
    """Every pair of responses where people prefer one: `[P]` indices of the record, the preferred and the other response."""

    record: NDArray[np.int64]
    better: NDArray[np.int64]
    worse: NDArray[np.int64]

    def gaps(self, values: Values) -> Floats:
        """[P] value of the preferred response minus value of the other."""
        return np.array(
            [values[r][i] - values[r][j] for r, i, j in zip(self.record, self.better, self.worse)], dtype=np.float64
        )

    def of(self, names: Sequence[str]) -> NDArray[np.str_]:
        """[P] the name of each pair's record."""
        return np.asarray(names)[self.record]


def pairs_of(tokenized: Sequence[TokenizedRecord]) -> Pairs:
    """The pairs in which people prefer one response; ties and responses that were not compared give none."""
    return _pairs(tokenized_record.preference > tokenized_record.preference.T for tokenized_record in tokenized)


def _pairs(grids: Iterable[NDArray[np.bool_]]) -> Pairs:
    rows = [(r, i, j) for r, grid in enumerate(grids) for i, j in zip(*np.nonzero(grid))]
    return Pairs(*np.array(rows, dtype=np.int64).reshape(-1, 3).T)


def votes_of(tokenized: Sequence[TokenizedRecord]) -> tuple[Pairs, Floats]:
    """The pairs that people voted on, those with an even vote too, and [P] the share of the votes for the response in `better`."""
    ahead = lambda votes: (votes > votes.T) | np.triu((votes == votes.T) & (votes > 0))
    pairs = _pairs(ahead(tokenized_record.preference) for tokenized_record in tokenized)
    shares = [tokenized[r].preference[i, j] for r, i, j in zip(pairs.record, pairs.better, pairs.worse)]
    return pairs, np.array(shares, dtype=np.float64)


def lengths_of(tokenized: Sequence[TokenizedRecord]) -> Values:
    """Tokens of each response, with its end-of-turn token: one [N] array per record."""
    return [
        np.array([len(response) for response in tokenized_record.responses], dtype=np.float64)
        for tokenized_record in tokenized
    ]


@dataclass(frozen=True)
class Figures:
    """Makes figures of values that belong to `clusters`."""

    clusters: NDArray[np.str_]
    level: float = 0.95

    def accuracy(self, key: str, name: str, margins: Floats, about: str) -> Figure:
        right = correctness(margins), self.clusters
        return Figure(key, name, accuracy_ci(margins, self.clusters, self.level), about, "accuracy", right)

    def mean(self, key: str, name: str, values: Floats, about: str, unit: str = "") -> Figure:
        interval = share_ci if unit == "proportion" else clustered_mean_ci
        return Figure(key, name, interval(values, self.clusters, self.level), about, unit)

    def statistic(
        self, key: str, name: str, of: Callable[..., float], values: Sequence[NDArray[Any]], about: str, unit: str = ""
    ) -> Figure:
        """`of(*values)`, where a resample takes the same rows of all `values`."""
        resampled = lambda index: of(*(one[index] for one in values))
        return Figure(key, name, clustered_ci(resampled, self.clusters.size, self.clusters, self.level), about, unit)


# --- reward models -------------------------------------------------------------------------------------------------------------


def reward_figures(
    rewards: Values, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float = 0.95
) -> list[Figure]:
    """Figures for a reward model's scores; `prompts` names the prompt of each record."""
    pairs = pairs_of(tokenized)
    figures, margins = Figures(pairs.of(prompts), level), pairs.gaps(rewards)
    return [
        figures.accuracy(
            "accuracy", "Pair accuracy", margins, "share of pairs where the preferred response has the higher score"
        ),
        length_baseline(figures, pairs, tokenized),
        _more_than_length(figures, pairs, tokenized, margins),
        *_margins(figures, margins),
        *_calibration(rewards, tokenized, prompts, level),
        *_length_correlations(rewards, tokenized, prompts, level, t("score")),
        *_by_source(margins, pairs, tokenized, prompts, level),
        *_by_attribute(rewards, tokenized, prompts, level),
        *_by_strength(margins, pairs, tokenized, prompts, level),
    ]


def length_baseline(figures: Figures, pairs: Pairs, tokenized: Sequence[TokenizedRecord]) -> Figure:
    about = "a model should do better than this"
    return figures.accuracy(
        "length_accuracy", "Baseline: always the longer response", pairs.gaps(lengths_of(tokenized)), about
    )


def _more_than_length(figures: Figures, pairs: Pairs, tokenized: Sequence[TokenizedRecord], margins: Floats) -> Figure:
    about = "accuracy minus that of the best rule about length; above 0: it learned more than length"
    lengths = lengths_of(tokenized)
    better, worse = (
        np.array([lengths[r][i] for r, i in zip(pairs.record, side)]) for side in (pairs.better, pairs.worse)
    )
    right = [
        correctness(each)
        for each in (margins, better - worse, margins_by_length(margins, better, worse, figures.clusters))
    ]
    return figures.statistic(
        "more_than_length", "More than length explains", more_than_length, right, about, "proportion"
    )


def more_than_length(right: Floats, longer: Floats, by_length: Floats) -> float:
    """How much more often a model is right than the best rule about length, on the same pairs.

    `longer` is 1 where the longer response is the preferred one; `by_length` where `margins_by_length` say so.
    """
    return float(right.mean() - max(longer.mean(), 1 - longer.mean(), by_length.mean()))


def margins_by_length(margins: Floats, better: Floats, worse: Floats, clusters: NDArray[np.str_]) -> Floats:
    """[P] what a model's margins would be if it knew only the lengths of both responses: any smooth function of length.

    The function is a line through up to `KNOTS` lengths, fitted to the margins of other prompts. Cross-validation decides how smooth it is.
    """
    groups, group = np.unique(clusters, return_inverse=True)
    if groups.size < 2 or np.array_equal(better, worse):
        return np.zeros_like(margins)
    knots = np.unique(np.quantile(np.concatenate([better, worse]), np.linspace(0, 1, KNOTS), method="nearest"))
    at = lambda lengths: np.stack(
        [np.interp(lengths, knots, one) for one in np.eye(knots.size)[1:]], axis=1
    )  # it is 0 at the first
    gaps, bends = at(better) - at(worse), np.diff(np.eye(knots.size)[:, 1:], axis=0) / np.sqrt(np.diff(knots))[:, None]
    penalty = bends.T @ bends * (gaps**2).sum() / (bends**2).sum()
    guesses = np.zeros((SMOOTHNESS.size, margins.size))
    for fold in range(min(FOLDS, groups.size)):
        out = group % FOLDS == fold
        squares, sums = gaps[~out].T @ gaps[~out], gaps[~out].T @ margins[~out]
        for guess, smooth in zip(guesses, SMOOTHNESS, strict=True):
            guess[out] = gaps[out] @ np.linalg.solve(squares + smooth * penalty, sums)
    return guesses[np.square(guesses - margins).mean(1).argmin()]


def _margins(figures: Figures, margins: Floats, unit: str = "") -> list[Figure]:
    median = lambda values: float(np.median(values))
    return [
        figures.mean("margin_mean", "Mean margin", margins, "preferred response minus the other one", unit),
        figures.statistic(
            "margin_median", "Median margin", median, [margins], "half of the pairs have a smaller margin", unit
        ),
    ]


def _calibration(
    rewards: Values, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float
) -> list[Figure]:
    """Is sigmoid(margin) the probability that people prefer the response (Bradley-Terry), before and after temperature scaling?"""
    pairs, shares = votes_of(tokenized)
    figures, margins = Figures(pairs.of(prompts), level), pairs.gaps(rewards)
    temperature = figures.statistic(
        "temperature",
        "Fitted temperature",
        fitted_temperature,
        [margins, shares],
        "scores divided by this have the best NLL; above 1: overconfident",
    )
    fitted = temperature.estimate.value
    scaled = margins / fitted if np.isfinite(fitted) else margins
    same = "the temperature was fitted on these same pairs, so this is slightly too good"
    ece = "mean gap between confidence and accuracy; with few pairs it is never 0"
    return [
        figures.mean(
            "nll",
            "NLL",
            negative_log_likelihood(margins, shares),
            "negative log-likelihood of people's choices, in nats; guessing: 0.693",
        ),
        figures.mean(
            "brier", "Brier score", brier(margins, shares), "squared error of the predicted probability; guessing: 0.25"
        ),
        figures.statistic("ece", "Calibration error (ECE)", calibration_error, [margins, shares], ece, "proportion"),
        temperature,
        figures.mean("nll_scaled", "NLL after temperature scaling", negative_log_likelihood(scaled, shares), same),
        figures.statistic(
            "ece_scaled", "ECE after temperature scaling", calibration_error, [scaled, shares], same, "proportion"
        ),
    ]


def negative_log_likelihood(margins: Floats, shares: Floats | float = 1.0) -> Floats:
    """[P] -log sigmoid(margin) in nats, the mean over the votes; `shares` of them are for the preferred response."""
    return shares * np.logaddexp(0.0, -margins) + (1 - shares) * np.logaddexp(0.0, margins)


def brier(margins: Floats, shares: Floats | float = 1.0) -> Floats:
    """[P] (1 - sigmoid(margin))^2, the mean over the votes."""
    return shares * expit(-margins) ** 2 + (1 - shares) * expit(margins) ** 2


def calibration_error(margins: Floats, shares: Floats | float = 1.0) -> float:
    """Expected calibration error with ten equal bins of the confidence on [0.5, 1]."""
    return expected_calibration_error(confidence(margins), 0.5 + (2 * shares - 1) * (correctness(margins) - 0.5))


def fitted_temperature(margins: Floats, shares: Floats | float = 1.0) -> float:
    """The T > 0 that minimises the mean of -log sigmoid(margin / T) over the votes (temperature scaling, arXiv:1706.04599).

    NaN if there is none in `TEMPERATURES`: all votes are right (T goes to 0), or not more than half (T goes to infinity).
    """

    def slope(log_inverse: float) -> float:  # it increases with 1 / T, so there is at most one root
        scaled = margins * np.exp(log_inverse)
        return float((margins * ((1 - shares) * expit(scaled) - shares * expit(-scaled))).mean())

    low, high = -np.log(TEMPERATURES[1]), -np.log(TEMPERATURES[0])
    if not slope(low) < 0 < slope(high):
        return float("nan")
    return float(np.exp(-brentq(slope, low, high, xtol=1e-10)))


def best_of_n_figures(scores: Values, second: Values, prompts: Sequence[str], level: float = 0.95) -> list[Figure]:
    """Does Best-of-n with a reward model also please a second judge? The curve over n shows over-optimisation before any training.

    The mean second score of the response with the highest score among n = 1, 2, 4, ... of each record's N responses.

    Records where the second judge gave no score to a response are left out. Raises UserError if no record has several responses.
    """
    usable = [n for n, values in enumerate(second) if len(values) > 1 and not np.isnan(values).any()]
    if not usable:
        fix = "Sample several with `preftune sample MODEL -n 16`."
        raise UserError("no record has two responses that the second judge can score", where="--gold", fix=fix)
    count = min(len(second[n]) for n in usable)
    figures = Figures(np.asarray([prompts[n] for n in usable]), level)
    found = []
    for size in sizes(count):
        values = np.array([best_of_n_value(scores[n].tolist(), second[n].tolist(), size) for n in usable])
        about = t(
            "second judge's score of the best of {n} responses; KL at most {kl:.2f} nats",
            size,
            best_of_n_kl_bound(size),
        )
        found.append(figures.mean(f"second/best_of_{size}", t("Second judge, best of {n}", size), values, about))
    return found


# --- length --------------------------------------------------------------------------------------------------------------------


def _length_correlations(
    values: Values, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float, what: str
) -> list[Figure]:
    """Correlation of a response's value with its length in tokens: over all responses, and within the responses to one prompt."""
    figures = Figures(np.repeat(np.asarray(prompts), [len(value) for value in values]), level)
    both = (values, lengths_of(tokenized))
    plain = [np.concatenate(side) for side in both]
    centred = [np.concatenate([one - one.mean() for one in side]) for side in both]
    ranks = [np.concatenate([rankdata(one) - (len(one) + 1) / 2 for one in side]) for side in both]
    name = t("Correlation of {what} and length", t(what))
    within = "within the responses to one prompt; 1: longer is always better"
    return [
        figures.statistic(
            "length_pearson", t("{name}, Pearson", name), pearson, plain, "over all responses; 0 means no relation"
        ),
        figures.statistic("length_spearman", t("{name}, Spearman", name), spearman, plain, "the same for ranks"),
        figures.statistic("length_pearson_within", t("{name}, same prompt, Pearson", name), pearson, centred, within),
        figures.statistic(
            "length_spearman_within", t("{name}, same prompt, Spearman", name), pearson, ranks, "the same for ranks"
        ),
    ]


def pearson(x: Floats, y: Floats) -> float:
    """Pearson's correlation; NaN if one side is constant."""
    a, b = x - x.mean(), y - y.mean()
    size = np.sqrt((a @ a) * (b @ b))
    return float(a @ b / size) if size > 0 else float("nan")


def spearman(x: Floats, y: Floats) -> float:
    """Spearman's correlation: Pearson's of the ranks, where ties share a rank."""
    return pearson(rankdata(x), rankdata(y))


# --- groups of records ---------------------------------------------------------------------------------------------------------


def _by_source(
    margins: Floats, pairs: Pairs, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float
) -> list[Figure]:
    """Accuracy for each source of records; empty if no record names one."""
    sources = pairs.of([tokenized_record.source for tokenized_record in tokenized])
    groups = {name: sources == name for name in sorted(set(sources.tolist()))}
    about = "pair accuracy on the records of this source"
    return accuracies("source", groups, margins, pairs.of(prompts), level, about) if set(groups) - {""} else []


def _by_strength(
    margins: Floats, pairs: Pairs, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float
) -> list[Figure]:
    """Accuracy by how strongly people preferred the response, weakest first; empty if all strengths are equal."""
    strength = np.array(
        [
            np.nan if (m := tokenized[r].margin) is None or m[i, j] == 0 else m[i, j]
            for r, i, j in zip(pairs.record, pairs.better, pairs.worse)
        ]
    )
    given = np.unique(strength[~np.isnan(strength)])
    if given.size < 2:
        return []
    few = given.size <= MOST_STRENGTHS
    edges = given if few else np.unique(np.nanquantile(strength, (0, 0.25, 0.5, 0.75)))
    group = np.searchsorted(edges, strength, side="right") - 1
    groups = {
        f"{edge:g}" if few else t("from {edge:g}", edge): (group == k) & ~np.isnan(strength)
        for k, edge in enumerate(edges)
    }
    return accuracies(
        "strength", groups, margins, pairs.of(prompts), level, "pair accuracy for preferences of this strength"
    )


def _by_attribute(
    rewards: Values, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float
) -> list[Figure]:
    """For each rated attribute: does the response with the higher rating get the higher score? Empty with fewer than two attributes."""
    names, figures = sorted({name for tokenized_record in tokenized for name in tokenized_record.ratings}), []
    for name in names if len(names) > 1 else []:
        unrated = np.array([np.nan])
        pairs = _pairs(
            (rated := tokenized_record.ratings.get(name, unrated))[:, None] > rated[None, :]
            for tokenized_record in tokenized
        )
        everything = {name: np.ones(pairs.record.size, dtype=bool)}
        about = "share of pairs where the response with the higher rating has the higher score"
        figures += accuracies("attribute", everything, pairs.gaps(rewards), pairs.of(prompts), level, about)
    return figures


def accuracies(
    kind: str,
    groups: dict[str, NDArray[np.bool_]],
    margins: Floats,
    clusters: NDArray[np.str_],
    level: float,
    about: str,
) -> list[Figure]:
    """The accuracy of each group of pairs that has any."""
    return [
        Figures(clusters[rows], level).accuracy(
            f"accuracy/{kind}/{name or 'none'}",
            t("Accuracy, {kind} {name}", t(kind), name or t("unknown")),
            margins[rows],
            about,
        )
        for name, rows in groups.items()
        if rows.any()
    ]


# --- policies ------------------------------------------------------------------------------------------------------------------


def policy_figures(
    logps: Values,
    reference: Values | None,
    tokenized: Sequence[TokenizedRecord],
    prompts: Sequence[str],
    level: float = 0.95,
) -> list[Figure]:
    """Figures for a policy's summed log-probabilities of the responses, compared with those of a reference model if there is one."""
    pairs, lengths = pairs_of(tokenized), lengths_of(tokenized)
    figures, found = Figures(pairs.of(prompts), level), []
    if pairs.record.size:
        per_token = [logp / length for logp, length in zip(logps, lengths)]
        found = [
            figures.accuracy(
                "logp_accuracy", "Log-probability accuracy", pairs.gaps(logps), "the preferred response is more likely"
            ),
            figures.accuracy(
                "mean_logp_accuracy",
                "Log-probability accuracy, per token",
                pairs.gaps(per_token),
                "the same, independent of length",
            ),
            length_baseline(figures, pairs, tokenized),
            *(_by_source(pairs.gaps(logps), pairs, tokenized, prompts, level) if reference is None else []),
        ]
    if pairs.record.size and reference is not None:
        ratios = [p - q for p, q in zip(logps, reference)]
        margins = pairs.gaps(ratios)
        about = "compared with the reference model, the preferred response gained more than the other"
        found = [
            figures.accuracy("accuracy", "Implicit-reward accuracy", margins, about),
            *found,
            _more_than_length(figures, pairs, tokenized, margins),
            *_margins(figures, margins, "nats"),
            *_length_correlations(ratios, tokenized, prompts, level, t("log-ratio")),
            *_by_source(margins, pairs, tokenized, prompts, level),
            *_by_strength(margins, pairs, tokenized, prompts, level),
        ]
    best = [
        0 if np.isnan(tokenized_record.scores).all() else int(np.nanargmax(tokenized_record.scores))
        for tokenized_record in tokenized
    ]
    pick = lambda values: np.array([value[i] for value, i in zip(values, best)])
    found.append(perplexity(-pick(logps), pick(lengths), prompts, level))
    if reference is not None:
        other = perplexity(-pick(reference), pick(lengths), prompts, level)
        found.append(replace(other, key="reference_perplexity", name="Perplexity of the reference model"))
    length = "the best response of each record in the data, not what the model writes"
    return [
        *found,
        Figures(np.asarray(prompts), level).mean(
            "best_length", "Length of best responses", pick(lengths), length, "tokens"
        ),
    ]


def perplexity(nll: Floats, tokens: Floats, prompts: Sequence[str], level: float = 0.95) -> Figure:
    """exp(sum of nll / sum of tokens) over [R] responses with their summed negative log-likelihoods in nats."""
    of = lambda nll, tokens: float(np.exp(nll.sum() / tokens.sum()))
    return Figures(np.asarray(prompts), level).statistic(
        "perplexity", "Perplexity", of, [nll, tokens], "on the best response of each record; lower is better"
    )
