"""Generate an answer for the team chat, check it against the project's documents, and record it."""

from __future__ import annotations

import secrets
import sys
from collections.abc import Generator
from dataclasses import dataclass, replace
from typing import Any

from sqlalchemy import Engine
from sqlalchemy.exc import SQLAlchemyError

from preftune.app.evidence import preview_evidence
from preftune.app.passages import find_copied_phrases
from preftune.data.records import Example
from preftune.data.retrieval import Retriever, message_with_context
from preftune.errors import UserError
from preftune.feedback.exchanges import Exchange, get_exchange, record_exchange
from preftune.feedback.images import to_stored_prompt
from preftune.judges.completion import CUT, Reply
from preftune.judges.groundedness.assistant import FinalAnswer
from preftune.serving.backends import MAX_NEW_TOKENS, ChatBackend, Turns, Waiting, make_sampler, open_assistant

REGENERATE_TEMPERATURE = 0.8
"""First answers are greedy, as in the comparison. A regenerated one has to differ."""

groundedness_notices: set[str] = set()
"""What the project lead should know about the groundedness check, which all projects of this process share."""


@dataclass(frozen=True)
class TeamQuestion:
    """A visitor's conversation, and the model that answers it."""

    turns: Turns
    visitor: str
    model: str
    backend: ChatBackend
    documents: Retriever | None
    temperature: float
    record_in: Engine | None = None
    """The project that records the exchange, or None if it is not recorded."""
    replaces: str = ""
    """The id of the answer that the visitor asked to regenerate."""


@dataclass(frozen=True)
class TeamAnswer:
    """A complete answer, as the page shows it."""

    text: str
    cut: bool = False
    sources: tuple[str, ...] = ()
    excerpt: str = ""
    """The line of the sources that the answer relies on most, as HTML."""
    unanswered: bool = False
    id: str = ""
    """The completion id, if the exchange was recorded."""


def generate_answer(question: TeamQuestion) -> Generator[Reply | TeamAnswer, None, None]:
    """Yield status updates and growing prefixes, then the complete answer. Raises UserError if the model fails.

    With documents, no text is yielded before the groundedness check has passed it.
    """
    assistant = open_assistant(question.backend, question.documents)
    prepared = assistant.prepare(question.turns)
    for update in assistant.stream(prepared, make_sampler(question.backend), question.temperature):
        if isinstance(update, FinalAnswer):
            answer = _to_team_answer(update, prepared.turns)
            if question.record_in:
                answer = replace(answer, id=_record_answer(question.record_in, question, prepared.turns, answer))
            yield answer
        elif question.documents and not isinstance(update, Waiting):
            yield Waiting("", doing="check")
        else:
            yield update


def _to_team_answer(answer: FinalAnswer, prompt: Turns) -> TeamAnswer:
    if answer.check is None:
        return TeamAnswer(answer.text, answer.why == CUT)
    if answer.check.notice:
        groundedness_notices.add(answer.check.notice)
    text = answer.text.strip()
    if answer.is_fallback:
        return TeamAnswer(text, unanswered=True)
    stored = _to_stored_turns(prompt)
    excerpt = preview_evidence(stored, [text]) if find_copied_phrases(text, stored) else ""
    return TeamAnswer(text, answer.why == CUT, answer.sources, excerpt)


def _to_stored_turns(prompt: Turns) -> list[dict[str, Any]]:
    stored = to_stored_prompt(Example(tuple(message_with_context(turn) for turn in prompt), ()))
    assert not isinstance(stored, str)
    return stored


def _record_answer(engine: Engine, question: TeamQuestion, prompt: Turns, answer: TeamAnswer) -> str:
    """Record the exchange and return its id. If that fails, the visitor still gets the answer, without an id."""
    completion_id = f"chatcmpl-{secrets.token_hex(12)}"
    try:
        replaced = get_exchange(engine, question.replaces) if question.replaces else None
        is_own = replaced is not None and replaced.end_user == question.visitor
        exchange = Exchange(
            completion_id,
            _to_stored_turns(prompt),
            answer.text,
            question.model,
            end_user=question.visitor,
            source="team",
            finished=not answer.cut,
            unanswered=answer.unanswered,
            fallback=answer.unanswered,
            sampling={"temperature": question.temperature, "max_new_tokens": MAX_NEW_TOKENS},
            sources=answer.sources,
            regenerates=question.replaces if is_own else None,
        )
        record_exchange(engine, exchange)
    except (SQLAlchemyError, OSError, UserError) as error:
        # The message of a database error would contain the conversation.
        print(f"preftune app: an answer was not recorded: {type(error).__name__}", file=sys.stderr)
        return ""
    return completion_id
