"""Diffusion-DPO versus fine-tuning on the preferred images alone, on small images that a program can score.

    python -m studies.images              train and measure: some six minutes of one core
    python -m studies.images_page         write docs/studies/images.md and its figure from the results

A small diffusion model learns to generate shapes in six colours. Simulated annotators who like warm colours compare
pairs of images, and the model is trained on their choices with both methods. Every run is `preftune train`, and the
same command resumes after an interruption.
"""

from __future__ import annotations

import argparse
import json
import shutil
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from rich.console import Console

from benchmarks.common import ROOT
from preftune.cli.main import resolve_arguments
from preftune.diffusion.pipeline import load_pipeline
from preftune.training import prepared
from preftune.utils.durable import write_atomically
from recipes import shapes

# --- success criteria: report any later change on the study's page ----------------------------------------------------

WIN_RATE = 0.65
"""Lower bound for Diffusion-DPO's mean win rate over the base model, from the same noise. A tie counts as half."""
VALIDITY = 0.02
"""It may lose at most this share of the valid images."""
GAIN = 0.10
"""Its win rate must be this much above that of fine-tuning on the preferred images."""

SEEDS = (1, 2, 3)
VALIDATION = 0
"""β is chosen with this seed's pairs: the highest win rate among those that keep the validity."""
BETAS = (100, 300, 1000)
BESIDE = 300
"""Shown beside the chosen β on all seeds. It was added after the first results, so the criterion does not count it."""
VALID = 0.1
"""An image is valid if its root mean square distance to a perfect one is below this, on a scale from 0 to 1."""
DRAWN = 256
DENOISING = 20

SHARED: Mapping[str, Any] = {
    "precision": "fp32",
    "device": "cpu",
    "threads": 1,
    "samples.count": 0,
    "save_every": "null",
    "epochs": 999,
    "average": 0.95,
}
BASE: Mapping[str, Any] = {
    "max_steps": 700,
    "prompts_per_step": 64,
    "pairs_per_microbatch": 64,
    "lr": 3e-3,
    "average": 0.99,
}
TUNED: Mapping[str, Any] = {
    "max_steps": 50,
    "prompts_per_step": 64,
    "pairs_per_microbatch": 64,
    "method.empty_prompts": 0,
    "warmup": 0.1,
}
DPO: Mapping[str, Any] = {**TUNED, "lr": 2e-5}
SFT: Mapping[str, Any] = {**TUNED, "lr": 3e-4}


class Study:
    """Runs the study and stores its results in a folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder.resolve()
        self.base = self.folder / "base" / "final"

    def train(self, method: str, name: str, settings: Mapping[str, Any]) -> Path:
        """Run `preftune train` unless it has already finished, and return the model's folder."""
        output = self.folder / name
        words = {**SHARED, **settings, "output": output}
        found, config = resolve_arguments([method, *(f"{key}={value}" for key, value in words.items())])
        prepared.train_run(found, config, Console(quiet=True))
        return output / "final"

    def measure(self, model: Path, seed: int) -> dict[str, list[float]]:
        """Return each sampled image's colour and distance to a perfect image. The noise depends only on the seed."""
        pipeline = load_pipeline(model)
        pipeline.set_progress_bar_config(disable=True)
        prompts = [list(shapes.SHAPES)[n % len(shapes.SHAPES)] for n in range(DRAWN)]
        pictures = pipeline(
            prompt=prompts,
            height=shapes.SIDE,
            width=shapes.SIDE,
            num_inference_steps=DENOISING,
            guidance_scale=1.0,
            generator=torch.Generator().manual_seed(seed),
        ).images
        near = [shapes.nearest(prompt, picture) for prompt, picture in zip(prompts, pictures, strict=True)]
        return {"colours": [colour for colour, _ in near], "distances": [distance for _, distance in near]}

    def arm(self, name: str, method: str, seed: int, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Train from the base on a seed's pairs, and compare images from the same noise."""
        file = self.folder / "results" / f"{name}-{seed}.json"
        if file.exists():
            found: dict[str, Any] = json.loads(file.read_text())
            return found
        began = time.process_time()
        data = {"model": self.base, "data": self.folder / f"pairs-{seed}.jsonl", "seed": seed}
        model = self.train(method, f"{name}-{seed}", {**data, **settings})
        result = {"name": name, "seed": seed, **self.compared(model, seed), "cpu_seconds": time.process_time() - began}
        write_atomically(file, json.dumps(result).encode())
        shutil.rmtree(self.folder / f"{name}-{seed}")
        print(f"{name}, seed {seed}: win rate {result['win_rate']:.3f}, valid {result['valid']:.3f}", flush=True)
        return result

    def compared(self, model: Path, seed: int) -> dict[str, Any]:
        """Return the win, tie and loss rates against the base model, and the share of valid images."""
        before, after = self.measure(self.base, seed), self.measure(model, seed)
        change = np.subtract(after["colours"], before["colours"])
        shares = {
            "win": float((change > 0).mean()),
            "tie": float((change == 0).mean()),
            "loss": float((change < 0).mean()),
        }
        return {
            **shares,
            "win_rate": shares["win"] + shares["tie"] / 2,
            "valid": float((np.array(after["distances"]) < VALID).mean()),
            "valid_before": float((np.array(before["distances"]) < VALID).mean()),
            "colours": np.bincount(after["colours"], minlength=len(shapes.COLOURS)).tolist(),
            "colours_before": np.bincount(before["colours"], minlength=len(shapes.COLOURS)).tolist(),
        }

    def everything(self) -> dict[str, Any]:
        """Run all arms and check the success criteria."""
        began = time.monotonic()
        (self.folder / "results").mkdir(parents=True, exist_ok=True)
        if not self.base.is_dir():
            shapes.write(self.folder, pairs=0)
            self.train(
                "diffusion_sft", "base", {**BASE, "model": self.folder / "model", "data": self.folder / "shown.jsonl"}
            )
        for seed in (VALIDATION, *SEEDS):
            if not (self.folder / f"pairs-{seed}.jsonl").exists():
                shapes.write_pairs(self.folder, 1000, seed, f"pairs-{seed}")
        tried = [self.arm(f"dpo-{beta}", "diffusion_dpo", VALIDATION, {**DPO, "method.beta": beta}) for beta in BETAS]
        beta = chosen(dict(zip(BETAS, tried, strict=True)))
        dpo = [self.arm(f"dpo-{beta}", "diffusion_dpo", seed, {**DPO, "method.beta": beta}) for seed in SEEDS]
        beside = [self.arm(f"dpo-{BESIDE}", "diffusion_dpo", seed, {**DPO, "method.beta": BESIDE}) for seed in SEEDS]
        sft = [self.arm("sft", "diffusion_sft", seed, SFT) for seed in SEEDS]
        found = {
            "beta": beta,
            "tried": tried,
            "dpo": dpo,
            "beside": beside,
            "sft": sft,
            "passed": verdict(dpo, sft),
            "seconds": time.monotonic() - began,
        }
        write_atomically(self.folder / "images.json", json.dumps(found, indent=1).encode())
        return found


def chosen(tried: Mapping[int, Mapping[str, Any]]) -> int:
    """Return the β with the highest win rate among those that preserve validity, or the largest if none does."""
    kept = [beta for beta, result in tried.items() if result["valid"] >= result["valid_before"] - VALIDITY]
    if not kept:
        return max(tried)
    return max(kept, key=lambda beta: tried[beta]["win_rate"])


def mean(results: Sequence[Mapping[str, Any]], key: str) -> float:
    """Return the mean over seeds."""
    return float(np.mean([result[key] for result in results]))


def verdict(dpo: Sequence[Mapping[str, Any]], sft: Sequence[Mapping[str, Any]]) -> dict[str, bool]:
    """Return whether each success criterion is met."""
    return {
        "win rate": mean(dpo, "win_rate") > WIN_RATE,
        "validity": mean(dpo, "valid") >= mean(dpo, "valid_before") - VALIDITY,
        "better than fine-tuning": mean(dpo, "win_rate") > mean(sft, "win_rate") + GAIN,
    }


def main() -> None:
    """Train and measure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--output", type=Path, default=ROOT / "runs" / "images")
    options = parser.parse_args()
    torch.set_num_threads(1)
    print(json.dumps(Study(options.output).everything()["passed"]))


if __name__ == "__main__":
    main()
