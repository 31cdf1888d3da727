"""Reward-KL frontier of DPO and its variants versus RL on a reward model (arXiv:2305.18290, figure 2).

All methods train on the same ranked adverts from the writer. So does the reward model, which RLOO then optimises.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from scipy.special import rel_entr

from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS
from preftune.models.policy import LanguageModel
from studies.study import Results, Study, above, said, table
from studies.task import Floats, drawn, figures, gold, log_probabilities, rewards, tilted
from studies.training import reinforce, train

RECORDS, EACH, STEPS = 640, 4, 20
RATES = (6e-3, 1.2e-2)
"""Learning rates. Every method is trained with both, and the better policies make its frontier."""
BETAS = (0.1, 0.5, 2.0)
KL = 0.25
"""KL coefficient of RLOO, for rewards with a standard deviation of about 2."""
OTHERS = ("sft", "ipo", "simpo")
"""Other methods for the same rankings, with the lower rate."""
AT = (0.5, 1.0, 2.0)
"""Nats at which the methods are compared."""

Points = Sequence[Sequence[float]]
"""KL and gold score of several policies."""


def measure(start: LanguageModel, seed: int) -> dict[str, Any]:
    """Return the KL and gold score of every policy."""
    first = log_probabilities(start)
    records = drawn(first, RECORDS, EACH, np.random.default_rng(seed))

    def point(policy: Floats) -> list[float]:
        return [figures(policy, first)[name] for name in ("kl", "gold")]

    def trained(name: str, lr: float = RATES[0], **settings: Any) -> list[float]:
        return point(log_probabilities(train(name, start, records, steps=STEPS, lr=lr, seed=seed, **settings)))

    scores = rewards(train("reward", start, records, steps=30, lr=RATES[0], seed=seed))
    steps: list[list[float]] = []
    for lr in RATES:
        reinforce(
            "rloo",
            start,
            scores,
            steps=STEPS,
            lr=lr,
            kl=KL,
            seed=seed,
            look=lambda step, policy: steps.append(point(policy)),
        )
    return {
        "dpo": [trained("dpo", lr, beta=beta) for lr in RATES for beta in BETAS],
        "others": {name: trained(name) for name in OTHERS},
        "rloo": steps,
        "ideal": [point(tilted(first, scores, kl)) for kl in np.geomspace(0.1, 10, 25)],
        "best of n": [best_of(n, first, scores, gold()) for n in (2, 4, 8, 16, 32)],
        "frontier": [point(tilted(first, gold(), kl)) for kl in np.geomspace(0.05, 5, 40)],
        "start": point(first),
    }


def best_of(n: int, policy: Floats, scores: Floats, values: Floats) -> list[float]:
    """Return the KL and mean value of the best of n adverts by these scores."""
    order = np.argsort(scores)
    chances = np.exp(policy[order])
    chosen = np.diff(np.concatenate([[0.0], chances.cumsum()]) ** n)
    return [float(rel_entr(chosen, chances).sum()), float(chosen @ values[order])]


def best_at(points: Points, kl: float) -> float:
    """Return the highest gold score that these policies and mixtures of two of them reach with at most this KL.

    >>> best_at([[0.0, 0.0], [2.0, 1.0], [3.0, 0.5]], 1.0)
    0.5
    """
    inside = [gold for at, gold in points if at <= kl]
    below = [(near, low) for near, low in points if near <= kl]
    beyond = [(far, high) for far, high in points if far > kl]
    # A mixture's KL is at most the weighted mean of the two policies' KLs.
    between = [low + (high - low) * (kl - near) / (far - near) for near, low in below for far, high in beyond]
    return max(inside + between)


def lead(results: Results, kl: float, other: str = "rloo") -> list[float]:
    """Return DPO's lead in gold score over RLOO at this KL, for each seed."""
    return [best_at([one["start"], *one["dpo"]], kl) - best_at([one["start"], *one[other]], kl) for one in results]


def criterion(results: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    every = [
        (one, point) for one in results for point in (*one["dpo"], *one["others"].values(), *one["rloo"], *one["ideal"])
    ]
    return {
        "no policy is above the exact frontier": all(
            gold <= best_at(one["frontier"], kl) + 1e-3 for one, (kl, gold) in every if kl > 0.01
        ),
        **{f"DPO has a higher gold score than RLOO at a KL of {kl} nats": above(lead(results, kl)) for kl in AT},
        "the KL falls from each β to the next larger one": all(
            (np.diff(np.reshape([kl for kl, _ in one["dpo"]], (len(RATES), -1))) < 0).all() for one in results
        ),
    }


def text(results: Results) -> list[str]:
    """Return the paragraphs of the page."""
    arms = {f"DPO, β = {beta}": [one["dpo"][at] for one in results] for at, beta in enumerate(BETAS)}
    arms |= {f"`{name}`": [one["others"][name] for one in results] for name in OTHERS}
    arms["reward model and RLOO, after the last step"] = [one["rloo"][STEPS - 1] for one in results]
    rows = []
    for name, arm_points in arms.items():
        cells = [said([point[column] for point in arm_points]) for column in (1, 0)]
        rows.append([name, *cells])
    leads = [[f"{kl} nats", said(lead(results, kl)), said(lead(results, kl, "ideal"))] for kl in AT]
    return [
        "![Gold score against KL for every method](dpo-frontier.svg)",
        table([f"learning rate {RATES[0]}", "gold score", "KL to the start, in nats"], rows),
        "By how much DPO's gold score is higher at the same KL, with the best of both learning rates for each side. "
        "Where no policy has that KL, a mixture of two counts; below one nat, DPO's is one with the start.",
        table(["KL", "than that of RLOO", "than that of the best possible policy for the reward model"], leads),
    ]


def figure(results: Results) -> Figure:
    """Plot one seed in full, and the lead at each KL for all seeds."""
    drawing = Figure(figsize=(9, 3.8), layout="constrained")
    axes, leads = drawing.subplots(1, 2, width_ratios=(3, 2))
    one = results[0]

    def line(name: str, **style: Any) -> Any:
        return axes.plot(*np.array(sorted([one["start"], *one[name]])).T, **style)

    line("frontier", color=MUTED, linestyle="--", label="exact frontier: the gold score itself is optimised")
    line("ideal", color=SERIES_COLORS[1], linestyle=":", label="best possible policy for the reward model")
    axes.plot(
        *np.array(one["rloo"]).T, ".", color=SERIES_COLORS[1], markersize=4, label="RLOO on the reward model, each step"
    )
    line(
        "best of n",
        color=SERIES_COLORS[2],
        marker="s",
        markersize=3,
        linewidth=1,
        label="best of 2 to 32 by the reward model",
    )
    axes.plot(
        *np.array(one["dpo"]).T,
        "o",
        color=SERIES_COLORS[0],
        markersize=5,
        label="DPO, one point for each β and learning rate",
    )
    for name, point in one["others"].items():
        axes.plot(*point, "x", color=INK, markersize=5)
        axes.annotate(name, point, xytext=(4, -9), textcoords="offset points", fontsize=8, color=INK)
    axes.set(xlabel="KL to the start, in nats", ylabel="gold score", xlim=(0, 3.5))
    axes.set_title("The first seed", color=INK, fontsize=10)
    axes.legend(loc="lower right", fontsize=7.5)
    at = np.linspace(0.1, 2, 20)
    for other, paint, name in (
        ("rloo", SERIES_COLORS[0], "than RLOO"),
        ("ideal", SERIES_COLORS[1], "than the best possible policy"),
    ):
        each = np.array([lead(results, kl, other) for kl in at])
        leads.plot(at, each.mean(1), color=paint, label=name)
        leads.fill_between(at, each.min(1), each.max(1), color=paint, alpha=0.15, linewidth=0)
    leads.axhline(0, color=MUTED, linewidth=0.8)
    leads.set(xlabel="KL to the start, in nats")
    leads.set_title("By how much DPO's gold score is higher", color=INK, fontsize=10)
    leads.legend(loc="best", fontsize=8)
    for panel in (axes, leads):
        panel.grid(axis="y")
    return drawing


STUDY = Study("dpo-frontier", measure, criterion, text, figure)
