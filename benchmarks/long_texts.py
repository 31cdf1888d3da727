"""Sequence parallelism: peak memory per process for a 32,000-token text split over 1, 2 and 4 processes.

python -m benchmarks.long_texts [--tokens 32000]

Memory is measured on a CPU and computed for GPUs. The measured step is SFT with two layers of random weights and an
attention window of 1,024 tokens: the memory is the same, and it takes minutes instead of an hour.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from pathlib import Path

import torch
from transformers import AutoConfig

from benchmarks.hardware_page import SHAPES, SIZES
from preftune.cli.common.arguments import resolve_arguments
from preftune.distributed.world import Processes
from preftune.methods import SFT
from preftune.models.open import open_policy
from preftune.training.learner import Learner
from preftune.training.memory import make_typical_records
from preftune.training.plan import GIB, describe_gpu_machine, estimate_process_memory
from tests import tiny
from tests.training import processes

TOGETHER = (1, 2, 4)
processes.NEVER = 3600.0
SMALL = {
    "hidden_size": 256,
    "intermediate_size": 768,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 64,
}
LARGE = "meta-llama/Llama-3.1-8B-Instruct"


def peak() -> int:
    """Return this process's peak memory in bytes since the last reset."""
    lines = Path("/proc/self/status").read_text().splitlines()
    return 1024 * int(next(line for line in lines if line.startswith("VmHWM")).split()[1])


def step(folder: str, tokens: int, together: int) -> None:
    """Run one SFT step in one of the processes. The first process writes the measurements."""
    torch.set_num_threads(1)
    assert SFT.loss is not None
    world = Processes.join("cpu", together)
    learner = Learner(SFT.loss, SFT.options(), open_policy(f"{folder}/model"), world, tokens)
    record = SFT.loss.select_responses(tiny.record(tokens // 2, (tokens - tokens // 2,)), learner.options)
    assert not isinstance(record, str)
    Path("/proc/self/clear_refs").write_text("5")
    before, start = peak(), time.perf_counter()
    learner.model.train()
    ((loss, _),) = learner.losses([record], 0, lambda: False)
    loss.backward()
    world.sum_gradients(learner.parameters.values())
    norm = float(
        torch.linalg.vector_norm(
            torch.stack([p.grad.norm() for p in learner.parameters.values() if p.grad is not None])
        )
    )
    found = world.gather(
        {"bytes": peak() - before, "seconds": time.perf_counter() - start, "loss": loss.item(), "norm": norm}
    )
    if world.first:
        Path(folder, f"{together}.json").write_text(json.dumps(found))
    world.leave()


def planned(folder: Path, tokens: int, together: int) -> float:
    """Return the GB that `preftune plan` predicts for LoRA on Llama-3.1-8B, replicated on each GPU."""
    shape = dict(SHAPES[LARGE])
    sizes = dict(zip(SIZES, shape.pop("sizes"), strict=True))
    AutoConfig.for_model(shape.pop("model_type"), **shape, **sizes).save_pretrained(folder / "large")
    words = [
        f"max_length={tokens}",
        f"tokens_per_microbatch={tokens}",
        "lora.rank=16",
        "gradient_checkpointing=true",
        "shard=none",
    ]
    _, config = resolve_arguments(
        ["sft", f"model={folder / 'large'}", "data=none", "output=none", *words, f"sequence_parallel={together}"]
    )
    return (
        estimate_process_memory(config, describe_gpu_machine(together, 80, None), make_typical_records(config)).total
        / GIB
    )


def main() -> None:
    """Measure, compute and print a table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--tokens", type=int, default=32000)
    tokens = parser.parse_args().tokens
    print("| processes | memory of each, GB | seconds | loss | gradient | 8B, LoRA, GB of each GPU |")
    print("| --- | --- | --- | --- | --- | --- |")
    with tempfile.TemporaryDirectory() as place:
        folder = Path(place)
        tiny.save(folder / "model", "mistral", sliding_window=1024, **SMALL, scale=1.0, max_position_embeddings=tokens)
        for together in TOGETHER:
            if any(processes.run_world(step, place, tokens, together, size=together)):
                raise SystemExit("a process failed: see above")
            found = json.loads((folder / f"{together}.json").read_text())
            most, seconds = (max(one[key] for one in found) for key in ("bytes", "seconds"))
            loss, norm = sum(one["loss"] for one in found), found[0]["norm"]
            large = planned(folder, tokens, together)
            print(
                f"| {together} | {most / 1e9:.2f} | {seconds:.0f} | {loss:.6f} | {norm:.6f} | {large:.0f} |", flush=True
            )


if __name__ == "__main__":
    main()
