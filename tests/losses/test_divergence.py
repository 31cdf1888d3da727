"""Divergences from a teacher against formulas worked by hand, and their gradients against closed forms."""

from __future__ import annotations

import math
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import Tensor

from preftune.data.packing.batch import collate
from preftune.losses.kl import divergence, sampled, with_rest
from preftune.methods.policy_gradient import policy_loss
from preftune.methods.record_loss import Outputs
from tests import tiny

MIXES = (0.0, 0.1, 0.5, 1.0)


def pair(size: int = 7) -> tuple[Tensor, Tensor]:
    """Logits of a student, and log-probabilities of a teacher."""
    made = torch.Generator().manual_seed(1)
    draw = lambda: 2 * torch.randn(5, size, generator=made, dtype=torch.float64)
    return draw().requires_grad_(), draw().log_softmax(-1)


def kl(p: Tensor, q: Tensor) -> Tensor:
    return (p * (p / q).log()).sum(-1)


def by_hand(p: Tensor, q: Tensor, mix: float) -> Tensor:
    if mix in (0.0, 1.0):
        return kl(p, q) if mix else kl(q, p)
    middle = mix * q + (1 - mix) * p
    return mix * kl(q, middle) + (1 - mix) * kl(p, middle)


@pytest.mark.parametrize("mix", MIXES)
def test_the_divergence_is_its_formula_and_0_only_at_the_teacher(mix: float) -> None:
    logits, teacher = pair()
    student = logits.log_softmax(-1)
    torch.testing.assert_close(divergence(student, teacher, mix), by_hand(student.exp(), teacher.exp(), mix))
    assert (divergence(student, teacher, mix) > 0).all()
    torch.testing.assert_close(divergence(teacher, teacher, mix), torch.zeros(5, dtype=torch.float64))


@pytest.mark.parametrize("mix", MIXES)
def test_the_gradient_is_the_closed_form(mix: float) -> None:
    """By the logits: p - q for the forward KL, else p (s - E_p s) with s = log p/q for the reverse KL, and (1 - b) log p/m between."""
    logits, teacher = pair()
    student = logits.log_softmax(-1)
    divergence(student, teacher, mix).sum().backward()
    p, q = student.detach().exp(), teacher.exp()
    s = (p / q).log() if mix == 1 else (1 - mix) * (p / (mix * q + (1 - mix) * p)).log()
    expected = p - q if mix == 0 else p * (s - (p * s).sum(-1, keepdim=True))
    torch.testing.assert_close(logits.grad, expected)


@pytest.mark.parametrize("mix", MIXES)
def test_top_tokens_and_the_rest_are_never_more_than_the_whole(mix: float) -> None:
    logits, teacher = pair(40)
    student, (values, ids) = logits.log_softmax(-1), teacher.topk(6)
    part = divergence(with_rest(student.gather(1, ids)), with_rest(values), mix)
    assert (part <= divergence(student, teacher, mix) + 1e-12).all() and (part > 0).all()
    everything = teacher.topk(40)
    whole = divergence(with_rest(student.gather(1, everything.indices)), with_rest(everything.values), mix)
    torch.testing.assert_close(whole, divergence(student, teacher, mix), atol=1e-5, rtol=0)


def test_without_the_rest_a_reverse_kl_would_reward_leaving_the_teacher() -> None:
    """A student that never writes the teacher's two tokens: the truncated sum is nearly 0, with the rest it is large."""
    teacher = torch.tensor([[0.5, 0.49, 0.01]]).log()
    away = torch.tensor([[0.001, 0.001, 0.998]]).log()
    truncated = (away[:, :2].exp() * (away - teacher)[:, :2]).sum()
    assert truncated < 0 < 4 < divergence(with_rest(away[:, :2]), with_rest(teacher[:, :2]), 1.0)


def test_the_sampled_reward_is_the_reverse_kl_on_average() -> None:
    logits, teacher = pair()
    student = logits.log_softmax(-1).detach()
    torch.testing.assert_close((student.exp() * sampled(student, teacher)).sum(-1), -divergence(student, teacher, 1.0))
    assert sampled(torch.tensor(math.log(0.5)), torch.tensor(math.log(0.25))).item() == pytest.approx(-math.log(2))


def test_the_divergence_that_is_shown_is_the_mean_over_the_tokens_that_are_learned() -> None:
    """Of three tokens the last is in a response without weight: (1 + 2) / 2."""
    record = replace(tiny.record(2, (2, 1)), weights=np.array([1.0, 0.0]))
    out = Outputs(
        token_logprobs=torch.zeros(3), entropy=torch.zeros(3), divergence=torch.tensor([1.0, 2.0, 6.0]), coefficients={}
    )
    loss = lambda log_ratio, *_: (log_ratio, log_ratio > 0)
    _, metrics = policy_loss(loss, out, collate([record]), SimpleNamespace(importance_cap=None, entropy=0.0))
    assert [one.item() for one in metrics["divergence"]] == [3, 2]
