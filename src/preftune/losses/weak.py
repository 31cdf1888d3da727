"""Weak-to-strong generalisation: the auxiliary confidence loss (arXiv:2312.09390, section 4.3.2).

A weak supervisor's labels are mixed with the strong student's hardened predictions.
"""

from __future__ import annotations

import torch
from torch import Tensor


def own_label_weight(confidence: float, progress: float) -> float:
    """Return the weight of the student's predictions, which warms up over the first fifth of the run (appendix A.4)."""
    return confidence * min(1.0, 5 * progress)


def confident_pairs(preference: Tensor, rewards: Tensor, share: float) -> Tensor:
    """Mix preferences with the student's predictions: (1 − a) p + a [r_i > r_j] for every compared pair, [G, N, N].

    `preference` is [G, N, N], `rewards` [G, N], and a is `share`. The cross-entropy is linear in its target, so this
    equals the paper's sum of two losses. No gradient flows through the student's predictions.

    >>> import torch
    >>> p = torch.tensor([[[0.0, 0.4], [0.6, 0.0]]])
    >>> confident_pairs(p, torch.tensor([[1.0, 0.0]]), 0.5)[0, 0, 1].item()
    0.699999988079071
    """
    compared = (preference + preference.mT) > 0
    predicted = rewards.detach().unsqueeze(2) > rewards.detach().unsqueeze(1)
    return (1 - share) * preference + share * (predicted & compared).to(preference.dtype)


def balanced_threshold(scores: Tensor, labels: Tensor) -> Tensor:
    """Return the threshold t above which as many of the [M] scores lie as the supervisor's [M] labels sum to.

    t is midway between two scores. The inputs cover the whole optimizer step.

    >>> import torch
    >>> balanced_threshold(torch.tensor([3.0, 2.0, 1.0, 0.0]), torch.tensor([0.9, 0.1, 0.5, 0.5])).item()
    1.5
    """
    count = labels.double().sum().round().long()
    ends = scores.new_tensor([torch.inf, -torch.inf])
    ordered = torch.cat([ends[:1], scores.sort(descending=True).values, ends[1:]])
    return (ordered[count] + ordered[count + 1]) / 2


def confident_labels(labels: Tensor, scores: Tensor, threshold: float, share: float) -> Tensor:
    """Mix [M] labels with the student's predictions from [M] scores: (1 − a) p + a [score > t].

    a is `share`. A score equal to t makes no prediction, so its label stays.

    >>> import torch
    >>> labels, scores = torch.tensor([0.9, 0.1, 0.5, 0.5]), torch.tensor([3.0, 2.0, 1.0, 0.0])
    >>> confident_labels(labels, scores, 1.0, 1.0).tolist()
    [1.0, 1.0, 0.5, 0.0]
    """
    scores = scores.detach()
    predicted = torch.where(scores == threshold, labels, (scores > threshold).to(labels.dtype))
    return (1 - share) * labels + share * predicted
