"""Compare a sampler's log-probabilities with the trainer's: of sampled responses, and of a text that shows which weights are served."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np
import torch

from preftune.data.packing.images import images_of
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.errors import UserError
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.models.values import token_values
from preftune.sampling.samples import Sample

PROBE = (
    "Late in the autumn the ferry stopped at seven small harbours, and at each of them the captain handed over letters, flour and news. "
    "How many days did the whole journey take, if every stop lasted four hours and the sea between two of them took a night?"
)
"""A text that both sides read."""
TOLERANCE = {torch.float32: 1e-3, torch.bfloat16: 0.15}
"""Mean difference of a token's log-probability (nats) between two correct implementations, at most, by number format."""


@dataclass(frozen=True)
class Agreement:
    """How the log-probabilities of the same tokens differ between sampler and trainer."""

    tokens: int
    mean: float
    """Mean absolute difference per token, in nats."""
    most: float
    """The largest difference."""
    k3: float
    """Estimate of KL(sampler || trainer) per token: the mean of exp(d) - 1 - d, d = trainer - sampler. Never negative, and unbiased for
    tokens sampled at temperature 1 without truncation (Schulman, Approximating KL Divergence, 2020)."""

    @classmethod
    def of(cls, sampler: Sequence[float] | np.ndarray, trainer: Sequence[float] | np.ndarray) -> Self:
        """From two sequences of log-probabilities of the same tokens."""
        d = np.asarray(trainer, dtype=float) - np.asarray(sampler, dtype=float)
        if not d.size:
            raise ValueError("no token to compare")
        return cls(len(d), float(np.abs(d).mean()), float(np.abs(d).max()), float((np.expm1(d) - d).mean()))

    def __str__(self) -> str:
        return t(
            "{mean:.2g} nats a token on average, {most:.2g} at most, KL {k3:.2g} ({tokens} tokens)",
            self.mean,
            self.most,
            self.k3,
            self.tokens,
        )


def response_logps(
    model: LanguageModel, prompts: Sequence[Sequence[int]], responses: Sequence[Sequence[int]]
) -> list[np.ndarray]:
    """[T] log-probability at temperature 1 of each token of each response to its prompt (token ids)."""
    ids = lambda tokens: np.asarray(tokens, dtype=np.int64)
    record = lambda p, r: TokenizedRecord(
        "", "", ids(p), (ids(r),), (False,), np.zeros(1), np.zeros((1, 1)), images=images_of(p)
    )
    return token_values(model, [record(*pair) for pair in zip(prompts, responses, strict=True)])


def agreement(model: LanguageModel, samples: Sequence[tuple[Sequence[int], Sample]]) -> Agreement:
    """Compare samples, each with its prompt, with the model that they should come from."""
    ours = response_logps(model, [prompt for prompt, _ in samples], [sample.ids for _, sample in samples])
    return Agreement.of(np.concatenate([sample.logp for _, sample in samples]), np.concatenate(ours))


def summary(result: Agreement, compute: torch.dtype) -> str:
    """One line for the user, with a warning if sampler and trainer cannot be the same model."""
    line = t("log-probabilities of vLLM and of this model differ by {result}", result)
    return (
        line
        if result.mean <= TOLERANCE[compute]
        else t("[yellow]{line}: is it the same model that is served?[/yellow]", line)
    )


class ServedWeights:
    """Checks that a server uses the weights that it was sent, by a text's [T] log-probabilities on both sides.

    A tolerance alone would miss a training step that changes them by less. So two things are checked besides: the sides differ by little
    more than at the first check, and the served ones have moved since the last. They need not have moved by the same: in bf16, rounding
    changes them as much as a small step does.
    """

    def __init__(self, compute: torch.dtype) -> None:
        self.tolerance = TOLERANCE[compute]
        self.noise = 0.0
        self.first: np.ndarray | None = None
        self.last: tuple[np.ndarray, np.ndarray] | None = None

    def check(self, served: np.ndarray, new: np.ndarray) -> Agreement:
        """How the sides agree; `new` are the trainer's log-probabilities. Raises UserError if other weights are served."""
        result = Agreement.of(served, new)
        wrong = not result.mean <= self.tolerance
        if self.first is None or self.last is None:
            self.first, self.noise = new, _rms(served - new)
        else:
            served_before, before = self.last
            step = _rms(new - before)
            wrong |= _rms(served - new) > 4 * self.noise + 0.1 * min(step, _rms(new - self.first))
            wrong |= step > 0.1 * self.noise and _rms(served - served_before) < 0.1 * step
        if wrong:
            raise UserError(
                t("the sampler does not serve the new weights: log-probabilities differ by {result}", result),
                where="rollout.engine",
            )
        self.last = served, new
        return result


def _rms(x: np.ndarray) -> float:
    return float(np.sqrt(np.mean(np.square(x))))
