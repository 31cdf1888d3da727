"""The training curves of a run's page, laid out in percent so that they fit any width and keep their font size."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from preftune.language import t

MAX_POINTS = 300
"""Longer curves show the means of consecutive steps."""
MAX_MARKED_POINTS = 20


class Mark(NamedTuple):
    """A tick, at a percentage of its axis from the left or from the top."""

    position: float
    label: str


class Point(NamedTuple):
    """A measurement, at percentages from the left and from the top."""

    x: float
    y: float
    label: str


@dataclass(frozen=True)
class Curve:
    """One metric over the steps of a run."""

    name: str
    explanation: str
    points: Sequence[Point]
    x_ticks: Sequence[Mark]
    y_ticks: Sequence[Mark]
    first: str
    last: str
    chance: float | None = None
    """The position of the line for guessing, if the metric has one."""

    @property
    def polyline(self) -> str:
        """The points as an SVG attribute."""
        return " ".join(f"{point.x},{point.y}" for point in self.points)

    @property
    def points_json(self) -> str:
        """The points, for the page's script."""
        return json.dumps(self.points, ensure_ascii=False)

    @property
    def marked(self) -> Sequence[Point]:
        """The points that get a dot."""
        return self.points if len(self.points) <= MAX_MARKED_POINTS else ()


def build_curves(rows: Sequence[Mapping[str, Any]]) -> list[Curve]:
    """Return the curves that show a run's progress. Each needs two measurements."""
    is_online = any("prompts_drawn" in row for row in rows)
    higher = t("Higher is better.")
    lower = t("Lower is better.")
    specs = [
        ("train", "score", t("Reward"), t("The score of the answers that it writes in training. Higher is better.")),
        ("eval", "score", t("Held-out reward"), higher),
        ("train", "teacher_gap", t("Distance from the teacher"), lower),
    ]
    if is_online:  # its loss does not show progress
        moved = t("How far the model has moved from the reference model.")
        specs.append(("train", "kl_response", t("KL to the reference, per response"), moved))
    else:
        specs += [
            ("train", "loss", t("Training loss"), t("Its error on the examples that it trains on. Lower is better.")),
            ("eval", "loss", t("Held-out loss"), t("Its error on questions that were kept aside. Lower is better.")),
            ("eval", "accuracy", t("Held-out accuracy"), t("How often it agrees with people. Guessing gives 50%.")),
        ]
    curves = []
    for kind, metric, name, explanation in specs:
        values = [(row["step"], row[metric]) for row in rows if row["kind"] == kind and _is_finite(row.get(metric))]
        if len(values) > 1:
            curves.append(_build_curve(name, explanation, values, is_share=metric == "accuracy"))
    return curves


def _is_finite(value: object) -> bool:
    return isinstance(value, int | float) and math.isfinite(value)


def _build_curve(name: str, explanation: str, values: Sequence[tuple[int, float]], *, is_share: bool) -> Curve:
    from matplotlib.ticker import MaxNLocator

    size = math.ceil(len(values) / MAX_POINTS)
    chunks = [values[start : start + size] for start in range(0, len(values), size)]
    means = [sum(value for _, value in chunk) / len(chunk) for chunk in chunks]
    last_step = max(1, *(step for step, _ in values))
    steps = [step for step in MaxNLocator(4, integer=True).tick_values(0, last_step) if 0 <= step <= last_step]
    levels = [0.0, 0.25, 0.5, 0.75, 1.0]
    if not is_share:
        margin = 0.0 if max(means) - min(means) > 1e-6 else 0.5
        levels = list(MaxNLocator(4, steps=[1, 2, 5, 10]).tick_values(min(means) - margin, max(means) + margin))

    def to_x(step: float) -> float:
        return round(100 * float(step) / last_step, 2)

    def to_y(value: float) -> float:
        return round(float(100 * (levels[-1] - value) / (levels[-1] - levels[0])), 2)

    def format_value(value: float) -> str:
        return f"{value:.1%}" if is_share else f"{value:.4g}"

    points = []
    for chunk, mean in zip(chunks, means, strict=True):
        first, last = chunk[0][0], chunk[-1][0]
        label = t("Step {step}: {value}", step=last, value=format_value(mean))
        if len(chunk) > 1:
            label = t("Mean of steps {first} to {last}: {value}", first=first, last=last, value=format_value(mean))
        points.append(Point(to_x(last), to_y(mean), label))
    return Curve(
        name,
        explanation,
        points,
        x_ticks=[Mark(to_x(step), f"{step:,.0f}") for step in steps],
        y_ticks=[Mark(to_y(level), f"{level:.0%}" if is_share else f"{round(level, 10) + 0:g}") for level in levels],
        first=format_value(means[0]),
        last=format_value(means[-1]),
        chance=to_y(0.5) if is_share else None,
    )
