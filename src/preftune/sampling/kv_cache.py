"""KV cache with prefix sharing: a prompt's keys and values are stored once for all its responses.

A decoding step runs one packed row of B new tokens, one per response. Each token attends to its prompt, batched with
the other responses to that prompt, and to the earlier tokens of its response.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor

from preftune.data.packing.batch import PackedLayout
from preftune.models.attention import PackedPlan
from preftune.models.cpu import with_cpu_kernel

CAPACITY_MULTIPLE = 32
"""A store's token capacity is rounded up to a multiple of this."""


class LayerKVStore:
    """Keys [rows, Hkv, d, tokens] and values [rows, Hkv, tokens, d] of one layer, grown on demand."""

    def __init__(self) -> None:
        self.data: tuple[Tensor, Tensor] | None = None

    def reserve(self, rows: int, tokens: int, like: Tensor, key_dim: int | None = None) -> tuple[Tensor, Tensor]:
        """Return keys and values with at least this capacity. `like` [.., Hkv, d] gives the values' shape and dtype.

        `key_dim` is the size of a key if it is not d, as in DeepSeek's latent attention.
        """
        old = self.data
        if old is not None:
            old_rows, _, old_tokens, _ = old[1].shape
            if rows <= old_rows and tokens <= old_tokens:
                return old
            rows = max(rows, old_rows)
            tokens = max(tokens, old_tokens)
        heads, head_dim = like.shape[-2:]
        tokens = -(-tokens // CAPACITY_MULTIPLE) * CAPACITY_MULTIPLE
        keys = like.new_zeros((rows, heads, key_dim or head_dim, tokens))
        values = like.new_zeros((rows, heads, tokens, head_dim))
        if old is not None:
            keys[:old_rows, :, :, :old_tokens] = old[0]
            values[:old_rows, :, :old_tokens] = old[1]
        self.data = keys, values
        return self.data

    def move(self, source: list[int], target: list[int]) -> None:
        """Copy the rows `source` (ascending) to `target`. Rows without tokens may be unallocated, and are skipped."""
        for tensor in self.data or ():
            allocated = bisect_left(source, len(tensor))
            tensor[target[:allocated]] = tensor[source[:allocated]]


class KVCache:
    """Keys and values of all layers."""

    def __init__(self, layers: int) -> None:
        self.prompts = [LayerKVStore() for _ in range(layers)]
        self.responses = [LayerKVStore() for _ in range(layers)]

    def iter_stores(self) -> Iterator[tuple[LayerKVStore, LayerKVStore]]:
        """Yield the prompt and response store of each attention call. A layer may make several."""
        for index in itertools.count():
            if index == len(self.prompts):
                self.prompts.append(LayerKVStore())
                self.responses.append(LayerKVStore())
            yield self.prompts[index], self.responses[index]


class PrefillPlan(PackedPlan):
    """Attention plan for new prompts. It writes their keys and values to the cache, starting at slot `first`."""

    def __init__(self, cache: KVCache, lengths: tuple[int, ...], first: int, shared: int = 0) -> None:
        super().__init__(PackedLayout(tuple((length, ()) for length in lengths), shared))
        self.lengths = lengths
        self.first = first
        self.stores = cache.iter_stores()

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
        """Cache the keys and values, and compute attention over the packed row. Called once per layer."""
        new_keys = self.layout.spread(k.to(v.dtype), 1).split(self.lengths, 1)
        new_values = self.layout.spread(v, 1).split(self.lengths, 1)
        store, _ = next(self.stores)
        keys, values = store.reserve(self.first + len(self.lengths), max(self.lengths), v.transpose(0, 1), k.shape[-1])
        for slot, (key, value) in enumerate(zip(new_keys, new_values, strict=True), start=self.first):
            keys[slot, :, :, : key.shape[1]] = key.mT
            values[slot, :, : value.shape[1]] = value
        return super().attend(q, k, v, window=window, scaling=scaling, softcap=softcap, sinks=sinks)


class DecodeRows(NamedTuple):
    """The B responses of a decoding step, grouped by prompt."""

    slots: Tensor
    """[G, largest group] row indices of each prompt's responses, padded with -1."""
    place: Tensor
    """[B] index of each response in the flattened `slots`."""
    prompt: Tensor
    """[B] prompt lengths."""
    own: Tensor
    """[B] number of cached response tokens."""

    @classmethod
    def of(cls, group: Tensor, own: Tensor, lengths: Tensor) -> DecodeRows:
        """Group the rows. Row b has `own[b]` tokens and belongs to prompt `group[b]`, of length `lengths[group[b]]`."""
        order = torch.argsort(group, stable=True)
        counts = torch.bincount(group, minlength=len(lengths))
        group_size = int(counts.max())
        starts = counts.cumsum(0) - counts
        row_index = torch.arange(len(group), device=group.device)
        place = torch.empty_like(group)
        place[order] = group[order] * group_size + row_index - starts[group[order]]
        slots = group.new_full((len(lengths) * group_size,), -1)
        slots[place] = row_index
        return cls(slots.view(len(lengths), group_size), place, lengths[group], own)


class DecodePlan:
    """Attention plan for one decoding step: row b is token `own[b]` (from 0) of a response to cache slot `group[b]`."""

    def __init__(self, cache: KVCache, group: Tensor, own: Tensor, lengths: Tensor) -> None:
        self.stores = cache.iter_stores()
        self.rows = DecodeRows.of(group, own, lengths)
        self.longest = int(own.max()) + 1
        self.position = self.rows.prompt + own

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
        """Attend with [H, B, d] queries to [Hkv, B, d] new keys and all cached ones. Called once per layer."""
        q, k, v = (x.transpose(0, 1) for x in (q, k.to(v.dtype), v))
        prompts, responses = next(self.stores)
        assert prompts.data is not None
        response_kv = responses.reserve(len(v), self.longest, v, k.shape[-1])
        output = decode_attention(q, k, v, *prompts.data, *response_kv, self.rows, window, scaling, softcap, sinks)
        return output.transpose(0, 1)


def _make_example_arguments(dtype: torch.dtype) -> tuple[Any, ...]:
    """Return example arguments on which the compiled kernel is checked against `decode_attention`."""
    rows = DecodeRows.of(torch.tensor([0, 1, 0, 1, 1]), torch.tensor([3, 0, 40, 7, 33]), torch.tensor([21, 6]))
    q, *new = (torch.randn(5, heads, 16).to(dtype) for heads in (4, 2, 2))
    stores = (
        torch.randn(shape).to(dtype) for shape in ((2, 2, 16, 32), (2, 2, 32, 16), (5, 2, 16, 64), (5, 2, 64, 16))
    )
    return q, *new, *stores, rows, 30, 0.25, None, None


@with_cpu_kernel("decode_attention", _make_example_arguments)
def decode_attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    prompt_keys: Tensor,
    prompt_values: Tensor,
    own_keys: Tensor,
    own_values: Tensor,
    rows: DecodeRows,
    window: int | None,
    scaling: float,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """Cache the new keys and values [B, Hkv, d] of the responses, and return the [B, H, d] attention output for `q`."""
    count, heads, head_dim = q.shape
    kv_heads = k.shape[1]
    prompt_capacity = prompt_keys.shape[3]
    response_capacity = own_keys.shape[3]
    groups, group_size = rows.slots.shape
    index = torch.arange(count, device=q.device)
    own_keys[index, :, :, rows.own] = k
    own_values[index, :, rows.own] = v

    def by_prompt(x: Tensor) -> Tensor:
        """Regroup [B, Hkv, H / Hkv, ..] as [G, Hkv, group_size * H / Hkv, ..]."""
        return x[rows.slots].transpose(1, 2).flatten(2, 3)

    def by_row(x: Tensor) -> Tensor:
        """Invert `by_prompt`."""
        return x.unflatten(2, (group_size, -1)).transpose(1, 2).flatten(0, 1)[rows.place]

    query = (q * scaling).to(v.dtype).view(count, kv_heads, -1, head_dim)
    scores = torch.cat([by_row(by_prompt(query) @ prompt_keys[:groups]), query @ own_keys[:count]], -1)
    if softcap is not None:
        scores = torch.tanh(scores / softcap) * softcap
    visible = _make_attention_mask(rows, prompt_capacity, response_capacity, window)
    scores = scores.masked_fill(~visible[:, None, None], torch.finfo(scores.dtype).min)
    if sinks is not None:
        scores = torch.cat([scores, sinks.to(scores.dtype).view(1, kv_heads, -1, 1).expand(count, -1, -1, 1)], -1)
    weights = torch.softmax(scores, -1)
    from_response = weights[..., prompt_capacity : prompt_capacity + response_capacity] @ own_values[:count]
    from_prompt = by_row(by_prompt(weights[..., :prompt_capacity]) @ prompt_values[:groups])
    return (from_prompt + from_response).reshape(count, heads, v.shape[-1])


def _make_attention_mask(rows: DecodeRows, prompt_capacity: int, response_capacity: int, window: int | None) -> Tensor:
    """Return the [B, prompt_capacity + response_capacity] mask of cache entries that each new token attends to."""
    prompt_index = torch.arange(prompt_capacity, device=rows.own.device)
    response_index = torch.arange(response_capacity, device=rows.own.device)
    distance = torch.cat([(rows.prompt + rows.own)[:, None] - prompt_index, rows.own[:, None] - response_index], 1)
    filled = torch.cat([prompt_index < rows.prompt[:, None], response_index <= rows.own[:, None]], 1)
    return filled & (distance < (window or 2**40))
