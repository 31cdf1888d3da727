"""Listwise methods that train a policy on a whole ranking of responses: RRHF, PRO, KnowPAT and listwise DPO."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from pydantic import Field

from preftune import losses
from preftune.data.packing.reduction import by_prompt
from preftune.data.packing.tokenized_record import SCORE, TokenizedRecord
from preftune.methods.method import Beta, Method, Options
from preftune.methods.record_loss import Outputs, RecordLoss, always
from preftune.methods.responses import keep_ordered, keep_ranked

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch
    from preftune.losses.metrics import Metrics
    from preftune.losses.ranking import Ranked


class RRHFOptions(Options):
    """Rank responses to align with human feedback."""

    weight: float = Field(
        1.0, gt=0.0, description="weight of the ranking loss next to the SFT loss on the best response"
    )
    length_exponent: float = Field(
        1.0,
        ge=0.0,
        description="a response's log-probability is divided by its length to this power: 1 gives the mean, 0 the sum",
    )
    sft_reduction: Literal["mean", "sum"] = Field(
        "mean", description="SFT loss of the best response: mean over its tokens, or their sum as in the paper"
    )


class PROOptions(Options):
    """Preference ranking optimisation."""

    sft_weight: float = Field(
        0.05,
        ge=0.0,
        description=(
            "weight of the SFT loss on the best response (sum over its tokens), multiplied by (responses - 1) squared"
        ),
    )
    temperatures: Literal["none", "score_gaps"] = Field(
        "none", description="score_gaps weighs each contrast by the difference of the numeric scores, as in the paper"
    )


class KnowPATOptions(Options):
    """Knowledgeable preference alignment."""

    weight: float = Field(
        0.01, gt=0.0, description="weight of the preference loss next to the SFT loss on the best response"
    )


class ListwiseDPOOptions(Options):
    """DPO of whole rankings."""

    beta: Beta = 0.1


# ---------------------------------------------------------------- losses


def _to_ranked(out: Outputs, batch: Batch) -> Ranked:
    assert out.token_logprobs is not None
    order = batch.preference > batch.preference.mT
    return losses.ranking.Ranked(
        batch.per_response(out.token_logprobs), batch.length, order, batch.best, batch.prompt_weight
    )


def _rrhf_loss(out: Outputs, batch: Batch, options: RRHFOptions) -> tuple[Tensor, Metrics]:
    return losses.ranking.rrhf(
        _to_ranked(out, batch), options.weight, options.length_exponent, options.sft_reduction == "sum"
    )


def _pro_loss(out: Outputs, batch: Batch, options: PROOptions) -> tuple[Tensor, Metrics]:
    ratings = None
    if options.temperatures == "score_gaps" and batch.target_ratings is not None:
        ratings = batch.target_ratings[..., 0]
    return losses.ranking.pro(_to_ranked(out, batch), options.sft_weight, ratings)


def _knowpat_loss(out: Outputs, batch: Batch, options: KnowPATOptions) -> tuple[Tensor, Metrics]:
    return losses.ranking.knowpat(_to_ranked(out, batch), options.weight)


def _listwise_dpo_loss(out: Outputs, batch: Batch, options: ListwiseDPOOptions) -> tuple[Tensor, Metrics]:
    assert out.reference_logprobs is not None
    return losses.ranking.listwise_dpo(_to_ranked(out, batch), out.reference_logprobs, options.beta)


def _keep_for_pro(record: TokenizedRecord, options: PROOptions) -> TokenizedRecord | str:
    """Select as `keep_ranked` does. With temperatures, the numeric scores override any other ranking."""
    if options.temperatures == "none":
        return keep_ranked(record, options)
    ratings = record.ratings.get(SCORE, record.ratings.get("overall"))
    if ratings is None:
        return "no_score_gaps"
    # Only differences matter, and single precision is most accurate near 0.
    from_best = (ratings - np.nanmax(ratings))[:, None]
    kept = keep_ranked(replace(record, scores=ratings, target_ratings=from_best), options)
    if isinstance(kept, str):
        return "no_score_gaps"
    return kept


def _expected_initial_listwise_loss(records: Sequence[TokenizedRecord], options: Any) -> float:
    """Return the loss at equal rewards: each stage adds the log of the responses left, ln N! in total without ties."""
    below = [record.preference.sum(1) for record in records]
    return sum(math.log1p(count) for counts in below for count in counts) / len(records)


# ---------------------------------------------------------------- methods

_NEEDS = "two or more responses with ranks, scores or comparisons, not all tied"

ROWS = (
    Method(
        name="rrhf",
        title="Rank responses to align with human feedback",
        paper="2304.05302",
        summary=(
            "SFT on the best response, plus a penalty where a worse response is more likely than a better one; no "
            "reference model"
        ),
        when=(
            "Use it for several scored responses a prompt, with memory for one model only. Pairs in the right order "
            "have no gradient."
        ),
        needs=_NEEDS,
        options=RRHFOptions,
        defaults={"lr": 2e-5},
        loss=RecordLoss(
            function=_rrhf_loss,
            select_responses=keep_ordered,  # where annotators compared pairs, the sum is over those pairs
            reduction=by_prompt,
            best_metric=("accuracy", "max"),
        ),
    ),
    Method(
        name="pro",
        title="Preference ranking optimisation",
        paper="2306.17492",
        summary="contrast the best response with all others, the second with the rest, and so on; no reference model",
        when=(
            "Use it for rankings of three or more responses. For pairs use `simpo` or `dpo`: this loss has no limit "
            "there."
        ),
        needs=f"{_NEEDS}; numeric scores for `method.temperatures`",
        options=PROOptions,
        defaults={"lr": 5e-6},
        loss=RecordLoss(
            function=_pro_loss,
            select_responses=_keep_for_pro,
            reduction=by_prompt,
            best_metric=("accuracy", "max"),
        ),
    ),
    Method(
        name="knowpat",
        title="Knowledgeable preference alignment",
        paper="2311.06503",
        summary=(
            "SFT on the best response, plus a small loss that makes better responses likely and worse ones unlikely"
        ),
        when=(
            "Use it to teach a special domain, with worse answers from weaker models or wrong facts. Most of its "
            "gradient is SFT."
        ),
        needs=_NEEDS,
        options=KnowPATOptions,
        loss=RecordLoss(
            function=_knowpat_loss,
            select_responses=keep_ranked,
            reduction=by_prompt,
        ),
    ),
    Method(
        name="dpo_listwise",
        title="Direct preference optimisation, listwise",
        paper="2305.18290",
        summary="DPO of whole rankings, by the Plackett-Luce model",
        when=(
            "Use it for rankings that one person made at once. For pairs it is `dpo`, which is also better for "
            "separate comparisons."
        ),
        needs=_NEEDS,
        options=ListwiseDPOOptions,
        reference=always,
        defaults={"lr": 1e-6},
        loss=RecordLoss(
            function=_listwise_dpo_loss,
            select_responses=keep_ranked,
            reduction=by_prompt,
            best_metric=("accuracy", "max"),
            first_loss=_expected_initial_listwise_loss,
        ),
    ),
)
