"""Listwise ranking losses (Plackett-Luce), for policies (RRHF, PRO, KnowPAT, listwise DPO) and reward models.

Shapes: G prompts, N responses. In the formulas y_1 is the best response, y_i ≻ y_j means that i ranks above j, and p(y)
is the mean log-probability per token of y. Tied responses are not compared.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor

from preftune.losses.metrics import Metrics, mean_over
from preftune.losses.pairwise import difference, pair_metrics


@dataclass(frozen=True)
class Ranked:
    """Ranked responses: the input of the policy losses in this module."""

    logp: Tensor
    """[G, N] log-probability, summed over the response's tokens."""
    length: Tensor
    """[G, N] number of tokens; 0 where there is no response."""
    order: Tensor
    """[G, N, N] True where response i ranks above j."""
    best: Tensor
    """[G, N] weights that sum to 1 over a prompt's best responses."""
    weight: Tensor
    """[G] weights of the prompts, which sum to 1 over the step."""

    @property
    def mean(self) -> Tensor:
        """[G, N] mean log-probability per token; 0 where there is no response."""
        return self.logp / self.length.clamp(min=1)

    @property
    def nll(self) -> Tensor:
        """[G] negative log-likelihood of the best response, mean over its tokens."""
        return -(self.best * self.mean).sum(1)

    @property
    def summed_nll(self) -> Tensor:
        """[G] negative log-likelihood of the best response, summed over its tokens."""
        return -(self.best * self.logp).sum(1)

    def result(self, loss: Tensor, values: Tensor) -> tuple[Tensor, Metrics]:
        """Return the weighted sum of [G] losses, and the metrics of the [G, N] values that the method ranks by."""
        metrics = pair_metrics(values, self.order.to(values.dtype))
        metrics["nll"] = mean_over(-self.mean, self.best)
        metrics["logp_chosen"] = mean_over(self.logp, self.best)
        return (loss * self.weight).sum(), metrics


def rrhf(ranked: Ranked, strength: float = 1.0, exponent: float = 1.0, summed: bool = False) -> tuple[Tensor, Metrics]:
    """Compute the RRHF loss (rank responses to align with human feedback), arXiv:2304.05302.

        L = s Σ_{y_i ≻ y_j} max(0, p(y_j) − p(y_i)) − log π(y_1|x),  p(y) = log π(y|x) / |y|^exponent

    s is `strength`. The second term is a mean over tokens, or their sum as in the paper with `summed`.

    >>> order, best = torch.ones(1, 3, 3).triu(1).bool(), torch.tensor([[1.0, 0.0, 0.0]])
    >>> three = Ranked(torch.tensor([[-0.5, -0.4, -1.0]]), torch.ones(1, 3), order, best, torch.ones(1))
    >>> round(rrhf(three)[0].item(), 6)
    0.6
    """
    # In single precision, the result of a power depends on the element's position in the row.
    values = ranked.logp / ranked.length.clamp(min=1).double() ** exponent
    ranking = (F.relu(-difference(values)) * ranked.order).sum((1, 2))
    return ranked.result(strength * ranking + (ranked.summed_nll if summed else ranked.nll), values)


def pro(ranked: Ranked, sft_weight: float = 0.05, ratings: Tensor | None = None) -> tuple[Tensor, Metrics]:
    """Compute the preference ranking optimisation (PRO) loss, arXiv:2306.17492.

        L = −Σ_k log [exp p(y_k) / Σ_{i ≥ k} exp p(y_i)] − β (n − 1)² log π(y_1|x)

    β is `sft_weight`, n the number of responses. With `ratings` [G, N] the first term has the paper's temperatures
    (`gap_contrast`).

    >>> order, best = torch.ones(1, 3, 3).triu(1).bool(), torch.tensor([[1.0, 0.0, 0.0]])
    >>> three = Ranked(torch.tensor([[-0.5, -0.4, -1.0]]), torch.ones(1, 3), order, best, torch.ones(1))
    >>> round(pro(three, 0.0)[0].item(), 6), round(pro(three, 0.0, torch.tensor([[3.0, 2.0, 1.0]]))[0].item(), 6)
    (1.435064, 1.597508)
    """
    values = ranked.mean
    if ratings is None:
        ranking = plackett_luce(values, ranked.order)
    else:
        ranking = gap_contrast(values, ranked.order, ratings)
    others = ranked.length.gt(0).sum(1).to(values.dtype) - 1
    return ranked.result(ranking + sft_weight * others**2 * ranked.summed_nll, values)


def gap_contrast(values: Tensor, order: Tensor, ratings: Tensor) -> Tensor:
    """Compute PRO's ranking loss with dynamic temperatures (arXiv:2306.17492): `values` [G, N] to [G].

        L = −Σ_k log [exp(v_k/T_kk) / (exp(v_k/T_kk) + Σ_{i below k} exp(v_i/T_ki))]

    1/T_ki is the difference between the `ratings` [G, N] of k and i, 1/T_kk the largest of them. Equal ratings are not
    contrasted.
    """
    gap = torch.where(order, difference(ratings), 0.0).clamp(min=0)
    positive = values * gap.amax(2)
    negatives = (values.unsqueeze(1) * gap).masked_fill(gap == 0, -torch.inf)
    return (torch.cat([positive.unsqueeze(2), negatives], 2).logsumexp(2) - positive).sum(1)


def knowpat(ranked: Ranked, strength: float = 0.01) -> tuple[Tensor, Metrics]:
    """Compute the knowledgeable preference alignment (KnowPAT) loss, arXiv:2311.06503.

        L = −p(y_1) + s mean_k μ_k [−log σ(p(y_k)) − mean_{i below k} log σ(−p(y_i))]
        μ_k = (p(y_k) − min p) / (max p − min p), without gradient; 1 where all p are equal

    s is `strength`; k runs over the responses with any below them.

    >>> order, best = torch.ones(1, 3, 3).triu(1).bool(), torch.tensor([[1.0, 0.0, 0.0]])
    >>> three = Ranked(torch.tensor([[-0.5, -0.4, -1.0]]), torch.ones(1, 3), order, best, torch.ones(1))
    >>> round(knowpat(three, 1.0)[0].item() - 0.5, 6)
    1.191145
    """
    values = ranked.mean
    below = ranked.order.sum(2)
    negatives = (ranked.order * -F.logsigmoid(-values).unsqueeze(1)).sum(2) / below.clamp(min=1)
    contrast = mu(values.detach(), ranked.length > 0) * (negatives - F.logsigmoid(values)) * below.gt(0)
    align = contrast.sum(1) / below.gt(0).sum(1).clamp(min=1)
    return ranked.result(strength * align + ranked.nll, values)


def mu(values: Tensor, present: Tensor) -> Tensor:
    """Compute KnowPAT's adaptive weights (v − min v) / (max v − min v) over each prompt's present responses.

    Both inputs and the result are [G, N]. The weight is 1 where all values are equal.
    """
    low = values.masked_fill(~present, torch.inf).amin(1, keepdim=True)
    span = values.masked_fill(~present, -torch.inf).amax(1, keepdim=True) - low
    return torch.where(span > 0, (values - low) / span.masked_fill(span == 0, 1.0), 1.0)


def listwise_dpo(ranked: Ranked, reference: Tensor, beta: float) -> tuple[Tensor, Metrics]:
    """Compute the DPO loss of a whole ranking (arXiv:2305.18290, appendix A.3). For two responses it is plain DPO.

        L = −Σ_k log [exp r(y_k) / Σ_{i ≥ k} exp r(y_i)],  r(y) = β log π(y|x)/π_ref(y|x)

    `reference` [G, N] is log π_ref(y|x), summed over tokens.

    >>> one, order = torch.ones(1), torch.ones(1, 2, 2).triu(1).bool()
    >>> two = Ranked(torch.tensor([[-3.0, -5.0]]), torch.ones(1, 2), order, torch.tensor([[1.0, 0.0]]), one)
    >>> round(listwise_dpo(two, torch.tensor([[-4.0, -4.5]]), 0.1)[0].item(), 6)
    0.620957
    """
    rewards = beta * (ranked.logp - reference)
    return ranked.result(plackett_luce(rewards, ranked.order), rewards)


def plackett_luce(values: Tensor, order: Tensor) -> Tensor:
    """Compute the Plackett-Luce negative log-likelihood of each prompt's ranking, [G].

        L = −Σ_k log [exp v_k / (exp v_k + Σ_{i below k} exp v_i)],  over each k with any response below it

    `values` is [G, N], `order` [G, N, N] is True where i ranks above j. Without ties it is ListMLE (Xia et al. 2008,
    eq. 9). Tied responses are not compared with each other.

    >>> order = torch.ones(1, 3, 3).triu(1).bool()
    >>> round(plackett_luce(torch.tensor([[2.0, 1.0, 0.0]]), order).item(), 6)
    0.720868
    """
    itself = torch.eye(values.shape[1], dtype=torch.bool, device=values.device)
    total = values.unsqueeze(1).masked_fill(~(order | itself), -torch.inf).logsumexp(2)
    return ((total - values) * order.any(2)).sum(1)


def reward_listwise(
    rewards: Tensor, order: Tensor, weight: Tensor, mean_over_stages: bool = False
) -> tuple[Tensor, Metrics]:
    """Compute the loss of a listwise reward model: `plackett_luce` of each prompt's ranking.

    `rewards` [G, N], `order` [G, N, N] True where i ranks above j, `weight` [G] summing to 1 over the step. The loss is
    a sum over stages (responses with any below them), so longer rankings count more; with `mean_over_stages` it is
    their mean.

    >>> order = torch.ones(1, 3, 3).triu(1).bool()
    >>> loss, _ = reward_listwise(torch.tensor([[2.0, 1.0, 0.0]]), order, torch.ones(1), mean_over_stages=True)
    >>> round(loss.item(), 6)
    0.360434
    """
    loss = plackett_luce(rewards, order)
    if mean_over_stages:
        loss = loss / order.any(2).sum(1).clamp(min=1)
    return (loss * weight).sum(), pair_metrics(rewards, order.to(rewards.dtype))
