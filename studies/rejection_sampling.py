"""Where should preference pairs come from? Statistical rejection sampling, RSO (arXiv:2309.06657).

1. Do accepted adverts follow the reward model's optimal policy, as the paper claims? All adverts can be enumerated, so
   this can be measured.
2. DPO on off-policy pairs, on the writer's pairs ranked by a reward model, and on accepted adverts ranked by it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS
from preftune.judges.selection import first_round_pairs, statistical_rejection_sample
from preftune.models.policy import LanguageModel
from studies.frontier import best_at
from studies.study import Results, Study, above, said, table
from studies.task import (
    ADVERTS,
    Floats,
    advert_of,
    drawn,
    figures,
    gold,
    log_probabilities,
    mean,
    record,
    rewards,
    tilted,
)
from studies.training import train

PROMPTS, CANDIDATES, ACCEPTED = 160, 64, 8
TEMPERATURE = 0.5
"""Acceptance temperature, in standard deviations of the reward model's scores."""
BETAS, STEPS, LR = (0.1, 0.5, 2.0), 20, 1.2e-2
AT = (1.0, 2.0)
"""Nats at which the arms are compared."""
ARMS = {"direct": "pairs of others", "sampled": "pairs of the writer", "accepted": "accepted adverts of the writer"}


def accepted(
    scores: Floats, written: Sequence[TokenizedRecord], temperature: float, random: np.random.Generator
) -> list[list[int]]:
    """Return the indices of the adverts that rejection sampling accepts, for each record."""
    found = []
    for one in written:
        adverts = [advert_of(ids) for ids in one.responses]
        found.append(
            [
                adverts[at]
                for at in statistical_rejection_sample(scores[adverts].tolist(), ACCEPTED, temperature, random)
            ]
        )
    return found


def paired(adverts: Sequence[Sequence[int]], scores: Floats, random: np.random.Generator) -> list[TokenizedRecord]:
    """Return random pairs of the adverts of each record, ranked by these scores."""
    return [
        record([row[better], row[worse]], [1.0, 0.0])
        for row in adverts
        for better, worse in first_round_pairs(scores[list(row)].tolist(), random)
    ]


def measure(start: LanguageModel, seed: int) -> dict[str, Any]:
    """Measure every policy's KL and gold score, and the mean score of accepted adverts and of the optimal policy."""
    first, random = log_probabilities(start), np.random.default_rng(seed)
    anything: Floats = np.full(len(ADVERTS), -np.log(len(ADVERTS)))
    others = drawn(anything, PROMPTS * ACCEPTED // 2, 2, random)
    raw = rewards(train("reward", start, others, steps=30, lr=6e-3, seed=seed))
    deviation = mean(first, (raw - mean(first, raw)) ** 2) ** 0.5
    scores = (raw - mean(first, raw)) / deviation
    written = drawn(first, PROMPTS, CANDIDATES, random)
    chosen = accepted(scores, written, TEMPERATURE, random)
    plain = [[advert_of(ids) for ids in one.responses[:ACCEPTED]] for one in written]
    pairs = {"direct": others, "sampled": paired(plain, scores, random), "accepted": paired(chosen, scores, random)}

    def point(policy: Floats) -> list[float]:
        return [figures(policy, first)[name] for name in ("kl", "gold")]

    def trained(records: Sequence[TokenizedRecord], beta: float) -> list[float]:
        return point(log_probabilities(train("dpo", start, records, steps=STEPS, lr=LR, seed=seed, beta=beta)))

    return {
        "start": point(first),
        "arms": {name: [trained(records, beta) for beta in BETAS] for name, records in pairs.items()},
        "law": [
            float(np.mean([scores[row].mean() for row in chosen])),
            mean(tilted(first, scores, TEMPERATURE), scores),
        ],
        "pairs": {name: len(records) for name, records in pairs.items()},
        "gold": {
            name: float(np.mean([gold()[row].mean() for row in rows]))
            for name, rows in (("sampled", plain), ("accepted", chosen))
        },
    }


def lead(results: Results, better: str, worse: str, kl: float) -> list[float]:
    """Return one arm's lead in gold score over another at this KL, for each seed."""

    def points(one: dict[str, Any], arm: str) -> list[list[float]]:
        return [one["start"], *one["arms"][arm]]

    return [best_at(points(one, better), kl) - best_at(points(one, worse), kl) for one in results]


def criterion(results: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    return {
        "the mean score of accepted adverts is that of the best policy, within 0.1 standard deviations": all(
            abs(found - exact) < 0.1 for found, exact in (one["law"] for one in results)
        ),
        **{
            f"pairs of the writer teach more than pairs of others, at {kl} nats": above(
                lead(results, "sampled", "direct", kl)
            )
            for kl in AT
        },
        **{
            f"accepted adverts teach more than the writer's, at {kl} nats": above(
                lead(results, "accepted", "sampled", kl)
            )
            for kl in AT
        },
    }


def text(results: Results) -> list[str]:
    """Return the paragraphs of the page."""
    rows = []
    for name, words in ARMS.items():
        reached = [said([best_at([one["start"], *one["arms"][name]], kl) for one in results]) for kl in AT]
        rows.append(
            [
                words,
                *reached,
                said([one["arms"][name][1][1] for one in results]),
                said([one["arms"][name][1][0] for one in results]),
            ]
        )
    law = [said([one["law"][at] for one in results]) for at in range(2)]
    head = ["DPO on", *(f"gold score at {kl} nats" for kl in AT), f"gold score with β = {BETAS[1]}", "KL then, in nats"]
    return [
        f"Mean score of accepted adverts, in standard deviations above the writer's: {law[0]}. "
        f"Of the best policy for this reward model: {law[1]}.",
        "![Gold score against KL for pairs from three places](rejection-sampling.svg)",
        table(head, rows),
    ]


def figure(results: Results) -> Figure:
    """Plot a point for each policy."""
    drawing = Figure(figsize=(6.5, 3.6), layout="constrained")
    axes = drawing.subplots()
    for paint, (name, words) in zip(SERIES_COLORS, ARMS.items(), strict=False):
        each = np.array([one["arms"][name] for one in results])
        axes.plot(*each.reshape(-1, 2).T, "o", color=paint, markersize=4, alpha=0.4)
        axes.plot(*each.mean(0).T, color=paint, marker="o", markersize=5, label=words)
    axes.plot(*np.mean([one["start"] for one in results], axis=0), "s", color=MUTED, label="the writer")
    axes.set(xlabel="KL to the start, in nats")
    axes.set_title("Gold score after DPO (lines: mean over seeds, for β = 0.1, 0.5 and 2)", color=INK, fontsize=10)
    axes.legend(fontsize=8)
    axes.grid(axis="y")
    return drawing


STUDY = Study("rejection-sampling", measure, criterion, text, figure)
