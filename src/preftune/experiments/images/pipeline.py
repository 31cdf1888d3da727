"""Any text-to-image pipeline of diffusers as one function: from noisy latents, a time and prompts to the prediction of its denoiser.

Pipelines differ in what they give their denoiser: text embeddings, pooled embeddings, image sizes, positions. Nothing of that is repeated
here. The pipeline is started for the prompts and stopped when it first calls its denoiser; training uses the arguments of that call.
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
from preftune.models.load import quiet
from preftune.runs.packages import import_package

INDEX = "model_index.json"
DENOISERS = ("transformer", "unet")


class _Called(Exception):
    """Stops a pipeline at the call of its denoiser or scheduler, and holds the arguments."""

    def __init__(self, arguments: dict[str, Any]) -> None:
        self.arguments = arguments


@dataclass(frozen=True)
class Levels:
    """The noise levels that a scheduler was made for: x_t = signal x₀ + noise ε at `time`, each [T], and what the denoiser predicts."""

    signal: Tensor
    noise: Tensor
    time: Tensor
    predicts: str

    @staticmethod
    def of(scheduler: Any) -> Levels:
        """The levels of a pipeline's scheduler. Raises UserError for schedulers of another kind."""
        config = scheduler.config
        count, predicts = config.get("num_train_timesteps", 1000), config.get("prediction_type", "epsilon")
        if "FlowMatch" in type(scheduler).__name__ or predicts == "flow_prediction":
            noise = torch.arange(1, count + 1, dtype=torch.float64) / count
            shift = (
                1.0 if config.get("use_dynamic_shifting") else config.get("shift") or config.get("flow_shift") or 1.0
            )
            noise = (shift * noise / (1 + (shift - 1) * noise)).float()
            return Levels(1 - noise, noise, noise * count, "flow_prediction")
        if not hasattr(scheduler, "alphas_cumprod") or predicts not in ("epsilon", "v_prediction", "sample"):
            raise UserError(
                t("the scheduler {kind} ({predicts}) is not supported", type(scheduler).__name__, predicts),
                where="model",
            )
        kept = scheduler.alphas_cumprod.float().cpu()
        return Levels(kept.sqrt(), (1 - kept).sqrt(), torch.arange(count, dtype=torch.float32), predicts)


class ImageModel:
    """A pipeline whose denoiser is trained. Everything else of it is frozen."""

    def __init__(self, pipeline: Any, device: torch.device, compute: torch.dtype, resolution: int | None) -> None:
        self.part = next((name for name in DENOISERS if getattr(pipeline, name, None) is not None), "")
        if (
            not self.part
            or getattr(pipeline, "vae", None) is None
            or "prompt" not in inspect.signature(pipeline.__call__).parameters
        ):
            raise _unsupported(pipeline, "it is no text-to-image pipeline with latents")
        self.pipeline, self.device, self.compute = pipeline, device, compute
        self.levels, self.time_scale = Levels.of(pipeline.scheduler), 1.0
        for name, part in pipeline.components.items():
            if isinstance(part, nn.Module):
                part.requires_grad_(False).eval()
                part.to(
                    torch.float32 if name in (self.part, "vae") else compute
                )  # a VAE of less precision blurs images
        pipeline.to(device)
        pipeline.set_progress_bar_config(disable=True)
        factor = getattr(pipeline, "vae_scale_factor", 8)
        self.resolution = resolution or _own_size(self.denoiser, factor)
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
        """Matrix products in the run's precision."""
        return torch.autocast(self.device.type, dtype=self.compute, enabled=self.compute != torch.float32)

    @torch.no_grad()
    def encode(self, images: Tensor) -> Tensor:
        """Latents of [B, 3, H, W] images, in the scale and layout that the denoiser takes."""
        vae = self.pipeline.vae
        encoded = vae.encode(images.to(self.device, vae.dtype))
        latents = (encoded.latents if hasattr(encoded, "latents") else encoded.latent_dist.mode()).float()
        latents = (latents - (vae.config.get("shift_factor") or 0.0)) * vae.config.get("scaling_factor", 1.0)
        pack = getattr(self.pipeline, "_pack_latents", None)  # Flux cuts latents into patches outside its transformer
        return latents if pack is None else pack(latents, *latents.shape)

    def conditions(self, prompts: Sequence[str]) -> dict[str, Any]:
        """All arguments that the pipeline gives its denoiser for these prompts, by name."""
        denoiser = self.denoiser

        def stop(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
            raise _Called(dict(inspect.signature(module.forward).bind(*args, **kwargs).arguments))

        hook = denoiser.register_forward_pre_hook(stop, with_kwargs=True)
        try:
            return self._start(prompts)
        finally:
            hook.remove()

    def _start(self, prompts: Sequence[str]) -> dict[str, Any]:
        """Run the pipeline until something in it raises `_Called`; the arguments of that call."""
        wanted = {
            "height": self.resolution,
            "width": self.resolution,
            "num_inference_steps": 2,
            "guidance_scale": 1.0,
            "output_type": "latent",
            "use_resolution_binning": False,
            "generator": torch.Generator().manual_seed(0),
        }
        takes = inspect.signature(self.pipeline.__call__).parameters
        try:
            with torch.no_grad(), self.autocast():
                self.pipeline(prompt=list(prompts), **{name: value for name, value in wanted.items() if name in takes})
        except _Called as called:
            return called.arguments
        raise _unsupported(self.pipeline, t("it never calls its {part}", self.part))

    def predict(self, denoiser: Any, noisy: Tensor, time: Tensor, conditions: dict[str, Any]) -> Tensor:
        """What `denoiser` predicts for [B, ...] noisy latents at [B] times."""
        latents = next(iter(conditions))  # the first argument: `sample` or `hidden_states`
        arguments = {
            **conditions,
            latents: noisy,
            "timestep": (time * self.time_scale).to(self.device),
            "return_dict": False,
        }
        with self.autocast():
            return self._image_part(denoiser(**arguments)[0], noisy)

    @staticmethod
    def _image_part(output: Tensor, latents: Tensor) -> Tensor:
        """A prediction without the variances that some models append to it."""
        return output.chunk(2, dim=1)[0] if output.shape[1] == 2 * latents.shape[1] else output

    def check(self) -> None:
        """Compare with the pipeline's own first denoising step. Raises UserError if it does more than is repeated here."""
        calls: list[tuple[dict[str, Any], Tensor]] = []

        def remember(module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> None:
            calls.append((dict(inspect.signature(module.forward).bind(*args, **kwargs).arguments), output[0]))

        scheduler = self.pipeline.scheduler
        step = type(scheduler).step

        def stop(*args: Any, **kwargs: Any) -> None:
            raise _Called(dict(inspect.signature(step).bind(scheduler, *args, **kwargs).arguments))

        hook = self.denoiser.register_forward_hook(remember, with_kwargs=True)
        scheduler.step = stop
        try:
            stepped = self._start(["a"])
        finally:
            hook.remove()
            del scheduler.step
        arguments, output = calls[0]
        latents = arguments[next(iter(arguments))]
        wanted = self.encode(torch.zeros(1, 3, self.resolution, self.resolution))
        if latents.shape != wanted.shape:
            raise _unsupported(
                self.pipeline,
                t("its latents have the shape {shape}, not {expected}", tuple(latents.shape), tuple(wanted.shape)),
            )
        if len(calls) > 1 or not torch.equal(
            self._image_part(output, latents).float(), stepped["model_output"].float()
        ):
            raise _unsupported(self.pipeline, "it changes the predictions of its denoiser")
        given_time, time = float(torch.as_tensor(arguments["timestep"]).flatten()[0]), float(stepped["timestep"])
        scales = [
            scale for scale in (1.0, 1 / len(self.levels.time)) if abs(given_time - scale * time) <= 0.01 * scale * time
        ]
        if not scales:
            raise _unsupported(
                self.pipeline, t("it gives its denoiser the time {given:g} for {time:g}", given_time, time)
            )
        self.time_scale = scales[0]

    def errors(self, denoiser: Any, clean: Tensor, noise: Tensor, level: Tensor, conditions: dict[str, Any]) -> Tensor:
        """[B] mean squared errors of the denoiser for [B, ...] latents with this noise, at [B] noise levels."""
        signal, strength = (
            table[level].to(clean).view(-1, *[1] * (clean.dim() - 1))
            for table in (self.levels.signal, self.levels.noise)
        )
        noisy = diffusion.noisy(clean, noise, signal, strength)
        wanted = diffusion.target(self.levels.predicts, clean, noise, signal, strength)
        return diffusion.prediction_error(self.predict(denoiser, noisy, self.levels.time[level], conditions), wanted)


def _unsupported(pipeline: Any, why: str) -> UserError:
    fix = "Stable Diffusion 1, 2, XL and 3, PixArt and Flux are supported."
    return UserError(t("{kind} is not supported: {why}", type(pipeline).__name__, why), where="model", fix=fix)


def _own_size(denoiser: Any, factor: int) -> int:
    """The side of the images that the model was made for, in pixels."""
    size = denoiser.config.get("sample_size")
    if isinstance(size, int):
        return size * factor
    raise UserError(
        "the model does not say which image size it was made for",
        where="resolution",
        fix="Set it, for instance to 1024.",
    )


def locate(model: str) -> Path:
    """The folder of a pipeline, downloaded from the Hub if it is not here. Raises UserError if it is none."""
    library, folder = import_package("diffusers", "model", "images"), Path(model).expanduser()
    if folder.is_dir():
        if not (folder / INDEX).is_file():
            raise UserError(t("this folder has no {file}, so it is no diffusers pipeline", INDEX), where=model)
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


def load(folder: Path) -> Any:
    """The pipeline in a folder, from safetensors only and without code of its own."""
    library = import_package("diffusers", "model", "images")
    library.utils.logging.set_verbosity_error()
    library.utils.logging.disable_progress_bar()
    try:
        with quiet():
            return library.DiffusionPipeline.from_pretrained(
                str(folder), use_safetensors=True, trust_remote_code=False, local_files_only=True
            )
    except Exception as error:  # diffusers raises errors of many kinds for a damaged or incomplete folder
        reason = " ".join(str(error).split())[:300]
        raise UserError(t("this pipeline cannot be loaded: {reason}", reason), where=str(folder)) from error


def fingerprint(folder: Path) -> str:
    """SHA-256 of all weights and configs of a pipeline."""
    digest = hashlib.sha256()
    for file in sorted(
        path for path in folder.rglob("*") if path.suffix in (".safetensors", ".json", ".txt", ".model")
    ):
        digest.update(f"{file.relative_to(folder)}:{file.stat().st_size}\n".encode())
        with file.open("rb") as handle:
            digest.update(hashlib.file_digest(handle, "sha256").digest())
    return digest.hexdigest()
