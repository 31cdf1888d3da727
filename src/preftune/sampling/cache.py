"""Keys and values of responses under way: those of a prompt once for all its responses, and each response's own.

A decoding step reads one packed row of B new tokens, one for each response. Each attends to its prompt, together with all other responses
to that prompt, and to the tokens of its own response so far.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Any, NamedTuple

import torch
from torch import Tensor

from preftune.data.packing.batch import Layout
from preftune.models.attention import PackedPlan
from preftune.models.cpu import faster

GROW = 32
"""Tokens that a full store gains room for."""


class Store:
    """Keys [rows, Hkv, d, tokens] and values [rows, Hkv, tokens, d] of one layer; it grows as needed."""

    def __init__(self) -> None:
        self.data: tuple[Tensor, Tensor] | None = None

    def reserve(self, rows: int, tokens: int, like: Tensor) -> tuple[Tensor, Tensor]:
        """Keys and values with room for so many rows and tokens; `like` [.., Hkv, d] gives heads, width and type."""
        old = self.data
        if old is None or rows > len(old[1]) or tokens > old[1].shape[2]:
            if old is not None:
                rows, tokens = max(rows, len(old[1])), max(tokens, old[1].shape[2])
            heads, width = like.shape[-2:]
            tokens = -(-tokens // GROW) * GROW
            self.data = like.new_zeros((rows, heads, width, tokens)), like.new_zeros((rows, heads, tokens, width))
            if old is not None:
                self.data[0][: len(old[0]), :, :, : old[0].shape[3]] = old[0]
                self.data[1][: len(old[1]), :, : old[1].shape[2]] = old[1]
        assert self.data is not None
        return self.data

    def move(self, source: list[int], target: list[int]) -> None:
        """Copy whole rows, which are in order. Those that have no tokens yet may have no place here."""
        for part in self.data or ():
            there = bisect_left(source, len(part))
            part[target[:there]] = part[source[:there]]


class Cache:
    """Keys and values of all layers."""

    def __init__(self, layers: int) -> None:
        self.prompts = [Store() for _ in range(layers)]
        self.responses = [Store() for _ in range(layers)]


class Prefill(PackedPlan):
    """Reads new prompts: their keys and values go into the cache, from slot `first` on."""

    def __init__(self, cache: Cache, lengths: tuple[int, ...], first: int, shared: int = 0) -> None:
        super().__init__(Layout(tuple((length, ()) for length in lengths), shared))
        self.lengths, self.first, self.stores = lengths, first, iter(cache.prompts)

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
        """The attention of the row; called once a layer."""
        new = [self.layout.spread(x, 1).split(self.lengths, 1) for x in (k.to(v.dtype), v)]
        keys, values = next(self.stores).reserve(self.first + len(self.lengths), max(self.lengths), v.transpose(0, 1))
        for slot, (a, b) in enumerate(zip(*new, strict=True), start=self.first):
            keys[slot, :, :, : a.shape[1]] = a.mT
            values[slot, :, : b.shape[1]] = b
        return super().attend(q, k, v, window=window, scaling=scaling, softcap=softcap, sinks=sinks)


class Rows(NamedTuple):
    """The B responses of a decoding step, by prompt."""

    slots: Tensor
    """[G, most] the responses to each prompt, then -1."""
    place: Tensor
    """[B] where each response is in the flattened `slots`."""
    prompt: Tensor
    """[B] tokens of its prompt."""
    own: Tensor
    """[B] tokens that it has in the cache."""

    @classmethod
    def of(cls, group: Tensor, own: Tensor, lengths: Tensor) -> Rows:
        """Row b belongs to prompt `group[b]`, of `lengths[group[b]]` tokens, and has `own[b]` tokens."""
        order, counts = torch.argsort(group, stable=True), torch.bincount(group, minlength=len(lengths))
        most, first = int(counts.max()), counts.cumsum(0) - counts
        place = torch.empty_like(group)
        place[order] = group[order] * most + torch.arange(len(group), device=group.device) - first[group[order]]
        slots = group.new_full((len(lengths) * most,), -1)
        slots[place] = torch.arange(len(group), device=group.device)
        return cls(slots.view(len(lengths), most), place, lengths[group], own)


class Decode:
    """One step: row b reads the `own[b]`-th token of a response (from 0) to the prompt in slot `group[b]`."""

    def __init__(self, cache: Cache, group: Tensor, own: Tensor, lengths: Tensor) -> None:
        self.stores = zip(cache.prompts, cache.responses, strict=True)
        self.rows, self.longest = Rows.of(group, own, lengths), int(own.max()) + 1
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
        """[H, B, d] queries over [Hkv, B, d] new keys and all cached ones; called once a layer."""
        q, k, v = (x.transpose(0, 1) for x in (q, k.to(v.dtype), v))
        prompts, responses = next(self.stores)
        assert prompts.data is not None
        own = responses.reserve(len(v), self.longest, v)
        return decode_attention(q, k, v, *prompts.data, *own, self.rows, window, scaling, softcap, sinks).transpose(
            0, 1
        )


def _example(dtype: torch.dtype) -> tuple[Any, ...]:
    rows = Rows.of(torch.tensor([0, 1, 0, 1, 1]), torch.tensor([3, 0, 40, 7, 33]), torch.tensor([21, 6]))
    q, *new = (torch.randn(5, heads, 16).to(dtype) for heads in (4, 2, 2))
    stores = (
        torch.randn(shape).to(dtype) for shape in ((2, 2, 16, 32), (2, 2, 32, 16), (5, 2, 16, 64), (5, 2, 64, 16))
    )
    return q, *new, *stores, rows, 30, 0.25, None, None


@faster("decode_attention", _example)
def decode_attention(
    q: Tensor,
    k: Tensor,
    v: Tensor,
    prompt_keys: Tensor,
    prompt_values: Tensor,
    own_keys: Tensor,
    own_values: Tensor,
    rows: Rows,
    window: int | None,
    scaling: float,
    softcap: float | None,
    sinks: Tensor | None,
) -> Tensor:
    """[B, H, d] attention of queries [B, H, d], after new keys and values [B, Hkv, d] have been added to those of the responses."""
    (count, heads, width), kv, places = q.shape, k.shape[1], prompt_keys.shape[3]
    index, (groups, most) = torch.arange(count, device=q.device), rows.slots.shape
    own_keys[index, :, :, rows.own] = k
    own_values[index, :, rows.own] = v
    by_prompt = lambda x: x[rows.slots].transpose(1, 2).flatten(2, 3)  # [G, Hkv, most * heads of a key, ..]
    by_row = lambda x: x.unflatten(2, (most, -1)).transpose(1, 2).flatten(0, 1)[rows.place]
    query = (q * scaling).to(v.dtype).view(count, kv, -1, width)
    scores = torch.cat([by_row(by_prompt(query) @ prompt_keys[:groups]), query @ own_keys[:count]], -1)
    if softcap is not None:
        scores = torch.tanh(scores / softcap) * softcap
    scores = scores.masked_fill(
        ~_visible(rows, places, own_keys.shape[3], window)[:, None, None], torch.finfo(scores.dtype).min
    )
    if sinks is not None:
        scores = torch.cat([scores, sinks.to(scores.dtype).view(1, kv, -1, 1).expand(count, -1, -1, 1)], -1)
    weights = torch.softmax(scores, -1)
    own = weights[..., places : places + own_keys.shape[3]] @ own_values[:count]
    return (by_row(by_prompt(weights[..., :places]) @ prompt_values[:groups]) + own).reshape(count, heads, width)


def _visible(rows: Rows, prompt: int, own: int, window: int | None) -> Tensor:
    """[B, prompt + own] which of the places in the stores each row's new token sees."""
    at, behind = (torch.arange(n, device=rows.own.device) for n in (prompt, own))
    distance = torch.cat([(rows.prompt + rows.own)[:, None] - at, rows.own[:, None] - behind], 1)
    used = torch.cat([at < rows.prompt[:, None], behind <= rows.own[:, None]], 1)
    return used & (distance < (window or 2**40))
