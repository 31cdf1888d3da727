"""Annotation items that hold end users' text: conversations sent from the inbox, and prompts of model comparisons."""

from __future__ import annotations

from sqlalchemy import Connection, Engine, and_, exists, or_, select

from preftune.feedback.new_items import MODEL_COMPARISON_PREFIX
from preftune.feedback.personal_data import mask_text
from preftune.feedback.schema import exchanges, items, tasks

INBOX_TASK = "Improve answers from the chat"
"""The name of the task to which exchanges are sent."""
EXCHANGE_KEY = "exchange"
"""Key in the `meta` of an item whose prompt comes from a logged exchange: the exchange's id."""

_comparison_tasks = select(tasks.c.id).where(tasks.c.name.startswith(MODEL_COMPARISON_PREFIX, autoescape=True))
IS_COMPARISON_ITEM = items.c.task.in_(_comparison_tasks.correlate(None))
_HAS_CHATS = exists(select(exchanges.c.id).correlate(None))
_sent_items = select(exchanges.c.item).where(exchanges.c.item.is_not(None))
IS_CHAT_ITEM = or_(
    items.c.meta[EXCHANGE_KEY].as_integer().is_not(None),
    items.c.id.in_(_sent_items.correlate(None)),
    and_(IS_COMPARISON_ITEM, _HAS_CHATS),  # a run's held-out prompts do not say where they came from
)
"""The item may hold an end user's text."""


def has_chats(engine: Engine) -> bool:
    """Return whether the project has logged exchanges."""
    with engine.connect() as connection:
        return bool(connection.scalar(select(_HAS_CHATS)))


def load_chat_items(connection: Connection) -> set[int]:
    """Return the ids of the items that may hold an end user's text."""
    return set(connection.scalars(select(items.c.id).where(IS_CHAT_ITEM)))


def load_user_feedback(connection: Connection, item: int, exchange: int | None) -> tuple[str, str]:
    """Return the user's comment and suggested answer for an item from the inbox, masked. Either may be empty.

    `exchange` is the id in the item's `meta`, which earlier releases did not store.
    """
    of_item = exchanges.c.item == item if exchange is None else exchanges.c.id == exchange
    row = connection.execute(select(exchanges.c.comment, exchanges.c.correction).where(of_item)).first()
    if row is None:
        return "", ""
    return mask_text(row.comment or ""), mask_text(row.correction or "")
