"""Loss reduction: token weights normalised over a whole optimizer step, so that gradient accumulation is exact."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from preftune.data.packing.tokenized_record import TokenizedRecord


@dataclass(frozen=True)
class StepTotals:
    """The denominators of every loss: counts over all micro-batches and ranks of an optimizer step."""

    tokens: float
    """Tokens in the loss, each times the weight of its response."""
    responses: int
    """Responses, without those that no judge could score."""
    prompts: int

    @staticmethod
    def of(tokenized: Sequence[TokenizedRecord]) -> StepTotals:
        """Count the tokens, responses and prompts of these records."""
        tokens = sum(float(_weighted_token_counts(record).sum()) for record in tokenized)
        return StepTotals(tokens, sum(map(_count_scored_responses, tokenized)), len(tokenized))


def _count_scored_responses(record: TokenizedRecord) -> int:
    """Count the responses that enter a mean over responses."""
    if record.weights is None:
        return len(record.responses)
    unscored = np.isnan(record.scores) & (record.weights == 0)
    return len(record.responses) - int(unscored.sum())


def _weighted_token_counts(record: TokenizedRecord) -> np.ndarray:
    """Return the [N] weighted token counts of the responses."""
    tokens = np.array([record.loss_tokens(n) for n in range(len(record.responses))], dtype=float)
    return tokens if record.weights is None else tokens * record.weights


def by_token(tokenized: Sequence[TokenizedRecord], totals: StepTotals) -> np.ndarray:
    """Weight every response token of the step equally."""
    return _expand_to_tokens(tokenized, lambda record, n: 1.0 / max(totals.tokens, 1e-9))


def by_response(tokenized: Sequence[TokenizedRecord], totals: StepTotals) -> np.ndarray:
    """Weight every response of the step equally, whatever its length."""
    return _expand_to_tokens(tokenized, lambda record, n: 1.0 / record.loss_tokens(n) / max(totals.responses, 1))


def by_prompt(tokenized: Sequence[TokenizedRecord], totals: StepTotals) -> np.ndarray:
    """Weight every prompt of the step equally, however many responses it has."""
    prompts = max(totals.prompts, 1)
    return _expand_to_tokens(tokenized, lambda record, n: 1.0 / record.loss_tokens(n) / len(record.responses) / prompts)


def _expand_to_tokens(
    tokenized: Sequence[TokenizedRecord], weight: Callable[[TokenizedRecord, int], float]
) -> np.ndarray:
    """Return [M] token weights: `weight(record, n)` times the response's weight, on each of its loss tokens."""
    parts = []
    for record in tokenized:
        for n in range(len(record.responses)):
            response_weight = 1.0 if record.weights is None else float(record.weights[n])
            parts.append(np.full(record.loss_tokens(n), weight(record, n) * response_weight))
    return np.concatenate(parts)


Reduction = Callable[[Sequence[TokenizedRecord], StepTotals], np.ndarray]
"""A function that returns the [M] token weights of records, given the totals of the step."""
