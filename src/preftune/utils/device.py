"""Device and precision selection (CPU, CUDA, XPU, MPS; fp32, bf16), device memory, and seeding."""

from __future__ import annotations

import functools
import os
import random
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from preftune.errors import UserError
from preftune.language import t

GPU_TYPES = ("cuda", "xpu", "mps")
"""PyTorch's device types for NVIDIA and AMD GPUs, Intel GPUs, and Apple GPUs."""
CPU = torch.device("cpu")
DEVICE_VARIABLE = "PREFTUNE_DEVICE"
"""The environment variable that sets what `device=auto` means."""
PRECISION_VARIABLE = "PREFTUNE_PRECISION"
"""The environment variable that sets what `precision=auto` means, instead of the hardware."""
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}


@dataclass(frozen=True)
class DeviceProfile:
    """What decides the code path on a type of device. Other modules ask it, and do not test `device.type`.

    The GPU rehearsal (`tests/rehearsal`) can then take every path of a GPU by replacing the CPU's profile.
    """

    is_gpu: bool
    """Whether it wants large batches and few synchronizations. Otherwise the CPU kernels are used."""
    has_own_memory: bool = False
    """Whether its memory is separate from the CPU's, so that offloading frees some."""
    compiles: bool = False
    """Whether torch.compile generates its fused kernels and FlexAttention."""
    colocates_vllm: bool = False
    """Whether vLLM can share it with the trainer, with sleep mode and CUDA IPC."""


DEVICE_PROFILES = {
    "cpu": DeviceProfile(is_gpu=False),
    "cuda": DeviceProfile(is_gpu=True, has_own_memory=True, compiles=True, colocates_vllm=True),
    "xpu": DeviceProfile(is_gpu=True, has_own_memory=True, compiles=True),
    "mps": DeviceProfile(is_gpu=True),
}
_OTHER_DEVICE_PROFILE = DeviceProfile(is_gpu=True, has_own_memory=True)


def get_device_profile(device: torch.device | str) -> DeviceProfile:
    """Return the profile of a device or a device type."""
    kind = device if isinstance(device, str) else device.type
    return DEVICE_PROFILES.get(kind, _OTHER_DEVICE_PROFILE)


def is_gpu(device: torch.device | str) -> bool:
    """Return whether a device or a device type takes the code paths of a GPU."""
    return get_device_profile(device).is_gpu


def find_device(wanted: str = "auto") -> torch.device:
    """Resolve `wanted` (auto, cpu or a GPU type) to a device. Raises UserError if that GPU is not available.

    auto prefers a GPU. An Intel or Apple GPU must first reproduce the CPU's results, because their kernels are
    immature.
    """
    where = "device"
    if wanted == "auto" and DEVICE_VARIABLE in os.environ:
        wanted, where = os.environ[DEVICE_VARIABLE], DEVICE_VARIABLE
    if wanted not in ("auto", "cpu", *GPU_TYPES):
        raise UserError(
            t("there is no device {wanted!r}", wanted),
            where=where,
            fix=t("Choose from auto, cpu, {gpus}.", ", ".join(GPU_TYPES)),
        )
    devices = {
        kind: torch.device(kind, 0 if kind == "mps" else int(os.environ.get("LOCAL_RANK", 0))) for kind in GPU_TYPES
    }
    usable = [kind for kind in GPU_TYPES if torch.get_device_module(kind).is_available()]
    if "mps" in usable and int(os.environ.get("WORLD_SIZE", 1)) > 1:
        usable.remove("mps")  # torch.distributed does not support it
    if wanted == "auto":
        return next((devices[kind] for kind in usable if kind == "cuda" or matches_cpu_results(devices[kind])), CPU)
    if wanted == "cpu":
        return CPU
    if wanted not in usable:
        raise UserError(
            t("there is no {wanted} device here", wanted.upper()), where=where, fix="Use device=auto or device=cpu."
        )
    return devices[wanted]


@functools.cache
def matches_cpu_results(device: torch.device) -> bool:
    """Return whether a small layer, its gradients and an AdamW step match the CPU's results on this device."""

    def results(target: torch.device) -> list[Tensor]:
        generator = torch.Generator().manual_seed(0)
        x, weight, head = (
            torch.randn(size, generator=generator).to(target).requires_grad_()
            for size in ((1, 4, 24, 16), (16, 16), (99, 16))
        )
        causal_mask = torch.ones(24, 24, dtype=torch.bool).tril().to(target)
        attended = F.scaled_dot_product_attention(x @ weight, x, F.silu(x), attn_mask=causal_mask)
        states = (attended * torch.rsqrt(attended.square().mean(-1, keepdim=True) + 1e-5)).flatten(0, 2)
        targets = torch.arange(96).to(target)
        logprobs = torch.log_softmax(states @ head.T, -1).gather(1, targets[:, None])
        logprobs.mean().backward()
        torch.optim.AdamW([weight], lr=0.1, fused=True).step()
        return [
            logprobs.detach(),
            weight.detach(),
            *(tensor.grad for tensor in (x, weight, head) if tensor.grad is not None),
        ]

    try:
        return all(
            torch.allclose(actual.cpu(), expected, rtol=1e-3, atol=1e-4)
            for actual, expected in zip(results(device), results(CPU), strict=True)
        )
    except (RuntimeError, TypeError, NotImplementedError):  # an operation is not implemented on this device
        return False


@functools.cache
def float64_device(device: torch.device) -> torch.device:
    """Return `device`, or the CPU if it lacks float64 (as MPS does), which losses and cumulative probabilities need."""
    try:
        torch.ones(2, device=device).double().sum()
    except (RuntimeError, TypeError):
        return CPU
    return device


def compute_dtype(precision: str, device: torch.device) -> torch.dtype:
    """Return the dtype of matrix products for `precision`: fp32, bf16 or auto.

    auto follows `PREFTUNE_PRECISION` if it is set, and the hardware otherwise. Raises UserError for an unknown value of
    the variable.
    """
    if precision == "auto":
        precision = os.environ.get(PRECISION_VARIABLE) or "auto"
    if precision == "auto":
        return detect_dtype(device)
    if precision not in DTYPES:
        raise UserError(
            t("unknown precision {precision!r}", precision),
            where=PRECISION_VARIABLE,
            fix="Choose from auto, fp32, bf16.",
        )
    return DTYPES[precision]


def detect_dtype(device: torch.device) -> torch.dtype:
    """Return bf16 if the hardware supports it natively (AMX, AVX512-BF16, Ampere or later, Intel GPUs), else fp32."""
    if device.type == "cuda":
        return torch.bfloat16 if torch.cuda.get_device_capability(device) >= (8, 0) else torch.float32
    if device.type == "xpu":
        return torch.bfloat16 if torch.xpu.is_bf16_supported(including_emulation=False) else torch.float32
    if device.type == "mps":  # matrix products in bf16 are no faster there
        return torch.float32
    cpu = Path("/proc/cpuinfo")
    flags = cpu.read_text() if cpu.exists() else ""
    if "amx_bf16" in flags or "avx512_bf16" in flags:
        return torch.bfloat16
    return torch.float32


def precision_notices(precision: str, device: torch.device) -> list[str]:
    """Return a notice if `auto` falls back to fp32 on an older GPU, otherwise an empty list."""
    if precision != "auto" or device.type != "cuda" or compute_dtype(precision, device) != torch.float32:
        return []
    if detect_dtype(device) != torch.float32:  # the environment asked for fp32
        return []
    name = torch.cuda.get_device_name(device)
    return [t("This GPU ({name}) has no bf16, so it computes in fp32: the same results, several times slower.", name)]


def get_memory_info(device: torch.device) -> tuple[int, int]:
    """Return the free and the total bytes of device memory for this process. On a CPU, both are the total."""
    if device.type == "mps":
        total = torch.mps.recommended_max_memory()
        return total - torch.mps.driver_allocated_memory(), total
    if device.type in GPU_TYPES:
        gpu = torch.get_device_module(device)
        try:
            free, total = gpu.mem_get_info(device)
        except RuntimeError:  # Intel's integrated GPUs share the host's memory and do not report it
            total = gpu.get_device_properties(device).total_memory
            return total - gpu.memory_allocated(device), total
        # Memory in PyTorch's caching allocator counts as free.
        return free + gpu.memory_reserved(device) - gpu.memory_allocated(device), total
    return _get_host_memory_info()


def _get_host_memory_info() -> tuple[int, int]:
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    return total, total


def seed_everything(seed: int) -> None:
    """Seed every global random generator."""
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)
