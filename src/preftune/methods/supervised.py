"""Supervised fine-tuning (SFT), optionally weighted by score."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Literal

import numpy as np
from pydantic import Field, model_validator

from preftune import losses
from preftune.config.file import refuse
from preftune.data.packing.reduction import by_token
from preftune.data.packing.tokenized_record import SCORE, TokenizedRecord
from preftune.errors import UserError
from preftune.language import t
from preftune.methods.method import Method, Options
from preftune.methods.record_loss import Outputs, RecordLoss
from preftune.methods.responses import keep_best, keep_desirable

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch
    from preftune.losses.metrics import Metrics


class SFTOptions(Options):
    """Supervised fine-tuning."""

    turns: Literal["last", "all"] = Field(
        "all",
        description=(
            "which assistant turns of a conversation are trained on: all, or only the last one; with `weights` always "
            "the last, because earlier turns have no score"
        ),
    )
    responses: Literal["best", "all"] = Field(
        "best", description="which of several ranked responses are trained on; those with `label: false` never are"
    )
    weights: Literal["none", "score", "exp_score"] = Field(
        "none", description="weight of a response's tokens: 1, its score, or exp(score / temperature)"
    )
    temperature: float | None = Field(None, gt=0, description="temperature for `weights: exp_score`; null is 1")

    @model_validator(mode="after")
    def _consistent(self) -> SFTOptions:
        why = "`temperature` has no effect without `weights: exp_score`"
        refuse(self.temperature is not None and self.weights != "exp_score", "method.temperature", why)
        return self


MAX_EXPONENT = 20.0
"""Largest |score / temperature| for exp_score: beyond it one response would outweigh all others of a step."""


def _select_sft_responses(record: TokenizedRecord, options: SFTOptions) -> TokenizedRecord | str:
    if options.responses == "all":
        kept = keep_desirable(record, options)
    else:
        kept = keep_best(record, options)
    if options.weights == "none" or isinstance(kept, str):
        return kept
    return _weight_by_score(kept, options)


def _weight_by_score(record: TokenizedRecord, options: SFTOptions) -> TokenizedRecord | str:
    """Weight the responses by score and drop those of weight 0. Raises UserError if a score cannot be a weight."""
    scores = record.ratings.get(SCORE, record.ratings.get("overall"))
    if scores is None or not np.isfinite(scores).all():
        raise UserError(
            "a response has no score to weigh it by",
            where=record.where,
            fix="Score all, or set method.weights to none.",
        )
    if options.weights == "score":
        if scores.min() < 0:
            fix = "Set method.weights to exp_score, or use scores of 0 and more."
            raise UserError(
                t("a response's score is {score:g}, and a weight cannot be negative", scores.min()),
                where=record.where,
                fix=fix,
            )
        weights = scores
    else:
        exponents = scores / (options.temperature or 1.0)
        largest = exponents[np.abs(exponents).argmax()]
        if abs(largest) > MAX_EXPONENT:
            what = t(
                "score / temperature is {largest:g}; beyond {most:g} one response outweighs all others",
                largest,
                MAX_EXPONENT,
            )
            raise UserError(what, where=record.where, fix="Raise method.temperature.")
        weights = np.exp(exponents)
    kept = np.flatnonzero(weights > 0)
    if not len(kept):
        return "no_weight"
    return replace(record, weights=weights).keep(kept.tolist())


def _warn_about_ignored_scores(records: Sequence[TokenizedRecord], options: SFTOptions) -> str | None:
    """Return a warning if responses with different scores are all imitated, without selection or weighting."""
    if options.weights != "none":
        return None
    by_attribute: dict[str, list[float]] = {}
    for record in records:
        if record.selected or record.labels is not None:
            continue
        for attribute, scores in record.ratings.items():
            by_attribute.setdefault(attribute, []).extend(scores[np.isfinite(scores)].tolist())
    for attribute, values in by_attribute.items():
        if len(set(values)) > 1:
            text = (
                "SFT imitates all {n:,} rated responses equally, "
                "although {attribute!r} ranges from {lowest:g} to {highest:g}. "
                "To keep only good ones, run `preftune select threshold` first."
            )
            return t(text, len(values), attribute, min(values), max(values))
    return None


def _sft_loss(out: Outputs, batch: Batch, options: SFTOptions) -> tuple[Tensor, Metrics]:
    assert out.token_logprobs is not None
    return losses.single.negative_log_likelihood(out.token_logprobs, batch.token_weight)


ROWS = (
    Method(
        name="sft",
        title="Supervised fine-tuning",
        aliases=("pt", "pretrain", "pretraining", "instruction_tuning"),
        paper="2203.02155",
        summary="train on the best response of each record with the usual language modelling loss",
        when=(
            "The first step: it teaches the task and the format, and the other methods start from it. It ignores worse "
            "responses."
        ),
        needs="a response; of several ranked ones the best is used",
        options=SFTOptions,
        defaults={"lr": 2e-5},
        loss=RecordLoss(
            function=_sft_loss,
            select_responses=_select_sft_responses,
            reduction=by_token,
            advise=_warn_about_ignored_scores,
            every_turn=lambda options: options.turns == "all" and options.weights == "none",
        ),
    ),
)
