"""The saved results of a sweep, and each architecture's outcome."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

OUTCOMES = ("works", "works, padded", "refused", "crashed", "silently wrong", "not built")


@dataclass(frozen=True)
class Result:
    """What is known about one architecture: the result of `build_model`, and that of `check_model`."""

    model_type: str
    built: dict[str, Any]
    checked: dict[str, Any]

    @property
    def checks(self) -> dict[str, str]:
        return dict(self.checked.get("checks", {}))

    @property
    def outcome(self) -> str:
        """One of `OUTCOMES`. A model that opens works even if a single feature, such as images, is refused."""
        if "error" in self.built:
            return "not built"
        verdicts = {verdict.partition(":")[0] for verdict in self.checks.values()}
        if "wrong" in verdicts:
            return "silently wrong"
        if "crashed" in verdicts or not verdicts:
            return "crashed"
        if self.checks["open"] != "ok":
            return "refused"
        return "works" if self.checked["packed"] else "works, padded"

    @property
    def problems(self) -> list[str]:
        """A line for each check that did not pass."""
        errors = [part["error"] for part in (self.built, self.checked) if "error" in part]
        return errors + [f"{name}: {verdict}" for name, verdict in self.checks.items() if verdict != "ok"]


def read_json(file: Path) -> dict[str, Any]:
    """Read a saved result; empty if there is none."""
    return dict(json.loads(file.read_text())) if file.is_file() else {}


def count_outcomes(results: Iterable[Result]) -> dict[str, int]:
    """Count the architectures with each outcome."""
    counts = Counter(result.outcome for result in results)
    return {outcome: counts[outcome] for outcome in OUTCOMES}
