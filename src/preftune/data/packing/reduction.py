"""How the losses of tokens are averaged over an optimizer step: the weight of each token, and the counts that it is made of."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from preftune.data.packing.tokenized_record import TokenizedRecord


@dataclass(frozen=True)
class Totals:
    """Counts over a whole optimizer step, with all its micro-batches and processes: the denominators of every loss."""

    tokens: float
    """Tokens in the loss, each times the weight of its response."""
    responses: int
    """Responses, without those that no judge could score."""
    prompts: int

    @staticmethod
    def of(tokenized: Sequence[TokenizedRecord]) -> Totals:
        """Counts over these records."""
        return Totals(
            sum(float(_tokens_of(t).sum()) for t in tokenized), sum(map(_responses_of, tokenized)), len(tokenized)
        )


def _responses_of(record: TokenizedRecord) -> int:
    """Responses that count in a mean over responses."""
    return len(record.responses) - (
        0 if record.weights is None else int((np.isnan(record.scores) & (record.weights == 0)).sum())
    )


def _tokens_of(record: TokenizedRecord) -> np.ndarray:
    """[N] weighted tokens of each response."""
    tokens = np.array([record.loss_tokens(n) for n in range(len(record.responses))], dtype=float)
    return tokens if record.weights is None else tokens * record.weights


def by_token(tokenized: Sequence[TokenizedRecord], totals: Totals) -> np.ndarray:
    """Every response token of the step has the same weight."""
    return _spread(tokenized, lambda t, n: 1.0 / max(totals.tokens, 1e-9))


def by_response(tokenized: Sequence[TokenizedRecord], totals: Totals) -> np.ndarray:
    """Every response of the step has the same weight, long or short."""
    return _spread(tokenized, lambda t, n: 1.0 / t.loss_tokens(n) / max(totals.responses, 1))


def by_prompt(tokenized: Sequence[TokenizedRecord], totals: Totals) -> np.ndarray:
    """Every prompt of the step has the same weight, however many responses it has."""
    return _spread(tokenized, lambda t, n: 1.0 / t.loss_tokens(n) / len(t.responses) / max(totals.prompts, 1))


def _spread(tokenized: Sequence[TokenizedRecord], weight: Callable[[TokenizedRecord, int], float]) -> np.ndarray:
    """[M] token weights: each response's `weight` on each of its tokens, times the response's own weight."""
    own = lambda t, n: 1.0 if t.weights is None else float(t.weights[n])
    return np.concatenate(
        [np.full(t.loss_tokens(n), weight(t, n) * own(t, n)) for t in tokenized for n in range(len(t.responses))]
    )


Reduction = Callable[[Sequence[TokenizedRecord], Totals], np.ndarray]
"""Gives the [M] token weights of these records, from the totals of the step."""
