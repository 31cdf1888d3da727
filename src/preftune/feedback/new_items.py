"""Create annotation tasks and insert deduplicated items into them."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine, and_, insert, select, update

from preftune.data.records import RETRIEVAL_KEY
from preftune.errors import UserError
from preftune.feedback.database import build_dialect_insert, locked_transaction
from preftune.feedback.kinds import KINDS, get_task_kind
from preftune.feedback.schema import events, guidelines, items, responses, tasks
from preftune.language import t


def add_task(
    engine: Engine,
    name: str,
    kind: str,
    *,
    overlap: int = 1,
    options: Mapping[str, Any] | None = None,
    guideline: str = "",
) -> int:
    """Create a task, or return the existing one with this name unchanged (`tasks.extend_task` updates and validates).

    Raises UserError if the existing task is of a different kind.
    """
    with locked_transaction(engine) as connection:
        task, _ = insert_task(connection, name, kind, overlap, options or {}, guideline)
    return task


def insert_task(
    connection: Connection, name: str, kind: str, overlap: int, options: Mapping[str, Any], guideline: str
) -> tuple[int, bool]:
    """Run `add_task` within an existing transaction. Return the task's id and whether it is new."""
    deleted = update(tasks).where(tasks.c.name == name, tasks.c.removed.is_not(None))  # its name can be reused
    connection.execute(deleted.values(name=tasks.c.name + f" ({time.strftime('%Y-%m-%d %H:%M:%S')})"))
    present = connection.execute(select(tasks).where(tasks.c.name == name)).first()
    if present is not None:
        if present.kind != kind:
            raise UserError(
                t("the task exists and is of kind {kind}", present.kind), where=name, fix="Choose another name."
            )
        return int(present.id), False
    row = {
        "name": name,
        "kind": kind,
        "overlap": overlap,
        "options": {**get_task_kind(kind).options, **options},
        "created": time.time(),
    }
    task = connection.execute(insert(tasks).values(row).returning(tasks.c.id)).scalar_one()
    connection.execute(insert(guidelines).values(task=task, text=guideline, created=time.time()))
    return int(task), True


NO_ANSWER = "(no answer)"
"""The text stored for an empty response. Pages translate it."""
MODEL_COMPARISON_PREFIX = "Which answer is better? ("
"""Name prefix of tasks that compare a trained model with its predecessor. The run's name follows in the brackets."""
IMAGE_COMPARISON_PREFIX = "Which picture is better? ("
"""The corresponding prefix for image models."""
ITEM_DELETED_EVENT = "deleted an item"
"""The audit log event for deleting a single item."""
ITEM_RESTORED_EVENT = "took an item back"
"""The audit log event for restoring a single item."""


def find_individually_deleted_items(connection: Connection) -> set[int]:
    """Return the items that were deleted individually.

    They stay deleted when their file is uploaded again, unlike items that were deleted as a whole batch.
    """
    query = (
        select(events.c.details, events.c.what)
        .where(events.c.what.in_((ITEM_DELETED_EVENT, ITEM_RESTORED_EVENT)))
        .order_by(events.c.id)
    )
    last_events = {row.details["item"]: row.what for row in connection.execute(query)}
    return {item for item, event in last_events.items() if event == ITEM_DELETED_EVENT}


class Item(NamedTuple):
    """A prompt with the responses to annotate."""

    prompt: Any
    """As JSON: a string, or a list of turns with `role` and `content`."""
    responses: Sequence[tuple[str, str | None]]
    """The text and the model of each response."""
    meta: Mapping[str, Any] = {}
    gold: Mapping[str, Any] | None = None
    """The researcher's reference annotation, against which annotators are checked."""


def add_items(engine: Engine, task: int, new_items: Iterable[Item]) -> tuple[int, int]:
    """Add items to a task. Return how many are new and how many already existed. Items of a deleted batch count as new.

    Raises UserError if an item has too few or too many responses for the task's kind; nothing is added in that case.
    """
    with engine.begin() as connection:
        return insert_items(connection, task, new_items)


def insert_items(connection: Connection, task: int, new_items: Iterable[Item]) -> tuple[int, int]:
    """Run `add_items` within an existing transaction."""
    kind = KINDS[connection.scalars(select(tasks.c.kind).where(tasks.c.id == task)).one()]
    least, most = kind.responses
    count = 0
    by_digest: dict[str, Item] = {}
    for count, item in enumerate(new_items, start=1):
        if not least <= len(item.responses) <= most:
            wanted = f"{least}" if least == most else t("{least} to {most}", least, most)
            what = t("a task of kind {name} takes {wanted} responses, not {n}", kind.name, wanted, len(item.responses))
            raise UserError(what, where=t("record {number}", count))
        by_digest.setdefault(hash_item(item), item)
    digests = list(by_digest)
    new = 0
    for start in range(0, len(digests), 500):
        batch = {key: by_digest[key] for key in digests[start : start + 500]}
        new += _insert_batch(connection, task, batch)
    return new, count - new


def _insert_batch(connection: Connection, task: int, by_digest: Mapping[str, Item]) -> int:
    """Insert items that are keyed by digest, and return how many are new or restored."""
    rows = [
        {"task": task, "digest": key, "prompt": item.prompt, "meta": dict(item.meta), "gold": item.gold, "done": 0}
        for key, item in by_digest.items()
    ]
    inserted = build_dialect_insert(connection, items).on_conflict_do_nothing().returning(items.c.digest, items.c.id)
    added = {row.digest: row.id for row in connection.execute(inserted, rows)}
    response_rows = []
    for key, item in by_digest.items():
        if key in added:
            for number, (text, model) in enumerate(item.responses):
                response_rows.append({"item": added[key], "number": number, "text": text, "model": model, "meta": {}})
    if response_rows:
        connection.execute(insert(responses), response_rows)
    existed = and_(items.c.task == task, items.c.digest.in_(by_digest.keys() - added.keys()))
    deleted = connection.execute(select(items.c.id, items.c.digest).where(existed, items.c.removed.is_not(None))).all()
    if not deleted:
        return len(added)
    keep_deleted = find_individually_deleted_items(connection)
    restored = [row.digest for row in deleted if row.id not in keep_deleted]
    for key in restored:
        statement = update(items).where(items.c.task == task, items.c.digest == key)
        connection.execute(statement.values(removed=None, meta=dict(by_digest[key].meta)))
    return len(added) + len(restored)


def hash_item(item: Item) -> str:
    """Return the deduplication hash of an item.

    It covers the prompt and the responses, and the chat time or corpus segment if there is one, because the same words
    recur there. A plain-text prompt is equivalent to one user turn. Retrieved passages in the system turn are ignored.
    """
    prompt: Any = item.prompt
    if isinstance(prompt, str):
        prompt = [{"role": "user", "content": prompt}]
    if prompt and RETRIEVAL_KEY in prompt[0]:
        system_prompt = prompt[0][RETRIEVAL_KEY]["before"]
        prompt = list(prompt[1:])
        if system_prompt:
            prompt.insert(0, {"role": "system", "content": system_prompt})
    content = (prompt, item.responses, item.meta.get("written", item.meta.get("segment")))
    return hashlib.sha256(json.dumps(content, ensure_ascii=False, sort_keys=True).encode()).hexdigest()
