"""The results of `preftune.evaluate`: metrics by key, displayed as a table in notebooks."""

from __future__ import annotations

import html

from preftune.evaluation import held_out
from preftune.evaluation.preferences import Figure
from preftune.evaluation.public_benchmarks import BenchmarkReport
from preftune.evaluation.reports import formatting
from preftune.evaluation.summary import summarize_metrics
from preftune.statistics import Estimate


class _MetricsDisplay:
    """Mixin for evaluation reports: look up metrics by key, and display them as text or HTML."""

    figures: list[Figure]

    @property
    def summary(self) -> str:
        """One line with the accuracy, the best trivial baseline, and whether the model beats it."""
        return summarize_metrics(self.figures)

    def _list_notes(self) -> list[str]:
        """Return the lines above the metrics: contamination, then the summary if there is a baseline."""
        has_baseline = any(metric.key in ("baseline_accuracy", "majority_accuracy") for metric in self.figures)
        notes = [self.summary] if has_baseline else []
        return [*getattr(self, "about_training", ()), *notes]

    def __getitem__(self, key: str) -> Estimate:
        estimates = {figure.key: figure.estimate for figure in self.figures}
        if key not in estimates:
            raise KeyError(f"{key}; there are {', '.join(estimates)}")
        return estimates[key]

    def __repr__(self) -> str:
        metrics = (
            f"{figure.name}: {formatting.format_quantity(figure.estimate.value, figure.unit)}"
            for figure in self.figures
        )
        return "\n".join([*self._list_notes(), *metrics])

    def _repr_html_(self) -> str:
        notes = "".join(f"<p>{html.escape(line)}</p>" for line in self._list_notes())
        rows = "".join(map(_format_html_row, self.figures))
        percent = 100 * self.figures[0].estimate.level
        return f"{notes}<table><tr><th>metric</th><th>value</th><th>{percent:g}% interval</th></tr>{rows}</table>"


def _format_html_row(metric: Figure) -> str:
    value = formatting.format_quantity(metric.estimate.value, metric.unit)
    bounds = formatting.format_interval(metric.estimate.low, metric.estimate.high, metric.unit)
    cells = "".join(f"<td>{html.escape(cell)}</td>" for cell in (metric.name, value, bounds))
    return f"<tr>{cells}</tr>"


class Evaluation(_MetricsDisplay, held_out.EvaluationReport):
    """The metrics of an evaluation. `evaluation["accuracy"]` has a `value` and an interval from `low` to `high`."""


class PublicEvaluation(_MetricsDisplay, BenchmarkReport):
    """The metrics of public benchmarks, from `evaluate(..., suite="public")`."""
