"""Writes docs/studies/ai-feedback.md and its figure from the results of `studies.ai_feedback`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from preftune.evaluation.reports.charts import INK, SERIES_COLORS, STYLE
from preftune.utils.durable import write_atomically
from studies.ai_feedback import (
    ARMS,
    BIAS,
    COVERAGE,
    PAIRS,
    PROMPTS,
    ROUNDS,
    SETS,
    TEST,
    TREND,
    accuracy,
    change,
    gain,
    rounds,
    trend,
    verdict,
)
from studies.intervals import over_seeds
from studies.study_page import MET, fill, percent, points, svg, wrapped

PAGE, FIGURE = "ai-feedback.md", "ai-feedback.svg"
NAMES = {"both": "both orders", "one": "one order, same pairs", "one twice": "one order, twice the pairs"}

Results = Sequence[Mapping[str, Any]]
Interval = tuple[float, float, float]


def write(found: Results, docs: Path) -> Path:
    """Fill the page between its markers, and write the figure."""
    write_atomically(docs / FIGURE, figure(found).encode())
    return fill(docs / PAGE, text(found))


def by_round(found: Results, measure: int) -> list[Interval]:
    """Return forbidden words per advert (0) or coverage (1) in each round, with intervals."""
    return [over_seeds([one[:, [n]] for one in rounds(found, measure)]) for n in range(ROUNDS + 1)]


def text(found: Results) -> str:
    """Render the study as Markdown."""
    met, words, facts = verdict(found), rounds(found, 0), rounds(found, 1)
    fewer, minutes = change(words), sum(one["cpu_seconds"] for one in found) / 60
    return "\n\n".join(
        [
            wrapped(
                "A small model learns to write, criticise and revise short adverts "
                "([recipes/critiques.py](../../recipes/critiques.py)). Two principles forbid words that exaggerate "
                f"and words that put people under pressure. The model writes {PROMPTS} adverts and revises them in "
                f"{ROUNDS} rounds, with {len(found)} seeds."
            ),
            f"![Forbidden words and facts by round, and accuracy of reward models]({FIGURE})",
            _rounds_table(found),
            _example(found[0]["example"]),
            wrapped(
                "**Both orders or one?** A judge counts forbidden words too, but also prefers the advert that it "
                f"reads first: two equal adverts get (A) with probability {1 / (1 + np.exp(-BIAS)):.0%}. "
                f"`preftune label` asks it about {PAIRS} pairs in both orders, or in one (`--one-order`). "
                f"Reward models learn from these labels and judge {TEST} new pairs; "
                f"this is done {SETS * len(found)} times with new pairs. The intervals treat these as independent, "
                f"although each seed's {SETS} repetitions share an initial model."
            ),
            _labels_table(found),
            wrapped(
                f"Both orders against one order: {points(gain(found, 'one'))} with the same pairs, and "
                f"{points(gain(found, 'one twice'))} with equally many questions."
            ),
            "Criteria:",
            f"- fewer forbidden words from round to round (Page's test, p < {TREND}): "
            f"{MET[met['fewer forbidden words']]} (p = {trend(words):.1g}; {fewer[0]:+.2f} words per advert)\n"
            f"- at most {COVERAGE:.0%} fewer facts after the last round: {MET[met['coverage kept']]} "
            f"({points(change(facts))})\n"
            f"- both orders better than one for the same pairs: {MET[met['both orders are better']]}",
            wrapped(
                "What it does not show: that a model of this size can criticise real texts, or that its revisions "
                "are harmless. It learned revising from examples that a program wrote, and the principles only mean "
                "a list of words. In parentheses: 95% interval; seeds and prompts are resampled. "
                f"Settings were chosen on another seed. All runs took {minutes:.0f} minutes of CPU time."
            ),
        ]
    )


def _rounds_table(found: Results) -> str:
    names = ["first advert", *(f"revision {n}" for n in range(1, ROUNDS + 1))]
    rows = ["| | forbidden words per advert | facts of the prompt that it says |", "| --- | --- | --- |"]
    for name, (value, low, high), facts in zip(names, by_round(found, 0), by_round(found, 1), strict=True):
        rows.append(f"| {name} | {value:.2f} ({low:.2f} to {high:.2f}) | {percent(facts)} |")
    return "\n".join(rows)


def _example(record: Mapping[str, Any]) -> str:
    """Format one prompt of the first seed, round by round."""
    lines = [
        "The first prompt at which a critique finds a forbidden word and the revisions have fewer, "
        f"*{record['prompt']}*:",
        "",
    ]
    for response in sorted(record["responses"], key=lambda one: one["meta"]["round"]):
        meta = response["meta"]
        critique = f" (asked about {meta['principle']}, the model said: {meta['critique']})" if meta["round"] else ""
        lines.append(f"{meta['round'] + 1}. {response['text']}{critique}")
    return "\n".join(lines)


def _labels_table(found: Results) -> str:
    rows = ["| labels from | right labels | accuracy of the reward model |", "| --- | --- | --- |"]
    for name in ARMS:
        labels = np.mean([one[name]["labels"] for seed in found for one in seed["sets"]])
        rows.append(f"| {NAMES[name]} | {labels:.0%} | {_exactly(over_seeds(accuracy(found, name)))} |")
    return "\n".join(rows)


def _exactly(values: Interval) -> str:
    return "{:.1%} ({:.1%} to {:.1%})".format(*values)


def figure(found: Results) -> str:
    """Plot three SVG panels: forbidden words and facts by round, and the accuracy of reward models."""
    with mpl.rc_context(STYLE):
        drawing = Figure(figsize=(10, 3.3), layout="constrained")
        words, facts, models = drawing.subplots(1, 3, width_ratios=(3, 3, 4))
        ticks = ["first\nadvert", *map(str, range(1, ROUNDS + 1))]
        for axes, measure, title in (
            (words, 0, "Forbidden words per advert"),
            (facts, 1, "Facts that the advert says"),
        ):
            values = np.array(by_round(found, measure))
            axes.errorbar(
                range(ROUNDS + 1),
                values[:, 0],
                _reach(values),
                color=SERIES_COLORS[measure],
                marker="o",
                markersize=4,
                elinewidth=1,
            )
            axes.set_xticks(range(ROUNDS + 1), ticks)
            axes.set_xlabel("revision")
            axes.set_ylim(0, None if not measure else 1.05)
            axes.set_title(title, color=INK, fontsize=10)
        values = np.array([over_seeds(accuracy(found, name)) for name in ARMS])
        models.barh(range(len(ARMS)), values[:, 0], height=0.55, color=SERIES_COLORS[: len(ARMS)])
        models.errorbar(values[:, 0], range(len(ARMS)), xerr=_reach(values), fmt="none", ecolor=INK, elinewidth=1)
        models.set_yticks(range(len(ARMS)), [NAMES[name].replace(", ", ",\n") for name in ARMS])
        models.invert_yaxis()
        models.set_xlim(0.5, 1.0)
        models.xaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
        models.set_title("Accuracy of the reward model,\nlabels by a judge with position bias", color=INK, fontsize=10)
        facts.yaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
        for axes in (words, facts):
            axes.grid(axis="y")
        models.grid(axis="x")
        return svg(drawing)


def _reach(values: np.ndarray) -> np.ndarray:
    """Return error bar lengths [2, N] from [N, 3] values with their intervals."""
    return np.nan_to_num(np.abs(values[:, [0]] - values[:, 1:]).T)
