"""Reward modelling: pairwise (Bradley-Terry), pointwise and listwise, with one head or one per attribute."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Literal

import numpy as np
from pydantic import Field, model_validator

from preftune import losses
from preftune.config.file import refuse
from preftune.config.schema import find_closest
from preftune.data.annotators import (
    collect_ratings,
    count_shared_items,
    fit_additive_calibration,
    fit_score_calibrator,
    fit_zscore_calibration,
)
from preftune.data.packing.reduction import by_prompt, by_response
from preftune.data.packing.tokenized_record import SCORE, TokenizedRecord
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import t
from preftune.methods.method import Confidence, Freeze, Method, Options
from preftune.methods.record_loss import Formula, LossFunction, Outputs, RecordLoss
from preftune.methods.responses import PairOptions, keep_preferred, keep_ranked
from preftune.models.scoring import Normalise, Scoring

if TYPE_CHECKING:
    from torch import Tensor

    from preftune.data.packing.batch import Batch
    from preftune.losses.metrics import Metrics

# ---------------------------------------------------------------- options


class BaseRewardOptions(Options):
    """Settings of all reward models."""

    imitation: float = Field(
        0.0,
        ge=0.0,
        description=(
            "weight of an added SFT loss on the best response, for which the model keeps its language head; 0 is off"
        ),
    )
    normalise: Normalise = Field(
        "none",
        description=(
            "after training, shift and scale scores to mean 0 and standard deviation 1 over the best responses, or "
            "over all; measured on the held-out records if there are any, else on the training records"
        ),
    )
    debias_length: bool = Field(
        False,
        description=(
            "after training, fit how scores depend on response length; Preftune subtracts this length bias wherever "
            "the model scores responses"
        ),
    )
    freeze: Freeze = False
    head_init: Literal["auto", "zero", "random"] = Field(
        "auto",
        description=(
            "initial weights of a new score head; with zero, the pairwise loss starts at ln 2; auto = zero with "
            "`freeze`, else random"
        ),
    )

    @model_validator(mode="after")
    def _learns(self) -> BaseRewardOptions:
        refuse(
            self.freeze and self.imitation,
            "method.imitation",
            "`imitation` has no effect with `freeze`: the language model does not learn",
        )
        return self


class AttributeOptions(BaseRewardOptions):
    """Settings of reward models that can have a head for each attribute."""

    attributes: tuple[Annotated[str, Field(min_length=1)], ...] = Field(
        (), description="names of the scores to learn, with one head each; empty learns the overall order or score"
    )
    weights: dict[str, Annotated[float, Field(gt=0.0)]] = Field(
        {}, description="weight of each attribute's loss, by name; default 1"
    )
    score_weights: dict[str, float] = Field(
        {},
        description=(
            "weight of each attribute in a response's final score, by name; default 1, negative where less is better"
        ),
    )

    @model_validator(mode="after")
    def _attributes_once(self) -> AttributeOptions:
        refuse(
            len(set(self.attributes)) < len(self.attributes), "method.attributes", "`attributes` contains a name twice"
        )
        for key, weights in (("weights", self.weights), ("score_weights", self.score_weights)):
            for name in weights:
                refuse(
                    name not in self.attributes,
                    f"method.{key}",
                    t("`{key}` has `{name}`, which is not in `attributes`", key, name),
                )
        why = "`score_weights` are all 0, so every response would score 0"
        refuse(
            self.attributes and not any(self.score_weights.get(name, 1.0) for name in self.attributes),
            "method.score_weights",
            why,
        )
        return self


class RewardOptions(PairOptions, AttributeOptions):
    """Pairwise reward model."""

    centering: float = Field(
        0.0, ge=0.0, description="weight of (r_i + r_j)^2, which keeps rewards centred on 0; 0.01 is usual, 0 is off"
    )
    label_smoothing: float = Field(0.0, ge=0.0, lt=0.5, description="assumed probability that a comparison is wrong")
    confidence: Confidence = 0.0
    margin: Literal["none", "given"] = Field(
        "none",
        description="margin between the two rewards: none, or the strength that annotators gave with the comparison",
    )
    margin_scale: float | None = Field(None, gt=0.0, description="factor from strength to margin; null is 1")
    safety: str | None = Field(
        None,
        min_length=1,
        description=(
            "name of the safety attribute, one of two: it is the final score of responses that it finds unsafe, the "
            "other attribute that of all others (Llama 2, arXiv 2307.09288); null adds attributes up"
        ),
    )
    safety_threshold: float | None = Field(
        None,
        gt=0.0,
        lt=1.0,
        description="for `safety`: a response is unsafe if the sigmoid of its reward is below this; null is 0.15",
    )

    @model_validator(mode="after")
    def _consistent(self) -> RewardOptions:
        why = "`margin_scale` has no effect without `margin: given`"
        refuse(self.margin_scale is not None and self.margin == "none", "method.margin_scale", why)
        why = (
            "`margin: given` cannot be used with `attributes`: a strength belongs to a comparison, not to an attribute"
        )
        refuse(self.attributes and self.margin == "given", "method.margin", why)
        why = "`pairs` cannot be used with `attributes`: each attribute has its own ranking"
        refuse(self.attributes and self.pairs != "all", "method.pairs", why)
        why = "`safety_threshold` has no effect without `safety`"
        refuse(self.safety_threshold is not None and self.safety is None, "method.safety_threshold", why)
        why = "`safety` must name one of two `attributes`"
        refuse(
            self.safety is not None and (self.safety not in self.attributes or len(self.attributes) != 2),
            "method.safety",
            why,
        )
        why = "`score_weights` has no effect with `safety`: only one attribute at a time is the score"
        refuse(self.safety is not None and self.score_weights, "method.score_weights", why)
        return self


class PointwiseOptions(AttributeOptions):
    """Pointwise reward model."""

    annotators: Literal["none", "zscore", "additive"] = Field(
        "none",
        description="correction for lenient and strict annotators: none, by each one's mean and standard deviation, "
        "or by each one's offset on responses that several annotators scored",
    )
    shrinkage: float | None = Field(
        None,
        ge=0.0,
        description=(
            "for zscore: how many average ratings are added to each annotator's own, for those with few; null is 5"
        ),
    )

    @model_validator(mode="after")
    def _consistent(self) -> PointwiseOptions:
        why = "`shrinkage` has no effect without `annotators: zscore`"
        refuse(self.shrinkage is not None and self.annotators != "zscore", "method.shrinkage", why)
        return self


class ListwiseOptions(BaseRewardOptions):
    """Listwise reward model."""

    mean_over_stages: bool = Field(
        False,
        description="divide a ranking's loss by its number of stages, so that long rankings count no more than pairs",
    )


# ---------------------------------------------------------------- response selection


def _keep_rated(record: TokenizedRecord, options: AttributeOptions) -> TokenizedRecord | str:
    """Keep the responses with a target rating. If they have no order, their scores are the weighted mean ratings."""
    unrated = np.full(len(record.responses), np.nan)
    columns = [record.ratings.get(name, unrated) for name in options.attributes]
    if not columns:
        columns = [record.ratings.get(SCORE, record.ratings.get("overall", unrated))]
    rated = np.stack(columns, 1)
    known = ~np.isnan(rated)
    kept = np.flatnonzero(known.any(1))
    if not len(kept):
        return "no_score"
    scores = record.scores
    if np.isnan(scores).all():
        weight = known * np.array(_build_scoring(options).weights or _head_loss_weights(options))
        weighted_sum = (np.nan_to_num(rated) * weight).sum(1)
        total_weight = np.abs(weight).sum(1)
        scores = np.divide(weighted_sum, total_weight, out=unrated.copy(), where=total_weight > 0)
    return replace(record, target_ratings=rated, scores=scores).keep(kept.tolist())


def _keep_pairs(record: TokenizedRecord, options: RewardOptions) -> TokenizedRecord | str:
    """Select as `keep_preferred` does. With attributes, keep the rated responses if two differ in any attribute."""
    if not options.attributes:
        return keep_preferred(record, options)
    kept = _keep_rated(record, options)
    if isinstance(kept, str) or kept.target_ratings is None:
        return kept
    ratings_differ = (kept.target_ratings[:, None] > kept.target_ratings[None, :]).any()
    if not ratings_differ:
        return "no_preference"
    return kept


# ---------------------------------------------------------------- checks of the records


def _check_attributes(examples: Sequence[Example], options: AttributeOptions) -> None:
    if not options.attributes:
        return
    scored = sorted(name for name in collect_ratings(examples) if name is not None)
    for name in options.attributes:
        if name not in scored:
            suggestion = find_closest(name, scored)
            if suggestion:
                fix = t("Did you mean {near}?", suggestion)
            else:
                fix = t("Scored attributes: {scored}.", ", ".join(scored) or t("none"))
            raise UserError(
                t("no record has a score for `{name}`, which is in method.attributes", name),
                where=examples[0].where,
                fix=fix,
            )


def _check_pairs(examples: Sequence[Example], options: RewardOptions) -> None:
    _check_attributes(examples, options)
    if options.margin != "given":
        return
    for example in examples:
        if any(comparison.strength is not None for comparison in example.comparisons):
            return
    raise UserError(
        "no comparison has a strength, which `margin: given` needs",
        where=examples[0].where,
        fix="Give comparisons a `strength` (pairs a `margin`), or set method.margin to none.",
    )


def _check_ratings(examples: Sequence[Example], options: PointwiseOptions) -> None:
    _check_attributes(examples, options)
    if options.annotators == "none":
        return
    where = examples[0].where
    fix = "set method.annotators to none."
    if all(example.annotator is None for example in examples):
        raise UserError(
            "no record names its annotator", where=where, fix=t("Give records an `annotator`, or {fix}", fix)
        )
    if options.annotators == "additive" and not any(
        count_shared_items(ratings) for ratings in collect_ratings(examples).values()
    ):
        what = "no response is scored by two annotators, which `annotators: additive` needs to compare them"
        raise UserError(what, where=where, fix=t("Use zscore, or {fix}", fix))


def _make_annotator_calibrator(examples: Sequence[Example], options: PointwiseOptions) -> Callable[[Example], Example]:
    """Return a function that corrects an example's ratings for annotator bias."""
    if options.annotators == "none":
        return lambda example: example
    if options.annotators == "additive":
        return fit_score_calibrator(examples, fit_additive_calibration)
    if options.shrinkage is None:
        return fit_score_calibrator(examples, fit_zscore_calibration)
    return fit_score_calibrator(examples, partial(fit_zscore_calibration, shrinkage=options.shrinkage))


# ---------------------------------------------------------------- losses


def _head_loss_weights(options: AttributeOptions) -> list[float]:
    """Return the weight of each head's loss."""
    return [options.weights.get(name, 1.0) for name in options.attributes] or [1.0]


def _build_scoring(options: AttributeOptions) -> Scoring:
    """Return how the heads are combined into one score."""
    safety = getattr(options, "safety", None)
    threshold = getattr(options, "safety_threshold", None) or Scoring.threshold
    weights: tuple[float, ...] = ()
    if options.score_weights:
        weights = tuple(options.score_weights.get(name, 1.0) for name in options.attributes)
    return Scoring(options.attributes, weights, safety=safety, threshold=threshold)


def _sum_head_losses(
    out: Outputs, options: AttributeOptions, head_loss: Callable[[Tensor, int], tuple[Tensor, Metrics]]
) -> tuple[Tensor, Metrics]:
    """Compute Σ_a w_a L_a over the heads, with L_a = `head_loss`([G, N] rewards of head a, a).

    Metrics are pooled over all heads; accuracy is also reported for each head.
    """
    assert out.rewards is not None
    rewards = out.rewards
    if rewards.ndim != 3:
        rewards = rewards.unsqueeze(2)
    results = [head_loss(rewards[..., head], head) for head in range(rewards.shape[2])]
    head_losses, head_metrics = zip(*results, strict=True)
    total = sum(weight * loss for weight, loss in zip(_head_loss_weights(options), head_losses, strict=True))
    merged: Metrics = {}
    for name in head_metrics[0]:
        numerator = _sum_tensors(metrics[name][0] for metrics in head_metrics)
        denominator = _sum_tensors(metrics[name][1] for metrics in head_metrics)
        merged[name] = (numerator, denominator)
    if len(head_metrics) > 1:
        for attribute, metrics in zip(options.attributes, head_metrics, strict=True):
            if "accuracy" in metrics:
                merged[f"accuracy_{attribute}"] = metrics["accuracy"]
    return total, merged


def _sum_tensors(values: Iterable[Tensor]) -> Tensor:
    first, *rest = values
    return sum(rest, start=first)


def _add_sft_loss(
    result: tuple[Tensor, Metrics], out: Outputs, batch: Batch, options: BaseRewardOptions
) -> tuple[Tensor, Metrics]:
    """Add the SFT loss on the best response, and its metrics, if `options.imitation` is set."""
    if not options.imitation:
        return result
    assert out.token_logprobs is not None
    nll, metrics = losses.single.best_response_likelihood(
        batch.mean_per_response(out.token_logprobs), batch.best, batch.prompt_weight
    )
    return result[0] + options.imitation * nll, result[1] | metrics


def _uses_sft_loss(options: BaseRewardOptions) -> bool:
    return options.imitation > 0


def _pairwise_reward_loss(
    formula: Formula, out: Outputs, batch: Batch, options: RewardOptions
) -> tuple[Tensor, Metrics]:
    strength = None
    if options.margin == "given" and batch.margin is not None:
        strength = batch.margin
        if options.margin_scale is not None:
            strength = options.margin_scale * strength

    def head_loss(rewards: Tensor, head: int) -> tuple[Tensor, Metrics]:
        preference = batch.preference
        if options.attributes:
            assert batch.target_ratings is not None
            preference = losses.single.higher(batch.target_ratings[..., head]).to(preference.dtype)
        confidence = losses.weak.own_label_weight(options.confidence, out.progress)
        if confidence:
            preference = losses.weak.confident_pairs(preference, rewards, confidence)
        return losses.pairwise.reward_pairwise(
            rewards,
            preference,
            batch.prompt_weight,
            options.centering,
            options.label_smoothing,
            strength,
            formula=lambda chosen, rejected: formula(chosen, rejected, options),
        )

    return _add_sft_loss(_sum_head_losses(out, options, head_loss), out, batch, options)


def _make_pairwise_loss(formula: Formula) -> LossFunction:
    """Return the pairwise loss with this formula for the rewards of a pair."""
    return partial(_pairwise_reward_loss, formula)


def _pointwise_reward_loss(out: Outputs, batch: Batch, options: PointwiseOptions) -> tuple[Tensor, Metrics]:
    rated = batch.target_ratings
    assert rated is not None

    def head_loss(rewards: Tensor, head: int) -> tuple[Tensor, Metrics]:
        return losses.single.squared_error(rewards, rated[..., head], batch.response_weight)

    return _add_sft_loss(_sum_head_losses(out, options, head_loss), out, batch, options)


def _listwise_reward_loss(out: Outputs, batch: Batch, options: ListwiseOptions) -> tuple[Tensor, Metrics]:
    assert out.rewards is not None
    result = losses.ranking.reward_listwise(
        out.rewards, batch.preference > 0, batch.prompt_weight, options.mean_over_stages
    )
    return _add_sft_loss(result, out, batch, options)


ROWS = (
    Method(
        name="reward",
        title="Reward model, pairwise",
        paper="2203.02155",
        summary="learn to score responses from comparisons, with the Bradley-Terry loss over all pairs of a prompt",
        when=(
            "Use it to score samples for best-of-N, rejection sampling and RL, or to evaluate. Long RL over-optimises "
            "it."
        ),
        needs="two or more responses with ranks, scores or comparisons",
        options=RewardOptions,
        defaults={"lr": 1e-5},
        loss=RecordLoss(
            model="reward",
            function=_make_pairwise_loss(
                lambda chosen, rejected, options: losses.pairwise.bradley_terry(chosen, rejected)
            ),
            with_formula=_make_pairwise_loss,
            select_responses=_keep_pairs,
            reduction=by_prompt,
            best_metric=("accuracy", "max"),
            scoring=_build_scoring,
            language_head=_uses_sft_loss,
            check_records=_check_pairs,
        ),
    ),
    Method(
        name="reward_pointwise",
        title="Reward model, pointwise",
        summary="learn to predict people's ratings, with a squared error for each response",
        when=(
            "Use it when a rating means the same for all prompts and annotators, or responses were rated alone. It "
            "ignores comparisons."
        ),
        needs="a response with a score",
        options=PointwiseOptions,
        defaults={"lr": 1e-5},
        loss=RecordLoss(
            model="reward",
            function=_pointwise_reward_loss,
            select_responses=_keep_rated,
            reduction=by_response,
            scoring=_build_scoring,
            language_head=_uses_sft_loss,
            check_records=_check_ratings,
            calibrate=_make_annotator_calibrator,
        ),
    ),
    Method(
        name="reward_listwise",
        title="Reward model, listwise",
        summary="learn to score responses from whole rankings, with the Plackett-Luce loss (ListMLE)",
        when="Use it for rankings that one person made at once. For pairs it is the same as `reward`.",
        needs="two or more responses with ranks, scores or comparisons, not all tied",
        options=ListwiseOptions,
        defaults={"lr": 1e-5},
        loss=RecordLoss(
            model="reward",
            function=_listwise_reward_loss,
            select_responses=keep_ranked,
            reduction=by_prompt,
            best_metric=("accuracy", "max"),
            language_head=_uses_sft_loss,
        ),
    ),
)
