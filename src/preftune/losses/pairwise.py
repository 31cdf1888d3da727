"""Pairwise preferences: the Bradley-Terry loss for reward models, averaging over pairs, and pair metrics.

Shapes: G prompts, N responses. `preference[g, i, j]` is how strongly response i is preferred over j: 1 and 0 for a
strict pair, p and 1 − p for a soft one, 0 and 0 for a tie or an absent response.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor

from preftune.losses.metrics import Metrics, mean_over


def difference(values: Tensor) -> Tensor:
    """Return all pairwise differences v_i − v_j: [G, N] to [G, N, N]."""
    return values.unsqueeze(2) - values.unsqueeze(1)


def mean_over_pairs(losses: Tensor, preference: Tensor) -> Tensor:
    """Average over each prompt's pairs, [G, N, N] to [G]; `losses[g, i, j]` is the loss if i is preferred over j.

    A soft pair counts as p L(i, j) + (1 − p) L(j, i). A prompt without pairs gives 0.
    """
    return (losses * preference).sum((1, 2)) / preference.sum((1, 2)).clamp(min=1e-9)


def bradley_terry(chosen: Tensor, rejected: Tensor) -> Tensor:
    """Compute the Bradley-Terry loss −log σ(r_w − r_l), elementwise for any shape (arXiv:2203.02155, eq. 1).

    >>> round(bradley_terry(torch.tensor(2.0), torch.tensor(1.0)).item(), 6)
    0.313262
    """
    return -F.logsigmoid(chosen - rejected)


def smoothed(preference: Tensor, smoothing: float) -> Tensor:
    """Apply label smoothing to [G, N, N] preferences: p becomes (1 − ε) p + ε (1 − p).

    ε = `smoothing` is the probability that a label is wrong. Ties and absent responses stay 0 and 0.
    """
    return preference + smoothing * (preference.mT - preference)


def signed_margin(strength: Tensor, preference: Tensor) -> Tensor:
    """Return [G, N, N] margins m_ij = −m_ji: a preference's `strength` [G, N, N], positive for the better response.

    P(i beats j) = σ(r_i − r_j − m_ij) and P(j beats i) then still sum to 1, so soft labels keep their meaning. The
    strength given by a minority of annotators, who preferred the other response, is ignored.
    """
    majority_strength = strength * preference.gt(preference.mT)
    return majority_strength - majority_strength.mT


def reward_pairwise(
    rewards: Tensor,
    preference: Tensor,
    weight: Tensor,
    centering: float = 0.0,
    label_smoothing: float = 0.0,
    strength: Tensor | None = None,
    formula: Callable[[Tensor, Tensor], Tensor] = bradley_terry,
) -> tuple[Tensor, Metrics]:
    """Compute the loss of a pairwise reward model: the mean over each prompt's pairs of

        L = f(r_w, r_l + m) + c (r_w + r_l)²

    `rewards` [G, N]; `preference` [G, N, N]; `weight` [G] sums to 1 over the step. f is the `formula`. m is the
    `strength` [G, N, N] of the preference (arXiv:2307.09288, eq. 2). c is `centering` (arXiv:2312.09244, eq. 2), which
    fixes the constant that Bradley-Terry leaves free. `label_smoothing` as in `smoothed`.

    >>> pair = torch.ones(1, 2, 2).triu(1)
    >>> round(reward_pairwise(torch.tensor([[2.0, 0.0]]), pair, torch.ones(1), strength=3 * pair)[0].item(), 6)
    1.313262
    """
    preference = preference.to(rewards.dtype)
    chosen = rewards.unsqueeze(2)
    rejected = rewards.unsqueeze(1)
    to_beat = rejected
    if strength is not None:
        to_beat = rejected + signed_margin(strength, preference)
    loss = mean_over_pairs(formula(chosen, to_beat), smoothed(preference, label_smoothing))
    if centering:
        loss = loss + centering * mean_over_pairs((chosen + rejected).square(), preference)
    return (loss * weight).sum(), pair_metrics(rewards, preference)


def pair_metrics(values: Tensor, preference: Tensor) -> Metrics:
    """Compute accuracy (a tie counts half), margin, and the mean value of chosen and of rejected responses.

    `values` [G, N], `preference` [G, N, N]. The pairs of a prompt share its weight of 1.
    """
    share = preference / preference.sum((1, 2), keepdim=True).clamp(min=1e-9)
    gap = difference(values)
    correct = torch.where(gap.isnan(), gap, (gap.sign() + 1) / 2)
    return {
        "accuracy": mean_over(correct, share),
        "margin": mean_over(gap, share),
        "chosen_reward": mean_over(values.unsqueeze(2).expand_as(gap), share),
        "rejected_reward": mean_over(values.unsqueeze(1).expand_as(gap), share),
    }


def logp_metrics(logp: Tensor, preference: Tensor) -> Metrics:
    """Compute the mean of `logp` [G, N] over responses that win all their pairs, and over those that lose all."""
    lead = preference - preference.mT
    wins = lead.gt(0).any(2)
    loses = lead.lt(0).any(2)
    return {"logp_chosen": mean_over(logp, wins & ~loses), "logp_rejected": mean_over(logp, loses & ~wins)}
