"""GPU benchmark: numerical correctness, training and sampling speed, and memory compared with `preftune plan`.

python -m benchmarks.gpu [--quick] [--write] [--json FILE] [--tiny] [--vllm PYTHON]

Prints a Markdown report to paste into an issue. It downloads nothing: the models have random weights. `--vllm` adds
GRPO runs with 30 weight updates each, some of them on two GPUs if there are two. `--quick` runs a few small parts, for
the GPU of a Mac or a laptop.

`--write` puts the table into docs/reference/gpus.md. `--tiny` is a smoke test. Each part runs in a separate process.
A part that fails reports why, and the others continue.
"""

from __future__ import annotations

import argparse
import functools
import json
import platform
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
import torch
import transformers

from benchmarks import gpu_checks, gpu_grpo
from benchmarks.gpu_models import PAIRS, Place, architecture, learner_of, pairs, random_model
from benchmarks.hardware_page import PAGE
from preftune.cli.common.arguments import resolve_arguments
from preftune.data.packing.batch import PackedLayout
from preftune.models.attention import PackedPlan, attention
from preftune.sampling.engine import LocalEngine
from preftune.sampling.sampling import SamplingParams
from preftune.sampling.vllm.transfer import get_nccl_version
from preftune.training.memory import estimate_memory
from preftune.utils.device import CPU, compute_dtype, find_device
from preftune.utils.progress import peak_memory
from tests import tiny

SMALL, LARGE = "Qwen/Qwen2.5-0.5B-Instruct", "meta-llama/Llama-3.1-8B-Instruct"
MEDIUM = "Qwen/Qwen2.5-1.5B-Instruct"
PARTS = [
    ("attention", ""),
    ("shared", ""),
    ("probes", MEDIUM),
    ("logprobs", MEDIUM),
    ("offload", MEDIUM),
    ("frozen", MEDIUM),
    ("train", SMALL),
    ("train-lora", SMALL),
    ("train-lora", LARGE),
    ("sample", SMALL),
    ("sample", LARGE),
    *((name, SMALL) for name in gpu_grpo.RUNS),
]
LAPTOP = "HuggingFaceTB/SmolLM2-135M-Instruct"
QUICK = [("attention", ""), ("numbers", ""), ("run", ""), ("train", LAPTOP), ("sample", LAPTOP)]
LIMIT = 1200
"""Seconds that a part may take."""


# --- the parts --------------------------------------------------------------------------------------------------------


def check_attention(place: Place) -> dict[str, Any]:
    """Return the largest relative difference, forward and backward, between attention here and in fp32 on the CPU."""
    layout = PackedLayout(((300, (130, 77, 201)), (90, (33, 260))), 40)
    tokens = layout.shared + sum(layout.own)
    gaps = {}
    for name, heads, groups, width, window, cap in (("Llama", 32, 8, 128, None, None), ("Gemma", 8, 4, 256, 256, 50.0)):
        torch.manual_seed(0)
        whole = [torch.randn(n, tokens, width) for n in (heads, groups, groups)]
        ours = [x.to(place.device, place.compute).requires_grad_() for x in whole]
        truth = [x.detach().cpu().float().requires_grad_() for x in ours]
        made = PackedPlan(layout).attend(*ours, window=window, scaling=width**-0.5, softcap=cap, sinks=None)
        expected = attention(*truth, layout, window, width**-0.5, cap, None)
        made.backward(torch.ones_like(made))
        expected.backward(torch.ones_like(expected))
        found = [(made, expected), *((a.grad, b.grad) for a, b in zip(ours, truth, strict=True))]
        gaps[name] = max(
            float((a.detach().cpu().float() - b.detach()).abs().max() / b.detach().abs().max()) for a, b in found
        )
    worst = max(gaps.values())
    return {"gap": worst, "right": worst < (1e-3 if place.compute == torch.float32 else 2e-2)}


def planned(name: str, place: Place, *, lora: bool) -> float:
    """Return the bytes that `preftune plan` predicts for a step of `learner_of`."""
    with tempfile.TemporaryDirectory() as folder:
        architecture(name, place.tiny).save_pretrained(folder)
        settings = ["lora.rank=16"] if lora else []
        _, config = resolve_arguments(["dpo", f"model={folder}", "data=none", "output=none", *settings])
        return estimate_memory(config, pairs(PAIRS, place), place.compute, on_cpu=place.device.type == "cpu").total


def train(name: str, place: Place, *, lora: bool) -> dict[str, Any]:
    """Run DPO steps of four micro-batches. Report the first loss, pairs per second, and actual and predicted memory."""
    records = pairs(4 * PAIRS, place)
    expected = planned(name, place, lora=lora)
    if expected > place.memory:
        return {"predicted_gb": expected / 1e9, "skipped": "more memory than this GPU has"}
    learner = learner_of(name, place, lora=lora)
    first = learner.step(records, 0)
    timed_steps = range(1, 3 if place.tiny else 8)
    times = [place.seconds(lambda i=i: learner.step(pairs(4 * PAIRS, place, i), i)) for i in timed_steps]  # type: ignore[misc]
    peak = None if place.device.type == "cpu" else peak_memory() / 1e9
    return {
        "pairs_per_s": 4 * PAIRS / float(np.median(times[1:])),
        "peak_gb": peak,
        "predicted_gb": expected / 1e9,
        "right": abs(first.loss - float(np.log(2))) < 1e-3,  # at the first step policy and reference are the same
    }


def same_numbers(place: Place) -> dict[str, Any]:
    """Compare this device with the CPU on a tiny model: three fp32 DPO steps, then 32 sampled responses."""
    steps, texts = [], []
    for device in (CPU, place.device):
        where = Place(device, torch.float32, tiny=True)
        learner = learner_of(SMALL, where, lora=False)
        done = [learner.step(pairs(PAIRS, where, i), i) for i in range(3)]
        steps.append(np.array([(step.loss, step.grad_norm) for step in done]))
        prompts = [record.prompt.tolist() for record in pairs(4, where)]
        samples = LocalEngine(learner.model, frozenset()).generate(prompts, 8, SamplingParams(16))
        texts.append({(one.prompt, one.number, one.ids) for one in samples})
    gap, same = float(np.abs(steps[1] / steps[0] - 1).max()), len(texts[0] & texts[1]) / len(texts[0])
    return {"gap": gap, "same_responses": same, "right": gap < 1e-3 and same > 0.9}


def whole_run(place: Place) -> dict[str, Any]:
    """Run `preftune train` with a tiny model, stop it after two steps and resume it."""
    with tempfile.TemporaryDirectory() as folder:
        words = [
            "dpo",
            f"model={tiny.save(Path(folder) / 'model')}",
            "data=sample:support",
            f"output={folder}/run",
            "data.limit=40",
        ]
        words += ["show_responses=0", f"device={place.device.type}", "prompts_per_step=8"]
        for steps in (2, 4):
            command = [sys.executable, "-m", "preftune", "train", *words, f"max_steps={steps}"]
            done = subprocess.run(command, capture_output=True, text=True)
            if done.returncode:
                raise SystemExit(done.stderr.strip().splitlines()[-1])
        rows = [json.loads(line) for line in (Path(folder) / "run" / "metrics.jsonl").read_text().splitlines()]
    losses = [row["loss"] for row in rows if row["kind"] == "train"]
    return {"losses": losses, "right": len(losses) == 4 and abs(losses[0] - float(np.log(2))) < 1e-3}


def sample(name: str, place: Place) -> dict[str, Any]:
    """Measure the built-in engine's tokens per second, with 64 and 256 concurrent responses."""
    model, sampling = random_model(name, place, frozen=True), SamplingParams(8 if place.tiny else 128)
    if place.memory < 2 * sum(p.nbytes for p in model.parameters()):
        return {"skipped": "too little memory beside the model"}

    def tokens(prompts: int) -> int:
        ids = [record.prompt.tolist() for record in pairs(prompts, place)]
        return sum(
            len(one.ids) for one in LocalEngine(model, frozenset(), cache_bytes=4 * 10**9).generate(ids, 8, sampling)
        )

    tokens(1)  # the first call compiles
    speeds = {}
    for prompts in (1,) if place.tiny else (8, 32):
        made: list[int] = []
        seconds = place.seconds(functools.partial(lambda count, made: made.append(tokens(count)), prompts, made))
        speeds[f"tokens_per_s_at_{8 * prompts}"] = made[0] / seconds
    return speeds


def run_part(part: str, name: str, place: Place, vllm: str = "") -> dict[str, Any]:
    """Run one part and return its metrics."""
    checks = {"attention": check_attention, "numbers": same_numbers, "run": whole_run, "shared": gpu_checks.check_ipc}
    if part in checks:
        return checks[part](place)
    if part in gpu_checks.MODEL_CHECKS:
        return gpu_checks.MODEL_CHECKS[part](name, place)
    if part in gpu_grpo.RUNS:
        return gpu_grpo.run_grpo(gpu_grpo.RUNS[part], name, place, vllm)
    if part == "sample":
        return sample(name, place)
    return train(name, place, lora=part == "train-lora")


# --- all parts --------------------------------------------------------------------------------------------------------


def in_its_own_process(part: str, name: str, tiny: bool, vllm: str = "") -> dict[str, Any]:
    """Run a part in a subprocess, and return its metrics or the reason that it failed."""
    command = [sys.executable, "-m", "benchmarks.gpu", "--part", part, "--model", name, *(["--tiny"] if tiny else [])]
    command += ["--vllm", vllm]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT)
    except subprocess.TimeoutExpired:
        return {"failed": f"took more than {LIMIT} s"}
    lines = (done.stdout if done.returncode == 0 else done.stderr).strip().splitlines()
    figures: dict[str, Any] = (
        json.loads(lines[-1]) if done.returncode == 0 else {"failed": (lines or ["no reason"])[-1][:200]}
    )
    return figures


def table(machine: str, rows: list[dict[str, Any]]) -> str:
    """Return the rows of docs/reference/gpus.md."""
    lines = [
        f"Measured on {machine}.",
        "",
        "| what | result | memory, GB | predicted, GB |",
        "| --- | --- | --- | --- |",
    ]
    words = {
        "attention": "attention",
        "numbers": "steps and samples beside the CPU",
        "run": "a run that is stopped and continued",
        "shared": "30 weight updates through CUDA IPC",
        "probes": "attention probe and weight check",
        "logprobs": "fused log-probabilities",
        "offload": "activation offloading",
        "frozen": "loading a bf16 judge",
    }
    words |= {name: run.title for name, run in gpu_grpo.RUNS.items()}
    words |= {"train": "DPO, all weights", "train-lora": "DPO, LoRA", "sample": "sampling"}
    for row in rows:
        what = ", ".join(filter(None, (words[row["part"]], row["model"].partition("/")[2])))
        speed = [f"{row['pairs_per_s']:.1f} pairs/s"] if "pairs_per_s" in row else []
        speed += [
            f"{value:,.0f} tokens/s, {key.rpartition('_')[2]} at once"
            for key, value in row.items()
            if key.startswith("tokens_per_s")
        ]
        if "summary" in row:
            speed.append(row["summary"])
        right = []
        if "right" in row:
            right.append("right numbers" if row["right"] else "**wrong numbers**")
        result = "; ".join([*speed, *right]) or row.get("skipped") or f"failed: {row['failed']}".replace("|", "/")
        sizes = [f"{row[key]:.1f}" if row.get(key) else "" for key in ("peak_gb", "predicted_gb")]
        lines.append(f"| {what} | {result} | {sizes[0]} | {sizes[1]} |")
    return "\n".join(lines) + "\n"


def main() -> None:
    """Run all parts, or with `--part` one."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="five minutes, with small models")
    parser.add_argument("--write", action="store_true", help="put the table into docs/reference/gpus.md")
    parser.add_argument("--json", type=Path, help="write all figures to this file")
    parser.add_argument("--tiny", action="store_true", help="tiny models, to try the program")
    parser.add_argument("--vllm", default="", metavar="PYTHON", help="a Python that has vLLM, for the GRPO runs")
    parser.add_argument("--part", choices=sorted({part for part, _ in PARTS + QUICK}), help=argparse.SUPPRESS)
    parser.add_argument("--model", default="", help=argparse.SUPPRESS)
    options = parser.parse_args()
    device = find_device()
    if options.part:
        place = Place(device, compute_dtype("auto", device), options.tiny)
        print(json.dumps(run_part(options.part, options.model, place, options.vllm)))
        return
    if device.type == "cpu" and not options.tiny:
        raise SystemExit("There is no GPU here. Try the program with --tiny.")
    name = torch.cuda.get_device_name(device) if device.type == "cuda" else f"{platform.machine()} ({device.type})"
    versions = f"PyTorch {torch.__version__}, transformers {transformers.__version__}"
    if device.type == "cuda":
        versions += f", NCCL {get_nccl_version()}"
    machine = f"{max(1, torch.cuda.device_count())} x {name} with {versions}"
    parts = QUICK if options.quick else PARTS
    rows = []
    for number, (part, model) in enumerate(parts, start=1):
        print(f"{number} of {len(parts)}: {part} {model}", flush=True)
        rows.append({"part": part, "model": model, **in_its_own_process(part, model, options.tiny, options.vllm)})
        print(f"  {json.dumps(rows[-1])}", flush=True)
    print("\n" + table(machine, rows))
    if options.json:
        options.json.write_text(json.dumps({"machine": machine, "rows": rows}, indent=2) + "\n")
    if options.write:
        between = re.compile(r"(<!-- gpu -->\n).*?(<!-- /gpu -->)", re.DOTALL)
        page = PAGE.read_text(encoding="utf-8")
        PAGE.write_text(between.sub(lambda match: match[1] + table(machine, rows) + match[2], page), encoding="utf-8")


if __name__ == "__main__":
    main()
