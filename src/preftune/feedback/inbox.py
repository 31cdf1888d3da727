"""The review inbox: answers that end users disliked or corrected, and questions that the assistant could not answer."""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection, Mapping
from typing import Any, Literal

from sqlalchemy import ColumnElement, Connection, Engine, and_, func, or_, select, update

from preftune.errors import UserError
from preftune.feedback.chat_items import EXCHANGE_KEY
from preftune.feedback.chat_items import INBOX_TASK as INBOX_TASK
from preftune.feedback.database import locked_transaction, log_event
from preftune.feedback.exchanges import Exchange, clean_text, row_to_exchange
from preftune.feedback.masking import load_team_values, mask_item
from preftune.feedback.new_items import NO_ANSWER, Item, hash_item, insert_items, insert_task
from preftune.feedback.schema import exchanges, items
from preftune.feedback.tasks import BATCH_KEY, log_added_batch

InboxView = Literal["open", "down", "unanswered", "suggested", "corrected", "sent", "discarded", "all"]
"""`open` is everything that awaits review; the next three are parts of it. `all` is the whole log."""
PAGE_SIZE = 50

_UNREVIEWED = exchanges.c.review.is_(None)
_IS_DOWN = exchanges.c.rating == -1
_HAS_SUGGESTION = exchanges.c.correction.is_not(None)
_VIEWS: Mapping[str, ColumnElement[bool]] = {
    "open": and_(_UNREVIEWED, or_(_IS_DOWN, exchanges.c.unanswered, _HAS_SUGGESTION, exchanges.c.comment.is_not(None))),
    "down": and_(_UNREVIEWED, _IS_DOWN),
    "unanswered": and_(_UNREVIEWED, exchanges.c.unanswered),
    "suggested": and_(_UNREVIEWED, _HAS_SUGGESTION),
    "corrected": exchanges.c.review == "corrected",
    "sent": exchanges.c.review == "sent",
    "discarded": exchanges.c.review == "discarded",
    "all": exchanges.c.id.is_not(None),
}


def count_inbox(engine: Engine) -> dict[str, int]:
    """Return the number of exchanges in each view."""
    counts = [func.count().filter(condition) for condition in _VIEWS.values()]
    with engine.connect() as connection:
        return dict(zip(_VIEWS, connection.execute(select(*counts).select_from(exchanges)).one(), strict=True))


def list_inbox(
    engine: Engine, view: InboxView = "open", *, search: str = "", end_user: str | None = None, page: int = 1
) -> tuple[int, list[Exchange]]:
    """Return the number of matching exchanges, and one page of them, newest first."""
    conditions = [_VIEWS[view]]
    if search.strip():
        texts = (exchanges.c.question, exchanges.c.answer, exchanges.c.comment, exchanges.c.correction)
        conditions.append(or_(*(text.icontains(search.strip(), autoescape=True) for text in texts)))
    if end_user:
        conditions.append(exchanges.c.end_user == end_user)
    newest_first = select(exchanges).where(*conditions).order_by(exchanges.c.created.desc(), exchanges.c.id.desc())
    with engine.connect() as connection:
        count = connection.scalar(select(func.count()).select_from(exchanges).where(*conditions)) or 0
        rows = connection.execute(newest_first.limit(PAGE_SIZE).offset((page - 1) * PAGE_SIZE))
        return count, [row_to_exchange(row) for row in rows]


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
        count = _set_review(connection, ids, review=None, reviewed_answer=None)
        log_event(connection, by, "reopened feedback from the chat", {"answers": count})
    return count


def send_to_annotators(engine: Engine, ids: Collection[int], by: int | None) -> tuple[int, int]:
    """Add exchanges to an `edit` task, in which annotators improve each answer. Return the task's id and the count.

    Annotators get them with their personal data masked.
    """
    batch_key = secrets.token_hex(6)
    with locked_transaction(engine) as connection:
        task, _ = insert_task(connection, INBOX_TASK, "edit", 1, {}, "")
        rows = connection.execute(select(exchanges).where(exchanges.c.id.in_(ids)).order_by(exchanges.c.id)).all()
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
    statement = update(exchanges).where(exchanges.c.id.in_(ids)).values(**values, updated=time.time())
    return connection.execute(statement).rowcount
