"""KL estimators (k1, k2, k3), adaptive KL controllers, and divergences from a teacher for distillation.

Shapes: M tokens sampled from the policy, V tokens in the vocabulary. r = log π − log π_ref of a token. In a reward use
k1, without gradient; in a loss use k2 or `k1_weighted`.
"""

from __future__ import annotations

import math
from typing import Literal

import torch
from torch import Tensor

Estimator = Literal["k1", "k2", "k3", "k3_is", "k1_weighted"]

FARTHEST = 20.0
"""Log-ratios are clamped to ±FARTHEST before exp()."""


def kl_estimate(logp: Tensor, reference: Tensor, kind: Estimator, old: Tensor | None = None) -> Tensor:
    """Estimate KL(π || π_ref) for each token, [M], with a gradient for `logp` [M] only.

    `reference` [M] and `old` [M] (log-probabilities under the policy that sampled the tokens; default the policy
    itself) are constants. From John Schulman's note "Approximating KL divergence" (2020):

    - `k1`: r. Unbiased, of either sign; as a loss its expected gradient is 0, so it is for rewards only.
    - `k2`: r² / 2. Biased, never negative; as a loss its expected gradient is exactly that of KL(π || π_ref).
    - `k3`: exp(−r) − 1 + r. Unbiased, never negative; as a loss it has the gradient of KL(π_ref || π). GRPO's
      (arXiv:2402.03300, eq. 4).
    - `k3_is`: k3 · exp(logp − old). On the policy's own tokens its value is k3 and its expected gradient that of KL(π
      || π_ref).
    - `k1_weighted`: r · logp with r constant. The expected gradient of k2; its value has no meaning.

    >>> policy, reference = torch.tensor([0.5, 0.5]).log(), torch.tensor([0.8, 0.2]).log()
    >>> [[round(x, 4) for x in kl_estimate(policy, reference, kind).tolist()] for kind in ("k1", "k2", "k3")]
    [[-0.47, 0.9163], [0.1105, 0.4198], [0.13, 0.3163]]
    """
    r = logp - reference.detach()
    if kind == "k1":
        return r
    if kind == "k2":
        return r.square() / 2
    if kind == "k1_weighted":
        return r.detach() * logp
    clamped = r.clamp(-FARTHEST, FARTHEST)
    k3 = torch.expm1(-clamped) + clamped
    if kind == "k3":
        return k3
    if kind == "k3_is":
        old_logp = logp if old is None else old
        importance = (logp - old_logp.detach()).clamp(-FARTHEST, FARTHEST).exp()
        return k3 * importance
    raise ValueError(f"no estimator is called {kind!r}")


def reference_coefficient(beta: float, kl: float, target: float, episodes: int, horizon: float) -> float:
    """Update the adaptive KL coefficient (arXiv:1909.08593).

        β ← β (1 + e · episodes / horizon),  e = clip(kl / target − 1, ±0.2)

    `kl` is the KL from the reference, summed over a response and averaged over `episodes` responses.

    >>> round(reference_coefficient(1.0, 12.0, 6.0, 256, 10_000), 5)
    1.00512
    """
    error = min(max(kl / target - 1, -0.2), 0.2)
    return beta * (1 + error * episodes / horizon)


def trust_region_coefficient(coefficient: float, kl: float, target: float) -> float:
    """Update the coefficient of PPO's KL penalty (arXiv:1707.06347, section 4).

    It is halved if kl < target / 1.5 and doubled if kl > 1.5 target. `kl` is KL(π_old || π) after an update, averaged
    over tokens.
    """
    if kl < target / 1.5:
        return coefficient / 2
    if kl > target * 1.5:
        return coefficient * 2
    return coefficient


LEAST_REST = 1e-7
"""Lower bound for the total probability of the tokens outside the top k: rounding can make it negative."""


def divergence(student: Tensor, teacher: Tensor, mix: float = 1.0) -> Tensor:
    """Compute [M] divergences from [M, V] log-probabilities: forward KL(q || p) at `mix` 0, reverse KL(p || q) at 1.

    `student` log p has a gradient, `teacher` log q is a constant.
    Between 0 and 1 it is the generalised Jensen-Shannon divergence of GKD (arXiv:2306.13649, eq. 1), with b = `mix`:

        D = b KL(q || m) + (1 − b) KL(p || m),  m = b q + (1 − b) p

    >>> student, teacher = torch.tensor([[0.5, 0.5]]).log(), torch.tensor([[0.8, 0.2]]).log()
    >>> [round(divergence(student, teacher, mix).item(), 4) for mix in (0.0, 0.5, 1.0)]
    [0.1927, 0.0507, 0.2231]
    """
    teacher = teacher.detach()
    if mix == 0:
        return _kl_from_logprobs(teacher, student)
    if mix == 1:
        return _kl_from_logprobs(student, teacher)
    middle = torch.logaddexp(teacher + math.log(mix), student + math.log1p(-mix))
    return mix * _kl_from_logprobs(teacher, middle) + (1 - mix) * _kl_from_logprobs(student, middle)


def with_rest(top: Tensor) -> Tensor:
    """Append to [M, K] log-probabilities of the top K tokens that of all other tokens together: [M, K + 1].

    Without the extra column, a reverse KL decreases when the student moves away from the teacher's top tokens
    (arXiv:2603.25562). With it the divergence is over K + 1 outcomes: never more than that over the whole vocabulary,
    and 0 where both models agree on these outcomes.

    >>> with_rest(torch.tensor([[0.5, 0.3]]).log()).exp().mul(10).round().tolist()
    [[5.0, 3.0, 2.0]]
    """
    rest = (1 - top.exp().sum(-1, keepdim=True)).clamp(min=LEAST_REST).log()
    return torch.cat([top, rest], -1)


def sampled(student: Tensor, teacher: Tensor) -> Tensor:
    """Return log q − log p of tokens sampled from the student, for any shape and without gradient.

    Used as rewards, their expectation is −KL(p || q).
    """
    return (teacher - student).detach()


def _kl_from_logprobs(p: Tensor, q: Tensor) -> Tensor:
    """Compute KL(p || q) from log-probabilities."""
    return torch.linalg.vecdot(p.exp(), p - q)
