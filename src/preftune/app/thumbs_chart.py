"""Lay out the chart of thumbs over time. Positions are percentages, so that its text keeps its size on a phone."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from dataclasses import dataclass

from preftune.feedback.retention import SECONDS_PER_DAY
from preftune.feedback.thumb_trends import ThumbTrend
from preftune.statistics import Estimate

MAX_TICKS = 5
MAX_EARLIER_MODELS = 3
OFFSETS = {"live": -0.12, "candidate": 0.12}
"""Shifts within a period, as a share of its width, that keep two models' intervals apart."""
MAX_SHIFT_WIDTH = 10.0


@dataclass(frozen=True)
class ChartPoint:
    """A model's share of thumbs up in one period."""

    x: float
    period: int
    label: str
    rate: Estimate


@dataclass(frozen=True)
class ChartSeries:
    """One model's points. `style` is `live`, `candidate` or `earlier-N`."""

    model: str
    style: str
    points: list[ChartPoint]


@dataclass(frozen=True)
class ThumbsChart:
    """The series, and the positions and labels of the time axis."""

    series: list[ChartSeries]
    ticks: list[tuple[float, str]]
    period_hours: int


def lay_out_chart(trend: ThumbTrend, roles: Mapping[str, str]) -> ThumbsChart:
    """Return the chart of the latest models. `roles` maps the serving ones' names to `live` or `candidate`."""
    width = 100 / len(trend.starts)
    pattern = "%m-%d" if trend.period_seconds >= SECONDS_PER_DAY else "%m-%d %H:%M"
    labels = [time.strftime(pattern, time.localtime(start)) for start in trend.starts]
    others = sorted(trend.rates.keys() - roles.keys(), key=lambda model: (-max(trend.rates[model]), model))
    styles = {**roles, **{model: f"earlier-{number}" for number, model in enumerate(others[:MAX_EARLIER_MODELS])}}
    series = []
    for model, style in styles.items():
        shift = OFFSETS.get(style, 0.12) * min(width, MAX_SHIFT_WIDTH)
        rates = sorted(trend.rates.get(model, {}).items())
        points = [ChartPoint((index + 0.5) * width + shift, index, labels[index], rate) for index, rate in rates]
        if points:
            series.append(ChartSeries(model, style, points))
    most_ticks = MAX_TICKS if trend.period_seconds >= SECONDS_PER_DAY else MAX_TICKS - 2
    step = math.ceil(len(labels) / most_ticks)
    ticks = [((index + 0.5) * width, labels[index]) for index in range(step // 2, len(labels), step)]
    return ThumbsChart(series, ticks, trend.period_seconds // 3600)
