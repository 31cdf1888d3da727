"""Base classes for studies that take several minutes: results are cached per seed, and interrupted seeds resume."""

from __future__ import annotations

import json
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.common import processor_time
from preftune.utils.durable import write_atomically

Results = list[dict[str, Any]]


class SeededStudy(ABC):
    """A folder with one file of results for each seed."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()

    @abstractmethod
    def measured(self, seed: int) -> dict[str, Any]:
        """Train and measure. Intermediate files go in `place(seed)`, so that an interrupted study can resume."""

    def place(self, seed: int) -> Path:
        """Return a seed's working folder, which is deleted once the seed has its results."""
        return self.folder / f"seed-{seed}"

    def seed(self, seed: int) -> dict[str, Any]:
        """Return the results of one seed, resuming it if it was interrupted."""
        file, place = self.folder / f"seed-{seed}.json", self.place(seed)
        if not file.exists():
            place.mkdir(parents=True, exist_ok=True)
            with processor_time(place / "seconds") as spent:
                result = {**self.measured(seed), "seed": seed, "cpu_seconds": spent()}
            write_atomically(file, json.dumps(result).encode())
            shutil.rmtree(place)
        return dict(json.loads(file.read_text()))


@dataclass(frozen=True)
class LongStudy:
    """A study of several minutes, as `python -m studies` runs it."""

    kept: type[SeededStudy]
    folder: str
    """The folder in `runs` that keeps the results."""
    seeds: Sequence[int]
    criterion: Callable[[Results], Mapping[str, bool]]
    write: Callable[[Results, Path], Path] | None = None
    """Writes the page and its figure into a folder. None if a separate module does: see `PAGE_WRITERS`."""

    def seed(self, runs: Path, seed: int) -> dict[str, Any]:
        """Return the results of one seed."""
        return self.kept(runs / self.folder).seed(seed)
