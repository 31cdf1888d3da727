"""Packed attention with prefix sharing: a response attends to its prompt and to itself, never to another response.

It is registered once with transformers' attention interface, under a name that any decoder that supports the interface
accepts. The layout of the packed row is passed as the keyword argument `packed_plan`. On a GPU the whole row is one
FlexAttention call; elsewhere each prompt and each response is one call, or a compiled CPU kernel computes them all.

`scaling`, `sliding_window`, `softcap` and `s_aux` (attention sinks) are supported; anything else that changes scores is
rejected.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor
from transformers import AttentionInterface, AttentionMaskInterface

from preftune.data.packing.batch import PackedLayout, move_to_device
from preftune.distributed.ulysses import SequenceGroup
from preftune.models.cpu import with_cpu_kernel
from preftune.models.fused import raise_recompile_limit
from preftune.models.recurrent import SegmentTree
from preftune.utils.device import get_device_profile

PACKED_ATTENTION_NAME = "preftune_tree"
BLOCK = 128
"""Number of queries, and of keys, in a FlexAttention block."""
_SHARED_PREFIX_RECORD = -1
"""Record index of the tokens in the prefix that all prompts share."""
_UNSUPPORTED_OPTIONS = ("position_bias", "head_mask", "cache", "alibi", "sinks", "indices", "block_indices")
"""Sparse attention passes `indices`. A probe is too short to show that they are ignored: it selects all its keys."""


class PackedPlan:
    """The attention pattern of one packed row: built once and used by every layer."""

    def __init__(self, layout: PackedLayout) -> None:
        self.layout = layout
        self._block_masks: dict[int | None, Any] = {}

    @functools.cached_property
    def segments(self) -> SegmentTree:
        """The same row for convolution and recurrent layers."""
        return SegmentTree(self.layout)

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
        """Attend [H, T, d] queries over the row's [Hkv, T, d] keys, giving [H, T, d]; called once per layer."""
        if get_device_profile(q.device).compiles:
            return _flex_attention(q, k, v, self, window, scaling, softcap, sinks)
        return attention(q, k, v, self.layout, window, scaling, softcap, sinks)

    def block_mask(self, window: int | None, device: torch.device) -> Any:
        """Return FlexAttention's block mask for the whole row."""
        if window not in self._block_masks:
            from torch.nn.attention.flex_attention import BlockMask

            record, position, branch = _row_coordinates(self.layout, device)

            def visible(b: Tensor, h: Tensor, q: Tensor, k: Tensor) -> Tensor:
                mask = (record[q] == record[k]) | (record[k] == _SHARED_PREFIX_RECORD)
                mask = mask & (position[q] >= position[k]) & ((branch[k] == 0) | (branch[q] == branch[k]))
                if window is None:
                    return mask
                return mask & (position[q] - position[k] < window)

            blocks = [move_to_device(x, device)[None, None] for x in find_visible_blocks(self.layout, window)]
            options: dict[str, Any] = {
                "BLOCK_SIZE": BLOCK,
                "mask_mod": visible,
                "seq_lengths": (len(record), len(record)),
            }
            self._block_masks[window] = BlockMask.from_kv_blocks(blocks[0], blocks[1], blocks[2], blocks[3], **options)
        return self._block_masks[window]


@dataclass(frozen=True)
class SequenceParallelPlan:
    """Sequence-parallel attention (Ulysses): tokens are sharded over `group`, and each process computes some heads."""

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
        """Compute what the unsharded plan would, from and for this process's tokens."""
        heads = len(q)
        tokens = self.plan.layout.tokens
        processes = self.group.size
        queries_per_key = heads // len(k)
        # Repeat the key/value heads so that every process gets whole groups of heads.
        repeats = processes // math.gcd(len(k), processes)
        if queries_per_key % repeats != 0:
            repeats = queries_per_key
        if repeats > 1:
            k = k.repeat_interleave(repeats, 0)
            v = v.repeat_interleave(repeats, 0)
        q, k, v = (self.group.exchange(x.to(v.dtype), 0, 1, tokens) for x in (q, k, v))
        if sinks is not None:
            sinks = self.group.own(sinks)
        out = self.plan.attend(q, k, v, window=window, scaling=scaling, softcap=softcap, sinks=sinks)
        return self.group.exchange(out, 1, 0, heads)


def _row_coordinates(layout: PackedLayout, device: torch.device) -> tuple[Tensor, Tensor, Tensor]:
    """Return the record, position and branch (0 is the prompt) of every token in the row, each [T]."""
    sizes = [(prompt, *responses) for prompt, responses in layout.records]
    record = np.repeat(np.arange(len(sizes)), layout.lengths)
    positions = []
    for prompt, responses in layout.records:
        positions.append(np.arange(prompt))
        positions += [np.arange(length) + prompt for length in responses]
    position = np.concatenate(positions)
    branch = np.concatenate([np.repeat(np.arange(len(size)), size) for size in sizes])
    gathered = [layout.gathered(torch.from_numpy(values)) for values in (record, position, branch)]
    gathered[0][: layout.shared] = _SHARED_PREFIX_RECORD
    moved = [move_to_device(values.numpy(), device) for values in gathered]
    return moved[0], moved[1], moved[2]


@functools.lru_cache(maxsize=2)
def get_attention_plan(layout: PackedLayout) -> PackedPlan:
    """Return the plan of a row, cached so that policy, critic and reference share it."""
    return PackedPlan(layout)


def find_visible_blocks(
    layout: PackedLayout, window: int | None
) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    """Return the key blocks that each query block sees partially, and those that it sees fully.

    The result is the [Q] counts and [Q, K] indices of the partial blocks, then those of the full blocks. It is computed
    from lengths, without a [T, T] mask: the keys that a token sees are three ranges, in the prefix that all prompts
    share, in the rest of its prompt and in its response.
    """
    shared = layout.shared
    # A segment is (first position, tokens, key ranges); a key range is (offset in the row, first position, tokens).
    segments = []
    if shared:
        segments.append((0, shared, [(0, 0, shared)]))
    row_length = shared
    for prompt, responses in layout.records:
        prompt_keys = [(0, 0, shared), (row_length, shared, prompt - shared)]
        segments.append((shared, prompt - shared, prompt_keys))
        row_length += prompt - shared
        for size in responses:
            segments.append((prompt, size, [*prompt_keys, (row_length, prompt, size)]))
            row_length += size

    ranges = []
    for start, tokens, keys in segments:
        position = np.arange(start, start + tokens)
        first_visible = np.maximum(position - (window or row_length) + 1, 0)
        bounds = np.zeros((3, 2, tokens), dtype=position.dtype)  # unused ranges stay empty
        for index, (offset, begin, size) in enumerate(keys):
            bounds[index, 0] = offset + np.clip(first_visible - begin, 0, size)
            bounds[index, 1] = offset + np.clip(position + 1 - begin, 0, size)
        ranges.append(bounds)
    starts, ends = np.concatenate(ranges, 2).transpose(1, 0, 2)

    blocks = -(-row_length // BLOCK)
    edges = blocks * BLOCK + 1
    visible_pairs = np.zeros((blocks, blocks), dtype=np.int64)
    for block in range(blocks):
        queries = slice(block * BLOCK, (block + 1) * BLOCK)
        opened = np.bincount(starts[:, queries].ravel(), minlength=edges)
        closed = np.bincount(ends[:, queries].ravel(), minlength=edges)
        visible_pairs[block] = (opened - closed).cumsum()[:-1].reshape(blocks, BLOCK).sum(1)
    full = visible_pairs == BLOCK**2
    partial = (visible_pairs > 0) & ~full
    return *_list_blocks(partial), *_list_blocks(full)


def _list_blocks(mask: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Convert a [Q, K] block mask to FlexAttention's form: [Q] counts, and [Q, K] indices with the set blocks first."""
    return mask.sum(1, dtype=np.int32), np.argsort(~mask, 1, kind="stable").astype(np.int32)


def _example_arguments(dtype: torch.dtype) -> tuple[Any, ...]:
    layout = PackedLayout(((11, (5, 8)), (70, (3,))), 8)
    q, k, v = (
        torch.randn(heads, layout.shared + sum(layout.own), 16, dtype=dtype).requires_grad_() for heads in (4, 2, 2)
    )
    return q, k, v, layout, 40, 0.25, None, None


@with_cpu_kernel("attention", _example_arguments)
def attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    layout: PackedLayout,
    window: int | None,
    scaling: float,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """Attend [H, T, d] queries over [Hkv, T, d] keys and values, one prompt or response at a time; [H, T, d]."""
    q, k, v = (layout.spread(x.to(v.dtype), 1) for x in (q, k, v))
    out = []
    q_records, k_records, v_records = (x.split(layout.lengths, 1) for x in (q, k, v))
    for (prompt, responses), *qkv in zip(layout.records, q_records, k_records, v_records, strict=True):
        q_parts, k_parts, v_parts = (x.split((prompt, *responses), 1) for x in qkv)
        out.append(causal_attention(q_parts[0], k_parts[0], v_parts[0], window, scaling, softcap, sinks))
        for q_response, k_response, v_response in zip(q_parts[1:], k_parts[1:], v_parts[1:], strict=True):
            keys = torch.cat((k_parts[0], k_response), 1)
            values = torch.cat((v_parts[0], v_response), 1)
            out.append(causal_attention(q_response, keys, values, window, scaling, softcap, sinks))
    return layout.gathered(torch.cat(out, 1), 1)


def causal_attention(
    q: Tensor, k: Tensor, v: Tensor, window: int | None, scaling: float, softcap: float | None, sinks: Tensor | None
) -> Tensor:
    """Attend the [H, n, d] queries of the last n tokens over [Hkv, K, d] keys and values, giving [H, n, d]."""
    position = torch.arange(k.shape[1], device=q.device)
    distance = position[k.shape[1] - q.shape[1] :, None] - position
    visible = (distance >= 0) & (distance < (window or 2**40))
    if softcap is None and sinks is None:
        return F.scaled_dot_product_attention(
            q[None], k[None], v[None], attn_mask=visible, scale=scaling, enable_gqa=len(q) != len(k)
        )[0]
    k, v = (x.repeat_interleave(len(q) // len(k), 0) for x in (k, v))
    scores = torch.matmul(q * scaling, k.mT)
    if softcap is not None:
        scores = torch.tanh(scores / softcap) * softcap
    scores = scores.masked_fill(~visible, torch.finfo(scores.dtype).min)
    if sinks is not None:
        scores = torch.cat([scores, sinks.to(scores.dtype).view(-1, 1, 1).expand(-1, q.shape[1], 1)], -1)
    weights = torch.softmax(scores, -1, dtype=torch.promote_types(scores.dtype, torch.float32))
    return torch.matmul(weights[..., : k.shape[1]].to(v.dtype), v)


@functools.cache
def compile_flex_attention(backend: str = "inductor") -> Any:
    """Compile FlexAttention, which gives one kernel for each form of attention that a model has."""
    from torch.nn.attention.flex_attention import flex_attention

    return torch.compile(flex_attention, fullgraph=True, backend=backend)


@functools.cache
def _make_softcap_score_mod(cap: float) -> Any:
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

    on_gpu = get_device_profile(q.device).compiles
    attend = compile_flex_attention() if on_gpu else flex.flex_attention
    # Under autocast the rotary embedding returns fp32, and an fp32 kernel is 12 times slower.
    q = q.to(v.dtype)
    k = k.to(v.dtype)
    score_mod = None if softcap is None else _make_softcap_score_mod(softcap)
    options: dict[str, Any] = {"kernel_options": None}
    if on_gpu:
        raise_recompile_limit()
        options["kernel_options"] = choose_flex_kernel_options(q.shape[-1], _shared_memory_bytes(q.device))
    if sinks is not None:
        options["return_aux"] = flex.AuxRequest(lse=True)
    result = attend(
        q[None],
        k[None],
        v[None],
        score_mod,
        plan.block_mask(window, q.device),
        scaling,
        q.shape[0] != k.shape[0],
        **options,
    )
    if sinks is None:
        return result[0]
    out, aux = result  # a sink is an extra key without a value: it only takes a share of the attention weights
    return out[0] * torch.sigmoid(aux.lse[0] - sinks[:, None].float()).to(out.dtype)[..., None]


def choose_flex_kernel_options(width: int, shared_memory: int) -> dict[str, int] | None:
    """Return FlexAttention options for heads wider than 64 on GPUs with little shared memory (RTX 3090, 4090, 5090).

    `python -m benchmarks.kernels` compiles the kernels for these cards and reports what they need.
    """
    if width <= 64 or shared_memory >= 160 * 1024:
        return None
    options = {"fwd_num_stages": 2}
    if width > 128:
        options["fwd_BLOCK_N"] = 32
        options |= {f"bwd_BLOCK_{side}": 32 for side in ("M1", "N1", "M2", "N2")}
    return options


@functools.cache
def _shared_memory_bytes(device: torch.device) -> int:
    """Return the bytes of shared memory that a thread block may request; a large number if it is not reported."""
    properties = torch.get_device_module(device).get_device_properties(device)
    return int(getattr(properties, "shared_memory_per_block_optin", 2**20))


class AttentionPlan(Protocol):
    """The attention to compute for a packed row. Each forward pass of the model uses one plan."""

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


class AttentionShape(NamedTuple):
    """What decides which kernel a GPU compiles for an attention layer."""

    query_heads: int
    key_heads: int
    key_dim: int
    value_dim: int
    window: int | None
    softcap: float | None
    has_sinks: bool


def list_attention_shapes(model: torch.nn.Module) -> list[AttentionShape]:
    """Return the distinct shapes of the layers that have computed packed attention so far."""
    shapes = (vars(module).get("preftune_attention_shape") for module in model.modules())
    return list(dict.fromkeys(filter(None, shapes)))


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
    packed_plan: AttentionPlan | None = None,
    **options: Any,
) -> tuple[Tensor, None]:
    """Attend [1, H, T, d] queries over [1, Hkv, T, d] keys of a packed row: [1, T, H, d]. Called by transformers."""
    if packed_plan is None:
        raise ValueError(
            "packed attention was called without its plan: the model does not pass keyword arguments on to its "
            "attention"
        )
    unknown = [name for name in _UNSUPPORTED_OPTIONS if options.get(name) is not None]
    if unknown:
        raise ValueError(f"packed attention cannot honour {', '.join(unknown)}")
    if isinstance(attention_mask, SlidingWindow):
        sliding_window = attention_mask.tokens
    elif attention_mask is not None:
        raise ValueError("the model adds a mask of its own to the attention scores")
    if scaling is None:
        scaling = query.shape[-1] ** -0.5
    if module is not None and "preftune_attention_shape" not in vars(module):
        sizes = (query.shape[1], key.shape[1], key.shape[-1], value.shape[-1])
        vars(module)["preftune_attention_shape"] = AttentionShape(*sizes, sliding_window, softcap, s_aux is not None)
    out = packed_plan.attend(
        query[0], key[0], value[0], window=sliding_window, scaling=scaling, softcap=softcap, sinks=s_aux
    )
    return out.transpose(0, 1).unsqueeze(0), None


@dataclass(frozen=True)
class SlidingWindow:
    """Placeholder for an attention mask: a token attends to itself and the `tokens - 1` before it."""

    tokens: int

    def __getitem__(self, index: object) -> SlidingWindow:
        """Gemma 4 slices its masks to the positions that need logits, which here are all."""
        return self


def _make_sliding_window_mask(
    *args: Any, config: Any = None, local_size: int | None = None, **options: Any
) -> SlidingWindow | None:
    """Return what transformers passes to a layer as its attention mask: only the sliding window, if there is one.

    The plan holds the mask itself, but not every architecture passes its sliding window to the attention function.
    """
    if local_size is None:
        return None
    if getattr(config, "attention_chunk_size", None) is not None:
        raise ValueError("packed attention does not support chunked attention")
    return SlidingWindow(local_size)


AttentionInterface.register(PACKED_ATTENTION_NAME, packed_attention)
AttentionMaskInterface.register(PACKED_ATTENTION_NAME, _make_sliding_window_mask)
