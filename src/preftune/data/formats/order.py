"""Preferences between the responses of a record, from its comparisons, ranks, scores or labels."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import combinations

from preftune.data.records import Example


def response_quality_values(example: Example) -> list[float | None]:
    """Return one number per response; higher is better, None is unknown.

    Uses the first of these that the record has: comparisons (mean share of wins, as in Copeland's score), ranks
    (negated), scores (`overall` if they are mappings), labels. Ranks, scores or labels count only if at least two
    responses have them.
    """
    if example.comparisons:
        won: dict[int, list[float]] = defaultdict(list)
        for (i, j), share in pairwise_preferences(example).items():
            won[i].append(share)
            won[j].append(1 - share)
        return [sum(won[i]) / len(won[i]) if i in won else None for i in range(len(example.responses))]
    responses = example.responses
    ranks = [None if response.rank is None else -response.rank for response in responses]
    scores = [
        response.score.get("overall") if isinstance(response.score, Mapping) else response.score
        for response in responses
    ]
    labels = [None if response.label is None else float(response.label) for response in responses]
    candidates: tuple[Sequence[float | None], ...] = (ranks, scores, labels)
    for values in candidates:
        if sum(value is not None for value in values) >= min(2, len(values)):
            return list(values)
    return [None] * len(ranks)


def pairwise_preferences(example: Example) -> dict[tuple[int, int], float]:
    """Return {(i, j): share of annotations that prefer response i to j}, for known pairs with i < j; 0.5 is a tie.

    Comparisons are averaged over annotators. Without comparisons, `response_quality_values` gives 1, 0.5 or 0.
    """
    if example.comparisons:
        outcomes: dict[tuple[int, int], list[float]] = defaultdict(list)
        for comparison in example.comparisons:
            first, second = sorted((comparison.first, comparison.second))
            outcome = comparison.outcome if comparison.first == first else 1 - comparison.outcome
            outcomes[first, second].append(outcome)
        return {pair: sum(values) / len(values) for pair, values in outcomes.items()}
    known = [(index, value) for index, value in enumerate(response_quality_values(example)) if value is not None]
    shares = {}
    for (i, value_i), (j, value_j) in combinations(known, 2):
        shares[i, j] = 0.5 if value_i == value_j else float(value_i > value_j)
    return shares


def strict_pairs(example: Example) -> list[tuple[int, int]]:
    """Return all (better, worse) pairs of response indices, without ties: K(K-1)/2 for K ranked responses."""
    pairs = []
    for (i, j), share in pairwise_preferences(example).items():
        if share > 0.5:
            pairs.append((i, j))
        elif share != 0.5:
            pairs.append((j, i))
    return pairs
