"""How far annotators agree (raw, Cohen's kappa, Krippendorff's alpha), and the scores of lenient and strict ones on one scale.

Measures of agreement take a table [items, annotators] of numbers, NaN where an annotator did not judge an item.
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
Level = Literal["nominal", "ordinal", "interval"]
"""What differences between values mean: nothing but "not the same", an order, or distances."""


def raw_agreement(table: ArrayLike) -> float:
    """Share of pairs of judgements of one item that are equal, the mean over items with two or more judgements; NaN without any."""
    judged = _table(table)
    by_item = [row[given].tolist() for row, given in zip(judged, ~np.isnan(judged), strict=True)]
    shares = [_equal_pairs(values) for values in by_item if len(values) > 1]
    return float(np.mean(shares)) if shares else float("nan")


def cohen_kappa(first: ArrayLike, second: ArrayLike) -> float:
    """Cohen's kappa of two annotators, for the items that both judged. NaN where both always give the same single value."""
    a, b = np.asarray(first, dtype=np.float64), np.asarray(second, dtype=np.float64)
    both = ~np.isnan(a) & ~np.isnan(b)
    values, index = np.unique(np.concatenate([a[both], b[both]]), return_inverse=True)
    if len(values) < 2:
        return float("nan")
    from statsmodels.stats.inter_rater import cohens_kappa  # slow to import

    observed = np.zeros((len(values), len(values)))
    np.add.at(observed, tuple(index.reshape(2, -1)), 1)
    return float(cohens_kappa(observed, return_results=False))


def item_coincidences(table: ArrayLike) -> tuple[Floats, Floats]:
    """[C] values in order, and [items, C, C] what each item adds to the coincidence matrix.

    With m judgements of an item, each ordered pair of them adds 1 / (m - 1). An interval for alpha resamples the items.
    """
    judged = _table(table)
    values = np.unique(judged[~np.isnan(judged)])
    counts = (judged[:, :, None] == values).sum(1).astype(np.float64)  # [items, C]
    pairs = counts[:, :, None] * counts[:, None, :] - np.eye(len(values)) * counts[:, None, :]
    each = counts.sum(1)
    return values, pairs / np.maximum(each - 1, 1)[:, None, None] * (each > 1)[:, None, None]


def alpha_of(coincidences: Floats, values: Floats, level: Level = "nominal") -> float:
    """Krippendorff's alpha = 1 - observed / expected disagreement, of a [C, C] coincidence matrix over the ordered [C] values.

    NaN where all values are the same. Krippendorff, Computing Krippendorff's Alpha-Reliability (2011).
    """
    totals = coincidences.sum(1)
    count = totals.sum()
    distance = _distance(values, totals, level)
    expected = float((distance * np.outer(totals, totals)).sum())
    return 1 - (count - 1) * float((distance * coincidences).sum()) / expected if expected > 0 else float("nan")


def item_moments(table: ArrayLike) -> Floats:
    """[items, 4] what each item adds to alpha at interval level, for any number of different values: judgements, their sum, their sum of
    squares, and the squared differences between them. Sum them over items for `alpha_of_moments`; an interval resamples the items.
    """
    judged = _table(table)
    judged = judged - np.nanmean(judged)  # alpha depends on differences only; small numbers keep it exact
    given = ~np.isnan(judged)
    count, values = given.sum(1).astype(np.float64), np.where(given, judged, 0.0)
    first, second = values.sum(1), np.square(values).sum(1)
    differences = 2 * (count * second - np.square(first)) / np.maximum(count - 1, 1)
    return np.stack([count, first, second, differences], 1) * (count > 1)[:, None]


def alpha_of_moments(moments: Floats) -> Floats:
    """Krippendorff's alpha at interval level from [..., 4] summed moments; NaN where all values are the same."""
    count, first, second, differences = np.moveaxis(moments, -1, 0)
    expected = 2 * (count * second - np.square(first))
    defined = expected > 1e-12 * count
    alpha: Floats = np.where(defined, 1 - (count - 1) * differences / np.where(defined, expected, 1.0), np.nan)
    return alpha


def _distance(values: Floats, totals: Floats, level: Level) -> Floats:
    """[C, C] squared differences between values, as their level of measurement defines them."""
    if level == "nominal":
        return (values[:, None] != values[None, :]).astype(np.float64)
    if level == "interval":
        return np.square(values[:, None] - values[None, :])
    middle = totals.cumsum() - totals / 2  # the judgements that lie between two values, half of those at either end
    return np.square(middle[:, None] - middle[None, :])


def _table(table: ArrayLike) -> Floats:
    judged = np.asarray(table, dtype=np.float64)
    if judged.ndim != 2:
        raise ValueError(f"judgements are a table [items, annotators], not of shape {judged.shape}")
    return judged


def _equal_pairs(values: Sequence[float]) -> float:
    counts = Counter(values).values()
    return sum(count * (count - 1) for count in counts) / (len(values) * (len(values) - 1))


@dataclass(frozen=True, slots=True)
class AnnotatorRating:
    """One score: the annotator (None if unknown), the scored item and the value."""

    annotator: str | None
    item: Hashable
    value: float


@dataclass(frozen=True, slots=True)
class Scale:
    """An annotator's scale: the score s means (s - offset) / spread, or 0 if the spread is 0."""

    offset: float
    spread: float

    def __call__(self, value: float) -> float:
        return (value - self.offset) / self.spread if self.spread else 0.0


@dataclass(frozen=True)
class Calibration:
    """The scales of the known annotators; `other` is used for all others."""

    known: Mapping[str, Scale]
    other: Scale = field(default_factory=lambda: Scale(0.0, 1.0))

    def __call__(self, value: float, annotator: str | None) -> float:
        """This annotator's score on the common scale."""
        return (self.other if annotator is None else self.known.get(annotator, self.other))(value)


def zscore(ratings: Iterable[AnnotatorRating], shrinkage: float = 5.0) -> Calibration:
    """z = (s - mu_a) / sigma_a for each annotator a.

    The mean of an annotator with n ratings is shrunk towards the mean of all: mu_a = (n m_a + k mu) / (n + k), k = `shrinkage`; the
    population variance likewise. Unknown annotators have mu and sigma. Use it only if all annotators scored responses of similar quality:
    otherwise differences in quality count as leniency. `additive` has no such limit.
    """
    own: dict[str, list[float]] = defaultdict(list)
    everything = []
    for one in ratings:
        everything.append(one.value)
        if one.annotator is not None:
            own[one.annotator].append(one.value)
    mean, variance = _moments(everything)
    known = {}
    for name, values in own.items():
        m, v = _moments(values)
        share = len(values) / (len(values) + shrinkage)
        known[name] = Scale(share * m + (1 - share) * mean, (share * v + (1 - share) * variance) ** 0.5)
    return Calibration(known, Scale(mean, variance**0.5))


def additive(ratings: Iterable[AnnotatorRating]) -> Calibration:
    """s - b_a, from the least-squares fit of s_ai = q_i + b_a + e, with quality q_i of item i and leniency b_a of annotator a.

    Leniency can only be estimated between annotators who are connected by shared items. It sums to 0 within each connected group, and is 0
    for annotators without shared items and for unknown ones.
    """
    return Calibration({name: Scale(value, 1.0) for name, value in leniency(list(ratings)).items()})


def leniency(ratings: Sequence[AnnotatorRating], ridge: float = 0.0) -> dict[str, float]:
    """{annotator: b_a}, how far their scores are above the quality of the items.

    `ridge` adds ridge * sum b_a^2 to the squares: a difference in few shared items may be chance. The best one is the variance of the noise
    divided by that of leniency.
    """
    known = [rating for rating in ratings if rating.annotator is not None]
    annotators: dict[str, int] = {}
    items: dict[Hashable, int] = {}
    raters = np.array([annotators.setdefault(str(rating.annotator), len(annotators)) for rating in known], dtype=int)
    rated = np.array([items.setdefault(rating.item, len(items)) for rating in known], dtype=int)
    if not known:
        return {}
    values = np.array([rating.value for rating in known])
    rows, size = np.arange(len(known)), len(annotators) + len(items)
    ends = np.concatenate([raters, rated + len(annotators)])
    from scipy.sparse import coo_array, diags_array, vstack  # slow to import, and rarely needed
    from scipy.sparse.csgraph import connected_components
    from scipy.sparse.linalg import lsmr

    design = coo_array((np.ones(len(ends)), (np.concatenate([rows, rows]), ends)), shape=(len(known), size)).tocsr()
    no_leniency = diags_array(np.full(len(annotators), ridge**0.5)).tocsr()
    no_leniency.resize(len(annotators), size)
    wanted = np.concatenate([values - values.mean(), np.zeros(len(annotators))])
    fitted = lsmr(vstack([design, no_leniency]), wanted, atol=1e-13, btol=1e-13, conlim=0, maxiter=10 * size)[0][
        : len(annotators)
    ]
    _, group = connected_components(design.T @ design)
    group = group[: len(annotators)]
    middle = np.bincount(group, fitted) / np.maximum(np.bincount(group), 1)
    return {name: float(fitted[at] - middle[group[at]]) for name, at in annotators.items()}


def shared_items(ratings: Iterable[AnnotatorRating]) -> int:
    """Number of items with scores by two or more annotators."""
    raters: dict[Hashable, set[str]] = defaultdict(set)
    for one in ratings:
        if one.annotator is not None:
            raters[one.item].add(one.annotator)
    return sum(len(names) > 1 for names in raters.values())


def ratings_of(examples: Iterable[Example]) -> dict[str | None, list[AnnotatorRating]]:
    """{attribute: ratings} of the records, with None for plain scores. An item is a prompt with a response."""
    found: dict[str | None, list[AnnotatorRating]] = defaultdict(list)
    for example in examples:
        for response in example.responses:
            for attribute, value in _scores(response).items():
                found[attribute].append(AnnotatorRating(example.annotator, (example.prompt, response.text), value))
    return dict(found)


def calibrator(
    examples: Iterable[Example], fit: Callable[[Sequence[AnnotatorRating]], Calibration]
) -> Callable[[Example], Example]:
    """A function that puts a record's scores on the common scale, fitted on these records for each attribute."""
    calibrations = {attribute: fit(ratings) for attribute, ratings in ratings_of(examples).items()}

    def calibrated(example: Example) -> Example:
        return replace(
            example, responses=tuple(_calibrated(r, example.annotator, calibrations) for r in example.responses)
        )

    return calibrated


def _calibrated(response: Response, annotator: str | None, calibrations: Mapping[str | None, Calibration]) -> Response:
    known = {
        name: calibrations[name](v, annotator) if name in calibrations else v for name, v in _scores(response).items()
    }
    if not known:
        return response
    return replace(
        response, score={str(n): v for n, v in known.items()} if isinstance(response.score, Mapping) else known[None]
    )


def _scores(response: Response) -> dict[str | None, float]:
    if isinstance(response.score, Mapping):
        return {name: float(value) for name, value in response.score.items()}
    return {} if response.score is None else {None: float(response.score)}


def _moments(values: Sequence[float]) -> tuple[float, float]:
    """Mean and population variance. For equal values the variance is exactly 0, without rounding errors."""
    if not len(values):
        return 0.0, 0.0
    return float(np.mean(values)), float(np.var(values)) if np.ptp(values) else 0.0
