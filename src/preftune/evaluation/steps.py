"""Figures about process and outcome reward models, on solutions with labelled steps or labelled as a whole."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from scipy.stats import rankdata

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.evaluation.preferences import Figure, Figures, Floats
from preftune.language import t
from preftune.methods.process import TARGET
from preftune.models.values import Values


def step_figures(
    scores: Values, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float = 0.95
) -> list[Figure]:
    """Figures from the scores (logits) of labelled steps, one [steps] array per record; `prompts` names the prompt of each record."""
    right = [np.concatenate(record.token_values[TARGET]) > 0.5 for record in tokenized]
    every, labels = np.concatenate(scores), np.concatenate(right).astype(float)
    figures = Figures(np.repeat(np.asarray(prompts), [len(one) for one in right]), level)
    agree = ((every > 0) == labels).astype(float)
    found = [
        figures.mean(
            "step_accuracy", "Step accuracy", agree, "share of steps that are judged as people did", "proportion"
        ),
        figures.statistic(
            "step_auc",
            "AUC of step scores",
            auc,
            [every, labels],
            "a right step has a higher score than a wrong one; guessing: 0.5",
        ),
    ]
    for key, name, label, about in (
        ("mistakes_found", t("Mistakes found"), 0, t("share of wrong steps with a score below 0.5")),
        ("right_passed", t("Right steps passed"), 1, t("share of right steps with a score above 0.5")),
    ):
        rows = labels == label
        found.append(Figures(figures.clusters[rows], level).mean(key, name, agree[rows], about, "proportion"))
    responses = [(n, part) for n, record in enumerate(tokenized) for part in _by_response(scores[n], record)]
    wrong = [(n, part, labels) for n, (part, labels) in responses if not labels.all()]
    if wrong:
        exact = np.array([float(_first(part > 0) == _first(labels)) for _, part, labels in wrong])
        clusters = np.asarray([prompts[n] for n, _, _ in wrong])
        about = "of the solutions with a mistake: the first step below 0.5 is the first wrong one"
        found.append(
            Figures(clusters, level).mean("first_mistake", "First mistake located", exact, about, "proportion")
        )
    return found


def outcome_figures(
    scores: Values, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float = 0.95
) -> list[Figure]:
    """Figures from an outcome reward model's scores (probabilities) of responses that are labelled right or wrong."""
    labels = np.concatenate(
        [np.full(len(record.responses), np.nan) if record.labels is None else record.labels for record in tokenized]
    )
    known, every = ~np.isnan(labels), np.concatenate(scores)
    figures = Figures(np.repeat(np.asarray(prompts), [len(record.responses) for record in tokenized])[known], level)
    agree = ((every > 0.5) == (labels > 0.5))[known].astype(float)
    about = "a right solution has a higher score than a wrong one; guessing: 0.5"
    return [
        figures.mean(
            "outcome_accuracy",
            "Outcome accuracy",
            agree,
            "share of solutions that are judged as in the data",
            "proportion",
        ),
        figures.statistic("outcome_auc", "AUC of solutions", auc, [every[known], labels[known]], about),
    ]


def _by_response(scores: Floats, record: TokenizedRecord) -> list[tuple[Floats, np.ndarray]]:
    targets = record.token_values[TARGET]
    ends = np.cumsum([len(one) for one in targets])[:-1]
    return [(part, one > 0.5) for part, one in zip(np.split(scores, ends), targets, strict=True)]


def _first(right: np.ndarray) -> int:
    """Index of the first wrong step, or -1."""
    return int(np.argmin(right)) if not right.all() else -1


def auc(scores: Floats, labels: Floats) -> float:
    """Probability that a right step (label 1) scores higher than a wrong one (0); ties count one half."""
    right = labels > 0.5
    good, bad = int(right.sum()), int((~right).sum())
    if not good or not bad:
        return float("nan")
    return float((rankdata(scores)[right].sum() - good * (good + 1) / 2) / (good * bad))
