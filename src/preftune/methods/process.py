"""Process reward models (PRM), which score each step, and outcome reward models (ORM); arXiv:2305.20050."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from pydantic import Field

from preftune import losses
from preftune.data.packing.reduction import by_token
from preftune.data.packing.steps import SegmentUnit, spans_to_step_labels
from preftune.data.packing.tokenized_record import SCORE, TokenizedRecord
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import t
from preftune.methods.method import Confidence, Freeze, Method, Options
from preftune.methods.record_loss import Outputs, RecordLoss, Survey
from preftune.models.scoring import Scoring

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch
    from preftune.losses.metrics import Metrics

TARGET_KEY = "right"
"""Key in `token_values` of the probability that a step, or the whole solution, is correct."""


class ProcessOptions(Options):
    """Process reward model."""

    neutral: Literal["right", "wrong", "ignore"] = Field(
        "right", description="what a step with the label neutral (0) counts as"
    )
    until_mistake: bool = Field(
        True,
        description="learn the steps up to the first wrong one only: later ones depend on it; with `spans` learn all",
    )
    spans: tuple[str, ...] = Field(
        (),
        description=(
            "learn from marked errors instead of steps: a segment is wrong if a span of one of these kinds overlaps it"
        ),
    )
    per: SegmentUnit = Field(
        "line",
        description=(
            "what a step of an unlabelled response is: a line, sentence or clause; with `spans` also in training"
        ),
    )
    solution: Literal["product", "min"] = Field(
        "product", description="score of a solution: the product of its steps' scores, or the lowest"
    )
    freeze: Freeze = False


class OutcomeOptions(Options):
    """Outcome reward model."""

    confidence: Confidence = 0.0
    freeze: Freeze = False


def _labels_to_probabilities(labels: np.ndarray, neutral: str) -> np.ndarray:
    """Convert step labels to probabilities. A label is 1 right, 0 neutral, -1 wrong, a probability, or NaN for none."""
    values = {"right": 1.0, "wrong": 0.0, "ignore": np.nan}
    return np.where(labels == 0, values[neutral], np.maximum(labels, 0.0))


def _keep_steps(record: TokenizedRecord, options: ProcessOptions) -> TokenizedRecord | str:
    """Keep the responses with labelled steps. Only the last token of each such step is in the loss."""
    if record.step_labels is None:
        return "no_steps"
    masks = []
    targets = []
    for labels in record.step_labels:
        right = _labels_to_probabilities(labels, options.neutral)
        mask = ~np.isnan(right)
        wrong = np.flatnonzero(right < 0.5)
        if options.until_mistake and not options.spans and len(wrong):
            mask[wrong[0] + 1 :] = False
        masks.append(mask)
        targets.append(right[mask])
    kept = [index for index, mask in enumerate(masks) if mask.any()]
    if not kept:
        return "no_steps"
    return replace(record, loss_mask=tuple(masks), token_values={TARGET_KEY: tuple(targets)}).keep(kept)


def get_outcome_labels(record: TokenizedRecord) -> np.ndarray:
    """Return the [N] probabilities that the responses are correct: the `label`, or a score from 0 to 1, or NaN."""
    unknown = np.full(len(record.responses), np.nan)
    right = unknown if record.labels is None else record.labels
    rated = record.ratings.get(SCORE, unknown)
    return np.where(np.isnan(right) & (rated >= 0) & (rated <= 1), rated, right)


def _keep_outcomes(record: TokenizedRecord, options: OutcomeOptions) -> TokenizedRecord | str:
    """Keep the responses with a known outcome, which is the target of all their tokens."""
    right = get_outcome_labels(record)
    kept = np.flatnonzero(~np.isnan(right)).tolist()
    targets = tuple(np.full(len(ids), value) for ids, value in zip(record.responses, right, strict=True))
    if not kept:
        return "no_outcome"
    return replace(record, token_values={TARGET_KEY: targets}).keep(kept)


def _make_span_converter(examples: Sequence[Example], options: ProcessOptions) -> Callable[[Example], Example]:
    """Return a function that converts an example's error spans to step labels, if `options.spans` is set.

    A response counts as annotated if it has spans, or if `meta.spans` names the kinds.
    """
    if not options.spans:
        return lambda example: example

    def convert(example: Example) -> Example:
        responses = []
        for response in example.responses:
            if response.spans or response.meta.get("spans") is not None:
                responses.append(spans_to_step_labels(response, options.spans, options.per))
            else:
                responses.append(replace(response, steps=()))
        return replace(example, responses=tuple(responses))

    return convert


def convert_spans_to_step_labels(examples: Sequence[Example], scoring: Scoring) -> list[Example]:
    """Return the examples with the step labels that a trained model expects: from error spans if it used those."""
    options = ProcessOptions.model_validate({"spans": scoring.spans, "per": scoring.per})
    convert = _make_span_converter(examples, options)
    return [convert(example) for example in examples]


def mask_to_labelled_steps(record: TokenizedRecord) -> TokenizedRecord | str:
    """Return the record with the last tokens of its labelled steps as the loss mask, or the reason it has none."""
    return _keep_steps(record, ProcessOptions.model_validate({}))


def _check_spans(examples: Sequence[Example], options: ProcessOptions) -> None:
    kinds: set[str] = set()
    for example in examples:
        for response in example.responses:
            kinds.update(span.attribute for span in response.spans)
    for name in options.spans:
        if name not in kinds:
            fix = t("Marked are: {kinds}.", ", ".join(sorted(kinds)) or t("none"))
            raise UserError(
                t("no response has a span of the kind `{name}`, which is in method.spans", name),
                where=examples[0].where,
                fix=fix,
            )


def _scores_and_labels(out: Outputs, batch: Batch) -> Tensor:
    """Return each token's score and target, [M, 2]."""
    import torch

    assert out.token_scores is not None
    return torch.stack([out.token_scores, batch.token_values[TARGET_KEY]], 1)


def _token_classification_loss(out: Outputs, batch: Batch, options: Any) -> tuple[Tensor, Metrics]:
    assert out.token_scores is not None
    right = batch.token_values[TARGET_KEY]
    if out.survey is not None:
        confidence = losses.weak.own_label_weight(options.confidence, out.progress)
        right = losses.weak.confident_labels(right, out.token_scores, out.survey, confidence)
    return losses.process.step_loss(out.token_scores, right, batch.token_weight)


ROWS = (
    Method(
        name="reward_process",
        title="Reward model, process",
        paper="2305.20050",
        summary="learn to score every step of a solution, from steps labelled right or wrong",
        when="Use it to choose among solutions, or as a reward for each step in RL, when steps are labelled. "
        "With `method.spans` it learns fine-grained feedback: errors that people marked in the text.",
        needs="a response with labelled steps, or with marked errors and `method.spans`",
        options=ProcessOptions,
        defaults={"lr": 1e-5, "epochs": 2},
        aliases=("prm", "process_reward", "stepwise", "fine_grained"),
        loss=RecordLoss(
            model="reward",
            function=_token_classification_loss,
            select_responses=_keep_steps,
            reduction=by_token,
            scoring=lambda options: Scoring(steps=options.solution, per=options.per, spans=options.spans),
            token_scores=True,
            check_records=_check_spans,
            calibrate=_make_span_converter,
        ),
    ),
    Method(
        name="reward_outcome",
        title="Reward model, outcome",
        paper="2110.14168",
        summary="learn at every token whether the solution will be right, from the outcome alone",
        when=(
            "Use it where only final answers can be checked. With labelled steps `reward_process` finds wrong "
            "reasoning too."
        ),
        needs="a response with a `label` (right or wrong) or a score from 0 to 1",
        options=OutcomeOptions,
        defaults={"lr": 1e-5},
        aliases=("orm", "outcome_reward", "verifier"),
        loss=RecordLoss(
            model="reward",
            function=_token_classification_loss,
            select_responses=_keep_outcomes,
            reduction=by_token,
            scoring=lambda options: Scoring(probability=True),
            token_scores=True,
            survey=Survey(
                _scores_and_labels,
                lambda rows: float(losses.weak.balanced_threshold(*rows.unbind(1))),
                needed=lambda options, progress: losses.weak.own_label_weight(options.confidence, progress) > 0,
            ),
        ),
    ),
)
