"""The device and number format that a command computes with."""

from __future__ import annotations

import functools
import os
import random
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from preftune.errors import UserError
from preftune.language import t

GPUS = ("cuda", "xpu", "mps")
"""PyTorch's names for GPUs of NVIDIA and AMD, of Intel, and of Apple."""
CPU = torch.device("cpu")
VARIABLE = "PREFTUNE_DEVICE"
"""The environment variable that says what `auto` means."""
PRECISION_VARIABLE = "PREFTUNE_PRECISION"
"""The environment variable that sets what `precision=auto` means, instead of the hardware."""
DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}


def find_device(wanted: str = "auto") -> torch.device:
    """`wanted` is auto, cpu, or a kind of GPU. Raises UserError for a GPU that is not there.

    auto takes a GPU where there is one. One of Intel or Apple must give the CPU's numbers first: their kernels are young.
    """
    where = "device"
    if wanted == "auto" and VARIABLE in os.environ:
        wanted, where = os.environ[VARIABLE], VARIABLE
    if wanted not in ("auto", "cpu", *GPUS):
        raise UserError(
            t("there is no device {wanted!r}", wanted),
            where=where,
            fix=t("Choose from auto, cpu, {gpus}.", ", ".join(GPUS)),
        )
    place = {kind: torch.device(kind, 0 if kind == "mps" else int(os.environ.get("LOCAL_RANK", 0))) for kind in GPUS}
    usable = [kind for kind in GPUS if torch.get_device_module(kind).is_available()]
    if "mps" in usable and int(os.environ.get("WORLD_SIZE", 1)) > 1:
        usable.remove("mps")  # PyTorch has no messages between processes on it
    if wanted == "auto":
        return next((place[kind] for kind in usable if kind == "cuda" or computes_right(place[kind])), CPU)
    if wanted != "cpu" and wanted not in usable:
        raise UserError(
            t("there is no {wanted} device here", wanted.upper()), where=where, fix="Use device=auto or device=cpu."
        )
    return CPU if wanted == "cpu" else place[wanted]


@functools.cache
def computes_right(device: torch.device) -> bool:
    """Whether a small layer, its gradients and a step of AdamW give the CPU's numbers on this device."""

    def results(place: torch.device) -> list[Tensor]:
        draw = torch.Generator().manual_seed(0)
        x, weight, head = (
            torch.randn(size, generator=draw).to(place).requires_grad_()
            for size in ((1, 4, 24, 16), (16, 16), (99, 16))
        )
        seen = torch.ones(24, 24, dtype=torch.bool).tril().to(place)
        attended = F.scaled_dot_product_attention(x @ weight, x, F.silu(x), attn_mask=seen)
        states = (attended * torch.rsqrt(attended.square().mean(-1, keepdim=True) + 1e-5)).flatten(0, 2)
        targets = torch.arange(96).to(place)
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
            torch.allclose(ours.cpu(), right, rtol=1e-3, atol=1e-4)
            for ours, right in zip(results(device), results(CPU), strict=True)
        )
    except (RuntimeError, TypeError, NotImplementedError):  # an operation that PyTorch lacks there
        return False


@functools.cache
def exact_device(device: torch.device) -> torch.device:
    """The device, or the CPU for a device without float64, as Apple's: losses and cumulative probabilities need it."""
    try:
        torch.ones(2, device=device).double().sum()
    except (RuntimeError, TypeError):
        return CPU
    return device


def compute_dtype(precision: str, device: torch.device) -> torch.dtype:
    """Return the dtype of matrix products for `precision`: fp32, bf16 or auto.

    auto follows `PREFTUNE_PRECISION` if it is set, and the hardware otherwise. Raises UserError for an unknown value of the variable.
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
    """Return bf16 if the hardware supports it natively (AMX, AVX512-BF16, Ampere and later, Intel GPUs), otherwise fp32."""
    if device.type == "cuda":
        return torch.bfloat16 if torch.cuda.get_device_capability(device) >= (8, 0) else torch.float32
    if device.type == "xpu":
        return torch.bfloat16 if torch.xpu.is_bf16_supported(including_emulation=False) else torch.float32
    if device.type == "mps":  # products in bf16 are no faster there
        return torch.float32
    cpu = Path("/proc/cpuinfo")
    flags = cpu.read_text() if cpu.exists() else ""
    return torch.bfloat16 if "amx_bf16" in flags or "avx512_bf16" in flags else torch.float32


def about_products(precision: str, device: torch.device) -> list[str]:
    """A line about an older GPU, where `auto` means fp32."""
    if precision != "auto" or device.type != "cuda" or compute_dtype(precision, device) != torch.float32:
        return []
    if detect_dtype(device) != torch.float32:  # the environment asked for fp32
        return []
    name = torch.cuda.get_device_name(device)
    return [t("This GPU ({name}) has no bf16, so it computes in fp32: the same results, several times slower.", name)]


def memory(device: torch.device) -> tuple[int, int]:
    """Bytes of a device's memory that are free for tensors, and all that this process may use. Of a CPU's both are all."""
    if device.type == "mps":
        whole = torch.mps.recommended_max_memory()
        return whole - torch.mps.driver_allocated_memory(), whole
    if device.type in GPUS:
        gpu = torch.get_device_module(device)
        try:
            free, whole = gpu.mem_get_info(device)
        except RuntimeError:  # Intel's integrated GPUs do not say; they share the machine's memory
            whole = gpu.get_device_properties(device).total_memory
            return whole - gpu.memory_allocated(device), whole
        return free + gpu.memory_reserved(device) - gpu.memory_allocated(device), whole  # PyTorch keeps what was freed
    whole = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    return whole, whole


def seed_everything(seed: int) -> None:
    """Seed every global random generator."""
    random.seed(seed)
    np.random.seed(seed)
    torch.manual_seed(seed)
