"""The one path from a question to the answer that a user receives: retrieve, sample, check, resample or fall back.

`serve`, `chat`, the team's page, *Try it*, the arena and `compare` differ only in how they sample from their model.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from dataclasses import dataclass, replace
from functools import cached_property

from preftune.data.packing.calls import parse_tool_calls
from preftune.data.packing.template import Tools
from preftune.data.retrieval import Retriever, get_context_sources, message_with_context
from preftune.judges.completion import Reply
from preftune.judges.groundedness import (
    RESAMPLE_TEMPERATURE,
    GroundedAnswer,
    GroundednessJudge,
    RelevanceJudge,
    ground_answer,
)
from preftune.judges.groundedness.layout import PromptLayout, Turns, fits_user_layout, move_passages_to_user_turn

Sampler = Callable[[Turns, float, int], Iterable[Reply]]
"""Takes a prompt, a temperature and the number of the attempt, from 0. Yields ever longer prefixes of the reply."""


@dataclass(frozen=True)
class Question:
    """A conversation that is ready to be answered."""

    turns: Turns
    """As it is recorded and trained on: with documents, the system turn has the retrieved passages."""
    layout: PromptLayout = "system"

    @cached_property
    def uses_user_layout(self) -> bool:
        """Whether the model gets the passages in the user turn."""
        return self.layout == "user" and fits_user_layout(self.turns)

    @property
    def prompt(self) -> Turns:
        """The turns that the model gets."""
        return move_passages_to_user_turn(self.turns) if self.uses_user_layout else self.turns


@dataclass(frozen=True)
class FinalAnswer(Reply):
    """What the user receives."""

    attempts: tuple[Reply, ...] = ()
    """The model's complete replies, in order."""
    sources: tuple[str, ...] = ()
    """The documents that passages were retrieved from."""
    check: GroundedAnswer | None = None
    """None without documents, and for tool calls."""

    @property
    def is_fallback(self) -> bool:
        """Whether the text is the reply for a question that the documents don't answer."""
        return self.check is not None and self.check.outcome == "fallback"


@dataclass(frozen=True)
class Assistant:
    """Answers questions, from `documents` if there are any. See `choose_layout` for a model's `layout`."""

    documents: Retriever | None = None
    layout: PromptLayout = "system"
    judge: GroundednessJudge | None = None
    relevance: RelevanceJudge | None = None

    def prepare(self, turns: Turns) -> Question:
        """Retrieve the passages for the last question of a conversation."""
        if self.documents is None:
            return Question(turns)
        return Question(self.documents.add_context_to_json(turns)[0], self.layout)

    def list_sources(self, question: Question) -> list[str]:
        """Return the names of the documents that a question's passages are from."""
        if self.documents is None:
            return []
        return get_context_sources(message_with_context(question.turns[0]))

    def stream(
        self, question: Question, sample: Sampler, temperature: float, tools: Tools = ()
    ) -> Generator[Reply, None, None]:
        """Yield the sampler's updates, then a `FinalAnswer`. With documents, updates have no text: it is unchecked."""
        first = Reply("")
        for first in sample(question.prompt, temperature, 0):
            yield first if self.documents is None else replace(first, text="")
        answer = FinalAnswer(first.text, first.why, (first,), tuple(self.list_sources(question)))
        if self.documents is not None and not _calls_tools(first, tools):
            answer = self._check(self.documents, question, sample, answer)
        yield answer

    def answer(self, question: Question, sample: Sampler, temperature: float, tools: Tools = ()) -> FinalAnswer:
        """Wait for the final answer of `stream`."""
        *_, answer = self.stream(question, sample, temperature, tools)
        assert isinstance(answer, FinalAnswer)
        return answer

    def _check(self, documents: Retriever, question: Question, sample: Sampler, answer: FinalAnswer) -> FinalAnswer:
        attempts = list(answer.attempts)

        def resample(attempt: int) -> str:
            *_, reply = sample(question.prompt, RESAMPLE_TEMPERATURE, attempt)
            attempts.append(reply)
            return reply.text

        messages = [message_with_context(turn) for turn in question.turns]
        # Each further attempt is another chance for a false answer to pass. The user-turn layout does without them.
        resampler = None if question.uses_user_layout else resample
        check = ground_answer(
            documents, messages, answer.text, resample=resampler, judge=self.judge, relevance=self.relevance
        )
        why = "" if check.outcome == "fallback" else attempts[-1].why
        return replace(answer, text=check.text, why=why, attempts=tuple(attempts), check=check)


def _calls_tools(reply: Reply, tools: Tools) -> bool:
    """Return whether a reply calls a tool. A sampler that has parsed the calls gives them as `calls`."""
    calls = getattr(reply, "calls", None)
    if calls is None and tools:
        calls = parse_tool_calls(reply.text, tools)[1]
    return bool(calls)
