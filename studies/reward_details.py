"""Reward model ablations: size, data, all pairs of a ranking at once, margins (arXiv:2203.02155, arXiv:2307.09288).

Simulated annotators compare two adverts, and are more reliable when the gold scores differ more. Accuracy is the share
of their choices between new adverts that a model predicts, so no model reaches 100%.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from scipy.special import expit

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.evaluation.reports.charts import INK, SERIES_COLORS
from preftune.models.policy import LanguageModel
from studies.study import Results, Study, above, said, table
from studies.task import Floats, advert_of, drawn, gold, log_probabilities, rewards
from studies.training import train, untrained

SURE = 4.0
"""The better of two adverts whose gold scores differ by d is chosen with probability 1 / (1 + exp(-SURE d))."""
WIDTHS, PAIRS = (8, 32), (50, 200, 800)
RANKED, EACH = 80, 6
"""Records of six adverts, for learning all pairs of a record at once or as single records."""
STEPS, LR = 30, 6e-3
STRENGTHS = {"negligibly better": (0.0, 0.25), "better": (0.25, 0.6), "much better": (0.6, 3.0)}
"""By the difference of the gold scores."""


def labelled(records: list[TokenizedRecord], random: np.random.Generator) -> list[TokenizedRecord]:
    """Add simulated annotators' choices for each pair, with a preference strength of 0, 1 or 2."""
    found = []
    for one in records:
        gap = one.scores[:, None] - one.scores
        wins = np.triu(random.random(gap.shape) < expit(SURE * gap), 1)
        preference = wins + np.tril(1 - wins.T, -1)
        strength = np.digitize(np.abs(gap), [low for low, _ in STRENGTHS.values()][1:]) * preference
        found.append(replace(one, preference=preference.astype(float), margin=strength.astype(float)))
    return found


def as_pairs(records: list[TokenizedRecord]) -> list[TokenizedRecord]:
    """Split the records into one record per pair."""
    pairs = []
    for ranking in records:
        for later in range(len(ranking.responses)):
            pairs.extend(ranking.keep([later, earlier]) for earlier in range(later))
    return pairs


def predicted(scores: Floats, records: list[TokenizedRecord]) -> float:
    """Return the share of the choices in these records that the scores predict."""
    right = []
    for one in records:
        mine = scores[[advert_of(ids) for ids in one.responses]]
        right += (mine[:, None] > mine)[one.preference == 1].tolist()
    return float(np.mean(right))


def measure(start: LanguageModel, seed: int) -> dict[str, Any]:
    """Return the accuracy of every reward model."""
    first, random = log_probabilities(start), np.random.default_rng(seed)
    pairs, new = (labelled(drawn(first, count, 2, random), random) for count in (max(PAIRS), 4000))

    def learned(
        model: LanguageModel, records: list[TokenizedRecord], steps: int = STEPS, per_step: int = 32, **settings: Any
    ) -> Floats:
        return rewards(train("reward", model, records, steps=steps, lr=LR, per_step=per_step, seed=seed, **settings))

    sizes = {
        str(width): [predicted(learned(untrained(width), pairs[:count]), new) for count in PAIRS] for width in WIDTHS
    }
    ranked = labelled(drawn(first, RANKED, EACH, random), random)
    count = EACH * (EACH - 1) // 2
    together = learned(start, ranked, RANKED // 4, 4)
    single = learned(start, as_pairs(ranked), RANKED // 4, 4 * count)
    gap = np.array([abs(one.scores[0] - one.scores[1]) for one in new])
    buckets = [
        [one for one, size in zip(new, gap, strict=True) if low < size <= high] for low, high in STRENGTHS.values()
    ]
    margins = {
        name: learned(start, pairs, **settings) for name, settings in {"none": {}, "given": {"margin": "given"}}.items()
    }
    return {
        "sizes": sizes,
        "epoch": {
            name: [predicted(scores, some) for some in (ranked, new)]
            for name, scores in {"together": together, "single": single}.items()
        },
        "strengths": {name: [predicted(scores, bucket) for bucket in buckets] for name, scores in margins.items()},
        "best": predicted(gold(), new),
    }


def overfits(results: Results, how: str) -> list[float]:
    """Return the gap between training and held-out accuracy after one epoch."""
    return [one["epoch"][how][0] - one["epoch"][how][1] for one in results]


def criterion(results: Results) -> dict[str, bool]:
    """Return whether each success criterion is met."""

    def sizes(width: int, at: int) -> list[float]:
        return [one["sizes"][str(width)][at] for one in results]

    def strength(at: int, how: str = "none") -> list[float]:
        return [one["strengths"][how][at] for one in results]

    return {
        f"accuracy is higher with {PAIRS[-1]} pairs than with {PAIRS[0]}, for both sizes": all(
            above(sizes(width, -1), sizes(width, 0)) for width in WIDTHS
        ),
        f"the model of width {WIDTHS[1]} is more accurate than that of width {WIDTHS[0]} with {PAIRS[-1]} pairs": above(
            sizes(WIDTHS[1], -1), sizes(WIDTHS[0], -1)
        ),
        "accuracy is higher, the stronger the preference": above(strength(1), strength(0))
        and above(strength(2), strength(1)),
        "after one epoch, single pairs are overfitted more than whole rankings": above(
            overfits(results, "single"), overfits(results, "together")
        ),
        "a margin makes the model more accurate where one advert is much better": above(
            strength(2, "given"), strength(2)
        ),
    }


def text(results: Results) -> list[str]:
    """Return the paragraphs of the page."""

    def percent(values: list[float]) -> str:
        return said([100 * one for one in values], 1)

    sizes = [
        [f"width {width}", *(percent([one["sizes"][str(width)][at] for one in results]) for at in range(len(PAIRS)))]
        for width in WIDTHS
    ]
    strengths = [
        [f"margin: {how}", *(percent([one["strengths"][how][at] for one in results]) for at in range(len(STRENGTHS)))]
        for how in ("none", "given")
    ]
    epoch = [
        [
            words,
            *(percent([one["epoch"][how][at] for one in results]) for at in range(2)),
            percent(overfits(results, how)),
        ]
        for how, words in (
            ("together", "all pairs of a ranking in one step"),
            ("single", "each pair on its own, shuffled"),
        )
    ]
    best = percent([one["best"] for one in results])
    return [
        f"Accuracy on the simulated annotators' choices, in percent. The gold score itself reaches {best}.",
        "![Accuracy by number of pairs, and by strength of the preference](reward-model-details.svg)",
        table(["pairs to learn from", *map(str, PAIRS)], sizes),
        table([f"{PAIRS[-1]} pairs", *STRENGTHS], strengths),
        f"{RANKED} rankings of {EACH} adverts, learned for one epoch in {RANKED // 4} steps with equally many pairs:",
        table(["", "learned adverts", "new adverts", "difference"], epoch),
    ]


def figure(results: Results) -> Figure:
    """Plot accuracy by data and model size, and by preference strength."""
    drawing = Figure(figsize=(9, 3.2), layout="constrained")
    data, strength = drawing.subplots(1, 2)
    for paint, width in zip(SERIES_COLORS, WIDTHS, strict=False):
        each = np.array([one["sizes"][str(width)] for one in results])
        data.plot(PAIRS, each.mean(0), color=paint, marker="o", markersize=4, label=f"width {width}")
        data.fill_between(PAIRS, each.min(0), each.max(0), color=paint, alpha=0.12, linewidth=0)
    data.set(xscale="log", xlabel="pairs to learn from")
    data.set_xticks(PAIRS, list(map(str, PAIRS)))
    data.minorticks_off()
    for at, how in enumerate(("none", "given")):
        heights = np.mean([one["strengths"][how] for one in results], axis=0)
        strength.bar(
            np.arange(len(STRENGTHS)) + 0.36 * (at - 0.5),
            heights,
            width=0.34,
            color=SERIES_COLORS[at],
            label=f"margin: {how}",
        )
    strength.set_xticks(range(len(STRENGTHS)), list(STRENGTHS))
    strength.set_ylim(0.4, 1)
    for axes, title in ((data, "Accuracy on new pairs"), (strength, "Accuracy by strength of the preference")):
        axes.set_title(title, color=INK, fontsize=10)
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
        axes.grid(axis="y")
        axes.legend(loc="lower right" if axes is data else "upper left", fontsize=8)
    return drawing


STUDY = Study("reward-model-details", measure, criterion, text, figure)
