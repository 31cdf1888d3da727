"""Per-token policy gradient losses (PPO, CISPO, REINFORCE) and the value loss; the caller weights and sums them.

Shapes: M tokens. `log_ratio` = log π − log π_old has a gradient, ρ is its exp; `advantage` A is a constant. Log-ratios
are clamped to ±20 before exp().
"""

from __future__ import annotations

import torch
from torch import Tensor

from preftune.losses.kl import FARTHEST


def clipped(
    log_ratio: Tensor, advantage: Tensor, low: float = 0.2, high: float | None = None, dual: float | None = None
) -> tuple[Tensor, Tensor]:
    """Compute PPO's clipped surrogate loss (arXiv:1707.06347, eq. 7) and which tokens were clipped, both [M].

        L = −min(ρA, clip(ρ, 1 − low, 1 + high) A)

    `high` is `low` unless given (DAPO: 0.28, arXiv:2503.14476). With `dual` > 1 the loss of a token with A < 0 is at
    most −dual · A (arXiv:1912.09729). Clipped tokens have no gradient.

    >>> ratio, advantage = torch.tensor([1.3, 1.3, 0.7, 0.7]), torch.tensor([1.0, -1.0, 1.0, -1.0])
    >>> losses, was_clipped = clipped(ratio.log(), advantage)
    >>> [round(x, 4) for x in losses.tolist()], was_clipped.tolist()
    ([-1.2, 1.3, -0.7, 0.8], [True, False, False, True])
    """
    if high is None:
        high = low
    advantage = advantage.detach()
    ratio = _probability_ratio(log_ratio)
    unclipped_gain = ratio * advantage
    clipped_gain = ratio.clamp(1 - low, 1 + high) * advantage
    gain = torch.minimum(unclipped_gain, clipped_gain)
    was_clipped = clipped_gain < unclipped_gain
    if dual is not None:
        floor = torch.where(advantage < 0, dual * advantage, -torch.inf)
        was_clipped = was_clipped | (gain < floor)
        gain = torch.where(gain < floor, floor, gain)
    return -gain, was_clipped


def penalised(log_ratio: Tensor, advantage: Tensor, coefficient: float) -> Tensor:
    """Compute PPO's loss with a KL penalty (arXiv:1707.06347, eq. 8): −ρA + c (ρ − 1 − log ρ), [M].

    The second term is an unbiased estimate of KL(π_old || π); `kl.trust_region_coefficient` adapts c.
    """
    return coefficient * _k3_estimate(log_ratio) - _probability_ratio(log_ratio) * advantage.detach()


def cispo(log_ratio: Tensor, logp: Tensor, advantage: Tensor, low: float, high: float) -> tuple[Tensor, Tensor]:
    """Compute the CISPO loss (MiniMax-M1, arXiv:2506.13585, eq. 4) and which tokens were clipped, both [M].

        L = −clip(ρ, 1 − low, 1 + high) A log π,  the clipped ρ a constant

    Clipped tokens keep their gradient. The paper clips above only, which is `low` = 1. TRL's `epsilon_high` is the
    bound itself, ours 1 + `high`: its recommended 5 is `high` = 4.
    """
    ratio = _probability_ratio(log_ratio.detach())
    clipped_ratio = ratio.clamp(1 - low, 1 + high)
    return -clipped_ratio * advantage.detach() * logp, clipped_ratio != ratio


def reinforce(logp: Tensor, advantage: Tensor) -> Tensor:
    """Compute the REINFORCE loss (Williams, 1992): −A log π, [M], for tokens sampled from the current policy."""
    return -advantage.detach() * logp


def sequence_log_ratio(log_ratio: Tensor, response: Tensor, count: int, mean: bool) -> Tensor:
    """Return for each token the log-ratio of its whole response, [M].

    That is the sum over the response's tokens (RLOO, arXiv:2402.14740), or their `mean` (GSPO, arXiv:2507.18071).
    `response` [M] is the index of each token's response, below `count`.

    >>> log_ratio, response = torch.tensor([0.1, 0.3, 0.5]), torch.tensor([0, 0, 1])
    >>> sequence_log_ratio(log_ratio, response, 2, mean=False).mul(10).round().tolist()
    [4.0, 4.0, 5.0]
    """
    zeros = torch.zeros(count, dtype=torch.float64, device=log_ratio.device)
    per_response = zeros.index_add(0, response, log_ratio.double())
    if mean:
        per_response = per_response / response.bincount(minlength=count).clamp(min=1)
    return per_response.to(log_ratio.dtype)[response]


def truncated_importance(old: Tensor, drawn: Tensor, cap: float) -> Tensor:
    """Compute truncated importance sampling weights (Ionides, 2008): min(exp(old − drawn), cap), [M], no gradient.

    They correct the mismatch between sampler and trainer: `drawn` [M] are the sampler's log-probabilities, `old` [M]
    those that the trainer computes with the same weights.
    """
    return _probability_ratio((old - drawn).detach()).clamp(max=cap)


def approximate_kl(log_ratio: Tensor) -> Tensor:
    """Estimate KL(π_old || π) for the metrics with the k3 estimator ρ − 1 − log ρ, [M], without gradient."""
    return _k3_estimate(log_ratio.detach())


def value_loss(values: Tensor, old: Tensor, returns: Tensor, clip: float | None = 0.2) -> Tensor:
    """Compute the clipped value loss of OpenAI's PPO code, [M].

        L = ½ max((V − G)², (clip(V, V_old − c, V_old + c) − G)²),  or ½ (V − G)² with `clip` None

    `values` V [M] have the gradient; `old` V_old [M], the values at sampling time, and `returns` G [M] are constants.

    >>> value_loss(torch.tensor([0.5, 0.5]), torch.zeros(2), torch.tensor([1.0, -1.0])).mul(1000).round().tolist()
    [320.0, 1125.0]
    """
    old = old.detach()
    returns = returns.detach()
    squared = (values - returns).square()
    if clip is not None:
        squared = torch.maximum(squared, (values.clamp(old - clip, old + clip) - returns).square())
    return squared / 2


@torch.no_grad()
def explained_variance(values: Tensor, returns: Tensor, mask: Tensor | None = None) -> Tensor:
    """Compute 1 − var(G − V) / var(G) over `mask`, 0-dimensional: 1 for a perfect critic, 0 for a constant one.

    `values` V and `returns` G have the same shape. It is 0 if the returns do not vary by more than rounding.
    """
    if mask is not None:
        values = values[mask.bool()]
        returns = returns[mask.bool()]
    values = values.flatten()
    returns = returns.flatten()
    if len(returns) < 2:
        return torch.zeros((), dtype=returns.dtype, device=returns.device)
    variance = returns.var()
    rounding_noise = 8 * torch.finfo(returns.dtype).eps * returns.abs().amax()
    varies = variance > rounding_noise.square()
    explained = 1 - (returns - values).var() / torch.where(varies, variance, torch.ones_like(variance))
    return torch.where(varies, explained, torch.zeros_like(explained))


def _probability_ratio(log_ratio: Tensor) -> Tensor:
    return log_ratio.clamp(-FARTHEST, FARTHEST).exp()


def _k3_estimate(log_ratio: Tensor) -> Tensor:
    """Compute the k3 KL estimator ρ − 1 − log ρ."""
    clamped = log_ratio.clamp(-FARTHEST, FARTHEST)
    return torch.expm1(clamped) - clamped
