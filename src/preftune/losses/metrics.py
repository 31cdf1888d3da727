"""Metrics as numerator and denominator, so that sums over micro-batches and processes give the exact global mean."""

from __future__ import annotations

import torch
from torch import Tensor

Ratio = tuple[Tensor, Tensor]
"""Numerator and denominator, both 0-dimensional. A step's metric is the ratio of their sums."""

Metrics = dict[str, Ratio]


def mean_over(values: Tensor, weight: Tensor) -> Ratio:
    """Return the weighted mean of `values` as a `Ratio`. `weight` has the same shape and may be a mask.

    A NaN with a non-zero weight makes the mean NaN; one with weight 0 is ignored.
    """
    weight = weight.to(values.dtype)
    return torch.where(weight != 0, values.detach() * weight, 0.0).sum(), weight.sum()
