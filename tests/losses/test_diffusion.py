"""Losses of image models: worked numbers, and noise and targets as diffusers computes them."""

from __future__ import annotations

import math

import pytest
import torch

from preftune.losses.diffusion import diffusion_dpo, dpo_margin, noisy, prediction_error, target

diffusers = pytest.importorskip("diffusers")


def test_worked_numbers() -> None:
    margin = dpo_margin(*map(torch.tensor, (0.10, 0.15, 0.12, 0.14)), beta=100.0)
    assert margin.item() == pytest.approx(1.5, abs=1e-5)
    assert diffusion_dpo(margin).item() == pytest.approx(0.201413, abs=1e-6)


def test_the_first_loss_is_ln_2_for_any_errors() -> None:
    chosen, rejected = torch.rand(2, 7)
    assert torch.allclose(
        diffusion_dpo(dpo_margin(chosen, rejected, chosen, rejected, 5000.0)), torch.tensor(math.log(2))
    )


def test_swapping_the_pair_negates_the_margin() -> None:
    chosen, rejected, reference_chosen, reference_rejected = torch.rand(4, 7)
    there = dpo_margin(chosen, rejected, reference_chosen, reference_rejected, 50.0)
    assert torch.equal(there, -dpo_margin(rejected, chosen, reference_rejected, reference_chosen, 50.0))


def test_the_error_of_an_image_is_the_mean_over_its_pixels() -> None:
    predicted = torch.tensor([[[1.0, 3.0]], [[0.0, 0.0]]])
    assert prediction_error(predicted, torch.zeros(2, 1, 2)).tolist() == [5.0, 0.0]


@pytest.mark.parametrize("kind", ["epsilon", "v_prediction"])
def test_noise_and_target_are_those_of_diffusers(kind: str) -> None:
    scheduler = diffusers.DDPMScheduler(prediction_type=kind)
    clean, noise, level = torch.randn(5, 3, 4, 4), torch.randn(5, 3, 4, 4), torch.tensor([0, 10, 500, 900, 999])
    kept = scheduler.alphas_cumprod[level].view(-1, 1, 1, 1)
    signal, strength = kept.sqrt(), (1 - kept).sqrt()
    assert torch.allclose(noisy(clean, noise, signal, strength), scheduler.add_noise(clean, noise, level), atol=1e-6)
    wanted = noise if kind == "epsilon" else scheduler.get_velocity(clean, noise, level)
    assert torch.allclose(target(kind, clean, noise, signal, strength), wanted, atol=1e-6)


def test_a_flow_leads_from_noise_to_the_image() -> None:
    """One Euler step with the exact target ends at the clean image, from any noise level."""
    clean, noise, strength = (
        torch.randn(3, 3, 4, 4),
        torch.randn(3, 3, 4, 4),
        torch.tensor([0.2, 0.5, 1.0]).view(-1, 1, 1, 1),
    )
    there = noisy(clean, noise, 1 - strength, strength)
    assert torch.allclose(
        there - strength * target("flow_prediction", clean, noise, 1 - strength, strength), clean, atol=1e-6
    )
