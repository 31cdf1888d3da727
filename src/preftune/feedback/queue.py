"""The annotation queue: select the next item to annotate, and find the items that need adjudication.

An item has one slot for each annotator that its task asks for. A slot is occupied by an annotation or by an unexpired
reservation.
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

from preftune.feedback.annotation_rows import (
    ADJUDICATED_ITEMS,
    ANNOTATED_STATES,
    ANNOTATION_JOIN,
    ASSIGNMENT_JOIN,
    DISPUTED,
    IS_NOT_DELETED,
    IS_VOTE,
)
from preftune.feedback.kinds import iter_comparable_values
from preftune.feedback.person_tasks import ScreeningStatus, get_screening_status, list_person_tasks
from preftune.feedback.schema import IS_GOLD_ITEM, IS_REGULAR_ITEM, assignments, items, judgements, persons, tasks

POSTPONED = "later"
"""The `reason` of an open assignment that its annotator postponed. It comes back when nothing else is left."""
DISAGREEMENT_THRESHOLDS = {"preferences": 1.0, "steps": 2.0, "ratings": 2.0, "thumbs": 1.0}
"""The distance at which two annotations disagree: opposite preferences or thumbs, a step labeled both right and wrong,
or ratings two points apart. Error spans and written texts always differ and are never disputed."""
COMPARE_BATCH_SIZE = 500
"""Number of items whose votes are compared in one query."""


@dataclass(frozen=True, slots=True)
class AnnotatorProgress:
    """An annotator's progress."""

    done: int
    left: int
    """Items that still need an annotation and that this annotator has not finished or skipped."""
    failed: bool = False
    """Whether they are locked out of a task for failing too many gold items."""


def get_annotator_progress(engine: Engine, person: int) -> AnnotatorProgress:
    """Count the items that a person has annotated and those that are waiting for them."""
    ended = exists().where(
        assignments.c.item == items.c.id, assignments.c.person == person, assignments.c.state != "open"
    )
    done = select(func.count()).where(assignments.c.person == person, assignments.c.state.in_(ANNOTATED_STATES))
    with engine.connect() as connection:
        closed = get_screening_status(connection, person).closed
        left = 0
        for task in list_person_tasks(connection, person):
            if task.id not in closed:
                waiting = select(func.count()).where(
                    items.c.task == task.id, items.c.done < task.overlap, IS_REGULAR_ITEM, ~ended
                )
                left += connection.scalar(waiting) or 0
        return AnnotatorProgress(connection.scalar(done) or 0, left, bool(closed))


def find_next_item(connection: Connection, person: int, now: float, task: int | None = None) -> int | None:
    """Return a person's next item. Partly annotated items come first, and those that they postponed come last."""
    tests = get_screening_status(connection, person)
    open_tasks = [
        row for row in list_person_tasks(connection, person) if task in (None, row.id) and row.id not in tests.closed
    ]
    for item in _iter_candidates(connection, person, now, open_tasks, tests):
        if item is not None:
            return item
    return None


def _iter_candidates(
    connection: Connection, person: int, now: float, open_tasks: Sequence[Row[Any]], tests: ScreeningStatus
) -> Iterable[int | None]:
    """Lazily yield candidate items in order of priority; None where a query finds nothing.

    Each query covers one task and one annotation count. An index returns such items in order, so the first one is found
    quickly in a project of any size.
    """
    assigned = exists().where(assignments.c.item == items.c.id, assignments.c.person == person)
    postponed = assigned.where(assignments.c.state == "open", assignments.c.reason == POSTPONED)
    reserved_or_ended = assigned.where(or_(assignments.c.state != "open", assignments.c.expires > now))
    first = select(items.c.id).where(~reserved_or_ended).order_by(items.c.id).limit(1)
    for task in open_tasks:
        if task.id in tests.due:
            gold = (items.c.task == task.id, IS_GOLD_ITEM, items.c.removed.is_(None))
            yield connection.scalar(first.where(*gold).order_by(None).order_by(postponed, items.c.id))
            if task.id in tests.tested:  # skipping gold items must not be a way past the test
                skipped = (
                    select(items.c.id)
                    .join(assignments)
                    .where(*gold, assignments.c.person == person, assignments.c.state == "skipped")
                )
                yield connection.scalar(skipped.order_by(assignments.c.expires).limit(1))
    for task in open_tasks:
        for done in reversed(range(task.overlap)):
            has_slot = done + _reservation_count(now) < task.overlap
            yield connection.scalar(
                first.where(items.c.task == task.id, items.c.done == done, IS_REGULAR_ITEM, ~postponed, has_slot)
            )
    expired = select(items.c.id).select_from(ASSIGNMENT_JOIN).order_by(assignments.c.expires).limit(1)
    expired = expired.where(assignments.c.person == person, assignments.c.state == "open", assignments.c.expires <= now)
    task_ids = [task.id for task in open_tasks]
    yield connection.scalar(
        expired.where(
            assignments.c.reason == POSTPONED, tasks.c.id.in_(task_ids), IS_NOT_DELETED, _free_slot_count(now) > 0
        )
    )


def _reservation_count(now: float) -> ColumnElement[int]:
    """Build the SQL expression for an item's number of unexpired reservations."""
    taken = assignments.alias()
    holds = (taken.c.item == items.c.id, taken.c.state == "open", taken.c.expires > now)
    return select(func.count()).where(*holds).correlate(items).scalar_subquery()


def _free_slot_count(now: float) -> ColumnElement[int]:
    """Build the SQL expression for an item's free slots (join items with tasks). Gold items have unlimited slots."""
    places = case((IS_GOLD_ITEM, literal(2**31 - 1, Integer)), else_=tasks.c.overlap)
    return places - items.c.done - _reservation_count(now)


def count_free_slots(connection: Connection, item: int, now: float) -> int:
    """Return how many more annotators may annotate an item; negative if it has more than its task asks for."""
    return connection.scalars(
        select(_free_slot_count(now)).select_from(items.join(tasks)).where(items.c.id == item)
    ).one()


def promote_late_annotations(connection: Connection, among: ColumnElement[bool], now: float) -> int:
    """Promote late annotations, oldest first, on items that have a free slot again. Return how many were promoted."""
    free = _free_slot_count(now).label("free")
    late = (
        select(assignments.c.id, assignments.c.item, free).select_from(ASSIGNMENT_JOIN).order_by(assignments.c.expires)
    )
    by_item: dict[int, list[int]] = defaultdict(list)
    for row in connection.execute(late.where(among, assignments.c.state == "late", ~persons.c.disabled, free > 0)):
        if len(by_item[row.item]) < row.free:
            by_item[row.item].append(row.id)
    for item, counted in by_item.items():
        connection.execute(update(assignments).where(assignments.c.id.in_(counted)).values(state="done"))
        connection.execute(update(items).where(items.c.id == item).values(done=items.c.done + len(counted)))
    return sum(map(len, by_item.values()))


def set_annotator_counted(connection: Connection, person: int, counted: bool) -> None:
    """Include an annotator's annotations again, or withdraw them, which immediately reopens their items."""
    if counted:
        old_state = "withdrawn"
        new_state = "done"
        change = 1
    else:
        old_state = "done"
        new_state = "withdrawn"
        change = -1
    of_person = assignments.c.person == person

    def assigned_in_state(state: str) -> ColumnElement[bool]:
        return items.c.id.in_(select(assignments.c.item).where(of_person, assignments.c.state == state))

    connection.execute(update(items).where(assigned_in_state(old_state)).values(done=items.c.done + change))
    connection.execute(update(assignments).where(of_person, assignments.c.state == old_state).values(state=new_state))
    if not counted:
        now = time.time()
        connection.execute(
            update(assignments).where(of_person, assignments.c.state.in_(("open", DISPUTED))).values(expires=now)
        )
        promote_late_annotations(connection, assigned_in_state(new_state), now)


def disagree(kind: str, values: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether two annotations of an item contradict each other. In comparisons only the preference counts."""
    is_comparison = kind in ("pair", "rank")
    labels: dict[Any, list[float]] = defaultdict(list)
    for value in values:
        for measure, attribute, part, number in iter_comparable_values(kind, value):
            if measure == "preferences" or not is_comparison:
                labels[measure, attribute, part].append(number)
    return any(
        max(numbers) - min(numbers) >= DISAGREEMENT_THRESHOLDS.get(key[0], math.inf) for key, numbers in labels.items()
    )


_disagreement_cache: WeakKeyDictionary[Engine, dict[int, tuple[Any, bool]]] = WeakKeyDictionary()
"""For each item: a fingerprint of the votes that were last compared, and whether they disagree."""


def find_disputed_items(connection: Connection, among: Collection[int] | None = None) -> list[int]:
    """Return the finished items on which annotators disagree and that have no verdict yet, oldest first.

    `among` restricts the search to these tasks.
    """
    finished = _load_finished_items(connection)
    _update_disagreement_cache(connection, finished)
    cache = _disagreement_cache[connection.engine]
    if among is not None:
        finished = [row for row in finished if row.task in among]
    return [row.id for row in finished if cache[row.id][1]]


def warm_disagreement_cache(engine: Engine) -> None:
    """Fill the disagreement cache on first use, in batches so that annotators are not blocked in the meantime."""
    if engine in _disagreement_cache:
        return
    with engine.connect() as connection:
        finished = _load_finished_items(connection)
    for start in range(0, len(finished), COMPARE_BATCH_SIZE):
        with engine.connect() as connection:
            _update_disagreement_cache(connection, finished[start : start + COMPARE_BATCH_SIZE])


def _load_finished_items(connection: Connection) -> Sequence[Row[Any]]:
    """Return the finished items that have several votes and no verdict, each with a fingerprint of its votes."""
    ids = judgements.c.id
    query = (
        select(items.c.id, items.c.task, tasks.c.kind, func.count(), func.max(ids), func.sum(ids))
        .select_from(ANNOTATION_JOIN)
        .where(IS_VOTE, items.c.done >= tasks.c.overlap, items.c.id.not_in(ADJUDICATED_ITEMS))
        .group_by(items.c.id, items.c.task, tasks.c.kind)
        .having(func.count() > 1)
        .order_by(items.c.id)
    )
    return connection.execute(query).all()


def _update_disagreement_cache(connection: Connection, finished: Sequence[Row[Any]]) -> None:
    """Recompute disagreement for the items whose votes have changed since they were last compared."""
    cache = _disagreement_cache.setdefault(connection.engine, {})
    changed = {row.id: row for row in finished if cache.get(row.id, (None,))[0] != tuple(row)}
    for start in range(0, len(changed), COMPARE_BATCH_SIZE):
        batch = list(changed)[start : start + COMPARE_BATCH_SIZE]
        values = defaultdict(list)
        votes = (
            select(items.c.id, judgements.c.value).select_from(ANNOTATION_JOIN).where(items.c.id.in_(batch), IS_VOTE)
        )
        for item, value in connection.execute(votes):
            values[item].append(value)
        cache.update({item: (tuple(changed[item]), disagree(changed[item].kind, values[item])) for item in batch})


def sample_unassigned_item(connection: Connection, task: int) -> tuple[int, int] | None:
    """Sample one of a task's unassigned items uniformly. Return its id and the pool size, or None if there is none."""
    unassigned = and_(items.c.task == task, IS_REGULAR_ITEM, ~exists().where(assignments.c.item == items.c.id))
    query = select(items.c.id, func.count().over()).where(unassigned).order_by(func.random()).limit(1)
    row = connection.execute(query).first()
    if row is None:
        return None
    return row[0], row[1]
