"""The online RL loop: sample, score, compute advantages, step. Start at `OnlineSteps.steps` and `make_rollout`.

GRPO, PPO and the others differ only in their `PolicyGradient`: its `advantages`, and the loss of `learner.step`.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor

from preftune.config.objectives import list_logged_objectives
from preftune.config.online import OnlineConfig
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.images import get_prompt_images
from preftune.data.packing.order import DataCursor
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.judges.functions import DIALOGUE, TrainerState
from preftune.language import listed, message_to_json, t
from preftune.methods import PolicyGradient
from preftune.methods.advantages import RolloutTensors
from preftune.models.save import save_model
from preftune.runs import checkpoint
from preftune.runs.callbacks import Moment
from preftune.runs.directory import ALARM_FILE, CHECKPOINTS, FINAL
from preftune.runs.job import Job
from preftune.sampling.samples import samples_to_record
from preftune.training.environments.environment import Environment
from preftune.training.extraction_monitor import ExtractionMonitor, describe_extraction_shares
from preftune.training.fsdp import gather_full_model
from preftune.training.learner import Interrupted, StepResult
from preftune.training.online import judge_audit, monitor
from preftune.training.online.continuous import ContinuousSampler
from preftune.training.online.evaluate import evaluate_policy
from preftune.training.online.judge import GreedyBaseline, JudgeSet, RolloutScorer, get_score_array
from preftune.training.online.learner import OnlineLearner
from preftune.training.online.logprobs import RolloutPasses
from preftune.training.online.objective_monitor import ObjectiveMonitor, describe_objective_scores
from preftune.training.online.objective_order import ObjectiveOrder, make_prompt_order
from preftune.training.online.phase import OnlineState, RolloutCollector
from preftune.training.online.rollout import Rollout, RolloutFiles, get_longest_turn_lengths, with_token_values
from preftune.training.online.sampler import RolloutRequest, RolloutSampler
from preftune.training.online.selection import awaits_old_logprobs
from preftune.training.reference import MovingReference
from preftune.utils.durable import explain_io_errors, failpoint, write_atomically

CRITIC_FOLDER = "critic"
"""The folder next to `final` that holds the critic (value model), saved as a classifier with one label."""
LEGACY_STATE_KEYS = ("moved", "scores_differed")
"""Keys in checkpoints of earlier releases that are no longer used."""


@dataclass
class OnlineSteps:
    """The step source of an online method."""

    job: Job
    config: OnlineConfig
    policy_gradient: PolicyGradient
    learner: OnlineLearner
    tokenizer: ChatTokenizer
    judges: JudgeSet
    prompts: Sequence[Example]
    held_out: Sequence[Example]
    environment: Environment | None = None
    sampler_type: type[RolloutSampler] = RolloutSampler

    def steps(self, done: int) -> Iterator[tuple[int, StepResult]]:
        """Alternate between collecting a rollout with the current policy and training on it, until prompts run out."""
        # This can lower `began` in an extended run that had skipped steps at its original end.
        self.phase.began = done - self.phase.made
        settings = self.config.rollout
        self.files.delete_after(
            self.phase.rollout, asynchronous=settings.asynchronous, ahead=settings.max_staleness or 1
        )
        with _judge_errors_interrupt():
            while done < self.total and self.phase.cursor.epoch < self.config.epochs:
                self._delete_unneeded_rollouts()
                rollout = self._with_images(self._load_or_make_rollout())
                if self.phase.made == 0:
                    self._run_rollout_callbacks(rollout)
                groups = self.order.step_groups(len(rollout.records), self.phase.rollout)
                self._sample_next(rollout, len(groups))
                for group in groups[self.phase.made :]:
                    step = self._take_step(rollout, group, is_only=len(groups) == 1)
                    done = self._after_step(step, rollout, len(groups))
                    yield done, step
                    if self.phase.made == 0 or done >= self.total:  # the next rollout begins, or there is none
                        break
            self._delete_unneeded_rollouts()

    def make_rollout(self) -> Rollout:
        """Sample responses to the next prompts, score them, and compute per-token advantages."""
        phase = self.phase
        settings = self.config.method
        collector = RolloutCollector(self.order, phase.cursor)
        clock = PhaseTimer()
        epoch = phase.cursor.epoch + phase.cursor.taken / self.order.count
        self.scorer.begin(TrainerState(phase.began, self.total, epoch))
        sampled: list[Example] = []  # includes the groups that dynamic sampling drops
        while prompts := collector.next_prompts():
            folder = self.files.folder(phase.rollout, collector.attempt)
            with clock("sampling"):
                request = self._request(folder / "samples.jsonl", prompts, collector.taken)
                samples = self.sampler.sample(replace(request, upcoming=self._upcoming_requests(request)))
            with clock("judging"):
                judged = self.scorer.judged(folder, [self.prompts[i] for i in prompts], samples)
            collector.add(prompts, judged)
            sampled += [group.example for group in judged]
        greedy = None
        if self.policy_gradient.greedy:
            greedy = self._greedy(collector.prompts, clock)
        examples = [group.example for group in collector.judged]
        with clock("judging"):
            gold = self.scorer.gold_metrics(self.files.folder(phase.rollout), phase.rollout, examples)
        with clock("looking"):
            records = self._with_logprobs([group.record for group in collector.judged])
            tensors, metrics = self.scorer.tensors(records, greedy, phase.coefficients, phase.seen)
            advantages, returns = self.policy_gradient.advantages(tensors, settings, phase.coefficients["kl"])
            compare_sampler = settings.old_logprobs != "rollout" and not self.sampler.sampling.changes_distribution
            metrics |= monitor.compute_rollout_metrics(records, tensors, returns, compare_sampler=compare_sampler)
            records = self._with_advantages(records, tensors, advantages, returns)
            records, selection_metrics = self._select_responses(records)
            metrics |= selection_metrics
        metas = [response.meta for example in examples for response in example.responses]
        metrics |= monitor.compute_conversation_metrics([meta[DIALOGUE] for meta in metas if DIALOGUE in meta])
        if isinstance(self.order, ObjectiveOrder):
            passes = self.order.count_passes(self.order.after(phase.cursor, collector.taken))
            metrics |= self.objective_monitor.observe(examples, sampled, passes)
        else:
            metrics |= self.extraction.observe(sampled)
        self.files.show(phase.rollout, collector.judged, self.config.keep_responses)
        records = [replace(record, images=None) for record in records]  # as in a rollout that is loaded from disk
        metrics = self.scorer.logged() | metrics | gold | collector.metrics(clock.seconds)
        if monitor.watches_behavior(self.config) and not self.config.objectives:
            metrics |= monitor.compute_behavior_metrics(examples, self.config)
        self._audit_judges(examples)  # last, so that what reward functions log is not in the metrics
        return Rollout(records, metrics, collector.taken)

    # --- parts of `make_rollout` ---

    def __post_init__(self) -> None:
        def should_stop() -> bool:
            return self.job.should_stop("rollout")

        world = self.learner.world
        self.order = make_prompt_order(self.prompts, self.config, self.judges.objectives)
        self.total = self.order.total
        self.files = RolloutFiles(self.job.output / "rollouts", world)
        encoded = [self.tokenizer.encode_record_prompt(example) for example in self.prompts]
        if self.config.rollout.max_staleness is not None and self.sampler_type is RolloutSampler:
            self.sampler_type = ContinuousSampler
        self.sampler = self.sampler_type(
            self.config,
            self.learner.actor,
            self.tokenizer,
            self.prompts,
            encoded,
            self.job.console,
            should_stop,
            world,
            self.environment,
        )
        self.scorer = RolloutScorer(self.config, self.tokenizer, self.judges, should_stop, world)
        self.extraction = ExtractionMonitor(self.config.judge, self.job.console)
        self.objective_monitor = ObjectiveMonitor(self.judges.objectives, self.job.console)
        self.phase = OnlineState(coefficients=dict(self.learner.coefficients))

    def _audit_judges(self, examples: Sequence[Example]) -> None:
        """Warn if a judge prefers a null reply to the first responses that it scored, or ranks them by length."""
        path = self.files.folder(self.phase.rollout) / "scores-null.jsonl"

        def score(records: Sequence[Example]) -> list[np.ndarray]:
            return [get_score_array(record) for record in self.scorer.score(path, records)]

        scored_before = list_logged_objectives(self.phase.history)
        for objective in self.judges.list_objectives(self.config, examples):
            is_first = self.phase.rollout == 1 or (self.config.objectives and objective.name not in scored_before)
            if is_first and judge_audit.should_audit(objective.config):
                for warning in judge_audit.audit_objective(self.config, objective, examples, self.tokenizer, score):
                    self.job.console.print(warning, style="yellow", soft_wrap=True, markup=False)

    def _with_images(self, rollout: Rollout) -> Rollout:
        """Return the rollout with its prompts' images attached."""
        images_by_id = {}
        for example, ids in zip(self.prompts, self.sampler.encoded, strict=True):
            if images := get_prompt_images(ids):
                images_by_id[example.id] = images
        if not images_by_id:
            return rollout
        records = [replace(record, images=images_by_id.get(record.id)) for record in rollout.records]
        return replace(rollout, records=records)

    def _request(self, path: Path, prompts: Sequence[int], first: int = 0) -> RolloutRequest:
        """Build the sampling request for `prompts`, which follow `first` other prompts of the rollout."""
        return RolloutRequest(
            path, self.phase.rollout, self.phase.drawn, prompts, self.config.rollout.n, self.sampler.sampling, first
        )

    def _upcoming_requests(self, current: RolloutRequest) -> list[RolloutRequest]:
        """Return the requests of the next `rollout.max_staleness` rollouts, as far as the run may still need them."""
        size = self.config.prompts_per_rollout
        requests = []
        for ahead in range(1, self.config.concurrent_policy_versions):
            prompts = self.order.next(self.order.after(self.phase.cursor, ahead * size), size)
            if not prompts or self.phase.began + ahead * self.order.count_steps(size) >= self.total:
                break
            number = current.rollout + ahead
            path = self.files.folder(number) / current.path.name
            requests.append(replace(current, path=path, rollout=number, prompts=prompts))
        return requests

    def _greedy(self, prompts: Sequence[int], clock: PhaseTimer) -> GreedyBaseline:
        """Sample and score the greedy response to each prompt, which is ReMax's baseline."""
        folder = self.files.folder(self.phase.rollout)
        sampling = replace(self.sampler.sampling, temperature=0.0)
        with clock("sampling"):
            samples = self.sampler.sample(
                replace(self._request(folder / "greedy.jsonl", prompts), n=1, sampling=sampling)
            )
        with clock("judging"):
            examples = [
                self.scorer.record(self.prompts[i], responses) for i, responses in zip(prompts, samples, strict=True)
            ]
            scored = self.scorer.score(folder / "scores-greedy.jsonl", examples)
        finished = torch.tensor([[responses[0].finish == "stop"] for responses in samples])
        lengths = torch.tensor([get_longest_turn_lengths(samples_to_record((), responses)) for responses in samples])
        return torch.from_numpy(np.stack([get_score_array(example) for example in scored])), finished, lengths

    def _plan_passes(self, prompts: int) -> RolloutPasses:
        """Return the forward passes of the current rollout, which has this many prompts."""
        return RolloutPasses(
            self.config,
            self.policy_gradient,
            self.learner,
            self.phase.rollout,
            self.order.step_groups(prompts, self.phase.rollout),
            self.sampler.sampling.changes_distribution,
            self.job.callbacks.has_hook("after_rollout"),
            self.sampler.should_stop,
        )

    def _with_logprobs(self, records: Sequence[TokenizedRecord]) -> list[TokenizedRecord]:
        """Add the log-probabilities and the critic's values that the advantages read."""
        known = self._plan_passes(len(records)).add_for_advantages(records)
        failpoint("rollout.known")
        return known

    def _select_responses(self, records: Sequence[TokenizedRecord]) -> tuple[list[TokenizedRecord], dict[str, float]]:
        """Choose the responses that the steps read, and add the log-probabilities that these still lack."""
        passes = self._plan_passes(len(records))
        selection = passes.select(records)
        had_reference = "reference_logprobs" in records[0].token_values
        records = selection.mark(passes.add_for_steps(records, selection))
        metrics = selection.summarize()
        if not had_reference:
            metrics |= monitor.compute_reference_metrics(records)
        drop = ["segment_rewards"]
        settings = self.config.method
        if settings.old_logprobs == "auto" and len(passes.groups) == 1:
            drop.append("old_logprobs")  # the step computes them itself
        if self.sampler.sampling.changes_distribution and settings.importance_cap is None:
            drop.append("sampler_logprobs")
        return with_token_values(records, drop), metrics

    def _with_advantages(
        self, records: Sequence[TokenizedRecord], tensors: RolloutTensors, advantages: Tensor, returns: Tensor | None
    ) -> list[TokenizedRecord]:
        """Add advantages, returns and weights to the records."""
        records = with_token_values(records, advantages=advantages, returns=returns)
        scores = tensors.scores.numpy()
        weights = tensors.weights.numpy()
        return [replace(record, weights=weights[g], scores=scores[g], ratings={}) for g, record in enumerate(records)]

    def _run_rollout_callbacks(self, rollout: Rollout) -> None:
        """Call the `after_rollout` callbacks. Their metrics are logged with the rollout's first step."""
        job = self.job
        if not job.callbacks.has_hook("after_rollout"):
            return
        prompts = {example.id: example for example in self.prompts}
        rows = [
            {
                "prompt": prompts[record.id].plain_prompt,
                "responses": [
                    self.tokenizer.decode_record_sample(prompts[record.id], ids.tolist()) for ids in record.responses
                ],
                "scores": record.scores.tolist(),
            }
            for record in rollout.records
        ]
        moment = Moment(
            self.phase.began, self.total, self.learner.model, job.output, job.world.first, dict(rollout.metrics), rows
        )
        rollout.metrics.update(job.tell("after_rollout", moment))

    # --- steps, and between them ---

    def _load_or_make_rollout(self) -> Rollout:
        number = self.phase.rollout
        completed = self.files.load_completed(number) if self.phase.made else None
        return completed or self.files.load_or_make(number, self.make_rollout)

    def _take_step(self, rollout: Rollout, group: Sequence[int], *, is_only: bool) -> StepResult:
        """Train on these records of the rollout. The first step adds its old log-probabilities to it, in place."""
        records = [rollout.records[i] for i in group]
        index = self.phase.began + self.phase.made
        should_stop = partial(self.job.should_stop, "step")
        lacks_kl = "reference_logprobs" in records[0].token_values and "kl_response" not in rollout.metrics
        if self.phase.made or not (lacks_kl or awaits_old_logprobs(records)):
            return self.learner.step(records, index, should_stop)
        step, completed = self.learner.step_and_collect_logprobs(records, index, should_stop)
        for i, record in zip(group, completed, strict=True):
            rollout.records[i] = record
        rollout.metrics.update(monitor.compute_reference_metrics(rollout.records))
        if self.sampler.sampling.changes_distribution or "metric_sample" not in rollout.metrics:
            rollout.metrics.update(monitor.compute_policy_perplexity(rollout.records))
        if not is_only:
            self.files.save_completed(self.phase.rollout, rollout)
        return step

    def _sample_next(self, rollout: Rollout, steps: int) -> None:
        """If `asynchronous`, start sampling the next rollout with the weights from before this one's `steps`."""
        phase = self.phase
        start = self.order.after(phase.cursor, rollout.prompts_taken)
        if not self.config.rollout.one_rollout_ahead or phase.began + steps >= self.total:
            return
        folder = self.files.folder(phase.rollout + 1)
        prompts = self.order.next(start, self.config.prompts_per_rollout)
        if prompts and not self.files.has(phase.rollout + 1):
            request = self._request(folder / "samples.jsonl", prompts)
            self.sampler.sample_next(replace(request, rollout=phase.rollout + 1, step=phase.began))

    def _after_step(self, step: StepResult, rollout: Rollout, steps: int) -> int:
        """Count the step, move to the next rollout after the last of its `steps`, and return the step count."""
        phase = self.phase
        target_kl = self.config.method.target_kl
        if phase.made == 0:
            step.metrics.update(rollout.metrics)
            self._print_rollout(step.metrics)
            if phase.rollout == 1 and (warning := monitor.warn_if_penalty_weak(self.config.method, step.metrics)):
                self.job.console.print(warning, style="yellow", soft_wrap=True, markup=False)
            if warning := monitor.warn_if_all_masked(self.config.method, step.metrics):
                self.job.console.print(warning, style="yellow", soft_wrap=True, markup=False)
        phase.made += 1
        moved_too_far = target_kl is not None and step.metrics.get("step_kl", 0.0) > target_kl
        if not moved_too_far and phase.made < steps:
            return phase.began + phase.made
        done = min(phase.began + steps, self.total)
        number = phase.rollout
        if isinstance(self.learner.reference, MovingReference):  # its update may be due in the skipped steps
            self.learner.reference.follow(phase.began + phase.made, done)
        responses = sum(len(record.responses) for record in rollout.records)
        if phase.next_rollout(self.config, rollout.metrics, step, responses, done):
            if self.job.world.first:
                content = {"rollout": number, "step": done, "said": message_to_json(phase.alarm or "")}
                write_atomically(self.job.output / ALARM_FILE, json.dumps(content).encode())
            line = t("[bold yellow]Alarm after rollout {rollout}: {reason}.[/bold yellow]", number, phase.alarm)
            self.job.console.print(line, soft_wrap=True)
        self.learner.coefficients = dict(phase.coefficients)
        failpoint("rollout.left")
        phase.cursor = self.order.after(phase.cursor, rollout.prompts_taken)
        if phase.cursor.epoch >= self.config.epochs:
            return self.total
        return done

    def _print_rollout(self, metrics: dict[str, float]) -> None:
        if self.job.console.is_terminal:  # the progress bar shows these metrics
            return
        parts = []
        if "score" in metrics:
            parts.append(t("score {score:.3f}", metrics["score"]))
        parts += describe_objective_scores(metrics)
        if metrics["unscorable"]:
            parts.append(t("{share:.0%} could not be scored", metrics["unscorable"]))
        parts += describe_extraction_shares(metrics)
        if metrics.get("equal_scores"):
            parts.append(t("{share:.0%} of the prompts with the same score for all responses", metrics["equal_scores"]))
        kl_line = "KL {n:.3f} (estimated)" if "metric_sample" in metrics else "KL {n:.3f}"
        for line, name in (("gold {n:.3f}", "gold"), (kl_line, "kl_response")):
            if math.isfinite(metrics.get(name, math.nan)):
                parts.append(t(line, metrics[name]))
        parts.append(t("{n:.0f} tokens", metrics["response_tokens"]))
        parts.append(t("{share:.0%} finished", metrics["finished"]))
        parts.append(t("{n:.0f} tokens/s", metrics["sampled_tokens_per_second"]))
        line = t("rollout {n}: {figures}", self.phase.rollout, listed(parts))
        self.job.console.print(line, soft_wrap=True, highlight=False)

    def _delete_unneeded_rollouts(self) -> None:
        """Delete the files of rollouts that no checkpoint needs."""
        if not self.job.world.first:
            return
        folder = self.job.output / CHECKPOINTS
        states = [checkpoint.read_state(checkpoint.step_path(folder, step)) for step in checkpoint.saved_steps(folder)]
        self.files.tidy({self.phase.rollout, *(state["source"]["rollout"] for state in states)})

    # --- the `StepSource` protocol ---

    @property
    def early_stop(self) -> str | None:
        """The alarm, if it stops the run."""
        stops = self.config.alarms is not None and self.config.alarms.action != "warn"
        if not stops or self.phase.alarm is None:
            return None
        return t("alarm, {alarm}", self.phase.alarm)

    @property
    def rollback_before(self) -> int | None:
        """The step of the alarm, if the final model must be older."""
        rolls_back = self.config.alarms is not None and self.config.alarms.action == "rollback"
        return self.phase.alarm_step if rolls_back else None

    def state(self) -> dict[str, Any]:
        """Return the state for a checkpoint.

        Background sampling is awaited first, since after the next step its weights are in no checkpoint. If it failed,
        the state is still returned.
        """
        self.sampler.background.finish()
        return asdict(self.phase)

    def restore(self, state: dict[str, Any]) -> None:
        """Load a state that `state` returned."""
        state = {name: value for name, value in state.items() if name not in LEGACY_STATE_KEYS}
        self.phase = OnlineState(**{**state, "seen": tuple(state["seen"]), "cursor": DataCursor(**state["cursor"])})
        self.learner.coefficients = dict(self.phase.coefficients)

    def evaluate(self, done: int) -> dict[str, float | None]:
        """Compute scores and other metrics of the policy's responses to the held-out prompts."""
        if not self.held_out:
            return {}
        with _judge_errors_interrupt():
            should_stop = partial(self.job.should_stop, "evaluation")
            metrics = evaluate_policy(
                self.learner, self.sampler, self.scorer, self.held_out, done, should_stop, self.more_metrics
            )
        judges = ("score",) if self.judges.gold is None else ("score", "gold")
        unknown = dict.fromkeys(f"{judge}{end}" for judge in judges for end in ("", "_low", "_high"))
        return {**unknown, **metrics, "records": len(self.held_out)}

    def more_metrics(self, records: Sequence[TokenizedRecord]) -> dict[str, float]:
        """Return further metrics of the responses to held-out prompts. Subclasses override it."""
        return {}

    def save_model(self, output: Path) -> None:
        """Write the policy and, if there is one, the critic."""
        actor = gather_full_model(self.learner.actor)
        if actor is None:
            return
        with explain_io_errors("writing the final model", output / FINAL):
            save_model(actor, self.tokenizer, output / FINAL)
        failpoint("final.between")
        critic = actor.as_classifier()
        if critic is not None:
            with explain_io_errors("writing the critic", output / CRITIC_FOLDER):
                save_model(critic.eval(), self.tokenizer, output / CRITIC_FOLDER)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        with suppress(Exception):  # a background rollout is no longer needed
            self.sampler.background.wait()
        self.sampler.close()


@contextmanager
def _judge_errors_interrupt() -> Iterator[None]:
    """Turn a judge's failure into an interruption, so that all progress, samples and scores so far are saved."""
    try:
        yield
    except UserError as error:
        raise Interrupted(error) from error


class PhaseTimer:
    """Accumulates the seconds spent in each phase of a rollout."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}

    @contextmanager
    def __call__(self, phase: str) -> Iterator[None]:
        start = time.monotonic()
        yield
        name = f"seconds_{phase}"
        self.seconds[name] = round(self.seconds.get(name, 0.0) + time.monotonic() - start, 4)
