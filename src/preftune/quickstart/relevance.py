"""Check that the quickstart's answers address their questions, so that a friendly tone alone does not count."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from preftune.data.records import Example
from preftune.data.retrieval.embeddings import Embedder, get_embedding_model, open_embedder
from preftune.judges.groundedness.evidence import find_stems
from preftune.language import t
from preftune.quickstart.answers import GeneratedAnswer, GradingRule

OFF_TOPIC = "off topic"
MAX_CLOSER_QUESTIONS = 1
"""How many other questions may be as similar to an answer as its own, because customers ask similar things."""


def mark_on_topic(questions: Sequence[str], answers: Sequence[str], embedder: Embedder | None) -> NDArray[np.bool_]:
    """Mark the answers from which their question can be recognised among all questions.

    A copy of the question is no answer. Without an embedder, similarity is the number of shared content words. This
    does not check that an answer is true.
    """
    if embedder is not None:
        similarity = embedder.embed_questions(answers) @ embedder.embed_questions(questions).T
    else:
        question_stems = [find_stems(question) for question in questions]
        similarity = np.array([[len(find_stems(answer) & stems) for stems in question_stems] for answer in answers])
    own = similarity.diagonal()
    closer_questions = (similarity >= own[:, None]).sum(axis=1) - 1
    is_copy = np.array(
        [answer.strip() == question.strip() for question, answer in zip(questions, answers, strict=True)]
    )
    return np.asarray((closer_questions <= MAX_CLOSER_QUESTIONS) & (own > 0) & ~is_copy)


def add_relevance_check(rule: GradingRule) -> GradingRule:
    """Return a rule that accepts only those of `rule`'s good answers that are also on topic."""
    name = get_embedding_model()
    opened = open_embedder(name) if name else None
    embedder = opened if isinstance(opened, Embedder) else None

    def label(answers: Sequence[GeneratedAnswer], examples: Sequence[Example]) -> list[str]:
        questions = [example.question for example in examples]
        on_topic = mark_on_topic(questions, [answer.text for answer in answers], embedder)
        labels = rule.marks(answers, examples)
        return [OFF_TOPIC if mark == rule.good and not fits else mark for mark, fits in zip(labels, on_topic)]

    if embedder is not None:
        check = t(" It must also address its question: an embedding model has to recognise the question from it.")
    else:
        check = t(" It must also share words with its question. That is a weak check: there is no embedding model.")
    return replace(rule, marks=label, text=rule.text + check)
