"""Forgetting during RL (the alignment tax) and how to prevent it: PPO-ptx from InstructGPT (arXiv:2203.02155).

The model also writes catalogue entries for another prompt. PPO then trains only on adverts. Either a KL penalty or
supervised catalogue text in every step (`pretraining`) should prevent forgetting.
"""

from __future__ import annotations

import itertools
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS
from preftune.models.policy import LanguageModel
from preftune.models.values import compute_response_values
from preftune.training.online.learner import PretrainingMix
from studies.study import Results, Study, said, table
from studies.task import END, FIRST, KINDS, by_people, figures, gold, log_probabilities
from studies.training import BUDGET, reinforce, train

CATALOGUE = 2
"""The token that asks for an entry: fit, fabric and colour, in this order, then the end."""
KLS, WEIGHTS = (0.0, 0.05, 0.2, 0.8), (0.1, 1.0)
STEPS, LR = 20, 6e-3
KEPT, GAIN = 0.05, 0.9
"""A setting is good if the catalogue loss rises by at most this many nats, and it retains this share of the gain
without a penalty.
"""


def entries() -> list[TokenizedRecord]:
    """Return all 27 entries."""
    size = len(KINDS[0])
    rows = itertools.product(*(range(size * kind, size * kind + size) for kind in (2, 1, 0)))
    ids = [np.array([*(FIRST + word for word in words), END]) for words in rows]
    nothing = np.zeros((1, 1))
    return [TokenizedRecord("", "", np.array([CATALOGUE]), (one,), (True,), nothing[0], nothing) for one in ids]


def loss(model: LanguageModel) -> float:
    """Return the mean negative log-probability of an entry, in nats; at best ln 27 = 3.30."""
    return -float(np.mean(compute_response_values(model, entries(), BUDGET)))


def measure(start: LanguageModel, seed: int) -> dict[str, Any]:
    """Measure the adverts' gold score and the catalogue loss, before and after PPO with every setting."""
    random = np.random.default_rng(seed)
    mixed = [*by_people(random, 1500), *(entries() * 60)]
    both = train("sft", start, mixed, steps=40, lr=LR, per_step=100, seed=seed)
    first = log_probabilities(both)

    def found(model: LanguageModel) -> dict[str, float]:
        return {"loss": loss(model), **figures(log_probabilities(model), first)}

    arms = {f"KL coefficient {kl}": (kl, None) for kl in KLS}
    arms |= {f"catalogue, weight {weight}": (0.0, PretrainingMix(entries(), weight, 27, seed)) for weight in WEIGHTS}

    def trained(kl: float, text: Any) -> LanguageModel:
        return reinforce("ppo", both, gold(), steps=STEPS, lr=LR, kl=kl, pretraining=text, seed=seed)[0]

    return {"before": found(both), "arms": {name: found(trained(*arm)) for name, arm in arms.items()}}


def forgotten(results: Results, arm: str) -> list[float]:
    """Return how much PPO with this setting raised the catalogue loss, for each seed."""
    return [one["arms"][arm]["loss"] - one["before"]["loss"] for one in results]


def remains(results: Results, arm: str) -> list[float]:
    """Return the share of the gain without any penalty that remains with this setting, for each seed."""

    def gain(one: dict[str, Any], name: str) -> float:
        return one["arms"][name]["gold"] - one["before"]["gold"]

    return [gain(one, arm) / gain(one, f"KL coefficient {KLS[0]}") for one in results]


def good(results: Results, kind: str) -> bool:
    """Return whether any setting of a kind keeps both, in every seed."""
    arms = [arm for arm in results[0]["arms"] if arm.startswith(kind)]
    return any(max(forgotten(results, arm)) <= KEPT and min(remains(results, arm)) >= GAIN for arm in arms)


def criterion(results: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    both = f"keeps the catalogue's loss within {KEPT} nats and {GAIN:.0%} of the gain, in every seed"
    return {
        "without a penalty, PPO raises the catalogue's loss by more than 0.5 nats": min(
            forgotten(results, f"KL coefficient {KLS[0]}")
        )
        > 0.5,
        f"some weight of the catalogue {both}": good(results, "catalogue"),
        f"no KL coefficient {both}": not good(results, "KL"),
    }


def text(results: Results) -> list[str]:
    """Return the paragraphs of the page."""

    def column(arm: str, key: str) -> str:
        return said([one["arms"][arm][key] for one in results])

    rows = [["before PPO", *(said([one["before"][key] for one in results]) for key in ("gold", "loss")), "0"]]
    rows += [[arm, *(column(arm, key) for key in ("gold", "loss", "kl"))] for arm in results[0]["arms"]]
    return [
        "![Gold score of adverts against the loss of the catalogue](pretraining-mix.svg)",
        table(
            ["PPO with", "gold score of adverts", "loss of the catalogue (at best 3.30)", "KL to the start, in nats"],
            rows,
        ),
    ]


def figure(results: Results) -> Figure:
    """Plot each setting's gain against its forgetting."""
    drawing = Figure(figsize=(6.5, 3.6), layout="constrained")
    axes = drawing.subplots()

    def place(found: dict[str, float]) -> list[float]:
        return [found["loss"], found["gold"]]

    axes.plot(*np.mean([place(one["before"]) for one in results], axis=0), "s", color=MUTED, label="before PPO")
    for paint, kind, words in (
        (SERIES_COLORS[1], "KL", "KL penalty"),
        (SERIES_COLORS[0], "catalogue", "text from the catalogue in every step"),
    ):
        for at, arm in enumerate(arm for arm in results[0]["arms"] if arm.startswith(kind)):
            each = np.array([place(one["arms"][arm]) for one in results])
            axes.plot(*each.T, "o", color=paint, markersize=5, alpha=0.6, label=words if at == 0 else None)
            axes.annotate(
                arm.split()[-1], each.mean(0), xytext=(6, -10), textcoords="offset points", fontsize=8, color=INK
            )
    axes.set(
        xscale="log", xlabel="loss of the catalogue, in nats (lower: less forgotten)", ylabel="gold score of adverts"
    )
    axes.set_xticks([3.3, 5, 10, 20], ["3.3", "5", "10", "20"])
    axes.minorticks_off()
    axes.legend(loc="lower right", fontsize=8)
    axes.grid(axis="y")
    return drawing


STUDY = Study("pretraining-mix", measure, criterion, text, figure)
