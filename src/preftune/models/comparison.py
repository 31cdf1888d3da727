"""Compares a student's distribution of each token with a teacher's, without the logits of all positions in memory at once."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from preftune.data.packing.batch import Batch
from preftune.losses.kl import divergence, with_rest
from preftune.models.logprobs import CHUNK_BYTES, GPU_CHUNK_BYTES, KEPT_BYTES, finish_logits
from preftune.models.policy import LanguageModel, language_head

ARRAYS = 4
"""Arrays of the size of the logits that a comparison keeps for its backward pass."""


@dataclass(frozen=True)
class Predictions:
    """What makes a model's log-probabilities of M tokens, V in its vocabulary: hidden states and the language head."""

    hidden: Tensor
    """[M, D]"""
    weight: Tensor
    """[V, D]"""
    options: dict[str, Any]
    """Bias, scale, soft cap and type of the products."""
    swapped: tuple[int, int] | None = None
    """Two tokens of which each stands for the other: what ends a turn for the student, and for the teacher."""

    @classmethod
    def of(cls, model: LanguageModel, batch: Batch, swapped: tuple[int, int] | None = None) -> Predictions:
        """Those of the batch's tokens in the loss, at its temperature."""
        batch = batch.predicting
        return cls.of_states(model, model.states(batch), batch, swapped)

    @classmethod
    def of_states(
        cls, model: LanguageModel, states: Tensor, batch: Batch, swapped: tuple[int, int] | None = None
    ) -> Predictions:
        """The same from the [T, D] hidden states of `batch.predicting`."""
        weight, options = language_head(model.backbone)
        options["scale"] /= batch.temperature
        return cls(states.index_select(0, batch.predict), weight, options, swapped)

    def logprobs(self, rows: slice, vocabulary: int) -> Tensor:
        """[B, V] log-probabilities of the first `vocabulary` tokens at some of the places: models may have unused ones behind them."""
        compute = self.options["compute"]
        products = self.hidden[rows].to(compute) @ self.weight[:vocabulary].to(compute).T
        bias = self.options["bias"]
        logits = finish_logits(products, None if bias is None else bias[:vocabulary], self.options["softcap"])
        if self.swapped is not None:
            logits = logits.clone()
            logits[:, list(self.swapped)] = logits[:, list(reversed(self.swapped))]
        return torch.log_softmax(
            logits.to(torch.promote_types(logits.dtype, torch.float32)) * self.options["scale"], -1
        )


@dataclass(frozen=True)
class TopTokens:
    """A teacher's likeliest tokens, as they were recorded."""

    ids: Tensor
    """[M, K]"""
    logprobs: Tensor
    """[M, K]"""


@dataclass(frozen=True)
class Compared:
    """Of M tokens."""

    logprobs: Tensor
    """[M] under the student."""
    entropy: Tensor
    """[M] of the student's distribution, in nats."""
    divergence: Tensor
    """[M] of the student's distribution from the teacher's."""
    teacher_logprobs: Tensor | None = None
    """[M] under the teacher, where it told all its log-probabilities."""


def compare(student: Predictions, targets: Tensor, teacher: Predictions | TopTokens, mix: float) -> Compared:
    """The student's log-probabilities of `targets` [M], and how far its distributions are from the teacher's (see `losses.kl`).

    The student's have a gradient. Where it would take much memory, the logits are computed again in the backward pass.
    """
    size = len(student.weight)
    rows = max(1, (CHUNK_BYTES if student.hidden.device.type == "cpu" else GPU_CHUNK_BYTES) // (4 * size))
    if ARRAYS * len(targets) * size * 4 <= KEPT_BYTES or not torch.is_grad_enabled():
        parts = [_compare(student, targets, teacher, mix, slice(at, at + rows)) for at in range(0, len(targets), rows)]
    else:
        parts = [
            checkpoint(
                _compare,
                student,
                targets,
                teacher,
                mix,
                slice(at, at + rows),
                use_reentrant=False,
                preserve_rng_state=False,
            )
            for at in range(0, len(targets), rows)
        ]
    joined = [None if each[0] is None else torch.cat(each) for each in zip(*parts, strict=True)]
    return Compared(*joined)  # type: ignore[arg-type]


def _compare(
    student: Predictions, targets: Tensor, teacher: Predictions | TopTokens, mix: float, rows: slice
) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    """The fields of `Compared` at some of the places."""
    if isinstance(teacher, Predictions):
        vocabulary = min(len(student.weight), len(teacher.weight))
        with torch.no_grad():
            theirs = teacher.logprobs(rows, vocabulary)
        ours = student.logprobs(rows, vocabulary)
        apart, told = divergence(ours, theirs, mix), _picked(theirs, targets[rows])
    else:
        ours = student.logprobs(rows, len(student.weight))
        apart = divergence(with_rest(ours.gather(1, teacher.ids[rows])), with_rest(teacher.logprobs[rows]), mix)
        told = None
    return _picked(ours, targets[rows]), -torch.linalg.vecdot(ours.exp(), ours), apart, told


def _picked(logprobs: Tensor, targets: Tensor) -> Tensor:
    return logprobs.gather(1, targets.unsqueeze(1)).squeeze(1)


@torch.no_grad()
def picked(predictions: Predictions, targets: Tensor, vocabulary: int) -> Tensor:
    """[M] log-probabilities of `targets` [M] among the first `vocabulary` tokens."""
    rows = max(1, CHUNK_BYTES // (4 * len(predictions.weight)))
    size = min(vocabulary, len(predictions.weight))
    places = [slice(at, at + rows) for at in range(0, len(targets), rows)]
    return torch.cat([_picked(predictions.logprobs(place, size), targets[place]) for place in places])


@torch.no_grad()
def top_tokens(predictions: Predictions, k: int, vocabulary: int) -> TopTokens:
    """The `k` likeliest tokens at each place, of the student's `vocabulary`."""
    rows = max(1, CHUNK_BYTES // (4 * len(predictions.weight)))
    size = min(vocabulary, len(predictions.weight))
    parts = [
        predictions.logprobs(slice(at, at + rows), size).topk(min(k, size))
        for at in range(0, len(predictions.hidden), rows)
    ]
    return TopTokens(torch.cat([part.indices for part in parts]), torch.cat([part.values for part in parts]))
