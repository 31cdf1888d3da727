"""`preftune plan`: a run's memory and time on this or a described machine, and the closest settings that fit."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from rich.console import Console
from rich.table import Table
from transformers import AutoModelForCausalLM, LlamaConfig

from preftune.config.run import LoraConfig, RunConfig
from preftune.data.held_out import read_splits
from preftune.data.packing.batch import collate, microbatches
from preftune.data.packing.order import steps_per_epoch
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.errors import UserError
from preftune.language import plural, t
from preftune.methods import find
from preftune.models import load
from preftune.models.attention import NAME
from preftune.models.cpu.layers import save_memory
from preftune.models.layout import probe_trees, require_divisible
from preftune.models.lora import Adapter
from preftune.models.policy import LanguageModel
from preftune.models.vision import reads_images
from preftune.runs.begun import MAY_CHANGE, ResumeState
from preftune.runs.device import compute_dtype, find_device, memory
from preftune.runs.distributed import require_groups
from preftune.runs.progress import clock
from preftune.training.memory import RESERVED, MemoryEstimate, Records, copy_fits, estimate, typical
from preftune.training.setup import tokenise, training_tokenizer

GIB = 2**30
TINY = LlamaConfig(vocab_size=256, hidden_size=64, intermediate_size=128, num_hidden_layers=1, num_attention_heads=2)
REACHED = {"cpu": 0.5, "cuda": 0.4}
"""Share of the throughput of a large matmul that a training step reaches (model FLOPs utilization)."""


@dataclass(frozen=True)
class Machine:
    """Hardware for a run: `processes` that each have `memory` bytes and compute `operations` FLOPs per second."""

    name: str
    device: str
    memory: float
    operations: float
    compute: torch.dtype
    processes: int = 1
    program: float = 0.0
    """Bytes of that memory that Python and its packages use."""


def program_memory(device: torch.device, compute: torch.dtype, lora: LoraConfig | None = None) -> float:
    """Return the bytes that Python and its packages use on the model's device, which is 0 for a GPU.

    They are measured after a step of a tiny model, since PyTorch and numba load some libraries on first use.
    """
    if device.type != "cpu":
        return 0.0
    tiny = AutoModelForCausalLM.from_config(TINY, attn_implementation=NAME, dtype=torch.float32)
    model = LanguageModel(tiny, compute=compute)
    save_memory(model.hf)
    if lora is not None:  # peft loads bitsandbytes
        Adapter(model.hf, rank=1, alpha=1, dropout=0.0, targets="all-linear")
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], fused=True)
    model(collate(probe_trees(TINY.vocab_size))).sum().backward()
    optimizer.step()
    pages = Path("/proc/self/statm")
    if not pages.exists():
        return 0.0
    return float(pages.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def this_machine(config: RunConfig, *, speed: bool = True, program: bool = True) -> Machine:
    """Describe the device that the run would use, optionally measuring its `speed` and the `program`'s memory."""
    device = find_device(config.device)
    compute = compute_dtype(config.precision, device)
    taken = 0.0
    if program:
        taken = program_memory(device, compute, config.lora)
    if device.type == "cpu":
        name = t("this CPU")
        utilization = REACHED["cpu"]
        reserved = 0
    else:
        name = t("the GPU of this machine ({type})", device.type)
        utilization = REACHED["cuda"]
        reserved = RESERVED
    operations = 0.0
    if speed:
        operations = utilization * _products_speed(device, compute)
    usable = memory(device)[1] - reserved
    return Machine(name, device.type, usable, operations, compute, int(os.environ.get("WORLD_SIZE", "1")), taken)


def _products_speed(device: torch.device, compute: torch.dtype) -> float:
    """Measure the FLOPs per second of a matmul, as the best of a few."""
    factor = torch.randn(2048, 2048, device=device, dtype=compute)
    seconds = []
    for _ in range(4):
        start = time.perf_counter()
        (factor @ factor)[0, 0].item()
        seconds.append(time.perf_counter() - start)
    return 2 * 2048**3 / min(seconds)


def described(gpus: int, gpu_memory: float, gpu_tflops: float | None) -> Machine:
    """Describe GPUs with `gpu_memory` GB. The bf16 `gpu_tflops` default to an RTX 4090's, or from 40 GB an A100's."""
    tflops = gpu_tflops or (312 if gpu_memory >= 40 else 165)
    name = plural(
        "{n} GPU with {memory:g} GB, {speed:g} TFLOPS",
        "{n} GPUs with {memory:g} GB, {speed:g} TFLOPS",
        gpus,
        gpu_memory,
        tflops,
    )
    return Machine(name, "cuda", gpu_memory * GIB - RESERVED, REACHED["cuda"] * tflops * 1e12, torch.bfloat16, gpus)


def records_of(name: str, config: RunConfig) -> tuple[Records, list[TokenizedRecord] | None]:
    """Return the worst-case micro-batches and all records of an offline run; for other runs, typical ones and None."""
    if find(name).loss is None:
        return typical(config), None
    tokenized = _tokenised(name, config)
    longest = sorted(tokenized, key=lambda record: -record.tokens)[: config.prompts_per_step]
    return lambda tokens: [longest[i] for i in microbatches(longest, tokens)[0]], tokenized


def expected(config: RunConfig, machine: Machine, records: Records) -> MemoryEstimate:
    """Estimate the memory of one process of the machine, taking FSDP sharding into account."""
    on_cpu = machine.device == "cpu"
    whole = estimate(
        config, records(config.tokens_per_microbatch), machine.compute, on_cpu=on_cpu, program=machine.program
    )
    unsharded = {part: size for part, size in whole.parts.items() if part in ("KV cache", "activations", "program")}
    shared = {part: size / machine.processes for part, size in whole.parts.items() if part not in unsharded}
    model_bytes = whole.total - sum(unsharded.values())
    too_large = model_bytes > machine.memory / 2 and not copy_fits(config, whole, machine.memory)
    if machine.processes == 1 or config.shard == "none" or (config.shard == "auto" and not too_large):
        return whole
    if not config.sync_each_microbatch:
        shared["gradients"] += whole.parts["gradients"]
    return MemoryEstimate({**shared, "gathered layers": whole.gathered, **unsharded}, whole.operations)


def nearest(
    config: RunConfig, machine: Machine, records: Records, limit: float
) -> tuple[dict[str, str], MemoryEstimate] | None:
    """Find the settings that bring a run within `limit` bytes, and the resulting estimate. Return None if none do.

    Changes that do not affect the result are tried first.
    """
    for change in _changes(config, machine):
        changed = config.model_copy(update=change)
        tokens = config.max_length
        best = expected(changed.model_copy(update={"tokens_per_microbatch": tokens}), machine, records)
        if best.total > limit:
            continue
        while tokens < config.tokens_per_microbatch:
            more = min(2 * tokens, config.tokens_per_microbatch)
            larger = expected(changed.model_copy(update={"tokens_per_microbatch": more}), machine, records)
            if larger.total > limit:
                break
            tokens = more
            best = larger
        return _format_overrides(config, change, tokens), best
    return None


def _format_overrides(config: RunConfig, change: Mapping[str, Any], microbatch_tokens: int) -> dict[str, str]:
    """Return a config change and a micro-batch size as command-line overrides."""
    overrides = {}
    for key, value in change.items():
        if key != "lora":
            overrides[key] = "true" if value is True else str(value)
    lora = change.get("lora")
    if lora is not None and config.lora is None:
        overrides["lora.rank"] = str(lora.rank)
    if lora is not None and lora.base == "nf4":
        overrides["lora.base"] = "nf4"
    if microbatch_tokens < config.tokens_per_microbatch:
        overrides["tokens_per_microbatch"] = str(microbatch_tokens)
    return overrides


def _changes(config: RunConfig, machine: Machine) -> Iterator[dict[str, Any]]:
    """Yield growing sets of memory-saving config changes, mildest first."""
    method = find(config.use or "")
    change: dict[str, Any] = {}
    yield dict(change)
    if not config.gradient_checkpointing:
        change["gradient_checkpointing"] = True
        yield dict(change)
    cached = config.cache_reference or config.reference_sync is not None or config.lora is not None
    if not cached and method.loss is not None and method.loss.survey is None and method.reference(config.method):
        change["cache_reference"] = True
        yield dict(change)
    for processes in (2, 4, 8):
        if processes > config.sequence_parallel and machine.processes % processes == 0:
            with suppress(UserError):
                require_divisible(load.locate(config.model), processes)
                yield {**change, "sequence_parallel": processes}
    if machine.processes == 1 and config.optimizer == "adamw" and config.offload == "none":
        if machine.device not in ("cpu", "mps"):
            yield {**change, "offload": "optimizer"}
        yield {**change, "optimizer": "adamw_8bit"}
    checkpointing = {key: value for key, value in change.items() if key == "gradient_checkpointing"}
    lora = config.lora or LoraConfig.model_validate({})
    if config.lora is None:
        yield {**checkpointing, "lora": lora}
    if config.lora is None or config.lora.base == "auto":
        yield {**checkpointing, "lora": lora.model_copy(update={"base": "nf4"})}


def after_out_of_memory(config: RunConfig) -> str:
    """Return a sentence of advice for a run that ran out of memory (OOM) with this config."""
    try:
        machine = this_machine(config, speed=False, program=False)
        records = typical(config)
        present = expected(config, machine, records).total  # this was too much, whatever the machine reports
        better = nearest(config, machine, records, min(machine.memory, 0.9 * present))
    except Exception:  # an architecture that cannot be planned: the advice is not worth a second error
        return config.less_memory
    if better is None:
        return "No setting makes this model small enough for this machine: take a smaller model, or lower max_length."
    overrides = " ".join(f"{key}={value}" for key, value in better[0].items())
    if set(better[0]) <= MAY_CHANGE:
        return t("Run the same command again with {settings}.", overrides)
    return t("Start a new run with {settings}.", overrides)


@dataclass(frozen=True)
class Forecast:
    """What a run will take on a machine. Sizes are in bytes."""

    machine: str
    parts: Mapping[str, float]
    """Peak memory by component."""
    needed: float
    available: float
    steps: int | None
    """None, like `seconds`, if the number of steps is not known in advance."""
    seconds: float | None
    """Time per step, without evaluations."""
    change: Mapping[str, str] | None
    """Settings with which it fits; empty if it fits as it is, None if nothing is enough."""
    needed_then: float
    """Memory with these settings."""
    uncounted: str = ""
    """What may need more than this."""

    @property
    def fits(self) -> bool:
        """Whether the machine has enough memory."""
        return self.needed <= self.available


def forecast(name: str, config: RunConfig, machine: Machine | None = None) -> Forecast:
    """Estimate the memory and time of a run on `machine`, by default on this one."""
    try_it = "Try `preftune train` with max_steps=1."
    if config.draws:
        raise UserError("the memory of image models cannot be planned", fix=try_it)
    records, tokenized = records_of(name, config)
    machine = machine or this_machine(config)  # measured now, since the loaded records count as program memory
    fix = t("Describe the machine, for instance gpus={n} gpu_memory=80.", config.sequence_parallel)
    require_groups(config.sequence_parallel, machine.processes, fix)
    present = expected(config, machine, records)
    steps = seconds = None
    if tokenized is not None:
        steps, seconds = duration(config, machine, present, tokenized)
    change: Mapping[str, str] | None
    if present.total <= machine.memory:
        change = {}
        smaller = present
    else:
        change, smaller = nearest(config, machine, records, machine.memory) or (None, present)
    uncounted = ""
    if tokenized is None and reads_images(load.read_config(load.locate(config.model))):
        uncounted = t("images in prompts")
    return Forecast(
        machine.name, present.parts, present.total, machine.memory, steps, seconds, change, smaller.total, uncounted
    )


def duration(
    config: RunConfig, machine: Machine, size: MemoryEstimate, tokenized: Sequence[TokenizedRecord]
) -> tuple[int, float]:
    """Estimate the number of steps of a run on these records, and the seconds per step."""
    steps = steps_per_epoch(len(tokenized), config.prompts_per_step) * config.epochs
    tokens = sum(record.tokens for record in tokenized) / len(tokenized) * config.prompts_per_step
    seconds = tokens * size.operations / machine.operations / machine.processes
    if config.frozen:  # the frozen model reads each record only once
        seconds /= config.epochs
    return min(steps, config.max_steps or steps), seconds


def plan(name: str, config: RunConfig, machine: Machine | None, console: Console) -> bool:
    """Run `preftune plan`: print the memory by component and the time, and return whether the run fits."""
    run = forecast(name, config, machine)
    console.print(
        t("{name} of {model} on {machine}", name, config.model, run.machine),
        soft_wrap=True,
        markup=False,
        highlight=False,
    )
    table = Table("peak memory", "GB")
    for part, size in run.parts.items():
        table.add_row(t(part), f"{size / GIB:.1f}")
    table.add_row(t("all"), t("{needed:.1f} of {available:.1f}", run.needed / GIB, run.available / GIB), style="bold")
    console.print(table)
    if run.uncounted:
        console.print(t("Not counted: {what}.", run.uncounted), style="yellow")
    if run.steps is not None and run.seconds is not None:
        per_step = f"{max(0.01, run.seconds):.2g} s" if run.seconds < 99 else clock(run.seconds)
        total = clock(max(1.0, run.steps * run.seconds))
        line = t("About {each} a step, {whole} for {steps} steps, without evaluations.", per_step, total, run.steps)
        console.print(line, highlight=False)
    if run.fits:
        console.print("[green]It fits.[/green]")
    elif run.change is None:
        console.print("[red]It does not fit[/red], whatever is changed. Take a smaller model, or lower max_length.")
    else:
        overrides = " ".join(f"{key}={value}" for key, value in run.change.items())
        console.print("[red]It does not fit.[/red] This does:", highlight=False)
        console.print(f"  {overrides}  ({run.needed_then / GIB:.1f} GB)", soft_wrap=True, highlight=False)
    return run.fits


def _tokenised(name: str, config: RunConfig) -> list[TokenizedRecord]:
    loss = find(name).loss
    assert loss is not None
    resume = ResumeState.read(config)
    tokenizer = training_tokenizer(load.locate(config.model), config, resume)
    train = read_splits(config, images=True, resume=resume).train
    return tokenise(train, tokenizer, loss, config.method, config.max_length, on_error=config.data.on_error).tokenized


def machine_of(words: Mapping[str, str]) -> Machine | None:
    """Parse a machine from arguments such as `gpus=8 gpu_memory=80 gpu_tflops=312`. Return None if there are none."""
    if not words:
        return None
    try:
        numbers = {key: float(value) for key, value in words.items()}
    except ValueError:
        raise UserError(
            "gpus, gpu_memory (in GB) and gpu_tflops must be numbers", fix="For instance gpus=8 gpu_memory=80."
        ) from None
    if "gpu_memory" not in numbers:
        raise UserError("the memory of the GPUs is missing", fix="Add it in GB, for instance gpu_memory=80.")
    return described(int(numbers.get("gpus", 1)), numbers["gpu_memory"], numbers.get("gpu_tflops"))
