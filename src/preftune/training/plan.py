"""What a run will take, on this machine or on a described one, and the nearest settings that fit: `preftune plan`."""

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
from preftune.runs.begun import MAY_CHANGE
from preftune.runs.device import compute_dtype, find_device, memory
from preftune.runs.distributed import require_groups
from preftune.runs.progress import clock
from preftune.training.memory import RESERVED, MemoryEstimate, Records, copy_fits, estimate, typical
from preftune.training.setup import tokenise, training_tokenizer

GIB = 2**30
TINY = LlamaConfig(vocab_size=256, hidden_size=64, intermediate_size=128, num_hidden_layers=1, num_attention_heads=2)
REACHED = {"cpu": 0.5, "cuda": 0.4}
"""Share of the speed of a large matrix product that a training step reaches."""


@dataclass(frozen=True)
class Machine:
    """Where a run would be: processes that each have so many bytes of `memory`, and do so many `operations` a second."""

    name: str
    device: str
    memory: float
    operations: float
    compute: torch.dtype
    processes: int = 1
    program: float = 0.0
    """Bytes that Python and its packages take of the memory."""


def program_memory(device: torch.device, compute: torch.dtype, lora: LoraConfig | None = None) -> float:
    """Bytes that Python and its packages take, if they share them with the model.

    They are read after a step of a tiny model, since PyTorch and numba load a part of their libraries at their first use.
    """
    if device.type == "cpu":
        model = LanguageModel(
            AutoModelForCausalLM.from_config(TINY, attn_implementation=NAME, dtype=torch.float32), compute=compute
        )
        save_memory(model.hf)
        if lora is not None:  # peft loads bitsandbytes
            Adapter(model.hf, rank=1, alpha=1, dropout=0.0, targets="all-linear")
        optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], fused=True)
        model(collate(probe_trees(TINY.vocab_size))).sum().backward()
        optimizer.step()
    pages = Path("/proc/self/statm")
    return (
        float(pages.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        if device.type == "cpu" and pages.exists()
        else 0.0
    )


def this_machine(config: RunConfig, *, speed: bool = True, program: bool = True) -> Machine:
    """The device that the run would use. Its `speed` is measured with a few matrix products, and what the `program` takes with a step."""
    device = find_device(config.device)
    compute = compute_dtype(config.precision, device)
    taken = program_memory(device, compute, config.lora) if program else 0.0
    on_cpu = device.type == "cpu"
    name = t("this CPU") if on_cpu else t("the GPU of this machine ({type})", device.type)
    operations = REACHED["cpu" if on_cpu else "cuda"] * _products_speed(device, compute) if speed else 0.0
    usable = memory(device)[1] - (0 if on_cpu else RESERVED)
    return Machine(name, device.type, usable, operations, compute, int(os.environ.get("WORLD_SIZE", "1")), taken)


def _products_speed(device: torch.device, compute: torch.dtype) -> float:
    """Floating-point operations a second of a matrix product, the best of a few."""
    factor, seconds = torch.randn(2048, 2048, device=device, dtype=compute), []
    for _ in range(4):
        start = time.perf_counter()
        (factor @ factor)[0, 0].item()
        seconds.append(time.perf_counter() - start)
    return 2 * 2048**3 / min(seconds)


def described(gpus: int, gpu_memory: float, gpu_tflops: float | None) -> Machine:
    """GPUs of `gpu_memory` GB that multiply bf16 matrices at `gpu_tflops`; by default as an RTX 4090, or from 40 GB on as an A100."""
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
    """The longest records of a run that learns from records, and all of them; for other runs typical ones."""
    if find(name).loss is None:
        return typical(config), None
    tokenized = _tokenised(name, config)
    longest = sorted(tokenized, key=lambda record: -record.tokens)[: config.prompts_per_step]
    return lambda tokens: [longest[i] for i in microbatches(longest, tokens)[0]], tokenized


def expected(config: RunConfig, machine: Machine, records: Records) -> MemoryEstimate:
    """The estimate for one process of the machine; with `shard` it holds a part of every model and of what belongs to it."""
    on_cpu = machine.device == "cpu"
    whole = estimate(
        config, records(config.tokens_per_microbatch), machine.compute, on_cpu=on_cpu, program=machine.program
    )
    own = {part: size for part, size in whole.parts.items() if part in ("KV cache", "activations", "program")}
    shared = {part: size / machine.processes for part, size in whole.parts.items() if part not in own}
    too_large = whole.total - sum(own.values()) > machine.memory / 2 and not copy_fits(config, whole, machine.memory)
    if machine.processes == 1 or config.shard == "none" or (config.shard == "auto" and not too_large):
        return whole
    if not config.sync_each_microbatch:
        shared["gradients"] += whole.parts["gradients"]
    return MemoryEstimate({**shared, "gathered layers": whole.gathered, **own}, whole.operations)


def nearest(
    config: RunConfig, machine: Machine, records: Records, limit: float
) -> tuple[dict[str, str], MemoryEstimate] | None:
    """The settings to change so that a run takes at most `limit` bytes, and its estimate; None if nothing is enough.

    Changes that leave the result as it is come first.
    """
    for change in _changes(config, machine):
        changed, least = config.model_copy(update=change), config.max_length
        smallest = expected(changed.model_copy(update={"tokens_per_microbatch": least}), machine, records)
        if smallest.total > limit:
            continue
        tokens, best = least, smallest
        while tokens < config.tokens_per_microbatch:
            more = min(2 * tokens, config.tokens_per_microbatch)
            larger = expected(changed.model_copy(update={"tokens_per_microbatch": more}), machine, records)
            if larger.total > limit:
                break
            tokens, best = more, larger
        words = {key: "true" if value is True else str(value) for key, value in change.items() if key != "lora"}
        if change.get("lora") is not None:
            words |= {"lora.rank": str(change["lora"].rank)} if config.lora is None else {}
            words |= {"lora.base": "nf4"} if change["lora"].base == "nf4" else {}
        return words | ({"tokens_per_microbatch": str(tokens)} if tokens < config.tokens_per_microbatch else {}), best
    return None


def _changes(config: RunConfig, machine: Machine) -> Iterator[dict[str, Any]]:
    """Growing sets of changes, the mildest first."""
    method = find(config.use or "")
    change: dict[str, Any] = {}
    yield dict(change)
    if not config.gradient_checkpointing:
        yield (change := {**change, "gradient_checkpointing": True})
    cached = config.cache_reference or config.reference_sync is not None or config.lora is not None
    if not cached and method.loss is not None and method.loss.survey is None and method.reference(config.method):
        yield (change := {**change, "cache_reference": True})
    for processes in (2, 4, 8):
        if processes > config.sequence_parallel and machine.processes % processes == 0:
            with suppress(UserError):
                require_divisible(load.locate(config.model), processes)
                yield {**change, "sequence_parallel": processes}
    if (
        machine.processes == 1
        and machine.device not in ("cpu", "mps")
        and config.offload == "none"
        and config.optimizer == "adamw"
    ):
        yield {**change, "offload": "optimizer"}
    if machine.processes == 1 and config.optimizer == "adamw" and config.offload == "none":
        yield (change := {**change, "optimizer": "adamw_8bit"})
    only = {key: value for key, value in change.items() if key == "gradient_checkpointing"}
    if config.lora is None:
        yield {**only, "lora": LoraConfig.model_validate({})}
    if config.lora is None or config.lora.base == "auto":
        yield {**only, "lora": (config.lora or LoraConfig.model_validate({})).model_copy(update={"base": "nf4"})}


def after_out_of_memory(config: RunConfig) -> str:
    """What to do after a run with these settings ran out of memory, as a sentence."""
    try:
        machine, records = this_machine(config, speed=False, program=False), typical(config)
        present = expected(config, machine, records).total  # this was too much, whatever the machine has
        better = nearest(config, machine, records, min(machine.memory, 0.9 * present))
    except Exception:  # an architecture that cannot be planned: the advice is not worth a second error
        return config.less_memory
    if better is None:
        return "No setting makes this model small enough for this machine: take a smaller model, or lower max_length."
    words = " ".join(f"{key}={value}" for key, value in better[0].items())
    same = set(better[0]) <= MAY_CHANGE
    return t("Run the same command again with {settings}." if same else "Start a new run with {settings}.", words)


@dataclass(frozen=True)
class Forecast:
    """What a run will take on a machine. Sizes are in bytes."""

    machine: str
    parts: Mapping[str, float]
    """Peak memory by what takes it."""
    needed: float
    available: float
    steps: int | None
    """None, as `seconds`, for a run whose steps are not known before."""
    seconds: float | None
    """Of one step, without evaluations."""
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
    """Memory and time of a run on a machine; None: on this one."""
    try_it = "Try `preftune train` with max_steps=1."
    if config.draws:
        raise UserError("the memory of image models cannot be planned", fix=try_it)
    records, tokenized = records_of(name, config)
    machine = machine or this_machine(config)  # the records are part of the program
    fix = t("Describe the machine, for instance gpus={n} gpu_memory=80.", config.sequence_parallel)
    require_groups(config.sequence_parallel, machine.processes, fix)
    present = expected(config, machine, records)
    steps = seconds = None
    if tokenized is not None:
        steps, seconds = duration(config, machine, present, tokenized)
    fits = present.total <= machine.memory
    change, smaller = ({}, present) if fits else nearest(config, machine, records, machine.memory) or (None, present)
    unseen = tokenized is None and reads_images(load.read_config(load.locate(config.model)))
    more = t("images in prompts") if unseen else ""
    return Forecast(
        machine.name, present.parts, present.total, machine.memory, steps, seconds, change, smaller.total, more
    )


def duration(
    config: RunConfig, machine: Machine, size: MemoryEstimate, tokenized: Sequence[TokenizedRecord]
) -> tuple[int, float]:
    """How many steps a run on these records has, and the seconds of each."""
    steps = steps_per_epoch(len(tokenized), config.prompts_per_step) * config.epochs
    tokens = sum(record.tokens for record in tokenized) / len(tokenized) * config.prompts_per_step
    seconds = tokens * size.operations / machine.operations / machine.processes
    return min(steps, config.max_steps or steps), seconds / (
        config.epochs if config.frozen else 1
    )  # frozen: each record is read once


def plan(name: str, config: RunConfig, machine: Machine | None, console: Console) -> bool:
    """`preftune plan`: print memory by part and the time; True if the run fits."""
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
        each = f"{max(0.01, run.seconds):.2g} s" if run.seconds < 99 else clock(run.seconds)
        whole = clock(max(1.0, run.steps * run.seconds))
        console.print(
            t("About {each} a step, {whole} for {steps} steps, without evaluations.", each, whole, run.steps),
            highlight=False,
        )
    if run.fits:
        console.print("[green]It fits.[/green]")
    elif run.change is None:
        console.print("[red]It does not fit[/red], whatever is changed. Take a smaller model, or lower max_length.")
    else:
        words = " ".join(f"{key}={value}" for key, value in run.change.items())
        console.print("[red]It does not fit.[/red] This does:", highlight=False)
        console.print(f"  {words}  ({run.needed_then / GIB:.1f} GB)", soft_wrap=True, highlight=False)
    return run.fits


def _tokenised(name: str, config: RunConfig) -> list[TokenizedRecord]:
    loss = find(name).loss
    assert loss is not None
    tokenizer = training_tokenizer(load.locate(config.model), config)
    return tokenise(
        read_splits(config, images=True).train,
        tokenizer,
        loss,
        config.method,
        config.max_length,
        on_error=config.data.on_error,
    ).tokenized


def machine_of(words: Mapping[str, str]) -> Machine | None:
    """The machine that `gpus=8 gpu_memory=80 gpu_tflops=312` describe; None without any of them."""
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
