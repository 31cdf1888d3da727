"""Which responses of a rollout go through the model: those with a gradient, and a random sample for the metrics.

The choice is stored in the records' `token_values`, so a resumed run repeats it. Records without these values are
trained on whole.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from preftune.data.packing.reduction import Reduction, StepTotals
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.methods.policy_gradient import METRIC_WEIGHTS, REFERENCE_WEIGHTS

HAS_GRADIENT = "has_gradient"
"""1 on the tokens of responses that are trained on, else 0."""
LOSS_WEIGHTS = "loss_weights"
"""Each token's weight in the loss of the whole step, including the skipped responses."""


@dataclass(frozen=True)
class ResponseSelection:
    """The role of each of a rollout's [G, N] responses."""

    trained: np.ndarray
    """True where a response can have a gradient."""
    sample_weights: np.ndarray
    """The number of responses that each one represents in an estimate; 0 outside the sample."""
    samples_reference: bool
    """Whether the reference model reads only the sample."""

    @property
    def metric_weights(self) -> np.ndarray:
        """The weights in metrics of the policy, which reads all trained responses and the sample of the others."""
        return np.where(self.trained, 1.0, self.sample_weights)

    @property
    def reference_weights(self) -> np.ndarray:
        """The weights in metrics that need the reference model."""
        return self.sample_weights if self.samples_reference else self.metric_weights

    @property
    def is_estimate(self) -> bool:
        """Whether some metric does not cover all responses."""
        return not self.reference_weights.all()

    def mark(self, records: Sequence[TokenizedRecord]) -> list[TokenizedRecord]:
        """Store the selection in the records, unless it leaves nothing out."""
        if self.trained.all() and not self.is_estimate:
            return list(records)
        records = add_response_values(records, HAS_GRADIENT, self.trained)
        records = add_response_values(records, METRIC_WEIGHTS, self.metric_weights)
        return add_response_values(records, REFERENCE_WEIGHTS, self.reference_weights)

    def summarize(self) -> dict[str, float]:
        """Return the share of skipped responses and, if metrics are estimates, the size of their sample."""
        metrics = {"skipped_responses": float(1 - self.trained.mean())}
        if self.is_estimate:
            metrics["metric_sample"] = float(np.count_nonzero(self.reference_weights))
        return metrics


def find_responses_with_gradient(records: Sequence[TokenizedRecord], *, only_advantages: bool) -> np.ndarray:
    """Return the [G, N] mask of responses that count in the loss.

    With `only_advantages`, the loss is a multiple of the advantages, so one of these must also differ from 0.
    """
    counted = np.array([record.weights for record in records]) > 0
    if not only_advantages:
        return counted
    has_advantage = [[values.any() for values in record.token_values["advantages"]] for record in records]
    return np.logical_and(counted, has_advantage)


def draw_metric_sample(
    kinds: np.ndarray, groups: Sequence[Sequence[int]], share: float, generator: np.random.Generator, least: int = 2
) -> np.ndarray:
    """Return the [G, N] weights of a stratified sample: a `share` of each group's responses of each of the `kinds`.

    A stratum's sample is a run of at `least` so many neighbours from a random start. Every response is equally likely
    to be in it, and neighbours share the pass over their prompt.
    """
    weights = np.zeros(kinds.size)
    cells = np.arange(kinds.size).reshape(kinds.shape)
    for rows in map(list, groups):
        for kind in np.unique(kinds[rows]):
            stratum = cells[rows][kinds[rows] == kind]
            size = min(len(stratum), max(least, math.ceil(share * len(stratum))))
            start = int(generator.integers(len(stratum)))
            weights[np.roll(stratum, -start)[:size]] = len(stratum) / size
    return weights.reshape(kinds.shape)


def split_step(
    records: Sequence[TokenizedRecord], reduction: Reduction
) -> tuple[list[TokenizedRecord], list[TokenizedRecord]]:
    """Return the marked records of a step with their trained responses, and with the sample of the skipped ones.

    Both carry the token weights of the whole step, which `get_stored_weights` returns, so skipping changes no gradient.
    """
    totals = StepTotals.of(records)
    trained = get_response_values(records, HAS_GRADIENT) > 0
    records = add_response_values(records, METRIC_WEIGHTS, _calibrate_metric_weights(records, trained))
    weighted = [_with_loss_weights(record, reduction([record], totals)) for record in records]
    if not trained.any():
        # A zero gradient is not the same as none: the optimizer still applies its momentum and weight decay.
        sizes = np.array([[len(record.prompt) + len(ids) for ids in record.responses] for record in records])
        trained.flat[sizes.argmin()] = True
    sampled = ~trained & (get_response_values(records, METRIC_WEIGHTS) > 0)
    return list(keep_responses(weighted, trained).values()), list(keep_responses(weighted, sampled).values())


def _calibrate_metric_weights(records: Sequence[TokenizedRecord], trained: np.ndarray) -> np.ndarray:
    """Return [G, N] metric weights with which the sample represents exactly the step's skipped tokens.

    A metric that is 0 on all of those, such as PPO's clip fraction, is then exact.
    """
    weights = get_response_values(records, METRIC_WEIGHTS)
    skipped = ~trained & find_responses_with_gradient(records, only_advantages=False)
    tokens = np.array([[record.loss_tokens(n) for n in range(len(record.responses))] for record in records])
    represented = (weights * tokens)[skipped].sum()
    if represented:
        weights[skipped] *= tokens[skipped].sum() / represented
    return weights


def get_stored_weights(records: Sequence[TokenizedRecord], totals: StepTotals) -> np.ndarray:
    """Return the [M] token weights that `split_step` stored. This is a `Reduction`."""
    return np.concatenate([weights for record in records for weights in record.token_values[LOSS_WEIGHTS]])


def _with_loss_weights(record: TokenizedRecord, weights: np.ndarray) -> TokenizedRecord:
    lengths = [record.loss_tokens(n) for n in range(len(record.responses))]
    per_response = tuple(np.split(weights, np.cumsum(lengths)[:-1]))
    return replace(record, token_values={**record.token_values, LOSS_WEIGHTS: per_response})


def keep_responses(records: Sequence[TokenizedRecord], mask: np.ndarray) -> dict[int, TokenizedRecord]:
    """Return the records, by index, with only the responses in the [G, N] `mask`. Those with none are left out."""
    return {g: records[g].keep(np.flatnonzero(row).tolist()) for g, row in enumerate(mask) if row.any()}


def add_response_values(records: Sequence[TokenizedRecord], name: str, values: np.ndarray) -> list[TokenizedRecord]:
    """Add per-token values that repeat each response's entry of the [G, N] `values`."""
    changed = []
    for record, row in zip(records, values, strict=True):
        arrays = tuple(np.full(record.loss_tokens(n), float(value)) for n, value in enumerate(row))
        changed.append(replace(record, token_values={**record.token_values, name: arrays}))
    return changed


def get_response_values(records: Sequence[TokenizedRecord], name: str) -> np.ndarray:
    """Return the [G, N] non-negative values that `add_response_values` added; 0 for a response without tokens."""
    return np.array([[values.max(initial=0.0) for values in record.token_values[name]] for record in records])


def awaits_old_logprobs(records: Sequence[TokenizedRecord]) -> bool:
    """Return whether the old log-probabilities of these records are NaN, which leaves them to the first step."""
    arrays = [values for record in records for values in record.token_values.get("old_logprobs", ())]
    return bool(arrays) and all(np.isnan(values).all() for values in arrays)
