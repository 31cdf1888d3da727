"""Who judges what: items are handed out so that exactly `overlap` different annotators judge each item.

An item that is handed out is reserved for LEASE seconds. Everything that counts towards an item's quota happens under one lock of the whole
project, so no number of annotators at once can exceed it. It is held for milliseconds.
"""

from __future__ import annotations

import hmac
import json
import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from sqlalchemy import Connection, Engine, Result, Row, exists, func, insert, or_, select, update

from preftune.errors import UserError
from preftune.feedback.database import exclusive, log
from preftune.feedback.guidelines import newest
from preftune.feedback.judgements import ASSIGNED, DECIDED, DISPUTED, IMPORTED, JUDGED, KEPT, PRESENT, UNDO, VERDICT
from preftune.feedback.kinds import KINDS, Form, ShownItem, are_equal
from preftune.feedback.new_items import Item, add_task, digest, insert_items
from preftune.feedback.person_tasks import tasks_of
from preftune.feedback.queue import LATER, compare_votes, count_late, disputed, drawn, first_waiting, places_left
from preftune.feedback.schema import assignments, guidelines, items, judgements, persons, responses, tasks
from preftune.language import t

CHAT, LIVE = "Chat", "live"
"""The task that holds what live models answered, and what `judge` says of its items."""
REPORTED = "reported a question"
"""The line of the audit log for an item with which something is wrong."""
LONGEST_COMMENT = 5000
AGAIN = ("value", "comment", "seconds", "guideline")
"""What a judgement says. It is there again when a change of it is undone."""
LEASE = 1800.0
"""Seconds for which an item stays reserved for the annotator who opened it."""
AHEAD = 120.0
"""The same for an item that was loaded in advance: it is soon free again when its annotator stops."""


@dataclass(frozen=True, slots=True)
class Work:
    """An item as it is handed to one annotator: nothing here names a model."""

    assignment: int
    task: int
    kind: str
    prompt: Any
    texts: tuple[str, ...]
    """The responses in the order of the screen."""
    shown: tuple[int, ...]
    """Their own numbers, by which `value` speaks of them."""
    options: Mapping[str, Any]
    guideline: str
    version: int
    """Of the guideline: a judgement keeps the one under which it was made."""
    judged: bool
    """Whether a judgement of the annotator's own counts, which they may change."""
    value: Any = None
    """The annotator's own judgement, where they come back to it or took it back."""
    comment: str = ""
    """What they wrote to it."""
    cut: tuple[bool, ...] = ()
    """Which of the responses ended at the longest length that the model was allowed."""
    skipped: bool = False
    """Whether the annotator skipped it before: a test item comes again."""


def add_live_item(engine: Engine, person: int, secret: bytes, item: Item) -> int:
    """Two answers that were just written for this annotator, who alone judges them; returns the assignment."""
    task = add_task(engine, CHAT, "pair")
    written = time.time()
    item = item._replace(meta={**item.meta, "written": written})
    with exclusive(engine) as connection:
        insert_items(connection, task, [item])
        new = connection.scalars(select(items.c.id).where(items.c.task == task, items.c.digest == digest(item))).one()
        return _hand_out(connection, new, person, secret, state="open", expires=written + LEASE)


def conversation(engine: Engine, person: int, assignment: int) -> list[Any]:
    """The turns of a judged chat item with the better answer behind them; of two equally good ones the first."""
    with engine.begin() as connection:
        row = _own(connection, person, assignment)
        turns = connection.scalars(select(items.c.prompt).where(items.c.id == row.item)).one()
        value, _ = _latest(connection, assignment)
        if row.name != CHAT or value is None:
            raise UserError("this conversation cannot go on from here", where="chat")
        return [*turns, {"role": "assistant", "content": _texts(connection, row.item)[value["winner"] or 0]}]


def next_work(
    engine: Engine,
    person: int,
    secret: bytes,
    task: int | None = None,
    now: float | None = None,
    *,
    after: int | None = None,
) -> Work | None:
    """What this annotator judges next: an item that they opened before, else another one; None where nothing is left for them.

    With `after`, the assignment that they look at, it is the item to load in advance, which is reserved for AHEAD seconds only.
    """
    with exclusive(engine) as connection:
        return _next(connection, person, secret, task, time.time() if now is None else now, after)


def _next(
    connection: Connection, person: int, secret: bytes, task: int | None, now: float, after: int | None
) -> Work | None:
    own = (assignments.c.person == person, assignments.c.state == "open", assignments.c.expires > now)
    opened = select(assignments.c.id).select_from(ASSIGNED).where(*own, PRESENT, assignments.c.id != (after or 0))
    opened = opened.order_by(assignments.c.expires.desc())
    of_task = opened if task is None else opened.where(items.c.task == task)
    found = connection.scalar(of_task.limit(1)) or _reserve(
        connection, person, secret, task, now, LEASE if after is None else AHEAD
    )
    looked_at = found if after is None else after
    connection.execute(update(assignments).where(assignments.c.id == looked_at, *own).values(expires=now + LEASE))
    return None if found is None else work_of(connection, found)


def _reserve(
    connection: Connection, person: int, secret: bytes, task: int | None, now: float, lease: float
) -> int | None:
    """Reserve an item that still needs judgements: the first one, or in a task with the option `informative` a random one."""
    item = first_waiting(connection, person, now, task)
    if item is None:
        return None
    if count_late(connection, items.c.id == item, now) or _deleted_as_equal(connection, item):
        return _reserve(connection, person, secret, task, now, lease)
    values: dict[str, Any] = {"state": "open", "expires": now + lease}
    own = (assignments.c.item == item, assignments.c.person == person)
    renewed = connection.scalar(update(assignments).where(*own).values(values).returning(assignments.c.id))
    if renewed is not None:  # their reservation had ended; the sides stay, as a page with them may still be open
        return renewed
    fresh = ~exists().where(assignments.c.item == items.c.id)
    found = connection.execute(
        select(tasks).join(items).where(items.c.id == item, items.c.gold.is_(None), fresh)
    ).first()
    if found and found.options.get("informative") and (chosen := drawn(connection, found.id)) is not None:
        item, pool = chosen
        if _deleted_as_equal(connection, item):
            return _reserve(connection, person, secret, task, now, lease)
        values |= {"chance": 1 / pool, "pool": pool}
    return _hand_out(connection, item, person, secret, **values)


def _hand_out(connection: Connection, item: int, person: int, secret: bytes, **values: Any) -> int:
    """A new assignment; returns its id."""
    row = {"item": item, "person": person, "shown": screen_order(connection, item, person, secret), **values}
    return connection.execute(insert(assignments).values(row).returning(assignments.c.id)).scalar_one()


def _deleted_as_equal(connection: Connection, item: int) -> bool:
    """Delete an item that asks people to choose between equal answers: projects of earlier versions have some."""
    if not are_equal(
        connection.scalars(select(tasks.c.kind).join(items).where(items.c.id == item)).one(), _texts(connection, item)
    ):
        return False
    connection.execute(update(items).where(items.c.id == item).values(removed=time.time()))
    log(connection, None, "deleted an item", {"item": item, "reason": "all answers are equal"})
    return True


def screen_order(connection: Connection, item: int, person: int, secret: bytes) -> list[int]:
    """The responses' numbers in the order of the screen: random, and for pairs in turns, so that each is shown first equally often."""
    count = connection.scalar(select(func.count()).select_from(responses).where(responses.c.item == item)) or 0
    before = connection.scalar(select(func.count()).select_from(assignments).where(assignments.c.item == item)) or 0
    seed = lambda *of: int.from_bytes(hmac.digest(secret, json.dumps(of).encode(), "sha256")[:16])
    if count == 2:
        return [0, 1] if (seed(item) + before) % 2 else [1, 0]
    return np.random.default_rng(seed(item, person)).permutation(count).tolist()


def work_of(connection: Connection, assignment: int) -> Work:
    """An assignment as its annotator sees it."""
    query = select(assignments, items.c.prompt, items.c.task, items.c.meta, tasks.c.kind, tasks.c.options).select_from(
        ASSIGNED
    )
    row = connection.execute(query.where(assignments.c.id == assignment)).one()
    texts = _texts(connection, row.item)
    shown = row.shown or range(len(texts))  # an imported judgement does not say
    guideline = newest(connection, row.task)
    return Work(
        assignment,
        row.task,
        row.kind,
        row.prompt,
        tuple(texts[n] for n in shown),
        tuple(shown),
        {**KINDS[row.kind].options, **row.options},
        guideline.text,
        guideline.id,
        row.state in JUDGED,
        *_latest(connection, assignment),
        tuple(n in row.meta.get("cut", ()) for n in shown),
        row.reason not in (None, LATER),
    )


def _texts(connection: Connection, item: int) -> list[str]:
    return list(
        connection.scalars(select(responses.c.text).where(responses.c.item == item).order_by(responses.c.number))
    )


def _latest(connection: Connection, assignment: int) -> tuple[Any, str]:
    """The newest judgement and its comment."""
    said = select(judgements.c.value, judgements.c.comment).where(
        judgements.c.assignment == assignment, judgements.c.value.is_not(None)
    )
    rows = connection.execute(
        said.order_by(judgements.c.id)
    ).all()  # with LIMIT 1 PostgreSQL would read the whole table backwards
    return (rows[-1].value, rows[-1].comment or "") if rows else (None, "")


def open_again(engine: Engine, person: int, assignment: int) -> Work:
    """A judgement of the annotator's own, to be looked at and changed. Raises UserError where it is not theirs."""
    with exclusive(engine) as connection:
        _own(connection, person, assignment)
        return work_of(connection, assignment)


def judge(
    engine: Engine,
    person: int,
    assignment: int,
    form: Form,
    key: str,
    seconds: float | None = None,
    now: float | None = None,
) -> str:
    """Record a judgement and return the assignment's state: `done`, or `late` where others filled the quota after the reservation ended.
    For an item of the annotator's own chat it is LIVE, for an adjudicator's decision VERDICT.

    The same answer with the same `key` changes nothing. Another judgement of the same assignment replaces the first, which stays in the
    history. `form` may name the version of the guideline that was on the page.
    Raises UserError where a field is missing or wrong.
    """
    with exclusive(engine) as connection:
        return _judge(connection, person, assignment, form, key, seconds, time.time() if now is None else now)


def judge_and_go_on(
    engine: Engine,
    person: int,
    secret: bytes,
    assignment: int,
    form: Form,
    key: str,
    seconds: float | None,
    shown: int | None,
) -> tuple[str, Work | None]:
    """`judge`, and what `next_work` gives after it. `shown` is the assignment that was loaded in advance and is on the screen already."""
    now = time.time()
    with exclusive(engine) as connection:  # one transaction: the disk is waited for once
        state = _judge(connection, person, assignment, form, key, seconds, now)
        return state, _next(connection, person, secret, None, now, shown) if state in ("done", "late", KEPT) else None


def _judge(
    connection: Connection, person: int, assignment: int, form: Form, key: str, seconds: float | None, now: float
) -> str:
    row = _own(connection, person, assignment)
    texts = _texts(connection, row.item)
    value = KINDS[row.kind].read(
        form, ShownItem({**KINDS[row.kind].options, **row.options}, texts, row.shown or range(len(texts)))
    )
    comment = (form.get("comment", "").strip()[:LONGEST_COMMENT] or None) if row.options.get("comments") else None
    of_page = or_(judgements.c.key == key, judgements.c.key.startswith(f"{key}#", autoescape=True))
    sent = select(judgements.c.value, judgements.c.comment).where(judgements.c.assignment == assignment, of_page)
    if earlier := connection.execute(sent.order_by(judgements.c.id.desc())).all():
        if (earlier[0].value, earlier[0].comment) == (value, comment):
            return str(row.state)
        key = f"{key}#{len(earlier) + 1}"
    state = row.state
    if state == DISPUTED and connection.scalar(DECIDED.where(assignments.c.item == row.item)) is not None:
        raise UserError("somebody else has judged this question in the meantime", where="judge")
    if state in (DISPUTED, VERDICT):
        state = VERDICT
        _set(connection, row, state, now)
    elif state not in ("done", "late", KEPT):
        own_place = state == "open" and row.expires > now
        state = "done" if places_left(connection, row.item, now) + own_place > 0 else "late"
        _set(connection, row, state, now)
    read = form.get("guideline", "")
    shown = newest(connection, row.task)
    sent_version = int(read) if re.fullmatch("[0-9]{1,9}", read) else shown.id
    versions = select(guidelines.c.id).where(guidelines.c.task == shown.task, guidelines.c.id == sent_version)
    guideline = connection.scalar(versions) or shown.id
    new = {
        "assignment": assignment,
        "key": key,
        "value": value,
        "comment": comment,
        "seconds": seconds,
        "guideline": guideline,
    }
    connection.execute(insert(judgements).values(created=now, **new))
    live = (
        row.name == CHAT
        and connection.scalar(select(func.min(assignments.c.id)).where(assignments.c.item == row.item)) == row.id
    )
    return LIVE if live else state


def skip(engine: Engine, person: int, assignment: int, reason: str, report: bool = False) -> None:
    """Hand an item back: somebody else will judge it. With `report` something is wrong with it, which the lead is told.

    Raises UserError where the annotator has judged it.
    """
    now = time.time()
    with exclusive(engine) as connection:
        row = _own(connection, person, assignment)
        if row.state in JUDGED:
            raise UserError("you have judged this question already", where="skip", fix="Change your vote, or undo it.")
        if row.state != "skipped":
            _set(connection, row, "skipped", now, reason[:500])
            count_late(connection, items.c.id == row.item, now)
        if report:
            log(connection, person, REPORTED, {"item": row.item, "reason": reason[:500]})


def put_off(engine: Engine, person: int, assignment: int) -> None:
    """Judge an item later: it comes again when nothing else is left, unless others have judged it by then."""
    now = time.time()
    with exclusive(engine) as connection:
        row = _own(connection, person, assignment)
        if row.state == "open":
            connection.execute(update(assignments).where(assignments.c.id == row.id).values(expires=now, reason=LATER))
            count_late(connection, items.c.id == row.item, now)


class Undone(NamedTuple):
    """The item whose judgement or skip was taken back. Its state is open or DISPUTED: the annotator is given it again. Where they had
    changed a judgement, the one before counts again, and the state is one of JUDGED.
    """

    assignment: int
    state: str


def undo(engine: Engine, person: int, now: float | None = None) -> Undone | None:
    """Take back the last thing that the annotator did; None where there is nothing to undo."""
    now = time.time() if now is None else now
    with exclusive(engine) as connection:
        last, before = _last_done(connection, person)
        if last is None:
            return None
        row = _own(connection, person, last)
        if row.state == "skipped" and places_left(connection, row.item, now) <= 0:
            raise UserError("somebody else has judged this question in the meantime", where="undo")
        if row.state != "skipped":
            again = {} if before is None else {name: before._mapping[name] for name in AGAIN}
            taken_back = {"assignment": row.id, "key": f"{UNDO}{row.id}-{now}", "created": now, **again}
            connection.execute(insert(judgements).values(taken_back))
        if before is not None:
            return Undone(row.id, row.state)
        state = DISPUTED if row.state == VERDICT else "open"
        _set(connection, row, state, now)
        connection.execute(update(assignments).where(assignments.c.id == row.id).values(expires=now + LEASE))
    return Undone(row.id, state)


def _own(connection: Connection, person: int, assignment: int) -> Row[Any]:
    """The assignment with its item and task."""
    query = select(assignments, items.c.task, tasks.c.name, tasks.c.kind, tasks.c.options).select_from(ASSIGNED)
    row = connection.execute(
        query.where(assignments.c.id == assignment, assignments.c.person == person, ~persons.c.disabled)
    ).first()
    if row is None:
        raise UserError("there is no such question in your list", where=t("item {item}", assignment))
    return row


def _set(connection: Connection, row: Row[Any], state: str, now: float, reason: str | None = None) -> None:
    """Change an assignment's state, and the item's count with it. `expires` of an ended one says when it ended."""
    connection.execute(
        update(assignments).where(assignments.c.id == row.id).values(state=state, expires=now, reason=reason)
    )
    change = (state == "done") - (row.state == "done")
    if change:
        connection.execute(update(items).where(items.c.id == row.item).values(done=items.c.done + change))


def next_dispute(engine: Engine, person: int, secret: bytes, now: float | None = None) -> tuple[Work | None, int]:
    """The next item for this adjudicator, None where there is none, and how many wait. Nobody decides on an item that they judged."""
    now = time.time() if now is None else now
    compare_votes(engine)
    with exclusive(engine) as connection:
        waiting = disputed(connection, {task.id for task in tasks_of(connection, person)})
        own = {row.item: row for row in connection.execute(select(assignments).where(assignments.c.person == person))}
        by_others = (assignments.c.state == DISPUTED, assignments.c.person != person, assignments.c.expires > now)
        taken = set(connection.scalars(select(assignments.c.item).where(*by_others)))
        free = [item for item in waiting if item not in taken and (item not in own or own[item].state == DISPUTED)]
        if not free:
            return None, 0
        begun = next((own[item].id for item in free if item in own), None)
        if begun is None:
            begun = _hand_out(connection, free[0], person, secret, state=DISPUTED, expires=now + LEASE)
        return work_of(connection, begun), len(free)


def _last_done(connection: Connection, person: int) -> tuple[int | None, Row[Any] | None]:
    """The assignment that somebody judged, changed or skipped last and did not take back; and the judgement that this replaced."""
    rows = select(judgements).join(assignments).where(assignments.c.person == person).order_by(judgements.c.id.desc())
    ended = connection.execute(rows.where(assignments.c.state.in_(JUDGED)))
    judged = next((row for row in _standing(ended) if not row.key.startswith(IMPORTED)), None)
    skips = select(assignments.c.id, assignments.c.expires).where(
        assignments.c.person == person, assignments.c.state == "skipped"
    )
    skipped = connection.execute(skips.order_by(assignments.c.expires.desc()).limit(1)).first()
    if skipped is not None and (judged is None or skipped.expires >= judged.created):
        return skipped.id, None
    if judged is None:
        return None, None
    _, *before = _standing(connection.execute(rows.where(assignments.c.id == judged.assignment)))
    return judged.assignment, before[0] if before else None


def _standing(rows: Result[Any]) -> Iterator[Row[Any]]:
    """Of judgements, the newest first, those that were not taken back."""
    opened_again, taken_back = set[int](), Counter[int]()
    for row in rows:
        if row.assignment in opened_again:
            continue
        if row.key.startswith(UNDO):
            if row.value is None:
                opened_again.add(row.assignment)
            else:
                taken_back[row.assignment] += 1
        elif taken_back[row.assignment]:
            taken_back[row.assignment] -= 1
        else:
            yield row
