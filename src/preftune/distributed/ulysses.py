"""Sequence parallelism (DeepSpeed-Ulysses, arXiv:2309.14509): processes that share each row of tokens.

Each process holds a slice of the tokens. For attention, an all-to-all gives each one all tokens for a slice of the
heads. A loss that counts in one process has gradients in all of them, and their sum equals the gradient of a single
process with the whole row.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor


@dataclass(frozen=True)
class SequenceGroup:
    """A sequence-parallel group and this process's rank in it. Without `group` nothing is sent: only sizes hold."""

    size: int
    rank: int = 0
    group: dist.ProcessGroup | None = None

    def sizes(self, length: int) -> list[int]:
        """Return how many of `length` tokens or heads each process gets."""
        return [length * (rank + 1) // self.size - length * rank // self.size for rank in range(self.size)]

    def if_splittable(self, length: int) -> SequenceGroup | None:
        """Return this group if every process gets some of `length` items, otherwise None (all compute everything)."""
        return self if length >= self.size else None

    def own(self, values: Tensor) -> Tensor:
        """Return this process's slice of a replicated tensor."""
        return values.split(self.sizes(len(values)))[self.rank]

    def whole(self, own: Tensor, length: int) -> Tensor:
        """All-gather the slices `own` into all `length` values, differentiably."""
        joined: Tensor = _AllGather.apply(own, self, length)
        return joined

    def exchange(self, x: Tensor, cut: int, join: int, length: int) -> Tensor:
        """All-to-all: scatter dimension `cut`, and gather along dimension `join` to a total of `length`."""
        received: Tensor = _AllToAll.apply(x, self, cut, join, length)
        return received

    def all_reduce(self, values: Tensor) -> Tensor:
        """All-reduce (sum) in place."""
        if self.group is not None:
            dist.all_reduce(values, group=self.group)
        return values

    def send(self, parts: Sequence[Tensor], shapes: Sequence[Sequence[int]]) -> list[Tensor]:
        """Send one part to each process, and receive a tensor of the given shape from each."""
        sizes = [prod(shape) for shape in shapes]
        received = parts[0].new_empty(sum(sizes))
        sent = torch.cat([part.flatten() for part in parts])
        if self.group is not None:
            dist.all_to_all_single(received, sent, sizes, [part.numel() for part in parts], group=self.group)
        return [values.view(shape) for values, shape in zip(received.split(sizes), shapes, strict=True)]


class _AllGather(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, own: Tensor, group: SequenceGroup, length: int) -> Tensor:
        ctx.group = group
        joined = own.new_zeros(length, *own.shape[1:])
        group.own(joined).copy_(own)
        return group.all_reduce(joined)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        return ctx.group.own(ctx.group.all_reduce(grad.clone(memory_format=torch.contiguous_format))), None, None


class _AllToAll(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, group: SequenceGroup, cut: int, join: int, length: int) -> Tensor:
        ctx.group = group
        ctx.back = (join, cut, x.shape[cut])
        return _all_to_all(group, x, cut, join, length)

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        return _all_to_all(ctx.group, grad, *ctx.back), None, None, None, None


def _all_to_all(group: SequenceGroup, x: Tensor, scatter_dim: int, gather_dim: int, length: int) -> Tensor:
    shape = list(x.shape)
    shape[scatter_dim] = group.sizes(x.shape[scatter_dim])[group.rank]
    shapes = [[*shape[:gather_dim], size, *shape[gather_dim + 1 :]] for size in group.sizes(length)]
    return torch.cat(group.send(x.split(group.sizes(x.shape[scatter_dim]), scatter_dim), shapes), gather_dim)
