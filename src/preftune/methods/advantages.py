"""Advantages of a rollout's tokens: how each online method puts them together from the functions in `losses`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from preftune import losses

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class RolloutTensors:
    """G prompts with N responses each (R = G * N rows, prompt by prompt), padded to T tokens. On the CPU, in float64."""

    scores: Tensor
    """[G, N] final scores; NaN where a response could not be scored."""
    weights: Tensor
    """[G, N] 0 where a response is left out of the loss, as every one without a score; else 1."""
    mask: Tensor
    """[R, T] True for tokens, False for padding."""
    dense_rewards: Tensor
    """[R, T] rewards of segments on their last tokens; 0 elsewhere."""
    segment_ends: Tensor
    """[R, T] True on the last token of each segment."""
    old_logprobs: Tensor
    """[R, T] log-probabilities under the policy that sampled; this and what follows is 0 on padding."""
    reference_logprobs: Tensor | None = None
    """[R, T]"""
    values: Tensor | None = None
    """[R, T] the critic's values."""
    teacher_logprobs: Tensor | None = None
    """[R, T] log-probabilities under the teacher, if the method has one that was asked."""
    taught: Tensor | None = None
    """[R, T] 0 for tokens on which the teacher is not heard; None if it is on all."""
    greedy_scores: Tensor | None = None
    """[G] score of the greedy response to each prompt; NaN where it could not be scored."""

    @property
    def scored(self) -> Tensor:
        """[G, N] True for responses with a score."""
        return ~self.scores.isnan()

    @property
    def loss_mask(self) -> Tensor:
        """[R, T] tokens that count in the loss."""
        return self.mask & (self.weights.reshape(-1, 1) > 0)

    @property
    def lengths(self) -> Tensor:
        """[R] tokens of each response."""
        return self.mask.sum(1)

    def per_token(self, values: Tensor) -> Tensor:
        """[G, N] values of responses, repeated on each of their tokens: [R, T]."""
        return values.reshape(-1, 1) * self.mask

    def of_scored(self, values: Tensor) -> Tensor:
        """[R, T] values, with 0 (or False) on the tokens of responses without a score."""
        return values.masked_fill(~self.scored.reshape(-1, 1), 0)


Advantages: TypeAlias = "Callable[[RolloutTensors, Any, float], tuple[Tensor, Tensor | None]]"
"""Rollout, settings and KL coefficient -> [R, T] advantages, and [R, T] returns if there is a critic."""


def token_rewards(rollout: RolloutTensors, kl: float, scores: Tensor | None = None) -> Tensor:
    """[R, T] rewards: the score on the last token, those of segments on theirs, less kl * (log pi - log pi_ref) on every token.

    `scores` [G, N] replaces the responses' own. A response without a score gets 0; the loss leaves it out.
    """
    scores = (rollout.scores if scores is None else scores).nan_to_num().flatten()
    rewards = losses.token_rewards.placed(scores, rollout.lengths, rollout.mask.shape[1]) + rollout.dense_rewards
    if rollout.reference_logprobs is None or kl == 0:
        return rewards
    return losses.token_rewards.shaped(rewards, rollout.old_logprobs, rollout.reference_logprobs, rollout.mask, kl)


def with_critic(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """PPO: GAE or k-step advantages, whitened; returns are not whitened."""
    assert rollout.values is not None
    rewards = token_rewards(rollout, kl)
    if settings.whiten_rewards:
        rewards = losses.advantages.whiten(rewards, rollout.loss_mask, shift_mean=False)
    if settings.k_step is not None:
        advantages, returns = losses.advantages.k_step(
            rewards, rollout.values, rollout.mask, settings.k_step, settings.gamma
        )
    else:
        advantages, returns = losses.advantages.gae(rewards, rollout.values, rollout.mask, settings.gamma, settings.lam)
    return _whitened(advantages, rollout, settings), returns


def to_go(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """REINFORCE: the sum of all rewards from the token on."""
    return _whitened(
        losses.advantages.reward_to_go(token_rewards(rollout, kl), rollout.mask, settings.gamma), rollout, settings
    ), None


def group_baseline(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """REINFORCE++ with baseline: the score minus its group's mean, whitened over all tokens."""
    centred = losses.advantages.group_relative(rollout.scores, rollout.scored, "none")
    rewards = token_rewards(rollout, kl if settings.kl_loss == "reward" else 0.0, centred)
    return losses.advantages.whiten(losses.advantages.reward_to_go(rewards, rollout.mask), rollout.loss_mask), None


def group(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """GRPO: the score relative to its group, on every token; with segments, the relative rewards of those that end later."""
    if not rollout.segment_ends.any():
        return rollout.per_token(losses.advantages.group_relative(rollout.scores, rollout.scored, settings.scale)), None
    prompts, count = rollout.scores.shape
    grouped = lambda values: values.view(prompts, count, -1)
    rewards = token_rewards(rollout, 0.0)
    last = losses.token_rewards.placed(rewards.new_ones(prompts * count), rollout.lengths, rewards.shape[1]).bool()
    ends = rollout.of_scored(rollout.segment_ends | last)
    advantages = losses.advantages.process_relative(grouped(rewards), grouped(ends), grouped(rollout.mask))
    return rollout.of_scored(advantages.view(prompts * count, -1)), None


def left_out(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """RLOO: the response's reward minus the mean reward of the other responses."""
    rewards = token_rewards(rollout, kl).sum(1).view(rollout.scores.shape)
    return rollout.per_token(losses.advantages.leave_one_out(rewards, rollout.scored)), None


def over_greedy(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """ReMax: the response's reward minus the score of the greedy response; 0 where that has no score."""
    assert rollout.greedy_scores is not None
    rewards = token_rewards(rollout, kl).sum(1).view(rollout.scores.shape)
    advantages = rewards - rollout.greedy_scores.unsqueeze(1)
    return rollout.per_token(advantages.masked_fill(~rollout.scored | advantages.isnan(), 0.0)), None


def _whitened(advantages: Tensor, rollout: RolloutTensors, settings: Any) -> Tensor:
    return losses.advantages.whiten(advantages, rollout.loss_mask) if settings.whiten else rollout.of_scored(advantages)
