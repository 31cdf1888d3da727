"""Attention over packed records: a response attends to its prompt and to itself, never to another response.

Registered once with transformers' attention interface, under a name that any decoder that supports the interface accepts. The layout of the
packed row travels as the keyword argument `packed_plan`. On a GPU the whole row is one FlexAttention call; elsewhere each prompt and each
response is one call, or compiled code for CPUs does them all.
`scaling`, `sliding_window`, `softcap` and `s_aux` (attention sinks) are supported; anything else that changes scores is refused.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor
from transformers import AttentionInterface, AttentionMaskInterface

from preftune.data.packing.batch import Layout, on_device
from preftune.models.cpu import faster
from preftune.models.fused import GPUS
from preftune.runs.sequence import SequenceGroup

NAME = "preftune_tree"
BLOCK = 128
"""Queries, and keys, in a block of FlexAttention."""
_SHARED = -1
"""In the place of a record's number, for the tokens that all prompts begin with."""
_REFUSED = ("position_bias", "head_mask", "cache", "alibi")


class PackedPlan:
    """The attention of one packed row: made once, used by every layer."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self._block_masks: dict[int | None, Any] = {}

    def attend(
        self,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        *,
        window: int | None,
        scaling: float,
        softcap: float | None,
        sinks: Tensor | None,
    ) -> Tensor:
        """[H, T, d] queries over [Hkv, T, d] keys of the row, to [H, T, d]; called once a layer."""
        if q.device.type in GPUS:
            return _flex_attention(q, k, v, self, window, scaling, softcap, sinks)
        return attention(q, k, v, self.layout, window, scaling, softcap, sinks)

    def block_mask(self, window: int | None, device: torch.device) -> Any:
        """FlexAttention's block mask of the whole row."""
        if window not in self._block_masks:
            from torch.nn.attention.flex_attention import BlockMask

            record, position, branch = _row_coordinates(self.layout, device)

            def visible(b: Tensor, h: Tensor, q: Tensor, k: Tensor) -> Tensor:
                seen = (record[q] == record[k]) | (record[k] == _SHARED)
                seen = seen & (position[q] >= position[k]) & ((branch[k] == 0) | (branch[q] == branch[k]))
                return seen if window is None else seen & (position[q] - position[k] < window)

            blocks = [on_device(x, device)[None, None] for x in visible_blocks(self.layout, window)]
            options: dict[str, Any] = {
                "BLOCK_SIZE": BLOCK,
                "mask_mod": visible,
                "seq_lengths": (len(record), len(record)),
            }
            self._block_masks[window] = BlockMask.from_kv_blocks(blocks[0], blocks[1], blocks[2], blocks[3], **options)
        return self._block_masks[window]


@dataclass(frozen=True)
class SplitPlan:
    """The attention of a row whose tokens are divided over the processes of `group`: each computes it for a part of the heads."""

    plan: PackedPlan
    group: SequenceGroup

    def attend(
        self,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        *,
        window: int | None,
        scaling: float,
        softcap: float | None,
        sinks: Tensor | None,
    ) -> Tensor:
        """What the whole plan gives, from and for this process's tokens."""
        heads, tokens, processes = len(q), self.plan.layout.tokens, self.group.size
        for_each_key = heads // len(k)
        times = processes // math.gcd(len(k), processes)  # so that every process has whole groups of heads
        times = times if for_each_key % times == 0 else for_each_key
        k, v = (x.repeat_interleave(times, 0) if times > 1 else x for x in (k, v))
        q, k, v = (self.group.exchange(x.to(v.dtype), 0, 1, tokens) for x in (q, k, v))
        sinks = None if sinks is None else self.group.own(sinks)
        return self.group.exchange(
            self.plan.attend(q, k, v, window=window, scaling=scaling, softcap=softcap, sinks=sinks), 1, 0, heads
        )


def _row_coordinates(layout: Layout, device: torch.device) -> tuple[Tensor, Tensor, Tensor]:
    """[T] record, position and branch (0 is the prompt) of every token of the row."""
    sizes = [(prompt, *responses) for prompt, responses in layout.records]
    record = np.repeat(np.arange(len(sizes)), layout.lengths)
    position = np.concatenate([np.arange(n) + (i and size[0]) for size in sizes for i, n in enumerate(size)])
    branch = np.concatenate([np.repeat(np.arange(len(size)), size) for size in sizes])
    whole = [layout.gathered(torch.from_numpy(values)) for values in (record, position, branch)]
    whole[0][: layout.shared] = _SHARED
    moved = [on_device(values.numpy(), device) for values in whole]
    return moved[0], moved[1], moved[2]


@functools.lru_cache(maxsize=2)
def plan_of(layout: Layout) -> PackedPlan:
    """The plan of a row: policy, critic and reference read the same one."""
    return PackedPlan(layout)


def visible_blocks(layout: Layout, window: int | None) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    """Which blocks of keys each block of queries sees in part, and which it sees whole: [Q] their number and [Q, K] their indices, twice.

    Computed from lengths, without a [T, T] mask: the keys that a token sees are three ranges, in the prefix that all prompts share, in the
    rest of its prompt and in its response.
    """
    shared, ranges, at = layout.shared, [], layout.shared
    parts = (
        [(0, shared, [(0, 0, shared)])] if shared else []
    )  # first position, tokens, and (place, first position, tokens) of the keys
    for prompt, responses in layout.records:
        own = [(0, 0, shared), (at, shared, prompt - shared)]
        parts.append((shared, prompt - shared, own))
        at += prompt - shared
        for size in responses:
            parts.append((prompt, size, [*own, (at, prompt, size)]))
            at += size
    for start, tokens, keys in parts:
        position = np.arange(start, start + tokens)
        first = np.maximum(position - (window or at) + 1, 0)
        of = [
            (place + np.clip(first - begin, 0, size), place + np.clip(position + 1 - begin, 0, size))
            for place, begin, size in keys
        ]
        ranges.append(np.stack([np.stack(one) for one in of + [(position * 0,) * 2] * (3 - len(of))]))
    starts, ends = np.concatenate(ranges, 2).transpose(1, 0, 2)
    count = -(-at // BLOCK)
    seen = np.zeros((count, count), dtype=np.int64)
    for row in range(count):
        rows, edges = slice(row * BLOCK, (row + 1) * BLOCK), count * BLOCK + 1
        change = np.bincount(starts[:, rows].ravel(), minlength=edges) - np.bincount(
            ends[:, rows].ravel(), minlength=edges
        )
        seen[row] = change.cumsum()[:-1].reshape(count, BLOCK).sum(1)
    whole = seen == BLOCK**2
    in_part = (seen > 0) & ~whole
    listed = lambda mask: (mask.sum(1, dtype=np.int32), np.argsort(~mask, 1, kind="stable").astype(np.int32))
    return *listed(in_part), *listed(whole)


def _example(dtype: torch.dtype) -> tuple[Any, ...]:
    layout = Layout(((11, (5, 8)), (70, (3,))), 8)
    q, k, v = (
        torch.randn(heads, layout.shared + sum(layout.own), 16, dtype=dtype).requires_grad_() for heads in (4, 2, 2)
    )
    return q, k, v, layout, 40, 0.25, None, None


@faster("attention", _example)
def attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    layout: Layout,
    window: int | None,
    scaling: float,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """[H, T, d] attention of queries [H, T, d] over keys and values [Hkv, T, d], prompt by prompt and response by response."""
    q, k, v = (layout.spread(x.to(v.dtype), 1) for x in (q, k, v))
    out = []
    for (prompt, responses), *parts in zip(
        layout.records, *(x.split(layout.lengths, 1) for x in (q, k, v)), strict=True
    ):
        (q0, *qs), (k0, *ks), (v0, *vs) = (x.split((prompt, *responses), 1) for x in parts)
        out.append(_causal_attention(q0, k0, v0, window, scaling, softcap, sinks))
        for a, b, c in zip(qs, ks, vs, strict=True):
            out.append(
                _causal_attention(a, torch.cat((k0, b), 1), torch.cat((v0, c), 1), window, scaling, softcap, sinks)
            )
    return layout.gathered(torch.cat(out, 1), 1)


def _causal_attention(
    q: Tensor, k: Tensor, v: Tensor, window: int | None, scaling: float, softcap: float | None, sinks: Tensor | None
) -> Tensor:
    """[H, n, d] attention of the last n tokens, queries [H, n, d], over keys and values [Hkv, K, d]."""
    position = torch.arange(k.shape[1], device=q.device)
    distance = position[k.shape[1] - q.shape[1] :, None] - position
    seen = (distance >= 0) & (distance < (window or 2**40))
    if softcap is None and sinks is None:
        return F.scaled_dot_product_attention(
            q[None], k[None], v[None], attn_mask=seen, scale=scaling, enable_gqa=len(q) != len(k)
        )[0]
    k, v = (x.repeat_interleave(len(q) // len(k), 0) for x in (k, v))
    scores = torch.matmul(q * scaling, k.mT)
    if softcap is not None:
        scores = torch.tanh(scores / softcap) * softcap
    scores = scores.masked_fill(~seen, torch.finfo(scores.dtype).min)
    if sinks is not None:
        scores = torch.cat([scores, sinks.to(scores.dtype).view(-1, 1, 1).expand(-1, q.shape[1], 1)], -1)
    weights = torch.softmax(scores, -1, dtype=torch.promote_types(scores.dtype, torch.float32))
    return torch.matmul(weights[..., : k.shape[1]].to(v.dtype), v)


@functools.cache
def fused_attention(backend: str = "inductor") -> Any:
    """FlexAttention compiled into one kernel for each form of attention that a model has."""
    from torch.nn.attention.flex_attention import flex_attention

    # Beyond the limit PyTorch would give up. Models have up to two forms of attention, and several models may be in one process.
    torch._dynamo.config.recompile_limit = max(64, torch._dynamo.config.recompile_limit)
    return torch.compile(flex_attention, fullgraph=True, backend=backend)


@functools.cache
def _soft_cap(cap: float) -> Any:
    def capped(score: Tensor, b: Tensor, h: Tensor, i: Tensor, j: Tensor) -> Tensor:
        return torch.tanh(score / cap) * cap

    return capped


def _flex_attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    plan: PackedPlan,
    window: int | None,
    scaling: float,
    softcap: float | None,
    sinks: Tensor | None = None,
) -> Tensor:
    from torch.nn.attention import flex_attention as flex

    on_gpu = q.device.type in GPUS
    attend = fused_attention() if on_gpu else flex.flex_attention
    q, k = (
        q.to(v.dtype),
        k.to(v.dtype),
    )  # under autocast rotary embedding makes them fp32, and the kernel would be too: 12 times slower
    modify = None if softcap is None else _soft_cap(softcap)
    options: dict[str, Any] = {
        "kernel_options": kernel_options(q.shape[-1], _shared_memory(q.device)) if on_gpu else None
    }
    if sinks is not None:
        options["return_aux"] = flex.AuxRequest(lse=True)
    made = attend(
        q[None],
        k[None],
        v[None],
        modify,
        plan.block_mask(window, q.device),
        scaling,
        q.shape[0] != k.shape[0],
        **options,
    )
    if sinks is None:
        return made[0]
    out, aux = made  # a sink is one more key without a value: it takes its share of the weights
    return out[0] * torch.sigmoid(aux.lse[0] - sinks[:, None].float()).to(out.dtype)[..., None]


def kernel_options(width: int, shared_memory: int) -> dict[str, int] | None:
    """What heads of more than 64 numbers need where a block of threads has little memory, as on an RTX 3090, 4090 or 5090.

    `python -m benchmarks.kernels` compiles the kernels for these cards and says what they need.
    """
    if width <= 64 or shared_memory >= 160 * 1024:
        return None
    blocks = (
        {"fwd_BLOCK_N": 32, **{f"bwd_BLOCK_{side}": 32 for side in ("M1", "N1", "M2", "N2")}} if width > 128 else {}
    )
    return {"fwd_num_stages": 2, **blocks}


@functools.cache
def _shared_memory(device: torch.device) -> int:
    """Bytes of fast memory that a block of threads may ask for; a large number where PyTorch does not tell."""
    properties = torch.get_device_module(device).get_device_properties(device)
    return int(getattr(properties, "shared_memory_per_block_optin", 2**20))


class Plan(Protocol):
    """What a packed row's attention is to do; one call of the model is one plan."""

    def attend(
        self,
        q: Tensor,
        k: Tensor,
        v: Tensor,
        *,
        window: int | None,
        scaling: float,
        softcap: float | None,
        sinks: Tensor | None,
    ) -> Tensor: ...


def packed_attention(
    module: torch.nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: SlidingWindow | None,
    *,
    scaling: float | None = None,
    sliding_window: int | None = None,
    softcap: float | None = None,
    s_aux: Tensor | None = None,
    packed_plan: Plan | None = None,
    **options: Any,
) -> tuple[Tensor, None]:
    """Attention of one packed row: [1, H, T, d] queries over [1, Hkv, T, d] keys, to [1, T, H, d]. Called by transformers."""
    if packed_plan is None:
        raise ValueError(
            "packed attention was called without its plan: the model does not pass keyword arguments on to its attention"
        )
    unknown = [name for name in _REFUSED if options.get(name) is not None]
    if unknown:
        raise ValueError(f"packed attention cannot honour {', '.join(unknown)}")
    if isinstance(attention_mask, SlidingWindow):
        sliding_window = attention_mask.tokens
    elif attention_mask is not None:
        raise ValueError("the model adds a mask of its own to the attention scores")
    scaling = query.shape[-1] ** -0.5 if scaling is None else scaling
    out = packed_plan.attend(
        query[0], key[0], value[0], window=sliding_window, scaling=scaling, softcap=softcap, sinks=s_aux
    )
    return out.transpose(0, 1).unsqueeze(0), None


@dataclass(frozen=True)
class SlidingWindow:
    """Stands in the place of an attention mask: a token attends to itself and the `tokens - 1` before it."""

    tokens: int


def _window_only(*args: Any, config: Any = None, local_size: int | None = None, **options: Any) -> SlidingWindow | None:
    """What transformers passes to a layer as its attention mask. The plan holds the mask itself, but only some architectures pass their
    sliding window to the attention function too.
    """
    if local_size is None:
        return None
    if getattr(config, "attention_chunk_size", None) is not None:
        raise ValueError("packed attention does not support chunked attention")
    return SlidingWindow(local_size)


AttentionInterface.register(NAME, packed_attention)
AttentionMaskInterface.register(NAME, _window_only)
