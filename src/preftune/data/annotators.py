"""Inter-annotator agreement (raw, Cohen's kappa, Krippendorff's alpha) and calibration of annotators' scores.

Agreement measures take an [items, annotators] table of numbers, with NaN where an annotator did not label an item.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from preftune.data.records import Example, Response

Floats = NDArray[np.float64]
MeasurementLevel = Literal["nominal", "ordinal", "interval"]
"""Level of measurement: values are only equal or different, have an order, or have distances."""


def compute_raw_agreement(table: ArrayLike) -> float:
    """Return the mean share of equal annotation pairs over items with two or more annotations, or NaN if none."""
    labels = _as_annotation_table(table)
    by_item = [row[present].tolist() for row, present in zip(labels, ~np.isnan(labels), strict=True)]
    shares = [_share_of_equal_pairs(values) for values in by_item if len(values) > 1]
    return float(np.mean(shares)) if shares else float("nan")


def cohen_kappa(first: ArrayLike, second: ArrayLike) -> float:
    """Compute Cohen's kappa on the items that both annotators labelled. NaN if they only ever give one value."""
    a = np.asarray(first, dtype=np.float64)
    b = np.asarray(second, dtype=np.float64)
    both = ~np.isnan(a) & ~np.isnan(b)
    values, index = np.unique(np.concatenate([a[both], b[both]]), return_inverse=True)
    if len(values) < 2:
        return float("nan")
    from statsmodels.stats.inter_rater import cohens_kappa  # slow to import

    observed = np.zeros((len(values), len(values)))
    np.add.at(observed, tuple(index.reshape(2, -1)), 1)
    return float(cohens_kappa(observed, return_results=False))


def compute_item_coincidences(table: ArrayLike) -> tuple[Floats, Floats]:
    """Return the [C] sorted values and each item's [items, C, C] contribution to the coincidence matrix.

    With m annotations of an item, each ordered pair adds 1 / (m - 1). Bootstrap intervals for alpha resample the items.
    """
    labels = _as_annotation_table(table)
    values = np.unique(labels[~np.isnan(labels)])
    counts = (labels[:, :, None] == values).sum(1).astype(np.float64)  # [items, C]
    pairs = counts[:, :, None] * counts[:, None, :] - np.eye(len(values)) * counts[:, None, :]
    per_item = counts.sum(1)
    return values, pairs / np.maximum(per_item - 1, 1)[:, None, None] * (per_item > 1)[:, None, None]


def alpha_from_coincidences(coincidences: Floats, values: Floats, level: MeasurementLevel = "nominal") -> float:
    """Compute Krippendorff's alpha = 1 - observed / expected disagreement from a [C, C] coincidence matrix.

    `values` are the [C] sorted values. Returns NaN if all annotations are equal.
    Krippendorff, Computing Krippendorff's Alpha-Reliability (2011).
    """
    totals = coincidences.sum(1)
    count = totals.sum()
    distance = _squared_distances(values, totals, level)
    expected = float((distance * np.outer(totals, totals)).sum())
    if expected > 0:
        return 1 - (count - 1) * float((distance * coincidences).sum()) / expected
    return float("nan")


def compute_item_moments(table: ArrayLike) -> Floats:
    """Return each item's [items, 4] contribution to interval-level alpha, for any number of distinct values.

    The columns are the number of annotations, their sum, their sum of squares and their squared differences. Sum them
    over items for `alpha_from_moments`. Bootstrap intervals resample the items.
    """
    labels = _as_annotation_table(table)
    labels = labels - np.nanmean(labels)  # alpha depends on differences only, and centring avoids cancellation
    present = ~np.isnan(labels)
    count = present.sum(1).astype(np.float64)
    values = np.where(present, labels, 0.0)
    first = values.sum(1)
    second = np.square(values).sum(1)
    differences = 2 * (count * second - np.square(first)) / np.maximum(count - 1, 1)
    return np.stack([count, first, second, differences], 1) * (count > 1)[:, None]


def alpha_from_moments(moments: Floats) -> Floats:
    """Compute interval-level Krippendorff's alpha from [..., 4] summed moments. NaN where all values are equal."""
    count, first, second, differences = np.moveaxis(moments, -1, 0)
    expected = 2 * (count * second - np.square(first))
    defined = expected > 1e-12 * count
    alpha: Floats = np.where(defined, 1 - (count - 1) * differences / np.where(defined, expected, 1.0), np.nan)
    return alpha


def _squared_distances(values: Floats, totals: Floats, level: MeasurementLevel) -> Floats:
    """Return the [C, C] squared differences between values at this level of measurement."""
    if level == "nominal":
        return (values[:, None] != values[None, :]).astype(np.float64)
    if level == "interval":
        return np.square(values[:, None] - values[None, :])
    middle = totals.cumsum() - totals / 2  # annotations between two values, with half of those at either end
    return np.square(middle[:, None] - middle[None, :])


def _as_annotation_table(table: ArrayLike) -> Floats:
    labels = np.asarray(table, dtype=np.float64)
    if labels.ndim != 2:
        raise ValueError(f"judgements are a table [items, annotators], not of shape {labels.shape}")
    return labels


def _share_of_equal_pairs(values: Sequence[float]) -> float:
    counts = Counter(values).values()
    return sum(count * (count - 1) for count in counts) / (len(values) * (len(values) - 1))


@dataclass(frozen=True, slots=True)
class AnnotatorRating:
    """One score: the annotator (None if unknown), the scored item and the value."""

    annotator: str | None
    item: Hashable
    value: float


@dataclass(frozen=True, slots=True)
class AnnotatorScale:
    """An annotator's scale: the score s means (s - offset) / spread, or 0 if the spread is 0."""

    offset: float
    spread: float

    def __call__(self, value: float) -> float:
        return (value - self.offset) / self.spread if self.spread else 0.0


@dataclass(frozen=True)
class Calibration:
    """The scales of the known annotators; `other` is used for all others."""

    known: Mapping[str, AnnotatorScale]
    other: AnnotatorScale = field(default_factory=lambda: AnnotatorScale(0.0, 1.0))

    def __call__(self, value: float, annotator: str | None) -> float:
        """Map an annotator's score to the common scale."""
        if annotator is None:
            return self.other(value)
        return self.known.get(annotator, self.other)(value)


def fit_zscore_calibration(ratings: Iterable[AnnotatorRating], shrinkage: float = 5.0) -> Calibration:
    """Fit a z-score calibration, z = (s - mu_a) / sigma_a for each annotator a.

    The mean of an annotator with n ratings is shrunk towards the global mean: mu_a = (n m_a + k mu) / (n + k), with
    k = `shrinkage`; the population variance likewise. Unknown annotators get the global mu and sigma. Use it only if
    all annotators scored responses of similar quality, or differences in quality count as leniency.
    `fit_additive_calibration` has no such limit.
    """
    by_annotator: dict[str, list[float]] = defaultdict(list)
    all_values = []
    for rating in ratings:
        all_values.append(rating.value)
        if rating.annotator is not None:
            by_annotator[rating.annotator].append(rating.value)
    mean, variance = _mean_and_variance(all_values)
    known = {}
    for name, values in by_annotator.items():
        annotator_mean, annotator_variance = _mean_and_variance(values)
        share = len(values) / (len(values) + shrinkage)
        offset = share * annotator_mean + (1 - share) * mean
        spread = (share * annotator_variance + (1 - share) * variance) ** 0.5
        known[name] = AnnotatorScale(offset, spread)
    return Calibration(known, AnnotatorScale(mean, variance**0.5))


def fit_additive_calibration(ratings: Iterable[AnnotatorRating]) -> Calibration:
    """Fit the calibration s - b_a by least squares on s_ai = q_i + b_a + e (item quality q_i, annotator leniency b_a).

    Leniency is identifiable only between annotators who are connected by shared items. It sums to 0 within each
    connected group, and is 0 for annotators without shared items and for unknown ones.
    """
    return Calibration({name: AnnotatorScale(value, 1.0) for name, value in estimate_leniency(list(ratings)).items()})


def estimate_leniency(ratings: Sequence[AnnotatorRating], ridge: float = 0.0) -> dict[str, float]:
    """Return {annotator: b_a}, the amount by which their scores exceed the quality of the items.

    `ridge` adds the penalty ridge * sum b_a^2, because a difference on few shared items may be chance. Its best value
    is the variance of the noise divided by the variance of leniency.
    """
    known = [rating for rating in ratings if rating.annotator is not None]
    annotators: dict[str, int] = {}
    items: dict[Hashable, int] = {}
    raters = np.array([annotators.setdefault(str(rating.annotator), len(annotators)) for rating in known], dtype=int)
    rated = np.array([items.setdefault(rating.item, len(items)) for rating in known], dtype=int)
    if not known:
        return {}
    values = np.array([rating.value for rating in known])
    rows = np.arange(len(known))
    size = len(annotators) + len(items)
    ends = np.concatenate([raters, rated + len(annotators)])
    from scipy.sparse import coo_array, diags_array, vstack  # slow to import, and rarely needed
    from scipy.sparse.csgraph import connected_components
    from scipy.sparse.linalg import lsmr

    design = coo_array((np.ones(len(ends)), (np.concatenate([rows, rows]), ends)), shape=(len(known), size)).tocsr()
    penalty = diags_array(np.full(len(annotators), ridge**0.5)).tocsr()
    penalty.resize(len(annotators), size)
    targets = np.concatenate([values - values.mean(), np.zeros(len(annotators))])
    solution = lsmr(vstack([design, penalty]), targets, atol=1e-13, btol=1e-13, conlim=0, maxiter=10 * size)[0]
    fitted = solution[: len(annotators)]
    _, group = connected_components(design.T @ design)
    group = group[: len(annotators)]
    group_means = np.bincount(group, fitted) / np.maximum(np.bincount(group), 1)
    return {name: float(fitted[index] - group_means[group[index]]) for name, index in annotators.items()}


def count_shared_items(ratings: Iterable[AnnotatorRating]) -> int:
    """Count the items that two or more annotators scored."""
    raters: dict[Hashable, set[str]] = defaultdict(set)
    for rating in ratings:
        if rating.annotator is not None:
            raters[rating.item].add(rating.annotator)
    return sum(len(names) > 1 for names in raters.values())


def collect_ratings(examples: Iterable[Example]) -> dict[str | None, list[AnnotatorRating]]:
    """Return {attribute: ratings}, with the key None for plain scores. An item is a prompt with one response."""
    ratings: dict[str | None, list[AnnotatorRating]] = defaultdict(list)
    for example in examples:
        for response in example.responses:
            for attribute, value in _scores_by_attribute(response).items():
                ratings[attribute].append(AnnotatorRating(example.annotator, (example.prompt, response.text), value))
    return dict(ratings)


def fit_score_calibrator(
    examples: Iterable[Example], fit: Callable[[Sequence[AnnotatorRating]], Calibration]
) -> Callable[[Example], Example]:
    """Fit a calibration per attribute, and return a function that maps a record's scores to the common scale."""
    calibrations = {attribute: fit(ratings) for attribute, ratings in collect_ratings(examples).items()}

    def calibrated(example: Example) -> Example:
        responses = tuple(
            _calibrate_response(response, example.annotator, calibrations) for response in example.responses
        )
        return replace(example, responses=responses)

    return calibrated


def _calibrate_response(
    response: Response, annotator: str | None, calibrations: Mapping[str | None, Calibration]
) -> Response:
    scores = _scores_by_attribute(response)
    if not scores:
        return response
    for name, value in scores.items():
        if name in calibrations:
            scores[name] = calibrations[name](value, annotator)
    if isinstance(response.score, Mapping):
        return replace(response, score={str(name): value for name, value in scores.items()})
    return replace(response, score=scores[None])


def _scores_by_attribute(response: Response) -> dict[str | None, float]:
    if isinstance(response.score, Mapping):
        return {name: float(value) for name, value in response.score.items()}
    return {} if response.score is None else {None: float(response.score)}


def _mean_and_variance(values: Sequence[float]) -> tuple[float, float]:
    """Return the mean and population variance. For equal values the variance is exactly 0, without rounding error."""
    if not len(values):
        return 0.0, 0.0
    variance = float(np.var(values)) if np.ptp(values) else 0.0
    return float(np.mean(values)), variance
