"""Scores of a round: the judge's, those less a penalty for divergence, and figures about them as numbers and as text.

RAFT may rank responses by r - beta (log pi(y|x) - log pi_ref(y|x)) (arXiv:2304.06767).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.records import Example, Response
from preftune.judges.judge import without_score
from preftune.judges.selection import in_words
from preftune.language import t
from preftune.methods.rounds import JUDGED, judged
from preftune.models.policy import LanguageModel
from preftune.models.values import response_values
from preftune.statistics import clustered_mean_ci

DIVERGENCE = "divergence"
"""Key in its `meta`: log pi - log pi_ref."""


def scores_of(example: Example) -> list[float]:
    """The judge's own scores of the responses that it could score."""
    return [score for score in map(judged, example.responses) if not math.isnan(score)]


def log_ratios(
    examples: Sequence[Example],
    policy: Callable[[], LanguageModel],
    reference: Callable[[], LanguageModel],
    tokenizer: ChatTokenizer,
    max_length: int,
    budget: int,
) -> list[np.ndarray]:
    """[N] log pi(y|x) - log pi_ref(y|x) of each record's responses, one model after the other; 0 for a response that cannot be trained on.

    Both models read the text as training will, not the sampled tokens: the two can differ, and so would the log-probabilities.
    """
    records: list[TokenizedRecord] = []
    places: list[tuple[int, list[int]]] = []
    for at, example in enumerate(examples):
        fits = lambda response, e=example: isinstance(
            tokenizer.encode(replace(e, responses=(response,), comparisons=()), max_length), TokenizedRecord
        )
        usable = [n for n, response in enumerate(example.responses) if fits(response)]
        if usable:
            record = tokenizer.encode(
                replace(example, responses=tuple(example.responses[n] for n in usable), comparisons=()), max_length
            )
            assert isinstance(record, TokenizedRecord)
            records.append(record)
            places.append((at, usable))
    ratios = [np.zeros(len(example.responses)) for example in examples]
    policy_logps = response_values(policy(), records, budget)
    reference_logps = response_values(reference(), records, budget)
    for (at, usable), p, q in zip(places, policy_logps, reference_logps, strict=True):
        ratios[at][usable] = p - q
    return ratios


def penalised(examples: Sequence[Example], ratios: Sequence[np.ndarray], beta: float) -> list[Example]:
    """The records with penalised scores; a response's `meta` keeps the judge's. A response without a score stays as it is."""

    def one(response: Response, ratio: float) -> Response:
        if response.score is None:
            return response
        own = judged(response)
        return replace(response, score=own - beta * ratio, meta={**response.meta, JUDGED: own, DIVERGENCE: ratio})

    return [
        replace(
            example,
            responses=tuple(
                one(response, float(ratio)) for response, ratio in zip(example.responses, row, strict=True)
            ),
        )
        for example, row in zip(examples, ratios, strict=True)
    ]


def divergence(examples: Sequence[Example]) -> dict[str, float]:
    """The mean divergence of the responses, if it was computed."""
    known = [r.meta[DIVERGENCE] for e in examples for r in e.responses if DIVERGENCE in r.meta]
    return {"divergence": float(np.mean(known))} if known else {}


def change(before: Sequence[float | None], after: Sequence[float | None]) -> dict[str, Any]:
    """Mean change of the held-out prompts' scores, with its 95% interval over prompts.

    Prompts without a score on either side are left out; empty if none is left.
    """
    changes = [b - a for a, b in zip(before, after, strict=True) if a is not None and b is not None]
    if not changes:
        return {}
    mean = clustered_mean_ci(changes)
    return {"change": mean.value, "low": mean.low, "high": mean.high, "prompts": len(changes)}


def merged(examples: Sequence[Example]) -> list[Example]:
    """One record for each id, with the responses of all its records, in order."""
    by_id: dict[str, Example] = {}
    for example in examples:
        earlier = by_id.get(example.id)
        by_id[example.id] = (
            example if earlier is None else replace(earlier, responses=(*earlier.responses, *example.responses))
        )
    return list(by_id.values())


def evaluated(scored: Sequence[Example]) -> dict[str, Any]:
    """Figures of the responses to held-out prompts; `scores` has each prompt's mean score, None if no response could be scored."""
    scores = [float(np.mean(known)) if (known := scores_of(e)) else None for e in scored]
    responses = [r for e in scored for r in e.responses]
    mean = clustered_mean_ci([score for score in scores if score is not None])
    return {
        **({"score": mean.value, "score_low": mean.low, "score_high": mean.high} if mean.n else {}),
        "unscorable": without_score(scored) / len(responses),
        "response_tokens": float(np.mean([r.meta["tokens"] for r in responses])),
        "finished": float(np.mean([r.finished for r in responses])),
        "scores": scores,
    }


def sentence(facts: dict[str, Any]) -> str:
    """A round's selection as text."""
    kept, total = facts["selected"], facts["responses"]
    without = t(", {n} prompts have no response left", facts["prompts_without"]) if facts["prompts_without"] else ""
    without += t(", {share:.0%} could not be scored", facts["unscorable"]) if facts["unscorable"] else ""
    scores = t("mean score {before:.3f} before, {after:.3f} after", facts["score_sampled"], facts["score_selected"])
    curve = in_words(facts["best_of_n"])
    return t(
        "{n} of {all} responses are kept ({share:.0%}){without}; {scores}; {curve}",
        kept,
        total,
        kept / total,
        without,
        scores,
        curve,
    )


def score_words(facts: dict[str, Any]) -> str:
    """An evaluation as text."""
    scored = t("no response could be scored")
    if "score" in facts:
        scored = t(
            "score {score:.3f} ({low:.3f} to {high:.3f})", facts["score"], facts["score_low"], facts["score_high"]
        )
    return t(
        "{scored}, {n:.0f} tokens a response, {share:.0%} of them finished",
        scored,
        facts["response_tokens"],
        facts["finished"],
    )
