"""Training of a diffusion denoiser, fully or with LoRA: setup, the optimizer step, and saving the pipeline.

Each step adds noise to the images, lets the denoiser predict it, and passes the errors to the method's loss.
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
from preftune.diffusion.methods import DenoisingErrors, ImageConfig
from preftune.diffusion.pairs import ImagePair, load_image_batch
from preftune.diffusion.pipeline import ImageModel, load_pipeline, locate_pipeline
from preftune.errors import UserError
from preftune.language import t
from preftune.losses.metrics import Metrics
from preftune.training.fsdp import is_sharded
from preftune.training.learner import BaseLearner, Interrupted, MetricAccumulator, summarize_evaluation
from preftune.utils.durable import explain_io_errors, sync_directory, sync_file


def make_trainable(images: ImageModel, config: ImageConfig, compares: bool) -> Any:
    """Make the denoiser trainable, and return the frozen reference model: another model, or a copy of this one.

    Returns None if the loss needs no reference, or if the denoiser with its adapters disabled is the reference.
    """
    denoiser = images.denoiser
    reference: Any = None
    if compares and config.reference:
        reference = getattr(load_pipeline(locate_pipeline(config.reference)), images.part, None)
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
    """Add fp32 LoRA adapters, and cast the frozen weights to the compute dtype."""
    from peft import LoraConfig as Adapters

    linear = [name for name, module in denoiser.named_modules() if isinstance(module, nn.Linear)]
    if config.targets == "all-linear":
        targets = [name for name in linear if "block" in name]
    else:
        targets = list(config.targets)
    suffixes = tuple(f".{target}" for target in targets)
    if not any(name in targets or name.endswith(suffixes) for name in linear):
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
    """Save the pipeline atomically as a diffusers folder. Adapters are merged, and also saved to `adapter/`."""
    temporary = path.with_name(f".tmp-{path.name}")
    shutil.rmtree(temporary, ignore_errors=True)
    with explain_io_errors("writing the final model", path):
        temporary.mkdir(parents=True)
        if getattr(images.denoiser, "peft_config", None):
            _save_and_merge_adapters(images, temporary / "adapter")
        images.pipeline.save_pretrained(temporary, safe_serialization=True)
        for written in temporary.rglob("*"):
            if written.is_dir():
                sync_directory(written)
            else:
                sync_file(written)
        shutil.rmtree(path, ignore_errors=True)
        os.rename(temporary, path)
        sync_directory(path.parent)


def _save_and_merge_adapters(images: ImageModel, folder: Path) -> None:
    """Save the adapters for `load_lora_weights`, then merge them into the weights."""
    from peft import get_peft_model_state_dict

    denoiser = images.denoiser
    pipeline = images.pipeline
    if hasattr(pipeline, "save_lora_weights"):
        adapters = {f"{images.part}_lora_layers": get_peft_model_state_dict(denoiser)}
        # Without the metadata, alpha would be lost.
        metadata = {f"{images.part}_lora_adapter_metadata": denoiser.peft_config["default"].to_dict()}
        pipeline.save_lora_weights(folder, **adapters, **metadata)
    denoiser.fuse_lora()
    denoiser.unload_lora()


EVAL_SEED_STEP = 2**32
"""Step number that seeds the noise of evaluations, so that it is the same every time."""


@dataclass(frozen=True)
class NoiseSample:
    """The random choices for one row. They depend only on seed, step and row index, so resuming reproduces them."""

    level: int
    without_prompt: bool
    noise: int

    @staticmethod
    def of(seed: int, step: int, place: int, levels: int, empty_prompts: float) -> NoiseSample:
        """Sample the choices for row `place` of step `step`."""
        rng = np.random.default_rng([seed, step, place])
        level = int(rng.integers(levels))
        without_prompt = bool(rng.random() < empty_prompts)
        noise_seed = int(rng.integers(2**63))
        return NoiseSample(level, without_prompt, noise_seed)


class ImageLearner(BaseLearner):
    """Trains the denoiser of a pipeline. All images of a row get the same noise at the same level."""

    counts = "images"

    def __init__(self, config: ImageConfig, images: ImageModel, world: Any, reference: Any, *, compares: bool) -> None:
        """`compares` is True if the loss needs a reference. A `reference` of None means disabling the adapters."""
        self.images = images
        self.config = config
        self.frozen = reference
        self.compares = compares
        self.options = config.method
        self.model = images.denoiser
        self.world = world
        self.clip_norm = config.clip_norm
        self.parameters = {name: weight for name, weight in self.model.named_parameters() if weight.requires_grad}
        self.sharded = is_sharded(self.model)

    def losses(
        self, records: Sequence[Any], index: int, should_stop: Callable[[], bool]
    ) -> Iterator[tuple[Tensor, Metrics]]:
        """Yield the loss and metrics of each micro-batch. They sum to those of the whole step."""
        size = self.config.pairs_per_microbatch
        draws = [
            NoiseSample.of(self.config.seed, index, row, len(self.images.levels.time), self.options.empty_prompts)
            for row in range(len(records))
        ]
        for start in range(0, len(records), size)[self.world.rank :: self.world.size]:
            if should_stop():
                raise Interrupted
            losses, metrics = self.options.loss(self.errors(records[start : start + size], draws[start : start + size]))
            yield losses.sum() / len(records), metrics

    def errors(self, pairs: Sequence[ImagePair], draws: Sequence[NoiseSample]) -> DenoisingErrors:
        """Compute the [B, N] denoising errors of the model and the reference, for B rows with N images each."""
        images = self.images
        columns = len(self.options.images)
        clean = images.encode(load_image_batch([file for pair in pairs for file in pair.files], images.resolution))
        noises = [torch.randn(clean.shape[1:], generator=torch.Generator().manual_seed(draw.noise)) for draw in draws]
        noise = torch.stack(noises).repeat_interleave(columns, 0).to(clean.device)
        level = torch.tensor([draw.level for draw in draws]).repeat_interleave(columns)
        prompts = []
        for pair, draw in zip(pairs, draws, strict=True):
            prompt = "" if draw.without_prompt else pair.prompt
            prompts += [prompt] * columns
        conditions = images.conditions(prompts)

        def compute_errors(denoiser: Any) -> Tensor:
            return images.errors(denoiser, clean, noise, level, conditions).view(-1, columns)

        shares = torch.tensor([pair.share for pair in pairs], device=clean.device)
        policy_errors = compute_errors(self.model)
        reference_errors = self._run_reference(compute_errors) if self.compares else None
        return DenoisingErrors(policy_errors, reference_errors, shares)

    @torch.no_grad()
    def _run_reference(self, compute_errors: Callable[[Any], Tensor]) -> Tensor:
        if self.frozen is not None:
            return compute_errors(self.frozen)
        denoiser = self.images.denoiser
        denoiser.disable_adapters()
        try:
            return compute_errors(denoiser)
        finally:
            denoiser.enable_adapters()

    @torch.no_grad()
    def evaluate(
        self,
        records: Sequence[Any],
        on_batch: Callable[[int], None] = lambda done: None,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> dict[str, float]:
        """Compute the loss and metrics on held-out rows, with the same noise every time."""
        self.model.eval()
        sums = MetricAccumulator()
        for done, (loss, metrics) in enumerate(self.losses(records, EVAL_SEED_STEP, should_stop), 1):
            sums.add(loss, metrics)
            on_batch(min(len(records), done * self.config.pairs_per_microbatch * self.world.size))
        return summarize_evaluation(self.world.sum_numbers(sums.read()))
