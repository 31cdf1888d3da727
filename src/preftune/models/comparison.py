"""Divergence between a student's and a teacher's token distributions for distillation, chunked to save memory."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from preftune.data.packing.batch import Batch
from preftune.losses.kl import divergence, with_rest
from preftune.models.logprobs import CHUNK_BYTES, GPU_CHUNK_BYTES, KEPT_BYTES, apply_bias_and_softcap
from preftune.models.policy import LanguageModel, get_language_head
from preftune.utils.device import is_gpu

SAVED_LOGIT_ARRAYS = 4
"""Number of logits-sized arrays that a comparison keeps for its backward pass."""


@dataclass(frozen=True)
class Predictions:
    """Hidden states and language head, from which the log-probabilities of M tokens over V entries are computed."""

    hidden: Tensor
    """[M, D]"""
    weight: Tensor
    """[V, D]"""
    options: dict[str, Any]
    """Bias, scale, soft cap and compute dtype."""
    swapped: tuple[int, int] | None = None
    """Two tokens whose logits are swapped: the student's and the teacher's end-of-turn token."""

    @classmethod
    def of(cls, model: LanguageModel, batch: Batch, swapped: tuple[int, int] | None = None) -> Predictions:
        """Run the model and return its predictions for the batch's loss tokens, at the batch's temperature."""
        batch = batch.predicting
        return cls.from_hidden_states(model, model.states(batch), batch, swapped)

    @classmethod
    def from_hidden_states(
        cls, model: LanguageModel, states: Tensor, batch: Batch, swapped: tuple[int, int] | None = None
    ) -> Predictions:
        """Return the predictions for the loss tokens from the [T, D] hidden states of `batch.predicting`."""
        weight, options = get_language_head(model.backbone)
        options["scale"] /= batch.temperature
        return cls(states.index_select(0, batch.predict), weight, options, swapped)

    def logprobs(self, rows: slice, vocabulary: int) -> Tensor:
        """Compute [B, V] log-probabilities at the positions `rows`.

        Only the first `vocabulary` tokens count: models may have unused ones after them.
        """
        compute = self.options["compute"]
        products = self.hidden[rows].to(compute) @ self.weight[:vocabulary].to(compute).T
        bias = self.options["bias"]
        if bias is not None:
            bias = bias[:vocabulary]
        logits = apply_bias_and_softcap(products, bias, self.options["softcap"])
        if self.swapped is not None:
            logits = logits.clone()
            logits[:, list(self.swapped)] = logits[:, list(reversed(self.swapped))]
        logits = logits.to(torch.promote_types(logits.dtype, torch.float32))
        return torch.log_softmax(logits * self.options["scale"], -1)


@dataclass(frozen=True)
class TopTokens:
    """A teacher's recorded top-k tokens."""

    ids: Tensor
    """[M, K]"""
    logprobs: Tensor
    """[M, K]"""


@dataclass(frozen=True)
class TeacherComparison:
    """The result of comparing student and teacher at M tokens."""

    logprobs: Tensor
    """[M] under the student."""
    entropy: Tensor
    """[M] of the student's distribution, in nats."""
    divergence: Tensor
    """[M] of the student's distribution from the teacher's."""
    teacher_logprobs: Tensor | None = None
    """[M] under the teacher, if its full distribution is available."""


def compare_with_teacher(
    student: Predictions, targets: Tensor, teacher: Predictions | TopTokens, mix: float
) -> TeacherComparison:
    """Compute the student's log-probabilities of `targets` [M] and its divergence from the teacher (see `losses.kl`).

    The student's results have a gradient. If keeping the logits would take much memory, they are recomputed in the
    backward pass.
    """
    size = len(student.weight)
    chunk_bytes = GPU_CHUNK_BYTES if is_gpu(student.hidden.device) else CHUNK_BYTES
    chunks = _split_rows(len(targets), size, chunk_bytes)
    if SAVED_LOGIT_ARRAYS * len(targets) * size * 4 <= KEPT_BYTES or not torch.is_grad_enabled():
        parts = [_compare_chunk(student, targets, teacher, mix, rows) for rows in chunks]
    else:
        parts = [
            checkpoint(
                _compare_chunk, student, targets, teacher, mix, rows, use_reentrant=False, preserve_rng_state=False
            )
            for rows in chunks
        ]
    fields = [None if field[0] is None else torch.cat(field) for field in zip(*parts, strict=True)]
    return TeacherComparison(*fields)  # type: ignore[arg-type]


def _split_rows(count: int, vocabulary: int, chunk_bytes: int) -> list[slice]:
    """Split `count` positions into chunks whose fp32 logits take at most `chunk_bytes`, with at least one row each."""
    rows = max(1, chunk_bytes // (4 * vocabulary))
    return [slice(start, start + rows) for start in range(0, count, rows)]


def _compare_chunk(
    student: Predictions, targets: Tensor, teacher: Predictions | TopTokens, mix: float, rows: slice
) -> tuple[Tensor, Tensor, Tensor, Tensor | None]:
    """Compute the fields of `TeacherComparison` at the positions `rows`."""
    if isinstance(teacher, Predictions):
        vocabulary = min(len(student.weight), len(teacher.weight))
        with torch.no_grad():
            teacher_logp = teacher.logprobs(rows, vocabulary)
        student_logp = student.logprobs(rows, vocabulary)
        divergences = divergence(student_logp, teacher_logp, mix)
        teacher_targets = _gather_targets(teacher_logp, targets[rows])
    else:
        student_logp = student.logprobs(rows, len(student.weight))
        student_top = with_rest(student_logp.gather(1, teacher.ids[rows]))
        divergences = divergence(student_top, with_rest(teacher.logprobs[rows]), mix)
        teacher_targets = None
    student_targets = _gather_targets(student_logp, targets[rows])
    entropy = -torch.linalg.vecdot(student_logp.exp(), student_logp)
    return student_targets, entropy, divergences, teacher_targets


def _gather_targets(logprobs: Tensor, targets: Tensor) -> Tensor:
    return logprobs.gather(1, targets.unsqueeze(1)).squeeze(1)


@torch.no_grad()
def compute_target_logprobs(predictions: Predictions, targets: Tensor, vocabulary: int) -> Tensor:
    """Compute the [M] log-probabilities of `targets` [M] among the first `vocabulary` tokens."""
    size = min(vocabulary, len(predictions.weight))
    chunks = _split_rows(len(targets), len(predictions.weight), CHUNK_BYTES)
    return torch.cat([_gather_targets(predictions.logprobs(rows, size), targets[rows]) for rows in chunks])


@torch.no_grad()
def find_top_tokens(predictions: Predictions, k: int, vocabulary: int) -> TopTokens:
    """Return the `k` most likely tokens at each position, among the student's `vocabulary`."""
    size = min(vocabulary, len(predictions.weight))
    chunks = _split_rows(len(predictions.hidden), len(predictions.weight), CHUNK_BYTES)
    parts = [predictions.logprobs(rows, size).topk(min(k, size)) for rows in chunks]
    return TopTokens(torch.cat([part.indices for part in parts]), torch.cat([part.values for part in parts]))
