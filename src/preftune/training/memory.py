"""Estimates of a run's peak memory and FLOPs, from one micro-batch with fake tensors, which have shapes but no data.

`preftune plan`, `preftune check`, the table in the documentation and the out-of-memory advice all use them.
"""

from __future__ import annotations

import copy
import importlib.util
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import flop_registry

from preftune.config.online import OnlineConfig
from preftune.config.rollout import EngineName
from preftune.config.run import RunConfig
from preftune.data.packing.batch import collate
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.distributed.ulysses import SequenceGroup
from preftune.methods import find_method
from preftune.methods.distillation import DistillationConfig
from preftune.models import logprobs
from preftune.models.cpu import COMPILED, cpu_kernels_enabled
from preftune.models.cpu.layers import use_memory_efficient_layers
from preftune.models.load import ModelSource, locate_model, read_config
from preftune.models.open import build_meta_model
from preftune.models.policy import LanguageModel, RewardModel
from preftune.sampling.cache_budget import choose_cache_bytes
from preftune.training.inference_memory import (
    FP32_BYTES,
    VLLM_ASLEEP_BYTES,
    can_read_architecture,
    estimate_builtin_sampler,
    estimate_frozen_bytes,
    estimate_head_copy_bytes,
    estimate_judges,
    estimate_rollout_cache_bytes,
    estimate_vllm,
    list_judge_models,
    read_architecture,
)
from preftune.utils.device import CPU, get_memory_info, is_gpu

NF4_BYTES = 0.5 + 1 / 64 + 4 / (64 * 256)
"""Bytes per 4-bit weight, including its share of the scales."""
ADAM_8BIT_BYTES = 2 * (1 + 4 / 256)
"""Bytes of 8-bit AdamW state per weight."""
LARGE_BLOCK_BYTES = 32 * 2**20
"""Bytes from which a block cannot reuse a layer's freed activations: logits, and gradients of the embeddings."""
CUDA_RESERVED_BYTES = 2**30
"""Bytes of GPU memory that CUDA and its libraries use."""
MAX_REPLICA_SHARE = 0.85
"""Largest share of a GPU's memory that a replica may fill before the model is sharded instead."""
TRACED_LAYER_COUNTS = (2, 4)
"""Layer counts of the two models that are traced. Memory grows linearly with further layers."""
VLLM_ASLEEP = "vLLM, asleep"
TRAINING_ONLY_PARTS = ("gradients", "activations", VLLM_ASLEEP)
"""Components that a GPU does not hold while it samples."""
UNCERTAIN_PARTS = ("activations", "KV cache", "gathered layers", "vLLM's KV cache", "vLLM's workspace", VLLM_ASLEEP)
"""Components that depend on the data or rest on assumptions. The others follow from the models' shapes."""


MicrobatchSource = Callable[[int], Sequence[TokenizedRecord]]
"""Maps a token budget to the records of the fullest micro-batch within it."""
_TRACE_CACHE: dict[Any, dict[str, float]] = {}
"""Cache of traced sizes: the search for settings that fit requests them repeatedly."""


@dataclass(frozen=True)
class MemoryEstimate:
    """A run's peak memory in bytes by component, and its FLOPs per token."""

    parts: dict[str, float]
    """Memory during a training step."""
    operations: float
    gathered: float = 0.0
    """Bytes of a sharded model that a process temporarily holds in full."""
    sampling: dict[str, float] = field(default_factory=dict)
    """What takes the place of `TRAINING_ONLY_PARTS` while the run samples, if the two take turns."""

    @property
    def phases(self) -> list[dict[str, float]]:
        """The memory by component while training and, if that differs, while sampling."""
        if not self.sampling:
            return [self.parts]
        resident = {name: size for name, size in self.parts.items() if name not in TRAINING_ONLY_PARTS}
        return [self.parts, resident | self.sampling]

    @property
    def peak_parts(self) -> dict[str, float]:
        """The components of the phase that needs most."""
        return max(self.phases, key=lambda parts: sum(parts.values()))

    @property
    def certain_parts(self) -> dict[str, float]:
        """The components that the run holds at one time whatever its data is."""
        phases = [{name: size for name, size in parts.items() if name not in UNCERTAIN_PARTS} for parts in self.phases]
        return max(phases, key=lambda parts: sum(parts.values()))

    @property
    def total(self) -> float:
        """The peak in bytes."""
        return sum(self.peak_parts.values())


def make_typical_records(config: RunConfig) -> MicrobatchSource:
    """Return placeholder records for a run with unknown data: `max_length` tokens, half of them in two responses."""

    def placeholder(size: int) -> np.ndarray:
        return np.zeros(max(1, size), dtype=np.int64)

    scores = np.array([1.0, 0.0])
    preference = np.array([[0.0, 1.0], [0.0, 0.0]])
    quarter = config.max_length // 4
    responses = (placeholder(quarter), placeholder(quarter))
    record = TokenizedRecord("", "", placeholder(2 * quarter), responses, (True, True), scores, preference)
    return lambda tokens: [record] * max(1, tokens // record.tokens)


def replica_fits(config: RunConfig, whole: MemoryEstimate, available: float) -> bool:
    """Return whether to replicate a large model that trains only LoRA: gathering shards takes longer than its step."""
    return config.lora is not None and whole.total < MAX_REPLICA_SHARE * available


def lora_replica_fits(config: RunConfig, compute: torch.dtype, device: torch.device) -> bool:
    """Apply `replica_fits` to this device, for a run whose micro-batches are not yet known."""
    if config.lora is None:
        return False
    try:
        with torch.random.fork_rng(devices=[]):
            whole = estimate_memory(
                config, make_typical_records(config)(config.tokens_per_microbatch), compute, on_cpu=not is_gpu(device)
            )
    except Exception:  # an architecture that cannot be planned
        return False
    return replica_fits(config, whole, get_memory_info(device)[1] - CUDA_RESERVED_BYTES)


def estimate_memory(
    config: RunConfig,
    tokenized: Sequence[TokenizedRecord],
    compute: torch.dtype,
    *,
    on_cpu: bool,
    program: float = 0.0,
    available: float = 0.0,
) -> MemoryEstimate:
    """Estimate the peak memory with `tokenized` as the largest micro-batch.

    `program` is what Python itself uses. `available` is the GPU's memory, with which the default KV cache grows.
    """
    method = find_method(config.use or "")
    is_reward_model = method.loss is not None and method.loss.model == "reward"
    size = _trace_model(config, config.model, tokenized, compute, on_cpu, reward=is_reward_model)
    trained = size["trained"]
    parts = _estimate_trained_model(config, size, compute)
    if config.average is not None:
        parts["average of the weights"] = trained * FP32_BYTES
    compares = type(config).uses_reference(config.method) and (
        not isinstance(config, OnlineConfig) or config.has_reference
    )
    if config.reference_sync is not None:
        parts["reference model"] = trained * FP32_BYTES
    elif compares and not config.cache_reference and (config.lora is None or config.reference):
        reference = config.reference if config.reference and can_read_architecture(config.reference) else config.model
        parts["reference model"] = estimate_frozen_bytes(reference, compute)
    if isinstance(config, DistillationConfig) and config.teacher.loaded:
        parts["teacher"] = sum(estimate_frozen_bytes(name, compute) for name in config.teacher.loaded)
    activations = _highest_stage(size, "peak")
    if method.policy_gradient is not None and method.policy_gradient.critic and config.method.critic != "shared":
        critic = _trace_model(config, _guess_critic(config), tokenized, compute, on_cpu, reward=True)
        parts["critic"] = sum(_estimate_trained_model(config, critic, compute).values())
        activations += critic["kept"]  # both forward passes come before the backward pass
    judge_weights, judge_activations = estimate_judges(config, compute)
    if judge_weights:
        parts["judge"] = judge_weights
    parts["activations"] = max(activations, judge_activations)
    if on_cpu:  # the allocator returns nothing to the system, so both kinds of blocks stay at their highest
        highest_of_each = _highest_stage(size, "small") + _highest_stage(size, "large")
        parts["freed, not reused"] = highest_of_each - _highest_stage(size, "peak")
    if program:
        parts["program"] = program
    reference_operations = size["forward"] if compares else 0
    operations = (size["operations"] + reference_operations) / size["tokens"]
    estimate = MemoryEstimate(parts, operations, size["gathered"] * 2 * FP32_BYTES)
    if not hasattr(config, "rollout"):
        return estimate
    if config.rollout.engine is EngineName.vllm:
        return _add_vllm(estimate, config, size, compute, on_cpu)
    return _add_builtin_sampler(estimate, config, size, compute, on_cpu, available)


def _estimate_trained_model(config: RunConfig, size: dict[str, float], compute: torch.dtype) -> dict[str, float]:
    """Return the bytes of a trained model's weights, gradients and optimizer state."""
    trained = size["trained"]
    frozen = size["frozen_bytes"]
    if config.lora is not None and config.lora.base == "nf4":  # one layer is dequantized at a time
        frozen += size["linear"] * (NF4_BYTES - compute.itemsize) + size["largest"] * compute.itemsize
    return {
        "weights": trained * FP32_BYTES + frozen,
        "gradients": trained * FP32_BYTES,
        "optimizer state": trained * _optimizer_bytes_per_weight(config),
    }


def _guess_critic(config: Any) -> str:
    """Return the model that a separate critic starts from. Unlike the run, this does not compare the tokenizers."""
    wanted = config.method.critic
    if wanted not in ("auto", "policy"):
        return str(wanted if can_read_architecture(wanted) else config.model)
    judge = config.judge.use
    if wanted == "policy" or (judge, True) not in list_judge_models(config) or not can_read_architecture(judge):
        return str(config.model)
    policy, reward_model = (read_architecture(name).get_text_config() for name in (config.model, judge))
    return str(judge if policy.vocab_size == reward_model.vocab_size else config.model)


def _add_vllm(
    estimate: MemoryEstimate, config: Any, size: dict[str, float], compute: torch.dtype, on_cpu: bool
) -> MemoryEstimate:
    """Add a vLLM server that shares the device with the trainer. On a GPU it sleeps during synchronous training."""
    has_own_gpus = config.rollout.vllm.addresses or (config.cluster is not None and config.cluster.samplers)
    if has_own_gpus or not isinstance(config, OnlineConfig):  # iterated methods stop it before they train
        return estimate
    server = estimate_vllm(config, compute, size["all"])
    if on_cpu or config.rollout.asynchronous:
        return replace(estimate, parts=estimate.parts | server)
    return replace(estimate, parts=estimate.parts | {VLLM_ASLEEP: VLLM_ASLEEP_BYTES}, sampling=server)


def _add_builtin_sampler(
    estimate: MemoryEstimate, config: Any, size: dict[str, float], compute: torch.dtype, on_cpu: bool, available: float
) -> MemoryEstimate:
    """Add the built-in engine. On a GPU it takes turns with training, while a CPU process keeps what it has freed."""
    if on_cpu:
        cache = min(choose_cache_bytes(config.rollout.cache_gb, CPU), estimate_rollout_cache_bytes(config, compute))
        parts = estimate.parts | {"KV cache": cache}
        if getattr(config.rollout, "asynchronous", False):
            parts["copy for sampling"] = parts["weights"]
        return replace(estimate, parts=parts)
    resident = sum(part for name, part in estimate.parts.items() if name not in TRAINING_ONLY_PARTS)
    sampling = estimate_builtin_sampler(config, compute, available - resident)
    is_trained = config.lora is None
    copies: float = estimate_head_copy_bytes(read_architecture(config.model), compute, trained=is_trained)
    merges = not is_trained and config.lora.base != "nf4" and getattr(config.rollout, "merge_adapter", False)
    if merges or (is_trained and compute != torch.float32):
        copies += size["linear"] * compute.itemsize
    elif not is_trained and compute != torch.float32:
        copies += size["trained"] * compute.itemsize
    if copies:
        sampling["copy for sampling"] = copies
    return replace(estimate, sampling=sampling)


def _trace_model(
    config: RunConfig,
    model: str,
    tokenized: Sequence[TokenizedRecord],
    compute: torch.dtype,
    on_cpu: bool,
    *,
    reward: bool,
) -> dict[str, float]:
    """Return the cached sizes and FLOPs of training this model, as a language model or as a `reward` model."""
    adapter = config.lora and config.lora.model_copy(update={"base": "auto"})
    has_images = tuple(record.images is not None for record in tokenized)
    key = (
        reward,
        model,
        adapter,
        config.gradient_checkpointing,
        config.offloads_activations,
        config.sequence_parallel,
        config.frozen,
        collate(tokenized).layout,
        has_images,
        compute,
        on_cpu,
    )
    if key not in _TRACE_CACHE:
        _TRACE_CACHE[key] = _extrapolate_sizes(config, locate_model(model), tokenized, compute, on_cpu, reward)
    return _TRACE_CACHE[key]


def _optimizer_bytes_per_weight(config: RunConfig) -> float:
    if config.offloads_optimizer:
        return 0.0
    if config.optimizer == "adamw_8bit":
        return ADAM_8BIT_BYTES
    return 2 * FP32_BYTES


def _highest_stage(size: dict[str, float], kind: str) -> float:
    """Return the maximum over all stages of the "peak", "small" or "large" allocations."""
    return max(value for name, value in size.items() if name.startswith(f"{kind} in"))


def _base_source(source: ModelSource) -> ModelSource:
    """Return the base model if the source is an adapter, otherwise the source itself."""
    while source.base is not None:
        source = source.base
    return source


def _extrapolate_sizes(
    config: RunConfig,
    source: ModelSource,
    tokenized: Sequence[TokenizedRecord],
    compute: torch.dtype,
    on_cpu: bool,
    reward: bool = False,
) -> dict[str, float]:
    """Estimate the sizes of the full model by extrapolating from two shallow ones."""
    whole = read_config(_base_source(source).plain)
    layers = whole.get_text_config().num_hidden_layers
    if layers <= TRACED_LAYER_COUNTS[1]:
        return _trace_microbatch(config, whole, tokenized, compute, on_cpu, reward)
    few, more = (
        _trace_microbatch(config, truncate_layers(whole, n), tokenized, compute, on_cpu, reward)
        for n in TRACED_LAYER_COUNTS
    )
    per_layer = {name: (more[name] - few[name]) / (TRACED_LAYER_COUNTS[1] - TRACED_LAYER_COUNTS[0]) for name in few}
    size = {name: few[name] + per_layer[name] * (layers - TRACED_LAYER_COUNTS[0]) for name in few}
    return size | {"largest": more["largest"], "gathered": few["all"]}  # embeddings, head and two layers


def truncate_layers(config: Any, layers: int) -> Any:
    """Return the model's config with fewer layers, truncating per-layer lists."""
    short = copy.deepcopy(config)
    text = short.get_text_config()
    before = text.num_hidden_layers
    text.num_hidden_layers = layers
    for name, value in vars(text).items():
        if isinstance(value, list) and len(value) == before:
            setattr(text, name, value[:layers])
    return short


def _trace_microbatch(
    config: RunConfig,
    architecture: Any,
    tokenized: Sequence[TokenizedRecord],
    compute: torch.dtype,
    on_cpu: bool,
    reward: bool = False,
) -> dict[str, float]:
    """Trace the forward and backward pass of one micro-batch, and return its sizes and FLOPs."""
    processes = config.sequence_parallel
    batch = replace(collate(tokenized), sequence=SequenceGroup(processes) if processes > 1 else None)
    mode = FakeTensorMode(allow_non_fake_inputs=True)
    saved_stand_ins = COMPILED.stand_ins
    saved_chunk_bytes = logprobs.CHUNK_BYTES
    if not on_cpu:  # fake tensors report the CPU as their device
        logprobs.CHUNK_BYTES = logprobs.GPU_CHUNK_BYTES
    COMPILED.stand_ins = {"attention": _attention_stub}
    if on_cpu and cpu_kernels_enabled() and importlib.util.find_spec("numba"):
        COMPILED.stand_ins["token_logprobs"] = _token_logprobs_stub
    try:
        model, linear = build_meta_model(
            architecture,
            reward=reward,
            compute=compute,
            lora=config.lora,
            recompute_activations=config.gradient_checkpointing,
            frozen=config.frozen,
        )
        model.backbone.proven = True  # image handling cannot be verified with fake tensors
        if config.offloads_activations and not on_cpu:
            model.hf._set_gradient_checkpointing(gradient_checkpointing_func=_checkpoint_with_offload_stub)
        with mode:
            _place_on_cpu(model)
            if on_cpu:
                use_memory_efficient_layers(model.hf)
            trained = [p for p in model.parameters() if p.requires_grad]
            for parameter in trained:  # as in every micro-batch of a step but the first
                parameter.grad = torch.zeros_like(parameter)
        ledger = AllocationTracker()
        _register_stage_hooks(model, ledger)
        with ledger:
            outputs: Tensor = model.train()(batch if isinstance(model, RewardModel) else batch.predicting)
            forward = ledger.operations
            kept = ledger.now
            outputs.sum().backward()
    finally:
        COMPILED.stand_ins = saved_stand_ins
        logprobs.CHUNK_BYTES = saved_chunk_bytes
    return {
        "trained": sum(p.numel() for p in trained),
        "frozen_bytes": sum(p.nbytes for p in model.parameters() if not p.requires_grad),
        "all": sum(p.numel() for p in model.parameters()),
        "linear": sum(linear),
        "largest": max(linear, default=0),
        "gathered": sum(p.numel() for p in model.parameters()),
        **{f"{kind} in {stage}": peak for (stage, kind), peak in ledger.peaks.items() if stage != "other layers"},
        "kept": kept,
        "forward": forward,
        "operations": ledger.operations,
        "tokens": batch.tokens / processes,
    }


def _place_on_cpu(model: nn.Module) -> None:
    """Replace tensors on the `meta` device, which has no autocast, by fake CPU tensors."""
    placed: dict[Tensor, Any] = {}
    for module in model.modules():
        for tensors in (module._parameters, module._buffers):
            for name, tensor in tensors.items():
                if tensor is None:
                    continue
                if tensor not in placed:
                    placed[tensor] = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
                    if isinstance(tensor, nn.Parameter):
                        placed[tensor] = nn.Parameter(placed[tensor], tensor.requires_grad)
                tensors[name] = placed[tensor]


STAGES = ("forward and head", "last layer", "other layers", "embeddings")
"""Stages in which the peak can occur. In each, memory is constant or grows with the number of layers. The exception is
"other layers", whose peak never exceeds that of the last layer, where the backward pass begins."""


def _register_stage_hooks(model: LanguageModel | RewardModel, ledger: AllocationTracker) -> None:
    """Register hooks that notify the tracker when the backward pass reaches the next stage."""
    layers = next(m for m in model.backbone.decoder.modules() if isinstance(m, nn.ModuleList))

    def when_reached(tensor: Any, stage: int) -> None:
        tensor = tensor[0] if isinstance(tensor, tuple) else tensor
        if tensor.requires_grad:
            tensor.register_hook(lambda grad: ledger.enter(stage))

    layers[-1].register_forward_hook(lambda layer, inputs, output: when_reached(output, 1))
    layers[-1].register_forward_pre_hook(lambda layer, inputs: when_reached(inputs, 2))
    layers[0].register_forward_pre_hook(lambda layer, inputs: when_reached(inputs, 3))


class AllocationTracker(TorchDispatchMode):
    """Counts FLOPs and the bytes of live tensors created in the block, with peaks for all, small and large tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.now = self.operations = self.stage = 0
        self.large = 0
        self.peaks = {(stage, kind): 0 for stage in STAGES for kind in ("peak", "small", "large")}
        self.sizes: dict[int, int] = {}

    def enter(self, stage: int) -> None:
        """Attribute further allocations to `stage`, if it is later than the current one."""
        self.stage = max(self.stage, stage)
        self._update_peaks()

    def _update_peaks(self) -> None:
        for kind, size in (("peak", self.now), ("small", self.now - self.large), ("large", self.large)):
            key = (STAGES[self.stage], kind)
            self.peaks[key] = max(self.peaks[key], size)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        known = {x.untyped_storage()._cdata for x in tree_leaves((args, kwargs)) if isinstance(x, Tensor)}
        out = func(*args, **kwargs)
        for tensor in tree_leaves(out):
            if isinstance(tensor, Tensor) and tensor.untyped_storage()._cdata not in known:
                self._add(tensor.untyped_storage())
        if func.overloadpacket in flop_registry:
            self.operations += flop_registry[func.overloadpacket](*args, **kwargs, out_val=out)
        return out

    def _add(self, storage: torch.UntypedStorage) -> None:
        key = storage._cdata
        if key not in self.sizes:
            self.sizes[key] = storage.nbytes()
            self.now += storage.nbytes()
            if storage.nbytes() >= LARGE_BLOCK_BYTES:
                self.large += storage.nbytes()
            self._update_peaks()
            weakref.finalize(storage, self._remove, key)

    def _remove(self, key: int) -> None:
        size = self.sizes.pop(key)
        self.now -= size
        if size >= LARGE_BLOCK_BYTES:
            self.large -= size


# --- stubs that save the same tensors for backward as the fast kernels, without computing anything ---


def _checkpoint_with_offload_stub(function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Checkpoint a layer whose inputs leave the device until the backward pass."""

    def pack(tensor: Tensor) -> Callable[[], Tensor]:
        return partial(tensor.new_empty(0).new_empty, tensor.shape)

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda allocate: allocate()):
        return checkpoint(function, *args, use_reentrant=False, **kwargs)


class _AttentionStub(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
        ctx.dtypes = q.dtype, k.dtype, v.dtype
        q, k, v = (x.transpose(0, 1).float().contiguous() for x in (q, k, v))
        ctx.save_for_backward(q, k, v, q.new_empty(q.shape[:2]))
        return torch.zeros_like(q).to(ctx.dtypes[2]).transpose(0, 1)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, ...]:
        grad = grad.transpose(0, 1).float().contiguous()
        grads = [torch.zeros_like(x) for x in ctx.saved_tensors[:3]]
        return tuple(x.to(dtype).transpose(0, 1) for x, dtype in zip(grads, ctx.dtypes, strict=True))


def _attention_stub(q: Tensor, k: Tensor, v: Tensor, *more: Any) -> Tensor:
    out: Tensor = _AttentionStub.apply(q, k, v)
    return out


class _LogProbsStub(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, logits: Tensor) -> Tensor:
        ctx.save_for_backward(logits)
        return logits.new_empty(len(logits), dtype=torch.float32)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> Tensor:
        return torch.empty_like(ctx.saved_tensors[0])


def _token_logprobs_stub(logits: Tensor, targets: Tensor, scale: float, with_entropy: bool) -> tuple[Tensor, ...]:
    result = _LogProbsStub.apply(logits)
    return (result, result) if with_entropy else (result,)
