"""What trains of a pipeline, all weights of its denoiser or LoRA adapters; one optimizer step; and how the result is written.

In a step noise is added to images, the denoiser predicts it, and the method's loss compares the errors.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator, Sequence
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from preftune.config.run import LoraConfig
from preftune.errors import UserError
from preftune.experiments.images.methods import Errors, ImageConfig
from preftune.experiments.images.pairs import Pair, pixels
from preftune.experiments.images.pipeline import ImageModel, load, locate
from preftune.language import t
from preftune.losses.metrics import Metrics
from preftune.runs.durable import explained, sync_directory, sync_file
from preftune.training.learner import Interrupted, Stepper, Sums, evaluated
from preftune.training.sharding import is_sharded


def make_trainable(images: ImageModel, config: ImageConfig, compares: bool) -> Any:
    """Let the denoiser train, and return the frozen reference: another model, or a copy of this one.

    None if the loss compares with none, or if the denoiser without its adapters is the reference.
    """
    denoiser = images.denoiser
    reference: Any = None
    if compares and config.reference:
        reference = getattr(load(locate(config.reference)), images.part, None)
        if type(reference) is not type(denoiser):
            raise UserError(
                t("the reference has no {kind}", type(denoiser).__name__),
                where="reference",
                fix="Give a model of the same kind.",
            )
        reference.requires_grad_(False).eval().to(images.device)
    elif compares and config.lora is None:
        reference = deepcopy(denoiser)
    if config.gradient_checkpointing:
        denoiser.enable_gradient_checkpointing()
    if config.lora is None:
        denoiser.requires_grad_(True)
    else:
        _add_adapters(denoiser, config.lora, images.compute)
    return reference


def _add_adapters(denoiser: Any, config: LoraConfig, compute: torch.dtype) -> None:
    """LoRA adapters in single precision on frozen weights in the run's precision."""
    from peft import LoraConfig as Adapters

    linear = [name for name, module in denoiser.named_modules() if isinstance(module, nn.Linear)]
    targets = [name for name in linear if "block" in name] if config.targets == "all-linear" else list(config.targets)
    if not any(name == target or name.endswith(f".{target}") for name in linear for target in targets):
        names = sorted({name.rpartition(".")[2] for name in linear})
        raise UserError(
            t("no layer matches {targets}", ", ".join(targets)),
            where="lora.targets",
            fix=t("Layers are {names}.", ", ".join(names)),
        )
    denoiser.to(compute)
    settings: dict[str, Any] = {
        "r": config.rank,
        "lora_alpha": config.alpha,
        "lora_dropout": config.dropout,
        "target_modules": targets,
    }
    denoiser.add_adapter(Adapters(**settings, use_rslora=config.rslora))
    for parameter in denoiser.parameters():
        if parameter.requires_grad:
            parameter.data = parameter.data.float()


def save_pipeline(images: ImageModel, path: Path) -> None:
    """Write the pipeline as a diffusers folder, completely or not at all; adapters are merged, and also written to `adapter/`."""
    temporary = path.with_name(f".tmp-{path.name}")
    shutil.rmtree(temporary, ignore_errors=True)
    with explained("writing the final model", path):
        temporary.mkdir(parents=True)
        if getattr(images.denoiser, "peft_config", None):
            _merge(images, temporary / "adapter")
        images.pipeline.save_pretrained(temporary, safe_serialization=True)
        for written in temporary.rglob("*"):
            sync_directory(written) if written.is_dir() else sync_file(written)
        shutil.rmtree(path, ignore_errors=True)
        os.rename(temporary, path)
        sync_directory(path.parent)


def _merge(images: ImageModel, folder: Path) -> None:
    """Write the adapters for `load_lora_weights`, then fold them into the weights."""
    from peft import get_peft_model_state_dict

    denoiser, pipeline = images.denoiser, images.pipeline
    if hasattr(pipeline, "save_lora_weights"):
        adapters = {f"{images.part}_lora_layers": get_peft_model_state_dict(denoiser)}
        settings = {
            f"{images.part}_lora_adapter_metadata": denoiser.peft_config["default"].to_dict()
        }  # without it alpha is lost
        pipeline.save_lora_weights(folder, **adapters, **settings)
    denoiser.fuse_lora()
    denoiser.unload_lora()


EVALUATION = 2**32
"""Stands for the step in the random numbers of evaluations, which are the same each time."""


@dataclass(frozen=True)
class NoiseDraw:
    """The random choices for one row of a step. They depend on seed, step and place alone, so that a resumed run makes the same."""

    level: int
    without_prompt: bool
    noise: int

    @staticmethod
    def of(seed: int, step: int, place: int, levels: int, empty_prompts: float) -> NoiseDraw:
        """The choices for the row at `place` of step `step`."""
        random = np.random.default_rng([seed, step, place])
        return NoiseDraw(
            int(random.integers(levels)), bool(random.random() < empty_prompts), int(random.integers(2**63))
        )


class ImageLearner(Stepper):
    """Trains the denoiser of a pipeline. All images of a row get the same noise at the same level."""

    counts = "images"

    def __init__(self, config: ImageConfig, images: ImageModel, world: Any, reference: Any, *, compares: bool) -> None:
        """`compares` says whether the loss needs a reference; `reference` is None if that is the denoiser without its adapters."""
        self.images, self.config, self.frozen, self.compares = images, config, reference, compares
        self.options, self.model, self.world, self.clip_norm = config.method, images.denoiser, world, config.clip_norm
        self.parameters = {name: p for name, p in self.model.named_parameters() if p.requires_grad}
        self.sharded = is_sharded(self.model)

    def losses(
        self, records: Sequence[Any], index: int, should_stop: Callable[[], bool]
    ) -> Iterator[tuple[Tensor, Metrics]]:
        """Loss and metrics of each micro-batch; their sums are those of the whole step."""
        size, world = self.config.pairs_per_microbatch, self.world
        draws = [
            NoiseDraw.of(self.config.seed, index, n, len(self.images.levels.time), self.options.empty_prompts)
            for n in range(len(records))
        ]
        for start in list(range(0, len(records), size))[world.rank :: world.size]:
            if should_stop():
                raise Interrupted
            losses, metrics = self.options.loss(self.errors(records[start : start + size], draws[start : start + size]))
            yield losses.sum() / len(records), metrics

    def errors(self, pairs: Sequence[Pair], draws: Sequence[NoiseDraw]) -> Errors:
        """[B, N] errors of the model and of the reference for B rows with N images each."""
        images, columns = self.images, len(self.options.images)
        clean = images.encode(pixels([file for pair in pairs for file in pair.files], images.resolution))
        noises = [torch.randn(clean.shape[1:], generator=torch.Generator().manual_seed(draw.noise)) for draw in draws]
        noise = torch.stack(noises).repeat_interleave(columns, 0).to(clean.device)
        level = torch.tensor([draw.level for draw in draws]).repeat_interleave(columns)
        prompts = [
            "" if draw.without_prompt else pair.prompt
            for pair, draw in zip(pairs, draws, strict=True)
            for _ in range(columns)
        ]
        conditions = images.conditions(prompts)
        grid = lambda denoiser: images.errors(denoiser, clean, noise, level, conditions).view(-1, columns)
        shares = torch.tensor([pair.share for pair in pairs], device=clean.device)
        return Errors(grid(self.model), self._under_reference(grid) if self.compares else None, shares)

    @torch.no_grad()
    def _under_reference(self, grid: Callable[[Any], Tensor]) -> Tensor:
        if self.frozen is not None:
            return grid(self.frozen)
        denoiser = self.images.denoiser
        denoiser.disable_adapters()
        try:
            return grid(denoiser)
        finally:
            denoiser.enable_adapters()

    @torch.no_grad()
    def evaluate(
        self,
        records: Sequence[Any],
        on_batch: Callable[[int], None] = lambda done: None,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> dict[str, float]:
        """Loss and metrics over held-out rows, each time with the same noise."""
        self.model.eval()
        sums = Sums()
        for done, (loss, metrics) in enumerate(self.losses(records, EVALUATION, should_stop), 1):
            sums.add(loss, metrics)
            on_batch(min(len(records), done * self.config.pairs_per_microbatch * self.world.size))
        return evaluated(self.world.sum_numbers(sums.read()))
