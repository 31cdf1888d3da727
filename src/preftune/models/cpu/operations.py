"""PyTorch wrappers of the numba kernels. Each has the same arguments as the plain implementation that it replaces."""

from __future__ import annotations

import functools
import os
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
from torch import Tensor

from preftune.data.packing.batch import PackedLayout
from preftune.models.cpu import kernels
from preftune.utils.device import is_gpu

NO_WINDOW = 2**40


@functools.cache
def _get_thread_pool(process: int) -> ThreadPoolExecutor:
    """Return the thread pool of a process: a forked process needs its own. Idle threads sleep."""
    return ThreadPoolExecutor(os.cpu_count(), "preftune-cpu")


def _to_kernel_argument(value: Any) -> Any:
    """Convert a tensor to a numpy array, with bf16 as its int16 bits. Other values are returned unchanged."""
    if not isinstance(value, Tensor):
        return value
    tensor = value.detach()
    if tensor.dtype == torch.bfloat16:
        tensor = tensor.view(torch.int16)
    return tensor.numpy()


def _run_kernel(kernel: Any, *arguments: Any) -> None:
    """Run a kernel on as many threads as PyTorch uses."""
    arrays = [_to_kernel_argument(argument) for argument in arguments]
    count = torch.get_num_threads()
    pool = _get_thread_pool(os.getpid())
    futures = [pool.submit(kernel, thread, count, *arrays) for thread in range(1, count)]
    kernel(0, count, *arrays)
    for future in futures:
        future.result()


def _supported_dtype(*tensors: Tensor) -> torch.dtype | None:
    """Return the last tensor's dtype if the kernels support all tensors (float32 or bf16 on a CPU), else None."""
    supported = all(not is_gpu(x.device) and x.dtype in (torch.float32, torch.bfloat16) for x in tensors)
    return tensors[-1].dtype if supported else None


# --- attention over packed records ------------------------------------------------------------------------------------


def _supports_attention(q: Tensor, v: Tensor, softcap: Any, sinks: Any) -> bool:
    """Return whether the attention kernels support these options and head widths."""
    if softcap is not None or sinks is not None:
        return False
    return q.shape[2] == v.shape[2] and q.shape[2] % kernels.LANES == 0


def _accepts_attention(
    q: Tensor, k: Tensor, v: Tensor, layout: PackedLayout, window: Any, scaling: float, softcap: Any, sinks: Any
) -> Any:
    if _supports_attention(q, v, softcap, sinks) and _supported_dtype(q, k, v):
        return torch.float32  # one kernel for both dtypes
    return None


def _attention(
    q: Tensor, k: Tensor, v: Tensor, layout: PackedLayout, window: int | None, scaling: float, softcap: Any, sinks: Any
) -> Any:
    return _Attention.apply(q, k, v, layout, window, scaling)


class _Attention(torch.autograd.Function):
    """Saves queries, keys, values and one number per query, and recomputes the scores (FlashAttention, 2205.14135)."""

    @staticmethod
    def forward(
        ctx: Any, q: Tensor, k: Tensor, v: Tensor, layout: PackedLayout, window: int | None, scaling: float
    ) -> Tensor:
        ctx.dtypes = q.dtype, k.dtype, v.dtype
        q, k, v = (x.transpose(0, 1).float().contiguous() for x in (q, k, v))
        ctx.options = *_build_layout_tables(layout), layout.shared, window or NO_WINDOW, np.float32(scaling)
        out = torch.empty_like(q)
        lse = q.new_empty(q.shape[:2])
        _run_kernel(kernels.attention, q, k, v, *ctx.options, out, lse)
        ctx.save_for_backward(q, k, v, lse)
        return out.to(ctx.dtypes[2]).transpose(0, 1)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        q, k, v, lse = ctx.saved_tensors
        rows, _, _, shared, *_ = ctx.options
        d_q = torch.empty_like(q)
        d_k = k.new_empty((len(rows), *k.shape[1:]))
        d_v = v.new_empty((len(rows), *v.shape[1:]))
        grad = grad.transpose(0, 1).float().contiguous()
        _run_kernel(kernels.attention_backward, q, k, v, grad, lse, *ctx.options, d_q, d_k, d_v)
        if shared:
            d_k = torch.zeros_like(k).index_add_(0, rows, d_k)
            d_v = torch.zeros_like(k).index_add_(0, rows, d_v)
        gradients = [d.to(dtype).transpose(0, 1) for d, dtype in zip((d_q, d_k, d_v), ctx.dtypes, strict=True)]
        return *gradients, None, None, None


@functools.lru_cache(maxsize=16)
def _build_layout_tables(layout: PackedLayout) -> tuple[Tensor, np.ndarray, np.ndarray]:
    """Return the layout as the kernel reads it: each token's row, the branches, and each record's first branch."""
    branches = []
    records = [0]
    start = 0
    for prompt, responses in layout.records:
        branches.append((start, prompt, 0))
        start += prompt
        for tokens in responses:
            branches.append((start, tokens, prompt))
            start += tokens
        records.append(len(branches))
    return layout.spread(torch.arange(layout.shared + sum(layout.own))), np.array(branches), np.array(records)


# --- attention of a decoding step -------------------------------------------------------------------------------------


def _accepts_decoding(q: Tensor, k: Tensor, v: Tensor, *rest: Any) -> torch.dtype | None:
    *_, softcap, sinks = rest
    if not _supports_attention(q, v, softcap, sinks):
        return None
    return _supported_dtype(q, k, v)


def _decode_attention(q: Tensor, k: Tensor, v: Tensor, *rest: Any) -> Tensor:
    *cache, rows, window, scaling, _, _ = rest
    out = torch.empty_like(q, dtype=torch.float32, memory_format=torch.contiguous_format)
    q = q.float().contiguous()
    k = k.contiguous()
    v = v.contiguous()
    lengths = rows.prompt.new_zeros(len(rows.slots)).scatter_(0, rows.place // rows.slots.shape[1], rows.prompt)
    _run_kernel(
        kernels.decode_attention,
        q,
        k,
        v,
        *cache,
        rows.slots,
        lengths,
        rows.own,
        window or NO_WINDOW,
        np.float32(scaling),
        out,
    )
    return out.to(v.dtype)


# --- log-probabilities ------------------------------------------------------------------------------------------------


def _accepts_logprobs(logits: Tensor, targets: Tensor, scale: float, with_entropy: bool) -> torch.dtype | None:
    return _supported_dtype(logits) if scale > 0 else None


def _token_logprobs(logits: Tensor, targets: Tensor, scale: float, with_entropy: bool) -> tuple[Tensor, ...]:
    results: tuple[Tensor, ...] = _LogProbs.apply(logits, targets, scale)
    return results if with_entropy else results[:1]


class _LogProbs(torch.autograd.Function):
    """Reads the logits once in each direction, in their dtype, and saves nothing else of their size."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor, targets: Tensor, scale: float) -> tuple[Tensor, Tensor]:
        logits = logits.contiguous()
        ctx.scale = scale
        lse = logits.new_empty(len(logits), dtype=torch.float32)
        entropy = logits.new_empty(len(logits), dtype=torch.float32)
        _run_kernel(kernels.logsumexp_and_entropy, logits, np.float32(scale), lse, entropy)
        ctx.save_for_backward(logits, targets, lse, entropy)
        return logits.gather(1, targets.unsqueeze(1)).squeeze(1).float() * scale - lse, entropy

    @staticmethod
    def backward(ctx: Any, grad: Tensor, grad_entropy: Tensor) -> tuple[Tensor, None, None]:
        logits, targets, lse, entropy = ctx.saved_tensors
        out = torch.empty_like(logits)
        grads = grad.contiguous(), grad_entropy.contiguous()
        _run_kernel(
            kernels.logprobs_backward, logits, targets.contiguous(), np.float32(ctx.scale), lse, entropy, *grads, out
        )
        return out, None, None


OPERATIONS = {
    "attention": (_accepts_attention, _attention),
    "decode_attention": (_accepts_decoding, _decode_attention),
    "token_logprobs": (_accepts_logprobs, _token_logprobs),
}
"""Name -> (a function that returns the dtype if the kernel accepts these arguments and else None, the operation)."""
