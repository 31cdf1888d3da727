"""Does a small aligned model beat a larger one that only imitates? InstructGPT (arXiv:2203.02155).

Both first imitate demonstrations that a program generates ("people" in the criteria). Then the small one is aligned:
rankings of its adverts train a reward model, and PPO uses that. The large one learns to imitate the best adverts of as
many rankings, or is aligned too.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from matplotlib.figure import Figure

from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS
from preftune.models.policy import LanguageModel
from studies.study import Results, Study, above, said, table
from studies.task import Floats, advert_of, by_people, drawn, gold, log_probabilities, mean, rewards
from studies.training import reinforce, train, untrained

WIDTH = 8
"""Width of the small model; the large one has 32."""
RANKINGS = (20, 80, 320)
"""Rankings of four adverts."""
STEPS, LR, KL = 40, 6e-3, 0.25
"""Chosen from 20, 40 and 60 steps, and from rates of 6e-3 and 1.2e-2, on seed 0."""
ARMS = {"small": "small, aligned", "best": "large, imitates the best adverts", "large": "large, aligned"}


def wins(policy: Floats, other: Floats) -> float:
    """Return how often an advert of a policy has a higher gold score than one of the other; a tie counts half."""
    scores, at = np.unique(gold(), return_inverse=True)
    mine, theirs = (np.bincount(at, np.exp(each), len(scores)) for each in (policy, other))
    return float(mine @ (theirs.cumsum() - theirs / 2))


def aligned(
    start: LanguageModel, large: LanguageModel, count: int, random: np.random.Generator, seed: int
) -> LanguageModel:
    """Train the model with PPO against a reward model that learned from rankings of its adverts.

    The reward model is large, as in the paper.
    """
    judge = train("reward", large, drawn(log_probabilities(start), count, 4, random), steps=30, lr=LR, seed=seed)
    return reinforce("ppo", start, rewards(judge), steps=STEPS, lr=LR, kl=KL, seed=seed)[0]


def measure(large: LanguageModel, seed: int) -> dict[str, Any]:
    """Measure each model's gold score and win rate against the large SFT model, and how well both sizes imitate."""
    random = np.random.default_rng(seed)
    small = train("sft", untrained(WIDTH), by_people(random, 8000), steps=160, lr=1e-2, per_step=100, seed=seed)
    imitators = {"small": log_probabilities(small), "large": log_probabilities(large)}
    new = [advert_of(one.responses[0]) for one in by_people(random, 8000)]

    def found(policy: Floats) -> dict[str, float]:
        return {"gold": mean(policy, gold()), "wins": wins(policy, imitators["large"])}

    arms: dict[str, list[dict[str, float]]] = {name: [] for name in ARMS}
    for count in RANKINGS:
        best = train("sft", large, drawn(imitators["large"], count, 4, random), steps=STEPS, lr=LR, seed=seed)
        policies = {
            "small": aligned(small, large, count, random, seed),
            "best": best,
            "large": aligned(large, large, count, random, seed),
        }
        for name, policy in policies.items():
            arms[name].append(found(log_probabilities(policy)))
    return {
        "weights": [sum(one.numel() for one in model.hf.parameters()) for model in (small, large)],
        "imitators": {
            name: {**found(policy), "loss": -float(policy[new].mean())} for name, policy in imitators.items()
        },
        "arms": arms,
    }


def column(results: Results, arm: str, at: int = -1, key: str = "gold") -> list[float]:
    """Return an arm's metric for each seed, by default with the most rankings."""
    return [one["arms"][arm][at][key] for one in results]


def criterion(results: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""

    def loss(name: str) -> list[float]:
        return [one["imitators"][name]["loss"] for one in results]

    return {
        "the large model imitates people better than the small one (lower loss)": above(loss("small"), loss("large")),
        f"with {RANKINGS[-1]} rankings the small aligned model wins more than half of the comparisons with the large "
        "one that imitates people": above(column(results, "small", key="wins"), 0.5),
        "and has a higher gold score than the large one that imitates the best adverts": above(
            column(results, "small"), column(results, "best")
        ),
    }


def text(results: Results) -> list[str]:
    """Return the paragraphs of the page."""
    weights = results[0]["weights"]
    rows = []
    for name in ("small", "large"):
        gold_score, won = (said([one["imitators"][name][key] for one in results]) for key in ("gold", "wins"))
        rows.append([f"{name}, SFT only", *[gold_score, *[""] * (len(RANKINGS) - 1)], won])
    for name, words in ARMS.items():
        rows.append(
            [
                words,
                *(said(column(results, name, at)) for at in range(len(RANKINGS))),
                said(column(results, name, key="wins")),
            ]
        )
    return [
        f"The small model has {weights[0]:,} weights, the large one {weights[1]:,}.",
        "![Gold score by number of rankings](small-aligned.svg)",
        table(
            ["gold score with", *(f"{count} rankings" for count in RANKINGS), "win rate against large, SFT only"], rows
        ),
    ]


def figure(results: Results) -> Figure:
    """Plot the gold score by number of rankings."""
    drawing = Figure(figsize=(7, 3.4), layout="constrained")
    axes = drawing.subplots()
    for paint, (name, words) in zip(SERIES_COLORS, ARMS.items(), strict=False):
        each = np.array([column(results, name, at) for at in range(len(RANKINGS))])
        axes.plot(RANKINGS, each.mean(1), color=paint, marker="o", markersize=4, label=words)
        axes.fill_between(RANKINGS, each.min(1), each.max(1), color=paint, alpha=0.12, linewidth=0)
    axes.axhline(results[0]["imitators"]["large"]["gold"], color=MUTED, linestyle="--", label="large, SFT only")
    axes.set(xscale="log", xlabel="rankings of four adverts")
    axes.set_xticks(RANKINGS, list(map(str, RANKINGS)))
    axes.minorticks_off()
    axes.set_title("Gold score (lines: mean, areas: all seeds)", color=INK, fontsize=10)
    axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), fontsize=8)
    axes.grid(axis="y")
    return drawing


STUDY = Study("small-aligned", measure, criterion, text, figure)
