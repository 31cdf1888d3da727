"""From a trained model to the judgements behind it, and from an annotator to the models that their judgements went into."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import Any

from preftune.data.records import Example
from preftune.errors import UserError
from preftune.runs.manifest import RUN_FILE, RunManifest, read_manifest


@dataclass(frozen=True, slots=True)
class Affected:
    """A run that learned from certain judgements: how many, or from which other affected run it learned them."""

    run: str
    judgements: int
    through: str = ""


def judgements_of(examples: Iterable[Example]) -> dict[str, str]:
    """{project: ids} of the judgements that records were made of, the ids as `1-20 25`; empty for data of other kinds."""
    found: dict[str, set[int]] = {}
    for example in examples:
        if "project" in example.meta:
            found.setdefault(str(example.meta["project"]), set()).update(example.meta.get("judgements", ()))
    return {project: to_ranges(ids) for project, ids in found.items()}


def to_ranges(ids: Set[int]) -> str:
    """{1, 2, 3, 7} as `1-3 7`."""
    groups = groupby(enumerate(sorted(ids)), lambda pair: pair[1] - pair[0])
    runs = [[number for _, number in group] for _, group in groups]
    return " ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else f"{run[0]}" for run in runs)


def from_ranges(text: str) -> set[int]:
    """The numbers that `to_ranges` wrote."""
    ends = (part.partition("-") for part in text.split())
    return {number for first, _, last in ends for number in range(int(first), int(last or first) + 1)}


def affected_runs(folder: Path, project: str, judgements: Set[int]) -> list[Affected]:
    """The runs under `folder` that learned from any of these judgements, or use a model of such a run."""
    runs = dict(_runs(folder))
    found = {
        path: Affected(str(path), count)
        for path, manifest in runs.items()
        if (count := len(judgements & from_ranges(manifest.judgements.get(project, ""))))
    }
    while more := {
        path: Affected(str(path), 0, str(source))
        for path, manifest in runs.items()
        if path not in found
        and (source := next((s for s in sources(manifest.config, _begun_in(path, manifest)) if s in found), None))
    }:
        found |= more
    return sorted(found.values(), key=lambda one: (not one.judgements, one.run))


def _runs(folder: Path) -> Iterator[tuple[Path, RunManifest]]:
    for place, folders, files in os.walk(folder):
        folders[:] = [name for name in folders if name not in ("checkpoints", "final", "cache")]
        if RUN_FILE in files:
            try:
                manifest = read_manifest(Path(place))
            except UserError:  # a file of another program or version
                continue
            if manifest is not None:
                yield Path(place).resolve(), manifest


def _begun_in(run: Path, manifest: RunManifest) -> Path:
    """The folder in which a run was started: paths in its config are relative to it."""
    output = Path(str(manifest.config.get("output", "")))
    levels = len(output.parts)
    return run.parents[levels - 1] if levels and run.parts[-levels:] == output.parts else Path()


def sources(config: Any, begun_in: Path = Path()) -> Iterator[Path]:
    """The run directories of all models that a config names: `runs/reward/final` is of `runs/reward`."""
    if isinstance(config, dict | list):
        for inner in config.values() if isinstance(config, dict) else config:
            yield from sources(inner, begun_in)
    elif isinstance(config, str) and "/" in config and "\n" not in config and len(config) < 1000:
        path = (begun_in / config).resolve()
        yield from (path, path.parent)
