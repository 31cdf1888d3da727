"""The compiled operations as functions of tensors. Each has the arguments of its plain version in `models` or `rollout`."""

from __future__ import annotations

import functools
import os
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
from torch import Tensor

from preftune.data.packing.batch import Layout
from preftune.models.cpu import kernels

NO_WINDOW = 2**40


@functools.cache
def _threads(process: int) -> ThreadPoolExecutor:
    """Threads that sleep while they have nothing to do. A forked process needs its own."""
    return ThreadPoolExecutor(os.cpu_count(), "preftune-cpu")


def _run(kernel: Any, *arguments: Any) -> None:
    """Run a kernel on as many threads as PyTorch uses. bf16 numbers are passed as their bits."""
    bits = lambda x: x.detach().view(torch.int16) if x.dtype == torch.bfloat16 else x.detach()
    arrays = [bits(x).numpy() if isinstance(x, Tensor) else x for x in arguments]
    count, pool = torch.get_num_threads(), _threads(os.getpid())
    others = [pool.submit(kernel, thread, count, *arrays) for thread in range(1, count)]
    kernel(0, count, *arrays)
    for other in others:
        other.result()


def _dtype(*tensors: Tensor) -> torch.dtype | None:
    """The type of the last one, if the kernels read them all: float32 or bf16 on a CPU."""
    readable = all(x.device.type == "cpu" and x.dtype in (torch.float32, torch.bfloat16) for x in tensors)
    return tensors[-1].dtype if readable else None


# --- attention over packed records --------------------------------------------------------------------------------------------


def _accepts_attention(
    q: Tensor, k: Tensor, v: Tensor, layout: Layout, window: Any, scaling: float, softcap: Any, sinks: Any
) -> Any:
    fits = softcap is None and sinks is None and q.shape[2] == v.shape[2] and q.shape[2] % kernels.LANES == 0
    return _dtype(q, k, v) and torch.float32 if fits else None  # one kernel for both types


def _attention(
    q: Tensor, k: Tensor, v: Tensor, layout: Layout, window: int | None, scaling: float, softcap: Any, sinks: Any
) -> Any:
    return _Attention.apply(q, k, v, layout, window, scaling)


class _Attention(torch.autograd.Function):
    """Keeps queries, keys, values and one number a query: scores are computed again in the backward pass (FlashAttention, 2205.14135)."""

    @staticmethod
    def forward(
        ctx: Any, q: Tensor, k: Tensor, v: Tensor, layout: Layout, window: int | None, scaling: float
    ) -> Tensor:
        ctx.dtypes = q.dtype, k.dtype, v.dtype
        q, k, v = (x.transpose(0, 1).float().contiguous() for x in (q, k, v))
        ctx.options = *_tables(layout), layout.shared, window or NO_WINDOW, np.float32(scaling)
        out, lse = torch.empty_like(q), q.new_empty(q.shape[:2])
        _run(kernels.attention, q, k, v, *ctx.options, out, lse)
        ctx.save_for_backward(q, k, v, lse)
        return out.to(ctx.dtypes[2]).transpose(0, 1)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        q, k, v, lse = ctx.saved_tensors
        rows, _, _, shared, *_ = ctx.options
        d_q, d_k, d_v = torch.empty_like(q), *(x.new_empty((len(rows), *x.shape[1:])) for x in (k, v))
        _run(
            kernels.attention_backward,
            q,
            k,
            v,
            grad.transpose(0, 1).float().contiguous(),
            lse,
            *ctx.options,
            d_q,
            d_k,
            d_v,
        )
        if shared:
            d_k, d_v = (torch.zeros_like(k).index_add_(0, rows, d) for d in (d_k, d_v))
        return (
            *(d.to(dtype).transpose(0, 1) for d, dtype in zip((d_q, d_k, d_v), ctx.dtypes, strict=True)),
            None,
            None,
            None,
        )


@functools.lru_cache(maxsize=16)
def _tables(layout: Layout) -> tuple[Tensor, np.ndarray, np.ndarray]:
    """The layout as the kernel reads it: the row of each token, the branches, and the first branch of each record."""
    branches, records, start = [], [0], 0
    for prompt, responses in layout.records:
        for tokens, before in ((prompt, 0), *((n, prompt) for n in responses)):
            branches.append((start, tokens, before))
            start += tokens
        records.append(len(branches))
    return layout.spread(torch.arange(layout.shared + sum(layout.own))), np.array(branches), np.array(records)


# --- attention of a decoding step ---------------------------------------------------------------------------------------------


def _accepts_decoding(q: Tensor, k: Tensor, v: Tensor, *more: Any) -> torch.dtype | None:
    *_, softcap, sinks = more
    fits = softcap is None and sinks is None and q.shape[2] == v.shape[2] and q.shape[2] % kernels.LANES == 0
    return _dtype(q, k, v) if fits else None


def _decode_attention(q: Tensor, k: Tensor, v: Tensor, *more: Any) -> Tensor:
    *stores, rows, window, scaling, _, _ = more
    out = torch.empty_like(q, dtype=torch.float32, memory_format=torch.contiguous_format)
    q, k, v = q.float().contiguous(), k.contiguous(), v.contiguous()
    lengths = rows.prompt.new_zeros(len(rows.slots)).scatter_(0, rows.place // rows.slots.shape[1], rows.prompt)
    _run(kernels.decode, q, k, v, *stores, rows.slots, lengths, rows.own, window or NO_WINDOW, np.float32(scaling), out)
    return out.to(v.dtype)


# --- log-probabilities --------------------------------------------------------------------------------------------------------


def _accepts_logprobs(logits: Tensor, targets: Tensor, scale: float, with_entropy: bool) -> torch.dtype | None:
    return _dtype(logits) if scale > 0 else None


def _token_logprobs(logits: Tensor, targets: Tensor, scale: float, with_entropy: bool) -> tuple[Tensor, ...]:
    both: tuple[Tensor, ...] = _LogProbs.apply(logits, targets, scale)
    return both if with_entropy else both[:1]


class _LogProbs(torch.autograd.Function):
    """Reads the logits once in each direction, in their own type, and keeps nothing else of their size."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor, targets: Tensor, scale: float) -> tuple[Tensor, Tensor]:
        logits, ctx.scale = logits.contiguous(), scale
        lse, entropy = (logits.new_empty(len(logits), dtype=torch.float32) for _ in range(2))
        _run(kernels.log_sums, logits, np.float32(scale), lse, entropy)
        ctx.save_for_backward(logits, targets, lse, entropy)
        return logits.gather(1, targets.unsqueeze(1)).squeeze(1).float() * scale - lse, entropy

    @staticmethod
    def backward(ctx: Any, grad: Tensor, grad_entropy: Tensor) -> tuple[Tensor, None, None]:
        logits, targets, lse, entropy = ctx.saved_tensors
        out = torch.empty_like(logits)
        grads = grad.contiguous(), grad_entropy.contiguous()
        _run(kernels.log_sums_backward, logits, targets.contiguous(), np.float32(ctx.scale), lse, entropy, *grads, out)
        return out, None, None


OPERATIONS = {
    "attention": (_accepts_attention, _attention),
    "decode_attention": (_accepts_decoding, _decode_attention),
    "token_logprobs": (_accepts_logprobs, _token_logprobs),
}
"""Name -> the type of the numbers if it accepts these arguments, else None; and the operation itself."""
