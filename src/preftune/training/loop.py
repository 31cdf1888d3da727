"""The one training loop: it takes steps from a source, logs and evaluates them, saves checkpoints, and writes the final model.

A run that is killed at any moment and started again ends with the same bytes as one that was not.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Protocol

from preftune.errors import NonFiniteError, UserError, out_of_memory
from preftune.language import listed, t
from preftune.runs import checkpoint
from preftune.runs.callbacks import Moment
from preftune.runs.card import write_card
from preftune.runs.directory import CHECKPOINTS
from preftune.runs.durable import failpoint
from preftune.runs.job import Job
from preftune.runs.progress import Meter, meter, peak_memory
from preftune.training.check import require_metric
from preftune.training.figures import evaluation_line, progress_note
from preftune.training.learner import Interrupted, Schedule, Step, Stepper
from preftune.training.optimizer import optimizer_for
from preftune.training.plan import after_out_of_memory


class StepSource(Protocol):
    """Where steps come from: records that exist before the run, or responses that the policy samples during it."""

    @property
    def total(self) -> int:
        """Optimizer steps of the whole run."""

    @property
    def early_stop(self) -> str | None:
        """Why the run must end now, or None."""

    @property
    def rollback_before(self) -> int | None:
        """The final model must be older than this step; None if any will do."""

    def steps(self, done: int) -> Iterator[tuple[int, Step]]:
        """Take the steps after the first `done`, one each time the loop asks; yields how many are done then, and what the step did.

        Raises Interrupted when a signal or a failing judge ends a step before it changed anything.
        """

    def evaluate(self, done: int) -> Mapping[str, float | None]:
        """Metrics on held-out data after `done` steps, None where one could not be measured; empty if there is no such data."""

    def state(self) -> dict[str, Any]:
        """What a checkpoint must remember of the source, as JSON."""

    def restore(self, state: dict[str, Any]) -> None:
        """Go back to what `state` returned."""

    def save_model(self, output: Path) -> None:
        """Write the model as it is now to `output/final`. Every process calls it."""


@dataclass
class Progress:
    """What a checkpoint remembers beside weights, optimizer, random states and the source's state."""

    tokens: int = 0
    bad_steps: int = 0
    evaluation_due: bool = False
    best_value: float | None = None
    best_step: int | None = None
    evaluations_without_gain: int = 0
    stopped: str = ""
    """Why a callback ended the run."""
    total: int = 0
    """Steps that the whole run was to have; 0 in checkpoints of earlier releases."""


@dataclass
class Loop:
    """A run under way: `done` steps are taken, and the newest checkpoint is of step `saved` (-1: there is none that knows everything)."""

    job: Job
    learner: Stepper
    source: StepSource
    on_evaluation: Callable[[int], None] = lambda done: None
    """Called after each evaluation between the first step and the last."""
    done: int = 0
    saved: int = -1
    progress: Progress = field(default_factory=Progress)
    rng: dict[str, Any] = field(default_factory=checkpoint.rng_state)
    newest: dict[str, float] = field(default_factory=dict)
    """Metrics of the newest step, and of the rollout that it belongs to."""
    held_out: Mapping[str, float | None] = field(default_factory=dict)
    """Metrics of the newest evaluation."""

    def __post_init__(self) -> None:
        config, learner = self.job.config, self.learner
        self.config, self.total = config, self.source.total
        self.progress.total = self.total
        if config.reference_sync is not None and config.reference_sync.every >= self.total:
            what = t("the reference would never move: the run has {steps} steps", self.total)
            fix = (
                t("Set it below {steps}, or set reference_sync to null.", self.total)
                if self.total > 1
                else "Set reference_sync to null."
            )
            raise UserError(what, where="reference_sync.every", fix=fix)
        learner.optimizer = optimizer_for(config, learner.parameters, learner.lr_scale)
        learner.schedule = Schedule(config.lr, self.total, config.warmup, config.schedule, config.min_lr_ratio)

    def restore(self) -> bool:
        """Go back to the newest valid checkpoint; False if there is none."""
        job, folder = self.job, self.job.output / CHECKPOINTS
        newest = checkpoint.recover(folder) if job.world.first else None
        step = job.world.share(newest.step if newest else None)
        if step is not None:
            newest = newest or checkpoint.load(checkpoint.step_path(folder, step), verify=False)
            for problem in newest.problems:
                job.console.print(
                    t("[yellow]{problem}; the checkpoint before it is used[/yellow]", problem), soft_wrap=True
                )
            self.learner.restore(newest.everything(self.learner.owner))
            self.source.restore(newest.state["source"])
            self.progress = Progress(**newest.state["progress"])
            if (
                0 < self.progress.total < self.total
            ):  # it is trained for longer, so what ended it before does not end it now
                self.progress.stopped, self.progress.evaluations_without_gain = "", 0
            self.progress.total = self.total
            self.done = self.saved = step
            self.rng = newest.state["rng"]
            job.callbacks.restore(newest.state.get("callbacks", {}))
            job.console.print(t("Resuming after step {step}.", step))
        if job.directory is not None:
            job.directory.metrics.truncate(-1 if step is None else step, evaluated=not self.progress.evaluation_due)
        return step is not None

    def run(self) -> None:
        """Take all steps that are left and write the final model. Raises Stopped after a signal, when everything is saved."""
        self.job.stop.patient = True
        checkpoint.restore_rng(self.rng)  # checks before the run may have used random numbers
        ending: BaseException | None = None
        try:
            with meter(self.job.console, "steps", self.total, self.done) as shown:
                self._train(shown)
        except Interrupted as interruption:
            ending = interruption.error or self.job.stop.stopped(t("Step {step} is saved", self.done))
        except (MemoryError, RuntimeError) as error:
            if not out_of_memory(error):
                raise
            if self.job.world.size > 1:  # the others are in the middle of the step, so nothing can be saved
                what = t(
                    "process {rank} ran out of memory in step {step}; the last checkpoint is kept",
                    self.job.world.rank,
                    self.done + 1,
                )
                raise UserError(what, fix=after_out_of_memory(self.config)) from None
            ending = UserError(
                t("out of memory after step {step}, which is saved", self.done), fix=after_out_of_memory(self.config)
            )
        if (
            ending is not None
        ):  # saved only here: inside `except` the error would still hold the memory of the unfinished step
            checkpoint.restore_rng(self.rng)
            self._save()
            raise ending
        if self.early_stop is not None:
            self.job.console.print(
                t("Stopped early at step {step}: {reason}.", self.done, self.early_stop), soft_wrap=True
            )
        self._finish()
        self._tell("at_end", {})
        if self.job.callbacks.error:
            raise self.job.callbacks.error

    @property
    def early_stop(self) -> str | None:
        """Why the run ends before its last step, or None."""
        if self.progress.stopped:
            return self.progress.stopped
        stopping = self.config.early_stopping
        if stopping is not None and self.progress.evaluations_without_gain >= stopping.patience:
            return t("no gain in {metric} for {patience} evaluations", stopping.metric, stopping.patience)
        return self.source.early_stop

    def _train(self, shown: Meter) -> None:
        if self.done == 0 and self.saved < 0:
            self.progress.evaluation_due = bool(self.config.eval_every)
        self._evaluate_and_save(self.done - 1)
        start = time.monotonic()
        for done, step in () if self.early_stop else self._announced(self.source.steps(self.done)):
            before, self.done, self.rng = self.done, done, checkpoint.rng_state()
            failpoint("step")
            step.metrics.update(
                self._tell(
                    "after_step", {**step.metrics, "loss": step.loss, "lr": step.lr, "grad_norm": step.grad_norm}
                )
            )
            self._log(step, time.monotonic() - start)
            stopped = bool(self.progress.stopped)
            self.progress.evaluation_due = (
                done == self.total or stopped or _passed(self.config.eval_every, before, done)
            )
            if not step.taken:
                self._skipped(step)
            self.newest |= {**step.metrics, "loss": step.loss}
            speed = f"{step.tokens / max(1e-9, time.monotonic() - start):.0f} {self.learner.counts}/s"
            shown.at(done, listed([progress_note(self.newest, self.held_out), speed]))
            self._evaluate_and_save(before)
            failed = self.job.callbacks.error
            if self.job.world.any(self.job.stop.requested is not None or failed is not None):
                raise Interrupted(failed)
            if self.early_stop:
                return
            start = time.monotonic()

    def _announced(self, steps: Iterator[tuple[int, Step]]) -> Iterator[tuple[int, Step]]:
        """The steps; callbacks are told before each is taken."""
        while True:
            if self.done < self.total:
                self._tell("before_step", {})
            if (step := next(steps, None)) is None:
                return
            yield step

    def _tell(self, name: str, metrics: Mapping[str, float | None]) -> dict[str, float]:
        """Tell the callbacks what happened; returns the metrics that they add."""
        job = self.job
        added = job.tell(
            name, Moment(self.done, self.total, self.learner.model, job.output, job.world.first, dict(metrics))
        )
        self.progress.stopped = self.progress.stopped or job.callbacks.stopped
        return added

    def _log(self, step: Step, seconds: float) -> None:
        self.progress.tokens += step.tokens
        row = {
            "loss": step.loss,
            **step.metrics,
            "lr": step.lr,
            "grad_norm": step.grad_norm,
            "tokens": step.tokens,
            "tokens_seen": self.progress.tokens,
            "taken": step.taken,
            **({} if step.taken else {"records": list(step.ids), "where": list(step.where)}),
            "seconds": round(seconds, 4),
            "peak_memory": peak_memory(),
        }
        self.job.log(self.done, "train", row)

    def _skipped(self, step: Step) -> None:
        """Report a step with a non-finite loss or gradient; raise NonFiniteError after too many."""
        self.progress.bad_steps += 1
        line = "[yellow]step {step}: loss {loss}, gradient norm {norm}: weights not changed; records {places}[/yellow]"
        places = ", ".join(step.where[:8]) + (" ..." if len(step.where) > 8 else "")
        self.job.console.print(t(line, self.done, step.loss, step.grad_norm, places), soft_wrap=True)
        if self.progress.bad_steps > self.config.max_bad_steps:
            self._save()
            what = (
                "{n} steps gave a non-finite loss or gradient (max_bad_steps={most}); weights are those of the last good step; "
                "the records are in {output}/metrics.jsonl. Try a lower lr."
            )
            raise NonFiniteError(t(what, self.progress.bad_steps, self.config.max_bad_steps, self.config.output))

    def _evaluate_and_save(self, before: int) -> None:
        """Do what is due now that `done` steps are taken, and `before` were the last time."""
        if self.progress.evaluation_due:
            self._evaluate()
        due = self.done == self.total or _passed(self.config.save_every, before, self.done)
        if due or self.progress.best_step == self.done or self.early_stop:
            self._save()

    def _evaluate(self) -> None:
        start = time.monotonic()
        metrics = self.source.evaluate(self.done)
        if metrics:
            metrics = {**metrics, **self._tell("after_evaluation", metrics)}
            known = {name: value for name, value in metrics.items() if value is not None}
            self.job.log(
                self.done,
                "eval",
                {**known, "seconds": round(time.monotonic() - start, 4), "peak_memory": peak_memory()},
            )
            self.held_out = metrics
            self.job.console.print(evaluation_line(self.done, metrics), soft_wrap=True)
            self._compare(metrics)
            if 0 < self.done < self.total:
                self.on_evaluation(self.done)
        self.progress.evaluation_due = False
        self.saved = -1  # a checkpoint from before this evaluation does not know its outcome

    def _compare(self, metrics: Mapping[str, float | None]) -> None:
        """Remember the best evaluation, and count those since that were no better."""
        stopping, progress = self.config.early_stopping, self.progress
        name = stopping.metric if stopping else self.config.best_metric
        if name is None:
            return
        require_metric(self.config, metrics)
        mode, least = (stopping.mode, stopping.min_delta) if stopping else (self.config.best_mode, 0.0)
        value = metrics[name]
        if value is not None and math.isfinite(value):
            gain = (
                math.inf
                if progress.best_value is None
                else (value - progress.best_value) * (1 if mode == "max" else -1)
            )
            if gain > least:
                progress.best_value, progress.best_step, progress.evaluations_without_gain = value, self.done, 0
                return
        progress.evaluations_without_gain += 1

    def _save(self) -> None:
        """Write a checkpoint of the last step and its evaluation, if there is none yet."""
        if self.saved == self.done:
            return
        directory, source = self.job.directory, self.source.state()
        if directory is not None:
            directory.metrics.sync()
        if directory is not None or self.learner.sharded:
            checkpoint.save(
                self.job.output / CHECKPOINTS,
                self.done,
                self.learner.tensors(),
                {
                    "source": source,
                    "progress": asdict(self.progress),
                    "rng": self.rng,
                    "callbacks": self.job.callbacks.state(),
                },
                keep=self.config.keep_checkpoints,
                protect=() if self.progress.best_step is None else (self.progress.best_step,),
                world=self.job.world if self.learner.sharded else None,
            )
        self.saved = self.done

    def _finish(self) -> None:
        """Write the final model."""
        world, folder = self.job.world, self.job.output / CHECKPOINTS
        chosen = world.share(self._final_step(folder) if world.first else None)
        if chosen != self.done and (world.first or self.learner.sharded):
            best = checkpoint.load(checkpoint.step_path(folder, chosen), verify=world.first)
            self.learner.restore(best.everything(self.learner.owner))
            self.job.console.print(t("The final model is that of step {step}.", chosen))
        self.learner.model.eval()
        if self.learner.average is not None:
            self.learner.average.install()
        failpoint("final.before")
        self.source.save_model(self.job.output)
        if (directory := self.job.directory) is not None:
            if chosen != self.done and (manifest := directory.manifest()):
                directory.write_manifest(manifest.model_copy(update={"final_step": chosen}))
            write_card(directory, chosen)
        failpoint("final.after")
        world.share(None)

    def _final_step(self, folder: Path) -> int:
        """The step of the final model: the best by early stopping, one before the source's alarm, or the last."""
        alarm = self.source.rollback_before
        if alarm is None:
            best = self.progress.best_step
            return self.done if best is None or self.config.early_stopping is None else best
        older = [step for step in checkpoint.saved_steps(folder) if step < alarm]
        if not older:
            self.job.console.print(
                "[yellow]No checkpoint is older than the alarm: the final model is the last one.[/yellow]"
            )
        return older[-1] if older else self.done


def _passed(interval: int | None, before: int, done: int) -> bool:
    """Whether a multiple of `interval` lies after `before`, up to `done`: an online method may leave steps out."""
    return interval is not None and done // interval > max(before, 0) // interval
