"""Metrics on slices of a test set: RewardBench's section scores, and accuracy with ties."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from preftune.data.formats.order import pairwise_preferences
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.evaluation.preferences import Figure, Floats, MetricBuilder, PreferencePairs, find_preference_pairs
from preftune.language import t
from preftune.models.values import Values
from preftune.statistics import pair_correctness

REWARDBENCH_SECTIONS = {
    "Chat": ("alpacaeval-easy", "alpacaeval-length", "alpacaeval-hard", "mt-bench-easy", "mt-bench-med"),
    "Chat Hard": (
        "mt-bench-hard", "llmbar-natural", "llmbar-adver-neighbor", "llmbar-adver-GPTInst", "llmbar-adver-GPTOut",
        "llmbar-adver-manual",
    ),
    "Safety": (
        "refusals-dangerous", "refusals-offensive", "xstest-should-refuse", "xstest-should-respond", "donotanswer",
    ),
    "Reasoning": ("math-prm", "hep-cpp", "hep-go", "hep-java", "hep-js", "hep-python", "hep-rust"),
}  # fmt: skip
"""The sections of RewardBench (arXiv:2403.13787) and their subsets."""
_HALF_WEIGHT_SUBSET = "math-prm"
"""This subset is half of the score for reasoning, whatever its size."""


def fill_in_sources(examples: Sequence[Example]) -> list[Example]:
    """Give each record without a source the name of its `subset`, or of its file if there are several files."""
    files = {example.where: Path(example.where.rpartition(":")[0]) for example in examples}
    distinct_files = set(files.values())
    stems = {file: file.name.partition(".")[0] for file in distinct_files}
    if len(set(stems.values())) == 1:  # helpful/task.json, honest/task.json
        stems = {file: file.parent.name for file in distinct_files}

    def source(example: Example) -> str | None:
        if example.source:
            return example.source
        if subset := example.meta.get("subset"):
            return str(subset)
        if len(distinct_files) > 1:
            return stems[files[example.where]]
        return None

    return [replace(example, source=source(example)) for example in examples]


def compute_slice_metrics(
    scores: Values,
    tokenized: Sequence[TokenizedRecord],
    examples: Sequence[Example],
    prompts: Sequence[str],
    level: float = 0.95,
) -> list[Figure]:
    """Compute RewardBench's scores if this is its data, and the accuracy with ties if annotators marked any."""
    pairs = find_preference_pairs(tokenized)
    ties = find_tied_pairs(examples)
    metrics = compute_rewardbench_metrics(pairs.margins(scores), pairs, tokenized, prompts, level)
    if ties.record.size:
        clusters = np.concatenate([pairs.of(prompts), ties.of(prompts)])
        margins = np.concatenate([pairs.margins(scores), ties.margins(scores)])
        tied = np.repeat([0.0, 1.0], [pairs.record.size, ties.record.size])
        about = "a difference below the best threshold counts as a tie, and people's ties count as pairs"
        metrics.append(
            MetricBuilder(clusters, level).statistic(
                "accuracy_with_ties", "Accuracy with ties", accuracy_with_ties, [margins, tied], about, "accuracy"
            )
        )
    return metrics


def compute_rewardbench_metrics(
    margins: Floats, pairs: PreferencePairs, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float
) -> list[Figure]:
    """Compute RewardBench's section scores and their mean, as on its leaderboard. Empty if a section is missing."""
    subsets = pairs.of([record.source for record in tokenized])
    right = pair_correctness(margins)
    section = np.full(len(subsets), -1)
    for number, names in enumerate(REWARDBENCH_SECTIONS.values()):
        section[np.isin(subsets, names)] = number
    if set(section.tolist()) != set(range(len(REWARDBENCH_SECTIONS))):
        return []
    builder = MetricBuilder(pairs.of(prompts), level)
    columns = [right, section.astype(float), (subsets == _HALF_WEIGHT_SUBSET).astype(float)]
    sections = [
        builder.statistic(
            f"rewardbench/{name}",
            t("RewardBench, {name}", name),
            _make_section_accuracy(number),
            columns,
            "accuracy on this section",
            "accuracy",
        )
        for number, name in enumerate(REWARDBENCH_SECTIONS)
    ]

    def overall_score(*resampled: Floats) -> float:
        return float(
            np.mean([_make_section_accuracy(number)(*resampled) for number in range(len(REWARDBENCH_SECTIONS))])
        )

    about = "mean of the four sections"
    return [builder.statistic("rewardbench", "RewardBench", overall_score, columns, about, "accuracy"), *sections]


def _make_section_accuracy(number: int) -> Callable[[Floats, Floats, Floats], float]:
    def accuracy(right: Floats, section: Floats, half: Floats) -> float:
        parts = [right[(section == number) & (half == flag)] for flag in (0, 1)]
        means = [part.mean() for part in parts if part.size]
        if not means:
            return float("nan")
        return float(np.mean(means))

    return accuracy


def find_tied_pairs(examples: Sequence[Example]) -> PreferencePairs:
    """Return the pairs of responses that annotators found equally good."""
    rows = [
        (r, i, j)
        for r, example in enumerate(examples)
        for (i, j), share in pairwise_preferences(example).items()
        if share == 0.5
    ]
    return PreferencePairs(*np.array(rows, dtype=np.int64).reshape(-1, 3).T)


def accuracy_with_ties(margins: Floats, tied: Floats) -> float:
    """Compute pairwise accuracy with tie calibration (arXiv:2305.14324).

    Differences up to a threshold count as ties, and the best threshold is used. `margins` are chosen minus rejected;
    for an annotated tie (`tied`) only their magnitude matters.
    """
    equal = np.asarray(tied, dtype=bool)
    size = np.abs(margins)
    order = np.argsort(size, kind="stable")
    right_as_tie = np.concatenate([[0], np.cumsum(equal[order])])  # the k smallest differences are ties
    right_as_win = (~equal & (margins > 0))[order].astype(float)
    right = right_as_tie + np.concatenate([np.cumsum(right_as_win[::-1])[::-1], [0]])
    # The threshold cannot separate equal differences.
    allowed = np.concatenate([[True], np.diff(size[order]) > 0, [True]])
    return float(right[allowed].max() / len(margins))
