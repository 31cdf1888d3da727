"""Peak memory of `preftune train` versus the prediction of `preftune plan`, one process per setting, on CPU or GPU.

python -m benchmarks.memory [--only PATTERN] [--json FILE]

Each run is one step of SmolLM2-135M, or of a faster model with the same shapes but 8 of its 30 layers. With `--json`,
an interrupted benchmark resumes: settings already in the file are not measured again.
"""

from __future__ import annotations

import argparse
import ctypes
import json
import multiprocessing
import os
import re
import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from rich.console import Console
from transformers import AutoModelForCausalLM

import preftune.training.offline
import preftune.training.online.prepare  # noqa: F401
from preftune.cli.common.arguments import resolve_arguments
from preftune.cli.common.preload import (
    ALLOCATOR_VARIABLE,
    build_preload_environment,
    find_allocator_library,
    has_visible_gpu,
)
from preftune.models.load import load_tokenizer, locate_model, read_config
from preftune.training.memory import truncate_layers
from preftune.training.plan import estimate_process_memory, load_planning_records, measure_local_machine
from preftune.training.prepared import train_run
from preftune.utils.device import compute_dtype, find_device

SMALL, WHOLE, LORA, SAVING = "model=small", "model=smollm2", "lora.rank=16", "gradient_checkpointing=true"
ONLINE = (
    "data=sample:word_problems",
    "judge=final_answer",
    "rollout.n=2",
    "rollout.max_new_tokens=8",
    "prompts_per_step=2",
)
SETTINGS: dict[str, tuple[str, str, int, *tuple[str, ...]]] = {
    "SmolLM2-135M, SFT, all weights": ("sft", WHOLE, 256),
    "SmolLM2-135M, SFT, 8-bit AdamW": ("sft", WHOLE, 256, "optimizer=adamw_8bit"),
    "SmolLM2-135M, SFT, LoRA": ("sft", WHOLE, 256, LORA),
    "SmolLM2-135M, SFT, QLoRA": ("sft", WHOLE, 256, LORA, "lora.base=nf4"),
    "SFT, all weights": ("sft", SMALL, 256),
    "SFT, all weights, 1,024 tokens": ("sft", SMALL, 1024),
    "SFT, all weights, 1,024 tokens, recomputing": ("sft", SMALL, 1024, SAVING),
    "SFT, all weights, bf16": ("sft", SMALL, 256, "precision=bf16"),
    "SFT, 8-bit AdamW": ("sft", SMALL, 256, "optimizer=adamw_8bit"),
    "DPO, all weights": ("dpo", SMALL, 512),
    "DPO, all weights, cached reference": ("dpo", SMALL, 512, "cache_reference=true"),
    "DPO, LoRA, recomputing": ("dpo", SMALL, 512, LORA, SAVING),
    "DPO, QLoRA": ("dpo", SMALL, 512, LORA, "lora.base=nf4"),
    "reward model, all weights": ("reward", SMALL, 512),
    "reward model, LoRA": ("reward", SMALL, 512, LORA),
    "GRPO, LoRA": ("grpo", SMALL, 512, LORA, *ONLINE),
    "GRPO, all weights": ("grpo", SMALL, 512, *ONLINE),
}
"""Name -> method, model, tokens in a micro-batch, and other settings."""
LENGTH = 256


def prepare(folder: Path) -> None:
    """Write the small model and pairs of responses of about 170 tokens each."""
    whole = locate_model("smollm2").plain
    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(truncate_layers(read_config(whole), 8), dtype=torch.float32).save_pretrained(
        folder / "small"
    )
    load_tokenizer(whole).tokenizer.save_pretrained(folder / "small")
    rng, words = np.random.default_rng(0), ["river", "stone", "light", "door", "paper", "city", "garden", "letter"]

    def say(count: int) -> str:
        return " ".join(rng.choice(words, count))

    rows = [{"prompt": say(80), "chosen": say(65), "rejected": say(65)} for _ in range(20)]
    (folder / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def words_of(name: str, folder: Path) -> list[str]:
    """Return the command-line arguments for a setting: one step of two micro-batches."""
    method, model, tokens, *more = SETTINGS[name]
    records = tokens // (170 if method == "sft" else 240) * 2
    words = [
        method,
        model.replace("small", str(folder / "small")),
        f"tokens_per_microbatch={tokens}",
        f"max_length={LENGTH}",
    ]
    data = []
    if method != "grpo":
        data = [f"data={folder / 'pairs.jsonl'}", f"prompts_per_step={records}", "show_responses=0"]
    return [*words, *data, f"output={folder / 'runs' / name.replace(',', '').replace(' ', '-')}", "max_steps=1", *more]


def measure(words: list[str]) -> float:
    """Return a run's peak memory in bytes. The run is a fork of this process, so packages are already imported."""
    pages = resident_pages()

    def run() -> None:
        for page in pages:
            ctypes.string_at(page, 1)
        name, config = resolve_arguments(words)
        train_run(name, config, Console(file=sys.stderr, quiet=True))

    in_fork(run)
    log = next(Path(word.partition("=")[2]) for word in words if word.startswith("output=")) / "metrics.jsonl"
    return float(max(json.loads(line)["peak_memory"] for line in log.read_text().splitlines()))


def in_fork(function: Callable[[], None]) -> None:
    """Call the function in a fork, leaving this process's memory unchanged."""
    process = multiprocessing.get_context("fork").Process(target=function)
    process.start()
    process.join()
    if process.exitcode:
        raise SystemExit("a run failed: see above")


def resident_pages() -> list[int]:
    """Return the addresses of this process's resident file-backed pages.

    They count towards a fork's memory only once it reads them.
    """
    size, found = os.sysconf("SC_PAGE_SIZE"), []
    with open("/proc/self/pagemap", "rb") as table:
        for line in Path("/proc/self/maps").read_text().splitlines():
            span, rights, _, _, inode, *_ = line.split()
            start, end = (int(part, 16) // size for part in span.split("-"))
            if inode != "0" and rights[0] == "r":
                table.seek(8 * start)
                entries = np.frombuffer(table.read(8 * (end - start)), dtype=np.uint64)
                found += ((np.flatnonzero(entries >> np.uint64(63)) + start) * size).tolist()
    return found


def main() -> None:
    """Measure all settings one after the other, then plan them and print a table."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--only", default="", help="regular expression for names of settings")
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    if (
        ALLOCATOR_VARIABLE not in os.environ
        and not has_visible_gpu(os.environ)
        and (library := find_allocator_library())
    ):  # as `preftune train` does
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], build_preload_environment(os.environ, library))
    file = options.json or Path(os.devnull)
    known = json.loads(file.read_text()) if file.is_file() else []
    measured = {row["name"]: row["measured"] for row in known}

    def keep(rows: list[dict[str, object]]) -> int:
        return file.write_text(json.dumps(rows, indent=1))

    names = [name for name in SETTINGS if re.search(options.only, name)]
    with tempfile.TemporaryDirectory() as place:
        folder = Path(place)
        in_fork(lambda: prepare(folder))
        for name in names:
            if name not in measured:
                measured[name] = measure(words_of(name, folder))
                print(f"{name}: {measured[name] / 1e9:.2f} GB", file=sys.stderr, flush=True)
                keep([{"name": name, "measured": value} for name, value in measured.items()])
        print("| setting | measured, GB | planned, GB | difference |\n| --- | --- | --- | --- |")
        planned = {name: resolve_arguments(words_of(name, folder)) for name in names}
        machines, rows = {}, []
        for with_lora in (False, True):  # before any plan: this process grows
            matching = (config for _, config in planned.values() if (config.lora is not None) == with_lora)
            first_config = next(matching, None)
            if first_config:
                machines[with_lora] = measure_local_machine(first_config, speed=False)
        for name, (method, config) in planned.items():
            records, _ = load_planning_records(method, config)
            there = replace(machines[config.lora is not None], compute=compute_dtype(config.precision, find_device()))
            found = estimate_process_memory(config, there, records)
            rows.append({"name": name, "measured": measured[name], "planned": found.total, "parts": found.parts})
            gap = found.total / measured[name] - 1
            print(f"| {name} | {measured[name] / 1e9:.2f} | {found.total / 1e9:.2f} | {gap:+.0%} |", flush=True)
            keep(rows)


if __name__ == "__main__":
    main()
