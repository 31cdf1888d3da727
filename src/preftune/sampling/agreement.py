"""Sampler-trainer mismatch: compare log-probabilities on sampled responses, and verify weight syncs on a probe text."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Self

import numpy as np
import torch

from preftune.data.packing.images import get_prompt_images
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.errors import UserError
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.models.values import compute_token_values
from preftune.sampling.samples import Sample

PROBE_TEXT = (
    "Late in the autumn the ferry stopped at seven small harbours, "
    "and at each of them the captain handed over letters, flour and news. "
    "How many days did the whole journey take, "
    "if every stop lasted four hours and the sea between two of them took a night?"
)
"""A fixed text that both the sampler and the trainer score."""
LOGP_TOLERANCE = {torch.float32: 1e-3, torch.bfloat16: 0.15}
"""Largest mean per-token log-probability difference (nats) between two correct implementations, by dtype."""


@dataclass(frozen=True)
class LogpAgreement:
    """Differences between the sampler's and the trainer's log-probabilities of the same tokens."""

    tokens: int
    mean: float
    """Mean absolute difference per token, in nats."""
    most: float
    """Maximum absolute difference."""
    k3: float
    """The k3 estimate of KL(sampler || trainer) per token: the mean of exp(d) - 1 - d, with d = trainer - sampler.

    Never negative, and unbiased for tokens sampled at temperature 1 without truncation (Schulman, Approximating KL
    Divergence, 2020).
    """

    @classmethod
    def of(cls, sampler: Sequence[float] | np.ndarray, trainer: Sequence[float] | np.ndarray) -> Self:
        """Compute the statistics from two sequences of log-probabilities of the same tokens."""
        log_ratio = np.asarray(trainer, dtype=float) - np.asarray(sampler, dtype=float)
        if not log_ratio.size:
            raise ValueError("no token to compare")
        distance = np.abs(log_ratio)
        k3 = (np.expm1(log_ratio) - log_ratio).mean()
        return cls(len(log_ratio), float(distance.mean()), float(distance.max()), float(k3))

    def __str__(self) -> str:
        return t(
            "{mean:.2g} nats a token on average, {most:.2g} at most, KL {k3:.2g} ({tokens} tokens)",
            self.mean,
            self.most,
            self.k3,
            self.tokens,
        )


def compute_response_logps(
    model: LanguageModel, prompts: Sequence[Sequence[int]], responses: Sequence[Sequence[int]]
) -> list[np.ndarray]:
    """Return each response's [T] token log-probabilities at temperature 1, given its prompt (both as token ids)."""
    records = [_make_record(prompt, response) for prompt, response in zip(prompts, responses, strict=True)]
    return compute_token_values(model, records)


def compute_probe_logps(model: LanguageModel, probe_ids: Sequence[int]) -> np.ndarray:
    """Return the log-probabilities of the probe text's tokens after the first, as far as the model can read them.

    The model runs in fp32: in bf16, a negligible step changes its rounding by as much as the server's noise, and an
    unmerged adapter rounds differently from a merged one. It uses the architecture's attention, because FlexAttention's
    fp32 kernel needs more shared memory than an RTX 4090 has.
    """
    first, *rest = probe_ids[: model.backbone.max_positions]
    with model.backbone.compute_in_fp32(), model.backbone.unpacked():
        (logps,) = compute_response_logps(model, [[first]], [rest])
    return logps


def _make_record(prompt: Sequence[int], response: Sequence[int]) -> TokenizedRecord:
    prompt_ids = np.asarray(prompt, dtype=np.int64)
    response_ids = np.asarray(response, dtype=np.int64)
    return TokenizedRecord(
        "", "", prompt_ids, (response_ids,), (False,), np.zeros(1), np.zeros((1, 1)), images=get_prompt_images(prompt)
    )


def measure_logp_agreement(model: LanguageModel, samples: Sequence[tuple[Sequence[int], Sample]]) -> LogpAgreement:
    """Compare the log-probabilities in (prompt, sample) pairs with those of the model they should come from."""
    prompts = [prompt for prompt, _ in samples]
    trainer_logps = compute_response_logps(model, prompts, [sample.ids for _, sample in samples])
    return LogpAgreement.of(np.concatenate([sample.logp for _, sample in samples]), np.concatenate(trainer_logps))


def describe_agreement(result: LogpAgreement, compute: torch.dtype) -> str:
    """Return a one-line summary, with a warning if the sampler and the trainer cannot be the same model."""
    line = t("log-probabilities of vLLM and of this model differ by {result}", result)
    if result.mean <= LOGP_TOLERANCE[compute]:
        return line
    return t("[yellow]{line}: is it the same model that is served?[/yellow]", line)


class WeightSyncChecker:
    """Verifies that a server uses the weights it was sent, from both sides' [T] log-probabilities of a probe text.

    A tolerance alone would miss a training step whose effect is below it, so two more conditions are checked: the
    mismatch is not much larger than at the first check, and the served log-probabilities have moved since the last
    check. They need not move by the same amount, because bf16 rounding changes them as much as a small step does.
    """

    def __init__(self, compute: torch.dtype) -> None:
        self.tolerance = LOGP_TOLERANCE[compute]
        self.noise = 0.0
        self.first: np.ndarray | None = None
        self.last: tuple[np.ndarray, np.ndarray] | None = None

    def check(self, served: np.ndarray, new: np.ndarray) -> LogpAgreement:
        """Compare `served` with the trainer's `new` log-probabilities. Raises UserError if the weights differ."""
        result = LogpAgreement.of(served, new)
        wrong = not result.mean <= self.tolerance
        if self.first is None or self.last is None:
            self.first = new
            self.noise = _rms(served - new)
        else:
            served_before, trainer_before = self.last
            step = _rms(new - trainer_before)
            drifted = _rms(served - new) > 4 * self.noise + 0.1 * min(step, _rms(new - self.first))
            stale = step > 0.1 * self.noise and _rms(served - served_before) < 0.1 * step
            wrong = wrong or drifted or stale
        if wrong:
            raise UserError(
                t("the sampler does not serve the new weights: log-probabilities differ by {result}", result),
                where="rollout.engine",
            )
        self.last = served, new
        return result


def _rms(x: np.ndarray) -> float:
    return float(np.sqrt(np.mean(np.square(x))))
