"""The reward `follows_instructions`: the share of verifiable instructions that a real answer follows.

The checkers see only the form of a text, and "ok" has no commas. So an answer scores 0 if it loops, adds almost nothing
to the prompt, refuses, or is not about the task.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import TYPE_CHECKING

import numpy as np

from preftune.data.records import Example
from preftune.errors import UserError
from preftune.judges.behavior.degeneration import is_loop, split_words
from preftune.judges.behavior.refusals import detect_refusals
from preftune.judges.completion import strip_reasoning
from preftune.judges.instructions.checkers import check_instructions, parse_instructions
from preftune.judges.instructions.material import load_material
from preftune.language import t

if TYPE_CHECKING:
    from preftune.data.retrieval.embeddings import Embedder

INSTRUCTION_COLUMNS = ("instruction_id_list", "kwargs", "task")
"""`task` is optional: the prompt without its instructions."""
MIN_NEW_WORDS = 5
"""Distinct words that an answer must have beyond those of its prompt."""
MAX_CLOSER_TASKS = 1
"""How many of the unrelated background tasks may be more similar to an answer than its own task."""
_FIXED_ANSWER_TYPE = "detectable_format:constrained_response"
"""Its correct answers are fixed phrases, which no content check would pass."""


class InstructionReward:
    """Scores the responses of records that have IFEval's columns `instruction_id_list` and `kwargs`."""

    def __init__(self, partial_credit: bool = True, content_checks: bool = True) -> None:
        self.partial_credit = partial_credit
        self.content_checks = content_checks

    def check(self, examples: Sequence[Example]) -> None:
        """Raise UserError for a record whose instructions cannot be checked, or if the embedding model is missing."""
        for example in examples:
            parse_instructions(example.meta, example.where)
        if self.content_checks:
            _ = self._embedder

    def __call__(self, examples: Sequence[Example]) -> list[list[float | None]]:
        """Return a score from 0 to 1 for every response."""
        return [self._score_record(example) for example in examples]

    def _score_record(self, example: Example) -> list[float | None]:
        instructions = parse_instructions(example.meta, example.where)
        answers = [strip_reasoning(response.text) for response in example.responses]
        scores = np.array([np.mean(check_instructions(answer, instructions)) for answer in answers])
        if not self.partial_credit:
            scores = np.floor(scores)
        rewarded = np.flatnonzero(scores)
        if self.content_checks and len(rewarded) and all(one.type != _FIXED_ANSWER_TYPE for one in instructions):
            faults = self.find_faults(example, [answers[index] for index in rewarded])
            scores[rewarded] *= [not fault for fault in faults]
        return list(scores.tolist())

    def find_faults(self, example: Example, answers: Sequence[str]) -> list[str]:
        """Return for each answer why it is no real one (`loop`, `nothing_new`, `refusal`, `off_topic`), or ""."""
        task = str(example.meta.get("task") or example.question)
        asked = set(split_words(example.question.casefold()))
        # The embedding model reads capitals as other, rarer tokens, and an instruction may ask for them.
        texts = [answer.lower() if answer.isupper() else answer for answer in answers]
        checks: dict[str, Callable[[list[str]], Sequence[bool]]] = {
            "loop": lambda left: [is_loop(text) for text in left],
            "nothing_new": lambda left: [_count_new_words(text, asked) < MIN_NEW_WORDS for text in left],
            "off_topic": lambda left: self._mark_off_topic(task, [_remove_copies(text, task) for text in left]),
            "refusal": detect_refusals,
        }
        faults = [""] * len(texts)
        for fault, check in checks.items():  # the cheap checks spare the embedding model most bad answers
            remaining = [index for index, found in enumerate(faults) if not found]
            if not remaining:
                break
            for index, fails in zip(remaining, check([texts[index] for index in remaining]), strict=True):
                faults[index] = fault if fails else ""
        return faults

    def _mark_off_topic(self, task: str, answers: Sequence[str]) -> list[bool]:
        """Mark the answers that are closer to unrelated tasks than to their own. A plain cosine has no fixed scale."""
        vectors = self._embedder.embed_answers([answer.encode("utf-8", "replace").decode() for answer in answers])
        own = vectors @ self._embedder.embed_questions([task])[0]
        others = vectors @ self._background.T
        return list(((others > own[:, None] + 1e-4).sum(axis=1) > MAX_CLOSER_TASKS).tolist())

    @cached_property
    def _background(self) -> np.ndarray:
        return self._embedder.embed_questions(load_material()["background"], store=True)

    @cached_property
    def _embedder(self) -> Embedder:
        from preftune.data.retrieval import embeddings

        name = embeddings.get_embedding_model()
        opened = embeddings.open_embedder(name) if name else None
        if opened is None or isinstance(opened, UserError):
            reason = opened.what if opened else t("{name} is none", embeddings.EMBEDDING_MODEL_VARIABLE)
            what = t("there is no embedding model with which to find off-topic answers: {reason}", reason)
            fix = "Make it available, or set the judge's option content_checks=false and add a reward model."
            raise UserError(what, where="follows_instructions", fix=fix)
        return opened


def _count_new_words(text: str, asked: set[str]) -> int:
    return len({word for word in split_words(text.casefold()) if word.isalpha()} - asked)


def _remove_copies(text: str, task: str) -> str:
    """Remove whole copies of the task, in any case and punctuation. They would make any answer look relevant."""
    words = split_words(task)
    if not words:
        return text
    return re.sub(r"\W*".join(map(re.escape, words)) + r"\W*", "", text, flags=re.IGNORECASE)
