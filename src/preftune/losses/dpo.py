"""DPO and its family: losses that train a policy on pairs of responses, without a reward model.

In the formulas x is the prompt, y_w the preferred and y_l the other response, π the policy and π_ref the reference
model. `chosen` and `rejected` hold one number for each of the two responses, of any shape; each function says which.
Losses are elementwise.
"""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F
from torch import Tensor

MAX_EXPONENT = 30.0
"""Above this exponent exp() is replaced by its tangent, so that values and gradients stay finite in fp32."""

MAX_LOGP = -1e-7
"""Upper bound for mean log-probabilities: closer to 0, the odds are infinite in fp32."""


def dpo(chosen: Tensor, rejected: Tensor, beta: float = 0.1) -> Tensor:
    """Compute the direct preference optimisation (DPO) loss, arXiv:2305.18290, eq. 7.

        L = −log σ(β log π(y_w|x)/π_ref(y_w|x) − β log π(y_l|x)/π_ref(y_l|x))

    `chosen` and `rejected` are log π(y|x) − log π_ref(y|x), summed over the response's tokens.

    >>> round(dpo(torch.tensor(-3.0 - -4.0), torch.tensor(-5.0 - -4.5), beta=0.1).item(), 6)
    0.620957
    """
    return -F.logsigmoid(beta * (chosen - rejected))


def hinge(chosen: Tensor, rejected: Tensor, beta: float) -> Tensor:
    """Compute the hinge loss max(0, 1 − β (chosen − rejected)).

    It is SLiC (arXiv:2305.10425) on log π(y|x), and RSO (arXiv:2309.06657) on log π(y|x)/π_ref(y|x).
    """
    return F.relu(1 - beta * (chosen - rejected))


def ipo(chosen: Tensor, rejected: Tensor, beta: float) -> Tensor:
    """Compute the identity preference optimisation (IPO) loss, arXiv:2310.12036, eq. 17.

        L = (log π(y_w|x)/π_ref(y_w|x) − log π(y_l|x)/π_ref(y_l|x) − 1/(2β))²

    `chosen` and `rejected` as for `dpo`.
    """
    return (chosen - rejected - 1 / (2 * beta)).square()


def dpop(chosen: Tensor, rejected: Tensor, beta: float, penalty: float) -> Tensor:
    """Compute the DPO-Positive loss, arXiv:2402.13228: `dpo` with λ max(0, −chosen) subtracted from `chosen`.

    The penalty keeps the preferred response from becoming less likely. `chosen` and `rejected` as for `dpo`.
    """
    return dpo(chosen - penalty * F.relu(-chosen), rejected, beta)


def nca(chosen: Tensor, rejected: Tensor, beta: float) -> Tensor:
    """Compute the pairwise noise contrastive alignment (NCA) loss, arXiv:2402.05369.

        L = −log σ(β chosen) − ½ log σ(−β chosen) − ½ log σ(−β rejected)

    `chosen` and `rejected` as for `dpo`.
    """
    return -F.logsigmoid(beta * chosen) - 0.5 * (F.logsigmoid(-beta * chosen) + F.logsigmoid(-beta * rejected))


def sppo(chosen: Tensor, rejected: Tensor, beta: float) -> Tensor:
    """Compute the self-play preference optimisation (SPPO) loss, arXiv:2405.00675, eq. 4.7, with hard labels.

        L = (chosen − 1/(2β))² + (rejected + 1/(2β))²

    Hard labels mean that the preferred response always wins. `chosen` and `rejected` as for `dpo`.
    """
    return (chosen - 1 / (2 * beta)).square() + (rejected + 1 / (2 * beta)).square()


def cdpo(chosen: Tensor, rejected: Tensor, beta: float, epsilon: float) -> Tensor:
    """Compute the conservative DPO loss, for labels that are wrong with probability ε (label smoothing).

    It is (1 − ε) L(y_w, y_l) + ε L(y_l, y_w) with L of `dpo`. Its minimum is at β (chosen − rejected) = ln((1 − ε)/ε).
    """
    return (1 - epsilon) * dpo(chosen, rejected, beta) + epsilon * dpo(rejected, chosen, beta)


def robust_dpo(chosen: Tensor, rejected: Tensor, beta: float, epsilon: float) -> Tensor:
    """Compute the robust DPO loss, arXiv:2403.00409, eq. 9: ((1 − ε) L(y_w, y_l) − ε L(y_l, y_w)) / (1 − 2ε).

    L is `dpo`. The mean over labels that are flipped with probability ε equals the loss on the clean labels. The loss
    can be negative and has no lower bound.
    """
    return ((1 - epsilon) * dpo(chosen, rejected, beta) - epsilon * dpo(rejected, chosen, beta)) / (1 - 2 * epsilon)


def simpo(chosen: Tensor, rejected: Tensor, beta: float, gamma: float) -> Tensor:
    """Compute the simple preference optimisation (SimPO) loss, arXiv:2405.14734, eq. 6.

        L = −log σ(β/|y_w| log π(y_w|x) − β/|y_l| log π(y_l|x) − γ)

    `chosen` and `rejected` are mean log-probabilities per token.
    """
    return -F.logsigmoid(beta * (chosen - rejected) - gamma)


def orpo(chosen: Tensor, rejected: Tensor) -> Tensor:
    """Compute the odds ratio term of ORPO, arXiv:2403.07691, eq. 7.

        L = −log σ(log odds(y_w|x) − log odds(y_l|x)),  odds(y|x) = P(y|x) / (1 − P(y|x))

    `chosen` and `rejected` are `log_odds` of mean log-probabilities.
    """
    return -F.logsigmoid(chosen - rejected)


def log_odds(mean_logp: Tensor) -> Tensor:
    """Compute log(P / (1 − P)) of P = exp(mean_logp), elementwise (ORPO, arXiv:2403.07691, eq. 4).

    >>> round(log_odds(torch.tensor(-0.5)).item(), 4)
    0.4328
    """
    mean_logp = mean_logp.clamp(max=MAX_LOGP)
    return mean_logp - torch.log(-torch.expm1(mean_logp))


def divergence(log_ratio: Tensor, kind: str, alpha: float | None = None) -> Tensor:
    """Compute f'(π/π_ref) from u = log π − log π_ref, elementwise; it is 0 at u = 0.

    f-DPO (arXiv:2309.16240, table 1) uses it in place of u. By `kind`:

    - `reverse_kl`: u.
    - `forward_kl`: 1 − exp(−u).
    - `js`: log(2 / (1 + exp(−u))).
    - `alpha`: (1 − exp(−αu)) / α, which lies between `reverse_kl` (α → 0) and `forward_kl` (α = 1).

    >>> u = torch.tensor([1.0, -1.0])
    >>> [[round(x, 4) for x in divergence(u, *kind).tolist()] for kind in (("forward_kl",), ("js",), ("alpha", 0.5))]
    [[0.6321, -1.7183], [0.3799, -0.6201], [0.7869, -1.2974]]
    """
    if kind == "reverse_kl":
        return log_ratio
    if kind == "js":
        return F.logsigmoid(log_ratio) + math.log(2.0)
    power = 1.0 if kind == "forward_kl" else alpha
    assert power is not None
    return -_safe_expm1(-power * log_ratio) / power


def _safe_expm1(x: Tensor) -> Tensor:
    """Compute exp(x) − 1, continued linearly above MAX_EXPONENT."""
    clamped = x.clamp(max=MAX_EXPONENT)
    return clamped.expm1() + clamped.exp() * (x - clamped)
