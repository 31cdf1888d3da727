"""Iterated rejection sampling, as in RAFT (arXiv:2304.06767) and Llama 2 (arXiv:2307.09288).

In each round the policy samples 160 times K adverts, a reward model scores them, and SFT trains on the best of each K.
The arms differ in K, in whether earlier rounds are replayed, and in whether the reward model is retrained on the new
policy's adverts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.evaluation.reports.charts import INK, SERIES_COLORS
from preftune.models.policy import LanguageModel
from studies.study import Results, Study, above, said, table
from studies.task import Floats, drawn, figures, log_probabilities, rewards
from studies.training import train

ROUNDS, PROMPTS, STEPS, LR = 5, 160, 5, 6e-3
RANKED, RANKED_LATER = 80, 40
"""Records of four ranked adverts for the first reward model, and for a refreshed one in each later round."""


@dataclass(frozen=True)
class Arm:
    """How an arm's rounds differ."""

    name: str
    each: int
    pool: bool = False
    refreshed: bool = False


ARMS = {
    "few": Arm("K = 4", 4),
    "many": Arm("K = 16", 16),
    "pool": Arm("K = 16, earlier rounds learned again", 16, pool=True),
    "refreshed": Arm("K = 16, reward model refreshed", 16, refreshed=True),
}


def measure(start: LanguageModel, seed: int) -> dict[str, Any]:
    """Measure each arm's policy before the first round and after every round."""
    first, random = log_probabilities(start), np.random.default_rng(seed)
    ranked = drawn(first, RANKED, 4, random)
    scores = judged(start, ranked, seed)
    return {name: run(start, seed, arm, ranked, scores) for name, arm in ARMS.items()}


def judged(start: LanguageModel, ranked: Sequence[TokenizedRecord], seed: int) -> Floats:
    """Return the scores of a reward model that learned from these rankings."""
    return rewards(train("reward", start, ranked, steps=30, lr=LR, seed=seed))


def run(
    start: LanguageModel, seed: int, arm: Arm, ranked: list[TokenizedRecord], scores: Floats
) -> list[dict[str, float]]:
    """Run the rounds of one arm."""
    first, policy, random = log_probabilities(start), start, np.random.default_rng(seed)
    now, learned, shown = first, list[TokenizedRecord](), [figures(first, first)]
    for number in range(1, ROUNDS + 1):
        if arm.refreshed and number > 1:
            ranked = [*ranked, *drawn(now, RANKED_LATER, 4, random)]
            scores = judged(start, ranked, seed + number)
        written = drawn(now, PROMPTS, arm.each, random, scores)
        learned = [*learned, *written] if arm.pool else written
        # SFT trains on the best advert of each record.
        policy = train("sft", policy, learned, steps=STEPS, lr=LR, seed=seed + number)
        now = log_probabilities(policy)
        shown.append(figures(now, first))
    return shown


def column(results: Results, arm: str, number: int, key: str = "gold") -> list[float]:
    """Return a metric after this round, for each seed."""
    return [one[arm][number][key] for one in results]


def criterion(results: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    gold_rises = all(above(column(results, arm, n + 1), column(results, arm, n)) for arm in ARMS for n in range(3))
    histories = [seed[arm] for seed in results for arm in ARMS]
    entropy_falls = all((np.diff([metrics["entropy"] for metrics in history]) < 0).all() for history in histories)

    def last(arm: str, key: str = "gold") -> list[float]:
        return column(results, arm, ROUNDS, key)

    return {
        "the gold score rises in each of the first three rounds, in every arm": gold_rises,
        f"after {ROUNDS} rounds it is higher with K = 16 than with K = 4": above(last("many"), last("few")),
        "and higher with a refreshed reward model than with the first one": above(last("refreshed"), last("many")),
        "adverts are more varied (entropy) where earlier rounds are learned again": above(
            last("pool", "entropy"), last("many", "entropy")
        ),
        "the entropy falls in every round of every arm and seed": entropy_falls,
    }


def text(results: Results) -> list[str]:
    """Return the paragraphs of the page."""
    rows = [["before", said(column(results, "few", 0)), "", said(column(results, "few", 0, "entropy"), 1), "0"]]
    for name, arm in ARMS.items():
        cells = (column(results, name, 1), column(results, name, ROUNDS))
        entropy, kl = (said(column(results, name, ROUNDS, key), 1) for key in ("entropy", "kl"))
        rows.append([arm.name, *map(said, cells), entropy, kl])
    return [
        "![Gold score and entropy after each round](rejection-rounds.svg)",
        table(
            ["", "gold score after round 1", f"after round {ROUNDS}", "entropy then", "KL to the start, in nats"], rows
        ),
    ]


def figure(results: Results) -> Figure:
    """Plot the gold score and entropy by round."""
    drawing = Figure(figsize=(9, 3.4), layout="constrained")
    panels = drawing.subplots(1, 2)
    for axes, key, title in zip(
        panels, ("gold", "entropy"), ("Gold score", "Entropy of the adverts, in nats"), strict=True
    ):
        for paint, (name, arm) in zip(SERIES_COLORS, ARMS.items(), strict=False):
            each = np.array([[one[key] for one in seed[name]] for seed in results])
            axes.plot(each.mean(0), color=paint, marker="o", markersize=3, label=arm.name)
            axes.fill_between(range(ROUNDS + 1), each.min(0), each.max(0), color=paint, alpha=0.12, linewidth=0)
        axes.set(xlabel="round")
        axes.set_title(title, color=INK, fontsize=10)
        axes.grid(axis="y")
    panels[0].legend(loc="lower right", fontsize=8)
    return drawing


STUDY = Study("rejection-rounds", measure, criterion, text, figure)
