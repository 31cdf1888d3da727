"""Fit the scaling laws for reward model over-optimisation of Gao et al. (arXiv:2210.10760).

With d = sqrt(KL from the initial policy), the gold score gains d (a - b d) under Best-of-n, and d (a - b ln d) under
reinforcement learning. It has a peak if b > 0, while the proxy score keeps rising.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import numpy as np
from scipy import stats

from preftune.data.records import Example
from preftune.errors import UserError
from preftune.judges.selection import best_of_n_kl_bound, best_of_n_sizes, best_of_n_value, get_response_scores
from preftune.language import t
from preftune.runs.metrics import METRICS_FILE, estimate_response_kl, read_metrics
from preftune.statistics import clustered_mean_ci

CurveForm = Literal["best_of_n", "rl"]
MIN_FIT_DISTANCE = 0.3
"""Smallest d included in the fit: the RL form has an infinite slope at 0."""
MIN_FIT_POINTS = 4
MAX_PEAK_DISTANCE = 1000.0
"""Largest d reported as a peak: at a KL of a million nats, nothing of the initial policy is left."""


@dataclass(frozen=True)
class GoldCurve:
    """Proxy and gold scores along one optimisation, starting at the initial policy."""

    form: CurveForm
    distance: np.ndarray
    """[N] d in sqrt(nats)."""
    proxy: np.ndarray
    """[N] gain in the proxy score, the one that was optimised."""
    gold: np.ndarray
    """[N] gain of the gold score."""
    steps: np.ndarray
    """[N] training steps, or n of Best-of-n."""
    low: np.ndarray | None = None
    """[N] lower end (and `high`, upper end) of the gold gain's 95% interval over prompts; None if unknown."""
    high: np.ndarray | None = None
    covariance: np.ndarray | None = None
    """[N, N] covariance of the gold gains, which are means over the same `prompts` at every point; None if unknown."""
    prompts: int = 0

    @property
    def best(self) -> int:
        """Index of the point with the highest gold score."""
        return int(np.argmax(self.gold))


@dataclass(frozen=True)
class ScalingLawFit:
    """The fitted coefficients and the peak that they predict, which is NaN if there is none.

    `low` and `high` are a 95% interval for the peak. `high` is infinite if the data are consistent with a score that
    never falls, and both are NaN if the data are uninformative.
    """

    a: float
    b: float
    peak: float
    """d at the peak; its square is the KL."""
    gain: float
    """Gold gain at the peak."""
    low: float
    high: float
    start: float = 0.0
    """The fitted gain at d = 0. It need not be 0, because a run's first gold score is as noisy as the others."""


def build_regressors(distance: np.ndarray, form: CurveForm) -> np.ndarray:
    """Return the [N, 2] regressors for the coefficients a and b."""
    second = -(distance**2) if form == "best_of_n" else -distance * np.log(distance)
    return np.stack([distance, second], 1)


def compute_peak(a: float, b: float, form: CurveForm) -> tuple[float, float]:
    """Return d and the gold gain at the peak; NaN if a or b is not positive, or if the peak is out of reach.

    >>> [round(value, 6) for form in ("best_of_n", "rl") for value in peak(1.0, 0.3, form)]
    [1.666667, 0.833333, 10.312259, 3.093678]
    """
    if not (b > 0 and a > 0):
        return float("nan"), float("nan")
    distance = compute_peak_distance(a / b, form)
    if distance > MAX_PEAK_DISTANCE:
        return float("nan"), float("nan")
    if form == "best_of_n":
        return distance, a * distance / 2
    return distance, b * distance


def compute_peak_distance(ratio: float, form: CurveForm) -> float:
    """Return d at the peak for a / b = `ratio`, or infinity if it exceeds `MAX_PEAK_DISTANCE`."""
    if form == "best_of_n":
        distance = max(ratio, 0.0) / 2
    else:
        distance = float(np.exp(min(ratio - 1, np.log(MAX_PEAK_DISTANCE) + 1)))
    return distance if distance <= MAX_PEAK_DISTANCE else float("inf")


def fit_scaling_law(curve: GoldCurve) -> ScalingLawFit | None:
    """Fit the gold gains by weighted least squares, or return None if fewer than four points are far enough from 0.

    Points with a narrower interval get more weight. For a training run an intercept is fitted too, and the errors are
    estimated from the residuals. Best-of-n uses the same prompts for every n, so its errors come from the covariance
    between prompts.
    """
    used = curve.distance >= MIN_FIT_DISTANCE
    if used.sum() < MIN_FIT_POINTS:
        return None
    design = np.zeros((len(used), 3))
    design[:, 0] = 1
    design[used, 1:] = build_regressors(curve.distance[used], curve.form)
    if curve.form == "rl":
        used[0] = True
    else:
        design = design[:, 1:]
    design = design[used]
    gold = curve.gold[used]
    weight = np.ones(used.sum())
    if curve.low is not None and curve.high is not None:
        width = (curve.high - curve.low)[used]
        if np.isfinite(width).all() and (width > 0).all():
            weight = width.min() / width
    solve = np.linalg.pinv(design * weight[:, None]) * weight  # maps gains to coefficients
    coefficients = solve @ gold
    if curve.covariance is not None:
        dof = curve.prompts - 1
        covariance = solve @ curve.covariance[np.ix_(used, used)] @ solve.T
    else:
        dof = len(gold) - design.shape[1]
        variance = float(np.square((gold - design @ coefficients) * weight).sum()) / max(dof, 1)
        covariance = variance * np.linalg.pinv((design * weight[:, None]).T @ (design * weight[:, None]))
    a, b = coefficients[-2:].tolist()
    peak_distance, gain = compute_peak(a, b, curve.form)
    low = high = np.nan
    if np.isfinite(peak_distance) and dof > 0:
        ratios = compute_fieller_interval(a, b, covariance[-2:, -2:], dof)
        low, high = (ratio if np.isnan(ratio) else compute_peak_distance(ratio, curve.form) for ratio in ratios)
    intercept = float(coefficients[0]) if curve.form == "rl" else 0.0
    return ScalingLawFit(a, b, peak_distance, gain, low, high, start=intercept)


def compute_fieller_interval(
    a: float, b: float, covariance: np.ndarray, free: int, level: float = 0.95
) -> tuple[float, float]:
    """Return Fieller's interval (1954) for a / b, given positive estimates and `free` degrees of freedom.

    It contains every r for which a - r b is not significantly different from 0 by Student's t-test. The upper end is
    infinite if b is not significantly different from 0, and both ends are NaN if a is not either.
    """
    t_squared = stats.t.ppf(0.5 + level / 2, free) ** 2
    (var_a, cov_ab), (_, var_b) = covariance.tolist()
    # The ends are the roots of quadratic r² - 2 linear r + constant.
    quadratic = b * b - t_squared * var_b
    linear = a * b - t_squared * cov_ab
    constant = a * a - t_squared * var_a
    discriminant = linear * linear - quadratic * constant
    if quadratic <= 0 and discriminant < 0:
        return np.nan, np.nan
    low, high = sorted((linear + sign * np.sqrt(max(discriminant, 0.0))) / quadratic for sign in (-1, 1))
    if quadratic > 0:
        return low, high
    if high <= a / b:
        return high, np.inf
    return np.nan, np.nan


def build_curve_from_run(folder: Path) -> GoldCurve:
    """Build the curve from the gold scores that an online run logged. Raises UserError if there are none."""
    path = folder / METRICS_FILE
    rows = []
    if path.exists():
        rows = [row for row in read_metrics(path) if row["kind"] == "train"]
    try:
        return build_curve_from_metrics(rows)
    except ValueError:
        fix = (
            "Name a judge now, which scores the checkpoints: --gold JUDGE. Or train with gold=JUDGE: "
            "it is only watched, never trained on."
        )
        raise UserError("this run has no gold scores beside its scores and KL", where=str(folder), fix=fix) from None


def build_curve_from_metrics(rows: Sequence[Mapping[str, Any]]) -> GoldCurve:
    """Build the curve from metric rows with `step`, `score`, `gold`, a KL, and optionally `gold_low` and `gold_high`.

    Raises ValueError if no row is complete.
    """
    rows = [row for row in rows if _has_scores_and_kl(row)]
    if not rows:
        raise ValueError("no row has a score, a gold score and a KL")
    initial_gold = rows[0]["gold"]

    def column(key: str) -> np.ndarray:
        return np.array([row[key] for row in rows], dtype=float)

    def bound(key: str) -> np.ndarray | None:
        if all(key in row for row in rows):
            return column(key) - initial_gold
        return None

    kl = np.array([estimate_response_kl(row) for row in rows], dtype=float)
    return GoldCurve(
        "rl",
        np.sqrt(np.maximum(kl, 0)),
        column("score") - rows[0]["score"],
        column("gold") - initial_gold,
        column("step"),
        bound("gold_low"),
        bound("gold_high"),
    )


def _has_scores_and_kl(row: Mapping[str, Any]) -> bool:
    has_scores = all(isinstance(row.get(key), int | float) for key in ("gold", "score"))
    return has_scores and estimate_response_kl(row) is not None


def build_best_of_n_curve(examples: Sequence[Example], proxy: str, gold: str) -> GoldCurve:
    """Build the Best-of-n curve (n = 1, 2, 4, ... N) from N responses per prompt with the scores `proxy` and `gold`."""
    scored = []
    for example in examples:
        proxy_scores = get_response_scores(example, proxy)
        gold_scores = get_response_scores(example, gold)
        if len(proxy_scores) > 1 and not (np.isnan(proxy_scores).any() or np.isnan(gold_scores).any()):
            scored.append((proxy_scores.tolist(), gold_scores.tolist()))
    if not scored:
        raise UserError(
            t("no prompt has two responses with the scores `{proxy}` and `{gold}`", proxy, gold),
            where=examples[0].where if examples else "",
            fix="Score the samples twice: `preftune score ... --attribute NAME`.",
        )
    n_values = best_of_n_sizes(min(len(scores) for scores, _ in scored))
    proxy_gains = _compute_best_of_n_gains([(scores, scores) for scores, _ in scored], n_values)
    gold_gains = _compute_best_of_n_gains(scored, n_values)
    estimates = [clustered_mean_ci(gains) for gains in gold_gains]
    distance = np.sqrt([best_of_n_kl_bound(n) for n in n_values])
    low, high = np.array([[estimate.low, estimate.high] for estimate in estimates]).T
    covariance = np.cov(gold_gains) / len(scored) if len(scored) > 1 else None
    return GoldCurve(
        "best_of_n",
        distance,
        proxy_gains.mean(1),
        gold_gains.mean(1),
        np.array(n_values, dtype=float),
        low,
        high,
        covariance,
        len(scored),
    )


def _compute_best_of_n_gains(scored: Sequence[tuple[list[float], list[float]]], n_values: Sequence[int]) -> np.ndarray:
    """Return the [len(n_values), prompts] gains over the first n, from each prompt's (ranking scores, values)."""
    rows = []
    for n in n_values:
        rows.append([best_of_n_value(ranking, values, n) for ranking, values in scored])
    table = np.array(rows)
    return table - table[0]


def curve_to_dict(curve: GoldCurve) -> dict[str, list[float]]:
    """Return the points of a curve as JSON-serialisable lists."""
    return {
        name: values.tolist()
        for name, values in vars(curve).items()
        if isinstance(values, np.ndarray) and values.ndim == 1
    }


def compare_at_equal_kl(name: str, curve: GoldCurve, other_name: str, other: GoldCurve) -> str:
    """Describe the gains of two runs from the same start, at the largest KL that both have reached."""
    distance = min(float(curve.distance.max()), float(other.distance.max()))

    def gain(run: GoldCurve, scores: np.ndarray) -> float:
        order = np.argsort(run.distance, kind="stable")
        return float(np.interp(distance, run.distance[order], scores[order]))

    text = (
        "At a KL of {kl:.3g} nats {a} gained {score:+.3g} (gold {gold:+.3g}), "
        "and {b} {score_b:+.3g} (gold {gold_b:+.3g})."
    )
    return t(
        text,
        kl=distance**2,
        a=name,
        score=gain(curve, curve.proxy),
        gold=gain(curve, curve.gold),
        b=other_name,
        score_b=gain(other, other.proxy),
        gold_b=gain(other, other.gold),
    )


def describe_curve(curve: GoldCurve, found: ScalingLawFit | None) -> str:
    """Summarise the curve and its fit in words, including which checkpoint is best."""
    best = curve.best
    if curve.form == "rl":
        best_label = t("step {steps:.0f}", curve.steps[best])
    else:
        best_label = f"n = {curve.steps[best]:.0f}"
    summary = t("The gold score is highest at {at} ({gold:+.3g} since the start)", best_label, curve.gold[best])
    if best == len(curve.gold) - 1:
        summary += t(", the last point: no over-optimisation is seen.")
    else:
        drop = curve.gold[best] - curve.gold[-1]
        if curve.proxy[-1] > curve.proxy[best]:
            decline = t("{n:.3g}, while the optimised score went on rising", drop)
        else:
            decline = t("{n:.3g}, and the optimised score fell too", drop)
        summary += t(". After that it fell by {fell}.", decline)
    if found is None:
        return summary + t(" There are too few points to fit a curve.")
    if not np.isfinite(found.peak):
        return summary + t(" The fitted curve has no peak.")
    summary += t(" The fitted curve has its peak at a KL of {n:.3g} nats", found.peak**2)
    if not np.isfinite(found.low):
        return summary + t(", but the scores vary too much to say where it is.")
    if not np.isfinite(found.high):
        return summary + t(" (95% interval {low:.3g} or more).", found.low**2)
    return summary + t(" (95% interval {low:.3g} to {high:.3g}).", found.low**2, found.high**2)
