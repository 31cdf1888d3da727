"""Data retention for logged exchanges: old ones expire, and one end user's data can be deleted."""

from __future__ import annotations

import hashlib
import secrets
import time
from collections.abc import Collection
from dataclasses import dataclass

from sqlalchemy import ColumnElement, Connection, Engine, and_, delete, or_, select, update

from preftune.errors import UserError
from preftune.feedback.database import get_setting, locked_transaction, log_event, set_setting
from preftune.feedback.deployments import list_models
from preftune.feedback.exchanges import clean_id
from preftune.feedback.schema import assignments, events, exchanges, items, judgements, responses

DEFAULT_RETENTION_DAYS = 90
RETENTION_SETTING = "retention days"
USER_DELETED_EVENT = "deleted a user's conversations"
EXCHANGE_KEY = "exchange"
"""Key in the `meta` of an item whose prompt comes from a logged exchange: the exchange's id."""
ERASED = "[deleted]"
SECONDS_PER_DAY = 86_400


def get_retention_days(engine: Engine) -> int:
    """Return after how many days exchanges expire."""
    return int(get_setting(engine, RETENTION_SETTING) or DEFAULT_RETENTION_DAYS)


def set_retention_days(engine: Engine, days: int) -> None:
    """Set after how many days exchanges expire. Raises UserError if that is less than one."""
    if days < 1:
        raise UserError("conversations are kept for at least one day", where="days")
    set_setting(engine, RETENTION_SETTING, str(days))


def expire_exchanges(engine: Engine, now: float | None = None) -> int:
    """Delete the exchanges that are past the retention period, and return their number.

    Those that a reviewer corrected or sent to annotators have become the team's training data, and are kept.
    """
    oldest = (now or time.time()) - get_retention_days(engine) * SECONDS_PER_DAY
    is_not_kept = or_(exchanges.c.review.is_(None), exchanges.c.review == "discarded")
    with locked_transaction(engine) as connection:
        return len(_delete_exchanges(connection, and_(exchanges.c.stored < oldest, is_not_kept)))


@dataclass(frozen=True, slots=True)
class DeletedUser:
    """The result of `delete_end_user`."""

    exchanges: int
    models: tuple[str, ...]
    """The models that learned from the deleted exchanges, directly or through the model they were trained from."""


def delete_end_user(engine: Engine, end_user: str, by: int | None = None) -> DeletedUser:
    """Delete an end user's exchanges with their feedback, and erase their copies in annotation tasks."""
    of_user = exchanges.c.end_user == clean_id(end_user)
    with locked_transaction(engine) as connection:
        deleted_ids = _delete_exchanges(connection, of_user)
        if deleted_ids:  # the hash keeps a later import of an old export from bringing the data back
            log_event(connection, by, USER_DELETED_EVENT, {"key": hash_end_user(end_user), "answers": len(deleted_ids)})
    _flush_write_ahead_log(engine)
    affected: dict[int, str] = {}
    for model in reversed(list_models(engine)):
        if model.exchanges & deleted_ids or model.parent in affected:
            affected[model.id] = model.name
    return DeletedUser(len(deleted_ids), tuple(affected.values()))


def hash_end_user(end_user: str) -> str:
    """Return the hash under which the audit log remembers that a user's data was deleted."""
    return hashlib.sha256(clean_id(end_user).encode()).hexdigest()


def load_deletion_times(connection: Connection) -> dict[str, float]:
    """Return when each deleted user's data was last deleted, by `hash_end_user`."""
    rows = connection.execute(select(events).where(events.c.what == USER_DELETED_EVENT).order_by(events.c.id))
    return {row.details["key"]: row.created for row in rows}


def _delete_exchanges(connection: Connection, condition: ColumnElement[bool]) -> set[int]:
    """Delete the exchanges that match, erase their copies in annotation tasks, and return their ids."""
    rows = connection.execute(select(exchanges.c.id, exchanges.c.item).where(condition)).all()
    if not rows:
        return set()
    item_ids = {row.item for row in rows if row.item is not None}
    is_copy = items.c.meta[EXCHANGE_KEY].as_integer().in_(select(exchanges.c.id).where(condition))
    item_ids.update(connection.scalars(select(items.c.id).where(is_copy)))
    connection.execute(delete(exchanges).where(condition))
    _erase_unshared_items(connection, item_ids)
    return {row.id for row in rows}


def _erase_unshared_items(connection: Connection, item_ids: Collection[int]) -> None:
    """Overwrite the texts of items that no exchange refers to any more. The rows stay, because runs cite their ids."""
    still_used = set(connection.scalars(select(exchanges.c.item).where(exchanges.c.item.in_(item_ids))))
    for item in set(item_ids) - still_used:
        erased = {"prompt": ERASED, "meta": {}, "digest": secrets.token_hex(32), "removed": time.time()}
        connection.execute(update(items).where(items.c.id == item).values(erased))
        connection.execute(update(responses).where(responses.c.item == item).values(text=ERASED))
        of_item = judgements.c.assignment.in_(select(assignments.c.id).where(assignments.c.item == item))
        for vote in connection.execute(select(judgements).where(of_item, judgements.c.value.is_not(None))).all():
            value = {key: ERASED if key in ("text", "correction") else part for key, part in vote.value.items()}
            connection.execute(update(judgements).where(judgements.c.id == vote.id).values(value=value, comment=None))


def _flush_write_ahead_log(engine: Engine) -> None:
    """Empty SQLite's write-ahead log, which would otherwise keep copies of deleted rows for a while."""
    if engine.dialect.name != "sqlite":
        return
    connection = engine.raw_connection()  # a checkpoint cannot run inside a transaction
    try:
        connection.cursor().execute("PRAGMA wal_checkpoint(TRUNCATE)")
    finally:
        connection.close()
