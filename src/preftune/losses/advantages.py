"""Advantage estimation: GAE and k-step returns with a critic, group baselines (GRPO, RLOO), and whitening.

Shapes: R responses with T tokens, padded on the right, with `mask` [R, T] True for tokens that the policy sampled; or G
prompts with N responses, with `present` [G, N] True where a response exists. Values outside the mask are ignored, even
NaN, and results are 0 there. Masked tokens inside a response (tool output) are skipped. No result has a gradient.
"""

from __future__ import annotations

from typing import Literal

import torch
from torch import Tensor

Scale = Literal["group", "batch", "none"]
"""Which standard deviation the centred scores are divided by."""


# ---------------------------------------------------------------- with a critic


@torch.no_grad()
def gae(rewards: Tensor, values: Tensor, mask: Tensor, gamma: float = 1.0, lam: float = 0.95) -> tuple[Tensor, Tensor]:
    """Compute generalised advantage estimates (arXiv:1506.02438, eq. 16): advantages A and returns A + V, both [R, T].

        A_t = δ_t + γλ A_{t+1},  δ_t = r_t + γ V_{t+1} − V_t

    `rewards` r, `values` V and `mask` are [R, T]. V and A are 0 after the last token.

    >>> rewards, values = torch.tensor([[0.0, 0.0, 1.0]]), torch.tensor([[0.5, 0.4, 0.6]])
    >>> advantages, returns = gae(rewards, values, torch.ones(1, 3).bool())
    >>> [[round(x, 3) for x in result.tolist()[0]] for result in (advantages, returns)]
    [[0.451, 0.58, 0.4], [0.951, 0.98, 1.0]]
    """
    advantages = torch.zeros_like(values)
    next_value = torch.zeros_like(values[:, 0])
    next_advantage = torch.zeros_like(values[:, 0])
    for step in reversed(range(values.shape[1])):
        valid = mask[:, step].bool()
        delta = rewards[:, step] + gamma * next_value - values[:, step]
        next_advantage = torch.where(valid, delta + gamma * lam * next_advantage, next_advantage)
        next_value = torch.where(valid, values[:, step], next_value)
        advantages[:, step] = torch.where(valid, next_advantage, advantages[:, step])
    return advantages, _zero_outside_mask(advantages + values, mask)


@torch.no_grad()
def k_step(rewards: Tensor, values: Tensor, mask: Tensor, k: int, gamma: float = 1.0) -> tuple[Tensor, Tensor]:
    """Compute k-step advantages and returns (advantages + values), both [R, T].

        A_t = r_t + γ r_{t+1} + ... + γ^{k−1} r_{t+k−1} + γ^k V_{t+k} − V_t

    `rewards` r, `values` V and `mask` are [R, T] and 0 past the end. k = 1 is `gae` with λ = 0; a larger k has less
    bias and more variance.
    """
    if k < 1:
        raise ValueError(f"k is a number of steps, 1 or more, not {k}")
    # Move the valid tokens to the left, in order, so that masked tokens don't count as steps.
    valid_first = mask.bool().logical_not().to(torch.uint8).argsort(dim=1, stable=True)
    rewards = _zero_outside_mask(rewards, mask).gather(1, valid_first)
    values = _zero_outside_mask(values, mask).gather(1, valid_first)
    steps = min(k, values.shape[1])
    returns = gamma**steps * _shift_left(values, steps)
    for i in range(steps):
        returns += gamma**i * _shift_left(rewards, i)

    def restore_positions(compacted: Tensor) -> Tensor:
        """Scatter values from the front of each row back to the positions of the valid tokens."""
        return _zero_outside_mask(torch.zeros_like(compacted).scatter(1, valid_first, compacted), mask)

    return restore_positions(returns - values), restore_positions(returns)


@torch.no_grad()
def reward_to_go(rewards: Tensor, mask: Tensor, gamma: float = 1.0) -> Tensor:
    """Compute the discounted return Σ_{i ≥ t} γ^{i−t} r_i, [R, T], from `rewards` and `mask` [R, T].

    With the KL penalty in the rewards it is REINFORCE++'s advantage before whitening (arXiv:2501.03262).
    """
    return gae(rewards, torch.zeros_like(rewards), mask, gamma, 1.0)[0]


# ---------------------------------------------------------------- with a group: the responses to one prompt


@torch.no_grad()
def group_relative(scores: Tensor, present: Tensor, scale: Scale = "group", eps: float = 1e-4) -> Tensor:
    """Compute GRPO's advantage (arXiv:2402.03300, section 4.1.2): A_i = (s_i − mean(s)) / (std(s) + ε), [G, N].

    `scores` s and `present` are [G, N]. The standard deviation (with n − 1) is that of the group, or of all scores with
    `scale` "batch"; "none" skips the division (Dr. GRPO, arXiv:2503.20783). Non-finite scores are excluded and get 0. A
    group of equal scores, or with a single score, gets exactly 0.

    >>> scores = torch.tensor([[1.0, 0.0, 0.0, 1.0]])
    >>> [round(x, 4) for x in group_relative(scores, torch.ones(1, 4).bool()).tolist()[0]]
    [0.8659, -0.8659, -0.8659, 0.8659]
    """
    rated = _has_valid_score(scores, present)
    centred = _subtract_row_mean(scores, rated)
    if scale == "none":
        return centred
    if scale == "group":
        deviation = _row_std(centred, rated)
    elif scale == "batch":
        deviation = _row_std(_subtract_row_mean(scores.reshape(1, -1), rated.reshape(1, -1)), rated.reshape(1, -1))
    else:
        raise ValueError(f"scale is group, batch or none, not {scale!r}")
    return centred / (deviation + eps)


@torch.no_grad()
def leave_one_out(scores: Tensor, present: Tensor) -> Tensor:
    """Compute RLOO's advantage (arXiv:2402.14740): each score minus the mean of the group's other scores, [G, N].

    `scores` and `present` are [G, N]. Non-finite scores are excluded and get 0, as does a group's only score.

    >>> leave_one_out(torch.tensor([[3.0, 1.0, 2.0, 0.0]]), torch.ones(1, 4).bool()).mul(3).round().tolist()
    [[6.0, -2.0, 2.0, -6.0]]
    """
    rated = _has_valid_score(scores, present)
    count = rated.sum(1, keepdim=True)
    return _subtract_row_mean(scores, rated) * count / (count - 1).clamp(min=1)


@torch.no_grad()
def process_relative(rewards: Tensor, ends: Tensor, mask: Tensor, eps: float = 1e-4) -> Tensor:
    """Compute GRPO's advantages with process rewards (arXiv:2402.03300, section 4.1.3), [G, N, T].

    The step rewards of a group are normalised together as in `group_relative`; a token's advantage is the sum over
    steps that end at it or later. `rewards` [G, N, T] count where `ends` and `mask` [G, N, T] are True.
    """
    normalised = group_relative(rewards.flatten(1), (ends.bool() & mask.bool()).flatten(1), "group", eps)
    return reward_to_go(normalised.view_as(rewards).flatten(0, 1), mask.flatten(0, 1)).view_as(rewards)


# ---------------------------------------------------------------- helpers


def _zero_outside_mask(values: Tensor, mask: Tensor) -> Tensor:
    """Set values outside the mask to 0, even NaN."""
    return torch.where(mask.bool(), values, torch.zeros_like(values))


def _shift_left(values: Tensor, by: int) -> Tensor:
    """Shift columns left: column t holds column t + `by`, and 0 past the end."""
    return torch.cat([values[:, by:], torch.zeros_like(values[:, :by])], 1)


def _has_valid_score(scores: Tensor, present: Tensor) -> Tensor:
    return present.bool() & scores.isfinite()


def _subtract_row_mean(scores: Tensor, rated: Tensor) -> Tensor:
    """Subtract from each row its mean over `rated`, and set the other entries to 0."""
    # Subtracting the minimum first makes equal scores exactly 0.
    minimum = torch.where(rated, scores, torch.inf).amin(1, keepdim=True)
    shifted = _zero_outside_mask(scores - minimum, rated)
    mean = shifted.sum(1, keepdim=True) / rated.sum(1, keepdim=True).clamp(min=1)
    return _zero_outside_mask(shifted - mean, rated)


def _row_std(centred: Tensor, rated: Tensor) -> Tensor:
    """Return each row's standard deviation (with n − 1), [G, 1]; 0 for fewer than two scores."""
    return (centred.square().sum(1, keepdim=True) / (rated.sum(1, keepdim=True) - 1).clamp(min=1)).sqrt()


VARIANCE_FLOOR = 1e-8
"""Added to every variance to avoid division by 0."""


def moments(values: Tensor, mask: Tensor | None = None) -> tuple[Tensor, Tensor]:
    """Return the mean and the standard deviation √(var + 1e-8) of `values` where `mask` is True, both 0-dimensional.

    The variance uses n − 1. The standard deviation of a single value is 1, and the mean of no values is 0.
    """
    kept = values.flatten() if mask is None else values[mask.bool()]
    if len(kept) < 2:
        return kept.sum(), torch.ones_like(kept.sum())
    return kept.mean(), (kept.var(unbiased=True) + VARIANCE_FLOOR).sqrt()


def whiten(values: Tensor, mask: Tensor | None = None, shift_mean: bool = True) -> Tensor:
    """Compute (x − mean) / standard deviation over `mask`, for any shape; the result is 0 outside the mask.

    With `shift_mean` False the mean is added back.

    Example: (0.451, 0.58, 0.4) -> (-0.280251, 1.110225, -0.829974).
    """
    mean, deviation = moments(values, mask)
    scaled = (values - mean) / deviation + (0.0 if shift_mean else mean)
    if mask is None:
        return scaled
    return torch.where(mask.bool(), scaled, torch.zeros_like(scaled))
