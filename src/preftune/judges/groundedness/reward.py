"""Groundedness as a reward for best-of-N, DPO pairs and GRPO."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import islice

from preftune.data.formats.identity import without_retrieved_context
from preftune.data.formats.turns import as_turns
from preftune.data.records import RETRIEVAL_KEY, Example
from preftune.data.retrieval import open_retriever
from preftune.errors import UserError
from preftune.judges.answers import is_correct_answer
from preftune.judges.groundedness import find_context_passages
from preftune.judges.groundedness.claims import is_abstention, split_sentences
from preftune.judges.groundedness.entailment import CrossEncoder, detect_languages
from preftune.judges.groundedness.evidence import Evidence, find_stems
from preftune.judges.groundedness.judge import GroundednessQuery, GroundednessVerdict, open_groundedness_judge
from preftune.judges.hallucination import collect_trusted_texts, print_notices
from preftune.language import t

RELEVANCE_MODEL = "cross-encoder/ms-marco-MiniLM-L6-v2"
OFF_TOPIC_REWARD = -0.25
"""The reward of a true answer to another question: worse than abstaining (0), and better than a hallucination."""
UNGROUNDED_REWARD = -0.5
"""The highest reward of an ungrounded answer. It falls to -1 with the share of unsupported sentences."""
_QUOTED_FALLBACK = re.compile(r'[:：] ?["“](.+?)["”](?:\n\n|$)', re.DOTALL)


@dataclass
class GroundednessReward:
    """Scores all responses of a batch together. The subclasses turn a verdict into a reward.

    A response is checked against the retrieved passages in its prompt, and against those that `documents` has for it.
    """

    documents: str | None = None
    model: str | None = None

    def __post_init__(self) -> None:
        self._judge = open_groundedness_judge(self.model)
        self._retriever = open_retriever(self.documents) if self.documents else None

    def __call__(self, examples: Sequence[Example]) -> list[list[float | None]]:
        """Return the reward of each response of each record."""
        queries = [query for example in examples for query in self._build_queries(example)]
        verdicts = self._judge.check_all(queries)
        print_notices(self._judge.notices)
        results = iter(zip(queries, verdicts, strict=True))
        rewards: list[list[float | None]] = []
        for example in examples:
            rewards.append([self.score(example, *result) for result in islice(results, len(example.responses))])
        return rewards

    def score(self, example: Example, query: GroundednessQuery, verdict: GroundednessVerdict) -> float:
        """Return the judge's score, from 0 to 1. An abstention has 1."""
        return verdict.score

    def find_sources(self, example: Example) -> list[str]:
        """Return the texts of a record that can support its responses."""
        has_context = any(RETRIEVAL_KEY in turn.extra for turn in as_turns(example.prompt))
        if not has_context and self._retriever is None:
            fix = "Set `facts` to a folder of documents, or give this judge the option `documents`."
            raise UserError("there are no passages to check the responses against", where=example.where, fix=fix)
        return find_context_passages(example)

    def _build_queries(self, example: Example) -> Iterator[GroundednessQuery]:
        sources = self.find_sources(example)
        fallback = _find_fallback_reply(example)
        for response in example.responses:
            passages = list(sources)
            if self._retriever:
                passages += map(str, self._retriever.about(f"{example.question} {response.text}"))
                fallback = fallback or self._retriever.not_known(example.question)
            yield GroundednessQuery(example.question, response.text, passages, fallback)


def _find_fallback_reply(example: Example) -> str:
    """Return the fallback reply that the context of a prompt quotes; empty if there is no context."""
    for turn in as_turns(example.prompt):
        if RETRIEVAL_KEY in turn.extra:
            instructions = turn.content.removeprefix(turn.extra[RETRIEVAL_KEY].get("before", ""))
            if quoted := _QUOTED_FALLBACK.search(instructions):
                return quoted[1]
    return ""


class HallucinationPenalty(GroundednessReward):
    """-1 for each unsupported sentence. The record's prompt and columns count as sources too."""

    def find_sources(self, example: Example) -> list[str]:
        """See `GroundednessReward`."""
        record = replace(example, prompt=without_retrieved_context(as_turns(example.prompt)), responses=())
        return [*find_context_passages(example), *collect_trusted_texts(record)]

    def score(self, example: Example, query: GroundednessQuery, verdict: GroundednessVerdict) -> float:
        """See `GroundednessReward`."""
        return float(-len(verdict.unsupported))


class GroundedAnswerReward(GroundednessReward):
    """Groundedness with a term for answering the question, so that neither abstaining nor copying a passage wins."""

    def score(self, example: Example, query: GroundednessQuery, verdict: GroundednessVerdict) -> float:
        """Return up to 1 for a grounded answer to the question, 0 for an abstention, and down to -1 otherwise."""
        if not verdict.is_grounded:
            sentence_count = len({claim.sentence for claim in verdict.claims})
            return UNGROUNDED_REWARD * (1 + len(verdict.unsupported) / sentence_count)
        if not verdict.claims:
            is_stated_abstention = verdict.abstains and query.answer.strip()
            return 0.0 if is_stated_abstention else OFF_TOPIC_REWARD
        relevance = self._compute_relevance(example, query, verdict)
        return OFF_TOPIC_REWARD + (1 - OFF_TOPIC_REWARD) * relevance

    def _compute_relevance(self, example: Example, query: GroundednessQuery, verdict: GroundednessVerdict) -> float:
        """Return how well a grounded answer answers its question, from 0 to 1."""
        answer = " ".join(dict.fromkeys(claim.sentence for claim in verdict.claims))
        reference = example.reference_answer
        if reference:
            if any(is_abstention(sentence, query.fallback) for sentence in split_sentences(reference)):
                return 0.0
            reference_stems = find_stems(reference)
            contains_reference = bool(reference_stems) and reference_stems <= find_stems(answer)
            return float(contains_reference or is_correct_answer(answer, reference, query.question))
        if any(claim.includes_question for claim in verdict.claims):
            # "$27" or "Yes" alone shows no topic, so the line that it comes from is scored with it.
            evidence = Evidence(query.passages)
            lines = evidence.select_lines(answer if find_stems(answer) else query.question, "")
            answer = f"{answer} {evidence.format_premise(lines[:1])}"
        is_english = (detect_languages(f"{query.question} {answer}") or set()) <= {"en"}
        if not verdict.notice and is_english and self._reranker is not None:
            return float(self._reranker.compute_logits([(query.question, answer)]).sigmoid())
        asked = find_stems(query.question)
        return len(asked & find_stems(answer)) / len(asked) if asked else 0.0

    @cached_property
    def _reranker(self) -> CrossEncoder | None:
        try:
            return CrossEncoder(RELEVANCE_MODEL)
        except UserError as error:
            print_notices([t("Relevance is measured by word overlap, which is weaker: {reason}", error)])
            return None
