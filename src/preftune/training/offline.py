"""Offline training (SFT, DPO, reward modeling and others) on fixed records: tokenize, step, evaluate, save.

`set_up_run` reads the data and loads the models. `TrainingLoop.run` takes steps from `OfflineSteps` and saves them.
`Learner.step` computes the method's loss and gradient, and updates the weights.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from rich.console import Console

from preftune.config.run import RunConfig
from preftune.data import formats
from preftune.data.packing.images import hash_image_files
from preftune.data.packing.order import DataCursor, iterate_step_indices, steps_per_epoch
from preftune.data.packing.pairs import PairTokenizer
from preftune.data.packing.store import list_record_images, measure_records
from preftune.distributed.world import Processes
from preftune.language import t
from preftune.methods import Method
from preftune.models.policy import RewardModel
from preftune.models.save import save_model
from preftune.models.values import fit_normaliser
from preftune.runs.directory import FINAL, HELD_OUT_FILE
from preftune.runs.job import Job
from preftune.runs.resume import ResumeState
from preftune.training.cached import cache_features, cache_reference_logprobs
from preftune.training.check import CheckResult, render_record, require_metric, run_checks, run_quick_checks
from preftune.training.fsdp import gather_full_model, is_sharded
from preftune.training.learner import BaseLearner, StepResult
from preftune.training.length_correction import add_length_correction, check_length_correction, compute_length_accuracy
from preftune.training.loop import TrainingLoop
from preftune.training.metrics import compute_second_half_gain
from preftune.training.prepared import PreparedRun
from preftune.training.responses import ExampleResponseLogger
from preftune.training.setup import OfflineSetup, hash_reference_and_template, set_up_run
from preftune.utils.durable import explain_io_errors, write_atomically
from preftune.utils.progress import meter

MAX_LOST_SHARE = 0.02
"""Warn if a larger share of the data is too long for `max_length`."""


class OfflineRun(PreparedRun):
    """An offline run: training on fixed records."""

    can_grow = counts_tokens = True

    def __init__(self, method: Method, config: RunConfig, world: Processes, resume: ResumeState | None = None) -> None:
        self.setup = setup = set_up_run(method, config, world, resume)
        if getattr(config.method, "debias_length", False):
            check_length_correction(setup)
        self.notices = setup.notices
        self.model_hash = setup.model_hash
        self.example = render_record(setup.tokenizer, setup.train.tokenized[0])
        datasets = [data for data in (setup.train, setup.held_out) if data]
        hashes: dict[str, str] = {}
        read_as: dict[str, Any] = {}
        for data in datasets:
            hashes.update(data.hashes)
            read_as.update(data.read_as)
        hashes |= hash_reference_and_template(config)
        hashes |= hash_image_files(images for data in datasets for images in list_record_images(data.tokenized))
        self.hashes = hashes
        self.read_as = read_as
        self.judgements = setup.judgements
        self.learns_from = setup.learns_from
        self.training_prompts = setup.prompts
        tracks_metric = config.best_metric or config.early_stopping
        if tracks_metric and setup.held_out and not config.callbacks:  # callbacks may add metrics
            by_length = sorted(setup.held_out.tokenized, key=lambda record: record.tokens)
            shortest = by_length[: max(4, setup.loss.min_prompts_per_step)]
            require_metric(config, [*setup.learner.evaluate(shortest), "accuracy_low", "accuracy_high", "records"])

    def check(self) -> Iterator[CheckResult]:
        """Run all checks on all records."""
        return run_checks(self.setup, everything=True)

    def train(self, job: Job) -> None:
        """Run the training loop, preceded by the quick checks unless the run is resumed."""
        setup = self.setup
        say = partial(job.console.print, soft_wrap=True)
        say(setup.train.sentence())
        positions = setup.tokenizer.positions if isinstance(setup.tokenizer, PairTokenizer) else math.inf
        for line in describe_length_losses(setup.train, setup.config.max_length, positions):
            say(line, style="yellow")
        if setup.held_out:
            say(t("Held out: {what}", setup.held_out.sentence()))
        if setup.config.cache_reference:
            cache_reference_logprobs(setup, job.output / "cache", job.console)
        if setup.config.frozen:
            cache_features(setup, job.output / "cache", job.console)
        held_out = setup.held_out.examples if setup.held_out else ()
        held_out_records = setup.held_out.tokenized if setup.held_out else ()
        prompts = {example.id: formats.prompt_key(example) for example in held_out}
        save = partial(save_final_model, setup, job.console)
        responses = ExampleResponseLogger(job, setup.learner.model, setup.tokenizer, held_out, setup.train.examples)
        # A head on a frozen model learns too little in one epoch for the comparison of its halves.
        compares = setup.loss.best_metric[0] == "accuracy" and not setup.config.frozen
        steps = OfflineSteps(
            job, setup.learner, setup.train.tokenized, held_out_records, prompts, save, compares=compares
        )
        loop = TrainingLoop(job, setup.learner, steps, on_evaluation=responses.write)
        if not loop.restore():
            run_quick_checks(setup)
            responses.write("before")
        say(_summarize_run(setup, loop.total))
        loop.run()
        responses.write("after")
        say(t("Done: {output}/final is a plain Hugging Face model.", setup.config.output))


class OfflineSteps:
    """The step source of offline training. Records are reshuffled in every epoch."""

    early_stop = None
    rollback_before = None

    def __init__(
        self,
        job: Job,
        learner: BaseLearner,
        records: Sequence[Any],
        held_out: Sequence[Any],
        prompts: Mapping[str, str],
        save_model: Callable[[Path], None],
        *,
        compares: bool = False,
    ) -> None:
        """`prompts` maps the id of each record in `held_out` to its prompt key.

        If the method `compares` responses, extra evaluations at the middle and the end of the first epoch show whether
        the model is still improving.
        """
        self.job = job
        self.learner = learner
        self.config = job.config
        self.records = records
        self.held_out = held_out
        self.prompts = prompts
        self.save_model = save_model
        self.cursor = DataCursor()
        total = steps_per_epoch(len(records), self.config.prompts_per_step) * self.config.epochs
        self.total = min(total, self.config.max_steps or total)
        epoch = min(total // self.config.epochs, self.total)
        self.halves: tuple[int, ...] = ()
        """The steps at the middle and the end of the first epoch, if they are compared."""
        if compares and held_out and epoch > 1:
            self.halves = (epoch // 2, epoch)
        self.evaluated = -1
        """The step of the latest evaluation."""
        self.at_half: Mapping[str, float] = {}
        """The accuracy on each held-out record halfway through the first epoch."""
        self.gain: Mapping[str, float] = {}
        """The gain in accuracy over the second half of that epoch."""

    def steps(self, done: int) -> Iterator[tuple[int, StepResult]]:
        """Take the steps after the first `done`. A step with a non-finite loss counts, and is not repeated."""
        records = self.records
        config = self.config
        batches = iterate_step_indices(len(records), config.prompts_per_step, config.epochs, config.seed, self.cursor)
        for index, (chosen, cursor) in zip(range(done, self.total), batches, strict=False):
            if index in self.halves and index != self.evaluated:
                self.evaluate(index)
            step = self.learner.step([records[i] for i in chosen], index, lambda: self.job.should_stop("step"))
            self.cursor = cursor
            yield index + 1, step

    def evaluate(self, done: int) -> dict[str, float | None]:
        """Compute the method's loss and metrics on the held-out records."""
        if not self.held_out:
            return {}
        with meter(self.job.console, t("evaluation at step {step}", done), len(self.held_out)) as progress_bar:
            self.learner.right = {} if done in self.halves else None
            metrics = self.learner.evaluate(self.held_out, progress_bar.at, lambda: self.job.should_stop("evaluation"))
        self.evaluated = done
        accuracies = self.learner.right
        if accuracies and done == self.halves[0]:
            self.at_half = accuracies
            self.gain = {}
        elif accuracies:
            self.gain = compute_second_half_gain(self.at_half, accuracies, self.prompts)
        shares = self.learner.loss_shares
        if self.job.world.first and shares:
            by_prompt: dict[str, float] = {}
            for record, share in shares.items():
                by_prompt[self.prompts[record]] = by_prompt.get(self.prompts[record], 0.0) + share
            write_atomically(
                self.job.output / HELD_OUT_FILE, json.dumps({"step": done, "loss_shares": by_prompt}).encode()
            )
        if isinstance(self.learner.model, RewardModel) and math.isfinite(metrics.get("accuracy", math.nan)):
            metrics = {**metrics, **compute_length_accuracy(self.held_out)}
        return {**metrics, **self._accuracy_interval(metrics), **self.gain, "records": len(self.held_out)}

    def _accuracy_interval(self, metrics: Mapping[str, float]) -> dict[str, float]:
        """Return the 95% Wilson interval of the accuracy, treating each distinct prompt as one observation.

        It is conservative if a prompt has several pairs, since their mean varies less than a single pair.
        """
        if not math.isfinite(metrics.get("accuracy", math.nan)):
            return {}
        from preftune.statistics import proportion_ci  # slow to import, and many runs need it only at their end

        prompts = min(round(metrics["compared"]), len(set(self.prompts.values())))
        accuracy = min(metrics["accuracy"], 1.0)  # a sum of shares can exceed 1 by rounding
        interval = proportion_ci(accuracy * prompts, prompts)
        return {"accuracy_low": interval.low, "accuracy_high": interval.high}

    def state(self) -> dict[str, Any]:
        """Return the position in the data, and the measurements of the first epoch."""
        return {**asdict(self.cursor), "at_half": self.at_half, "gain": self.gain}

    def restore(self, state: dict[str, Any]) -> None:
        """Load a state that `state` returned."""
        # Checkpoints of earlier releases have neither of these keys.
        self.at_half = state.get("at_half", {})
        self.gain = state.get("gain", {})
        self.cursor = DataCursor(**{name: state[name] for name in asdict(self.cursor)})


def save_final_model(setup: OfflineSetup, console: Console, output: Path) -> None:
    """Write the final model. A reward model's scores are first normalized and debiased, if the settings say so."""
    model = setup.learner.model
    config = setup.config
    scale = getattr(config.method, "normalise", "none")
    if isinstance(model, RewardModel) and scale != "none":
        tokenized = (setup.held_out or setup.train).tokenized
        name = "held-out records" if setup.held_out else "training records"
        fit_normaliser(model, tokenized, scale, budget=config.tokens_per_microbatch, name=name)
        scoring = model.scoring
        line = "Scores of {data} had mean {mean:.4f} and deviation {std:.4f}: they now have 0 and 1."
        console.print(t(line, scoring.fitted_on, scoring.mean, scoring.std), soft_wrap=True)
    if isinstance(model, RewardModel) and getattr(config.method, "debias_length", False):
        add_length_correction(setup, model, console)
    whole = gather_full_model(model)
    if whole is None:
        return
    if isinstance(model, RewardModel) and isinstance(whole, RewardModel):
        whole.scoring = model.scoring
    with explain_io_errors("writing the final model", output / FINAL):
        save_model(whole, setup.tokenizer, output / FINAL)


def describe_length_losses(data: formats.Dataset, max_length: int, positions: float = math.inf) -> Iterator[str]:
    """Yield warnings if `max_length` drops or truncates more than `MAX_LOST_SHARE` of the records or responses.

    `positions` is the longest text that an encoder can read.
    """
    dropped = data.dropped_by_reason().get("prompt_too_long", 0)
    if dropped > MAX_LOST_SHARE * data.rows:
        text = "{n} of {all} records are not trained on: their prompts alone fill max_length={most}. Raise it."
        yield t(text, dropped, data.rows, max_length)
    responses = int(measure_records(data.tokenized).responses.sum())
    if data.truncated <= MAX_LOST_SHARE * responses:
        return
    if positions <= max_length:
        text = (
            "{n} of {all} responses are learned without their end: the encoder reads at most {most} tokens. "
            "Use one with a longer context, such as ModernBERT."
        )
        yield t(text, data.truncated, responses, int(positions))
    else:
        text = (
            "{n} of {all} responses are learned without their end: they are longer than max_length={most} allows. "
            "Raise it."
        )
        yield t(text, data.truncated, responses, max_length)


def _summarize_run(setup: OfflineSetup, total: int) -> str:
    """Return the summary that is printed before training."""
    config = setup.config
    tokenized = setup.train.tokenized
    sizes = measure_records(tokenized)
    processes = ""
    if setup.world.size > 1:
        processes = t(" over {n} processes", setup.world.size)
    if is_sharded(setup.learner.model):
        processes += t(", each with a part of the model")
    weights = sum(p.numel() for p in setup.learner.parameters.values())
    return t(
        "{title} of {model}: {steps} steps of {prompts} prompts{processes}, "
        "at most {most} tokens through the model at once, on {records} records ({tokens:,} tokens, "
        "{learned:,} of them in responses); {weights:.1f}M weights train, {type} on {device}.",
        t(setup.method.title),
        setup.source.name,
        total,
        config.prompts_per_step,
        processes,
        config.tokens_per_microbatch,
        len(tokenized),
        int(sizes.tokens.sum()),
        int(sizes.loss_tokens.sum()),
        weights / 1e6,
        str(setup.compute).removeprefix("torch."),
        setup.world.device.type,
    )
