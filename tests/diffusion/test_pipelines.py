"""Every family of pipelines is called in training as it calls its own denoiser."""

from __future__ import annotations

from typing import Any

import pytest
import torch

pytest.importorskip("diffusers")

from preftune.diffusion.pipeline import ImageModel
from preftune.errors import UserError
from tests.diffusion import small


def opened(pipeline: Any, resolution: int | None = 8) -> ImageModel:
    return ImageModel(pipeline, torch.device("cpu"), torch.float32, resolution)


@pytest.mark.parametrize("family", small.FAMILIES)
def test_a_prediction_in_training_is_the_pipeline_s_own(family: str) -> None:
    """Every call of the denoiser while the pipeline draws an image, repeated as in training."""
    images = opened(small.FAMILIES[family]())
    images.check()
    calls: list[tuple[torch.Tensor, torch.Tensor]] = []

    def remember(module: Any, args: Any, kwargs: Any, output: Any) -> None:
        calls.append((args[0] if args else kwargs["hidden_states"], output[0]))

    sizes = {"height": 8, "width": 8, "guidance_scale": 1.0, "output_type": "latent"}
    sizes |= {"use_resolution_binning": False} if family == "PixArt" else {}
    hook = images.denoiser.register_forward_hook(remember, with_kwargs=True)
    images.pipeline(prompt=["a square", "a cross"], num_inference_steps=4, **sizes)
    hook.remove()
    times = images.pipeline.scheduler.timesteps
    conditions = images.conditions(["a square", "a cross"])
    assert len(calls) == len(times) >= 4
    for (noisy, output), time in zip(calls, times, strict=True):
        ours = images.predict(images.denoiser, noisy, time.repeat(2).float(), conditions)
        assert ours.shape == noisy.shape and torch.allclose(ours, output[:, : noisy.shape[1]], atol=1e-5)


def test_noise_levels_are_those_that_the_scheduler_samples_with() -> None:
    for family in ("Stable Diffusion 1", "Stable Diffusion 3"):
        images = opened(small.FAMILIES[family]())
        scheduler = images.pipeline.scheduler
        scheduler.set_timesteps(10)
        for time in scheduler.timesteps[:3]:
            level = int((images.levels.time - float(time)).abs().argmin())
            if images.levels.predicts == "flow_prediction":
                assert float(images.levels.noise[level]) == pytest.approx(float(time) / 1000, abs=2e-3)
            else:
                assert float(images.levels.signal[level]) == pytest.approx(
                    float(scheduler.alphas_cumprod[int(time)].sqrt())
                )


@pytest.mark.parametrize("family", ["Stable Diffusion 1", "Stable Diffusion 3"])
def test_the_error_in_training_is_that_of_noise_as_the_scheduler_adds_it(family: str) -> None:
    images = opened(small.FAMILIES[family]())
    images.check()
    scheduler, conditions = images.pipeline.scheduler, images.conditions(["a square", "a cross"])
    clean, noise = torch.randn(2, 2, *images.encode(torch.zeros(1, 3, 8, 8)).shape[1:])
    level = torch.tensor([100, 700])
    times = images.levels.time[level]
    if images.levels.predicts == "flow_prediction":
        share = (times / 1000).view(-1, 1, 1, 1)
        noisy, wanted = (1 - share) * clean + share * noise, noise - clean
    else:
        noisy, wanted = scheduler.add_noise(clean, noise, level), noise
    with torch.no_grad():
        expected = (images.predict(images.denoiser, noisy, times, conditions) - wanted).square().flatten(1).mean(1)
        assert images.errors(images.denoiser, clean, noise, level, conditions).tolist() == pytest.approx(
            expected.tolist(), rel=1e-3
        )


def test_a_pipeline_with_other_latents_is_refused() -> None:
    pipeline = small.stable_diffusion()
    pipeline.vae_scale_factor = 2  # it now starts from latents of half the size
    with pytest.raises(UserError, match="StableDiffusionPipeline is not supported: its latents have the shape"):
        opened(pipeline).check()


def test_the_resolution_must_fit_the_model() -> None:
    pipeline = small.stable_diffusion()
    pipeline.vae_scale_factor = 3
    with pytest.raises(UserError, match="multiple of 3"):
        opened(pipeline)
