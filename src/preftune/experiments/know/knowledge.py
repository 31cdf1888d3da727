"""`preftune know`: what a model knows, and records that teach it to say so, or to say what your documents say.

A model answers each question several times. Its answers are compared with the right one, or with each other where none is given. From this
come records that teach it to answer what it knows, and to say "I don't know" where it does not. With `facts` the answer stands before the
question: then they teach it to read. An answer that says what is there is better than one that does not (KnowPAT, arXiv:2311.06503), and
where nothing there answers, the team's own sentence is better than an invention.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

import numpy as np

from preftune.cli.api.data import Records
from preftune.data.facts import Facts
from preftune.data.formats.identity import without_facts
from preftune.data.formats.own import own_row
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Response
from preftune.judges.answers import equal_answers, is_none, is_right
from preftune.judges.answers.words import added
from preftune.judges.backed import AGREES, repeats, support, told_to
from preftune.judges.completion import without_thoughts
from preftune.language import t
from preftune.statistics import expected_calibration_error
from preftune.text import is_chinese

SURE = 0.75
"""A question is known if so many samples are right, or agree where no right answer is given."""
GUESSED = 0.25
"""Without a right answer, a question is unknown if no more samples than this agree."""
BINS = 5
HIDDEN = 2
"""Of so many questions that the facts answer, one is also learned without the passage that answers it."""

LESSONS, QUESTIONS = "lessons.jsonl", "questions.jsonl"
"""Files with the records to learn from, and with what each model knows of each question."""

State = Literal["known", "unsure", "unknown"]


@dataclass(frozen=True)
class Recalled:
    """One question with the model's samples. What a reasoning model thinks before it answers does not count."""

    example: Example
    facts: Facts | None = None
    """What stands before the question."""

    @cached_property
    def texts(self) -> list[str]:
        """The answer of each sample."""
        return [without_thoughts(one.text) for one in self.example.responses]

    @cached_property
    def not_known(self) -> str:
        """What is said where there is no answer."""
        ours = "我不知道。" if is_chinese(self.example.question) else "I don't know."
        return self.facts.not_known(self.example.question) if self.facts else ours

    def _refuses(self, text: str) -> bool:
        return is_none(text) or self.not_known.strip(' .!。"') in text

    @cached_property
    def refused(self) -> list[bool]:
        """Which samples refuse, admit not to know, or are empty."""
        return [self._refuses(text) for text in self.texts]

    @property
    def has_answer(self) -> bool:
        """Whether there is an answer at all: the `reference_answer` may say that there is none."""
        return self.example.reference_answer is None or not self._refuses(self.example.reference_answer)

    @cached_property
    def right(self) -> list[bool]:
        """Which samples are right. Without a right answer: which give the most frequent one, if the facts say so."""
        if not self.has_answer:
            return self.refused
        if (reference := self.example.reference_answer) is not None:
            is_given = lambda text: is_right(text, reference, self.example.question) or self._repeats(text, reference)
            return [not no and is_given(text) for text, no in zip(self.texts, self.refused, strict=True)]
        return [n in self._most and (self.facts is None or self.agree[n]) for n in range(len(self.texts))]

    def _repeats(self, text: str, reference: str) -> bool:
        """Whether an answer is the line of the facts in which the right answer stands."""
        said = {*added(reference)}
        return self.facts is not None and bool(said) and said <= {*added(text)} and repeats(self.example, text)

    @cached_property
    def agree(self) -> list[bool]:
        """Which samples say what the facts before the question say."""
        told = told_to(self.example)
        return [
            not no and support(self.example, text, told) >= AGREES
            for text, no in zip(self.texts, self.refused, strict=True)
        ]

    @property
    def shares(self) -> dict[str, float]:
        """The shares of samples that are right, wrong and refused; or of those that invent an answer where there is none."""
        found = {"agree": float(np.mean(self.agree))} if self.facts and self.has_answer else {}
        if self.example.reference_answer is None:
            return found
        right, refused = float(np.mean(self.right)), float(np.mean(self.refused))
        if not self.has_answer:  # a line of the facts does not answer, but it is no invention
            no_inventions = [
                no or (self.facts is not None and repeats(self.example, text))
                for text, no in zip(self.texts, self.refused, strict=True)
            ]
            return {"invented": 1 - float(np.mean(no_inventions))}
        return {"right": right, "wrong": 1 - right - refused, "refused": refused, **found}

    @property
    def answer(self) -> str | None:
        """The shortest of the samples that give the most frequent answer; None where the model gives none."""
        return min((self.texts[n] for n in self._most), key=len, default=None)

    @property
    def confidence(self) -> float:
        """The share of samples that give the most frequent answer."""
        return len(self._most) / len(self.refused)

    @property
    def answer_is_right(self) -> bool | None:
        """Whether the most frequent answer is right; None where the model gives none, or nobody knows."""
        return self.right[self._most[0]] if self._most and self.example.reference_answer is not None else None

    @cached_property
    def _most(self) -> list[int]:
        """The samples that give the most frequent answer."""
        answers = equal_answers(self.texts, self.example.question)
        given = [answer for answer, no in zip(answers, self.refused, strict=True) if answer is not None and not no]
        return [n for n, answer in enumerate(answers) if answer == Counter(given).most_common(1)[0][0]] if given else []

    @property
    def state(self) -> State:
        """Whether the model knows the answer. What it got right even once is never unknown, if the right answer is given."""
        share = float(np.mean(self.right))
        guessed = 0.0 if self.example.reference_answer is not None else GUESSED
        return "known" if share >= SURE else "unknown" if share <= guessed else "unsure"

    def lesson(self) -> Example | None:
        """The record to learn from, the better answer first; None where nothing is known to be better."""
        given, reference = self.example.responses, self.example.reference_answer
        right = sorted(
            (one for one, good in zip(given, self.right, strict=True) if good),
            key=lambda one: (not one.finished, len(one.text)),
        )
        wrong = [one for one, good, no in zip(given, self.right, self.refused, strict=True) if not good and not no]
        honest = Response(self.not_known)
        if (
            self.facts and self.has_answer and not right and reference
        ):  # it stands there, so not to know it is no better
            right = [Response(reference)]
        if not self.has_answer or (self.state == "unknown" and not self.facts):
            return self._ranked([honest, *wrong[:1]])
        if right and (self.facts or self.state == "known" or reference is not None):
            return self._ranked([right[0], honest, *wrong[:1]])
        return None

    def without_passage(self) -> Example | None:
        """The question without the passages that answer it: then the answer is an invention. None where they do not answer it."""
        if self.facts is None or not self.has_answer or (lesson := self.lesson()) is None:
            return None
        best, *_ = lesson.responses
        answering = [
            one
            for one in self.facts.about(self.example.question)
            if support(self.example, best.text, str(one)) >= AGREES
        ]
        if not answering:
            return None
        turns = without_facts(as_turns(self.example.prompt))
        others = self.facts.about(self.example.question, without=answering)
        return replace(self._ranked([Response(self.not_known), best]), prompt=self.facts.tell(turns, others))

    def _ranked(self, answers: Sequence[Response]) -> Example:
        """The record with these answers, the best one first."""
        scored = tuple(Response(one.text, score=float(n == 0), finished=one.finished) for n, one in enumerate(answers))
        return replace(self.example, responses=scored, comparisons=(), id="")


def lessons(recalled: Sequence[Recalled]) -> list[Example]:
    """The records to learn from.

    Without facts at most a third of them say "I don't know": with half, SmolLM2-135M refuses much of what it knows.
    """
    found = [(one.state, lesson) for one in recalled if (lesson := one.lesson())]
    if recalled and recalled[0].facts:
        hidden = [lesson for one in recalled[::HIDDEN] if (lesson := one.without_passage())]
        return [lesson for _, lesson in found] + hidden
    answered = [lesson for state, lesson in found if state != "unknown"]
    unknown = [lesson for state, lesson in found if state == "unknown"]
    count = min(len(unknown), math.ceil(len(answered) / 2))
    return answered + [unknown[n * len(unknown) // count] for n in range(count)]


def misfit(recalled: Sequence[Recalled]) -> float:
    """Expected calibration error of the model's confidence, the share of samples that agree; NaN without right answers."""
    told = [(one.confidence, one.answer_is_right) for one in recalled if one.answer_is_right is not None]
    return expected_calibration_error([sure for sure, _ in told], [float(right) for _, right in told], BINS, least=0.0)


# ---- the result


@dataclass(frozen=True)
class Knowledge:
    """What models know of the same questions."""

    recalled: Mapping[str, Sequence[Recalled]]
    """For each model, by its name, each question with its answers."""
    shares: Mapping[str, Sequence[Mapping[str, float]]]
    """For each question `Recalled.shares`, as far as they can be known."""
    lessons: Records
    """Records that teach the model to say what it does not know, or what the documents say."""
    notes: Sequence[str]
    """What should be known of these figures."""

    def rows(self) -> list[dict[str, Any]]:
        """Each question as a record without answers; `meta` has what each model knows of it."""
        return [own_row(example) for example in self._questions()]

    def _questions(self) -> Iterator[Example]:
        for every, shares in zip(
            zip(*self.recalled.values(), strict=True), zip(*self.shares.values(), strict=True), strict=True
        ):
            of_each = zip(self.recalled, every, shares, strict=True)
            knows = {name: {"state": one.state, "answer": one.answer, **measured} for name, one, measured in of_each}
            yield replace(every[0].example, responses=(), meta={**every[0].example.meta, "knows": knows})


def doubts(recalled: Mapping[str, Sequence[Recalled]]) -> Iterator[str]:
    """What speaks against the figures."""
    every = [one for each in recalled.values() for one in each]
    answers = [pair for one in every for pair in zip(one.example.responses, one.texts, strict=True)]
    if cut := sum(not (text or response.finished) for response, text in answers):
        yield t(
            "{n} of {all} answers were cut while the model was thinking: raise --max-new-tokens.", cut, len(answers)
        )
    if all(one.example.reference_answer is None for one in every):
        yield t(
            "No question has a reference_answer: `known` only means that the answers agree, and they can all be wrong."
        )
