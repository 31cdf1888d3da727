"""Writes docs/studies/weak-to-strong.md and its figure from the results of `studies.weak_to_strong`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from preftune.evaluation.reports.charts import INK, MUTED, SERIES_COLORS, STYLE
from preftune.utils.durable import write_atomically
from studies.intervals import over_seeds
from studies.study_page import MET, fill, percent, svg, wrapped
from studies.weak_to_strong import ABOVE_ZERO, CONFIDENCE, PAIRS, TEST, WIDTHS, recovered, right, verdict

PAGE, FIGURE = "weak-to-strong.md", "weak-to-strong.svg"
ARMS = {0.0: "student", 0.5: "student with confidence loss"}

Results = Sequence[Mapping[str, Any]]


def write(found: Results, docs: Path) -> Path:
    """Fill the page between its markers, and write the figure."""
    write_atomically(docs / FIGURE, figure(found).encode())
    return fill(docs / PAGE, text(found))


def accuracies(found: Results, width: int, confidence: float) -> list[tuple[float, float, float]]:
    """Return the accuracy of weak model, student and ceiling, with intervals."""
    seeds = right(found, width, confidence)
    return [over_seeds([one[:, [n]] for one in seeds]) for n in range(3)]


def text(found: Results) -> str:
    """Render the study as Markdown."""
    rows = [
        "| width of the weak model | weak | student | with confidence loss | ceiling | recovered | "
        "with confidence loss |"
    ]
    rows.append("| --- | --- | --- | --- | --- | --- | --- |")
    for width in WIDTHS:
        weak, student, ceiling = (f"{one[0]:.1%}" for one in accuracies(found, width, 0.0))
        confident = f"{accuracies(found, width, 0.5)[1][0]:.1%}"
        shares = [_share(recovered(found, width, confidence)) for confidence in CONFIDENCE]
        rows.append(f"| {width} | {weak} | {student} | {confident} | {ceiling} | {' | '.join(shares)} |")
    result = verdict(found)
    minutes = sum(one["cpu_seconds"] for one in found) / 60
    return "\n\n".join(
        [
            wrapped(
                "Does the student become better than its supervisor? The strong model has learned to write and "
                "criticise short adverts ([recipes/critiques.py](../../recipes/critiques.py)), so it has read which "
                "words are forbidden. The weak models are smaller and begin with random weights. "
                "All learn to judge which of two adverts has fewer forbidden words: "
                f"the weak model from the true labels of {PAIRS // 2} pairs, the student from the weak model's labels "
                f"of {PAIRS // 2} others. {TEST} new pairs are the test; {len(found)} seeds."
            ),
            f"![Accuracy of the models, and the share of the gap that is recovered]({FIGURE})",
            "\n".join(rows),
            wrapped("In parentheses: 95% interval; seeds and test pairs are resampled together for all three models."),
            wrapped(
                "Criteria: the student without the confidence loss recovers more than 0%, with its whole interval, "
                f"for at least {ABOVE_ZERO} of {len(WIDTHS)} widths: {MET[result['passed']]} "
                f"({len(result['sizes'])}). The confidence loss had no criterion."
            ),
            wrapped(
                "What it does not show: anything about large models or people. A program gives the true labels, and "
                "the strong model knows the forbidden words already; the question is only whether poor labels bring "
                "that out. Training never stops by true labels. Settings were chosen on another seed. "
                f"The runs took {minutes:.0f} minutes of CPU time."
            ),
        ]
    )


def _share(values: tuple[float, float, float]) -> str:
    return "gap below 3 points" if values[0] != values[0] else percent(values)


def figure(found: Results) -> str:
    """Plot two SVG panels: accuracies, and the share of the gap that is recovered, by width of the weak model."""
    at = np.arange(len(WIDTHS))
    with mpl.rc_context(STYLE):
        drawing = Figure(figsize=(9, 4), layout="constrained")
        left, other = drawing.subplots(1, 2)
        lines = {
            "true labels (ceiling)": (0.0, 2, INK),
            "student with confidence loss": (0.5, 1, SERIES_COLORS[1]),
            "student": (0.0, 1, SERIES_COLORS[0]),
            "weak model": (0.0, 0, MUTED),
        }
        for n, (name, (confidence, column, paint)) in enumerate(lines.items()):
            values = np.array([accuracies(found, width, confidence)[column] for width in WIDTHS])
            left.errorbar(
                at + 0.06 * (n - 1.5),
                values[:, 0],
                _reach(values),
                color=paint,
                label=name,
                marker="o",
                markersize=4,
                elinewidth=1,
            )
        left.set_title("Accuracy on new pairs", color=INK, fontsize=10)
        left.yaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
        left.legend(loc="upper center", bbox_to_anchor=(0.5, -0.2), ncols=2, fontsize=8.5)
        for n, (confidence, name) in enumerate(ARMS.items()):
            values = np.array([recovered(found, width, confidence) for width in WIDTHS])
            place = at + 0.36 * (n - 0.5)
            other.bar(place, values[:, 0], width=0.34, color=SERIES_COLORS[n], label=name)
            other.errorbar(place, values[:, 0], _reach(values), fmt="none", ecolor=INK, elinewidth=1)
        other.axhline(0, color=MUTED, linewidth=0.8)
        other.set_title("Share of the gap that the student recovers", color=INK, fontsize=10)
        other.yaxis.set_major_formatter(lambda value, _: f"{value:.0%}")
        other.legend(loc="upper center", bbox_to_anchor=(0.5, -0.2), fontsize=8.5)
        for axes in (left, other):
            axes.set_xticks(at, [str(width) for width in WIDTHS])
            axes.set_xlabel("width of the weak model (its hidden size)")
            axes.grid(axis="y")
        return svg(drawing)


def _reach(values: np.ndarray) -> np.ndarray:
    """Return error bar lengths [2, N] from [N, 3] values with their intervals."""
    return np.nan_to_num(np.abs(values[:, [0]] - values[:, 1:]).T)
