"""KTO: training a policy on single responses that are labelled good or bad."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING

import numpy as np
from pydantic import Field, model_validator

from preftune import losses
from preftune.config.file import refuse
from preftune.data.packing.reduction import by_response
from preftune.data.packing.tokenized_record import SCORE, TokenizedRecord
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import t
from preftune.methods.method import Beta, Method, Options
from preftune.methods.record_loss import Outputs, RecordLoss, Survey, always

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch
    from preftune.losses.metrics import Metrics


class KTOOptions(Options):
    """Kahneman-Tversky optimisation."""

    beta: Beta = 0.1
    desirable_weight: float = Field(1.0, gt=0.0, description="weight of the loss of desirable responses")
    undesirable_weight: float = Field(1.0, gt=0.0, description="weight of the loss of undesirable responses")
    threshold: float | None = Field(
        None,
        description="for records without labels: responses with a higher score are desirable, the others undesirable; "
        "null derives labels from preferences",
    )
    dead_band: float | None = Field(
        None, gt=0.0, description="scores within this distance of `threshold` give no label; null is 0"
    )

    @model_validator(mode="after")
    def _consistent(self) -> KTOOptions:
        refuse(
            self.dead_band is not None and self.threshold is None,
            "method.dead_band",
            "`dead_band` has no effect without `threshold`",
        )
        return self


def labels_of(record: TokenizedRecord, options: KTOOptions) -> np.ndarray:
    """[N] 1 desirable, 0 undesirable, NaN neither: the record's own labels, else from scores by `threshold`, else from preferences."""
    if record.labels is not None:
        return record.labels
    return (
        _from_pairs(record.preference)
        if options.threshold is None
        else _from_scores(record, options.threshold, options.dead_band or 0.0)
    )


def _from_scores(record: TokenizedRecord, threshold: float, band: float) -> np.ndarray:
    """Labels by the plain score, or the overall one where there is none. A score equal to the threshold is undesirable."""
    unscored = np.full(len(record.responses), np.nan)
    plain, overall = record.ratings.get(SCORE, unscored), record.ratings.get("overall", unscored)
    score = np.where(np.isnan(plain), overall, plain)
    low = score < threshold - band if band else score <= threshold
    return np.select([score > threshold + band, low], [1.0, 0.0], np.nan)


def _from_pairs(preference: np.ndarray) -> np.ndarray:
    """Desirable: wins pairs and loses none. Undesirable: loses pairs and wins none. All others have no label."""
    beats = preference > preference.T
    wins, loses = beats.any(1), beats.any(0)
    return np.select([wins & ~loses, loses & ~wins], [1.0, 0.0], np.nan)


def keep_labelled(record: TokenizedRecord, options: KTOOptions) -> TokenizedRecord | str:
    """The responses that have a label, or for which one can be derived."""
    labels = labels_of(record, options)
    known = np.flatnonzero(~np.isnan(labels))
    return replace(record, labels=labels).keep(known.tolist()) if len(known) else "no_label"


# ---------------------------------------------------------------- the KL baseline z_0


def mismatched(records: Sequence[TokenizedRecord]) -> list[TokenizedRecord]:
    """Each prompt of the step with the responses of another record, as in the paper those of the next one.

    A record is passed over if it has the same prompt or shares a response with it. Records that no other prompt has taken yet go first,
    so that each is used once where possible. A prompt for which none is left has no pair. Responses are cut so that no pair is longer than
    the step's longest sequence.
    """
    ids: dict[bytes, int] = {}
    prompts = np.array([ids.setdefault(t.prompt.tobytes(), len(ids)) for t in records])
    own: dict[int, set[bytes]] = defaultdict(set)
    holders: dict[bytes, set[int]] = defaultdict(set)
    for i, record in enumerate(records):
        for response in record.responses:
            own[prompts[i]].add(response.tobytes())
            holders[response.tobytes()].add(i)

    @lru_cache(64)
    def others(prompt: int) -> np.ndarray:
        """[records] True for other prompts that share no response with this one."""
        mask = prompts != prompt
        mask[list(set().union(*(holders[response] for response in own[prompt])))] = False
        return mask

    longest = max((len(t.prompt) + len(r) for t in records for r in t.responses), default=0)
    taken = np.zeros(len(records), dtype=bool)
    pairs = []
    for i, record in enumerate(records):
        following = (np.flatnonzero(np.roll(others(prompts[i]), -i - 1)) + i + 1) % len(records)
        for j in following[np.argsort(taken[following], kind="stable")]:
            cut = tuple(r[: longest - len(record.prompt)] for r in records[j].responses)
            if own[prompts[i]].isdisjoint(r.tobytes() for r in cut):
                taken[j] = True
                pairs.append(_unjudged(record, cut))
                break
    return pairs


def _unjudged(record: TokenizedRecord, responses: tuple[np.ndarray, ...]) -> TokenizedRecord:
    """The record's prompt with these responses, without scores or labels."""
    n = len(responses)
    return TokenizedRecord(
        record.id, record.where, record.prompt, responses, (False,) * n, np.full(n, np.nan), np.zeros((n, n))
    )


def _log_ratio(out: Outputs, batch: Batch) -> Tensor:
    """[1, 2] sum of the responses' log-ratios, and their number."""
    assert out.token_logprobs is not None and out.reference_logprobs is not None
    log_ratio = batch.per_response(out.token_logprobs) - out.reference_logprobs
    sums = log_ratio.new_zeros((1, 2))
    sums[0, 0], sums[0, 1] = log_ratio[batch.present].sum(), batch.present.sum()
    return sums


def _mean(sums: Tensor) -> float:
    total, count = sums.sum(0).tolist()
    return total / count if count else 0.0


# ---------------------------------------------------------------- the row


def _kto(out: Outputs, batch: Batch, options: KTOOptions) -> tuple[Tensor, Metrics]:
    assert out.token_logprobs is not None and out.reference_logprobs is not None
    assert out.survey is not None and batch.labels is not None
    logp, weights = batch.per_response(out.token_logprobs), (options.desirable_weight, options.undesirable_weight)
    return losses.single.kto(
        logp, out.reference_logprobs, batch.labels, batch.response_weight, out.survey, options.beta, *weights
    )


def _check_threshold(examples: Sequence[Example], options: KTOOptions) -> None:
    if options.threshold is not None and all(any(r.label is not None for r in e.responses) for e in examples):
        raise UserError(
            "`threshold` has no effect: every record has its own labels", where="method.threshold", fix="Remove it."
        )


def _counts(records: Sequence[TokenizedRecord]) -> tuple[int, int]:
    """Desirable and undesirable responses."""
    labels = np.concatenate([t.labels for t in records if t.labels is not None])
    return int((labels == 1).sum()), int((labels == 0).sum())


def _first_loss(records: Sequence[TokenizedRecord], options: KTOOptions) -> float:
    good, bad = _counts(records)
    return 0.5 * (options.desirable_weight * good + options.undesirable_weight * bad) / (good + bad)


def balance(records: Sequence[TokenizedRecord], options: KTOOptions) -> str | None:
    """Advice where the total weights of desirable and undesirable responses are not within 1 to 1.5 (arXiv:2402.01306)."""
    good, bad = _counts(records)
    counts = t("{good} desirable and {bad} undesirable responses", good, bad)
    if not good or not bad:
        return t("{counts}: KTO needs both kinds to learn the difference; add records of the other kind.", counts)
    ratio = options.desirable_weight * good / (options.undesirable_weight * bad)
    if 1.0 <= ratio <= 1.5:
        return None
    name = "desirable_weight" if ratio < 1 else "undesirable_weight"
    value = float(
        f"{getattr(options, name) * (1.2 / ratio if ratio < 1 else ratio / 1.2):.2g}"
    )  # 1.2 stays inside after rounding
    line = "{counts}: with their weights the ratio is {ratio:.3g}, outside 1 to 1.5; `method.{name}={value:g}` would balance them."
    return t(line, counts, ratio, name, value)


ROWS: tuple[Method, ...] = (
    Method(
        name="kto",
        title="Kahneman-Tversky optimisation",
        paper="2402.01306",
        summary="train on single responses labelled good or bad, relative to a frozen reference model; no pairs needed",
        when="Use it for thumbs up and down, where each response was judged alone. For pairs DPO is better.",
        needs="a response with a label, or with a preference or a score (and `method.threshold`) from which one follows",
        options=KTOOptions,
        reference=always,
        defaults={"lr": 1e-6},
        loss=RecordLoss(
            function=_kto,
            select_responses=keep_labelled,
            reduction=by_response,
            first_loss=_first_loss,
            survey=Survey(_log_ratio, _mean, mismatched),
            min_prompts_per_step=2,
            advise=balance,
            check_records=_check_threshold,
        ),
    ),
)
