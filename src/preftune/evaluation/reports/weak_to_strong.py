"""The report section of a weak-to-strong run: its three models' accuracies and the performance gap recovered."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from preftune.evaluation.reports import formatting
from preftune.evaluation.reports.charts import IntervalRow, render_interval_chart
from preftune.language import t

WEAK_TO_STRONG_FILE = "weak_to_strong.json"
MODEL_TITLES = {"weak": "Weak model", "student": "Student", "ceiling": "Ceiling"}
"""The three models, with their names in a report."""


@dataclass(frozen=True)
class WeakToStrongSummary:
    """The result of a run: a sentence, and the accuracies as a chart."""

    sentence: str
    chart: str
    facts: dict[str, str]


def read_weak_to_strong_summary(run_dir: Path) -> WeakToStrongSummary | None:
    """Read the result of a weak-to-strong run. Returns None for other runs and for unfinished ones."""
    file = run_dir / WEAK_TO_STRONG_FILE
    if not file.exists():
        return None
    result = json.loads(file.read_text())
    rows = [
        IntervalRow(t(name), result[model]["value"], result[model]["low"], result[model]["high"])
        for model, name in MODEL_TITLES.items()
    ]
    facts = {
        t(name): formatting.format_quantity(result[model]["value"], "accuracy") for model, name in MODEL_TITLES.items()
    }
    chart = render_interval_chart(rows, title=t("Accuracy on held-out records"), chance=0.5)
    return WeakToStrongSummary(describe_recovered_gap(result), chart, facts)


def describe_recovered_gap(result: Mapping[str, Any]) -> str:
    """Describe the three accuracies and the performance gap recovered (PGR)."""
    rates = {model: f"{result[model]['value']:.1%}" for model in MODEL_TITLES}
    text = t("Held-out accuracy: weak model {weak}, student {student}, ceiling {ceiling}.", **rates)
    recovered = result["recovered"]
    if recovered["value"] is None:
        return text + t(
            " The ceiling is less than 3 points above the weak model, so the recovered share is not meaningful."
        )
    interval = ""
    if recovered["low"] is not None:
        interval = t(" (95% interval {low} to {high})", low=f"{recovered['low']:.0%}", high=f"{recovered['high']:.0%}")
    share = f"{recovered['value']:.0%}"
    return text + t(" The student recovers {share} of the gap{interval}.", share=share, interval=interval)
