"""Per-token advantages of a rollout for each online method (PPO, GRPO, RLOO, ReMax), built from `losses`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from preftune import losses

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class RolloutTensors:
    """A rollout as tensors: G prompts with N responses each, padded to T tokens. On the CPU, in float64.

    There are R = G * N rows, ordered by prompt.
    """

    scores: Tensor
    """[G, N] final scores; NaN where a response could not be scored."""
    weights: Tensor
    """[G, N] 0 where a response is excluded from the loss, as every unscored one is; else 1."""
    mask: Tensor
    """[R, T] True for tokens, False for padding."""
    dense_rewards: Tensor
    """[R, T] rewards of segments on their last tokens; 0 elsewhere."""
    segment_ends: Tensor
    """[R, T] True on the last token of each segment."""
    old_logprobs: Tensor
    """[R, T] log-probabilities under the policy that sampled. This and the fields below are 0 on padding."""
    reference_logprobs: Tensor | None = None
    """[R, T] log-probabilities under the reference model."""
    values: Tensor | None = None
    """[R, T] the critic's values."""
    teacher_logprobs: Tensor | None = None
    """[R, T] log-probabilities under the teacher, if the method has one and queried it."""
    taught: Tensor | None = None
    """[R, T] 0 for tokens on which the teacher is ignored; None if it counts on all."""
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
        """[R] number of tokens in each response."""
        return self.mask.sum(1)

    def per_token(self, values: Tensor) -> Tensor:
        """Repeat [G, N] per-response values on each of the response's tokens: [R, T]."""
        return values.reshape(-1, 1) * self.mask

    def of_scored(self, values: Tensor) -> Tensor:
        """Return [R, T] values with 0 (or False) on the tokens of unscored responses."""
        return values.masked_fill(~self.scored.reshape(-1, 1), 0)


AdvantageFunction: TypeAlias = "Callable[[RolloutTensors, Any, float], tuple[Tensor, Tensor | None]]"
"""Rollout, settings and KL coefficient -> [R, T] advantages, and [R, T] returns if there is a critic."""
Function = TypeVar("Function", bound=Callable[..., Any])


def standard_advantages(function: Function) -> Function:
    """Mark an advantage function that reads log-probabilities only for a KL penalty in the reward."""
    function.is_standard = True  # type: ignore[attr-defined]
    return function


def token_rewards(rollout: RolloutTensors, kl: float, scores: Tensor | None = None) -> Tensor:
    """Compute [R, T] per-token rewards, minus the KL penalty kl * (log pi - log pi_ref) on every token.

    A response's score is placed on its last token, and a segment's reward on the segment's last token. `scores` [G, N]
    overrides the rollout's scores. An unscored response gets 0; the loss excludes it.
    """
    if scores is None:
        scores = rollout.scores
    scores = scores.nan_to_num().flatten()
    rewards = losses.token_rewards.placed(scores, rollout.lengths, rollout.mask.shape[1]) + rollout.dense_rewards
    if rollout.reference_logprobs is None or kl == 0:
        return rewards
    return losses.token_rewards.shaped(rewards, rollout.old_logprobs, rollout.reference_logprobs, rollout.mask, kl)


@standard_advantages
def compute_ppo_advantages(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """Compute PPO's GAE or k-step advantages, whitened, and the returns, which are not whitened."""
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
    return _whiten_if_enabled(advantages, rollout, settings), returns


@standard_advantages
def compute_reinforce_advantages(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """Compute REINFORCE's advantages: the sum of all rewards from each token onwards."""
    returns = losses.advantages.reward_to_go(token_rewards(rollout, kl), rollout.mask, settings.gamma)
    return _whiten_if_enabled(returns, rollout, settings), None


@standard_advantages
def compute_group_baseline_advantages(
    rollout: RolloutTensors, settings: Any, kl: float
) -> tuple[Tensor, Tensor | None]:
    """Compute the advantages of REINFORCE++ with baseline: score minus group mean, whitened over all tokens."""
    centred = losses.advantages.group_relative(rollout.scores, rollout.scored, "none")
    reward_kl = kl if settings.kl_loss == "reward" else 0.0
    returns = losses.advantages.reward_to_go(token_rewards(rollout, reward_kl, centred), rollout.mask)
    return losses.advantages.whiten(returns, rollout.loss_mask), None


@standard_advantages
def compute_grpo_advantages(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """Compute GRPO's advantages: the score relative to its group, on every token.

    With segment rewards, a token gets the relative rewards of the segments that end at or after it.
    """
    if not rollout.segment_ends.any():
        return rollout.per_token(losses.advantages.group_relative(rollout.scores, rollout.scored, settings.scale)), None
    prompts, count = rollout.scores.shape
    rewards = token_rewards(rollout, 0.0)
    last = losses.token_rewards.placed(rewards.new_ones(prompts * count), rollout.lengths, rewards.shape[1]).bool()
    ends = rollout.of_scored(rollout.segment_ends | last)
    shape = (prompts, count, -1)
    advantages = losses.advantages.process_relative(rewards.view(shape), ends.view(shape), rollout.mask.view(shape))
    return rollout.of_scored(advantages.view(prompts * count, -1)), None


@standard_advantages
def compute_rloo_advantages(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """Compute RLOO's advantages: the response's reward minus the mean reward of the group's other responses."""
    rewards = token_rewards(rollout, kl).sum(1).view(rollout.scores.shape)
    return rollout.per_token(losses.advantages.leave_one_out(rewards, rollout.scored)), None


@standard_advantages
def compute_remax_advantages(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, Tensor | None]:
    """Compute ReMax's advantages: the response's reward minus the greedy response's score; 0 if that is unscored."""
    assert rollout.greedy_scores is not None
    rewards = token_rewards(rollout, kl).sum(1).view(rollout.scores.shape)
    advantages = rewards - rollout.greedy_scores.unsqueeze(1)
    return rollout.per_token(advantages.masked_fill(~rollout.scored | advantages.isnan(), 0.0)), None


def _whiten_if_enabled(advantages: Tensor, rollout: RolloutTensors, settings: Any) -> Tensor:
    if settings.whiten:
        return losses.advantages.whiten(advantages, rollout.loss_mask)
    return rollout.of_scored(advantages)
