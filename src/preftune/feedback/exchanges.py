"""The log of a deployed assistant: exchanges by completion id, and the end users' feedback on them.

Every function commits before it returns, so what it acknowledges survives a crash.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any, Literal

from sqlalchemy import Connection, Engine, Row, or_, select, update

from preftune.data.records import RETRIEVAL_KEY
from preftune.errors import UserError
from preftune.feedback.database import build_dialect_insert
from preftune.feedback.schema import exchanges
from preftune.language import t

MAX_ID_LENGTH = 200
"""Maximum length of a completion id, a user id or a model name."""
MAX_FEEDBACK_LENGTH = 20_000
"""Maximum length of a comment or a correction, in characters."""
SAMPLING_SETTINGS = ("temperature", "top_p", "top_k", "min_p", "repetition_penalty", "max_new_tokens")
"""The settings of a request that are recorded, by their names in `preftune.sample`."""

Review = Literal["corrected", "sent", "discarded", "kept"]
"""`kept` only clears an exchange from the inbox: its thumb is trained on, and it expires, as before the review."""


class UnknownExchangeError(UserError):
    """No exchange has this completion id."""

    def __init__(self, completion_id: str) -> None:
        super().__init__(
            "no answer with this id is recorded",
            where=clean_text(completion_id[:MAX_ID_LENGTH]),
            fix="Send the id of the chat completion. Expired and deleted conversations take no feedback.",
        )


@dataclass(frozen=True, slots=True)
class Exchange:
    """A prompt, the assistant's answer, and the feedback on it."""

    completion_id: str
    messages: Sequence[Mapping[str, Any]]
    """The prompt, as turns with `role` and `content`. A system turn may carry retrieved passages."""
    answer: str
    model: str
    """The model that answered. For a model of the project, this is `DeployedModel.name`."""
    end_user: str | None = None
    source: str = "serve"
    finished: bool = True
    """False if the answer was cut off."""
    unanswered: bool = False
    """Whether the assistant said that it does not know."""
    sources: Sequence[Any] = ()
    """The sources shown with the answer, as JSON values."""
    regenerates: str | None = None
    """The completion id of the answer that the user asked to replace."""
    created: float | None = None
    """Unix timestamp; the current time by default."""
    rating: int | None = None
    """1 for thumbs up, -1 for thumbs down."""
    comment: str | None = None
    correction: str | None = None
    """The end user's suggestion for a better answer."""
    id: int = 0
    """The row id. This field and the next three are only set for exchanges read from a project."""
    review: Review | None = None
    reviewed_answer: str | None = None
    updated: float | None = None
    """When the feedback or the review last changed."""
    sampling: Mapping[str, Any] | None = None
    """The request's values of `SAMPLING_SETTINGS`, if they are known."""
    fallback: bool = False
    """Whether the answer is a fixed reply that was sent in place of the model's. It is never trained on."""

    @property
    def question(self) -> str:
        """The last user message."""
        user_turns = [turn for turn in self.messages if turn.get("role") == "user"]
        return _join_text_parts(user_turns[-1].get("content")) if user_turns else ""


def record_exchange(engine: Engine, exchange: Exchange) -> bool:
    """Store an exchange. Return False, and change nothing, if its completion id is already stored."""
    with engine.begin() as connection:
        return insert_exchange(connection, exchange)


def insert_exchange(connection: Connection, exchange: Exchange) -> bool:
    """Run `record_exchange` within an existing transaction."""
    now = time.time()
    has_feedback = exchange.rating or exchange.comment or exchange.correction or exchange.regenerates
    sampling = exchange.sampling or {}
    row = {
        "completion_id": clean_id(exchange.completion_id),
        "source": exchange.source,
        "end_user": clean_id(exchange.end_user or "") or None,
        "model": clean_id(exchange.model),
        "messages": [_to_stored_turn(turn) for turn in exchange.messages],
        "question": clean_text(exchange.question),
        "answer": clean_text(exchange.answer),
        "finished": exchange.finished,
        "unanswered": exchange.unanswered,
        "sources": list(exchange.sources),
        "regenerates": clean_id(exchange.regenerates or "") or None,
        "created": exchange.created or now,
        "stored": now,
        "rating": exchange.rating or None,
        "comment": clean_text(exchange.comment or "").strip() or None,
        "correction": clean_text(exchange.correction or "").strip() or None,
        "updated": now if has_feedback else None,
        "sampling": {name: sampling[name] for name in SAMPLING_SETTINGS if name in sampling} or None,
        "fallback": exchange.fallback,
    }
    statement = build_dialect_insert(connection, exchanges).on_conflict_do_nothing().returning(exchanges.c.id)
    return connection.scalar(statement, row) is not None


def get_exchange(engine: Engine, completion_id: str) -> Exchange | None:
    """Return the exchange with this completion id, or None."""
    with engine.connect() as connection:
        row = connection.execute(select(exchanges).where(exchanges.c.completion_id == clean_id(completion_id))).first()
    return None if row is None else row_to_exchange(row)


def list_exchanges_with_feedback(engine: Engine) -> list[Exchange]:
    """Return the exchanges that have a rating, a comment or a correction and were not discarded, oldest first."""
    parts = (exchanges.c.rating, exchanges.c.comment, exchanges.c.correction, exchanges.c.reviewed_answer)
    has_feedback = or_(*(part.is_not(None) for part in parts))
    query = select(exchanges).where(has_feedback, exchanges.c.review.is_distinct_from("discarded"))
    with engine.connect() as connection:
        return [row_to_exchange(row) for row in connection.execute(query.order_by(exchanges.c.id))]


def record_feedback(
    engine: Engine,
    completion_id: str,
    *,
    rating: int | None = None,
    comment: str | None = None,
    correction: str | None = None,
    end_user: str | None = None,
) -> bool:
    """Set an exchange's rating, comment or correction, and return whether anything changed.

    Each exchange has one of each, so repeating a call changes nothing. None keeps a value; a rating of 0 or an empty
    text removes it. `end_user` must be the user who asked, and is recorded if the exchange was anonymous.

    Raises UnknownExchangeError if there is no such exchange for this user, and UserError for an invalid value.
    """
    given = _validate_feedback(rating, comment, correction)
    of_id = exchanges.c.completion_id == clean_id(completion_id)
    with engine.begin() as connection:
        row = connection.execute(select(exchanges).where(of_id).with_for_update()).first()
        if row is None:
            raise UnknownExchangeError(completion_id)
        if end_user:
            if row.end_user not in (None, clean_id(end_user)):
                raise UnknownExchangeError(completion_id)
            given["end_user"] = clean_id(end_user)
        changed = {name: value for name, value in given.items() if getattr(row, name) != value}
        if row.review == "kept" and changed.keys() - {"end_user"}:  # nobody has reviewed the new feedback
            changed["review"] = None
        if changed:
            connection.execute(update(exchanges).where(of_id).values(**changed, updated=time.time()))
    return bool(changed)


def _validate_feedback(rating: int | None, comment: str | None, correction: str | None) -> dict[str, Any]:
    """Return the column values for the parts that were given."""
    given: dict[str, Any] = {}
    if rating is not None:
        if rating not in (1, 0, -1):
            raise UserError("a rating is 1 (thumbs up), -1 (thumbs down) or 0 (none)", where="rating")
        given["rating"] = int(rating) or None
    for name, text in (("comment", comment), ("correction", correction)):
        if text is None:
            continue
        if len(text) > MAX_FEEDBACK_LENGTH:
            raise UserError(t("the text is longer than {n} characters", MAX_FEEDBACK_LENGTH), where=name)
        given[name] = clean_text(text).strip() or None
    if not given:
        raise UserError("the feedback is empty", fix="Send a rating, a comment or a correction.")
    return given


def row_to_exchange(row: Row[Any]) -> Exchange:
    """Convert a row of the `exchanges` table."""
    return Exchange(**{field.name: getattr(row, field.name) for field in fields(Exchange)})


def clean_text(text: str) -> str:
    """Replace what a database cannot store: U+0000 and unpaired surrogates, both of which JSON can carry."""
    return text.encode("utf-8", "replace").decode().replace("\0", "\ufffd")


def clean_id(text: str) -> str:
    """Return an id as it is stored."""
    return clean_text(text[:MAX_ID_LENGTH])


def _to_stored_turn(turn: Mapping[str, Any]) -> dict[str, Any]:
    role = str(turn.get("role") or "user")
    stored: dict[str, Any] = {
        "role": "system" if role == "developer" else role,
        "content": clean_text(_join_text_parts(turn.get("content"))),
    }
    if RETRIEVAL_KEY in turn:
        stored[RETRIEVAL_KEY] = turn[RETRIEVAL_KEY]
    if role == "assistant":
        stored["weight"] = 0  # only the last answer is rated; the user may have disliked or edited an earlier one
    if turn.get("text_only") is False or turn.get("tool_calls") or _has_other_parts(turn.get("content")):
        stored["text_only"] = False  # images and tool calls are not kept, so the prompt is not fit for training
    return stored


def _has_other_parts(content: Any) -> bool:
    return isinstance(content, list) and any(
        not isinstance(part, Mapping) or part.get("type") != "text" for part in content
    )


def _join_text_parts(content: Any) -> str:
    """Return the text of a message, whose content may be a list of parts in OpenAI's format."""
    if not isinstance(content, list):
        return str(content or "")
    return "\n".join(str(part["text"]) for part in content if isinstance(part, Mapping) and part.get("text"))
