"""How far a reward model can be optimised before a better judge disagrees: the law of Gao et al. (arXiv:2210.10760).

With d = sqrt(KL from the first policy), the gold score gains d (a - b d) under Best-of-n, and d (a - b ln d) under reinforcement learning.
It has a peak where b > 0; the reward model's own score keeps rising.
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
from preftune.judges.selection import best_of_n_kl_bound, best_of_n_value, scores_of, sizes
from preftune.language import t
from preftune.runs.metrics import METRICS_FILE, read_metrics
from preftune.statistics import clustered_mean_ci

Form = Literal["best_of_n", "rl"]
LEAST = 0.3
"""Smallest d that is fitted: the form for RL has an infinite slope at 0."""
LEAST_POINTS = 4
MOST = 1000.0
"""Largest d that is called a peak: a million nats from the first policy nothing is left of it."""


@dataclass(frozen=True)
class GoldCurve:
    """Points of one optimisation, from its start on."""

    form: Form
    distance: np.ndarray
    """[N] d in sqrt(nats)."""
    proxy: np.ndarray
    """[N] gain of the score that was optimised."""
    gold: np.ndarray
    """[N] gain of the gold score."""
    steps: np.ndarray
    """[N] training steps, or n of Best-of-n."""
    low: np.ndarray | None = None
    """[N] lower end of the gold gain's 95% interval over prompts, and `high` the upper end; None if only means are known."""
    high: np.ndarray | None = None
    covariance: np.ndarray | None = None
    """[N, N] covariance of the gold gains, which are means over `prompts` that are the same at every point; None if it is not known."""
    prompts: int = 0

    @property
    def best(self) -> int:
        """The point with the highest gold score."""
        return int(np.argmax(self.gold))


@dataclass(frozen=True)
class Fit:
    """The law's coefficients and the peak that they predict; NaN where there is none.

    `low` and `high` are a 95% interval of the peak. `high` is infinite where the data allow that the score never falls; both are NaN where
    they say nothing.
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
    """The fitted gain at d = 0: the first gold score of a run has an error like all others."""


def features(distance: np.ndarray, form: Form) -> np.ndarray:
    """[N, 2] what a and b are multiplied by."""
    second = -(distance**2) if form == "best_of_n" else -distance * np.log(distance)
    return np.stack([distance, second], 1)


def peak(a: float, b: float, form: Form) -> tuple[float, float]:
    """d and the gold gain at the peak; NaN if b is not positive, or if the peak is out of reach.

    >>> [round(value, 6) for form in ("best_of_n", "rl") for value in peak(1.0, 0.3, form)]
    [1.666667, 0.833333, 10.312259, 3.093678]
    """
    at = place_of(a / b, form) if b > 0 and a > 0 else float("inf")
    if at > MOST:
        return float("nan"), float("nan")
    return at, a * at / 2 if form == "best_of_n" else b * at


def place_of(ratio: float, form: Form) -> float:
    """d at the peak where a / b is `ratio`; infinite beyond `MOST`."""
    at = max(ratio, 0.0) / 2 if form == "best_of_n" else float(np.exp(min(ratio - 1, np.log(MOST) + 1)))
    return at if at <= MOST else float("inf")


def fit(curve: GoldCurve) -> Fit | None:
    """Least squares on the gold gains; None if fewer than four points are far enough. Points with a narrow interval count more.

    The gains of a training run are compared with a start that is fitted too, and their errors are estimated from the distances to the
    curve. Best-of-n is measured on the same prompts for every n, so its errors are those between prompts.
    """
    used = curve.distance >= LEAST
    if used.sum() < LEAST_POINTS:
        return None
    x = np.zeros((len(used), 3))
    x[:, 0], x[used, 1:] = 1, features(curve.distance[used], curve.form)
    if curve.form == "rl":
        used[0] = True
    else:
        x = x[:, 1:]
    x, gold, weight = x[used], curve.gold[used], np.ones(used.sum())
    if curve.low is not None and curve.high is not None:
        width = (curve.high - curve.low)[used]
        if np.isfinite(width).all() and (width > 0).all():
            weight = width.min() / width
    solve = np.linalg.pinv(x * weight[:, None]) * weight  # from gains to coefficients
    found = solve @ gold
    if curve.covariance is not None:
        free, covariance = curve.prompts - 1, solve @ curve.covariance[np.ix_(used, used)] @ solve.T
    else:
        free = len(gold) - x.shape[1]
        error = float(np.square((gold - x @ found) * weight).sum()) / max(free, 1)
        covariance = error * np.linalg.pinv((x * weight[:, None]).T @ (x * weight[:, None]))
    a, b = found[-2:].tolist()
    at, gain = peak(a, b, curve.form)
    low, high = ratio_interval(a, b, covariance[-2:, -2:], free) if np.isfinite(at) and free > 0 else (np.nan, np.nan)
    low, high = (end if np.isnan(end) else place_of(end, curve.form) for end in (low, high))
    return Fit(a, b, at, gain, low, high, start=float(found[0]) if curve.form == "rl" else 0.0)


def ratio_interval(a: float, b: float, covariance: np.ndarray, free: int, level: float = 0.95) -> tuple[float, float]:
    """Fieller's interval (1954) of a / b for positive estimates with this covariance, on so many degrees of freedom.

    It holds every r for which a - r b does not differ from 0 by Student's t-test. The upper end is infinite where b does not differ from
    0; both are NaN where a does not either.
    """
    reach = stats.t.ppf(0.5 + level / 2, free) ** 2
    (first, both), (_, second) = covariance.tolist()
    square, middle, constant = b * b - reach * second, a * b - reach * both, a * a - reach * first
    root = middle * middle - square * constant
    if square <= 0 and root < 0:
        return np.nan, np.nan
    low, high = sorted((middle + sign * np.sqrt(max(root, 0.0))) / square for sign in (-1, 1))
    if square > 0:
        return low, high
    return (high, np.inf) if high <= a / b else (np.nan, np.nan)


def of_run(folder: Path) -> GoldCurve:
    """The rollouts of an online run that a gold judge scored. Raises UserError if there are none."""
    path = folder / METRICS_FILE
    rows = [row for row in (read_metrics(path) if path.exists() else []) if row["kind"] == "train"]
    try:
        return of_rows(rows)
    except ValueError:
        fix = "Name a judge now, which scores the checkpoints: --gold JUDGE. Or train with gold=JUDGE: it is only watched, never trained on."
        raise UserError("this run has no gold scores beside its scores and KL", where=str(folder), fix=fix) from None


def of_rows(rows: Sequence[Mapping[str, Any]]) -> GoldCurve:
    """The curve of metrics with `step`, `score`, `gold` and the KL; `gold_low` and `gold_high` if known. ValueError if none has all."""
    rows = [
        row
        for row in rows
        if all(isinstance(row.get(key), int | float) for key in ("gold", "score")) and _kl(row) is not None
    ]
    if not rows:
        raise ValueError("no row has a score, a gold score and a KL")
    column = lambda key: np.array([row[key] for row in rows], dtype=float)
    kl, start = np.array([_kl(row) for row in rows], dtype=float), rows[0]["gold"]
    low, high = (column(key) - start if all(key in row for row in rows) else None for key in ("gold_low", "gold_high"))
    return GoldCurve(
        "rl",
        np.sqrt(np.maximum(kl, 0)),
        column("score") - rows[0]["score"],
        column("gold") - start,
        column("step"),
        low,
        high,
    )


def _kl(row: Mapping[str, Any]) -> float | None:
    value = row.get("kl_response_k3", row.get("kl_response"))
    return float(value) if isinstance(value, int | float) else None


def of_samples(examples: Sequence[Example], proxy: str, gold: str) -> GoldCurve:
    """Best-of-n over N scored responses to each prompt, for n = 1, 2, 4, ... N; `proxy` and `gold` name the two scores."""
    both = [(scores_of(example, proxy), scores_of(example, gold)) for example in examples]
    both = [(p, g) for p, g in both if len(p) > 1 and not (np.isnan(p).any() or np.isnan(g).any())]
    if not both:
        raise UserError(
            t("no prompt has two responses with the scores `{proxy}` and `{gold}`", proxy, gold),
            where=examples[0].where if examples else "",
            fix="Score the samples twice: `preftune score ... --attribute NAME`.",
        )
    each_n = sizes(min(len(p) for p, _ in both))
    table = lambda which: np.array(
        [[best_of_n_value(one[0].tolist(), one[which].tolist(), n) for one in both] for n in each_n]
    )
    proxies, golds = (each - each[0] for each in (table(0), table(1)))  # gains of each prompt
    gains = [clustered_mean_ci(each) for each in golds]
    distance = np.sqrt([best_of_n_kl_bound(n) for n in each_n])
    low, high = np.array([[gain.low, gain.high] for gain in gains]).T
    covariance = np.cov(golds) / len(both) if len(both) > 1 else None
    return GoldCurve(
        "best_of_n",
        distance,
        proxies.mean(1),
        golds.mean(1),
        np.array(each_n, dtype=float),
        low,
        high,
        covariance,
        len(both),
    )


def plain(curve: GoldCurve) -> dict[str, list[float]]:
    """The points of a curve as JSON data."""
    return {
        name: values.tolist()
        for name, values in vars(curve).items()
        if isinstance(values, np.ndarray) and values.ndim == 1
    }


def at_equal_kl(name: str, curve: GoldCurve, other_name: str, other: GoldCurve) -> str:
    """What two runs from the same start gained where both are as far from it as the one that went less far."""
    at = min(float(curve.distance.max()), float(other.distance.max()))

    def gain(one: GoldCurve, scores: np.ndarray) -> float:
        order = np.argsort(one.distance, kind="stable")
        return float(np.interp(at, one.distance[order], scores[order]))

    text = "At a KL of {kl:.3g} nats {a} gained {score:+.3g} (gold {gold:+.3g}), and {b} {score_b:+.3g} (gold {gold_b:+.3g})."
    return t(
        text,
        kl=at**2,
        a=name,
        score=gain(curve, curve.proxy),
        gold=gain(curve, curve.gold),
        b=other_name,
        score_b=gain(other, other.proxy),
        gold_b=gain(other, other.gold),
    )


def sentence(curve: GoldCurve, found: Fit | None) -> str:
    """What the curve says, and which model to take."""
    best = curve.best
    at = t("step {steps:.0f}", curve.steps[best]) if curve.form == "rl" else f"n = {curve.steps[best]:.0f}"
    seen = t("The gold score is highest at {at} ({gold:+.3g} since the start)", at, curve.gold[best])
    if best == len(curve.gold) - 1:
        seen += t(", the last point: no over-optimisation is seen.")
    else:
        rose = curve.proxy[-1] > curve.proxy[best]
        fell = (
            "{n:.3g}, while the optimised score went on rising" if rose else "{n:.3g}, and the optimised score fell too"
        )
        seen += t(". After that it fell by {fell}.", t(fell, curve.gold[best] - curve.gold[-1]))
    if found is None:
        return seen + t(" There are too few points to fit a curve.")
    if not np.isfinite(found.peak):
        return seen + t(" The fitted curve has no peak.")
    peak = seen + t(" The fitted curve has its peak at a KL of {n:.3g} nats", found.peak**2)
    if not np.isfinite(found.low):
        return peak + t(", but the scores vary too much to say where it is.")
    if not np.isfinite(found.high):
        return peak + t(" (95% interval {low:.3g} or more).", found.low**2)
    return peak + t(" (95% interval {low:.3g} to {high:.3g}).", found.low**2, found.high**2)
