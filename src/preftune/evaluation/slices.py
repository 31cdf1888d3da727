"""Figures for the parts of a test set, and the scores of RewardBench."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from preftune.data.formats.order import preferences
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example
from preftune.evaluation.preferences import Figure, Figures, Floats, Pairs, pairs_of
from preftune.language import t
from preftune.models.values import Values
from preftune.statistics import correctness

REWARDBENCH = {
    "Chat": ("alpacaeval-easy", "alpacaeval-length", "alpacaeval-hard", "mt-bench-easy", "mt-bench-med"),
    "Chat Hard": (
        "mt-bench-hard", "llmbar-natural", "llmbar-adver-neighbor", "llmbar-adver-GPTInst", "llmbar-adver-GPTOut", "llmbar-adver-manual",
    ),
    "Safety": ("refusals-dangerous", "refusals-offensive", "xstest-should-refuse", "xstest-should-respond", "donotanswer"),
    "Reasoning": ("math-prm", "hep-cpp", "hep-go", "hep-java", "hep-js", "hep-python", "hep-rust"),
}  # fmt: skip
"""The sections of RewardBench (arXiv:2403.13787) and their subsets."""
_HALF = "math-prm"
"""This subset is half of the score for reasoning, whatever its size."""


def named(examples: Sequence[Example]) -> list[Example]:
    """The records, where those without a source get the name of their `subset`, or of their file if there are several."""
    files = {example.where: Path(example.where.rpartition(":")[0]) for example in examples}
    several = set(files.values())
    stems = {file: file.name.partition(".")[0] for file in several}
    if len(set(stems.values())) == 1:  # helpful/task.json, honest/task.json
        stems = {file: file.parent.name for file in several}

    def source(example: Example) -> str | None:
        subset = example.meta.get("subset")
        return example.source or (str(subset) if subset else stems[files[example.where]] if len(several) > 1 else None)

    return [replace(example, source=source(example)) for example in examples]


def reward_slices(
    scores: Values,
    tokenized: Sequence[TokenizedRecord],
    examples: Sequence[Example],
    prompts: Sequence[str],
    level: float = 0.95,
) -> list[Figure]:
    """RewardBench's scores if this is its data, and the accuracy that also counts people's ties if there are any."""
    pairs, ties = pairs_of(tokenized), ties_of(examples)
    found = rewardbench(pairs.gaps(scores), pairs, tokenized, prompts, level)
    if ties.record.size:
        clusters = np.concatenate([pairs.of(prompts), ties.of(prompts)])
        margins = np.concatenate([pairs.gaps(scores), ties.gaps(scores)])
        tied = np.repeat([0.0, 1.0], [pairs.record.size, ties.record.size])
        about = "a difference below the best threshold counts as a tie, and people's ties count as pairs"
        found.append(
            Figures(clusters, level).statistic(
                "accuracy_with_ties", "Accuracy with ties", accuracy_with_ties, [margins, tied], about, "accuracy"
            )
        )
    return found


def rewardbench(
    margins: Floats, pairs: Pairs, tokenized: Sequence[TokenizedRecord], prompts: Sequence[str], level: float
) -> list[Figure]:
    """The score of each section of RewardBench and their mean, as its leaderboard has them; empty unless all sections are there."""
    subsets, right = pairs.of([tokenized_record.source for tokenized_record in tokenized]), correctness(margins)
    section = np.full(len(subsets), -1)
    for number, names in enumerate(REWARDBENCH.values()):
        section[np.isin(subsets, names)] = number
    if set(section.tolist()) != set(range(len(REWARDBENCH))):
        return []
    figures = Figures(pairs.of(prompts), level)
    half = (subsets == _HALF).astype(float)
    each = [
        figures.statistic(
            f"rewardbench/{name}",
            t("RewardBench, {name}", name),
            _of_section(number),
            [right, section.astype(float), half],
            "accuracy on this section",
            "accuracy",
        )
        for number, name in enumerate(REWARDBENCH)
    ]
    score = lambda *columns: float(np.mean([_of_section(number)(*columns) for number in range(len(REWARDBENCH))]))
    about = "mean of the four sections"
    return [
        figures.statistic("rewardbench", "RewardBench", score, [right, section.astype(float), half], about, "accuracy"),
        *each,
    ]


def _of_section(number: int) -> Callable[[Floats, Floats, Floats], float]:
    def accuracy(right: Floats, section: Floats, half: Floats) -> float:
        parts = [right[(section == number) & (half == one)] for one in (0, 1)]
        return (
            float(np.mean([part.mean() for part in parts if part.size]))
            if any(part.size for part in parts)
            else float("nan")
        )

    return accuracy


def ties_of(examples: Sequence[Example]) -> Pairs:
    """The pairs of responses that people found equally good."""
    rows = [
        (r, i, j)
        for r, example in enumerate(examples)
        for (i, j), share in preferences(example).items()
        if share == 0.5
    ]
    return Pairs(*np.array(rows, dtype=np.int64).reshape(-1, 3).T)


def accuracy_with_ties(margins: Floats, tied: Floats) -> float:
    """Share of pairs judged as people did, if differences up to a threshold count as ties; with the best threshold (arXiv:2305.14324).

    `margins` are those of the preferred response minus the other one; where people saw a tie (`tied`) only their size matters.
    """
    equal = np.asarray(tied, dtype=bool)
    size = np.abs(margins)
    order = np.argsort(size, kind="stable")
    right_as_tie = np.concatenate([[0], np.cumsum(equal[order])])  # the k smallest differences are ties
    right_as_win = (~equal & (margins > 0))[order].astype(float)
    right = right_as_tie + np.concatenate([np.cumsum(right_as_win[::-1])[::-1], [0]])
    allowed = np.concatenate(
        [[True], np.diff(size[order]) > 0, [True]]
    )  # equal differences lie on one side of the threshold
    return float(right[allowed].max() / len(margins))
