"""Scores of a round: the judge's scores, KL-penalized scores, and their summary metrics and messages.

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
from preftune.judges.judge import count_unscored
from preftune.judges.selection import format_best_of_n_curve
from preftune.language import t
from preftune.methods.rounds import RAW_SCORE_KEY, get_raw_score
from preftune.models.policy import LanguageModel
from preftune.models.values import compute_response_values
from preftune.statistics import clustered_mean_ci

DIVERGENCE_KEY = "divergence"
"""Key in a response's `meta` for log pi - log pi_ref."""


def get_judge_scores(example: Example) -> list[float]:
    """Return the judge's unpenalized scores of the responses that it could score."""
    return [score for score in map(get_raw_score, example.responses) if not math.isnan(score)]


def compute_log_ratios(
    examples: Sequence[Example],
    policy: Callable[[], LanguageModel],
    reference: Callable[[], LanguageModel],
    tokenizer: ChatTokenizer,
    max_length: int,
    budget: int,
) -> list[np.ndarray]:
    """Compute [N] log pi(y|x) - log pi_ref(y|x) of each record's responses; 0 for those that cannot be trained on.

    The models are loaded one after the other. Both read the re-tokenized text, as training will, and not the sampled
    tokens: the two can differ, and so would the log-probabilities.
    """

    def encode(example: Example, responses: Sequence[Response]) -> TokenizedRecord | str:
        return tokenizer.encode(replace(example, responses=tuple(responses), comparisons=()), max_length)

    records: list[TokenizedRecord] = []
    positions: list[tuple[int, list[int]]] = []
    for index, example in enumerate(examples):
        usable = []
        for n, response in enumerate(example.responses):
            if isinstance(encode(example, [response]), TokenizedRecord):
                usable.append(n)
        if usable:
            record = encode(example, [example.responses[n] for n in usable])
            assert isinstance(record, TokenizedRecord)
            records.append(record)
            positions.append((index, usable))
    ratios = [np.zeros(len(example.responses)) for example in examples]
    policy_logps = compute_response_values(policy(), records, budget)
    reference_logps = compute_response_values(reference(), records, budget)
    for (index, usable), policy_logp, reference_logp in zip(positions, policy_logps, reference_logps, strict=True):
        ratios[index][usable] = policy_logp - reference_logp
    return ratios


def apply_kl_penalty(examples: Sequence[Example], ratios: Sequence[np.ndarray], beta: float) -> list[Example]:
    """Subtract beta * log ratio from every score. A response's `meta` keeps the judge's score."""

    def penalise(response: Response, ratio: float) -> Response:
        if response.score is None:
            return response
        score = get_raw_score(response)
        return replace(
            response, score=score - beta * ratio, meta={**response.meta, RAW_SCORE_KEY: score, DIVERGENCE_KEY: ratio}
        )

    records = []
    for example, row in zip(examples, ratios, strict=True):
        responses = [penalise(response, float(ratio)) for response, ratio in zip(example.responses, row, strict=True)]
        records.append(replace(example, responses=tuple(responses)))
    return records


def compute_mean_divergence(examples: Sequence[Example]) -> dict[str, float]:
    """Return the mean log ratio of the responses as a metric, if it was computed."""
    responses = [response for example in examples for response in example.responses]
    ratios = [response.meta[DIVERGENCE_KEY] for response in responses if DIVERGENCE_KEY in response.meta]
    return {"divergence": float(np.mean(ratios))} if ratios else {}


def compute_score_change(before: Sequence[float | None], after: Sequence[float | None]) -> dict[str, Any]:
    """Compute the mean change in the held-out prompts' scores, with its 95% interval over prompts.

    Prompts without a score on either side are omitted. The result is empty if none remains.
    """
    changes = [b - a for a, b in zip(before, after, strict=True) if a is not None and b is not None]
    if not changes:
        return {}
    mean = clustered_mean_ci(changes)
    return {"change": mean.value, "low": mean.low, "high": mean.high, "prompts": len(changes)}


def merge_records_by_id(examples: Sequence[Example]) -> list[Example]:
    """Merge records with the same id into one that has all their responses, in order."""
    by_id: dict[str, Example] = {}
    for example in examples:
        earlier = by_id.get(example.id)
        if earlier is None:
            by_id[example.id] = example
        else:
            by_id[example.id] = replace(earlier, responses=(*earlier.responses, *example.responses))
    return list(by_id.values())


def compute_evaluation_metrics(scored: Sequence[Example]) -> dict[str, Any]:
    """Compute metrics of scored held-out responses. `scores` holds each prompt's mean score, or None if it has none."""
    scores = [float(np.mean(known)) if known else None for known in map(get_judge_scores, scored)]
    responses = [response for example in scored for response in example.responses]
    mean = clustered_mean_ci([score for score in scores if score is not None])
    interval = {}
    if mean.n:
        interval = {"score": mean.value, "score_low": mean.low, "score_high": mean.high}
    return {
        **interval,
        "unscorable": count_unscored(scored) / len(responses),
        "response_tokens": float(np.mean([r.meta["tokens"] for r in responses])),
        "finished": float(np.mean([r.finished for r in responses])),
        "scores": scores,
    }


def describe_selection(facts: dict[str, Any]) -> str:
    """Describe a round's selection from its metrics."""
    kept = facts["selected"]
    total = facts["responses"]
    without = ""
    if facts["prompts_without"]:
        without += t(", {n} prompts have no response left", facts["prompts_without"])
    if facts["unscorable"]:
        without += t(", {share:.0%} could not be scored", facts["unscorable"])
    scores = t("mean score {before:.3f} before, {after:.3f} after", facts["score_sampled"], facts["score_selected"])
    curve = format_best_of_n_curve(facts["best_of_n"])
    return t(
        "{n} of {all} responses are kept ({share:.0%}){without}; {scores}; {curve}",
        kept,
        total,
        kept / total,
        without,
        scores,
        curve,
    )


def describe_evaluation(facts: dict[str, Any]) -> str:
    """Describe an evaluation from its metrics."""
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
