"""The review inbox: answers that end users disliked or corrected, and questions that the assistant could not answer."""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from sqlalchemy import ColumnElement, Connection, Engine, and_, case, func, or_, select, update

from preftune.errors import UserError
from preftune.feedback.chat_items import EXCHANGE_KEY
from preftune.feedback.chat_items import INBOX_TASK as INBOX_TASK
from preftune.feedback.database import locked_transaction, log_event
from preftune.feedback.exchanges import Exchange, clean_text, row_to_exchange
from preftune.feedback.masking import load_team_values, mask_item
from preftune.feedback.new_items import NO_ANSWER, Item, hash_item, insert_items, insert_task
from preftune.feedback.schema import exchanges, items
from preftune.feedback.tasks import BATCH_KEY, log_added_batch

InboxView = Literal["open", "down", "unanswered", "suggested", "kept", "corrected", "sent", "discarded", "all"]
"""`open` is everything that awaits review; the next three are parts of it. `all` is the whole log."""
PAGE_SIZE = 50
_BATCH_SIZE = 5000

_UNREVIEWED = exchanges.c.review.is_(None)
_IS_DOWN = exchanges.c.rating == -1
_HAS_SUGGESTION = exchanges.c.correction.is_not(None)
NEEDS_REVIEW = and_(
    _UNREVIEWED, or_(_IS_DOWN, exchanges.c.unanswered, _HAS_SUGGESTION, exchanges.c.comment.is_not(None))
)
_VIEWS: Mapping[str, ColumnElement[bool]] = {
    "open": NEEDS_REVIEW,
    "down": and_(_UNREVIEWED, _IS_DOWN),
    "unanswered": and_(_UNREVIEWED, exchanges.c.unanswered),
    "suggested": and_(_UNREVIEWED, _HAS_SUGGESTION),
    "kept": exchanges.c.review == "kept",
    "corrected": exchanges.c.review == "corrected",
    "sent": exchanges.c.review == "sent",
    "discarded": exchanges.c.review == "discarded",
    "all": exchanges.c.id.is_not(None),
}


@dataclass(frozen=True, slots=True)
class InboxFilter:
    """What narrows a view of the inbox. Times are Unix timestamps."""

    search: str = ""
    end_user: str | None = None
    model: str = ""
    since: float | None = None
    before: float | None = None
    only: Collection[int] | None = None
    without: Collection[int] = ()
    unchanged_since: float | None = None
    """Leaves out what arrived or changed later, which a reviewer cannot have seen."""

    def build_conditions(self) -> Iterator[ColumnElement[bool]]:
        """Yield the SQL conditions."""
        if search := self.search.strip():
            texts = (exchanges.c.question, exchanges.c.answer, exchanges.c.comment, exchanges.c.correction)
            yield or_(*(text.icontains(search, autoescape=True) for text in texts))
        if self.end_user:
            yield exchanges.c.end_user == self.end_user
        if self.model:
            yield exchanges.c.model == self.model
        if self.since is not None:
            yield exchanges.c.created >= self.since
        if self.before is not None:
            yield exchanges.c.created < self.before
        if self.only is not None:
            yield exchanges.c.id.in_(self.only)
        if self.without:
            yield exchanges.c.id.not_in(self.without)
        if self.unchanged_since is not None:
            yield func.coalesce(exchanges.c.updated, exchanges.c.stored) <= self.unchanged_since


def count_inbox(engine: Engine, filters: InboxFilter | None = None) -> dict[str, int]:
    """Return the number of exchanges in each view."""
    counts = [func.count().filter(condition) for condition in _VIEWS.values()]
    query = select(*counts).select_from(exchanges).where(*(filters or InboxFilter()).build_conditions())
    with engine.connect() as connection:
        return dict(zip(_VIEWS, connection.execute(query).one(), strict=True))


def list_inbox(
    engine: Engine,
    view: InboxView = "open",
    *,
    search: str = "",
    end_user: str | None = None,
    page: int = 1,
    filters: InboxFilter | None = None,
) -> tuple[int, list[Exchange]]:
    """Return the number of matching exchanges, and one page of them, newest first."""
    conditions = [_VIEWS[view], *InboxFilter(search, end_user).build_conditions()]
    if filters is not None:
        conditions.extend(filters.build_conditions())
    newest_first = select(exchanges).where(*conditions).order_by(exchanges.c.created.desc(), exchanges.c.id.desc())
    with engine.connect() as connection:
        count = connection.scalar(select(func.count()).select_from(exchanges).where(*conditions)) or 0
        rows = connection.execute(newest_first.limit(PAGE_SIZE).offset((page - 1) * PAGE_SIZE))
        return count, [row_to_exchange(row) for row in rows]


def select_exchange_ids(engine: Engine, view: InboxView, filters: InboxFilter) -> list[int]:
    """Return the ids of all matching exchanges."""
    with engine.connect() as connection:
        return list(connection.scalars(select(exchanges.c.id).where(_VIEWS[view], *filters.build_conditions())))


def list_answering_models(engine: Engine) -> list[str]:
    """Return the names of the models that have logged answers."""
    with engine.connect() as connection:
        return sorted(connection.scalars(select(exchanges.c.model).distinct()))


def keep_exchanges(engine: Engine, ids: Collection[int], by: int | None) -> int:
    """Mark unreviewed exchanges as reviewed, and return their number.

    Their thumbs are still trained on, and their suggestions are not. Their time stays, or a round would take feedback
    that it has already learned from for new.
    """
    with locked_transaction(engine) as connection:
        count = 0
        for batch in _split_batches(ids):
            statement = update(exchanges).where(exchanges.c.id.in_(batch), _UNREVIEWED).values(review="kept")
            count += connection.execute(statement).rowcount
        log_event(connection, by, "kept feedback from the chat", {"answers": count})
    return count


def correct_exchanges(engine: Engine, answers: Mapping[int, str], by: int | None) -> int:
    """Store reviewed answers by exchange id, and return their number. Training prefers each to the original answer.

    To accept an end user's suggestion, pass the text that the reviewer saw: the user may have changed it since.

    Raises UserError if an answer is empty, in which case nothing is stored.
    """
    cleaned = {number: clean_text(text).replace("\r\n", "\n").strip() for number, text in answers.items()}
    if not all(cleaned.values()):
        raise UserError("a corrected answer is empty", fix="Write the answer that the assistant should have given.")
    with locked_transaction(engine) as connection:
        count = 0
        for number, text in cleaned.items():
            count += _set_review(connection, [number], review="corrected", reviewed_answer=text)
        log_event(connection, by, "corrected answers from the chat", {"answers": count})
    return count


def discard_exchanges(engine: Engine, ids: Collection[int], by: int | None) -> int:
    """Exclude exchanges and their feedback from training, and return their number."""
    with locked_transaction(engine) as connection:
        count = _set_review(connection, ids, review="discarded", reviewed_answer=None)
        log_event(connection, by, "discarded feedback from the chat", {"answers": count})
    return count


def reopen_exchanges(engine: Engine, ids: Collection[int], by: int | None) -> int:
    """Undo the review of exchanges, and return their number. Copies in annotation tasks stay there."""
    with locked_transaction(engine) as connection:
        updated = case((exchanges.c.review == "kept", exchanges.c.updated), else_=time.time())  # see `keep_exchanges`
        count = _set_review(connection, ids, review=None, reviewed_answer=None, updated=updated)
        log_event(connection, by, "reopened feedback from the chat", {"answers": count})
    return count


def send_to_annotators(engine: Engine, ids: Collection[int], by: int | None) -> tuple[int, int]:
    """Add exchanges to an `edit` task, in which annotators improve each answer. Return the task's id and the count.

    Annotators get them with their personal data masked.
    """
    batch_key = secrets.token_hex(6)
    with locked_transaction(engine) as connection:
        task, _ = insert_task(connection, INBOX_TASK, "edit", 1, {}, "")
        query = select(exchanges).order_by(exchanges.c.id)
        rows = [
            row for batch in _split_batches(ids) for row in connection.execute(query.where(exchanges.c.id.in_(batch)))
        ]
        team_values = load_team_values(connection)
        new_items = []
        for row in rows:
            meta = {BATCH_KEY: batch_key, EXCHANGE_KEY: row.id}
            new_items.append(mask_item(Item(row.messages, [(row.answer or NO_ANSWER, row.model)], meta), team_values))
        new, _ = insert_items(connection, task, new_items)
        log_added_batch(connection, task, batch_key, new, "Inbox", by)
        for row, item in zip(rows, new_items, strict=True):
            item_id = connection.scalar(
                select(items.c.id).where(items.c.task == task, items.c.digest == hash_item(item))
            )
            if row.item not in (None, item_id):
                _mark_as_copy(connection, row.item, row.id)
            _set_review(connection, [row.id], review="sent", reviewed_answer=None, item=item_id)
    return task, len(rows)


def _mark_as_copy(connection: Connection, item: int, exchange: int) -> None:
    """Note the origin of an item that its exchange stops referring to, so that it is still erased with it."""
    meta = connection.scalars(select(items.c.meta).where(items.c.id == item)).one()
    connection.execute(update(items).where(items.c.id == item).values(meta={**meta, EXCHANGE_KEY: exchange}))


def _set_review(connection: Connection, ids: Collection[int], **values: Any) -> int:
    statement = update(exchanges).values({"updated": time.time(), **values})
    return sum(connection.execute(statement.where(exchanges.c.id.in_(batch))).rowcount for batch in _split_batches(ids))


def _split_batches(ids: Collection[int]) -> Iterator[list[int]]:
    """Split ids into as many as one SQL statement takes."""
    ordered = sorted(ids)
    return (ordered[start : start + _BATCH_SIZE] for start in range(0, len(ordered), _BATCH_SIZE))
