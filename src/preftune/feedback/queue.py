"""Which item somebody is given next: one that waits, or one on which annotators disagree.

An item has as many places as its task asks annotators. Those who judged it hold one, and those who have it open.
"""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import (
    ColumnElement,
    Connection,
    Engine,
    Integer,
    Row,
    and_,
    case,
    exists,
    func,
    literal,
    or_,
    select,
    update,
)

from preftune.feedback.judgements import ASSIGNED, DECIDED, DISPUTED, IS_VOTE, JUDGED, PRESENT, SAID
from preftune.feedback.kinds import measures
from preftune.feedback.person_tasks import TestedTasks, tasks_of, tested
from preftune.feedback.schema import GOLD, WAITING, assignments, items, judgements, persons, tasks

LATER = "later"
"""The reason of an open assignment that its annotator put off: it comes again when nothing else is left."""
APART = {"preferences": 1.0, "steps": 2.0, "ratings": 2.0}
"""Two answers disagree if they are so far apart: one prefers the first response and one the second, a step is right and wrong, ratings
differ by two points. Marked errors and written texts always differ and are never disputed."""
STEP = 500
"""Items that are compared in one query."""


@dataclass(frozen=True, slots=True)
class Counts:
    """An annotator's own progress."""

    done: int
    left: int
    """Items that still need a judgement and that they have not seen."""
    failed: bool = False
    """Whether a task is closed to them, as they differ from the researcher too often."""


def judged_by(engine: Engine, person: int) -> Counts:
    """How many items somebody has judged, and how many wait for them."""
    ended = exists().where(
        assignments.c.item == items.c.id, assignments.c.person == person, assignments.c.state != "open"
    )
    done = select(func.count()).where(assignments.c.person == person, assignments.c.state.in_(JUDGED))
    with engine.connect() as connection:
        closed = tested(connection, person).closed
        left = 0
        for task in tasks_of(connection, person):
            if task.id not in closed:
                waiting = select(func.count()).where(
                    items.c.task == task.id, items.c.done < task.overlap, WAITING, ~ended
                )
                left += connection.scalar(waiting) or 0
        return Counts(connection.scalar(done) or 0, left, bool(closed))


def first_waiting(connection: Connection, person: int, now: float, task: int | None = None) -> int | None:
    """The item that somebody is given next; items that others have begun come first, and those that they put off last."""
    tests = tested(connection, person)
    mine = [one for one in tasks_of(connection, person) if task in (None, one.id) and one.id not in tests.closed]
    return next((item for item in _candidates(connection, person, now, mine, tests) if item is not None), None)


def _candidates(
    connection: Connection, person: int, now: float, mine: Sequence[Row[Any]], tests: TestedTasks
) -> Iterable[int | None]:
    """Each query is for one task and one number of judgements: an index gives these items in order, so the first one is found at once in
    a project of any size.
    """
    own = exists().where(assignments.c.item == items.c.id, assignments.c.person == person)
    put_off = own.where(assignments.c.state == "open", assignments.c.reason == LATER)
    holds_or_ended = own.where(or_(assignments.c.state != "open", assignments.c.expires > now))
    first = select(items.c.id).where(~holds_or_ended).order_by(items.c.id).limit(1)
    for task in mine:
        if task.id in tests.due:
            gold = (items.c.task == task.id, GOLD, items.c.removed.is_(None))
            yield connection.scalar(first.where(*gold).order_by(None).order_by(put_off, items.c.id))
            if task.id in tests.tested:  # nobody comes past the test by skipping it
                skipped = (
                    select(items.c.id)
                    .join(assignments)
                    .where(*gold, assignments.c.person == person, assignments.c.state == "skipped")
                )
                yield connection.scalar(skipped.order_by(assignments.c.expires).limit(1))
    for task in mine:
        for done in reversed(range(task.overlap)):
            free = done + _reserved(now) < task.overlap
            yield connection.scalar(first.where(items.c.task == task.id, items.c.done == done, WAITING, ~put_off, free))
    again = select(items.c.id).select_from(ASSIGNED).order_by(assignments.c.expires).limit(1)
    again = again.where(assignments.c.person == person, assignments.c.state == "open", assignments.c.expires <= now)
    yield connection.scalar(
        again.where(assignments.c.reason == LATER, tasks.c.id.in_([one.id for one in mine]), PRESENT, _free(now) > 0)
    )


def _reserved(now: float) -> ColumnElement[int]:
    """How many annotators have an item open."""
    taken = assignments.alias()
    holds = (taken.c.item == items.c.id, taken.c.state == "open", taken.c.expires > now)
    return select(func.count()).where(*holds).correlate(items).scalar_subquery()


def _free(now: float) -> ColumnElement[int]:
    """How many places an item has left, of items joined with their tasks. Everybody may judge a gold one."""
    places = case((GOLD, literal(2**31 - 1, Integer)), else_=tasks.c.overlap)
    return places - items.c.done - _reserved(now)


def places_left(connection: Connection, item: int, now: float) -> int:
    """How many more annotators may judge an item; below 0 where more did than its task asks."""
    return connection.scalars(select(_free(now)).select_from(items.join(tasks)).where(items.c.id == item)).one()


def count_late(connection: Connection, among: ColumnElement[bool], now: float) -> int:
    """Count late judgements, the oldest first, where an item has a place for them again. Returns how many."""
    free = _free(now).label("free")
    late = select(assignments.c.id, assignments.c.item, free).select_from(ASSIGNED).order_by(assignments.c.expires)
    by_item: dict[int, list[int]] = defaultdict(list)
    for row in connection.execute(late.where(among, assignments.c.state == "late", ~persons.c.disabled, free > 0)):
        if len(by_item[row.item]) < row.free:
            by_item[row.item].append(row.id)
    for item, counted in by_item.items():
        connection.execute(update(assignments).where(assignments.c.id.in_(counted)).values(state="done"))
        connection.execute(update(items).where(items.c.id == item).values(done=items.c.done + len(counted)))
    return sum(map(len, by_item.values()))


def set_counted(connection: Connection, person: int, counted: bool) -> None:
    """Leave an annotator's judgements out, so that their items are open again at once, or count them again."""
    before, after = ("withdrawn", "done") if counted else ("done", "withdrawn")
    own = assignments.c.person == person
    judged = lambda state: items.c.id.in_(select(assignments.c.item).where(own, assignments.c.state == state))
    connection.execute(update(items).where(judged(before)).values(done=items.c.done + (1 if counted else -1)))
    connection.execute(update(assignments).where(own, assignments.c.state == before).values(state=after))
    if not counted:
        now = time.time()
        connection.execute(
            update(assignments).where(own, assignments.c.state.in_(("open", DISPUTED))).values(expires=now)
        )
        count_late(connection, judged(after), now)


def disagree(kind: str, values: Iterable[Mapping[str, Any]]) -> bool:
    """Whether any two of these judgements of one item contradict each other. Of comparisons, what else people rated is no reason."""
    compares = kind in ("pair", "rank")
    said: dict[Any, list[float]] = defaultdict(list)
    for value in values:
        for about, attribute, part, number in measures(kind, value):
            if about == "preferences" or not compares:
                said[about, attribute, part].append(number)
    return any(max(numbers) - min(numbers) >= APART.get(key[0], math.inf) for key, numbers in said.items())


_compared: WeakKeyDictionary[Engine, dict[int, tuple[Any, bool]]] = WeakKeyDictionary()
"""By item: which judgements were compared last, and whether they disagree."""


def disputed(connection: Connection, among: Collection[int] | None = None) -> list[int]:
    """Finished items on which annotators disagree and that have no verdict yet, in the order in which they were added.

    `among` are the tasks to look at, all unless told.
    """
    finished = _finished(connection)
    _compare(connection, finished)
    known = _compared[connection.engine]
    return [row.id for row in finished if known[row.id][1] and (among is None or row.task in among)]


def compare_votes(engine: Engine) -> None:
    """Compare all votes for the first time: in steps, between which others judge."""
    if engine in _compared:
        return
    with engine.connect() as connection:
        finished = _finished(connection)
    for start in range(0, len(finished), STEP):
        with engine.connect() as connection:
            _compare(connection, finished[start : start + STEP])


def _finished(connection: Connection) -> Sequence[Row[Any]]:
    """Finished items with several votes and without a verdict, and which votes they are."""
    ids = judgements.c.id
    query = (
        select(items.c.id, items.c.task, tasks.c.kind, func.count(), func.max(ids), func.sum(ids))
        .select_from(SAID)
        .where(IS_VOTE, items.c.done >= tasks.c.overlap, items.c.id.not_in(DECIDED))
        .group_by(items.c.id, items.c.task, tasks.c.kind)
        .having(func.count() > 1)
        .order_by(items.c.id)
    )
    return connection.execute(query).all()


def _compare(connection: Connection, finished: Sequence[Row[Any]]) -> None:
    """Compare the votes of the items that have others than when they were compared last."""
    known = _compared.setdefault(connection.engine, {})
    changed = {row.id: row for row in finished if known.get(row.id, (None,))[0] != tuple(row)}
    for start in range(0, len(changed), STEP):
        some = list(changed)[start : start + STEP]
        values = defaultdict(list)
        votes = select(items.c.id, judgements.c.value).select_from(SAID).where(items.c.id.in_(some), IS_VOTE)
        for item, value in connection.execute(votes):
            values[item].append(value)
        known.update({item: (tuple(changed[item]), disagree(changed[item].kind, values[item])) for item in some})


def drawn(connection: Connection, task: int) -> tuple[int, int] | None:
    """One of the task's items that nobody was given yet, chosen at random, and how many there are; None where there is none."""
    fresh = and_(items.c.task == task, WAITING, ~exists().where(assignments.c.item == items.c.id))
    found = connection.execute(
        select(items.c.id, func.count().over()).where(fresh).order_by(func.random()).limit(1)
    ).first()
    return None if found is None else (found[0], found[1])
