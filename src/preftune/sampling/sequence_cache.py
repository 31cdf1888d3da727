"""KV cache for independent sequences that come and go, and the attention plan of a step over them.

Sequences of similar length share a block, which is decoded in one attention call. One dense block for all would give
every short chat the memory of the longest one.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from preftune.models.attention import AttentionPlan, causal_attention
from preftune.sampling.kv_cache import DecodePlan, KVCache, move_rows, to_cache_dtype

SMALLEST_BLOCK_TOKENS = 256
"""Sequences up to this length share a block. Each further block takes sequences up to twice as long."""


def _next_power_of_two(number: int) -> int:
    return 1 << (number - 1).bit_length()


class CacheBlock:
    """The keys and values of several sequences, one per row.

    No prefix is shared, so all tokens are in the cache's response stores, and its prompts are empty.
    """

    def __init__(self, layers: int) -> None:
        self.cache = KVCache(layers)
        self.members: list[Hashable] = []

    def copy_from(self, source: CacheBlock, member: Hashable, length: int) -> None:
        """Add `member` with the first `length` tokens that `source` has of it."""
        source_row = source.members.index(member)
        row = len(self.members)
        rows = _next_power_of_two(row + 1)
        self.members.append(member)
        for old, (prompts, new) in zip(source.cache.responses, self.cache.iter_stores(), strict=False):
            if old.data is None:  # the model has layers without attention
                break
            old_keys, old_values = (tensor[source_row] for tensor in old.data)
            like = old_values.transpose(0, 1)
            prompts.reserve(rows, 1, like, old_keys.shape[1])
            keys, values = new.reserve(rows, length + 1, like, old_keys.shape[1])
            keys[row, :, :, :length] = old_keys[:, :, :length]
            values[row, :, :length] = old_values[:, :length]

    def remove(self, member: Hashable, device: torch.device) -> None:
        """Remove `member`, and move the last row into its place."""
        row = self.members.index(member)
        last = self.members.pop()
        if row == len(self.members):
            return
        self.members[row] = last
        move_rows(self.cache.responses, [len(self.members)], [row], device)


class SequenceCache:
    """The keys and values of all running sequences. A sequence has a block to itself until its prompt is prefilled."""

    def __init__(self, layers: int, device: torch.device) -> None:
        self._layers = layers
        self._device = device
        self._shared: dict[int, CacheBlock] = {}  # by the longest sequence that the block takes
        self._block_of: dict[Hashable, CacheBlock] = {}

    def plan_prefill(self, member: Hashable, start: int, total: int) -> AttentionPlan:
        """Return the plan for a chunk from token `start` of a sequence that has `total` tokens to prefill."""
        if member not in self._block_of:
            self._block_of[member] = CacheBlock(self._layers)
            self._block_of[member].members.append(member)
        return ChunkPlan(self._block_of[member].cache, start, total)

    def plan_decode(self, lengths: dict[Any, int]) -> list[tuple[list[Any], AttentionPlan]]:
        """Return the members and the plan of each block, for one more token of sequences with these cached lengths.

        `lengths` must have every sequence that has been decoded before and was not removed.
        """
        for member, length in lengths.items():
            self._move_to_fitting_block(member, length)
        plans: list[tuple[list[Any], AttentionPlan]] = []
        for block in self._shared.values():
            cached = torch.tensor([lengths[member] for member in block.members])
            plan = DecodePlan(block.cache, torch.arange(len(cached)), cached, torch.zeros_like(cached), self._device)
            plans.append(([*block.members], plan))
        return plans

    def remove(self, member: Hashable) -> None:
        """Forget a sequence, if it is cached. An empty block's memory is released."""
        if member in self._block_of:
            self._block_of.pop(member).remove(member, self._device)
            self._shared = {size: block for size, block in self._shared.items() if block.members}

    def _move_to_fitting_block(self, member: Hashable, length: int) -> None:
        size = max(SMALLEST_BLOCK_TOKENS, _next_power_of_two(length + 1))
        if size not in self._shared:
            self._shared[size] = CacheBlock(self._layers)
        block = self._shared[size]
        if self._block_of[member] is not block:
            block.copy_from(self._block_of[member], member, length)
            self.remove(member)
            self._block_of[member] = block


class ChunkPlan:
    """Attention plan for consecutive prompt tokens from position `start`, which see the tokens cached before them."""

    def __init__(self, cache: KVCache, start: int, total: int) -> None:
        self.stores = cache.iter_stores()
        self.start = start
        self.total = total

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
        """Cache the [Hkv, n, d] keys and values, and attend with the [H, n, d] queries. Called once per layer."""
        v = to_cache_dtype(v)
        end = self.start + k.shape[1]
        _, store = next(self.stores)
        keys, values = (tensor[0] for tensor in store.reserve(1, self.total, v.transpose(0, 1), k.shape[-1]))
        keys[:, :, self.start : end] = k.mT
        values[:, self.start : end] = v
        visible_keys = keys[:, :, :end].mT.contiguous()
        return causal_attention(q.to(v.dtype), visible_keys, values[:, :end], window, scaling, softcap, sinks)


class ConcatenatedPlan:
    """Attention plan for a packed row of independent parts, each with its number of tokens and its own plan."""

    def __init__(self, sizes: Sequence[int], plans: Sequence[AttentionPlan]) -> None:
        self.sizes = list(sizes)
        self.plans = plans

    def attend(self, q: Tensor, k: Tensor, v: Tensor, **options: Any) -> Tensor:
        """Attend with [H, T, d] queries, part by part. Called once per layer."""
        parts = zip(self.plans, *(x.split(self.sizes, 1) for x in (q, k, v)), strict=True)
        return torch.cat([plan.attend(*qkv, **options) for plan, *qkv in parts], 1)
