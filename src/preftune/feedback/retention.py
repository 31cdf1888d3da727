"""Data retention for logged exchanges: old ones expire, and one end user's data can be deleted.

Both also clean the project's runs and comparisons. The transaction that deletes conversations stores their hashes until
every folder is clean, so a later call finishes what a crash or a running job left.
"""

from __future__ import annotations

import hashlib
import json
import secrets
import sqlite3
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sqlalchemy import ColumnElement, Connection, Engine, Row, and_, delete, func, insert, or_, select, update

from preftune.data.lineage import parse_id_ranges
from preftune.errors import UserError
from preftune.feedback import copies
from preftune.feedback.chat_items import EXCHANGE_KEY as EXCHANGE_KEY
from preftune.feedback.chat_items import IS_COMPARISON_ITEM
from preftune.feedback.database import get_project_id, get_setting, locked_transaction, log_event, set_setting
from preftune.feedback.deployments import list_models
from preftune.feedback.exchanges import clean_id
from preftune.feedback.personal_data import mask_text
from preftune.feedback.schema import assignments, deployments, events, exchanges, items, judgements, responses, settings
from preftune.feedback.scrubbing import Erasure, get_user_turns, hash_user_turns
from preftune.feedback.uploads import Upload, get_uploads_folder
from preftune.feedback.work import ITEM_REPORTED_EVENT, POSTPONED
from preftune.language import plural, t

DEFAULT_RETENTION_DAYS = 90
RETENTION_SETTING = "retention days"
USER_DELETED_EVENT = "deleted a user's conversations"
PENDING_PREFIX = "to erase "
"""Name prefix of the settings that describe deletions whose copies in files are not yet erased."""
COMPACTED_SETTING = "compacted"
ERASED = "[deleted]"
SECONDS_PER_DAY = 86_400
_BATCH_SIZE = 500


def get_retention_days(engine: Engine) -> int:
    """Return after how many days exchanges expire."""
    return int(get_setting(engine, RETENTION_SETTING) or DEFAULT_RETENTION_DAYS)


def set_retention_days(engine: Engine, days: int) -> None:
    """Set after how many days exchanges expire. Raises UserError if that is less than one."""
    if days < 1:
        raise UserError("conversations are kept for at least one day", where="days")
    set_setting(engine, RETENTION_SETTING, str(days))


def expire_exchanges(engine: Engine, now: float | None = None) -> int:
    """Delete the exchanges that are past the retention period, also from runs, and return their number.

    Those that a reviewer corrected or sent to annotators have become the team's training data, and are kept.
    """
    # Servers call this every hour, and compacting blocks their writers.
    is_due = time.time() - float(get_setting(engine, COMPACTED_SETTING) or 0) > SECONDS_PER_DAY
    return delete_expired_exchanges(engine, now, compact=is_due).exchanges


@dataclass(frozen=True, slots=True)
class DeletedUser:
    """The result of `delete_end_user` or `delete_expired_exchanges`."""

    exchanges: int
    models: tuple[str, ...]
    """The models that learned from the deleted exchanges, directly or through the model they were trained from."""
    cleaned: tuple[Path, ...] = ()
    """The files from which they were removed."""
    waiting: tuple[Path, ...] = ()
    """Folders that are in use or cannot be written. The next deletion or expiry tries again."""
    copies: tuple[Path, ...] = ()
    """Exports, backups and other files that may still hold them, and that Preftune does not change."""

    @property
    def remaining(self) -> list[str]:
        """The files and folders that were not cleaned."""
        return [str(path) for path in (*self.waiting, *self.copies)]

    def describe(self) -> list[str]:
        """Return what was cleaned and what was out of reach, as sentences."""
        sentences = []
        if self.cleaned:
            one = "They were removed from {n} file of runs and comparisons."
            sentences.append(
                plural(one, "They were removed from {n} files of runs and comparisons.", len(self.cleaned))
            )
        if self.models:
            sentences.append(t("These models have learned from them: {names}", ", ".join(self.models)))
        if self.waiting:
            text = "In use or not writable, and cleaned by the next deletion or expiry: {folders}"
            sentences.append(t(text, ", ".join(map(str, self.waiting))))
        if self.copies:
            text = "These files may still hold them. Delete or replace them yourself: {files}"
            sentences.append(t(text, ", ".join(map(str, self.copies))))
        if self.exchanges:
            sentences.append(t("Downloads, imported files, experiment trackers and hosted models are out of reach."))
        return sentences


def delete_expired_exchanges(engine: Engine, now: float | None = None, *, compact: bool = True) -> DeletedUser:
    """Run `expire_exchanges`, and return what was cleaned and what was out of reach. `compact` rebuilds SQLite."""
    oldest = (now or time.time()) - get_retention_days(engine) * SECONDS_PER_DAY
    is_not_kept = or_(exchanges.c.review.is_(None), exchanges.c.review.in_(("discarded", "kept")))
    with locked_transaction(engine) as connection:
        deleted = _delete_exchanges(connection, and_(exchanges.c.stored < oldest, is_not_kept), compact)
    cleanup = erase_pending_copies(engine)
    if not deleted.ids:
        return DeletedUser(0, (), tuple(cleanup.cleaned), tuple(cleanup.waiting))
    exports = tuple(copies.list_exports(engine, deleted.first_stored))
    models = _find_affected_models(engine, deleted)
    return DeletedUser(len(deleted.ids), models, tuple(cleanup.cleaned), tuple(cleanup.waiting), exports)


def delete_end_user(engine: Engine, end_user: str, by: int | None = None) -> DeletedUser:
    """Delete an end user's exchanges with their feedback, and erase their copies in tasks, runs and comparisons."""
    of_user = exchanges.c.end_user == clean_id(end_user)
    with locked_transaction(engine) as connection:
        deleted = _delete_exchanges(connection, of_user, compact=True)
        if deleted.ids:  # the hash keeps a later import of an old export from bringing the data back
            log_event(connection, by, USER_DELETED_EVENT, {"key": hash_end_user(end_user), "answers": len(deleted.ids)})
        elif hash_end_user(end_user) in load_deletion_times(connection):  # an earlier release left the runs alone
            _store_pending(connection, set(), _get_last_exchange(connection), compact=False)
    cleanup = erase_pending_copies(engine)
    if not deleted.ids:
        return DeletedUser(0, (), tuple(cleanup.cleaned), tuple(cleanup.waiting))
    _remove_pending_uploads(engine, end_user)
    found = copies.search_files(engine, deleted.texts)
    elsewhere = [file for file in found if not any(map(file.is_relative_to, cleanup.waiting))]
    remaining = tuple(sorted({*elsewhere, *copies.list_exports(engine, deleted.first_stored)}))
    models = _find_affected_models(engine, deleted)
    return DeletedUser(len(deleted.ids), models, tuple(cleanup.cleaned), tuple(cleanup.waiting), remaining)


def erase_pending_copies(engine: Engine) -> copies.Cleanup:
    """Remove deleted conversations from the project's files, unless that has been done."""
    is_pending = settings.c.name.startswith(PENDING_PREFIX)
    project = get_project_id(engine)
    with engine.connect() as connection:
        pending = {row.name: json.loads(row.value) for row in connection.execute(select(settings).where(is_pending))}
        if not pending:
            return copies.Cleanup()
        kept = set(connection.scalars(select(exchanges.c.id)))
        removed_items = connection.execute(select(items.c.id, items.c.prompt).where(items.c.removed.is_not(None)))
        records = {f"item-{row.id}" for row in removed_items if row.prompt == ERASED}
    prompts = {key for deletion in pending.values() for key in deletion["prompts"]}
    last_exchange = max(deletion["last_exchange"] for deletion in pending.values())
    cleanup = copies.clean_runs(engine, Erasure(project, prompts, last_exchange, kept, records))
    compact = any(deletion["compact"] for deletion in pending.values())
    if engine.dialect.name == "sqlite" and not _clear_deleted_rows(engine, compact):
        cleanup.waiting.append(Path(str(engine.url.database)))
    if not cleanup.waiting:
        with engine.begin() as connection:
            connection.execute(delete(settings).where(settings.c.name.in_(pending)))
    return cleanup


def hash_end_user(end_user: str) -> str:
    """Return the hash under which the audit log remembers that a user's data was deleted."""
    return hashlib.sha256(clean_id(end_user).encode()).hexdigest()


def load_deletion_times(connection: Connection) -> dict[str, float]:
    """Return when each deleted user's data was last deleted, by `hash_end_user`."""
    rows = connection.execute(select(events).where(events.c.what == USER_DELETED_EVENT).order_by(events.c.id))
    return {row.details["key"]: row.created for row in rows}


@dataclass(frozen=True, slots=True)
class _Deleted:
    ids: Collection[int] = ()
    judgements: Collection[int] = ()
    """The annotations of the erased copies."""
    texts: Collection[str] = ()
    """What the users wrote, unless a remaining conversation is the same."""
    first_stored: float = 0.0


def _delete_exchanges(connection: Connection, condition: ColumnElement[bool], compact: bool) -> _Deleted:
    """Delete the exchanges that match, erase their copies in annotation tasks, and note what files must lose."""
    columns = (exchanges.c[name] for name in ("id", "item", "messages", "question", "comment", "correction", "stored"))
    rows = connection.execute(select(*columns).where(condition)).all()
    if not rows:
        return _Deleted()
    item_ids = {row.item for row in rows if row.item is not None}
    is_copy = items.c.meta[EXCHANGE_KEY].as_integer().in_(select(exchanges.c.id).where(condition))
    item_ids.update(connection.scalars(select(items.c.id).where(is_copy)))
    last_exchange = _get_last_exchange(connection)
    connection.execute(delete(exchanges).where(condition))
    conversations = _find_unshared_conversations(connection, rows)
    prompts = {hash_user_turns(form) for turns in conversations for form in (turns, map(mask_text, turns))}
    _store_pending(connection, prompts, last_exchange, compact)
    for item in connection.execute(select(items.c.id, items.c.prompt).where(IS_COMPARISON_ITEM)):
        if hash_user_turns(get_user_turns(item.prompt)) in prompts:
            item_ids.add(item.id)
    erased_judgements = _erase_unshared_items(connection, item_ids)
    texts = {text for turns in conversations for text in turns}
    texts.update(text for row in rows for text in (row.comment, row.correction) if text)
    return _Deleted({row.id for row in rows}, erased_judgements, texts, min(row.stored for row in rows))


def _get_last_exchange(connection: Connection) -> int:
    """Return the highest id that an exchange has, or had when a model learned from it."""
    learned = connection.scalars(select(deployments.c.exchanges))
    highest = [max(parse_id_ranges(ranges), default=0) for ranges in learned]
    return max([connection.scalar(select(func.max(exchanges.c.id))) or 0, *highest])


def _store_pending(connection: Connection, prompts: Collection[str], last_exchange: int, compact: bool) -> None:
    value = json.dumps({"prompts": sorted(prompts), "last_exchange": last_exchange, "compact": compact})
    connection.execute(insert(settings).values(name=PENDING_PREFIX + secrets.token_hex(8), value=value))


def _find_unshared_conversations(connection: Connection, deleted: Sequence[Row[Any]]) -> set[tuple[str, ...]]:
    """Return the user's turns of each deleted exchange, unless a remaining exchange has the same."""
    conversations = {tuple(get_user_turns(row.messages)) for row in deleted} - {()}
    questions = {row.question for row in deleted}
    alike = [row.id for row in connection.execute(select(exchanges.c.id, exchanges.c.question)) if row[1] in questions]
    for batch in _split_batches(alike):
        prompts = connection.scalars(select(exchanges.c.messages).where(exchanges.c.id.in_(batch)))
        conversations -= {tuple(get_user_turns(prompt)) for prompt in prompts}
    return conversations


def _split_batches(ids: Sequence[int]) -> Iterator[Sequence[int]]:
    return (ids[start : start + _BATCH_SIZE] for start in range(0, len(ids), _BATCH_SIZE))


def _erase_unshared_items(connection: Connection, item_ids: Collection[int]) -> set[int]:
    """Overwrite the texts of items that no exchange refers to any more, and return the ids of their annotations.

    The rows stay, because runs cite their ids.
    """
    still_used = set(connection.scalars(select(exchanges.c.item).where(exchanges.c.item.in_(item_ids))))
    unshared = set(item_ids) - still_used
    for report in connection.execute(select(events).where(events.c.what == ITEM_REPORTED_EVENT)).all():
        if report.details["item"] in unshared:
            details = {**report.details, "reason": ERASED}
            connection.execute(update(events).where(events.c.id == report.id).values(details=details))
    erased_judgements = set()
    for item in unshared:
        erased = {"prompt": ERASED, "meta": {}, "digest": secrets.token_hex(32), "removed": time.time()}
        connection.execute(update(items).where(items.c.id == item).values(erased))
        connection.execute(update(responses).where(responses.c.item == item).values(text=ERASED))
        has_reason = and_(assignments.c.item == item, assignments.c.reason != POSTPONED)
        connection.execute(update(assignments).where(has_reason).values(reason=ERASED))
        of_item = judgements.c.assignment.in_(select(assignments.c.id).where(assignments.c.item == item))
        for vote in connection.execute(select(judgements).where(of_item, judgements.c.value.is_not(None))).all():
            value = {key: ERASED if key in ("text", "correction") else part for key, part in vote.value.items()}
            connection.execute(update(judgements).where(judgements.c.id == vote.id).values(value=value, comment=None))
            erased_judgements.add(vote.id)
    return erased_judgements


def _find_affected_models(engine: Engine, deleted: _Deleted) -> tuple[str, ...]:
    affected: dict[int, str] = {}
    for model in reversed(list_models(engine)):
        has_learned = not model.exchanges.isdisjoint(deleted.ids) or not model.judgements.isdisjoint(deleted.judgements)
        if has_learned or model.parent in affected:
            affected[model.id] = model.name
    return tuple(affected.values())


def _remove_pending_uploads(engine: Engine, end_user: str) -> None:
    """Delete the uploads that name the user and still await confirmation, such as an export of Open WebUI."""
    quoted = json.dumps(end_user).encode()
    for file in sorted(get_uploads_folder(engine).glob("*/files/*.json*")):
        with suppress(OSError):
            if quoted in file.read_bytes():
                Upload(file.parents[1]).remove()


def _clear_deleted_rows(engine: Engine, compact: bool) -> bool:
    """Empty SQLite's write-ahead log, which keeps copies of deleted rows. Return whether that succeeded.

    `compact` rebuilds the file first: `secure_delete` misses what rows leave behind when they move between pages.
    """
    if compact:
        set_setting(engine, COMPACTED_SETTING, str(time.time()))
    connection = engine.raw_connection()  # neither statement can run inside a transaction
    try:
        cursor = connection.cursor()
        if compact:
            cursor.execute("VACUUM")
        cursor.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        ((is_busy, *_),) = cursor.fetchall()
        return not is_busy
    except sqlite3.OperationalError:  # another process holds the lock, or the disk is full
        return False
    finally:
        connection.close()
