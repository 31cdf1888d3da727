"""Losses for diffusion and flow-matching image models: supervised fine-tuning and Diffusion-DPO.

A clean image x₀ (or its latents) becomes x_t = a x₀ + s ε with noise ε. The model sees x_t and predicts a target.
Levels `signal` (a) and `noise_level` (s) must broadcast with x₀.
"""

from __future__ import annotations

import torch.nn.functional as F
from torch import Tensor


def noisy(clean: Tensor, noise: Tensor, signal: Tensor, noise_level: Tensor) -> Tensor:
    """Compute the noised sample x_t = a x₀ + s ε. Diffusion models have a² + s² = 1, flow models a + s = 1."""
    return signal * clean + noise_level * noise


def target(kind: str, clean: Tensor, noise: Tensor, signal: Tensor, noise_level: Tensor) -> Tensor:
    """Return the model's prediction target.

    By `kind`: `epsilon` ε, `sample` x₀, `v_prediction` a ε − s x₀ (arXiv:2202.00512), `flow_prediction` ε − x₀.
    """
    if kind == "epsilon":
        return noise
    if kind == "sample":
        return clean
    if kind == "v_prediction":
        return signal * noise - noise_level * clean
    if kind == "flow_prediction":
        return noise - clean
    raise ValueError(f"unknown prediction target {kind!r}")


def prediction_error(predicted: Tensor, wanted: Tensor) -> Tensor:
    """Compute each image's mean squared error, [B], from [B, ...] predictions and targets."""
    return (predicted.float() - wanted.float()).square().flatten(1).mean(1)


def dpo_margin(
    chosen: Tensor, rejected: Tensor, reference_chosen: Tensor, reference_rejected: Tensor, beta: float
) -> Tensor:
    """Compute Diffusion-DPO's margin −β/2 ((e_w − e_w^ref) − (e_l − e_l^ref)), elementwise.

    Above 0, the model prefers the chosen image more than the reference does. The four e are values of
    `prediction_error` for the same noise and the same noise level.
    """
    return -0.5 * beta * ((chosen - reference_chosen) - (rejected - reference_rejected))


def diffusion_dpo(margin: Tensor) -> Tensor:
    """Compute the Diffusion-DPO loss (arXiv:2311.12908, eq. 14), elementwise: −log σ(margin), with `dpo_margin`.

    As in the authors' code, the error is a mean over pixels and β absorbs the number of noise levels; β is in the
    thousands.

    >>> import torch
    >>> round(diffusion_dpo(dpo_margin(*map(torch.tensor, (0.10, 0.15, 0.12, 0.14)), beta=100.0)).item(), 6)
    0.201413
    """
    return -F.logsigmoid(margin)
