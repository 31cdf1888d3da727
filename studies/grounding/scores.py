"""An entailment model whose scores are stored in a file, so that a study resumes and thresholds can be re-applied."""

from __future__ import annotations

import json
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from preftune.judges.groundedness.entailment import ENGLISH_MODEL, Entailment, NliModel, TextPair
from studies.intervals import estimate_rate

HERE = Path(__file__).parent
COMPANIES = HERE.parent / "companies"


def read_rows(file: Path) -> list[dict[str, Any]]:
    """Read a JSON Lines file."""
    return [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]


def format_count(outcomes: Sequence[bool]) -> str:
    """Format how many outcomes are true, with the 95% Wilson interval."""
    rate, low, high = estimate_rate([outcomes])
    return f"{sum(outcomes)} of {len(outcomes)}, {rate:.0%} ({low:.0%} to {high:.0%})"


class StoredEntailment:
    """See `EntailmentModel`. The model is loaded only if a pair has no stored score."""

    reads_all_passages = False

    def __init__(self, folder: Path, name: str = ENGLISH_MODEL) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._name = name
        self._file = folder / f"entailment-{name.rpartition('/')[2]}.jsonl"
        self._file.touch()
        self._scores = {tuple(row["pair"]): Entailment(*row["scores"]) for row in read_rows(self._file)}

    @cached_property
    def model(self) -> NliModel:
        """The model itself, without stored scores."""
        return NliModel(self._name)

    def predict(self, pairs: Sequence[TextPair]) -> list[Entailment]:
        """See `EntailmentModel`."""
        missing = sorted({pair for pair in pairs if pair not in self._scores}, key=lambda pair: len("".join(pair)))
        for start in range(0, len(missing), 32):
            chunk = missing[start : start + 32]
            with self._file.open("a", encoding="utf-8") as stream:
                for pair, scores in zip(chunk, self.model.predict(chunk), strict=True):
                    self._scores[pair] = scores
                    stream.write(json.dumps({"pair": pair, "scores": scores}) + "\n")
        return [self._scores[pair] for pair in pairs]
