"""The policy and its critic as one model, and the learner that trains both."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from preftune.data.packing.batch import Batch, collate, process_microbatches
from preftune.data.packing.order import Cursor, steps, steps_per_epoch
from preftune.data.packing.reduction import by_token
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.losses.metrics import Metrics
from preftune.methods import Outputs
from preftune.models.comparison import Predictions, TopTokens, compare
from preftune.models.policy import LanguageModel, RewardModel, token_logprobs_and_entropy
from preftune.models.scoring import Scoring
from preftune.training.learner import Interrupted, Learner, on_device
from preftune.training.online.rollout import split

Trained = Literal["all", "critic"]


@dataclass(frozen=True)
class Teaching:
    """What a teacher predicts for a batch's tokens, and how the policy is compared with it."""

    predictions: Predictions | TopTokens
    mix: float


class ActorCritic(LanguageModel):
    """A policy with a separate critic, with a value head on the policy itself (`shared`), or without a critic."""

    def __init__(self, policy: LanguageModel, critic: RewardModel | None = None, *, shared: bool = False) -> None:
        nn.Module.__init__(self)
        self.backbone, self.critic = policy.backbone, critic
        width = policy.hf.config.get_text_config().hidden_size
        self.value_head = _zero_head(width).to(policy.backbone.device) if shared else None

    @property
    def has_values(self) -> bool:
        """Whether there is a critic."""
        return self.critic is not None or self.value_head is not None

    def as_classifier(self) -> RewardModel | None:
        """The critic as a model of its own; a shared one is the policy's trunk with the value head."""
        if self.value_head is None:
            return self.critic
        return RewardModel(
            self.hf, head=self.value_head, scoring=Scoring(), compute=self.backbone.compute, packed=self.backbone.packed
        )

    def outputs(self, batch: Batch, trained: Trained = "all", teacher: Teaching | None = None) -> Outputs:
        """[M] log-probabilities, entropies and, with a critic, values. The policy gets no gradient if only the critic is trained.

        With a `teacher` also how far the policy is from it.
        """
        batch = batch.predicting
        if teacher is not None:
            student = Predictions.of_states(self, self.backbone(batch), batch)
            compared = compare(student, batch.targets, teacher.predictions, teacher.mix)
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
        """[M] values of the states in which the tokens were sampled; `states` are the policy's hidden states, if they are known already."""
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
    """A value head that starts at 0. It has no bias, as the sequence classifier that a critic is saved as."""
    head = nn.Linear(width, 1, bias=False)
    nn.init.zeros_(head.weight)
    return head


@dataclass
class Pretraining:
    """Records for a supervised loss in every step (PPO-ptx, 2203.02155)."""

    records: Sequence[TokenizedRecord]
    weight: float
    per_step: int
    seed: int

    def of(self, step: int) -> list[TokenizedRecord]:
        """The records of step `step`, counted from 0: they depend on the step alone, so that a resumed run gets the same."""
        count = len(self.records)
        epoch, at = divmod(step, steps_per_epoch(count, self.per_step))
        start = Cursor(epoch, at * self.per_step)
        chosen, _ = next(steps(count, self.per_step, epoch + 1, self.seed, start))
        return [self.records[i] for i in chosen]


@dataclass
class OnlineLearner(Learner):
    """Trains an actor-critic. Log-probabilities are those at the sampling temperature."""

    temperature: float = 1.0
    critic_warmup: int = 0
    critic_lr_scale: float = 1.0
    pretraining: Pretraining | None = None
    teaching: Callable[[Batch], Teaching] | None = None
    """For a method with a teacher: what it predicts."""
    coefficients: dict[str, float] = field(default_factory=dict)
    trained: Trained = field(default="all", init=False)

    @property
    def actor(self) -> ActorCritic:
        """The model that is trained."""
        assert isinstance(self.model, ActorCritic)
        return self.model

    def lr_scale(self, name: str) -> float:
        """Learning rate of a parameter, as a multiple of the policy's."""
        return self.critic_lr_scale if name.startswith("critic.") else 1.0

    def clipped_apart(self) -> list[dict[str, Tensor]]:
        """Policy and critic have separate gradient norms."""
        critic = {name: p for name, p in self.parameters.items() if name.startswith("critic.")}
        policy = {name: p for name, p in self.parameters.items() if name not in critic}
        return [part for part in (policy, critic) if part]

    def outputs(self, batch: Batch) -> Outputs:
        """Outputs of policy and critic on a micro-batch, on its device; the models may be on another."""
        near = replace(batch.to(self.world.device), temperature=self.temperature)
        outputs = self.actor.outputs(near, self.trained, self.teaching and self.teaching(near))
        return replace(on_device(outputs, batch.input_ids.device), coefficients=self.coefficients)

    def losses(
        self, records: Sequence[TokenizedRecord], index: int, should_stop: Callable[[], bool]
    ) -> Iterator[tuple[Tensor, Metrics]]:
        """The losses on the rollout's records, then those on the pretraining text."""
        self.trained = "critic" if index < self.critic_warmup else "all"
        yield from super().losses(records, index, should_stop)
        if self.pretraining is None or self.trained == "critic":
            return
        for batch in self._batches(self.pretraining.of(index), by_token):
            if should_stop():
                raise Interrupted
            weight = batch.token_weight * (not batch.idle)
            nll = -(weight * self.actor(batch.to(self.world.device)).to(weight.device)).sum()
            yield self.pretraining.weight * nll, {"pretraining_nll": (nll.detach(), weight.sum())}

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
        """The records with the [M] numbers per token that `measure` gives by name. Raises Interrupted.

        `groups` are the records of each step of the first pass. Batches are packed as those steps will be: then a CPU gives the same
        numbers to the last bit, and the first ratio of policy and old policy is 1. Each process measures its part, and all get everything.
        """
        own: dict[int, dict[str, Any]] = {}
        for group in groups:
            for part, idle in process_microbatches(
                [records[i] for i in group], self.tokens_per_microbatch, *self.world.batches
            ):
                if should_stop():
                    raise Interrupted
                chosen = [group[i] for i in part]
                batch = collate([records[i] for i in chosen]).to(self.world.device)
                batch = replace(batch, temperature=temperature, sequence=self.world.sequence)
                lengths = [records[i].loss_tokens(n) for i in chosen for n in range(len(records[i].responses))]
                for name, values in measure(batch).items():
                    each = iter(split(values.float().cpu().numpy().astype(np.float64), lengths))
                    for i in chosen if self.world.counts and not idle else ():
                        own.setdefault(i, {})[name] = tuple(next(each) for _ in records[i].responses)
        known = {i: values for part in self.world.gather(own) for i, values in part.items()}
        return [
            replace(record, token_values={**record.token_values, **known.get(i, {})})
            for i, record in enumerate(records)
        ]
