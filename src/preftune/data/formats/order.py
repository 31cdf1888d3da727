"""Preferences between the responses of a record, from its comparisons, ranks, scores or labels."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import combinations

from preftune.data.records import Example


def ordering(example: Example) -> list[float | None]:
    """One number per response; higher is better, None is unknown.

    Uses the first of these that the record has: comparisons (mean share of wins, as Copeland's score), ranks (negated), scores (`overall`
    if they are mappings), labels. Ranks, scores or labels count only if at least two responses have them.
    """
    if example.comparisons:
        won: dict[int, list[float]] = defaultdict(list)
        for (i, j), share in preferences(example).items():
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
    said: tuple[Sequence[float | None], ...] = (ranks, scores, labels)
    return next(
        (list(values) for values in said if sum(known is not None for known in values) >= min(2, len(values))),
        [None] * len(ranks),
    )


def preferences(example: Example) -> dict[tuple[int, int], float]:
    """{(i, j): share of judgements that prefer response i to j}, for i < j and known pairs only; 0.5 is a tie.

    Comparisons are averaged over annotators. Without comparisons, the numbers of `ordering` give 1, 0.5 or 0.
    """
    if example.comparisons:
        outcomes: dict[tuple[int, int], list[float]] = defaultdict(list)
        for judged in example.comparisons:
            first, second = sorted((judged.first, judged.second))
            outcomes[first, second].append(judged.outcome if judged.first == first else 1 - judged.outcome)
        return {pair: sum(values) / len(values) for pair, values in outcomes.items()}
    known = [(index, value) for index, value in enumerate(ordering(example)) if value is not None]
    return {(i, j): 0.5 if a == b else float(a > b) for (i, a), (j, b) in combinations(known, 2)}


def strict_pairs(example: Example) -> list[tuple[int, int]]:
    """All (better, worse) pairs of response indices, without ties: K(K-1)/2 for K ranked responses."""
    return [(i, j) if share > 0.5 else (j, i) for (i, j), share in preferences(example).items() if share != 0.5]
