"""Reward shaping: per-token rewards from response scores, with missing-EOS, length and KL penalties.

Shapes: G prompts with N responses, or R responses with T tokens padded on the right. No result has a gradient.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor

MissingEnd = Literal["subtract", "replace", "mask"]


@torch.no_grad()
def missing_end(scores: Tensor, finished: Tensor, mode: MissingEnd, penalty: float = 1.0) -> tuple[Tensor, Tensor]:
    """Apply the missing-EOS penalty to truncated responses, and return scores and loss weights, both [G, N].

    `scores` is [G, N]. `finished` [G, N] is True where the response ended by itself: it keeps its score and has weight
    1. For the others, by `mode`:

    - `subtract`: score − penalty.
    - `replace`: −penalty whatever the score, even NaN (OpenAI's lm-human-preferences, with 1); for normalised scores.
    - `mask`: weight 0 (DAPO's overlong filtering, arXiv:2503.14476). In the other modes all weights are 1.

    >>> scores, finished = torch.tensor([[2.0, 2.0]]), torch.tensor([[True, False]])
    >>> [[part.tolist() for part in missing_end(scores, finished, mode)] for mode in ("subtract", "replace", "mask")]
    [[[[2.0, 1.0]], [[1.0, 1.0]]], [[[2.0, -1.0]], [[1.0, 1.0]]], [[[2.0, 2.0]], [[1.0, 0.0]]]]
    """
    finished = finished.bool()
    weights = torch.ones_like(scores)
    if mode == "subtract":
        return torch.where(finished, scores, scores - penalty), weights
    if mode == "replace":
        return torch.where(finished, scores, torch.full_like(scores, -penalty)), weights
    if mode == "mask":
        return scores.clone(), finished.to(scores.dtype)
    raise ValueError(f"mode is subtract, replace or mask, not {mode!r}")


@torch.no_grad()
def overlong_penalty(lengths: Tensor, longest: int, buffer: int) -> Tensor:
    """Compute DAPO's soft overlong penalty (arXiv:2503.14476, eq. 13), for `lengths` of any shape.

    It is 0 up to longest − buffer tokens, then falls linearly to −1 at `longest`.

    >>> overlong_penalty(torch.tensor([80, 90, 100, 101]), 100, 20).tolist()
    [0.0, -0.5, -1.0, -1.0]
    """
    return ((longest - buffer - lengths) / max(buffer, 1)).clamp(-1, 0)


@torch.no_grad()
def placed(scores: Tensor, lengths: Tensor, width: int) -> Tensor:
    """Return [R, width] rewards with each score on the last token of its response and 0 elsewhere.

    `scores` is [R]. `lengths` [R] exclude padding and are at most `width` (else a RuntimeError). An empty response gets
    no reward. NaN stays NaN.

    >>> placed(torch.tensor([2.0, 0.5]), torch.tensor([1, 3]), 3).tolist()
    [[2.0, 0.0, 0.0], [0.0, 0.0, 0.5]]
    """
    grid = torch.zeros(len(scores), width, dtype=scores.dtype, device=scores.device)
    if not width:
        return grid
    rewards = torch.where(lengths > 0, scores, torch.zeros_like(scores))
    last_token = (lengths - 1).clamp(min=0).long()
    return grid.scatter(1, last_token.unsqueeze(1), rewards.unsqueeze(1))


@torch.no_grad()
def shaped(rewards: Tensor, old: Tensor, reference: Tensor, mask: Tensor, beta: float) -> Tensor:
    """Subtract the per-token KL penalty from the rewards (arXiv:2203.02155, eq. 2); all tensors are [R, T].

    The result is r_t − β (log π_old − log π_ref) where `mask` is True, and 0 elsewhere.
    """
    return torch.where(mask.bool(), rewards - beta * (old - reference), torch.zeros_like(rewards))


def segment_end(ends: Sequence[int], offsets: Sequence[tuple[int, int]]) -> list[int]:
    """Return the token that gets each span's reward: the last one that starts before the span's end (arXiv:2306.01693).

    `ends` are the spans' ends in characters, exclusive; `offsets` the tokens' (start, end) in the same text. Tokens
    without characters (control tokens) are skipped. A span that ends beyond the text gets the last token, one that ends
    before it the first.

    >>> segment_end([5, 11], [(0, 5), (5, 11), (0, 0)])
    [0, 1]
    """
    if not offsets:
        raise ValueError("a response without tokens has no place for a reward")
    starts = [(start, index) for index, (start, end) in enumerate(offsets) if end > start]
    if not starts:
        starts = [(0, len(offsets) - 1)]
    first_token = starts[0][1]
    tokens = []
    for end in ends:
        started_before = (index for start, index in starts if start < end)
        tokens.append(max(started_before, default=first_token))
    return tokens
