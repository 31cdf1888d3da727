"""The page of `preftune overoptimisation`: the optimised score and the gold score against the KL from the first policy."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from preftune.evaluation.reports.charts import Series, line_chart
from preftune.evaluation.reports.page import environment
from preftune.experiments.overoptimisation.curves import Fit, GoldCurve, features, sentence

GRID = 60
"""Points at which the fitted curve is drawn."""


def page(curve: GoldCurve, found: Fit | None, title: str, others: Mapping[str, GoldCurve] | None = None) -> str:
    """The page as HTML; `others` are runs that are drawn beside it, by their names."""
    columns = {
        "step": curve.steps,
        "kl": np.square(curve.distance),
        "proxy": curve.proxy,
        "gold": curve.gold,
        "low": curve.low,
        "high": curve.high,
    }
    rows = [
        {name: None if values is None else values[n].item() for name, values in columns.items()}
        for n in range(len(curve.steps))
    ]
    template = environment().get_template("overoptimisation.html")
    return template.render(
        title=title,
        sentence=sentence(curve, found),
        figures=figures(curve, found, {title: curve, **(others or {})}),
        curve=curve,
        rows=rows,
    )


def figures(curve: GoldCurve, found: Fit | None, runs: Mapping[str, GoldCurve]) -> list[dict[str, str]]:
    """A chart of the optimised score and one of the gold score, which have different units; the best point is marked in both.

    Several `runs`, this one first, have a line each.
    """
    kl = np.square(curve.distance)
    mark = (float(kl[curve.best]), f"best: {'step' if curve.form == 'rl' else 'n ='} {curve.steps[curve.best]:.0f}")
    lines = {"optimised score": curve} if len(runs) < 2 else runs
    optimised = [_series(one, one.proxy, name) for name, one in lines.items()]
    lines = {"gold score": curve} if len(runs) < 2 else runs
    gold = [_series(one, one.gold, name, band=True) for name, one in lines.items()]
    if found is not None:
        grid = np.linspace(max(1e-3, curve.distance.min()), curve.distance.max(), GRID)
        fitted = found.start + features(grid, curve.form) @ [found.a, found.b]
        gold.append(Series("fitted curve (2210.10760)", np.square(grid).tolist(), fitted.tolist()))
    charts = (
        ("Optimised score", "Gain since the start, by the judge that was optimised.", optimised),
        (
            "Gold score",
            "Gain since the start, by the better judge." + (" Band: 95% interval." if curve.low is not None else ""),
            gold,
        ),
    )
    draw = lambda title, series: line_chart(
        series, title=title, x_label="KL from the first policy, in nats", root_x=True, mark=mark
    )
    return [{"title": title, "explain": explain, "svg": draw(title, series)} for title, explain, series in charts]


def _series(curve: GoldCurve, scores: np.ndarray, name: str, *, band: bool = False) -> Series:
    """The points in the order of their KL; with a `band` the gold score's interval."""
    order = np.argsort(curve.distance, kind="stable")
    ends = [None if end is None or not band else end[order].tolist() for end in (curve.low, curve.high)]
    return Series(name, np.square(curve.distance[order]).tolist(), scores[order].tolist(), *ends)
