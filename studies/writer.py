"""The small model that writes, criticises and revises adverts (recipes/critiques.py); several studies start from it."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rich.console import Console

from benchmarks.common import ROOT
from preftune.cli.main import resolve_arguments
from preftune.training import prepared
from recipes import critiques

PLACE = ROOT / "runs" / "adverts"
SHARED: Mapping[str, Any] = {
    "precision": "fp32",
    "device": "cpu",
    "threads": 1,
    "save_every": 100,
    "show_responses": 0,
    "tokens_per_microbatch": 1024,
}
WRITING: Mapping[str, Any] = {"max_steps": 700, "prompts_per_step": 32, "lr": 3e-3, "method.turns": "last"}


def train(method: str, output: Path, settings: Mapping[str, Any]) -> Path:
    """Run or resume `preftune train`, and return the folder of the final model."""
    words = {**SHARED, **settings, "output": output}
    found, config = resolve_arguments([method, *(f"{key}={value}" for key, value in words.items())])
    prepared.train_run(found, config, Console(quiet=True))
    return output / "final"


def writer(seed: int) -> Path:
    """Return the folder of the trained model for this seed; it is trained once."""
    place = PLACE / f"seed-{seed}"
    if (final := place / "writer" / "final").is_dir():
        return final
    if not (place / "principles.yml").exists():
        critiques.write(place, seed=seed)
    return train(
        "sft", place / "writer", {**WRITING, "model": place / "model", "data": place / "shown.jsonl", "seed": seed}
    )
