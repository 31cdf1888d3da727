"""Data lineage: which annotations a model was trained on, and which models an annotator's labels went into."""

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

EXCHANGES_SUFFIX = ":exchanges"
"""Under a project's id with this suffix, a run records the logged exchanges that it was trained on."""


@dataclass(frozen=True, slots=True)
class AffectedRun:
    """A run trained on given annotations: directly (`judgements` counts them) or `through` another affected run."""

    run: str
    judgements: int
    through: str = ""


def collect_annotation_ids(examples: Iterable[Example]) -> dict[str, str]:
    """Return {project: ids} of the annotations behind the records, with ids as `1-20 25`. Empty for other data."""
    by_project: dict[str, set[int]] = {}
    for example in examples:
        if "project" in example.meta:
            by_project.setdefault(str(example.meta["project"]), set()).update(example.meta.get("judgements", ()))
            if "exchanges" in example.meta:
                key = f"{example.meta['project']}{EXCHANGES_SUFFIX}"
                by_project.setdefault(key, set()).update(example.meta["exchanges"])
    return {project: format_id_ranges(ids) for project, ids in by_project.items()}


def format_id_ranges(ids: Set[int]) -> str:
    """Format {1, 2, 3, 7} as `1-3 7`."""
    ranges = []
    for _, group in groupby(enumerate(sorted(ids)), lambda pair: pair[1] - pair[0]):
        run = [number for _, number in group]
        ranges.append(f"{run[0]}-{run[-1]}" if len(run) > 1 else f"{run[0]}")
    return " ".join(ranges)


def parse_id_ranges(text: str) -> set[int]:
    """Parse the output of `format_id_ranges`."""
    ids: set[int] = set()
    for part in text.split():
        first, _, last = part.partition("-")
        ids.update(range(int(first), int(last or first) + 1))
    return ids


def find_affected_runs(folder: Path, project: str, judgements: Set[int]) -> list[AffectedRun]:
    """Return the runs under `folder` that were trained on any of these annotations, or use a model of such a run."""
    runs = dict(_walk_runs(folder))
    affected = {}
    for path, manifest in runs.items():
        count = len(judgements & parse_id_ranges(manifest.judgements.get(project, "")))
        if count:
            affected[path] = AffectedRun(str(path), count)
    while dependants := _find_dependants(runs, affected.keys()):
        affected |= dependants
    return sorted(affected.values(), key=lambda run: (not run.judgements, run.run))


def _find_dependants(runs: dict[Path, RunManifest], affected: Set[Path]) -> dict[Path, AffectedRun]:
    """Return the runs that are not yet in `affected` and use a model of a run that is."""
    dependants = {}
    for path, manifest in runs.items():
        if path in affected:
            continue
        for source in find_source_runs(manifest.config, _find_working_directory(path, manifest)):
            if source in affected:
                dependants[path] = AffectedRun(str(path), 0, str(source))
                break
    return dependants


def _walk_runs(folder: Path) -> Iterator[tuple[Path, RunManifest]]:
    for place, folders, files in os.walk(folder):
        folders[:] = [name for name in folders if name not in ("checkpoints", "final", "cache")]
        if RUN_FILE in files:
            try:
                manifest = read_manifest(Path(place))
            except UserError:  # a file of another program or version
                continue
            if manifest is not None:
                yield Path(place).resolve(), manifest


def _find_working_directory(run: Path, manifest: RunManifest) -> Path:
    """Return the working directory in which a run was started. Paths in its config are relative to it."""
    output = Path(str(manifest.config.get("output", "")))
    levels = len(output.parts)
    if levels and run.parts[-levels:] == output.parts:
        return run.parents[levels - 1]
    return Path()


def find_source_runs(config: Any, begun_in: Path = Path()) -> Iterator[Path]:
    """Yield the possible run directories of the models a config names: `runs/reward/final` also gives `runs/reward`."""
    if isinstance(config, dict | list):
        for inner in config.values() if isinstance(config, dict) else config:
            yield from find_source_runs(inner, begun_in)
    elif isinstance(config, str) and "/" in config and "\n" not in config and len(config) < 1000:
        path = (begun_in / config).resolve()
        yield from (path, path.parent)
