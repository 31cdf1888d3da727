"""The HTML report of `preftune overoptimisation`: proxy and gold score against the KL from the initial policy."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from preftune.evaluation.reports.charts import Series, render_line_chart
from preftune.evaluation.reports.page import template_environment
from preftune.experiments.overoptimisation.curves import GoldCurve, ScalingLawFit, build_regressors, describe_curve

FIT_GRID_POINTS = 60
"""Number of points at which the fitted curve is plotted."""


def render_page(
    curve: GoldCurve, found: ScalingLawFit | None, title: str, others: Mapping[str, GoldCurve] | None = None
) -> str:
    """Render the report as HTML. `others` are further runs to plot, by name."""
    columns = {
        "step": curve.steps,
        "kl": np.square(curve.distance),
        "proxy": curve.proxy,
        "gold": curve.gold,
        "low": curve.low,
        "high": curve.high,
    }
    rows = []
    for index in range(len(curve.steps)):
        rows.append({name: None if values is None else values[index].item() for name, values in columns.items()})
    template = template_environment().get_template("overoptimisation.html")
    return template.render(
        title=title,
        sentence=describe_curve(curve, found),
        figures=build_charts(curve, found, {title: curve, **(others or {})}),
        curve=curve,
        rows=rows,
    )


def build_charts(curve: GoldCurve, found: ScalingLawFit | None, runs: Mapping[str, GoldCurve]) -> list[dict[str, str]]:
    """Build separate charts for the proxy and gold scores, whose units differ, and mark the best point in both.

    With several `runs` (this one first), each gets a line.
    """
    kl = np.square(curve.distance)
    step_label = "step" if curve.form == "rl" else "n ="
    mark = (float(kl[curve.best]), f"best: {step_label} {curve.steps[curve.best]:.0f}")
    if len(runs) < 2:
        optimised = [_make_series(curve, curve.proxy, "optimised score")]
        gold = [_make_series(curve, curve.gold, "gold score", band=True)]
    else:
        optimised = [_make_series(run, run.proxy, name) for name, run in runs.items()]
        gold = [_make_series(run, run.gold, name, band=True) for name, run in runs.items()]
    if found is not None:
        grid = np.linspace(max(1e-3, curve.distance.min()), curve.distance.max(), FIT_GRID_POINTS)
        fitted = found.start + build_regressors(grid, curve.form) @ [found.a, found.b]
        gold.append(Series("fitted curve (2210.10760)", np.square(grid).tolist(), fitted.tolist()))
    gold_caption = "Gain since the start, by the better judge."
    if curve.low is not None:
        gold_caption += " Band: 95% interval."

    def chart(title: str, caption: str, series: list[Series]) -> dict[str, str]:
        svg = render_line_chart(
            series, title=title, x_label="KL from the first policy, in nats", root_x=True, mark=mark
        )
        return {"title": title, "explain": caption, "svg": svg}

    return [
        chart("Optimised score", "Gain since the start, by the judge that was optimised.", optimised),
        chart("Gold score", gold_caption, gold),
    ]


def _make_series(curve: GoldCurve, scores: np.ndarray, name: str, *, band: bool = False) -> Series:
    """Return the points as a series sorted by KL. With `band`, include the gold score's interval."""
    order = np.argsort(curve.distance, kind="stable")
    low = high = None
    if band and curve.low is not None:
        low = curve.low[order].tolist()
    if band and curve.high is not None:
        high = curve.high[order].tolist()
    return Series(name, np.square(curve.distance[order]).tolist(), scores[order].tolist(), low, high)
