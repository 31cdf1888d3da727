"""One optimizer step of any method: the only place where a loss meets an optimizer."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule

from preftune.data.packing.batch import Batch, collate, process_microbatches
from preftune.data.packing.reduction import Reduction, Totals
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.errors import UserError
from preftune.losses.metrics import Metrics
from preftune.methods import Outputs, RecordLoss
from preftune.models.layout import undivided
from preftune.models.policy import LanguageModel, RewardModel
from preftune.runs.device import exact_device
from preftune.runs.distributed import Processes
from preftune.runs.shards import full
from preftune.training.optimizer import restore_state, state_tensors
from preftune.training.reference import MovingReference, Reference, RunningAverage
from preftune.training.sharding import is_sharded, release


class Interrupted(Exception):
    """A step or an evaluation was given up before it changed anything: after a signal, or because of `error`."""

    def __init__(self, error: UserError | None = None) -> None:
        self.error = error


@dataclass(frozen=True)
class Step:
    """What one optimizer step did. `taken` is False if the loss or gradient was not finite: the weights then did not change."""

    loss: float
    grad_norm: float
    lr: float
    tokens: int
    metrics: dict[str, float]
    taken: bool
    ids: tuple[str, ...]
    where: tuple[str, ...]


@dataclass(frozen=True)
class Schedule:
    """Learning rate: linear warmup from 0 to `peak`, then constant, linear or cosine decay to `floor` * `peak`."""

    peak: float
    total: int
    warmup: float = 0.03
    shape: str = "cosine"
    floor: float = 0.1

    def __call__(self, step: int) -> float:
        """Learning rate of optimizer step `step`, counted from 0."""
        warm = math.ceil(self.warmup * self.total)
        if step < warm:
            return self.peak * (step + 1) / warm
        if self.shape == "constant":
            return self.peak
        progress = min(1.0, (step - warm) / max(1, self.total - warm))
        fall = 1 - progress if self.shape == "linear" else 0.5 * (1 + math.cos(math.pi * progress))
        return self.peak * (self.floor + (1 - self.floor) * fall)


class Stepper(ABC):
    """Steps the optimizer on the losses of micro-batches, whatever those are of."""

    counts: ClassVar[str] = "tokens"
    """What the size of a step is measured in, for progress lines."""

    options: Any
    model: nn.Module
    world: Processes
    reference: Reference | None = None
    optimizer: torch.optim.AdamW | None = None
    schedule: Schedule | None = None
    clip_norm: float = 1.0
    average: RunningAverage | None = None
    parameters: dict[str, Tensor]
    sharded: bool
    loss_shares: Mapping[str, float] | None = None
    """What each record adds to the loss of the newest evaluation, by its id; None if the loss is no sum over records."""
    right: Mapping[str, float] | None = None
    """Share of each record's pairs that the newest evaluation had right, by its id. It is measured where this is not None before it."""

    @abstractmethod
    def losses(
        self, records: Sequence[Any], index: int, should_stop: Callable[[], bool]
    ) -> Iterator[tuple[Tensor, Metrics]]:
        """Loss and metrics of each micro-batch; their sums are those of the whole step."""

    @abstractmethod
    def evaluate(
        self,
        records: Sequence[Any],
        on_batch: Callable[[int], None] = lambda done: None,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> dict[str, float]:
        """Loss and metrics over all of `records`, without gradient, weighted as in one large step."""

    def step(self, records: Sequence[Any], index: int, should_stop: Callable[[], bool] = lambda: False) -> Step:
        """Optimizer step `index` (from 0) on the records of `records`; with several processes each computes a part of the micro-batches.

        Raises Interrupted, with gradients dropped, if `should_stop()` is true between two micro-batches.
        """
        assert self.optimizer is not None and self.schedule is not None
        self.model.train()  # activates gradient checkpointing and the adapter's dropout; the model's own dropout is 0
        sums = Sums()
        try:
            for loss, metrics in self.losses(records, index, should_stop):
                # Processes that share weights or tokens must take part in each backward pass, and to ask a GPU would mean to wait for it.
                if self.sharded or self.world.sequence or loss.device.type != "cpu" or loss.isfinite():
                    loss.backward()
                sums.add(loss, metrics)
                del loss, metrics  # else their graph would stay in memory during the next forward pass
        except BaseException:
            self.optimizer.zero_grad(set_to_none=True)
            raise
        total = self.world.sum_numbers(sums.read())
        if not self.sharded:
            self.world.sum_gradients(self.parameters.values())
        norms = [full(torch.nn.utils.clip_grad_norm_(part.values(), self.clip_norm)) for part in self.clipped_apart()]
        norm = torch.linalg.vector_norm(
            torch.stack([one.to(self.world.device) for one in norms])
        )  # that of no gradient is on the CPU
        lr = self.schedule(index)
        taken = bool(norm.isfinite()) and math.isfinite(total["loss"])
        if taken:
            for group in self.optimizer.param_groups:
                group["lr"] = lr * group["lr_scale"]
            self.optimizer.step()
            for moving in self.moving().values():
                moving.follow(index, index + 1)
        self.optimizer.zero_grad(set_to_none=True)
        ids, where = tuple(t.id for t in records), tuple(t.where for t in records)
        counted = {
            name: value for name, value in means(total).items() if total[f"{name}/below"]
        }  # NaN would look like a fault
        return Step(total["loss"], float(norm), lr, sum(t.tokens for t in records), counted, taken, ids, where)

    def lr_scale(self, name: str) -> float:
        """What the learning rate of the parameter `name` is multiplied by."""
        return 1.0

    def clipped_apart(self) -> list[dict[str, Tensor]]:
        """Groups of parameters; each group's gradients are clipped by their common norm."""
        return [self.parameters]

    def moving(self) -> dict[str, MovingReference | RunningAverage]:
        """A moving reference and a running average of the weights, by their names in a checkpoint."""
        both = {"reference": self.reference, "average": self.average}
        return {name: one for name, one in both.items() if isinstance(one, MovingReference | RunningAverage)}

    def tensors(self) -> dict[str, dict[str, Tensor]]:
        """All tensors of a checkpoint: trained weights, optimizer state, moving reference and average."""
        assert self.optimizer is not None
        moving = {name: dict(one.tensors) for name, one in self.moving().items()}
        return {"model": dict(self.parameters), "optimizer": state_tensors(self.optimizer, self.parameters), **moving}

    def owner(self, group: str, name: str) -> Tensor | None:
        """The parameter that a checkpoint's tensor belongs to."""
        return self.parameters.get(name.rpartition("/")[0] if group == "optimizer" else name)

    @torch.no_grad()
    def restore(self, tensors: Mapping[str, Mapping[str, Tensor]]) -> None:
        """Load the tensors that `tensors` returned."""
        assert self.optimizer is not None
        self.restore_weights(tensors)
        restore_state(self.optimizer, self.parameters, tensors["optimizer"])

    @torch.no_grad()
    def restore_weights(self, tensors: Mapping[str, Mapping[str, Tensor]]) -> None:
        """Load the weights among the tensors that `tensors` returned, without the optimizer's state."""
        release(self.model)
        _copy(tensors["model"], self.parameters)
        for name, one in self.moving().items():
            _copy(tensors[name], one.tensors)


@dataclass
class Learner(Stepper):
    """Trains a language model or a reward model with any method that has a loss on records."""

    record_loss: RecordLoss
    options: Any
    model: LanguageModel | RewardModel
    world: Processes
    tokens_per_microbatch: int
    reference: Reference | None = None
    optimizer: torch.optim.AdamW | None = None
    schedule: Schedule | None = None
    clip_norm: float = 1.0
    average: RunningAverage | None = None
    sync_each_microbatch: bool = True
    parameters: dict[str, Tensor] = field(init=False)
    sharded: bool = field(init=False)

    def __post_init__(self) -> None:
        if self.world.sequence and not self.model.backbone.packed:
            raise undivided(self.model.hf.config)
        self.sharded = is_sharded(self.model)
        self.parameters = {name: p for name, p in self.model.named_parameters() if p.requires_grad}

    def outputs(self, batch: Batch) -> Outputs:
        """The outputs of policy and reference on one micro-batch, on its device; the models may be on another."""
        near, device = batch.to(self.world.device), batch.input_ids.device
        reference = batch.reference_logprobs
        if reference is None and self.reference is not None:
            reference = batch.per_response(self.reference(near).to(device))
        if not isinstance(self.model, RewardModel):
            return on_device(Outputs(token_logprobs=self.model(near), reference_logprobs=reference), device)
        if self.record_loss.token_scores:
            return on_device(Outputs(token_scores=self.model.token_scores(near)), device)
        if not self.record_loss.language_head(self.options):
            return on_device(Outputs(rewards=self.model(near)), device)
        rewards, token_logprobs = self.model.with_logprobs(near)
        return on_device(Outputs(rewards=rewards, token_logprobs=token_logprobs), device)

    def loss(self, batch: Batch, survey: float | None = None, progress: float = 0.0) -> tuple[Tensor, Metrics]:
        """Loss and metrics of one micro-batch.

        `survey` is the number over the whole step that it may need, `progress` the share of the run that is done.
        """
        loss, metrics = self.record_loss(
            replace(self.outputs(batch), survey=survey, progress=progress), batch, self.options
        )
        return (loss * 0, {}) if batch.idle else (loss, metrics)

    def _shares(self, batch: Batch, outputs: Outputs) -> tuple[Tensor, Metrics, Tensor]:
        """Loss and metrics of a micro-batch, and [G] what each record adds to the loss.

        A loss is a weighted sum, so that is its derivative by a factor of the record's weights.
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
            shares = torch.autograd.grad(loss, factor, allow_unused=True)[0] if loss.requires_grad else None
        return loss.detach(), metrics, torch.zeros_like(factor) if shares is None else shares

    def _right(self, batch: Batch, outputs: Outputs) -> Iterator[float]:
        """The accuracy of each record: that of the batch where only its own pairs are there."""
        for own in torch.eye(len(batch.ids), dtype=torch.bool, device=batch.preference.device)[:, :, None, None]:
            rated = None if batch.target_ratings is None else batch.target_ratings.masked_fill(~own, torch.nan)
            _, metrics = self.record_loss(
                outputs, replace(batch, preference=batch.preference * own, target_ratings=rated), self.options
            )
            above, below = metrics["accuracy"]
            yield float(above / below)

    @torch.no_grad()
    def survey(
        self, records: Sequence[TokenizedRecord], progress: float = 0.0, should_stop: Callable[[], bool] = lambda: False
    ) -> float | None:
        """The number over the whole step that the method's loss needs, or None."""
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
        every = [one for part in self.world.gather(rows) for one in part]
        return survey.result(torch.cat(every)) if every else 0.0

    def losses(
        self, records: Sequence[TokenizedRecord], index: int, should_stop: Callable[[], bool]
    ) -> Iterator[tuple[Tensor, Metrics]]:
        """Loss and metrics of each micro-batch; their sums are those of the whole step."""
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
        """Loss and metrics over all of `records`, without gradient, weighted as in one large step.

        Where there is an accuracy, `compared` is the number of prompts that it is a mean over.

        Raises Interrupted if `should_stop()` is true between two micro-batches.
        """
        self.model.eval()
        sums = Sums()
        shares: list[tuple[tuple[str, ...], list[float]]] = []
        right: dict[str, float] = {}
        done = 0
        survey = self.survey(records, should_stop=should_stop)
        for batch in self._batches(records):
            if should_stop():
                raise Interrupted
            if batch.idle:
                sums.add(*self.loss(batch, survey))
                continue
            outputs = replace(self.outputs(batch), survey=survey)
            loss, metrics, each = self._shares(batch, outputs)
            if self.right is not None:
                right |= {
                    name: share
                    for name, share in zip(batch.ids, self._right(batch, outputs), strict=True)
                    if math.isfinite(share)
                }
            sums.add(loss, metrics)
            shares.append((batch.ids, each.tolist()))
            done += len(batch.ids)
            on_batch(done)
        release(self.model)
        result = evaluated(self.world.sum_numbers(sums.read()))
        self.loss_shares = added_up(self.world.gather(shares), result["loss"])
        if self.right is not None:
            self.right = {name: share for part in self.world.gather(right) for name, share in part.items()}
        return result

    def _batches(self, records: Sequence[TokenizedRecord], reduction: Reduction | None = None) -> Iterator[Batch]:
        """Micro-batches on the device of the losses: that of the model, or the CPU if it has no float64."""
        totals, reduction, device = (
            Totals.of(records),
            reduction or self.record_loss.reduction,
            exact_device(self.world.device),
        )
        parts = process_microbatches(records, self.tokens_per_microbatch, *self.world.batches)
        for number, (part, idle) in enumerate(parts, 1):
            if isinstance(self.model, FSDPModule):
                self.model.set_requires_gradient_sync(self.sync_each_microbatch or number == len(parts))
            if not idle or self.sharded:
                batch = collate([records[i] for i in part], totals, reduction)
                yield replace(batch, idle=idle or not self.world.counts, sequence=self.world.sequence).to(device)


def on_device(outputs: Outputs, device: torch.device) -> Outputs:
    """The outputs with their tensors on a device."""
    moved: dict[str, Any] = {
        name: value.to(device) for name, value in vars(outputs).items() if isinstance(value, Tensor)
    }
    return replace(outputs, **moved)


def added_up(parts: Iterable[Iterable[tuple[Sequence[str], Sequence[float]]]], loss: float) -> dict[str, float] | None:
    """What each record adds to the loss, by its id, from the micro-batches of all processes; None if that does not give the loss."""
    shares: dict[str, float] = {}
    for ids, each in (batch for part in parts for batch in part):
        for name, share in zip(ids, each, strict=True):
            shares[name] = shares.get(name, 0.0) + share
    return shares if math.isclose(sum(shares.values()), loss, rel_tol=1e-4, abs_tol=1e-6) else None


def _copy(saved: Mapping[str, Tensor], into: Mapping[str, Tensor]) -> None:
    if saved.keys() != into.keys():
        odd = sorted(saved.keys() ^ into.keys())[:3]
        raise ValueError(f"the checkpoint's tensors are not this model's: {', '.join(odd)}")
    for name, tensor in into.items():
        tensor.copy_(saved[name])


class Sums:
    """Loss and metrics of micro-batches, added up. They stay on their device until `read`, so that a GPU is waited for once a step."""

    def __init__(self) -> None:
        self._names: list[str] = []
        self._values: list[Tensor] = []

    def add(self, loss: Tensor, metrics: Metrics) -> None:
        """Add those of a micro-batch."""
        named = {"loss": loss}
        for name, (numerator, denominator) in metrics.items():
            named |= {f"{name}/above": numerator, f"{name}/below": denominator}
        self._names += named
        self._values += [value.detach() for value in named.values()]

    def read(self) -> dict[str, float]:
        """The sums: the loss, and numerator and denominator of each metric."""
        sums: dict[str, float] = {}
        numbers = torch.stack([value.double().reshape(()) for value in self._values]).tolist() if self._values else []
        for name, number in zip(self._names, numbers, strict=True):
            sums[name] = sums.get(name, 0.0) + number
        return sums


def means(sums: dict[str, float]) -> dict[str, float]:
    """The metrics of a step from its sums; NaN where nothing was counted."""
    names = [key.removesuffix("/above") for key in sums if key.endswith("/above")]
    return {
        name: sums[f"{name}/above"] / sums[f"{name}/below"] if sums[f"{name}/below"] else float("nan") for name in names
    }


def evaluated(sums: dict[str, float]) -> dict[str, float]:
    """The result of an evaluation from its sums: loss, metrics, and over how many pairs the accuracy is."""
    compared = {"compared": float(round(sums["accuracy/below"]))} if "accuracy/below" in sums else {}
    return {"loss": sums["loss"], **means(sums), **compared}
