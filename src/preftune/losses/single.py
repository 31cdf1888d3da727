"""Losses on single responses: negative log-likelihood (SFT), KTO, and squared error for pointwise reward models."""

from __future__ import annotations

import torch
from torch import Tensor

from preftune.losses.metrics import Metrics, mean_over
from preftune.losses.pairwise import pair_metrics


def negative_log_likelihood(logp: Tensor, weight: Tensor) -> tuple[Tensor, Metrics]:
    """Compute the SFT loss −Σ_t w_t log π(y_t|x, y_<t) over response tokens (arXiv:2203.02155, section 3.5).

    `logp` [M]; `weight` [M] sums to 1 over the optimizer step.

    >>> loss, _ = negative_log_likelihood(torch.tensor([-1.0, -3.0]), torch.tensor([0.5, 0.5]))
    >>> loss.item()
    2.0
    """
    return -(logp * weight).sum(), {"nll": mean_over(-logp, torch.ones_like(logp))}


def best_response_likelihood(mean_logp: Tensor, best: Tensor, weight: Tensor) -> tuple[Tensor, Metrics]:
    """Compute the auxiliary SFT loss on each prompt's best response: −Σ_g w_g mean_t log π(y_t|x, y_<t).

    `mean_logp` [G, N] are means over tokens, `best` [G, N] sums to 1 over a prompt's best responses, `weight` is [G].

    >>> loss, _ = best_response_likelihood(torch.tensor([[-1.0, -3.0]]), torch.tensor([[1.0, 0.0]]), torch.ones(1))
    >>> loss.item()
    1.0
    """
    return -((mean_logp * best).sum(1) * weight).sum(), {"nll": mean_over(-mean_logp, best)}


def kto(
    logp: Tensor,
    reference: Tensor,
    labels: Tensor,
    weight: Tensor,
    baseline: float,
    beta: float,
    desirable_weight: float = 1.0,
    undesirable_weight: float = 1.0,
) -> tuple[Tensor, Metrics]:
    """Compute the Kahneman-Tversky optimisation (KTO) loss, arXiv:2402.01306, eq. 7 and 8, without the constants λ.

        L = λ_D σ(β (z_0 − h)) for a desirable response,  λ_U σ(β (h − z_0)) for an undesirable one
        h = log π(y|x)/π_ref(y|x)

    `logp` and `reference` [G, N] are sums over response tokens. `labels` [G, N] is 1 desirable, 0 undesirable, NaN
    unlabelled. `weight` [G, N] sums to 1 over the step. z_0 = max(0, `baseline`), the mean of h over mismatched pairs
    of the whole step, is a constant.

    >>> import torch
    >>> h, labels = torch.tensor([[1.5, -1.0]]), torch.tensor([[1.0, 0.0]])
    >>> loss, _ = kto(h, torch.zeros(1, 2), labels, torch.full((1, 2), 0.5), 0.25, 0.1)
    >>> round(loss.item(), 6)
    0.468791
    """
    good = (labels == 1).to(logp.dtype)
    bad = (labels == 0).to(logp.dtype)
    log_ratio = (logp - reference).masked_fill(good + bad == 0, 0.0)
    z0 = log_ratio.new_tensor(baseline).clamp(min=0.0)  # clamp keeps NaN, max() would not
    losses = (beta * (z0 - log_ratio) * (good - bad)).sigmoid() * (desirable_weight * good + undesirable_weight * bad)
    return (losses * weight).sum(), _kto_metrics(beta * log_ratio, good, bad, z0, weight)


def _kto_metrics(rewards: Tensor, good: Tensor, bad: Tensor, z0: Tensor, weight: Tensor) -> Metrics:
    """Return z0, the mean rewards, and accuracy and margin over prompts with both kinds of response.

    Metrics to which no response contributes are omitted.
    """
    share = weight.to(z0.dtype).sum()
    pairs = pair_metrics(rewards, good.unsqueeze(2) * bad.unsqueeze(1))
    metrics = {
        "kl": (z0 * share, share),
        "chosen_reward": mean_over(rewards, good),
        "rejected_reward": mean_over(rewards, bad),
        "accuracy": pairs["accuracy"],
        "margin": pairs["margin"],
    }
    return {name: ratio for name, ratio in metrics.items() if ratio[1] > 0}


def squared_error(rewards: Tensor, rated: Tensor, weight: Tensor) -> tuple[Tensor, Metrics]:
    """Compute the weighted squared error Σ w (r − s)² over the rated responses.

    `rewards` r, ratings `rated` s (NaN where there is none) and `weight` w are [G, N]; weights sum to 1 over the step.
    Accuracy and margin are over pairs of a prompt's responses whose ratings differ.

    >>> import torch
    >>> rewards, rated = torch.tensor([[1.0, 5.0]]), torch.tensor([[3.0, float("nan")]])
    >>> loss, _ = squared_error(rewards, rated, torch.tensor([[1.0, 0.0]]))
    >>> loss.item()
    4.0
    """
    known = ~rated.isnan()
    error = ((rewards - rated.nan_to_num()) * known).square()
    metrics = {"mse": mean_over(error, known)}
    if rewards.shape[1] > 1:
        metrics |= pair_metrics(rewards, higher(rated).to(rewards.dtype))
    return (error * weight).sum(), metrics


def higher(rated: Tensor) -> Tensor:
    """Return a [G, N, N] mask of where response i is rated above j, from [G, N] ratings; False where either is NaN."""
    return rated.unsqueeze(2) > rated.unsqueeze(1)
