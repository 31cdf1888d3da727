"""Which responses of a record a method trains on. Functions for `RecordLoss.select_responses`, which several methods share."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Literal

import numpy as np
from pydantic import Field

from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.methods.method import Options


def keep_desirable(record: TokenizedRecord, options: Any) -> TokenizedRecord | str:
    """All responses that are not labelled undesirable."""
    if record.labels is None or record.labels.all():
        return record
    kept = np.flatnonzero(record.labels != 0)
    return record.keep(kept.tolist()) if len(kept) else "undesirable"


def keep_best(record: TokenizedRecord, options: Any) -> TokenizedRecord | str:
    """The best response that is not labelled undesirable; all such responses where nothing orders them."""
    kept = keep_desirable(record, options)
    if isinstance(kept, str) or np.isnan(kept.scores).all():
        return kept
    best = kept.keep([int(np.nanargmax(kept.scores))])
    return replace(best, selected=len(record.responses) > 1)


def keep_ordered(record: TokenizedRecord, options: Any) -> TokenizedRecord | str:
    """The responses that have a place in the ranking, if not all are tied. Their scores become levels 0, 1, ...

    A batch holds scores in single precision, in which two that are nearly equal would be tied; levels are not.
    """
    known = np.flatnonzero(~np.isnan(record.scores))
    levels, level = np.unique(record.scores[known], return_inverse=True)
    return replace(record.keep(known.tolist()), scores=level.astype(float)) if len(levels) > 1 else "no_ranking"


def keep_ranked(record: TokenizedRecord, options: Any) -> TokenizedRecord | str:
    """As `keep_ordered`; `preference` is then the ranking too, also where comparisons contradict each other."""
    kept = keep_ordered(record, options)
    return kept if isinstance(kept, str) else replace(kept, preference=(kept.scores[:, None] > kept.scores).astype(float))


Pairs = Literal["all", "adjacent", "best_vs_rest", "best_vs_worst"]


class PairOptions(Options):
    """Settings of all methods that compare pairs of responses."""

    pairs: Pairs = Field(
        "all",
        description="which pairs of a prompt's responses are compared: all, neighbours in the ranking, the best with each other one, "
        "or the best with the worst",
    )


def keep_preferred(record: TokenizedRecord, options: Any) -> TokenizedRecord | str:
    """Every response, if someone preferred one over another; of the pairs those that `options.pairs` names."""
    pairs: Pairs = getattr(options, "pairs", "all")
    kept = record if pairs == "all" else replace(record, preference=record.preference * chosen_pairs(record.scores, pairs))
    return kept if kept.preference.any() else "no_preference"


def chosen_pairs(scores: np.ndarray, pairs: Pairs) -> np.ndarray:
    """[N, N] symmetric mask of the pairs that are compared, from [N] scores (higher is better, NaN is in no pair but of `all`).

    Adjacent responses are those with no third score strictly between theirs, equal ones too. Responses tied as best, or as worst, all count
    as that.
    """
    if pairs == "all":
        return np.ones((len(scores), len(scores)), dtype=bool)
    levels = np.unique(scores[~np.isnan(scores)])
    level = np.searchsorted(levels, np.nan_to_num(scores, nan=-np.inf)).astype(float)
    level[np.isnan(scores)] = np.nan
    top, one, other = len(levels) - 1, level[:, None], level[None, :]
    if pairs == "adjacent":
        return np.abs(one - other) <= 1
    known = ~np.isnan(one) & ~np.isnan(other)
    if pairs == "best_vs_rest":
        return known & (np.maximum(one, other) == top)
    return known & (np.maximum(one, other) == top) & (np.minimum(one, other) == 0)
