"""Tasks, and the items that are put into them."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine, and_, insert, select, update

from preftune.data.records import FACTS
from preftune.errors import UserError
from preftune.feedback.database import exclusive, insert_new
from preftune.feedback.kinds import KINDS, kind_of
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
    """Create a task, or return the one of this name as it is: `tasks.extend` changes it, and checks the options.

    Raises UserError where that one is of another kind.
    """
    with exclusive(engine) as connection:
        task, _ = insert_task(connection, name, kind, overlap, options or {}, guideline)
    return task


def insert_task(
    connection: Connection, name: str, kind: str, overlap: int, options: Mapping[str, Any], guideline: str
) -> tuple[int, bool]:
    """`add_task` as a part of a larger transaction; also returns whether the task is new."""
    deleted = update(tasks).where(tasks.c.name == name, tasks.c.removed.is_not(None))  # its name is free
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
        "options": {**kind_of(kind).options, **options},
        "created": time.time(),
    }
    task = connection.execute(insert(tasks).values(row).returning(tasks.c.id)).scalar_one()
    connection.execute(insert(guidelines).values(task=task, text=guideline, created=time.time()))
    return int(task), True


NO_ANSWER = "(no answer)"
"""What is stored for an empty answer. Pages say it in the reader's language."""
COMPARED = "Which answer is better? ("
"""How the names of tasks begin in which people compare a model's answers with those of the model before. The run is in the brackets."""
DRAWN = "Which picture is better? ("
"""The same for pictures."""
DELETED, TAKEN_BACK = "deleted an item", "took an item back"
"""The lines of the audit log for single items."""


def deleted_alone(connection: Connection) -> set[int]:
    """Items that somebody deleted one by one. They stay so when their file comes again; what was taken back as a whole does not."""
    said = select(events.c.details, events.c.what).where(events.c.what.in_((DELETED, TAKEN_BACK))).order_by(events.c.id)
    last = {row.details["item"]: row.what for row in connection.execute(said)}
    return {item for item, what in last.items() if what == DELETED}


class Item(NamedTuple):
    """An item to be added."""

    prompt: Any
    """As JSON: a text, or a list of turns with `role` and `content`."""
    responses: Sequence[tuple[str, str | None]]
    """Text, and the model that it is from."""
    meta: Mapping[str, Any] = {}
    gold: Mapping[str, Any] | None = None
    """A researcher's own judgement, against which annotators are checked."""


def add_items(engine: Engine, task: int, new_items: Iterable[Item]) -> tuple[int, int]:
    """Add items to a task. Returns how many are new, and how many were there already. Those that were taken back are new again.

    Raises UserError where an item has too few or too many responses for the task's kind; nothing is added then.
    """
    with engine.begin() as connection:
        return insert_items(connection, task, new_items)


def insert_items(connection: Connection, task: int, new_items: Iterable[Item]) -> tuple[int, int]:
    """`add_items` as a part of a larger transaction."""
    kind = KINDS[connection.scalars(select(tasks.c.kind).where(tasks.c.id == task)).one()]
    least, most = kind.responses
    count, by_digest = 0, dict[str, Item]()
    for count, item in enumerate(new_items, start=1):
        if not least <= len(item.responses) <= most:
            wanted = f"{least}" if least == most else t("{least} to {most}", least, most)
            what = t("a task of kind {name} takes {wanted} responses, not {n}", kind.name, wanted, len(item.responses))
            raise UserError(what, where=t("record {number}", count))
        by_digest.setdefault(digest(item), item)
    digests = list(by_digest)
    new = sum(
        _insert(connection, task, {key: by_digest[key] for key in digests[at : at + 500]})
        for at in range(0, len(digests), 500)
    )
    return new, count - new


def _insert(connection: Connection, task: int, by_digest: Mapping[str, Item]) -> int:
    """Add items by their digests, and return how many are new."""
    rows = [
        {"task": task, "digest": key, "prompt": item.prompt, "meta": dict(item.meta), "gold": item.gold, "done": 0}
        for key, item in by_digest.items()
    ]
    inserted = insert_new(connection, items).on_conflict_do_nothing().returning(items.c.digest, items.c.id)
    added = {row.digest: row.id for row in connection.execute(inserted, rows)}
    texts = [
        {"item": added[key], "number": number, "text": text, "model": model, "meta": {}}
        for key, item in by_digest.items()
        if key in added
        for number, (text, model) in enumerate(item.responses)
    ]
    if texts:
        connection.execute(insert(responses), texts)
    there = and_(items.c.task == task, items.c.digest.in_(by_digest.keys() - added.keys()))
    gone, stay = (
        connection.execute(select(items.c.id, items.c.digest).where(there, items.c.removed.is_not(None))).all(),
        set[int](),
    )
    if gone:
        stay = deleted_alone(connection)
    deleted = [row.digest for row in gone if row.id not in stay]
    for key in deleted:
        same = update(items).where(items.c.task == task, items.c.digest == key)
        connection.execute(same.values(removed=None, meta=dict(by_digest[key].meta)))
    return len(added) + len(deleted)


def digest(item: Item) -> str:
    """What makes an item the same as another: prompt and responses; also when or where they were said, as the same words recur.

    A prompt that is plain text is the same as one user turn, and facts before it are none of it.
    """
    prompt: Any = [{"role": "user", "content": item.prompt}] if isinstance(item.prompt, str) else item.prompt
    if prompt and FACTS in prompt[0]:
        before = prompt[0][FACTS]["before"]
        prompt = [*([{"role": "system", "content": before}] if before else []), *prompt[1:]]
    content = (prompt, item.responses, item.meta.get("written", item.meta.get("segment")))
    return hashlib.sha256(json.dumps(content, ensure_ascii=False, sort_keys=True).encode()).hexdigest()
