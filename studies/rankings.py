"""Do longer rankings help? RRHF (arXiv:2304.05302), PRO (arXiv:2306.17492) and DPO on full rankings, versus PPO.

Each ranking begins with the best of eight adverts from the writer, and the others are sampled from the rest. A longer
ranking therefore only adds adverts that are no better.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from matplotlib.figure import Figure

from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS
from preftune.models.policy import LanguageModel
from studies.study import Results, Study, above, said, table
from studies.task import drawn, figures, log_probabilities, rewards
from studies.training import reinforce, train

PROMPTS, WRITTEN, STEPS = 320, 8, 20
LENGTHS = (2, 3, 5)
METHODS = {"pro": 6e-3, "dpo_listwise": 1.2e-2, "dpo": 1.2e-2, "rrhf": 6e-3}
"""Methods with their learning rates, chosen from 6e-3 and 1.2e-2 on seed 0 with rankings of three."""
EQUAL = 0.1
"""RRHF is about as good as PPO if it misses at most this share of what PPO gains."""


def measure(start: LanguageModel, seed: int) -> dict[str, Any]:
    """Measure each method at each ranking length, and two baselines.

    These are SFT on the best adverts, and PPO with a reward model trained on the longest rankings.
    """
    first, random = log_probabilities(start), np.random.default_rng(seed)
    written = drawn(first, PROMPTS, WRITTEN, random)
    order = [
        [int(one.scores.argmax()), *random.permutation(np.delete(np.arange(WRITTEN), one.scores.argmax())).tolist()]
        for one in written
    ]
    ranked = {length: [one.keep(each[:length]) for one, each in zip(written, order, strict=True)] for length in LENGTHS}

    def found(policy: LanguageModel) -> dict[str, float]:
        return figures(log_probabilities(policy), first)

    judge = train("reward", start, ranked[LENGTHS[-1]], steps=30, lr=6e-3, seed=seed)
    return {
        "start": figures(first, first),
        "sft": found(train("sft", start, ranked[2], steps=STEPS, lr=6e-3, seed=seed)),
        "ppo": found(reinforce("ppo", start, rewards(judge), steps=STEPS, lr=6e-3, kl=0.25, seed=seed)[0]),
        "ranked": {
            name: [found(train(name, start, ranked[length], steps=STEPS, lr=lr, seed=seed)) for length in LENGTHS]
            for name, lr in METHODS.items()
        },
    }


def golds(results: Results, name: str, length: int, key: str = "gold") -> list[float]:
    """Return a method's metric with rankings of this length, for each seed."""
    return [one["ranked"][name][LENGTHS.index(length)][key] for one in results]


def missed(results: Results) -> list[float]:
    """Return, for each seed, the share of PPO's gain that RRHF misses with the longest rankings."""
    gains = [
        (one["ppo"]["gold"] - one["start"]["gold"], one["ranked"]["rrhf"][-1]["gold"] - one["start"]["gold"])
        for one in results
    ]
    return [1 - rrhf / ppo for ppo, rrhf in gains]


def criterion(results: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    short, long = LENGTHS[0], LENGTHS[-1]

    def longer(name: str) -> bool:
        return above(golds(results, name, long), golds(results, name, short))

    return {
        f"`pro`: the gold score is higher with rankings of {long} than of {short}": longer("pro"),
        "`dpo_listwise`: the same": longer("dpo_listwise"),
        f"`rrhf` misses at most {EQUAL:.0%} of what PPO gains": above([EQUAL] * len(results), missed(results)),
    }


def text(results: Results) -> list[str]:
    """Return the paragraphs of the page."""
    rows = [
        [
            f"`{name}`",
            *(said(golds(results, name, length)) for length in LENGTHS),
            said(golds(results, name, LENGTHS[-1], "kl"), 1),
        ]
        for name in METHODS
    ]
    for name, words in (("sft", "`sft` on the best adverts"), ("ppo", "PPO with a reward model")):
        gold, kl = (said([one[name][key] for one in results], digits) for key, digits in (("gold", 2), ("kl", 1)))
        rows.append([words, *([gold, "", ""] if name == "sft" else ["", "", gold]), kl])
    return [
        "![Gold score by length of the rankings](longer-rankings.svg)",
        table(["gold score with rankings of", *map(str, LENGTHS), "KL to the start, in nats"], rows),
        f"`rrhf` misses {said(missed(results))} of what PPO gains.",
    ]


def figure(results: Results) -> Figure:
    """Plot the gold score by ranking length, with one line per method."""
    drawing = Figure(figsize=(7, 3.6), layout="constrained")
    axes = drawing.subplots()
    for paint, name in zip(SERIES_COLORS, METHODS, strict=False):
        each = np.array([golds(results, name, length) for length in LENGTHS])
        axes.plot(LENGTHS, each.mean(1), color=paint, marker="o", markersize=4, label=name)
        axes.fill_between(LENGTHS, each.min(1), each.max(1), color=paint, alpha=0.12, linewidth=0)
    for name, line in (("sft", ":"), ("ppo", "--")):
        axes.axhline(float(np.mean([one[name]["gold"] for one in results])), color=MUTED, linestyle=line, label=name)
    axes.set_xticks(LENGTHS)
    axes.set(xlabel="adverts in a ranking")
    axes.set_title("Gold score (lines: mean, areas: all seeds)", color=INK, fontsize=10)
    axes.legend(loc="center left", bbox_to_anchor=(1, 0.5))
    axes.grid(axis="y")
    return drawing


STUDY = Study("longer-rankings", measure, criterion, text, figure)
