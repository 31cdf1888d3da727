"""Groundedness for RAG: whether the retrieved passages support an answer, and what to reply if they do not."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Message
from preftune.data.retrieval import Retriever, get_context_passages
from preftune.judges.completion import strip_reasoning
from preftune.judges.groundedness.claims import is_courtesy, split_sentences
from preftune.judges.groundedness.judge import (
    MIN_GROUNDEDNESS,
    GroundednessJudge,
    GroundednessQuery,
    GroundednessVerdict,
    open_groundedness_judge,
)
from preftune.judges.groundedness.relevance import RelevanceJudge, open_relevance_judge

__all__ = [
    "MAX_RESAMPLES",
    "MIN_GROUNDEDNESS",
    "RESAMPLE_TEMPERATURE",
    "GroundedAnswer",
    "GroundednessJudge",
    "GroundednessQuery",
    "GroundednessVerdict",
    "RelevanceJudge",
    "compute_groundedness",
    "find_context_passages",
    "get_context_text",
    "ground_answer",
    "open_groundedness_judge",
    "prepare_checks",
    "quotes_context",
    "replace_if_ungrounded",
]

MAX_RESAMPLES = 2
"""How often a model may try again after an ungrounded answer."""
RESAMPLE_TEMPERATURE = 0.7


@dataclass(frozen=True)
class GroundedAnswer:
    """What a user receives."""

    text: str
    outcome: Literal["kept", "resampled", "fallback"]
    """`fallback` also if the model itself abstained."""
    verdict: GroundednessVerdict
    """The verdict on the model's first answer."""
    passages: tuple[str, ...] = ()
    """The passages that support `text`."""
    notice: str = ""
    """Says that a weaker check was used, or that one was left out. It is meant for the operator."""


def prepare_checks(facts: Retriever) -> list[str]:
    """Load the models that check answers from these documents, and return the notices for the operator."""
    passages = [str(passage) for passage in facts.passages()]
    return [*open_groundedness_judge().prepare(passages), *filter(None, [open_relevance_judge().prepare(passages)])]


def ground_answer(
    facts: Retriever,
    turns: Sequence[Message],
    answer: str,
    *,
    resample: Callable[[int], str] | None = None,
    judge: GroundednessJudge | None = None,
    relevance: RelevanceJudge | None = None,
) -> GroundedAnswer:
    """Check an answer against the passages and the question in `turns`. If it fails, resample it or fall back.

    `resample(attempt)` returns a new answer; it is called with 1 to `MAX_RESAMPLES` until one passes.
    """
    judge = judge or open_groundedness_judge()
    relevance = relevance or open_relevance_judge()
    example = Example(tuple(turns), ())
    passages = find_context_passages(example)
    fallback = facts.not_known(example.question)
    first = verdict = judge.check(example.question, answer, passages, fallback)
    if not first.is_grounded and is_courtesy(example.question):
        # "I don't know" is no reply to "Thanks", so only the unsupported sentences are dropped.
        sentences = split_sentences(strip_reasoning(answer))
        answer = " ".join(sentence for sentence in sentences if sentence not in first.unsupported)
        verdict = judge.check(example.question, answer, passages, fallback)
    questions = ["", "", *(turn.content for turn in turns if turn.role == "user")]

    def passes(verdict: GroundednessVerdict) -> bool:
        return verdict.is_grounded and not relevance.is_off_topic(example.question, verdict, questions[-2])

    attempt = 0
    while resample and passages and not passes(verdict) and attempt < MAX_RESAMPLES:
        attempt += 1
        answer = resample(attempt)
        verdict = judge.check(example.question, answer, passages, fallback)
    notice = first.notice or verdict.notice
    if verdict.passages and not notice:
        notice = relevance.prepare(verdict.passages)
    if verdict.abstains or not passes(verdict):
        return GroundedAnswer(fallback, "fallback", first, notice=notice)
    return GroundedAnswer(answer, "resampled" if attempt else "kept", first, verdict.passages, notice)


def replace_if_ungrounded(facts: Retriever, turns: Sequence[Message], answer: str) -> str:
    """Return `answer` if the passages in `turns` support it, otherwise the fallback reply."""
    return ground_answer(facts, turns, answer).text


def compute_groundedness(example: Example, answer: str, told: str) -> float:
    """Return the judge's score for an answer against the context `told`; 0 if the answer claims nothing."""
    verdict = open_groundedness_judge().check(example.question, answer, told.split("\n\n"))
    return verdict.score if verdict.claims else 0.0


def find_context_passages(example: Example) -> list[str]:
    """Return the retrieved passages in a record's prompt."""
    return [passage for turn in as_turns(example.prompt) for passage in get_context_passages(turn)]


def get_context_text(example: Example) -> str:
    """Return the retrieved passages of a record as one text."""
    return "\n\n".join(find_context_passages(example))


def quotes_context(example: Example, answer: str) -> bool:
    """Return whether an answer, possibly truncated, quotes a line, a sentence or table cells of its context."""
    context = get_context_text(example)
    answer = answer.strip()
    if not answer or "\n" in answer:
        return False
    return all(
        re.search(rf"(?:^|[.!?。！？;]\s*){re.escape(part)}", context, re.MULTILINE) for part in answer.split("; ")
    )
