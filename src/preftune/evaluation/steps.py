"""Metrics of process reward models (PRM) on labelled steps, and of outcome reward models (ORM) on whole solutions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from scipy.stats import rankdata

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.evaluation.preferences import Figure, Floats, MetricBuilder
from preftune.language import t
from preftune.methods.process import TARGET_KEY
from preftune.models.values import Values


def compute_step_metrics(
    scores: Values, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float = 0.95
) -> list[Figure]:
    """Compute PRM metrics from step logits, one [steps] array per record. `prompts` identifies each record's prompt."""
    right = [np.concatenate(record.token_values[TARGET_KEY]) > 0.5 for record in tokenized]
    step_scores = np.concatenate(scores)
    labels = np.concatenate(right).astype(float)
    builder = MetricBuilder(np.repeat(np.asarray(prompts), [len(steps) for steps in right]), level)
    agree = ((step_scores > 0) == labels).astype(float)
    metrics = [
        builder.mean(
            "step_accuracy",
            "Step accuracy",
            agree,
            "share of steps where the model agrees with the label",
            "proportion",
        ),
        *_compare_with_majority_class(builder, agree, labels),
        builder.statistic(
            "step_auc",
            "AUC of step scores",
            roc_auc,
            [step_scores, labels],
            "a right step has a higher score than a wrong one; guessing: 0.5",
        ),
    ]
    for key, name, label, about in (
        ("mistakes_found", t("Mistakes found"), 0, t("share of wrong steps with a score below 0.5")),
        ("right_passed", t("Right steps passed"), 1, t("share of right steps with a score above 0.5")),
    ):
        rows = labels == label
        metrics.append(MetricBuilder(builder.clusters[rows], level).mean(key, name, agree[rows], about, "proportion"))
    responses = [
        (index, part) for index, record in enumerate(tokenized) for part in _split_by_response(scores[index], record)
    ]
    wrong = [(index, part, labels) for index, (part, labels) in responses if not labels.all()]
    if wrong:
        exact = np.array([float(_first_wrong_step(part > 0) == _first_wrong_step(labels)) for _, part, labels in wrong])
        clusters = np.asarray([prompts[index] for index, _, _ in wrong])
        about = "of the solutions with a mistake: the first step below 0.5 is the first wrong one"
        metrics.append(
            MetricBuilder(clusters, level).mean("first_mistake", "First mistake located", exact, about, "proportion")
        )
    return metrics


def compute_outcome_metrics(
    scores: Values, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float = 0.95
) -> list[Figure]:
    """Compute ORM metrics from the predicted probabilities of responses that are labelled right or wrong."""
    labels = np.concatenate([_response_labels(record) for record in tokenized])
    known = ~np.isnan(labels)
    flat_scores = np.concatenate(scores)
    builder = MetricBuilder(
        np.repeat(np.asarray(prompts), [len(record.responses) for record in tokenized])[known], level
    )
    agree = ((flat_scores > 0.5) == (labels > 0.5))[known].astype(float)
    about = "a right solution has a higher score than a wrong one; guessing: 0.5"
    return [
        builder.mean(
            "outcome_accuracy",
            "Outcome accuracy",
            agree,
            "share of solutions where the model agrees with the label",
            "proportion",
        ),
        *_compare_with_majority_class(builder, agree, labels[known] > 0.5),
        builder.statistic("outcome_auc", "AUC of solutions", roc_auc, [flat_scores[known], labels[known]], about),
    ]


def _compare_with_majority_class(builder: MetricBuilder, agree: Floats, labels: np.ndarray) -> list[Figure]:
    """Compute the accuracy of always predicting the more frequent label, and the model's paired gain over it."""
    majority_label = 2 * labels.sum() >= labels.size
    baseline = (labels == majority_label).astype(float)
    gain = builder.mean(
        "more_than_majority", "Gain over the baseline", agree - baseline, "accuracy minus that of the majority class"
    )
    return [
        builder.mean("majority_accuracy", "Best trivial baseline", baseline, "majority class", "proportion"),
        replace(gain, unit="proportion"),
    ]


def _response_labels(record: TokenizedRecord) -> np.ndarray:
    """Return the label of each response, all NaN for an unlabelled record."""
    if record.labels is None:
        return np.full(len(record.responses), np.nan)
    return record.labels


def _split_by_response(scores: Floats, record: TokenizedRecord) -> list[tuple[Floats, np.ndarray]]:
    targets = record.token_values[TARGET_KEY]
    ends = np.cumsum([len(target) for target in targets])[:-1]
    return [(part, target > 0.5) for part, target in zip(np.split(scores, ends), targets, strict=True)]


def _first_wrong_step(right: np.ndarray) -> int:
    """Return the index of the first wrong step, or -1."""
    if right.all():
        return -1
    return int(np.argmin(right))


def roc_auc(scores: Floats, labels: Floats) -> float:
    """Return the probability that a positive (label 1) scores higher than a negative (0). Ties count one half."""
    right = labels > 0.5
    good, bad = int(right.sum()), int((~right).sum())
    if not good or not bad:
        return float("nan")
    return float((rankdata(scores)[right].sum() - good * (good + 1) / 2) / (good * bad))
