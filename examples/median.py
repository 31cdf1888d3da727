"""A custom online method in one file: GRPO-style policy gradient with the group median as baseline."""

from typing import Any

from pydantic import Field
from torch import Tensor

from preftune.extend import ClipSettings, PolicyGradient, RolloutTensors, clip, online_method, token_rewards


class MedianSettings(ClipSettings):
    """Settings, in a config under `method`."""

    largest: float = Field(1.0, gt=0, description="clip advantages to the range from minus this to this")


def against_median(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, None]:
    """Return per-token advantages: the reward minus the group's median, or 0 for a response without a score."""
    rewards = token_rewards(rollout, kl).sum(1).view(rollout.scores.shape).masked_fill(~rollout.scored, float("nan"))
    advantages = rewards - rewards.nanmedian(1, keepdim=True).values
    return rollout.per_token(advantages.clamp(-settings.largest, settings.largest).nan_to_num()), None


METHOD = online_method(
    name="median",
    title="Median baseline",
    summary="compares each response with the median of its group",
    when="Use it with a judge that has outliers.",
    options=MedianSettings,
    defaults={"lr": 1e-6, "rollout": {"n": 3}},
    policy_gradient=PolicyGradient(advantages=against_median, token_loss=clip, group=True),
)
