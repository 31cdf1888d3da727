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

from preftune.config.online import OnlineConfig
from preftune.config.rollout import EngineName
from preftune.config.run import LoraConfig, RunConfig
from preftune.data.held_out import read_splits
from preftune.data.packing.batch import collate, plan_microbatches
from preftune.data.packing.order import steps_per_epoch
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.distributed.world import require_sequence_parallel_divides
from preftune.errors import UserError
from preftune.language import listed, plural, t
from preftune.methods import find_method
from preftune.models import load
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.cpu.layers import use_memory_efficient_layers
from preftune.models.layout import make_probe_records, require_sequence_parallel_support
from preftune.models.lora import LoraAdapter
from preftune.models.policy import LanguageModel
from preftune.models.vision import is_vision_language_model
from preftune.runs.resume import MUTABLE_ON_RESUME, ResumeState
from preftune.training.engine_choice import Config, choose_engine, is_engine_auto
from preftune.training.inference_memory import (
    can_read_architecture,
    estimate_frozen_bytes,
    estimate_inference_bytes,
    list_judge_models,
)
from preftune.training.memory import (
    CUDA_RESERVED_BYTES,
    MemoryEstimate,
    MicrobatchSource,
    estimate_memory,
    make_typical_records,
    replica_fits,
)
from preftune.training.setup import load_training_tokenizer, tokenize_for_loss
from preftune.utils.device import compute_dtype, find_device, get_device_profile, get_memory_info, is_gpu
from preftune.utils.progress import format_clock

GIB = 2**30
TINY_MODEL_CONFIG = LlamaConfig(
    vocab_size=256, hidden_size=64, intermediate_size=128, num_hidden_layers=1, num_attention_heads=2
)
FLOPS_UTILIZATION = {"cpu": 0.5, "cuda": 0.4}
"""Share of the throughput of a large matmul that a training step reaches (model FLOPs utilization)."""
SHARDED_PARTS = (
    "weights",
    "gradients",
    "optimizer state",
    "average of the weights",
    "reference model",
    "teacher",
    "critic",
    "freed, not reused",
)
"""Components of which each process holds a share under FSDP. Judges and samplers are whole."""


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


def measure_program_memory(device: torch.device, compute: torch.dtype, lora: LoraConfig | None = None) -> float:
    """Return the bytes that Python and its packages use on the model's device, which is 0 for a GPU.

    They are measured after a step of a tiny model, since PyTorch and numba load some libraries on first use.
    """
    if is_gpu(device):
        return 0.0
    tiny = AutoModelForCausalLM.from_config(
        TINY_MODEL_CONFIG, attn_implementation=PACKED_ATTENTION_NAME, dtype=torch.float32
    )
    model = LanguageModel(tiny, compute=compute)
    use_memory_efficient_layers(model.hf)
    if lora is not None:  # peft loads bitsandbytes
        LoraAdapter(model.hf, rank=1, alpha=1, dropout=0.0, targets="all-linear")
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], fused=True)
    model(collate(make_probe_records(TINY_MODEL_CONFIG.vocab_size))).sum().backward()
    optimizer.step()
    pages = Path("/proc/self/statm")
    if not pages.exists():
        return 0.0
    return float(pages.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def measure_local_machine(config: RunConfig, *, speed: bool = True, program: bool = True) -> Machine:
    """Describe the device that the run would use, optionally measuring its `speed` and the `program`'s memory."""
    device = find_device(config.device)
    compute = compute_dtype(config.precision, device)
    taken = 0.0
    if program:
        taken = measure_program_memory(device, compute, config.lora)
    if not is_gpu(device):
        name = t("this CPU")
        utilization = FLOPS_UTILIZATION["cpu"]
        reserved = 0
    else:
        name = t("the GPU of this machine ({type})", device.type)
        utilization = FLOPS_UTILIZATION["cuda"]
        reserved = CUDA_RESERVED_BYTES
    operations = 0.0
    if speed:
        operations = utilization * _measure_matmul_flops(device, compute)
    usable = get_memory_info(device)[1] - reserved
    return Machine(name, device.type, usable, operations, compute, int(os.environ.get("WORLD_SIZE", "1")), taken)


def _measure_matmul_flops(device: torch.device, compute: torch.dtype) -> float:
    """Measure the FLOPs per second of a linear layer's matmul, as the best of a few.

    A slow device, such as a CPU that emulates bf16, stops at a smaller size: the largest could take minutes.
    """
    for size in (512, 1024, 2048):
        factor = torch.randn(size, size, device=device, dtype=compute)
        seconds = []
        for _ in range(4):
            start = time.perf_counter()
            (factor @ factor.T)[0, 0].item()
            seconds.append(time.perf_counter() - start)
        if min(seconds) > 0.1:
            break
    return 2 * size**3 / min(seconds)


def describe_gpu_machine(gpus: int, gpu_memory: float, gpu_tflops: float | None) -> Machine:
    """Describe GPUs with `gpu_memory` GB. The bf16 `gpu_tflops` default to an RTX 4090's, or from 40 GB an A100's."""
    tflops = gpu_tflops or (312 if gpu_memory >= 40 else 165)
    name = plural(
        "{n} GPU with {memory:g} GB, {speed:g} TFLOPS",
        "{n} GPUs with {memory:g} GB, {speed:g} TFLOPS",
        gpus,
        gpu_memory,
        tflops,
    )
    return Machine(
        name,
        "cuda",
        gpu_memory * GIB - CUDA_RESERVED_BYTES,
        FLOPS_UTILIZATION["cuda"] * tflops * 1e12,
        torch.bfloat16,
        gpus,
    )


def load_planning_records(name: str, config: RunConfig) -> tuple[MicrobatchSource, list[TokenizedRecord] | None]:
    """Return the worst-case micro-batches and all records of an offline run; for other runs, typical ones and None."""
    if find_method(name).loss is None:
        return make_typical_records(config), None
    tokenized = _tokenize_training_data(name, config)
    longest = sorted(tokenized, key=lambda record: -record.tokens)[: config.prompts_per_step]
    return lambda tokens: [longest[i] for i in plan_microbatches(longest, tokens)[0]], tokenized


def estimate_process_memory(config: RunConfig, machine: Machine, records: MicrobatchSource) -> MemoryEstimate:
    """Estimate the memory of one process of the machine, taking FSDP sharding into account."""
    whole = estimate_memory(
        config,
        records(config.tokens_per_microbatch),
        machine.compute,
        on_cpu=not is_gpu(machine.device),
        program=machine.program,
        available=machine.memory,
    )
    sharded = {part: size for part, size in whole.parts.items() if part in SHARDED_PARTS}
    too_large = sum(sharded.values()) > machine.memory / 2 and not replica_fits(config, whole, machine.memory)
    is_quantized = config.lora is not None and config.lora.base == "nf4"  # 4-bit weights are never sharded
    if machine.processes == 1 or config.shard == "none" or is_quantized or (config.shard == "auto" and not too_large):
        return whole
    parts = whole.parts | {part: size / machine.processes for part, size in sharded.items()}
    parts["gathered layers"] = whole.gathered
    if not config.sync_each_microbatch:
        parts["gradients"] += whole.parts["gradients"]
    sampling = dict(whole.sampling)
    if "KV cache" in sampling:  # the built-in engine samples from a full copy in each process
        sampling["copy for sampling"] = estimate_frozen_bytes(config.model, machine.compute)
    return MemoryEstimate(parts, whole.operations, sampling=sampling)


def find_fitting_settings(
    config: RunConfig, machine: Machine, records: MicrobatchSource, limit: float
) -> tuple[dict[str, str], MemoryEstimate] | None:
    """Find the settings that bring a run within `limit` bytes, and the resulting estimate. Return None if none do.

    Changes that do not affect the result are tried first.
    """
    for change in _iter_changes(config, machine):
        changed = config.model_copy(update=change)
        tokens = config.max_length
        best = estimate_process_memory(changed.model_copy(update={"tokens_per_microbatch": tokens}), machine, records)
        if best.total > limit:
            continue
        while tokens < config.tokens_per_microbatch:
            more = min(2 * tokens, config.tokens_per_microbatch)
            larger = estimate_process_memory(
                changed.model_copy(update={"tokens_per_microbatch": more}), machine, records
            )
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
        if key == "rollout":
            overrides["rollout.engine"] = "auto"  # unlike `local`, it allows the config's vLLM settings to stay
        elif key != "lora":
            overrides[key] = "true" if value is True else str(value)
    lora = change.get("lora")
    if lora is not None and config.lora is None:
        overrides["lora.rank"] = str(lora.rank)
    if lora is not None and lora.base == "nf4":
        overrides["lora.base"] = "nf4"
    if microbatch_tokens < config.tokens_per_microbatch:
        overrides["tokens_per_microbatch"] = str(microbatch_tokens)
    return overrides


def _iter_changes(config: RunConfig, machine: Machine) -> Iterator[dict[str, Any]]:
    """Yield the memory savings, and then the same ones with the built-in engine in place of a colocated vLLM."""
    yield from _iter_memory_savings(config, machine)
    rollout: Any = getattr(config, "rollout", None)
    if rollout is None or rollout.engine is not EngineName.vllm or getattr(rollout, "max_staleness", None):
        return
    builtin = rollout.model_copy(update={"engine": EngineName.local})
    for change in _iter_memory_savings(config, machine):
        yield {"rollout": builtin, **change}


def _iter_memory_savings(config: RunConfig, machine: Machine) -> Iterator[dict[str, Any]]:
    """Yield growing sets of memory-saving config changes, mildest first."""
    method = find_method(config.use or "")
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
                require_sequence_parallel_support(load.locate_model(config.model), processes)
                yield {**change, "sequence_parallel": processes}
    yield from _with_activation_offload(change, config, machine)
    if machine.processes == 1 and config.optimizer == "adamw" and not config.offloads_optimizer:
        if _can_offload(machine):
            yield {**change, "offload": "all" if config.offloads_activations else "optimizer"}
            yield {**change, "offload": "all"}
        yield {**change, "optimizer": "adamw_8bit"}
    checkpointing = {key: value for key, value in change.items() if key == "gradient_checkpointing"}
    lora = config.lora or LoraConfig.model_validate({})
    if config.lora is None:
        yield {**checkpointing, "lora": lora}
        yield from _with_activation_offload({**checkpointing, "lora": lora}, config, machine)
    if config.lora is None or config.lora.base == "auto":
        quantized = {**checkpointing, "lora": lora.model_copy(update={"base": "nf4"})}
        yield quantized
        yield from _with_activation_offload(quantized, config, machine)


def _can_offload(machine: Machine) -> bool:
    """Return whether the device has memory of its own, apart from the CPU's."""
    return get_device_profile(machine.device).has_own_memory


def _with_activation_offload(change: Mapping[str, Any], config: RunConfig, machine: Machine) -> list[dict[str, Any]]:
    """Return the change with activation offloading added, or nothing if that is impossible or already on."""
    if not _can_offload(machine) or config.offloads_activations:
        return []
    return [{**change, "offload": "all" if config.offloads_optimizer else "activations"}]


def advise_after_oom(config: RunConfig) -> str:
    """Return a sentence of advice for a run that ran out of memory (OOM) with this config."""
    try:
        machine = measure_local_machine(config, speed=False, program=False)
        records = make_typical_records(config)
        present = estimate_process_memory(
            config, machine, records
        ).total  # this was too much, whatever the machine reports
        better = find_fitting_settings(config, machine, records, min(machine.memory, 0.9 * present))
    except Exception:  # an architecture that cannot be planned: the advice is not worth a second error
        return config.out_of_memory_advice
    if better is None:
        return "No setting makes this model small enough for this machine: take a smaller model, or lower max_length."
    overrides = " ".join(f"{key}={value}" for key, value in better[0].items())
    if set(better[0]) <= MUTABLE_ON_RESUME:
        return t("Run the same command again with {settings}.", overrides)
    return t("Start a new run with {settings}.", overrides)


def resolve_engine(config: Config, resume: ResumeState, described: Machine | None = None) -> tuple[Config, str]:
    """Resolve `rollout.engine=auto` for this machine, or for a `described` one, which is assumed to have vLLM.

    Returns the config, and one line on the choice ("" if there was none).
    """
    if not is_engine_auto(config):
        return config, ""
    machine = described or measure_local_machine(config, speed=False, program=False)

    def find_lack_of_memory(with_vllm: Config) -> str:
        needed = estimate_process_memory(with_vllm, machine, make_typical_records(with_vllm)).total
        if needed <= machine.memory:
            return ""
        return t("with vLLM the run needs {needed:.1f} GB of {available:.1f}", needed / GIB, machine.memory / GIB)

    on_gpu = is_gpu(machine.device)
    return choose_engine(config, resume, find_lack_of_memory, on_gpu=on_gpu, assume_installed=described is not None)


def require_models_fit(config: RunConfig) -> None:
    """Raise UserError, with settings that fit, if the run's weights and optimizer state alone exceed the GPU's memory.

    Activations and caches depend on the data, so they never cause a refusal: the run might still fit.
    """
    if config.draws or (hasattr(config, "rollout") and not isinstance(config, OnlineConfig)):
        return  # image models cannot be planned, and iterated methods do not hold their models at the same time
    machine = measure_local_machine(config, speed=False, program=False)
    if not get_device_profile(machine.device).has_own_memory:
        return
    records = make_typical_records(config)
    try:
        certain = estimate_process_memory(config, machine, records).certain_parts
    except Exception:  # an architecture that cannot be planned may still train
        return
    needed = sum(certain.values())
    available = machine.memory + CUDA_RESERVED_BYTES
    if needed <= available:
        return
    parts = ", ".join(f"{t(part)} {size / GIB:.1f}" for part, size in certain.items() if size >= 0.01 * needed)
    what = t(
        "this run needs more than {needed:.1f} GB ({parts}), and the GPU has {available:.1f}",
        needed / GIB,
        parts,
        available / GIB,
    )
    fitting = find_fitting_settings(config, machine, records, machine.memory)
    if fitting is None:
        raise UserError(what, where="model", fix=t("Use a smaller model or judge, or more GPUs."))
    overrides = " ".join(f"{key}={value}" for key, value in fitting[0].items())
    raise UserError(what, where="model", fix=t("It fits with {settings}.", overrides))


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
    phases: tuple[float, ...] = ()
    """Memory while training and while sampling, if the two take turns."""
    inference: float | None = None
    """Memory of one GPU to evaluate, sample from or serve the trained model; None on a CPU."""
    engine: str = ""
    """A line on what `rollout.engine=auto` chooses."""

    @property
    def fits(self) -> bool:
        """Whether the machine has enough memory."""
        return self.needed <= self.available


def forecast_run(name: str, config: RunConfig, machine: Machine | None = None) -> Forecast:
    """Estimate the memory and time of a run on `machine`, by default on this one."""
    try_it = "Try `preftune train` with max_steps=1."
    if config.draws:
        raise UserError("the memory of image models cannot be planned", fix=try_it)
    records, tokenized = load_planning_records(name, config)
    config, engine = resolve_engine(config, ResumeState.read(config), machine)
    machine = machine or measure_local_machine(config)  # measured now, since the loaded records count as program memory
    fix = t("Describe the machine, for instance gpus={n} gpu_memory=80.", config.sequence_parallel)
    require_sequence_parallel_divides(config.sequence_parallel, machine.processes, fix)
    present = estimate_process_memory(config, machine, records)
    steps = seconds = None
    if tokenized is not None:
        steps, seconds = estimate_duration(config, machine, present, tokenized)
    change: Mapping[str, str] | None
    if present.total <= machine.memory:
        change = {}
        smaller = present
    else:
        change, smaller = find_fitting_settings(config, machine, records, machine.memory) or (None, present)
    uncounted = [
        t("the judge {name}, which cannot be read", name)
        for name, _ in list_judge_models(config)
        if not can_read_architecture(name)
    ]
    if tokenized is None and is_vision_language_model(load.read_config(load.locate_model(config.model))):
        uncounted.append(t("images in prompts"))
    inference = None
    if is_gpu(machine.device):
        loss = find_method(name).loss
        is_reward_model = loss is not None and loss.model == "reward"
        inference = estimate_inference_bytes(config, machine.compute, machine.memory, reward=is_reward_model)
    phases = tuple(sum(parts.values()) for parts in present.phases) if present.sampling else ()
    return Forecast(
        machine.name,
        present.peak_parts,
        present.total,
        machine.memory,
        steps,
        seconds,
        change,
        smaller.total,
        listed(uncounted, "; "),
        phases,
        inference,
        engine,
    )


def estimate_duration(
    config: RunConfig, machine: Machine, size: MemoryEstimate, tokenized: Sequence[TokenizedRecord]
) -> tuple[int, float]:
    """Estimate the number of steps of a run on these records, and the seconds per step."""
    steps = steps_per_epoch(len(tokenized), config.prompts_per_step) * config.epochs
    tokens = sum(record.tokens for record in tokenized) / len(tokenized) * config.prompts_per_step
    seconds = tokens * size.operations / machine.operations / machine.processes
    if config.frozen:  # the frozen model reads each record only once
        seconds /= config.epochs
    return min(steps, config.max_steps or steps), seconds


def print_plan(name: str, config: RunConfig, machine: Machine | None, console: Console) -> bool:
    """Run `preftune plan`: print the memory by component and the time, and return whether the run fits."""
    run = forecast_run(name, config, machine)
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
    if run.phases:
        training, sampling = (size / GIB for size in run.phases)
        console.print(
            t("Training ({training:.1f} GB) and sampling ({sampling:.1f} GB) take turns.", training, sampling)
        )
    if run.engine:
        console.print(run.engine, soft_wrap=True, markup=False, highlight=False)
    if run.inference is not None:
        console.print(t("Evaluating or serving the trained model takes up to {size:.1f} GB.", run.inference / GIB))
    if run.uncounted:
        console.print(t("Not counted: {what}.", run.uncounted), style="yellow")
    if run.steps is not None and run.seconds is not None:
        per_step = f"{max(0.01, run.seconds):.2g} s" if run.seconds < 99 else format_clock(run.seconds)
        total = format_clock(max(1.0, run.steps * run.seconds))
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


def _tokenize_training_data(name: str, config: RunConfig) -> list[TokenizedRecord]:
    loss = find_method(name).loss
    assert loss is not None
    resume = ResumeState.read(config)
    tokenizer = load_training_tokenizer(load.locate_model(config.model), config, resume)
    train = read_splits(config, images=True, resume=resume).train
    return tokenize_for_loss(
        train, tokenizer, loss, config.method, config.max_length, on_error=config.data.on_error
    ).tokenized


def parse_machine(words: Mapping[str, str]) -> Machine | None:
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
    return describe_gpu_machine(int(numbers.get("gpus", 1)), numbers["gpu_memory"], numbers.get("gpu_tflops"))
