"""The policy gradient loss of online methods: a per-token surrogate loss plus KL, entropy and value terms.

`batch.token_values` holds what the rollout recorded for each response token: `old_logprobs` (under the policy that
sampled it, computed by the training model), `sampler_logprobs` (the same, as reported by the sampler),
`reference_logprobs`, `advantages`, and with a critic `values` and `returns`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from preftune import losses
from preftune.data.packing.reduction import Reduction, StepTotals, by_response, by_token
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.methods.advantages import AdvantageFunction, Function
from preftune.methods.record_loss import Outputs, RecordLoss, always

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch
    from preftune.losses.metrics import Metrics

TokenLoss: TypeAlias = "Callable[[Tensor, Outputs, Batch, Any], tuple[Tensor, Tensor]]"
"""[M] log-ratio of policy and old policy, outputs, batch and settings -> [M] losses, and [M] which were clipped."""

METRIC_WEIGHTS = "metric_weights"
"""In `token_values`, if the policy reads only a sample of some responses: how many tokens each token represents."""
REFERENCE_WEIGHTS = "reference_weights"
"""The same for the reference model's log-probabilities; 0 where they were not computed."""

UNLIKELY_TOKEN_LOGPROB = math.log(0.01)
"""The teacher would not have written a token below 1% probability, so its later predictions are unreliable."""


@dataclass(frozen=True, kw_only=True)
class PolicyGradient:
    """How a method learns from responses that the policy sampled and a judge scored."""

    advantages: AdvantageFunction
    token_loss: TokenLoss
    reduction: Reduction = by_token
    """How token losses are averaged, unless the `loss_average` setting overrides it."""
    critic: bool = False
    """Whether a critic is trained with the policy."""
    greedy: bool = False
    """Whether the greedy response to each prompt is scored too, as the baseline."""
    group: bool = False
    """Whether the responses to a prompt are compared with each other, which needs two or more."""
    kl_in_reward: Callable[[Any], bool] = always
    """Whether the KL term is in the reward, given the settings; else it is in the loss."""

    @property
    def may_read_reference(self) -> bool:
        """Whether custom code gets the reference's log-probabilities. Built-in methods need them only for KL terms."""
        modules = (getattr(function, "__module__", "") for function in (self.advantages, self.token_loss))
        return not all(module.startswith("preftune.") for module in modules)

    @property
    def has_standard_advantages(self) -> bool:
        """Whether the advantages are known to read log-probabilities only for a KL penalty in the reward."""
        return getattr(self.advantages, "is_standard", False)

    @property
    def is_sum_over_responses(self) -> bool:
        """Whether a response's loss is known not to depend on the other responses of its batch."""
        return getattr(self.token_loss, "is_standard", False)

    def has_only_advantages(self, settings: Any) -> bool:
        """Return whether a response without advantages has no gradient: no KL, entropy or value term applies to it."""
        has_kl_term = settings.kl > 0 and getattr(settings, "kl_loss", "reward") != "reward"
        has_penalty = getattr(settings, "objective", "clip") == "penalty"
        return self.is_sum_over_responses and not (self.critic or settings.entropy or has_kl_term or has_penalty)

    def loss(self, settings: Any, max_new_tokens: int) -> RecordLoss:
        """Return the loss on the records of a rollout."""
        reductions = {
            None: self.reduction,
            "token": by_token,
            "response": by_response,
            "budget": make_fixed_length_reduction(max_new_tokens),
        }
        reduction = reductions[getattr(settings, "loss_average", None)]
        return RecordLoss(function=partial(policy_loss, self.token_loss), reduction=reduction)


def standard_token_loss(function: Function) -> Function:
    """Mark a token loss that reads one response at a time and, but for PPO's penalty, is 0 where advantages are."""
    function.is_standard = True  # type: ignore[attr-defined]
    return function


def make_fixed_length_reduction(budget: int) -> Reduction:
    """Return the reduction that divides summed token losses by `budget` tokens per response (Dr. GRPO, 2503.20783)."""

    def weights(records: Sequence[TokenizedRecord], totals: StepTotals) -> np.ndarray:
        return by_token(records, totals) * (totals.tokens / (max(totals.responses, 1) * budget))

    return weights


def policy_loss(token_loss: TokenLoss, out: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Metrics]:
    """Compute the policy gradient loss and its metrics.

    L = sum_t w_t (token_loss_t + kl_coefficient KL_t - entropy_weight H_t + value_weight value_loss_t)
    """
    assert out.token_logprobs is not None and out.entropy is not None and out.coefficients is not None
    logprobs = out.token_logprobs
    rollout = batch.token_values
    counts = (batch.token_weight > 0) * rollout.get(METRIC_WEIGHTS, 1.0)
    first_step = "old_logprobs" not in rollout  # then the policy is still the one that sampled
    old_logprobs = logprobs.detach() if first_step else rollout["old_logprobs"]
    log_ratio = logprobs - old_logprobs
    per_token, was_clipped = token_loss(log_ratio, out, batch, settings)
    mean_over = losses.metrics.mean_over
    metrics = {
        "entropy": mean_over(out.entropy, counts),
        "clip_fraction": mean_over(was_clipped.float(), counts),
        "step_kl": mean_over(losses.policy_gradient.approximate_kl(log_ratio), counts),
        "ratio": mean_over(log_ratio.clamp(-20, 20).exp(), counts),
    }
    if out.divergence is not None:
        metrics["divergence"] = mean_over(out.divergence, counts)
    teacher = rollout.get("teacher_logprobs", out.teacher_logprobs)
    if teacher is not None:
        metrics["teacher_gap"] = mean_over(logprobs - teacher, counts)
        metrics["teacher_unsure"] = mean_over((teacher < UNLIKELY_TOKEN_LOGPROB).float(), counts)
    if first_step and "sampler_logprobs" in rollout:
        metrics["sampler_gap"] = mean_over((logprobs - rollout["sampler_logprobs"]).abs(), counts)
    if settings.importance_cap is not None:
        importance = losses.policy_gradient.truncated_importance(
            old_logprobs, rollout["sampler_logprobs"], settings.importance_cap
        )
        per_token = per_token * importance
        metrics["importance"] = mean_over(importance, counts)
    if "reference_logprobs" in rollout:
        reference = rollout["reference_logprobs"]
        reference_counts = (batch.token_weight > 0) * rollout.get(REFERENCE_WEIGHTS, 1.0)
        metrics["kl"] = mean_over(logprobs - reference, reference_counts)
        estimator: Any = getattr(settings, "kl_loss", "reward")
        if estimator != "reward" and settings.kl > 0:
            kl = losses.kl.kl_estimate(logprobs, reference, estimator, old_logprobs)
            per_token = per_token + out.coefficients["kl"] * kl
            metrics["kl_loss"] = mean_over(kl, counts)
    if settings.entropy:
        per_token = per_token - settings.entropy * out.entropy
    loss = (batch.token_weight * per_token).sum()
    metrics["policy_loss"] = (loss.detach(), batch.prompt_weight.sum())  # reported as the sum over micro-batches
    if out.values is not None:
        errors = losses.policy_gradient.value_loss(
            out.values, rollout["values"], rollout["returns"], settings.value_clip
        )
        loss = loss + out.coefficients["value"] * (batch.token_weight * errors).sum()
        metrics["value_loss"] = mean_over(errors, counts)
    return loss, metrics


@standard_token_loss
def clip(log_ratio: Tensor, out: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Tensor]:
    """Compute the per-token PPO-clip loss, and which tokens were clipped."""
    return losses.policy_gradient.clipped(
        log_ratio, batch.token_values["advantages"], settings.clip, settings.clip_high, settings.dual_clip
    )


@standard_token_loss
def ppo_token_loss(log_ratio: Tensor, out: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Tensor]:
    """Compute the PPO-clip loss, or PPO's loss with a KL penalty, as `settings.objective` selects."""
    if settings.objective == "clip":
        return clip(log_ratio, out, batch, settings)
    assert out.coefficients is not None
    per_token = losses.policy_gradient.penalised(
        log_ratio, batch.token_values["advantages"], out.coefficients["penalty"]
    )
    return per_token, per_token.new_zeros(per_token.shape).bool()


def make_sequence_clip_loss(mean: bool) -> TokenLoss:
    """Return PPO-clip with sequence-level ratios: from the mean log-ratio of the tokens (GSPO), or the sum (RLOO)."""

    @standard_token_loss
    def token_loss(log_ratio: Tensor, out: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Tensor]:
        log_ratio = losses.policy_gradient.sequence_log_ratio(log_ratio, batch.response, batch.present.numel(), mean)
        return clip(log_ratio, out, batch, settings)

    return token_loss


@standard_token_loss
def cispo_token_loss(log_ratio: Tensor, out: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Tensor]:
    """Compute the CISPO loss: REINFORCE with a clipped importance weight."""
    assert out.token_logprobs is not None
    high = settings.clip if settings.clip_high is None else settings.clip_high
    return losses.policy_gradient.cispo(
        log_ratio, out.token_logprobs, batch.token_values["advantages"], settings.clip, high
    )


@standard_token_loss
def reinforce_token_loss(log_ratio: Tensor, out: Outputs, batch: Batch, settings: Any) -> tuple[Tensor, Tensor]:
    """Compute the REINFORCE loss, which clips no token."""
    assert out.token_logprobs is not None
    per_token = losses.policy_gradient.reinforce(out.token_logprobs, batch.token_values["advantages"])
    return per_token, per_token.new_zeros(per_token.shape).bool()
