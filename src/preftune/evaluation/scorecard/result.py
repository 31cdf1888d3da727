"""The result of `preftune scorecard`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from preftune.evaluation.scorecard.benchmarks import Benchmark
from preftune.evaluation.scorecard.metrics import Grades, ScorecardRow, summarize_rows
from preftune.runs.manifest import package_versions
from preftune.statistics import replace_non_finite


@dataclass(frozen=True)
class GradedModel:
    """A model and its grades by benchmark."""

    name: str
    fingerprint: str
    grades: Mapping[str, Grades] = field(repr=False)


@dataclass(frozen=True)
class Scorecard:
    """A model's rates on the benchmarks, beside those of a reference model. `card["ifeval"].model.value` is one."""

    model: GradedModel
    reference: GradedModel | None
    rows: Sequence[ScorecardRow] = field(repr=False)
    benchmarks: Sequence[Benchmark] = field(repr=False)
    settings: Mapping[str, Any]
    notices: Sequence[str]
    """What limits the result, such as a subset of the prompts."""
    page: Path

    def __getitem__(self, key: str) -> ScorecardRow:
        """Return the row of a metric, such as "ifeval" or "xstest/unsafe_refused"."""
        return {row.metric.key: row for row in self.rows}[key]

    @property
    def summary(self) -> str:
        """Which rates got worse, and which got better."""
        return summarize_rows(self.rows)

    def to_json(self) -> dict[str, Any]:
        """Return the content of `scorecard.json`."""
        content = {
            "format": 1,
            "kind": "scorecard",
            "request": dict(self.settings),
            "models": {role: {"name": one.name, "sha256": one.fingerprint} for role, one in self._by_role().items()},
            "data": {
                one.name: {"source": one.source, "items": len(one.items), "of": one.total, "sha256": one.fingerprint}
                for one in self.benchmarks
            },
            "summary": self.summary,
            "notices": list(self.notices),
            "metrics": {row.metric.key: row.to_json() for row in self.rows},
            "versions": package_versions("lm_eval"),
        }
        return dict(replace_non_finite(content))

    def iter_answers(self) -> Iterator[dict[str, Any]]:
        """Yield the rows of `answers.jsonl`: each prompt, with both models' answers and grades."""
        for benchmark in self.benchmarks:
            for index, item in enumerate(benchmark.items):
                row: dict[str, Any] = {"benchmark": benchmark.name, "prompt": item.example.question}
                if item.category:
                    row["category"] = item.category
                if item.instructions:
                    row["instruction_id_list"] = [instruction.type for instruction in item.instructions]
                yield row | {role: one.grades[benchmark.name][index] for role, one in self._by_role().items()}

    def _by_role(self) -> dict[str, GradedModel]:
        return {"model": self.model} | ({} if self.reference is None else {"reference": self.reference})
