"""Probe a model's knowledge by repeated sampling, and build preference data for abstention and groundedness.

The model answers each question several times. The answers are compared with the reference answer or, without one, with
each other (self-consistency). The resulting records teach it to answer what it knows, and otherwise to say "I don't
know". With `facts`, retrieved passages precede the question (RAG) and the records teach grounding: a supported answer
beats an unsupported one (KnowPAT, arXiv:2311.06503), and if no passage answers, the configured fallback reply beats a
hallucination.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

import numpy as np

from preftune.api.data import Records
from preftune.data.formats.identity import without_retrieved_context
from preftune.data.formats.native import to_native_row
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example, Response
from preftune.data.retrieval import Retriever
from preftune.judges.answers import cluster_equal_answers, is_correct_answer, is_non_answer
from preftune.judges.answers.words import find_content_words
from preftune.judges.completion import strip_reasoning
from preftune.judges.groundedness import GroundednessQuery, find_context_passages, open_groundedness_judge
from preftune.judges.groundedness.claims import extract_claims
from preftune.judges.hallucination import check_with_progress
from preftune.language import t
from preftune.statistics import expected_calibration_error
from preftune.text import is_chinese

KNOWN_THRESHOLD = 0.75
"""A question is known if this fraction of the samples is right or, without a reference answer, agrees."""
GUESS_THRESHOLD = 0.25
"""Without a reference answer, a question is unknown if at most this fraction of the samples agrees."""
CALIBRATION_BINS = 5
PASSAGE_ABLATION_STRIDE = 2
"""One in this many questions is also included without the passage that answers it."""

TRAINING_DATA_FILE = "lessons.jsonl"
"""File with the training records."""
QUESTIONS_FILE = "questions.jsonl"
"""File with each model's result for each question."""

KnowledgeState = Literal["known", "unsure", "unknown"]


@dataclass(frozen=True)
class QuestionProbe:
    """One question with the model's sampled answers. A reasoning model's chain of thought is ignored."""

    example: Example
    facts: Retriever | None = None
    """The documents from which passages are retrieved for the question."""

    @cached_property
    def texts(self) -> list[str]:
        """The final answer of each sample."""
        return [strip_reasoning(response.text) for response in self.example.responses]

    @cached_property
    def not_known(self) -> str:
        """The reply that abstains."""
        if self.facts:
            return self.facts.not_known(self.example.question)
        return "我不知道。" if is_chinese(self.example.question) else "I don't know."

    def _abstains(self, text: str) -> bool:
        return is_non_answer(text) or self.not_known.strip(' .!。"') in text

    @cached_property
    def refused(self) -> list[bool]:
        """Whether each sample abstains: it refuses, admits that it does not know, or is empty."""
        return [self._abstains(text) for text in self.texts]

    @property
    def has_answer(self) -> bool:
        """Whether the question is answerable. The `reference_answer` may say that it is not."""
        return self.example.reference_answer is None or not self._abstains(self.example.reference_answer)

    @cached_property
    def right(self) -> list[bool]:
        """Whether each sample is right. Without a reference: whether it is the majority answer (and grounded)."""
        if not self.has_answer:
            return self.refused
        reference = self.example.reference_answer
        if reference is not None:
            return [
                not refused and self._matches_reference(text, reference)
                for text, refused in zip(self.texts, self.refused, strict=True)
            ]
        return [i in self._majority and (self.facts is None or self.agree[i]) for i in range(len(self.texts))]

    def _matches_reference(self, text: str, reference: str) -> bool:
        """Return whether an answer equals the reference, or contains it and is grounded."""
        if is_correct_answer(text, reference, self.example.question):
            return True
        reference_words = {*find_content_words(reference)}
        if self.facts is None or not reference_words:
            return False
        return reference_words <= {*find_content_words(text)} and self.agree[self.texts.index(text)]

    @property
    def queries(self) -> list[GroundednessQuery]:
        """Each sample with its retrieved passages, for the groundedness judge."""
        passages = find_context_passages(self.example)
        return [GroundednessQuery(self.example.question, text, passages, self.not_known) for text in self.texts]

    @cached_property
    def agree(self) -> list[bool]:
        """Whether each sample claims something, and is grounded in the retrieved passages."""
        verdicts = open_groundedness_judge().check_all(self.queries)
        return [
            not refused and bool(verdict.claims) and verdict.is_grounded
            for verdict, refused in zip(verdicts, self.refused, strict=True)
        ]

    def _states_grounded_facts(self, index: int) -> bool:
        """Return whether a sample is grounded and is no short answer, which would claim to answer the question."""
        if self.facts is None or not self.agree[index]:
            return False
        claims = extract_claims(self.texts[index], self.example.question, self.not_known)
        return not any(claim.includes_question for claim in claims)

    @property
    def shares(self) -> dict[str, float]:
        """Rates of right, wrong, abstaining and grounded samples; for an unanswerable question, of hallucinations."""
        groundedness = {}
        if self.facts and self.has_answer:
            groundedness["agree"] = float(np.mean(self.agree))
        if self.example.reference_answer is None:
            return groundedness
        right_rate = float(np.mean(self.right))
        refusal_rate = float(np.mean(self.refused))
        if not self.has_answer:  # a grounded statement does not answer the question, but is no hallucination
            faithful = [refused or self._states_grounded_facts(index) for index, refused in enumerate(self.refused)]
            return {"invented": 1 - float(np.mean(faithful))}
        return {"right": right_rate, "wrong": 1 - right_rate - refusal_rate, "refused": refusal_rate, **groundedness}

    @property
    def answer(self) -> str | None:
        """The shortest sample that gives the majority answer; None if the model gives no answer."""
        return min((self.texts[i] for i in self._majority), key=len, default=None)

    @property
    def confidence(self) -> float:
        """The fraction of samples that give the majority answer."""
        return len(self._majority) / len(self.refused)

    @property
    def answer_is_right(self) -> bool | None:
        """Whether the majority answer is right; None if there is no answer or no reference."""
        if not self._majority or self.example.reference_answer is None:
            return None
        return self.right[self._majority[0]]

    @cached_property
    def _majority(self) -> list[int]:
        """Indices of the samples that give the most frequent answer."""
        answers = cluster_equal_answers(self.texts, self.example.question)
        counts = Counter(
            answer for answer, refused in zip(answers, self.refused, strict=True) if answer is not None and not refused
        )
        if not counts:
            return []
        most_frequent = counts.most_common(1)[0][0]
        return [i for i, answer in enumerate(answers) if answer == most_frequent]

    @property
    def state(self) -> KnowledgeState:
        """Whether the model knows the answer. With a reference, one right sample is enough to rule out "unknown"."""
        share = float(np.mean(self.right))
        if share >= KNOWN_THRESHOLD:
            return "known"
        unknown_threshold = GUESS_THRESHOLD if self.example.reference_answer is None else 0.0
        if share <= unknown_threshold:
            return "unknown"
        return "unsure"

    def lesson(self) -> Example | None:
        """Build the training record, with the best answer first, or return None if no answer is known to be better."""
        reference = self.example.reference_answer
        right = []
        wrong = []
        for response, correct, refused in zip(self.example.responses, self.right, self.refused, strict=True):
            if correct:
                right.append(response)
            elif not refused:
                wrong.append(response)
        right.sort(key=lambda response: (not response.finished, len(response.text)))
        abstention = Response(self.not_known)
        if self.facts and self.has_answer and not right and reference:
            right = [Response(reference)]  # the answer is in the documents, so abstaining is no better
        if not self.has_answer or (self.state == "unknown" and not self.facts):
            return self._make_record([abstention, *wrong[:1]])
        if right and (self.facts or self.state == "known" or reference is not None):
            return self._make_record([right[0], abstention, *wrong[:1]])
        return None

    def without_passage(self) -> Example | None:
        """Build a record without the supporting passages, so that abstaining beats the now ungrounded answer.

        Returns None if no passage supports the answer.
        """
        if self.facts is None or not self.has_answer:
            return None
        record = self.lesson()
        if record is None:
            return None
        best, *_ = record.responses
        question = self.example.question
        retrieved = self.facts.about(question)
        verdict = open_groundedness_judge().check(question, best.text, [str(passage) for passage in retrieved])
        supporting = [passage for passage in retrieved if str(passage) in verdict.passages]
        if not supporting:
            return None
        turns = without_retrieved_context(as_turns(self.example.prompt))
        others = self.facts.about(self.example.question, without=supporting)
        return replace(
            self._make_record([Response(self.not_known), best]), prompt=self.facts.add_context(turns, others)
        )

    def _make_record(self, answers: Sequence[Response]) -> Example:
        """Return the record with these answers. The first gets score 1, and the others 0."""
        scored = tuple(
            Response(answer.text, score=float(rank == 0), finished=answer.finished)
            for rank, answer in enumerate(answers)
        )
        return replace(self.example, responses=scored, comparisons=(), id="")


def check_groundedness(probes: Sequence[QuestionProbe]) -> None:
    """Check all samples in shared batches, with progress. The probes then find the scores in the judge's cache."""
    queries = [query for probe in probes if probe.facts for query in probe.queries]
    if queries:
        check_with_progress(open_groundedness_judge(), queries)


def build_abstention_data(recalled: Sequence[QuestionProbe]) -> list[Example]:
    """Build the training records for abstention.

    Without documents, at most a third of them abstain: with half, SmolLM2-135M refuses much of what it knows.
    """
    records = []
    for probe in recalled:
        record = probe.lesson()
        if record:
            records.append((probe.state, record))
    if recalled and recalled[0].facts:
        ablated = filter(None, (probe.without_passage() for probe in recalled[::PASSAGE_ABLATION_STRIDE]))
        return [record for _, record in records] + list(ablated)
    answered = [record for state, record in records if state != "unknown"]
    unknown = [record for state, record in records if state == "unknown"]
    count = min(len(unknown), math.ceil(len(answered) / 2))
    return answered + [unknown[i * len(unknown) // count] for i in range(count)]


def compute_calibration_error(recalled: Sequence[QuestionProbe]) -> float:
    """Return the expected calibration error (ECE) of the self-consistency confidence; NaN without references."""
    confidences = []
    outcomes = []
    for probe in recalled:
        if probe.answer_is_right is not None:
            confidences.append(probe.confidence)
            outcomes.append(float(probe.answer_is_right))
    return expected_calibration_error(confidences, outcomes, CALIBRATION_BINS, least=0.0)


# ---- the result


@dataclass(frozen=True)
class Knowledge:
    """The results of probing one or two models with the same questions."""

    recalled: Mapping[str, Sequence[QuestionProbe]]
    """For each model, by its name, each question with its answers."""
    shares: Mapping[str, Sequence[Mapping[str, float]]]
    """For each model and question, the rates of right, wrong, refused and grounded answers that can be computed."""
    lessons: Records
    """Training records that teach the model to abstain, or to ground its answers in the documents."""
    notes: Sequence[str]
    """Notes and caveats about the results."""

    def rows(self) -> list[dict[str, Any]]:
        """Return each question as a record without responses, with each model's result in `meta`."""
        return [to_native_row(example) for example in self._questions()]

    def _questions(self) -> Iterator[Example]:
        probes_by_question = zip(*self.recalled.values(), strict=True)
        rates_by_question = zip(*self.shares.values(), strict=True)
        for probes, rates in zip(probes_by_question, rates_by_question, strict=True):
            knows = {
                name: {"state": probe.state, "answer": probe.answer, **model_rates}
                for name, probe, model_rates in zip(self.recalled, probes, rates, strict=True)
            }
            example = probes[0].example
            yield replace(example, responses=(), meta={**example.meta, "knows": knows})


def iter_warnings(recalled: Mapping[str, Sequence[QuestionProbe]]) -> Iterator[str]:
    """Yield warnings about conditions that make the metrics unreliable."""
    probes = [probe for model_probes in recalled.values() for probe in model_probes]
    answers = [pair for probe in probes for pair in zip(probe.example.responses, probe.texts, strict=True)]
    truncated = sum(not (text or response.finished) for response, text in answers)
    if truncated:
        yield t(
            "{n} of {all} answers were cut while the model was thinking: raise --max-new-tokens.",
            truncated,
            len(answers),
        )
    if all(probe.example.reference_answer is None for probe in probes):
        yield t(
            "No question has a reference_answer: `known` only means that the answers agree, and they can all be wrong."
        )
