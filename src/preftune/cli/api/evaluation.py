"""The figures of an evaluation, as a notebook shows them."""

from __future__ import annotations

import html

from preftune.evaluation import held_out
from preftune.evaluation.preferences import Figure
from preftune.evaluation.public import PublicReport
from preftune.evaluation.reports import words
from preftune.statistics import Estimate


class _Shown:
    figures: list[Figure]

    def __getitem__(self, key: str) -> Estimate:
        found = {figure.key: figure.estimate for figure in self.figures}
        if key not in found:
            raise KeyError(f"{key}; there are {', '.join(found)}")
        return found[key]

    def __repr__(self) -> str:
        figures = (f"{figure.name}: {words.quantity(figure.estimate.value, figure.unit)}" for figure in self.figures)
        return "\n".join([*getattr(self, "about_training", ()), *figures])

    def _repr_html_(self) -> str:
        cells = (
            (f.name, words.quantity(f.estimate.value, f.unit), words.interval(f.estimate.low, f.estimate.high, f.unit))
            for f in self.figures
        )
        rows = "".join(f"<tr>{''.join(f'<td>{html.escape(cell)}</td>' for cell in row)}</tr>" for row in cells)
        about = "".join(f"<p>{html.escape(line)}</p>" for line in getattr(self, "about_training", ()))
        return f"{about}<table><tr><th>figure</th><th>value</th><th>{100 * self.figures[0].estimate.level:g}% interval</th></tr>{rows}</table>"


class Evaluation(_Shown, held_out.EvaluationReport):
    """The figures of an evaluation. `evaluation["accuracy"]` has a `value` and its interval, `low` to `high`."""


class PublicEvaluation(_Shown, PublicReport):
    """The same for public benchmarks: `evaluate(..., suite="public")`."""
