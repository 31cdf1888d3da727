"""The training loop of all methods: logging, evaluation, early stopping, checkpointing and the final model.

A run that is killed at any moment and resumed produces the same bytes as an uninterrupted one.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Protocol

from transformers import PreTrainedModel

from preftune.errors import NonFiniteError, UserError, is_out_of_memory
from preftune.language import listed, t
from preftune.runs import checkpoint
from preftune.runs.callbacks import Moment
from preftune.runs.directory import CHECKPOINTS
from preftune.runs.job import Job
from preftune.runs.model_card import write_model_card
from preftune.training.auto_lr import REFERENCE_WIDTH, compute_auto_lr, describe_auto_lr, format_lr
from preftune.training.check import require_metric
from preftune.training.learner import BaseLearner, Interrupted, LearningRateSchedule, StepResult
from preftune.training.metrics import format_evaluation, format_progress
from preftune.training.optimizer import make_optimizer_from_config
from preftune.training.plan import advise_after_oom
from preftune.training.setup import abbreviate_list
from preftune.utils.durable import failpoint
from preftune.utils.progress import ProgressMeter, meter, peak_memory


class StepSource(Protocol):
    """Produces training steps, from fixed records (offline) or from responses that the policy samples (online)."""

    @property
    def total(self) -> int:
        """Optimizer steps of the whole run."""

    @property
    def early_stop(self) -> str | None:
        """The reason why the run must stop now, or None."""

    @property
    def rollback_before(self) -> int | None:
        """The final model must come from before this step; None if there is no such limit."""

    def steps(self, done: int) -> Iterator[tuple[int, StepResult]]:
        """Lazily take the steps after the first `done`, yielding the new step count and the result of each.

        Raises Interrupted if a signal or a failing judge aborts a step before it changed anything.
        """

    def evaluate(self, done: int) -> Mapping[str, float | None]:
        """Return held-out metrics after `done` steps (None if unmeasurable); empty without held-out data."""

    def state(self) -> dict[str, Any]:
        """Return the JSON-serializable state to store in a checkpoint."""

    def restore(self, state: dict[str, Any]) -> None:
        """Load a state that `state` returned."""

    def save_model(self, output: Path) -> None:
        """Write the current model to `output/final`. Every process must call it."""


@dataclass
class LoopProgress:
    """The loop's state in a checkpoint, alongside weights, optimizer, RNG states and the source's state."""

    tokens: int = 0
    bad_steps: int = 0
    evaluation_due: bool = False
    best_value: float | None = None
    best_step: int | None = None
    evaluations_without_gain: int = 0
    stopped: str = ""
    """The reason why a callback stopped the run."""
    total: int = 0
    """Planned number of steps; 0 in checkpoints of earlier releases."""
    auto_lr: float | None = None
    """What `lr=auto` chose at the start. It stays when the run is extended, or the rule changes."""


@dataclass
class TrainingLoop:
    """The training loop. `done` steps are complete; `saved` is the step of the latest up-to-date checkpoint, or -1."""

    job: Job
    learner: BaseLearner
    source: StepSource
    on_evaluation: Callable[[int], None] = lambda done: None
    """Called after each evaluation between the first step and the last."""
    done: int = 0
    saved: int = -1
    progress: LoopProgress = field(default_factory=LoopProgress)
    rng: dict[str, Any] = field(default_factory=checkpoint.get_rng_state)
    newest: dict[str, float] = field(default_factory=dict)
    """Metrics of the latest step and of its rollout."""
    held_out: Mapping[str, float | None] = field(default_factory=dict)
    """Metrics of the latest evaluation."""

    def __post_init__(self) -> None:
        learner = self.learner
        self.config = config = self.job.config
        self.total = self.source.total
        self.progress.total = self.total
        if config.reference_sync is not None and config.reference_sync.every >= self.total:
            what = t("the reference would never move: the run has {steps} steps", self.total)
            fix = "Set reference_sync to null."
            if self.total > 1:
                fix = t("Set it below {steps}, or set reference_sync to null.", self.total)
            raise UserError(what, where="reference_sync.every", fix=fix)
        learner.optimizer = make_optimizer_from_config(config, learner.parameters, learner.lr_scale)
        if config.lr == "auto":
            self.progress.auto_lr = compute_auto_lr(config, self._find_width(), self.total)
        self._set_schedule()

    def _find_width(self) -> int:
        """Return the hidden size of the language model."""
        configs = (module.config for module in self.learner.model.modules() if isinstance(module, PreTrainedModel))
        return next((int(config.get_text_config().hidden_size) for config in configs), REFERENCE_WIDTH)

    def _set_schedule(self) -> None:
        config = self.config
        lr = self.progress.auto_lr if config.lr == "auto" else config.lr
        assert lr is not None
        self.learner.schedule = LearningRateSchedule(
            lr, self.total, config.warmup, config.schedule, config.min_lr_ratio
        )

    def restore(self) -> bool:
        """Resume from the latest valid checkpoint. Return False if there is none."""
        job = self.job
        folder = job.output / CHECKPOINTS
        newest = checkpoint.recover_checkpoint(folder) if job.world.first else None
        step = job.world.share(newest.step if newest else None)
        if step is not None:
            newest = newest or checkpoint.load_checkpoint(checkpoint.step_path(folder, step), verify=False)
            for problem in newest.problems:
                job.console.print(
                    t("[yellow]{problem}; the checkpoint before it is used[/yellow]", problem), soft_wrap=True
                )
            self.learner.restore(newest.load_all_tensors(self.learner.owner))
            self.source.restore(newest.state["source"])
            self.progress = LoopProgress(**newest.state["progress"])
            if 0 < self.progress.total < self.total:  # the run was extended, so earlier reasons to stop are void
                self.progress.stopped = ""
                self.progress.evaluations_without_gain = 0
            self.progress.total = self.total
            self.done = self.saved = step
            self.rng = newest.state["rng"]
            job.callbacks.restore(newest.state.get("callbacks", {}))
            job.console.print(t("Resuming after step {step}.", step))
        if self.progress.auto_lr is not None:
            self._set_schedule()
            line = t("lr=auto: {lr}, as chosen when this run began.", format_lr(self.progress.auto_lr))
            if step is None:
                line = describe_auto_lr(self.config, self._find_width(), self.total)
            job.console.print(line, soft_wrap=True, highlight=False)
        if job.directory is not None:
            job.directory.metrics.truncate(-1 if step is None else step, evaluated=not self.progress.evaluation_due)
        return step is not None

    def run(self) -> None:
        """Take the remaining steps and write the final model. After a signal, save a checkpoint and raise Stopped."""
        self.job.stop.patient = True
        checkpoint.set_rng_state(self.rng)  # checks before the run may have used random numbers
        ending: BaseException | None = None
        try:
            with meter(self.job.console, "steps", self.total, self.done) as progress_bar:
                self._train(progress_bar)
        except Interrupted as interruption:
            ending = interruption.error or self.job.stop.stopped(t("Step {step} is saved", self.done))
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            if self.job.world.size > 1:  # the other ranks are mid-step, so nothing can be saved
                what = t(
                    "process {rank} ran out of memory in step {step}; the last checkpoint is kept",
                    self.job.world.rank,
                    self.done + 1,
                )
                raise UserError(what, fix=advise_after_oom(self.config)) from None
            ending = UserError(
                t("out of memory after step {step}, which is saved", self.done), fix=advise_after_oom(self.config)
            )
        # Save outside `except`, where the traceback would still hold the memory of the unfinished step.
        if ending is not None:
            checkpoint.set_rng_state(self.rng)
            self._save()
            raise ending
        if self.early_stop is not None:
            self.job.console.print(
                t("Stopped early at step {step}: {reason}.", self.done, self.early_stop), soft_wrap=True
            )
        self._finish()
        self._run_callbacks("at_end", {})
        if self.job.callbacks.error:
            raise self.job.callbacks.error

    @property
    def early_stop(self) -> str | None:
        """The reason why the run stops before its last step, or None."""
        if self.progress.stopped:
            return self.progress.stopped
        stopping = self.config.early_stopping
        if stopping is not None and self.progress.evaluations_without_gain >= stopping.patience:
            return t("no gain in {metric} for {patience} evaluations", stopping.metric, stopping.patience)
        return self.source.early_stop

    def _train(self, progress_bar: ProgressMeter) -> None:
        if self.done == 0 and self.saved < 0:
            self.progress.evaluation_due = bool(self.config.eval_every)
        self._evaluate_and_save(self.done - 1)
        if self.early_stop:
            return
        start = time.monotonic()
        for done, step in self._with_before_step_hook(self.source.steps(self.done)):
            before = self.done
            self.done = done
            self.rng = checkpoint.get_rng_state()
            failpoint("step")
            step_metrics = {**step.metrics, "loss": step.loss, "lr": step.lr, "grad_norm": step.grad_norm}
            step.metrics.update(self._run_callbacks("after_step", step_metrics))
            self._log(step, time.monotonic() - start)
            stopped = bool(self.progress.stopped)
            self.progress.evaluation_due = (
                done == self.total or stopped or _crossed_interval(self.config.eval_every, before, done)
            )
            if not step.taken:
                self._report_skipped_step(step)
            self.newest |= {**step.metrics, "loss": step.loss}
            speed = f"{step.tokens / max(1e-9, time.monotonic() - start):.0f} {self.learner.counts}/s"
            progress_bar.at(done, listed([format_progress(self.newest, self.held_out), speed]))
            self._evaluate_and_save(before)
            failed = self.job.callbacks.error
            if self.job.world.any(self.job.stop.requested is not None or failed is not None):
                raise Interrupted(failed)
            if self.early_stop:
                return
            start = time.monotonic()

    def _with_before_step_hook(self, steps: Iterator[tuple[int, StepResult]]) -> Iterator[tuple[int, StepResult]]:
        """Yield the steps, calling the `before_step` callbacks before each is taken."""
        while True:
            if self.done < self.total:
                self._run_callbacks("before_step", {})
            step = next(steps, None)
            if step is None:
                return
            yield step

    def _run_callbacks(self, name: str, metrics: Mapping[str, float | None]) -> dict[str, float]:
        """Call the callback hook `name` and return the metrics that it adds."""
        job = self.job
        added = job.tell(
            name, Moment(self.done, self.total, self.learner.model, job.output, job.world.first, dict(metrics))
        )
        self.progress.stopped = self.progress.stopped or job.callbacks.stopped
        return added

    def _log(self, step: StepResult, seconds: float) -> None:
        self.progress.tokens += step.tokens
        skipped_records = {} if step.taken else {"records": list(step.ids), "where": list(step.where)}
        row = {
            "loss": step.loss,
            **step.metrics,
            "lr": step.lr,
            "grad_norm": step.grad_norm,
            "tokens": step.tokens,
            "tokens_seen": self.progress.tokens,
            "taken": step.taken,
            **skipped_records,
            "seconds": round(seconds, 4),
            "peak_memory": peak_memory(),
        }
        self.job.log(self.done, "train", row)

    def _report_skipped_step(self, step: StepResult) -> None:
        """Report a step with a non-finite loss or gradient; raise NonFiniteError after too many."""
        self.progress.bad_steps += 1
        line = "[yellow]step {step}: loss {loss}, gradient norm {norm}: weights not changed; records {places}[/yellow]"
        places = abbreviate_list(step.where, 8)
        self.job.console.print(t(line, self.done, step.loss, step.grad_norm, places), soft_wrap=True)
        if self.progress.bad_steps > self.config.max_bad_steps:
            self._save()
            what = (
                "{n} steps gave a non-finite loss or gradient (max_bad_steps={most}); "
                "weights are those of the last good step; the records are in {output}/metrics.jsonl. "
                "Try a lower lr."
            )
            raise NonFiniteError(t(what, self.progress.bad_steps, self.config.max_bad_steps, self.config.output))

    def _evaluate_and_save(self, before: int) -> None:
        """Evaluate and save a checkpoint if due. `before` is the step count at the previous call."""
        if self.progress.evaluation_due:
            self._evaluate()
        due = self.done == self.total or _crossed_interval(self.config.save_every, before, self.done)
        if due or self.progress.best_step == self.done or self.early_stop:
            self._save()

    def _evaluate(self) -> None:
        start = time.monotonic()
        metrics = self.source.evaluate(self.done)
        if metrics:
            metrics = {**metrics, **self._run_callbacks("after_evaluation", metrics)}
            measured = {name: value for name, value in metrics.items() if value is not None}
            seconds = round(time.monotonic() - start, 4)
            self.job.log(self.done, "eval", {**measured, "seconds": seconds, "peak_memory": peak_memory()})
            self.held_out = metrics
            self.job.console.print(format_evaluation(self.done, metrics), soft_wrap=True)
            self._track_best_metric(metrics)
            if 0 < self.done < self.total:
                self.on_evaluation(self.done)
        self.progress.evaluation_due = False
        self.saved = -1  # an existing checkpoint of this step lacks the outcome of this evaluation

    def _track_best_metric(self, metrics: Mapping[str, float | None]) -> None:
        """Record the best evaluation, and count the evaluations without improvement for early stopping."""
        stopping = self.config.early_stopping
        progress = self.progress
        name = self.config.best_metric
        mode = self.config.best_mode
        min_delta = 0.0
        if stopping:
            name = stopping.metric
            mode = stopping.mode
            min_delta = stopping.min_delta
        if name is None:
            return
        require_metric(self.config, metrics)
        value = metrics[name]
        if value is not None and math.isfinite(value):
            if progress.best_value is None:
                gain = math.inf
            elif mode == "max":
                gain = value - progress.best_value
            else:
                gain = progress.best_value - value
            if gain > min_delta:
                progress.best_value = value
                progress.best_step = self.done
                progress.evaluations_without_gain = 0
                return
        progress.evaluations_without_gain += 1

    def _save(self) -> None:
        """Write a checkpoint of the last step and its evaluation, if there is none yet."""
        if self.saved == self.done:
            return
        directory = self.job.directory
        source = self.source.state()
        if directory is not None:
            directory.metrics.sync()
        if directory is not None or self.learner.sharded:
            checkpoint.save_checkpoint(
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
        world = self.job.world
        folder = self.job.output / CHECKPOINTS
        chosen = world.share(self._final_step(folder) if world.first else None)
        if chosen != self.done and (world.first or self.learner.sharded):
            best = checkpoint.load_checkpoint(checkpoint.step_path(folder, chosen), verify=world.first)
            self.learner.restore(best.load_all_tensors(self.learner.owner))
            self.job.console.print(t("The final model is that of step {step}.", chosen))
        self.learner.model.eval()
        if self.learner.average is not None:
            self.learner.average.install()
        failpoint("final.before")
        self.source.save_model(self.job.output)
        directory = self.job.directory
        if directory is not None:
            manifest = directory.manifest() if chosen != self.done else None
            if manifest:
                directory.write_manifest(manifest.model_copy(update={"final_step": chosen}))
            write_model_card(directory, chosen)
        failpoint("final.after")
        world.share(None)

    def _final_step(self, folder: Path) -> int:
        """Choose the step of the final model: the best under early stopping, one before an alarm, or the last."""
        alarm = self.source.rollback_before
        if alarm is None:
            best = self.progress.best_step
            if best is None or self.config.early_stopping is None:
                return self.done
            return best
        older = [step for step in checkpoint.saved_steps(folder) if step < alarm]
        if older:
            return older[-1]
        self.job.console.print(
            "[yellow]No checkpoint is older than the alarm: the final model is the last one.[/yellow]"
        )
        return self.done


def _crossed_interval(interval: int | None, before: int, done: int) -> bool:
    """Return whether a multiple of `interval` is in (before, done]. Online methods may skip steps."""
    return interval is not None and done // interval > max(before, 0) // interval
