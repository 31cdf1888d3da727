"""The actor-critic (policy and value model as one module), the learner that trains both, and PPO-ptx."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from preftune.data.packing.batch import Batch, collate, plan_rank_microbatches
from preftune.data.packing.order import DataCursor, iterate_step_indices, steps_per_epoch
from preftune.data.packing.reduction import by_token
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.losses.metrics import Metrics
from preftune.methods import Outputs
from preftune.models.comparison import Predictions, TopTokens, compare_with_teacher
from preftune.models.policy import LanguageModel, RewardModel, token_logprobs_and_entropy
from preftune.models.scoring import Scoring
from preftune.training.learner import Interrupted, Learner, StepResult, move_outputs
from preftune.training.online.rollout import split_by_lengths, with_token_values
from preftune.training.online.selection import (
    HAS_GRADIENT,
    add_response_values,
    awaits_old_logprobs,
    get_stored_weights,
    split_step,
)

TrainedPart = Literal["all", "critic"]
RESPONSE_INDEX = "response_index"
"""In `token_values` while a step's log-probabilities are collected: the index of the token's response in the step."""
LOSS_METRICS = ("policy_loss", "router_aux_loss")
"""Metrics that are sums over the trained responses, not means that a sample of the others contributes to."""


@dataclass(frozen=True)
class TeacherTargets:
    """A teacher's predictions for a batch, and the mixture weight of the divergence to the policy."""

    predictions: Predictions | TopTokens
    mix: float


class ActorCritic(LanguageModel):
    """A policy with a separate critic, with a value head on the policy itself (`shared`), or without a critic."""

    def __init__(self, policy: LanguageModel, critic: RewardModel | None = None, *, shared: bool = False) -> None:
        nn.Module.__init__(self)
        self.backbone = policy.backbone
        self.critic = critic
        width = policy.hf.config.get_text_config().hidden_size
        self.value_head = _zero_head(width).to(policy.backbone.device) if shared else None

    @property
    def has_values(self) -> bool:
        """Whether there is a critic."""
        return self.critic is not None or self.value_head is not None

    def as_classifier(self) -> RewardModel | None:
        """Return the critic as a standalone model. A shared one is the policy's backbone with the value head."""
        if self.value_head is None:
            return self.critic
        return RewardModel(
            self.hf, head=self.value_head, scoring=Scoring(), compute=self.backbone.compute, packed=self.backbone.packed
        )

    def outputs(self, batch: Batch, trained: TrainedPart = "all", teacher: TeacherTargets | None = None) -> Outputs:
        """Compute [M] log-probabilities, entropies and values. The policy gets no gradient if only the critic trains.

        With a `teacher`, also compute the policy's divergence from it.
        """
        batch = batch.predicting
        if teacher is not None:
            student = Predictions.from_hidden_states(self, self.backbone(batch), batch)
            compared = compare_with_teacher(student, batch.targets, teacher.predictions, teacher.mix)
            return Outputs(
                token_logprobs=compared.logprobs,
                entropy=compared.entropy,
                divergence=compared.divergence,
                teacher_logprobs=compared.teacher_logprobs,
            )
        with torch.set_grad_enabled(torch.is_grad_enabled() and trained == "all"):
            states = self.backbone(batch)
            logprobs, entropy = token_logprobs_and_entropy(self.backbone, states, batch)
        return Outputs(token_logprobs=logprobs, entropy=entropy, values=self.values(batch, states))

    def values(self, batch: Batch, states: Tensor | None = None) -> Tensor | None:
        """Compute the [M] values of the states before each token. `states` are the policy's hidden states, if known."""
        batch = batch.predicting
        if self.critic is not None:
            hidden = self.critic.backbone(batch).index_select(0, batch.predict)
            return self.critic.scoring.final(self.critic.head(hidden.float()).squeeze(-1))
        if self.value_head is None:
            return None
        states = self.backbone(batch) if states is None else states
        values: Tensor = self.value_head(states.index_select(0, batch.predict).float()).squeeze(-1)
        return values


def _zero_head(width: int) -> nn.Linear:
    """Create a zero-initialized value head. It has no bias, like the sequence classifier that a critic is saved as."""
    head = nn.Linear(width, 1, bias=False)
    nn.init.zeros_(head.weight)
    return head


@dataclass
class PretrainingMix:
    """Records for a supervised loss in every step (PPO-ptx, 2203.02155)."""

    records: Sequence[TokenizedRecord]
    weight: float
    per_step: int
    seed: int

    def of(self, step: int) -> list[TokenizedRecord]:
        """Return the records of `step` (from 0). They depend only on the step, so a resumed run gets the same."""
        count = len(self.records)
        epoch, step_in_epoch = divmod(step, steps_per_epoch(count, self.per_step))
        start = DataCursor(epoch, step_in_epoch * self.per_step)
        chosen, _ = next(iterate_step_indices(count, self.per_step, epoch + 1, self.seed, start))
        return [self.records[i] for i in chosen]


@dataclass
class OnlineLearner(Learner):
    """Trains an actor-critic. Log-probabilities are those at the sampling temperature."""

    temperature: float = 1.0
    critic_warmup: int = 0
    critic_lr_scale: float = 1.0
    pretraining: PretrainingMix | None = None
    teaching: Callable[[Batch], TeacherTargets] | None = None
    """For distillation: returns the teacher's targets for a batch."""
    coefficients: dict[str, float] = field(default_factory=dict)
    trained: TrainedPart = field(default="all", init=False)
    _collected: list[tuple[Tensor, Tensor]] = field(default_factory=list, init=False)

    @property
    def actor(self) -> ActorCritic:
        """The model that is trained."""
        assert isinstance(self.model, ActorCritic)
        return self.model

    def lr_scale(self, name: str) -> float:
        """Return a parameter's learning rate as a multiple of the policy's."""
        if name.startswith("critic."):
            return self.critic_lr_scale
        return 1.0

    def clipping_groups(self) -> list[dict[str, Tensor]]:
        """Return the policy's and the critic's parameters, whose gradient norms are clipped separately."""
        critic = {name: p for name, p in self.parameters.items() if name.startswith("critic.")}
        policy = {name: p for name, p in self.parameters.items() if name not in critic}
        return [part for part in (policy, critic) if part]

    def outputs(self, batch: Batch) -> Outputs:
        """Run policy and critic on a micro-batch. Outputs are on the batch's device, which may not be the model's."""
        inputs = replace(batch.to(self.world.device), temperature=self.temperature)
        teacher = self.teaching(inputs) if self.teaching else None
        outputs = self.actor.outputs(inputs, self.trained, teacher)
        if RESPONSE_INDEX in batch.token_values and not batch.idle:
            assert outputs.token_logprobs is not None
            self._collected.append((batch.token_values[RESPONSE_INDEX], outputs.token_logprobs.detach()))
        return replace(move_outputs(outputs, batch.input_ids.device), coefficients=self.coefficients)

    def step_and_collect_logprobs(
        self, records: Sequence[TokenizedRecord], index: int, should_stop: Callable[[], bool]
    ) -> tuple[StepResult, list[TokenizedRecord]]:
        """Take the first step on a rollout. Also return the records with its forward pass as `old_logprobs`.

        They are 0 for responses that the step did not read.
        """
        size = len(records[0].responses)
        numbered = add_response_values(records, RESPONSE_INDEX, np.arange(len(records) * size).reshape(-1, size))
        self._collected = []
        step = self.step(numbered, index, should_stop)
        known = {i: values for part in self.world.gather(self._split_collected()) for i, values in part.items()}
        completed = []
        for g, record in enumerate(records):
            old = tuple(known.get(g * size + n, np.zeros(record.loss_tokens(n))) for n in range(size))
            completed.append(replace(record, token_values={**record.token_values, "old_logprobs": old}))
        return step, completed

    def _split_collected(self) -> dict[int, np.ndarray]:
        """Return the log-probabilities that this process collected, by the index of their response."""
        if not self._collected:
            return {}
        indices, logprobs = (torch.cat(parts).float().cpu().numpy() for parts in zip(*self._collected, strict=True))
        starts = np.flatnonzero(np.diff(indices, prepend=-1))
        per_response = np.split(logprobs.astype(np.float64), starts[1:])
        return {int(indices[start]): values for start, values in zip(starts, per_response, strict=True)}

    def losses(
        self, records: Sequence[TokenizedRecord], index: int, should_stop: Callable[[], bool]
    ) -> Iterator[tuple[Tensor, Metrics]]:
        """Yield the losses on the rollout's records, then those on the pretraining text."""
        self.trained = "critic" if index < self.critic_warmup else "all"
        if awaits_old_logprobs(records):
            records = with_token_values(records, drop=["old_logprobs"])
        if HAS_GRADIENT in records[0].token_values:
            yield from self._compute_selected_losses(records, should_stop)
        else:
            yield from super().losses(records, index, should_stop)
        if self.pretraining is None or self.trained == "critic":
            return
        for batch in self._batches(self.pretraining.of(index), by_token):
            if should_stop():
                raise Interrupted
            weight = batch.token_weight * (not batch.idle)
            nll = -(weight * self.actor(batch.to(self.world.device)).to(weight.device)).sum()
            yield self.pretraining.weight * nll, {"pretraining_nll": (nll.detach(), weight.sum())}

    def _compute_selected_losses(
        self, records: Sequence[TokenizedRecord], should_stop: Callable[[], bool]
    ) -> Iterator[tuple[Tensor, Metrics]]:
        """Yield the metrics of the sample of skipped responses, then the losses of the responses with a gradient."""
        trained, sampled = split_step(records, self.record_loss.reduction)
        for batch in self._batches(sampled, get_stored_weights):
            if should_stop():
                raise Interrupted
            with torch.no_grad():
                loss, metrics = self.loss(batch)
            means = {name: ratio for name, ratio in metrics.items() if name not in LOSS_METRICS}
            yield torch.zeros_like(loss, requires_grad=True), means
        for batch in self._batches(trained, get_stored_weights):
            if should_stop():
                raise Interrupted
            yield self.loss(batch)

    @torch.no_grad()
    def measured(
        self,
        records: Sequence[TokenizedRecord],
        groups: Sequence[Sequence[int]],
        measure: Callable[[Batch], Mapping[str, Tensor]],
        *,
        temperature: float,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> list[TokenizedRecord]:
        """Add the named [M] per-token values that `measure` computes to the records. Raises Interrupted.

        `groups` holds the records of each step of the first pass. Batches are packed as in those steps, so a CPU gives
        bitwise identical numbers and the first importance ratio is exactly 1. Each process measures its part, and all
        receive the whole result.
        """
        local_values: dict[int, dict[str, Any]] = {}
        for group in groups:
            group_records = [records[i] for i in group]
            for part, idle in plan_rank_microbatches(group_records, self.tokens_per_microbatch, *self.world.batches):
                if should_stop():
                    raise Interrupted
                chosen = [group[i] for i in part]
                batch = collate([records[i] for i in chosen]).to(self.world.device)
                batch = replace(batch, temperature=temperature, sequence=self.world.sequence)
                measured = measure(batch)  # every rank takes part in the forward pass
                if idle or not self.world.counts:
                    continue
                lengths = [records[i].loss_tokens(n) for i in chosen for n in range(len(records[i].responses))]
                for name, values in measured.items():
                    per_response = iter(split_by_lengths(values.float().cpu().numpy().astype(np.float64), lengths))
                    for i in chosen:
                        local_values.setdefault(i, {})[name] = tuple(next(per_response) for _ in records[i].responses)
        known = {i: values for part in self.world.gather(local_values) for i, values in part.items()}
        return [
            replace(record, token_values={**record.token_values, **known.get(i, {})})
            for i, record in enumerate(records)
        ]
