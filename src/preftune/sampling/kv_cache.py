"""KV cache with prefix sharing: a prompt's keys and values are stored once for all its responses.

A decoding step runs one packed row of B new tokens, one per response. Each token attends to its prompt, batched with
the other responses to that prompt, and to the earlier tokens of its response.
"""

from __future__ import annotations

import functools
import itertools
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from preftune.data.packing.batch import PackedLayout, move_to_device
from preftune.models.attention import PackedPlan
from preftune.models.cpu import with_cpu_kernel
from preftune.sampling.recurrent_cache import DecodeSegments, PrefillSegments, RecurrentCache

CAPACITY_MULTIPLE = 32
"""A store's token capacity is rounded up to a multiple of this."""


def round_up_capacity(tokens: int) -> int:
    """Return the capacity of a store that holds this many tokens."""
    return -(-tokens // CAPACITY_MULTIPLE) * CAPACITY_MULTIPLE


def to_cache_dtype(x: Tensor) -> Tensor:
    """Cast to the dtype of mixed precision, if that is on. Layers with a LoRA adapter return fp32 even then."""
    if torch.amp.is_autocast_available(x.device.type) and torch.is_autocast_enabled(x.device.type):
        return x.to(torch.get_autocast_dtype(x.device.type))
    return x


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
        tokens = round_up_capacity(tokens)
        keys = like.new_zeros((rows, heads, key_dim or head_dim, tokens))
        values = like.new_zeros((rows, heads, tokens, head_dim))
        if old is not None:
            keys[:old_rows, :, :, :old_tokens] = old[0]
            values[:old_rows, :, :old_tokens] = old[1]
        self.data = keys, values
        return self.data

    def shrink(self, rows: int, tokens: int) -> None:
        """Release the capacity beyond this many rows and tokens."""
        if self.data is None:
            return
        keys, values = self.data
        if len(keys) > rows or keys.shape[3] > tokens:
            compact = torch.contiguous_format
            keys = keys[:rows, :, :, :tokens].clone(memory_format=compact)
            self.data = keys, values[:rows, :, :tokens].clone(memory_format=compact)

    def move(self, source: list[int], target: list[int]) -> None:
        """Copy the rows `source` (ascending) to `target`."""
        if self.data is not None:
            move_rows([self], source, target, self.data[0].device)


def move_rows(stores: Sequence[LayerKVStore], source: list[int], target: list[int], device: torch.device) -> None:
    """Copy the rows `source` (ascending) to `target` in all stores. Rows that are not allocated yet are skipped."""
    if not source:
        return
    # A list as index would be copied to the GPU for every tensor, and each copy waits for it.
    source_index, target_index = move_to_device(torch.tensor([source, target]), device)
    for store in stores:
        for tensor in store.data or ():
            allocated = bisect_left(source, len(tensor))
            tensor[target_index[:allocated]] = tensor[source_index[:allocated]]


def move_to_front(stores: Sequence[LayerKVStore], kept: list[int], device: torch.device) -> list[int]:
    """Copy the `kept` rows over evicted ones so that they come first, and return the old index of each new row."""
    order = list(range(len(kept)))
    free = sorted(set(order) - set(kept))
    moved = [row for row in kept if row >= len(kept)]
    move_rows(stores, moved, free, device)
    for target, row in zip(free, moved, strict=True):
        order[target] = row
    return order


class KVCache:
    """Keys and values of all layers, and the states of a hybrid model's other layers."""

    def __init__(self, layers: int) -> None:
        self.prompts = [LayerKVStore() for _ in range(layers)]
        self.responses = [LayerKVStore() for _ in range(layers)]
        self.recurrent = RecurrentCache()

    def shrink(self, prompts: int, prompt_tokens: int, responses: int, response_tokens: int) -> None:
        """Release the capacity beyond these sizes."""
        for store in self.prompts:
            store.shrink(prompts, prompt_tokens)
        for store in self.responses:
            store.shrink(responses, response_tokens)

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

    @functools.cached_property
    def segments(self) -> PrefillSegments:
        """The same row for convolution and recurrent layers, whose final states it keeps."""
        return PrefillSegments(self.layout)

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
        cached_v = to_cache_dtype(v)
        new_keys = self.layout.spread(k.to(cached_v.dtype), 1).split(self.lengths, 1)
        new_values = self.layout.spread(cached_v, 1).split(self.lengths, 1)
        store, _ = next(self.stores)
        rows = self.first + len(self.lengths)
        keys, values = store.reserve(rows, max(self.lengths), cached_v.transpose(0, 1), k.shape[-1])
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

    def __init__(
        self, cache: KVCache, group: Tensor, own: Tensor, lengths: Tensor, device: torch.device | None = None
    ) -> None:
        """Index the rows where the arguments are, best on the CPU, and move the result to `device`."""
        self.stores = cache.iter_stores()
        self.segments = DecodeSegments(cache.recurrent)
        rows = DecodeRows.of(group, own, lengths)
        self.rows = DecodeRows(*(move_to_device(index, device or group.device) for index in rows))
        self.longest = int(own.max()) + 1
        self.position = self.rows.prompt + self.rows.own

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
        v = to_cache_dtype(v)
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
