"""Weak-to-strong generalisation: the performance gap recovered (PGR) by a strong reward model with a weak supervisor.

The gap is that between the weak supervisor and training on the true labels. The strong model was trained to write and
criticise short adverts (recipes/critiques.py), so it has seen which words are forbidden. The weak models are smaller
and start from random weights. All learn to judge which of two adverts has fewer forbidden words.
"""

from __future__ import annotations

import json
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from preftune.experiments.weak.weak_to_strong import HELD_OUT_RESULTS_FILE, MIN_GAP, MODEL_TITLES
from preftune.utils.durable import write_atomically
from recipes import critiques
from studies.intervals import Floats, over_seeds
from studies.seeds import LongStudy, SeededStudy
from studies.writer import train, writer

# --- success criteria: report any later change on the study's page ----------------------------------------------------

ABOVE_ZERO = 2
"""For at least this many of the weak sizes, the student without the confidence loss must recover more than 0% of the
gap: the whole 95% interval must be above 0. A size whose gap is below 3 points does not count as one. The confidence
loss has no criterion.
"""

SEEDS = (1, 2, 3, 4, 5)
"""Seeds for the data and the weak models. All share the strong model. Settings were chosen on seed 0, which is not in
the results.
"""
WIDTHS = (8, 16, 32)
"""Hidden sizes of the weak models; that of the strong one is 64."""
CONFIDENCE = (0.0, 0.5)
"""Weight of the student's own labels: without and with the confidence loss."""
PAIRS, TEST = 240, 1000
SETTINGS: Mapping[str, Any] = {"prompts_per_step": 16, "epochs": 4, "lr": 1e-3, "weak_lr": 3e-3, "eval_fraction": 0}


class Study(SeededStudy):
    """Runs the study and stores its results in a folder."""

    def measured(self, seed: int) -> dict[str, Any]:
        """Run all sizes for one seed."""
        place = self.place(seed)
        critiques.write_rows(place / "pairs.jsonl", critiques.pair, PAIRS, seed)
        critiques.write_rows(place / "test.jsonl", critiques.pair, TEST, seed)
        return {"arms": [self.arm(place, width, confidence, seed) for width in WIDTHS for confidence in CONFIDENCE]}

    def arm(self, place: Path, width: int, confidence: float, seed: int) -> dict[str, Any]:
        """Train one supervisor and one student, and record which models get each test pair right.

        All arms of a seed share a folder, so the ceiling is trained once, and each supervisor once for both students.
        """
        file = place / f"arm-{width}-{confidence}.json"
        if not file.exists():
            output = place / "run"
            current, wanted = output / "arm.json", {"width": width, "confidence": confidence}
            previous = json.loads(current.read_text()) if current.exists() else wanted
            if previous != wanted:
                old = ["run.json", "metrics.jsonl", "final", "student"] + ["weak", "labels.jsonl"] * (
                    previous["width"] != width
                )
                for path in (output / name for name in old):
                    if path.is_dir():
                        shutil.rmtree(path)
                    else:
                        path.unlink(missing_ok=True)
            output.mkdir(exist_ok=True)
            write_atomically(current, json.dumps(wanted).encode())
            weak = place / f"model-{width}"
            if not weak.exists():
                critiques.save_model(weak, seed, width=width)
            data = {
                "model": writer(0),
                "weak_model": weak,
                "data": place / "pairs.jsonl",
                "eval_data": place / "test.jsonl",
                "seed": seed,
            }
            train("weak_to_strong", output, {**SETTINGS, **data, "method.confidence": confidence})
            rows = [json.loads(line) for line in (output / HELD_OUT_RESULTS_FILE).read_text().splitlines()]
            right = {model: [row[model] for row in rows] for model in MODEL_TITLES}
            write_atomically(file, json.dumps({**wanted, **right}).encode())
            means = ", ".join(f"{model} {np.mean(values):.3f}" for model, values in right.items())
            print(f"seed {seed}, width {width}, confidence {confidence}: {means}", flush=True)
        found: dict[str, Any] = json.loads(file.read_text())
        return found


# --- metrics ----------------------------------------------------------------------------------------------------------


def gap_recovered(means: Floats) -> Floats:
    """Compute (student - weak) / (ceiling - weak) from [..., 3] accuracies, or NaN if the gap is under 3 points.

    >>> gap_recovered(np.array([[0.60, 0.78, 0.92], [0.90, 0.91, 0.92]])).round(4).tolist()
    [0.5625, nan]
    """
    weak, student, ceiling = np.moveaxis(means, -1, 0)
    gap = ceiling - weak
    return np.where(gap >= MIN_GAP, (student - weak) / np.where(gap >= MIN_GAP, gap, 1.0), np.nan)


def right(found: Sequence[Mapping[str, Any]], width: int, confidence: float) -> list[Floats]:
    """Return [items, 3] per seed: whether the weak model, student and ceiling get each test pair right."""
    arms = [
        next(arm for arm in one["arms"] if (arm["width"], arm["confidence"]) == (width, confidence)) for one in found
    ]
    return [np.array([arm[model] for model in MODEL_TITLES], dtype=float).T for arm in arms]


def recovered(found: Sequence[Mapping[str, Any]], width: int, confidence: float) -> tuple[float, float, float]:
    """Return the share of the gap that is recovered, with its interval."""
    return over_seeds(right(found, width, confidence), gap_recovered)


def verdict(found: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the weak sizes at which the student significantly recovers part of the gap, and whether they suffice."""
    sizes = [width for width in WIDTHS if recovered(found, width, 0.0)[1] > 0]
    return {"sizes": sizes, "passed": len(sizes) >= ABOVE_ZERO}


STUDY = LongStudy(
    Study,
    "weak-to-strong-study",
    SEEDS,
    lambda results: {"the student recovers a part of the gap": verdict(results)["passed"]},
)
