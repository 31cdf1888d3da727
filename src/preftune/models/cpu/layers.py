"""Memory-efficient RMSNorm and SwiGLU for CPUs, where activation memory limits the size of a micro-batch.

PyTorch saves every intermediate result of a norm and of a gated feed-forward block. Here a norm saves only its input,
and the block recomputes its activation. A module is patched only if its results stay the same. On a GPU these layers
are not used.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from preftune.models import fused
from preftune.models.cpu import cpu_kernels_enabled
from preftune.models.fused import get_patched_formula, replace_forwards
from preftune.utils.device import is_gpu


class RMSNorm(torch.autograd.Function):
    """weight * x / sqrt(mean(x^2) + eps) over the last dimension (arXiv 1910.07467, eq. 4).

    It saves only x and one scale per row for the backward pass.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, eps: float) -> Tensor:
        scale = torch.rsqrt(x.square().mean(-1, keepdim=True) + eps)
        ctx.save_for_backward(x, weight, scale)
        return (x * scale).mul_(weight)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor, None]:
        x, weight, scale = ctx.saved_tensors
        d_weight = (grad * x).mul_(scale).flatten(0, -2).sum(0)
        d_normed = grad * weight
        mean = torch.linalg.vecdot(d_normed, x).unsqueeze(-1) / x.shape[-1]
        return d_normed.mul_(scale).addcmul_(x, -mean * scale**3), d_weight, None


class GatedSiLU(torch.autograd.Function):
    """silu(gate) * up, recomputed in the backward pass."""

    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor) -> Tensor:
        ctx.save_for_backward(gate, up)
        return F.silu(gate).mul_(up)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
        gate, up = ctx.saved_tensors
        return torch.ops.aten.silu_backward(grad * up, gate), F.silu(gate).mul_(grad)


def memory_efficient_rms_norm(x: Tensor, weight: Tensor, eps: float) -> Tensor:
    """Apply RMSNorm: the memory-efficient one if input and weight share a dtype precise enough to sum squares."""
    if x.dtype == weight.dtype and x.itemsize >= 4:
        normed: Tensor = RMSNorm.apply(x, weight, eps)
        return normed
    return fused.norm(x, weight, eps)


def use_memory_efficient_layers(model: nn.Module) -> None:
    """Patch a CPU model's norms and feed-forward blocks in place, if they have a known form."""
    if cpu_kernels_enabled() and not any(is_gpu(parameter.device) for parameter in model.parameters()):
        replace_forwards(model, norms=(memory_efficient_rms_norm,), gates=(GatedSiLU.apply,))


def restore_original_layers(model: nn.Module) -> None:
    """Undo `use_memory_efficient_layers`, for a model that moves to a GPU."""
    for module in model.modules():
        if get_patched_formula(module) in (memory_efficient_rms_norm, GatedSiLU.apply):
            del module.forward
