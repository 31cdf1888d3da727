"""The forward passes between sampling and training: old and reference log-probabilities, and the critic's values.

What the advantages read is computed first, for all responses. The rest waits until the advantages show which responses
are trained on. The first step's own forward pass gives its old log-probabilities.
Those of responses that nothing reads are 0.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np
from torch import Tensor

from preftune.config.online import OnlineConfig
from preftune.data.packing.batch import Batch
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.methods import PolicyGradient
from preftune.training.online.learner import OnlineLearner
from preftune.training.online.selection import (
    ResponseSelection,
    add_response_values,
    draw_metric_sample,
    find_responses_with_gradient,
    keep_responses,
)

OLD = "old_logprobs"
REFERENCE = "reference_logprobs"


@dataclass
class RolloutPasses:
    """Decides which forward passes one rollout needs, and runs them."""

    config: OnlineConfig
    policy_gradient: PolicyGradient
    learner: OnlineLearner
    rollout: int
    groups: Sequence[Sequence[int]]
    """The records of each step on the rollout."""
    truncated: bool
    """Whether the sampler's log-probabilities are those of another distribution than the policy's."""
    has_callbacks: bool
    """Whether callbacks read the rollout's metrics before its first step."""
    should_stop: Callable[[], bool]

    def add_for_advantages(self, records: Sequence[TokenizedRecord]) -> list[TokenizedRecord]:
        """Add what is needed for all responses before the advantages are computed."""
        actor = self.learner.actor.eval()
        reference = self._reference if self._has_kl_in_reward or self.policy_gradient.may_read_reference else None

        def measure(batch: Batch) -> dict[str, Tensor]:
            if self._recomputes_all:
                outputs = actor.outputs(batch)
                values = {OLD: outputs.token_logprobs, "values": outputs.values}
            else:
                values = {"values": actor.values(batch)}
            if reference is not None:
                values[REFERENCE] = reference(batch)
            return {name: numbers for name, numbers in values.items() if numbers is not None}

        if self._recomputes_all or reference is not None or actor.has_values:
            records = self._measure(records, self._first_pass(records), measure)
        if self.config.method.old_logprobs != "rollout":
            return list(records)
        return [
            replace(record, token_values={**record.token_values, OLD: record.token_values["sampler_logprobs"]})
            for record in records
        ]

    def select(self, records: Sequence[TokenizedRecord]) -> ResponseSelection:
        """Choose the responses to train on, from records with advantages, and draw the sample for the metrics."""
        settings = self.config.method
        balancer = self.learner.balancer
        can_skip = self.config.skip_zero_gradients and self.policy_gradient.is_sum_over_responses
        if can_skip and not (balancer and balancer.coefficient):
            # `target_kl` ends a rollout's steps early, so its KL must not be an estimate.
            only_advantages = self.policy_gradient.has_only_advantages(settings) and settings.target_kl is None
            trained = find_responses_with_gradient(records, only_advantages=only_advantages)
        else:
            trained = np.ones((len(records), len(records[0].responses)), dtype=bool)
        weights = self._draw_sample(records, trained)
        return ResponseSelection(trained, weights, self._lacks_reference(records) and settings.kl == 0)

    def _draw_sample(self, records: Sequence[TokenizedRecord], trained: np.ndarray) -> np.ndarray:
        """Return the [G, N] weights of a sample of each step's trained, skipped and masked responses."""
        kinds = trained + 2 * find_responses_with_gradient(records, only_advantages=False)
        generator = np.random.default_rng([self.config.seed, self.rollout, 2])
        share = self.config.metric_sample
        weights = draw_metric_sample(kinds, self._first_pass(records), share, generator)
        if self.config.method.passes == 1:
            return weights
        # Later passes regroup the prompts, so each prompt needs a sample of its own skipped responses.
        by_prompt = draw_metric_sample(kinds, [[g] for g in range(len(records))], share, generator, least=1)
        return np.where(trained, weights, by_prompt)

    def add_for_steps(self, records: Sequence[TokenizedRecord], selection: ResponseSelection) -> list[TokenizedRecord]:
        """Add the log-probabilities that the steps read for the selected responses and cannot compute themselves."""
        first_pass = self._first_pass(records)
        if self._lacks_reference(records):
            records = self._add_reference(records, selection, first_pass)
        if OLD in records[0].token_values or len(self.groups) == 1:
            return list(records)
        placeholders = np.zeros(selection.trained.shape)
        placeholders[list(first_pass[0])] = np.nan
        records = add_response_values(records, OLD, placeholders)
        actor = self.learner.actor.eval()
        return self._measure_responses(records, selection.metric_weights > 0, first_pass[1:], OLD, actor)

    def _add_reference(
        self, records: Sequence[TokenizedRecord], selection: ResponseSelection, groups: Sequence[Sequence[int]]
    ) -> list[TokenizedRecord]:
        assert self._reference is not None
        wanted = selection.reference_weights > 0
        # A KL term in the loss is exactly 0 at the start only if the batches are packed as in the step.
        masks = [wanted] if selection.samples_reference else [selection.trained, wanted & ~selection.trained]
        measured = add_response_values(records, REFERENCE, np.zeros(wanted.shape))
        for mask in masks:
            measured = self._measure_responses(measured, mask, groups, REFERENCE, self._reference)
        return measured

    @property
    def _reference(self) -> Callable[[Batch], Tensor] | None:
        return self.learner.reference if self.config.measures_reference else None

    def _lacks_reference(self, records: Sequence[TokenizedRecord]) -> bool:
        return self._reference is not None and REFERENCE not in records[0].token_values

    @property
    def _has_kl_in_reward(self) -> bool:
        return self.policy_gradient.kl_in_reward(self.config.method) and self.learner.coefficients["kl"] > 0

    @property
    def _recomputes_all(self) -> bool:
        """Whether the policy reads all responses before the advantages are computed."""
        mode = self.config.method.old_logprobs
        if mode != "auto":
            return bool(mode == "recomputed")
        needs_old = len(self.groups) > 1 or (self.truncated and self._reference is not None)
        runs_anyway = self.learner.actor.value_head is not None
        read_early = self.has_callbacks or not self.policy_gradient.has_standard_advantages
        return self._has_kl_in_reward or (needs_old and (read_early or runs_anyway))

    def _first_pass(self, records: Sequence[TokenizedRecord]) -> Sequence[Sequence[int]]:
        return self.groups[: -(-len(records) // self.config.prompts_per_step)]

    def _measure(
        self,
        records: Sequence[TokenizedRecord],
        groups: Sequence[Sequence[int]],
        measure: Callable[[Batch], dict[str, Tensor]],
    ) -> list[TokenizedRecord]:
        temperature = self.learner.temperature
        return self.learner.measured(records, groups, measure, temperature=temperature, should_stop=self.should_stop)

    def _measure_responses(
        self,
        records: Sequence[TokenizedRecord],
        mask: np.ndarray,
        groups: Sequence[Sequence[int]],
        name: str,
        model: Callable[[Batch], Tensor],
    ) -> list[TokenizedRecord]:
        """Set the values `name` to the model's log-probabilities, for the responses of `groups` in the [G, N] mask."""
        kept = keep_responses(records, mask)
        position = {g: i for i, g in enumerate(kept)}
        kept_groups = [[position[g] for g in group if g in kept] for group in groups]
        measured = self._measure(
            list(kept.values()), list(filter(None, kept_groups)), lambda batch: {name: model(batch)}
        )
        changed = list(records)
        for g, part in zip(kept, measured, strict=True):
            arrays = list(records[g].token_values[name])
            for n, values in zip(np.flatnonzero(mask[g]), part.token_values[name], strict=True):
                arrays[n] = values
            changed[g] = replace(records[g], token_values={**records[g].token_values, name: tuple(arrays)})
        return changed
