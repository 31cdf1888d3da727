"""Wrap any diffusers text-to-image pipeline as one function: (noisy latents, timestep, prompts) -> prediction.

Pipelines condition their denoisers differently: text embeddings, pooled embeddings, image sizes, position ids. None of
that is reimplemented here. The pipeline is run on the prompts and interrupted at its first denoiser call, and training
reuses the arguments of that call.
"""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from preftune.errors import UserError
from preftune.language import t
from preftune.losses import diffusion
from preftune.models.load import silence_transformers
from preftune.utils.packages import import_package

PIPELINE_INDEX_FILE = "model_index.json"
DENOISER_NAMES = ("transformer", "unet")


class _CallIntercepted(Exception):
    """Interrupts a pipeline when it calls its denoiser or scheduler, and carries the call's arguments."""

    def __init__(self, arguments: dict[str, Any]) -> None:
        self.arguments = arguments


@dataclass(frozen=True)
class NoiseSchedule:
    """A scheduler's training noise schedule, x_t = signal x₀ + noise ε at `time` (each [T]), and prediction type."""

    signal: Tensor
    noise: Tensor
    time: Tensor
    predicts: str

    @staticmethod
    def of(scheduler: Any) -> NoiseSchedule:
        """Read the schedule of a flow-matching or DDPM-style scheduler. Raises UserError for any other kind."""
        config = scheduler.config
        count = config.get("num_train_timesteps", 1000)
        predicts = config.get("prediction_type", "epsilon")
        if "FlowMatch" in type(scheduler).__name__ or predicts == "flow_prediction":
            noise = torch.arange(1, count + 1, dtype=torch.float64) / count
            shift = 1.0
            if not config.get("use_dynamic_shifting"):
                shift = config.get("shift") or config.get("flow_shift") or 1.0
            noise = (shift * noise / (1 + (shift - 1) * noise)).float()
            return NoiseSchedule(1 - noise, noise, noise * count, "flow_prediction")
        if not hasattr(scheduler, "alphas_cumprod") or predicts not in ("epsilon", "v_prediction", "sample"):
            raise UserError(
                t("the scheduler {kind} ({predicts}) is not supported", type(scheduler).__name__, predicts),
                where="model",
            )
        alpha_bar = scheduler.alphas_cumprod.float().cpu()
        return NoiseSchedule(
            alpha_bar.sqrt(), (1 - alpha_bar).sqrt(), torch.arange(count, dtype=torch.float32), predicts
        )


class ImageModel:
    """A pipeline whose denoiser is trained. All its other components are frozen."""

    def __init__(self, pipeline: Any, device: torch.device, compute: torch.dtype, resolution: int | None) -> None:
        self.part = next((name for name in DENOISER_NAMES if getattr(pipeline, name, None) is not None), "")
        if (
            not self.part
            or getattr(pipeline, "vae", None) is None
            or "prompt" not in inspect.signature(pipeline.__call__).parameters
        ):
            raise _make_unsupported_error(pipeline, "it is no text-to-image pipeline with latents")
        self.pipeline = pipeline
        self.device = device
        self.compute = compute
        self.levels = NoiseSchedule.of(pipeline.scheduler)
        self.time_scale = 1.0
        for name, part in pipeline.components.items():
            if isinstance(part, nn.Module):
                part.requires_grad_(False).eval()
                # The VAE stays in fp32 too, because lower precision blurs the images.
                part.to(torch.float32 if name in (self.part, "vae") else compute)
        pipeline.to(device)
        pipeline.set_progress_bar_config(disable=True)
        factor = getattr(pipeline, "vae_scale_factor", 8)
        self.resolution = resolution or _get_native_resolution(self.denoiser, factor)
        if self.resolution % factor:
            raise UserError(
                t(
                    "resolution must be a multiple of {factor} for this model, not {resolution}",
                    factor,
                    self.resolution,
                ),
                where="resolution",
            )

    @property
    def denoiser(self) -> Any:
        """The UNet or transformer that predicts the noise."""
        return getattr(self.pipeline, self.part)

    def autocast(self) -> torch.autocast:
        """Return an autocast context for the compute dtype."""
        return torch.autocast(self.device.type, dtype=self.compute, enabled=self.compute != torch.float32)

    @torch.no_grad()
    def encode(self, images: Tensor) -> Tensor:
        """Encode [B, 3, H, W] images as latents, in the scale and layout that the denoiser expects."""
        vae = self.pipeline.vae
        encoded = vae.encode(images.to(self.device, vae.dtype))
        if hasattr(encoded, "latents"):
            latents = encoded.latents.float()
        else:
            latents = encoded.latent_dist.mode().float()
        latents = (latents - (vae.config.get("shift_factor") or 0.0)) * vae.config.get("scaling_factor", 1.0)
        pack = getattr(self.pipeline, "_pack_latents", None)  # Flux patchifies latents outside its transformer
        if pack is None:
            return latents
        return pack(latents, *latents.shape)

    def conditions(self, prompts: Sequence[str]) -> dict[str, Any]:
        """Return the arguments, by name, that the pipeline passes to its denoiser for these prompts."""
        denoiser = self.denoiser

        def stop(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            raise _CallIntercepted(dict(inspect.signature(module.forward).bind(*args, **kwargs).arguments))

        hook = denoiser.register_forward_pre_hook(stop, with_kwargs=True)
        try:
            return self._run_until_intercepted(prompts)
        finally:
            hook.remove()

    def _run_until_intercepted(self, prompts: Sequence[str]) -> dict[str, Any]:
        """Run the pipeline until a hook interrupts it, and return the arguments of the intercepted call."""
        options = {
            "height": self.resolution,
            "width": self.resolution,
            "num_inference_steps": 2,
            "guidance_scale": 1.0,
            "output_type": "latent",
            "use_resolution_binning": False,
            "generator": torch.Generator().manual_seed(0),
        }
        accepted = inspect.signature(self.pipeline.__call__).parameters
        options = {name: value for name, value in options.items() if name in accepted}
        try:
            with torch.no_grad(), self.autocast():
                self.pipeline(prompt=list(prompts), **options)
        except _CallIntercepted as called:
            return called.arguments
        raise _make_unsupported_error(self.pipeline, t("it never calls its {part}", self.part))

    def predict(self, denoiser: Any, noisy: Tensor, time: Tensor, conditions: dict[str, Any]) -> Tensor:
        """Run `denoiser` on [B, ...] noisy latents at [B] timesteps."""
        latents_name = next(iter(conditions))  # the first argument: `sample` or `hidden_states`
        arguments = {
            **conditions,
            latents_name: noisy,
            "timestep": (time * self.time_scale).to(self.device),
            "return_dict": False,
        }
        with self.autocast():
            return self._drop_variance(denoiser(**arguments)[0], noisy)

    @staticmethod
    def _drop_variance(output: Tensor, latents: Tensor) -> Tensor:
        """Remove the learned variance channels that some models append to their prediction."""
        if output.shape[1] == 2 * latents.shape[1]:
            return output.chunk(2, dim=1)[0]
        return output

    def check(self) -> None:
        """Verify this wrapper against the pipeline's first denoising step. Raises UserError if they differ."""
        calls: list[tuple[dict[str, Any], Tensor]] = []

        def remember(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> None:
            calls.append((dict(inspect.signature(module.forward).bind(*args, **kwargs).arguments), output[0]))

        scheduler = self.pipeline.scheduler
        step = type(scheduler).step

        def stop(*args: Any, **kwargs: Any) -> None:
            raise _CallIntercepted(dict(inspect.signature(step).bind(scheduler, *args, **kwargs).arguments))

        hook = self.denoiser.register_forward_hook(remember, with_kwargs=True)
        scheduler.step = stop
        try:
            step_arguments = self._run_until_intercepted(["a"])
        finally:
            hook.remove()
            del scheduler.step
        arguments, output = calls[0]
        latents = arguments[next(iter(arguments))]
        expected = self.encode(torch.zeros(1, 3, self.resolution, self.resolution))
        if latents.shape != expected.shape:
            raise _make_unsupported_error(
                self.pipeline,
                t("its latents have the shape {shape}, not {expected}", tuple(latents.shape), tuple(expected.shape)),
            )
        prediction = self._drop_variance(output, latents).float()
        if len(calls) > 1 or not torch.equal(prediction, step_arguments["model_output"].float()):
            raise _make_unsupported_error(self.pipeline, "it changes the predictions of its denoiser")
        denoiser_time = float(torch.as_tensor(arguments["timestep"]).flatten()[0])
        scheduler_time = float(step_arguments["timestep"])
        for scale in (1.0, 1 / len(self.levels.time)):
            if abs(denoiser_time - scale * scheduler_time) <= 0.01 * scale * scheduler_time:
                self.time_scale = scale
                return
        raise _make_unsupported_error(
            self.pipeline, t("it gives its denoiser the time {given:g} for {time:g}", denoiser_time, scheduler_time)
        )

    def errors(self, denoiser: Any, clean: Tensor, noise: Tensor, level: Tensor, conditions: dict[str, Any]) -> Tensor:
        """Return the denoiser's [B] mean squared errors for [B, ...] latents with `noise` added at [B] levels."""
        shape = (-1, *[1] * (clean.dim() - 1))
        signal_scale = self.levels.signal[level].to(clean).view(shape)
        noise_scale = self.levels.noise[level].to(clean).view(shape)
        noisy = diffusion.noisy(clean, noise, signal_scale, noise_scale)
        target = diffusion.target(self.levels.predicts, clean, noise, signal_scale, noise_scale)
        return diffusion.prediction_error(self.predict(denoiser, noisy, self.levels.time[level], conditions), target)


def _make_unsupported_error(pipeline: Any, why: str) -> UserError:
    fix = "Stable Diffusion 1, 2, XL and 3, PixArt and Flux are supported."
    return UserError(t("{kind} is not supported: {why}", type(pipeline).__name__, why), where="model", fix=fix)


def _get_native_resolution(denoiser: Any, factor: int) -> int:
    """Return the model's native resolution in pixels."""
    size = denoiser.config.get("sample_size")
    if isinstance(size, int):
        return size * factor
    raise UserError(
        "the model does not say which image size it was made for",
        where="resolution",
        fix="Set it, for instance to 1024.",
    )


def locate_pipeline(model: str) -> Path:
    """Return a pipeline's folder, downloading it from the Hub if needed. Raises UserError if it is no pipeline."""
    library = import_package("diffusers", "model", "images")
    folder = Path(model).expanduser()
    if folder.is_dir():
        if not (folder / PIPELINE_INDEX_FILE).is_file():
            raise UserError(
                t("this folder has no {file}, so it is no diffusers pipeline", PIPELINE_INDEX_FILE), where=model
            )
        return folder
    if model.startswith((".", "/", "~")) or model.count("/") != 1:
        raise UserError(
            "no such model", where=model, fix="Give the folder of a diffusers pipeline, or a Hub id such as owner/name."
        )
    try:
        return Path(library.DiffusionPipeline.download(model, use_safetensors=True, trust_remote_code=False))
    except Exception as error:  # the Hub's client passes on the errors of many libraries
        reason = str(error).strip().partition("\n")[0]
        raise UserError(
            t("no such folder, and the Hub gives no such pipeline: {reason}", reason),
            where=model,
            fix="Check name and network.",
        ) from error


def load_pipeline(folder: Path) -> Any:
    """Load the pipeline in a folder, from safetensors only and without remote code."""
    library = import_package("diffusers", "model", "images")
    library.utils.logging.set_verbosity_error()
    library.utils.logging.disable_progress_bar()
    try:
        with silence_transformers():
            return library.DiffusionPipeline.from_pretrained(
                str(folder), use_safetensors=True, trust_remote_code=False, local_files_only=True
            )
    except Exception as error:  # diffusers raises errors of many kinds for a damaged or incomplete folder
        reason = " ".join(str(error).split())[:300]
        raise UserError(t("this pipeline cannot be loaded: {reason}", reason), where=str(folder)) from error


def hash_pipeline(folder: Path) -> str:
    """Return a SHA-256 over all weights and configs of a pipeline."""
    digest = hashlib.sha256()
    suffixes = (".safetensors", ".json", ".txt", ".model")
    for file in sorted(path for path in folder.rglob("*") if path.suffix in suffixes):
        digest.update(f"{file.relative_to(folder)}:{file.stat().st_size}\n".encode())
        with file.open("rb") as handle:
            digest.update(hashlib.file_digest(handle, "sha256").digest())
    return digest.hexdigest()
