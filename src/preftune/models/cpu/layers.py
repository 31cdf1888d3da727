"""Layers that keep less for the backward pass, for models on a CPU, where memory is what limits a micro-batch.

PyTorch keeps every intermediate result of a norm and of a gated feed-forward block. Here a norm keeps its input, and the block computes its
activation again. Only modules whose own results agree are changed. A model on a GPU runs its own code.
"""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from preftune.models import fused
from preftune.models.cpu import wanted
from preftune.models.fused import formula_of, replace_forwards


class RMSNorm(torch.autograd.Function):
    """weight * x / sqrt(mean(x^2) + eps) over the last dimension (arXiv 1910.07467, eq. 4); keeps x and one number a row."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, eps: float) -> Tensor:
        scale = torch.rsqrt(x.square().mean(-1, keepdim=True) + eps)
        ctx.save_for_backward(x, weight, scale)
        return (x * scale).mul_(weight)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor, None]:
        x, weight, scale = ctx.saved_tensors
        d_weight = (grad * x).mul_(scale).flatten(0, -2).sum(0)
        slope = grad * weight
        mean = torch.linalg.vecdot(slope, x).unsqueeze(-1) / x.shape[-1]
        return slope.mul_(scale).addcmul_(x, -mean * scale**3), d_weight, None


class GatedSiLU(torch.autograd.Function):
    """silu(gate) * up, computed again in the backward pass."""

    @staticmethod
    def forward(ctx: Any, gate: Tensor, up: Tensor) -> Tensor:
        ctx.save_for_backward(gate, up)
        return F.silu(gate).mul_(up)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor, Tensor]:
        gate, up = ctx.saved_tensors
        return torch.ops.aten.silu_backward(grad * up, gate), F.silu(gate).mul_(grad)


def norm(x: Tensor, weight: Tensor, eps: float) -> Tensor:
    """The norm that keeps less, where input and weight have one type that is precise enough to add up squares."""
    normed: Tensor = (
        RMSNorm.apply(x, weight, eps) if x.dtype == weight.dtype and x.itemsize >= 4 else fused.norm(x, weight, eps)
    )
    return normed


def save_memory(model: nn.Module) -> None:
    """Change the norms and feed-forward blocks of a model on a CPU, where they have the usual form, in place."""
    if wanted() and all(parameter.device.type == "cpu" for parameter in model.parameters()):
        replace_forwards(model, norms=(norm,), gates=(GatedSiLU.apply,))


def run_own_code(model: nn.Module) -> None:
    """Undo `save_memory`, for a model that moves to a GPU."""
    for module in model.modules():
        if formula_of(module) in (norm, GatedSiLU.apply):
            del module.forward
