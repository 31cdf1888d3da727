"""A custom offline method in one file: DPO with the exponential loss of boosting."""

from typing import Any

from pydantic import Field
from torch import Tensor

from preftune import extend
from preftune.extend import Batch, Metrics, Options, Outputs


class ExponentialOptions(Options):
    """Settings, in a config under `method`."""

    beta: float = Field(0.1, gt=0, description="strength of the KL penalty towards the reference")


def exponential(out: Outputs, batch: Batch, options: Any) -> tuple[Tensor, Metrics]:
    """Return the mean over pairs of exp(-beta * (chosen log-ratio - rejected log-ratio)), and the pair metrics."""
    assert out.token_logprobs is not None and out.reference_logprobs is not None
    reward = options.beta * (batch.per_response(out.token_logprobs) - out.reference_logprobs)  # [G, N]
    losses = (reward.unsqueeze(1) - reward.unsqueeze(2)).exp()  # [G, N, N]: response i chosen, j rejected
    loss = (extend.mean_over_pairs(losses, batch.preference) * batch.prompt_weight).sum()
    return loss, extend.pair_metrics(reward, batch.preference)


METHOD = extend.Method(
    name="exponential",
    title="Exponential preference loss",
    summary="DPO with the loss of boosting: pairs that are judged wrongly weigh most",
    when="Use it on clean labels.",
    needs="two or more responses with ranks, scores or comparisons",
    options=ExponentialOptions,
    defaults={"lr": 1e-6},
    reference=extend.always,
    loss=extend.RecordLoss(function=exponential, select_responses=extend.keep_preferred, reduction=extend.by_prompt),
)
