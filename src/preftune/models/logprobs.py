"""Log-probabilities of chosen tokens from hidden states, without the logits of all positions in memory at once."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from preftune.models.cpu import faster

CHUNK_BYTES = 128 * 2**20
"""Logits computed at once, in fp32. Those of a chunk are computed again in the backward pass."""
GPU_CHUNK_BYTES = 4 * CHUNK_BYTES
"""The same on a GPU: each chunk reads the whole head, which takes longer there than its products."""
KEPT_BYTES = 256 * 2**20
"""Logits up to this size, in the type of the products, are one chunk that is kept for the backward pass instead."""


def chunked_logprobs(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    *,
    bias: Tensor | None = None,
    scale: float = 1.0,
    softcap: float | None = None,
    compute: torch.dtype = torch.float32,
    with_entropy: bool = False,
) -> tuple[Tensor, ...]:
    """[M] fp32 log-probabilities of `targets` [M] given `hidden` [M, D] and the language head's `weight` [V, D].

    `with_entropy` adds the [M] entropies (nats) of the tokens' distributions.

    Logits are `scale * cap(hidden @ weight.T + bias)`, cap(z) = softcap * tanh(z / softcap) where a soft cap is set; products run in
    `compute`, softmax in fp32 (in float64 for float64 products).
    """
    options = (bias, scale, softcap, compute, with_entropy)
    if len(hidden) * len(weight) * compute.itemsize <= KEPT_BYTES:
        return _logprobs(hidden, weight, targets, *options)
    rows = max(1, (CHUNK_BYTES if hidden.device.type == "cpu" else GPU_CHUNK_BYTES) // (4 * len(weight)))
    chunks = zip(hidden.split(rows), targets.split(rows), strict=True)
    cast = weight.detach().to(compute)  # once, and not for each chunk in each direction
    made = [
        checkpoint(_logprobs, h, weight, t, *options, cast, use_reentrant=False, preserve_rng_state=False)
        for h, t in chunks
    ]
    return tuple(torch.cat(part) for part in zip(*made, strict=True))


def _logprobs(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    bias: Tensor | None,
    scale: float,
    softcap: float | None,
    compute: torch.dtype,
    with_entropy: bool,
    cast: Tensor | None = None,
) -> tuple[Tensor, ...]:
    hidden = hidden.to(compute)
    products = (
        hidden @ weight.to(compute).T
        if cast is None or weight.dtype == compute
        else _Products.apply(hidden, weight, cast)
    )
    return token_logprobs(finish_logits(products, bias, softcap), targets, scale, with_entropy)


class _Products(torch.autograd.Function):
    """hidden @ weight.T, computed with a `cast` copy of the weight, whose gradients are added up in the weight's own type."""

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, cast: Tensor) -> Tensor:
        ctx.save_for_backward(hidden, cast)
        ctx.dtype = weight.dtype
        return hidden @ cast.T

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        hidden, cast = ctx.saved_tensors
        for_hidden, for_weight, _ = ctx.needs_input_grad
        return grad @ cast if for_hidden else None, (grad.T @ hidden).to(ctx.dtype) if for_weight else None, None


def finish_logits(products: Tensor, bias: Tensor | None, softcap: float | None) -> Tensor:
    """Logits [.., V] from the products of hidden states with the language head's weight: bias added and capped, in fp32 or better."""
    if bias is None and softcap is None:
        return products
    logits = products.to(torch.promote_types(products.dtype, torch.float32))
    logits = logits if bias is None else logits + bias
    return logits if softcap is None else softcap * torch.tanh(logits / softcap)


def _example(dtype: torch.dtype) -> tuple[Any, ...]:
    return torch.randn(3, 700).to(dtype).requires_grad_(), torch.tensor([5, 0, 699]), 0.7, True


@faster("token_logprobs", _example)
def token_logprobs(logits: Tensor, targets: Tensor, scale: float, with_entropy: bool) -> tuple[Tensor, ...]:
    """[B] log-probabilities of `targets` [B] under softmax(scale * logits [B, V]), in fp32 or better; if asked also [B] entropies."""
    logp = torch.log_softmax(logits.to(torch.promote_types(logits.dtype, torch.float32)) * scale, -1)
    picked = logp.gather(1, targets.unsqueeze(1)).squeeze(1)
    return (picked, -torch.linalg.vecdot(logp.exp(), logp)) if with_entropy else (picked,)
