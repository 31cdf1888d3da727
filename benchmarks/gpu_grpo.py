"""Parts of `benchmarks.gpu` that run `preftune train grpo` with vLLM: 30 weight updates, with flat memory."""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from benchmarks.gpu_checks import MAX_GROWTH_GB, UPDATES, get_used_gb
from benchmarks.gpu_models import Place, save_random_model
from preftune.runs.callbacks import Moment
from preftune.runs.metrics import read_metrics
from preftune.sampling.agreement import LOGP_TOLERANCE


@dataclass(frozen=True)
class GrpoRun:
    """A way to run GRPO with vLLM. `weights` is named, so that no failure is hidden by a fallback."""

    title: str
    weights: str
    settings: tuple[str, ...] = ()
    gpus: int = 1
    """GPUs that it needs; 0 if it also runs on a CPU."""
    processes: int = 1


RECIPE = Path(__file__).parents[1] / "recipes" / "gpu-grpo-gsm8k.yaml"
ALL_WEIGHTS = "lora=null"
CONTINUOUS = ("rollout.asynchronous=true", "rollout.max_staleness=2", "method.importance_cap=2")
RUNS = {
    "grpo-ipc": GrpoRun("GRPO, all weights by IPC", "ipc", (ALL_WEIGHTS,)),
    "grpo-adapter": GrpoRun("GRPO, adapter only", "adapter", gpus=0),
    "grpo-continuous": GrpoRun("GRPO, adapter only, continuous", "adapter", CONTINUOUS, gpus=0),
    "grpo-sharded": GrpoRun("GRPO, sharded over two GPUs", "ipc", (ALL_WEIGHTS, "shard=full"), gpus=2, processes=2),
    "grpo-nccl": GrpoRun(
        "GRPO, continuous, by NCCL",
        "nccl",
        (ALL_WEIGHTS, "cluster.trainers=1", "cluster.samplers=1", *CONTINUOUS),
        gpus=2,
    ),
}


def count_even_tokens(completion_ids: list[list[int]], **columns: Any) -> list[float]:
    """Reward the share of even token ids. The text of a random model is empty, but its ids are not."""
    return [statistics.fmean(token % 2 == 0 for token in ids) for ids in completion_ids]


class MemoryLogger:
    """A callback that logs the device's used memory with each step."""

    def after_step(self, run: Moment) -> None:
        run.metrics["used_gb"] = get_used_gb(next(run.model.parameters()).device)


def build_command(run: GrpoRun, folder: Path, place: Place, vllm: str) -> list[str]:
    """Return the recipe's command for the model and prompts in `folder`."""
    command = [sys.executable, "-m", "preftune", "train", str(RECIPE)]
    if run.processes > 1:
        command[1:1] = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={run.processes}"]
    settings = {
        "model": folder / "model",
        "data": folder / "prompts.jsonl",
        "output": folder / "run",
        "judge": f"{__file__}:count_even_tokens",
        "callbacks": f"{__file__}:MemoryLogger",
        "max_steps": UPDATES,
        "prompts_per_step": 4,
        "eval_fraction": 0,
        "save_every": "null",
        "show_responses": 0,
        "rollout.max_new_tokens": 4 if place.tiny else 128,
        "rollout.engine": "vllm",
        "rollout.vllm.python": vllm,
        "rollout.vllm.weights": run.weights,
    }
    return [*command, *(f"{key}={value}" for key, value in settings.items()), *run.settings]


def run_grpo(run: GrpoRun, name: str, place: Place, vllm: str) -> dict[str, Any]:
    """Train for 30 steps, and check that vLLM samples from the policy and that the memory in use does not grow."""
    if not vllm:
        return {"skipped": "needs --vllm"}
    if torch.cuda.device_count() < run.gpus:
        return {"skipped": f"needs {run.gpus} NVIDIA or AMD GPU(s)"}
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch)
        save_random_model(name, place, folder / "model")
        get_used_gb(place.device)  # frees what building the model took
        prompts = [{"messages": [{"role": "user", "content": f"Say {number}!"}]} for number in range(4 * UPDATES)]
        (folder / "prompts.jsonl").write_text("".join(json.dumps(prompt) + "\n" for prompt in prompts))
        done = subprocess.run(build_command(run, folder, place, vllm), capture_output=True, text=True)
        if done.returncode:
            return {"failed": " ".join((done.stdout + done.stderr).split())[-300:]}
        rows = [row for row in read_metrics(folder / "run" / "metrics.jsonl") if row["kind"] == "train"]
    seconds = statistics.median(row["seconds"] for row in rows[1:])
    growth = rows[-1]["used_gb"] - rows[4]["used_gb"]
    gap = max(row["sampler_gap"] for row in rows)
    is_stale = "rollout.asynchronous=true" in run.settings
    agrees = is_stale or gap < LOGP_TOLERANCE[place.compute]
    return {
        "summary": f"{seconds:.1f} s per step; log-probs differ by {gap:.1g}; memory grew by {growth:.2f} GB",
        "right": len(rows) == UPDATES and agrees and growth < MAX_GROWTH_GB,
        "peak_gb": max(row["used_gb"] for row in rows),
    }
