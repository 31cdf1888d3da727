"""The `Study` class, which runs and caches a study's seeds and writes its page."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from preftune.evaluation.reports.charts import STYLE
from preftune.models.policy import LanguageModel
from preftune.utils.durable import write_atomically
from studies.learning_page import interval
from studies.study_page import MET, fill, svg, wrapped
from studies.training import writer

Results = Sequence[Mapping[str, Any]]
"""The result of `measure` for each seed."""


@dataclass(frozen=True)
class Study:
    """A published claim, and how it is tested here. Settings are chosen on seed 0, which is not among the results."""

    page: str
    """Name of its page and figure in docs/studies."""
    measure: Callable[[LanguageModel, int], dict[str, Any]]
    """Train and measure, from the writer and a seed."""
    criterion: Callable[[Results], dict[str, bool]]
    """The success criteria and whether each is met. Commit them before the run, and report changes on the page."""
    text: Callable[[Results], Sequence[str]]
    """The paragraphs of the page."""
    figure: Callable[[Results], Figure]
    seeds: Sequence[int] = (1, 2, 3, 4, 5)

    def seed(self, runs: Path, seed: int) -> dict[str, Any]:
        """Run one seed, or load its cached results."""
        folder = runs / "studies"
        file = folder / self.page / f"seed-{seed}.json"
        if not file.exists():
            start = writer(folder)
            began = time.process_time()
            found = self.measure(start, seed)
            file.parent.mkdir(parents=True, exist_ok=True)
            write_atomically(file, json.dumps({**found, "cpu_seconds": time.process_time() - began}).encode())
        return dict(json.loads(file.read_text()))

    def write(self, results: Results, docs: Path) -> Path:
        """Fill the page between its markers, and write the figure."""
        with mpl.rc_context(STYLE):
            write_atomically(docs / f"{self.page}.svg", svg(self.figure(results)).encode())
        parts = "\n".join(
            wrapped(f"- {words}: {MET[met]}").replace("\n", "\n  ") for words, met in self.criterion(results).items()
        )
        seconds = sum(one["cpu_seconds"] for one in results)
        end = (
            f"{len(results)} seeds took {seconds:.0f} seconds of CPU time. In parentheses: "
            "95% interval over seeds (Student's t)."
        )
        paragraphs = [one if one.startswith(("|", "!", "-")) else wrapped(one) for one in self.text(results)]
        return fill(docs / f"{self.page}.md", "\n\n".join([*paragraphs, "Criteria:", parts, wrapped(end)]))


def said(values: Sequence[float], digits: int = 2) -> str:
    """Format the mean over seeds with its interval.

    >>> said([0.1, 0.2, 0.3])
    '0.20 (-0.05 to 0.45)'
    """
    middle, low, high = (f"{one:z.{digits}f}" for one in interval(values))
    return f"{middle} ({low} to {high})"


def above(better: Sequence[float], worse: Sequence[float] | float = 0.0) -> bool:
    """Return whether the whole interval of the per-seed difference is above 0."""
    return interval((np.asarray(better) - worse).tolist())[1] > 0


def table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table."""
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))
