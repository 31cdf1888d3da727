"""Set up, check and run the training of a diffusion model."""

from __future__ import annotations

import math
from collections.abc import Iterator
from pathlib import Path

from preftune.diffusion import samples
from preftune.diffusion.learner import ImageLearner, make_trainable, save_pipeline
from preftune.diffusion.methods import ImageConfig
from preftune.diffusion.pairs import read_image_splits
from preftune.diffusion.pipeline import ImageModel, hash_pipeline, load_pipeline, locate_pipeline
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import Method
from preftune.runs.directory import FINAL
from preftune.runs.job import Job
from preftune.runs.resume import ResumeState
from preftune.training.check import CheckResult
from preftune.training.loop import TrainingLoop
from preftune.training.offline import OfflineSteps
from preftune.training.prepared import PreparedRun
from preftune.training.reference import RunningAverage
from preftune.utils.device import compute_dtype, seed_everything
from preftune.utils.progress import meter


class ImageRun(PreparedRun):
    """A diffusion training run whose model and images have been loaded and validated."""

    def __init__(
        self, method: Method, config: ImageConfig, world: Processes, resume: ResumeState | None = None
    ) -> None:
        self.config = config
        self.scorer = samples.load_image_scorer(config.samples.scorer)
        self.compares = method.reference(config.method)
        if config.lora is not None and config.lora.dropout and self.compares:
            what = "dropout would make model and reference differ before training"
            raise UserError(what, where="lora.dropout", fix="Set lora.dropout to 0.")
        folder = locate_pipeline(config.model)
        seed_everything(config.seed)
        images = ImageModel(
            load_pipeline(folder), world.device, compute_dtype(config.precision, world.device), config.resolution
        )
        self.images = images
        images.check()
        self.records, self.held_out = read_image_splits(config, config.method.images, images.resolution, resume)
        self.judgements = self.records.judgements
        self.hashes = dict(self.records.hashes)
        if self.held_out:
            self.hashes.update(self.held_out.hashes)
        if self.compares and config.reference:
            self.hashes[config.reference] = hash_pipeline(locate_pipeline(config.reference))
        reference = make_trainable(images, config, self.compares)
        self.learner = ImageLearner(config, images, world, reference, compares=self.compares)
        if config.average is not None:
            self.learner.average = RunningAverage(self.learner.parameters, config.average)
        self.model_hash = hash_pipeline(folder)

    def _describe(self) -> str:
        """Return a one-sentence summary of the data and the model."""
        held_out = t(", {n} held out", len(self.held_out.pairs)) if self.held_out else ""
        trained = sum(weight.numel() for weight in self.learner.parameters.values())
        rows = t("{n} rows with {images} images each", len(self.records.pairs), len(self.config.method.images))
        rows += held_out
        model = type(self.images.pipeline).__name__
        pixels = self.images.resolution
        weights = t(
            "{n:.1f}M weights train, {type} on {device}", trained / 1e6, self.images.compute, self.images.device.type
        )
        return t(
            "{rows}; {model} at {pixels}x{pixels} pixels, {predicts}; {weights}.",
            rows,
            model,
            pixels,
            self.images.levels.predicts,
            weights,
        )

    def check(self) -> Iterator[CheckResult]:
        """Report on the model and the images, and check the initial loss."""
        yield CheckResult("model and images", True, self._describe())
        loss = self.learner.evaluate(self.records.pairs[:4])["loss"]
        if self.compares and self.config.reference is None:
            yield CheckResult(
                "first loss", abs(loss - math.log(2)) < 1e-4, t("{loss:.6f}, and ln 2 is {log:.6f}", loss, math.log(2))
            )
        else:
            yield CheckResult("first loss", math.isfinite(loss), f"{loss:.6f}")

    def train(self, job: Job) -> None:
        """Run the training loop, and generate sample images before and after it."""
        job.console.print(self._describe(), soft_wrap=True)
        held_out = self.held_out.pairs if self.held_out else []
        prompts = samples.select_sample_prompts(self.records.pairs, held_out, self.config.samples.count)
        self._generate_samples(prompts, job, "before")

        def save(output: Path) -> None:
            if not job.world.first:
                return
            save_pipeline(self.images, output / FINAL)
            self._generate_samples(prompts, job, "after")
            verdicts = samples.compare_sample_images(prompts, self.scorer, self.config.samples.tie, output)
            if verdicts:
                job.console.print(verdicts, soft_wrap=True)

        seed_everything(self.config.seed)  # generation may consume random numbers, and a resumed run skips it
        prompts_of = {pair.id: pair.prompt for pair in held_out}
        loop = TrainingLoop(
            job, self.learner, OfflineSteps(job, self.learner, self.records.pairs, held_out, prompts_of, save)
        )
        loop.restore()
        loop.run()
        job.console.print(t("Done: {output}/final is a diffusers pipeline.", self.config.output), soft_wrap=True)

    def _generate_samples(self, prompts: list[str], job: Job, when: str) -> None:
        """Generate one image per prompt, on the main process only."""
        if job.directory is not None and prompts:
            with meter(job.console, t("images {when} training", when), len(prompts)) as progress:
                samples.write_sample_images(self.images, prompts, self.config.samples, job.output, when, progress.at)
