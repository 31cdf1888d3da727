"""The optimizer step of every method: gradient accumulation, gradient clipping and the learning rate schedule."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from preftune.data.packing.batch import Batch, collate, plan_rank_microbatches
from preftune.data.packing.reduction import Reduction, StepTotals
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.distributed.checkpoint import to_full_tensor
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.losses.metrics import Metrics
from preftune.methods import Outputs, RecordLoss
from preftune.models.layout import sequence_parallel_unsupported_error
from preftune.models.policy import LanguageModel, RewardModel
from preftune.training.experts import ExpertBalancer, make_expert_balancer
from preftune.training.fsdp import free_gathered_weights, is_sharded
from preftune.training.optimizer import get_optimizer_state, load_optimizer_state
from preftune.training.reference import MovingReference, Reference, RunningAverage
from preftune.utils.device import float64_device, is_gpu


class Interrupted(Exception):
    """A step or an evaluation was aborted before it changed anything, after a signal or because of `error`."""

    def __init__(self, error: UserError | None = None) -> None:
        self.error = error


@dataclass(frozen=True)
class StepResult:
    """The result of an optimizer step. `taken` is False if it was skipped for a non-finite loss or gradient."""

    loss: float
    grad_norm: float
    lr: float
    tokens: int
    metrics: dict[str, float]
    taken: bool
    ids: tuple[str, ...]
    where: tuple[str, ...]


@dataclass(frozen=True)
class LearningRateSchedule:
    """Learning rate: linear warmup from 0 to `peak`, then constant, linear or cosine decay to `floor` * `peak`."""

    peak: float
    total: int
    warmup: float = 0.03
    shape: str = "cosine"
    floor: float = 0.1

    def __call__(self, step: int) -> float:
        """Return the learning rate of optimizer step `step`, counted from 0."""
        warm = math.ceil(self.warmup * self.total)
        if step < warm:
            return self.peak * (step + 1) / warm
        if self.shape == "constant":
            return self.peak
        progress = min(1.0, (step - warm) / max(1, self.total - warm))
        if self.shape == "linear":
            decay = 1 - progress
        else:
            decay = 0.5 * (1 + math.cos(math.pi * progress))
        return self.peak * (self.floor + (1 - self.floor) * decay)


class BaseLearner(ABC):
    """Base class that accumulates gradients over micro-batches of any kind and steps the optimizer."""

    counts: ClassVar[str] = "tokens"
    """The unit of a step's size, for the progress bar."""

    options: Any
    model: nn.Module
    world: Processes
    reference: Reference | None = None
    optimizer: torch.optim.AdamW | None = None
    schedule: LearningRateSchedule | None = None
    clip_norm: float = 1.0
    average: RunningAverage | None = None
    parameters: dict[str, Tensor]
    sharded: bool
    loss_shares: Mapping[str, float] | None = None
    """Each record's contribution to the latest evaluation loss, by id; None if the loss is not a sum over records."""
    right: Mapping[str, float] | None = None
    """Each record's pairwise accuracy in the latest evaluation, by id. It is only measured if not None beforehand."""

    @abstractmethod
    def losses(
        self, records: Sequence[Any], index: int, should_stop: Callable[[], bool]
    ) -> Iterator[tuple[Tensor, Metrics]]:
        """Yield the loss and metrics of each micro-batch. They sum to those of the whole step."""

    @abstractmethod
    def evaluate(
        self,
        records: Sequence[Any],
        on_batch: Callable[[int], None] = lambda done: None,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> dict[str, float]:
        """Compute loss and metrics over all `records`, without gradient, weighted as in one large step."""

    def step(self, records: Sequence[Any], index: int, should_stop: Callable[[], bool] = lambda: False) -> StepResult:
        """Take optimizer step `index` (from 0) on `records`. Each process computes a part of the micro-batches.

        Raises Interrupted, with gradients dropped, if `should_stop()` is true between two micro-batches.
        """
        assert self.optimizer is not None and self.schedule is not None
        self.model.train()  # enables gradient checkpointing and the adapter's dropout; the model's dropout is 0
        sums = MetricAccumulator()
        try:
            for loss, metrics in self.losses(records, index, should_stop):
                # With FSDP or sequence parallelism every rank must join each backward pass.
                # On a GPU, testing the loss would force a synchronization.
                if self.sharded or self.world.sequence or is_gpu(loss.device) or loss.isfinite():
                    loss.backward()
                sums.add(loss, metrics)
                del loss, metrics  # else their graph would stay in memory during the next forward pass
        except BaseException:
            self.optimizer.zero_grad(set_to_none=True)
            raise
        total = self.world.sum_numbers(sums.read())
        if not self.sharded:
            self.world.sum_gradients(self.parameters.values())
        norms = [
            to_full_tensor(torch.nn.utils.clip_grad_norm_(part.values(), self.clip_norm))
            for part in self.clipping_groups()
        ]
        # The norm of a group without gradients is on the CPU.
        norm = torch.linalg.vector_norm(torch.stack([group_norm.to(self.world.device) for group_norm in norms]))
        lr = self.schedule(index)
        taken = bool(norm.isfinite()) and math.isfinite(total["loss"])
        if taken:
            for group in self.optimizer.param_groups:
                group["lr"] = lr * group["lr_scale"]
            self.optimizer.step()
            for moving in self.moving().values():
                moving.follow(index, index + 1)
        self.optimizer.zero_grad(set_to_none=True)
        ids = tuple(record.id for record in records)
        where = tuple(record.where for record in records)
        tokens = sum(record.tokens for record in records)
        # Omit metrics with a zero denominator: their NaN would look like a failure.
        counted = {name: value for name, value in compute_metric_means(total).items() if total[f"{name}/below"]}
        return StepResult(total["loss"], float(norm), lr, tokens, counted, taken, ids, where)

    def lr_scale(self, name: str) -> float:
        """Return the learning rate multiplier of the parameter `name`."""
        return 1.0

    def clipping_groups(self) -> list[dict[str, Tensor]]:
        """Return the groups of parameters whose gradient norms are clipped separately."""
        return [self.parameters]

    def moving(self) -> dict[str, MovingReference | RunningAverage]:
        """Return the moving reference and the weight EMA, where present, by their names in a checkpoint."""
        both = {"reference": self.reference, "average": self.average}
        return {name: value for name, value in both.items() if isinstance(value, MovingReference | RunningAverage)}

    def tensors(self) -> dict[str, dict[str, Tensor]]:
        """Return all tensors of a checkpoint: trainable weights, optimizer state, moving reference and EMA."""
        assert self.optimizer is not None
        moving = {name: dict(weights.tensors) for name, weights in self.moving().items()}
        return {
            "model": dict(self.parameters),
            "optimizer": get_optimizer_state(self.optimizer, self.parameters),
            **moving,
        }

    def owner(self, group: str, name: str) -> Tensor | None:
        """Return the parameter that a checkpoint's tensor belongs to."""
        return self.parameters.get(name.rpartition("/")[0] if group == "optimizer" else name)

    @torch.no_grad()
    def restore(self, tensors: Mapping[str, Mapping[str, Tensor]]) -> None:
        """Load the tensors that `tensors` returned."""
        assert self.optimizer is not None
        self.restore_weights(tensors)
        load_optimizer_state(self.optimizer, self.parameters, tensors["optimizer"])

    @torch.no_grad()
    def restore_weights(self, tensors: Mapping[str, Mapping[str, Tensor]]) -> None:
        """Load the weights among the tensors that `tensors` returned, without the optimizer's state."""
        free_gathered_weights(self.model)
        _copy_tensors(tensors["model"], self.parameters)
        for name, weights in self.moving().items():
            _copy_tensors(tensors[name], weights.tensors)


@dataclass
class Learner(BaseLearner):
    """Trains a language model or a reward model with any method that has a loss on records."""

    record_loss: RecordLoss
    options: Any
    model: LanguageModel | RewardModel
    world: Processes
    tokens_per_microbatch: int
    reference: Reference | None = None
    optimizer: torch.optim.AdamW | None = None
    schedule: LearningRateSchedule | None = None
    clip_norm: float = 1.0
    average: RunningAverage | None = None
    sync_each_microbatch: bool = True
    parameters: dict[str, Tensor] = field(init=False)
    sharded: bool = field(init=False)
    balancer: ExpertBalancer | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        if self.world.sequence and (not self.model.backbone.packed or self.model.backbone.is_hybrid):
            raise sequence_parallel_unsupported_error(self.model.hf.config)
        self.sharded = is_sharded(self.model)
        self.parameters = {name: p for name, p in self.model.named_parameters() if p.requires_grad}

    def balance_experts(self, coefficient: float | None) -> None:
        """Log the expert load of a mixture-of-experts model, and add its load-balancing loss with this weight."""
        self.balancer = make_expert_balancer(self.model.backbone, coefficient)

    def step(self, records: Sequence[Any], index: int, should_stop: Callable[[], bool] = lambda: False) -> StepResult:
        """Take an optimizer step, and add the expert load to its metrics."""
        if self.balancer is None:
            return super().step(records, index, should_stop)
        self.balancer.reset_load()
        result = super().step(records, index, should_stop)
        return replace(result, metrics=result.metrics | self.balancer.summarize_load(self.world))

    def outputs(self, batch: Batch) -> Outputs:
        """Run policy and reference on a micro-batch. Outputs are on the batch's device, not always the model's."""
        inputs = batch.to(self.world.device)
        device = batch.input_ids.device
        reference = batch.reference_logprobs
        if reference is None and self.reference is not None:
            reference = batch.per_response(self.reference(inputs).to(device))
        if not isinstance(self.model, RewardModel):
            return move_outputs(Outputs(token_logprobs=self.model(inputs), reference_logprobs=reference), device)
        if self.record_loss.token_scores:
            return move_outputs(Outputs(token_scores=self.model.token_scores(inputs)), device)
        if not self.record_loss.language_head(self.options):
            return move_outputs(Outputs(rewards=self.model(inputs)), device)
        rewards, token_logprobs = self.model.with_logprobs(inputs)
        return move_outputs(Outputs(rewards=rewards, token_logprobs=token_logprobs), device)

    def loss(self, batch: Batch, survey: float | None = None, progress: float = 0.0) -> tuple[Tensor, Metrics]:
        """Compute the loss and metrics of one micro-batch.

        `survey` is the step-wide statistic that the loss may need, and `progress` the completed share of the run.
        """
        with self.balancer.observe(batch) if self.balancer else nullcontext():
            outputs = replace(self.outputs(batch), survey=survey, progress=progress)
        loss, metrics = self.record_loss(outputs, batch, self.options)
        if self.balancer is not None:
            loss, metrics = self.balancer.add_loss(loss, metrics, batch)
        if batch.idle:
            return loss * 0, {}
        return loss, metrics

    def _loss_with_shares(self, batch: Batch, outputs: Outputs) -> tuple[Tensor, Metrics, Tensor]:
        """Compute the loss and metrics of a micro-batch, and [G] each record's contribution to the loss.

        The loss is a weighted sum, so a contribution is its derivative by a factor on the record's weights.
        """
        with torch.enable_grad():
            factor = torch.ones(
                len(batch.present), dtype=batch.token_weight.dtype, device=batch.token_weight.device, requires_grad=True
            )
            weighted = replace(
                batch,
                token_weight=batch.token_weight * factor[batch.response // batch.present.shape[1]],
                prompt_weight=batch.prompt_weight * factor,
                response_weight=batch.response_weight * factor.unsqueeze(1),
            )
            loss, metrics = self.record_loss(outputs, weighted, self.options)
            shares = None
            if loss.requires_grad:
                shares = torch.autograd.grad(loss, factor, allow_unused=True)[0]
        if shares is None:
            shares = torch.zeros_like(factor)
        return loss.detach(), metrics, shares

    def _record_accuracies(self, batch: Batch, outputs: Outputs) -> Iterator[float]:
        """Yield each record's accuracy: that of the batch with the pairs of all other records masked out."""
        for mask in torch.eye(len(batch.ids), dtype=torch.bool, device=batch.preference.device)[:, :, None, None]:
            ratings = None if batch.target_ratings is None else batch.target_ratings.masked_fill(~mask, torch.nan)
            masked = replace(batch, preference=batch.preference * mask, target_ratings=ratings)
            _, metrics = self.record_loss(outputs, masked, self.options)
            above, below = metrics["accuracy"]
            yield float(above / below)

    @torch.no_grad()
    def survey(
        self, records: Sequence[TokenizedRecord], progress: float = 0.0, should_stop: Callable[[], bool] = lambda: False
    ) -> float | None:
        """Compute the step-wide statistic that the loss needs, such as KTO's KL baseline. Return None otherwise."""
        survey = self.record_loss.survey
        if survey is None or not survey.needed(self.options, progress):
            return None
        rows: list[Tensor] = []
        for batch in self._batches(survey.records(records)):
            if should_stop():
                raise Interrupted
            measured = survey.measure(self.outputs(batch), batch)
            if not batch.idle:
                rows.append(measured.double().cpu())
        all_rows = [row for part in self.world.gather(rows) for row in part]
        return survey.result(torch.cat(all_rows)) if all_rows else 0.0

    def losses(
        self, records: Sequence[TokenizedRecord], index: int, should_stop: Callable[[], bool]
    ) -> Iterator[tuple[Tensor, Metrics]]:
        """Yield the loss and metrics of each micro-batch. They sum to those of the whole step."""
        progress = index / self.schedule.total if self.schedule else 0.0
        survey = self.survey(records, progress, should_stop)
        for batch in self._batches(records):
            if should_stop():
                raise Interrupted
            yield self.loss(batch, survey, progress)

    @torch.no_grad()
    def evaluate(
        self,
        records: Sequence[TokenizedRecord],
        on_batch: Callable[[int], None] = lambda done: None,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> dict[str, float]:
        """Compute loss and metrics over all `records`, without gradient, weighted as in one large step.

        If there is an accuracy, `compared` is the number of prompts that it averages over.

        Raises Interrupted if `should_stop()` is true between two micro-batches.
        """
        self.model.eval()
        sums = MetricAccumulator()
        shares: list[tuple[tuple[str, ...], list[float]]] = []
        accuracies: dict[str, float] = {}
        done = 0
        survey = self.survey(records, should_stop=should_stop)
        for batch in self._batches(records):
            if should_stop():
                raise Interrupted
            if batch.idle:
                sums.add(*self.loss(batch, survey))
                continue
            outputs = replace(self.outputs(batch), survey=survey)
            loss, metrics, record_shares = self._loss_with_shares(batch, outputs)
            if self.right is not None:
                for name, accuracy in zip(batch.ids, self._record_accuracies(batch, outputs), strict=True):
                    if math.isfinite(accuracy):
                        accuracies[name] = accuracy
            sums.add(loss, metrics)
            shares.append((batch.ids, record_shares.tolist()))
            done += len(batch.ids)
            on_batch(done)
        free_gathered_weights(self.model)
        result = summarize_evaluation(self.world.sum_numbers(sums.read()))
        self.loss_shares = sum_loss_shares(self.world.gather(shares), result["loss"])
        if self.right is not None:
            self.right = {name: value for part in self.world.gather(accuracies) for name, value in part.items()}
        return result

    def _batches(self, records: Sequence[TokenizedRecord], reduction: Reduction | None = None) -> Iterator[Batch]:
        """Yield micro-batches on the device for losses: the model's, or the CPU if that device has no float64."""
        totals = StepTotals.of(records)
        reduction = reduction or self.record_loss.reduction
        device = float64_device(self.world.device)
        parts = plan_rank_microbatches(records, self.tokens_per_microbatch, *self.world.batches)
        for number, (part, idle) in enumerate(parts, 1):
            if isinstance(self.model, FSDPModule):
                self.model.set_requires_gradient_sync(self.sync_each_microbatch or number == len(parts))
            if not idle or self.sharded:
                batch = collate([records[i] for i in part], totals, reduction)
                yield replace(batch, idle=idle or not self.world.counts, sequence=self.world.sequence).to(device)


def move_outputs(outputs: Outputs, device: torch.device) -> Outputs:
    """Return the outputs with their tensors moved to `device`."""
    moved: dict[str, Any] = {
        name: value.to(device) for name, value in vars(outputs).items() if isinstance(value, Tensor)
    }
    return replace(outputs, **moved)


def sum_loss_shares(
    parts: Iterable[Iterable[tuple[Sequence[str], Sequence[float]]]], loss: float
) -> dict[str, float] | None:
    """Sum each record's loss contribution, by id, over all processes. Return None if they do not add up to `loss`."""
    shares: dict[str, float] = {}
    for part in parts:
        for ids, record_shares in part:
            for name, share in zip(ids, record_shares, strict=True):
                shares[name] = shares.get(name, 0.0) + share
    if math.isclose(sum(shares.values()), loss, rel_tol=1e-4, abs_tol=1e-6):
        return shares
    return None


def _copy_tensors(saved: Mapping[str, Tensor], into: Mapping[str, Tensor]) -> None:
    if saved.keys() != into.keys():
        mismatched = sorted(saved.keys() ^ into.keys())[:3]
        raise ValueError(f"the checkpoint's tensors are not this model's: {', '.join(mismatched)}")
    for name, tensor in into.items():
        tensor.copy_(saved[name])


class MetricAccumulator:
    """Accumulates loss and metrics of micro-batches. They stay on the device until `read`: one GPU sync per step."""

    def __init__(self) -> None:
        self._names: list[str] = []
        self._values: list[Tensor] = []

    def add(self, loss: Tensor, metrics: Metrics) -> None:
        """Add the loss and metrics of a micro-batch."""
        named = {"loss": loss}
        for name, (numerator, denominator) in metrics.items():
            named |= {f"{name}/above": numerator, f"{name}/below": denominator}
        self._names += named
        self._values += [value.detach() for value in named.values()]

    def read(self) -> dict[str, float]:
        """Return the sums of the loss, and of each metric's numerator and denominator."""
        sums: dict[str, float] = {}
        numbers = []
        if self._values:
            numbers = torch.stack([value.double().reshape(()) for value in self._values]).tolist()
        for name, number in zip(self._names, numbers, strict=True):
            sums[name] = sums.get(name, 0.0) + number
        return sums


def compute_metric_means(sums: dict[str, float]) -> dict[str, float]:
    """Compute each metric from its summed numerator and denominator. It is NaN if the denominator is 0."""
    names = [key.removesuffix("/above") for key in sums if key.endswith("/above")]
    metrics = {}
    for name in names:
        denominator = sums[f"{name}/below"]
        metrics[name] = sums[f"{name}/above"] / denominator if denominator else float("nan")
    return metrics


def summarize_evaluation(sums: dict[str, float]) -> dict[str, float]:
    """Compute an evaluation's result from its sums: loss, metrics, and the sample size of the accuracy."""
    result = {"loss": sums["loss"], **compute_metric_means(sums)}
    if "accuracy/below" in sums:
        result["compared"] = float(round(sums["accuracy/below"]))
    return result
