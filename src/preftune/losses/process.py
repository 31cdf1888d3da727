"""Process supervision (process reward models): the per-step loss, and aggregation of steps into a solution's score."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from preftune.losses.metrics import Metrics, mean_over

LEAST = 1e-6
"""Lower bound for a step's probability, so that one step cannot make the product 0."""


def step_loss(scores: Tensor, right: Tensor, weight: Tensor) -> tuple[Tensor, Metrics]:
    """Compute the weighted binary cross-entropy of each step being correct (arXiv:2305.20050).

    `scores` [M] are logits, `right` [M] target probabilities, and `weight` [M] sums to 1 over the optimizer step. The
    metrics are the accuracy over all steps, and the recall of wrong steps.

    >>> step_loss(torch.tensor([0.0]), torch.tensor([1.0]), torch.tensor([1.0]))[0].item()  # ln 2
    0.6931471824645996
    """
    losses = F.binary_cross_entropy_with_logits(scores, right, reduction="none")
    predicted_right = scores > 0
    is_right = right > 0.5
    in_loss = weight > 0
    agree = (predicted_right == is_right).to(scores.dtype)
    metrics = {"accuracy": mean_over(agree, in_loss), "mistakes_found": mean_over(agree, in_loss & ~is_right)}
    return (weight * losses).sum(), metrics


def over_steps(right: Tensor, response: Tensor, responses: int, how: str) -> Tensor:
    """Aggregate [M] step probabilities into [R] solution scores; `response` [M] is the solution of each step.

    `how` is "product" or "min". A solution without steps gets 1.

    >>> p, first = torch.tensor([0.9, 0.8, 0.95]), torch.zeros(3, dtype=torch.long)
    >>> [round(over_steps(p, first, 1, how).item(), 3) for how in ("product", "min")]
    [0.684, 0.8]
    """
    start = torch.ones(responses, dtype=torch.float64, device=right.device)
    reduce = {"product": "prod", "min": "amin"}[how]
    return start.scatter_reduce(0, response, right.double().clamp(min=LEAST), reduce)
