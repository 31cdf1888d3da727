"""Chunked log-probabilities of target tokens from hidden states, without materialising the logits of all positions."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from preftune.models.cpu import with_cpu_kernel
from preftune.models.fused import logprobs_and_entropy, uses_fused_kernels
from preftune.models.token_rows import TokenRows
from preftune.utils.device import is_gpu

CHUNK_BYTES = 128 * 2**20
"""Size of the fp32 logits computed at once. A chunk's logits are recomputed in the backward pass."""
GPU_CHUNK_BYTES = 4 * CHUNK_BYTES
"""The chunk size on a GPU, where reading the whole head for each chunk takes longer than the matmul."""
KEPT_BYTES = 256 * 2**20
"""Logits up to this size, in the compute dtype, form one chunk that is kept for the backward pass instead."""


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
    token_rows: TokenRows | None = None,
) -> tuple[Tensor, ...]:
    """Compute [M] fp32 log-probabilities of `targets` [M] from `hidden` [M, D] and the language head's `weight` [V, D].

    `with_entropy` also returns the [M] entropies (nats) of the tokens' distributions. `token_rows` change `weight`.

    Logits are `scale * cap(hidden @ weight.T + bias)`, with cap(z) = softcap * tanh(z / softcap) if a soft cap is set.
    The matmul runs in `compute`, the softmax in fp32 (in float64 for a float64 matmul).
    """
    options = (bias, scale, softcap, compute, with_entropy, token_rows)
    if len(hidden) * len(weight) * compute.itemsize <= KEPT_BYTES:
        return _chunk_logprobs(hidden, weight, targets, *options)
    chunk_bytes = GPU_CHUNK_BYTES if is_gpu(hidden.device) else CHUNK_BYTES
    rows = max(1, chunk_bytes // (4 * len(weight)))
    chunks = zip(hidden.split(rows), targets.split(rows), strict=True)
    cast = weight.detach().to(compute)  # cast once, not for each chunk in each direction
    results = [
        checkpoint(_chunk_logprobs, states, weight, ids, *options, cast, use_reentrant=False, preserve_rng_state=False)
        for states, ids in chunks
    ]
    return tuple(torch.cat(part) for part in zip(*results, strict=True))


def _chunk_logprobs(
    hidden: Tensor,
    weight: Tensor,
    targets: Tensor,
    bias: Tensor | None,
    scale: float,
    softcap: float | None,
    compute: torch.dtype,
    with_entropy: bool,
    token_rows: TokenRows | None,
    cast: Tensor | None = None,
) -> tuple[Tensor, ...]:
    hidden = hidden.to(compute)
    if cast is None or weight.dtype == compute:
        products = hidden @ weight.to(compute).T
    else:
        products = _CastWeightMatmul.apply(hidden, weight, cast)
    if token_rows is not None:
        products = token_rows.add_to_logits(products, hidden)
    if uses_fused_kernels(products):
        logprobs, entropy = logprobs_and_entropy(products, targets, bias, scale, softcap)
        return (logprobs, entropy) if with_entropy else (logprobs,)
    return token_logprobs(apply_bias_and_softcap(products, bias, softcap), targets, scale, with_entropy)


class _CastWeightMatmul(torch.autograd.Function):
    """hidden @ weight.T, computed with a `cast` copy of the weight. Gradients accumulate in the weight's dtype."""

    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, cast: Tensor) -> Tensor:
        ctx.save_for_backward(hidden, cast)
        ctx.dtype = weight.dtype
        return hidden @ cast.T

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        hidden, cast = ctx.saved_tensors
        hidden_needs_grad, weight_needs_grad, _ = ctx.needs_input_grad
        d_hidden = d_weight = None
        if hidden_needs_grad:
            d_hidden = grad @ cast
        if weight_needs_grad:
            d_weight = (grad.T @ hidden).to(ctx.dtype)
        return d_hidden, d_weight, None


def apply_bias_and_softcap(products: Tensor, bias: Tensor | None, softcap: float | None) -> Tensor:
    """Apply the bias and the soft cap, in fp32 or higher precision, to the language head's [.., V] matmul output."""
    if bias is None and softcap is None:
        return products
    logits = products.to(torch.promote_types(products.dtype, torch.float32))
    if bias is not None:
        logits = logits + bias
    if softcap is not None:
        logits = softcap * torch.tanh(logits / softcap)
    return logits


def _example_arguments(dtype: torch.dtype) -> tuple[Any, ...]:
    return torch.randn(3, 700).to(dtype).requires_grad_(), torch.tensor([5, 0, 699]), 0.7, True


@with_cpu_kernel("token_logprobs", _example_arguments)
def token_logprobs(logits: Tensor, targets: Tensor, scale: float, with_entropy: bool) -> tuple[Tensor, ...]:
    """Compute [B] log-probabilities of `targets` [B] under softmax(scale * logits [B, V]), in fp32 or higher precision.

    `with_entropy` also returns the [B] entropies.
    """
    logp = torch.log_softmax(logits.to(torch.promote_types(logits.dtype, torch.float32)) * scale, -1)
    target_logp = logp.gather(1, targets.unsqueeze(1)).squeeze(1)
    if not with_entropy:
        return (target_logp,)
    return target_logp, -torch.linalg.vecdot(logp.exp(), logp)
