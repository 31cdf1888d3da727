"""Selection of the responses and pairs to train on: shared functions for `RecordLoss.select_responses`."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Literal

import numpy as np
from pydantic import Field

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.methods.method import Options


def keep_desirable(record: TokenizedRecord, options: Any) -> TokenizedRecord | str:
    """Keep all responses that are not labelled undesirable."""
    if record.labels is None or record.labels.all():
        return record
    kept = np.flatnonzero(record.labels != 0)
    if not len(kept):
        return "undesirable"
    return record.keep(kept.tolist())


def keep_best(record: TokenizedRecord, options: Any) -> TokenizedRecord | str:
    """Keep the best response that is not labelled undesirable, or all such responses if they have no order."""
    kept = keep_desirable(record, options)
    if isinstance(kept, str) or np.isnan(kept.scores).all():
        return kept
    best = kept.keep([int(np.nanargmax(kept.scores))])
    return replace(best, selected=len(record.responses) > 1)


def keep_ordered(record: TokenizedRecord, options: Any) -> TokenizedRecord | str:
    """Keep the ranked responses, unless all are tied. Their scores become levels 0, 1, ...

    A batch holds scores in single precision, in which nearly equal scores would be tied; levels stay distinct.
    """
    known = np.flatnonzero(~np.isnan(record.scores))
    levels, level = np.unique(record.scores[known], return_inverse=True)
    if len(levels) <= 1:
        return "no_ranking"
    return replace(record.keep(known.tolist()), scores=level.astype(float))


def keep_ranked(record: TokenizedRecord, options: Any) -> TokenizedRecord | str:
    """Select as `keep_ordered` does, and set `preference` to the ranking, even if comparisons contradict each other."""
    kept = keep_ordered(record, options)
    if isinstance(kept, str):
        return kept
    return replace(kept, preference=(kept.scores[:, None] > kept.scores).astype(float))


PairSelection = Literal["all", "adjacent", "best_vs_rest", "best_vs_worst"]


class PairOptions(Options):
    """Settings of all methods that compare pairs of responses."""

    pairs: PairSelection = Field(
        "all",
        description=(
            "which pairs of a prompt's responses are compared: all, neighbours in the ranking, the best with each "
            "other one, or the best with the worst"
        ),
    )


def keep_preferred(record: TokenizedRecord, options: Any) -> TokenizedRecord | str:
    """Keep all responses if any is preferred over another, with the pairs that `options.pairs` selects."""
    pairs: PairSelection = getattr(options, "pairs", "all")
    if pairs != "all":
        record = replace(record, preference=record.preference * build_pair_mask(record.scores, pairs))
    if not record.preference.any():
        return "no_preference"
    return record


def build_pair_mask(scores: np.ndarray, pairs: PairSelection) -> np.ndarray:
    """Return the symmetric [N, N] mask of the pairs to compare, from [N] scores (higher is better).

    A NaN score is in no pair, except with `all`. Responses are adjacent if no third score lies strictly between theirs,
    which includes equal scores. Responses tied for best or worst all count as best or worst.
    """
    if pairs == "all":
        return np.ones((len(scores), len(scores)), dtype=bool)
    levels = np.unique(scores[~np.isnan(scores)])
    level = np.searchsorted(levels, np.nan_to_num(scores, nan=-np.inf)).astype(float)
    level[np.isnan(scores)] = np.nan
    top = len(levels) - 1
    first = level[:, None]
    second = level[None, :]
    if pairs == "adjacent":
        return np.abs(first - second) <= 1
    known = ~np.isnan(first) & ~np.isnan(second)
    includes_best = known & (np.maximum(first, second) == top)
    if pairs == "best_vs_rest":
        return includes_best
    return includes_best & (np.minimum(first, second) == 0)
