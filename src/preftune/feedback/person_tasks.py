"""Task access and annotator screening: which tasks a person was given, and whether they pass the gold items.

Gold (test) items are items that a researcher has annotated. Every annotator starts with a quiz of them, and later gets
one now and then without knowing. Screening by agreement with a researcher follows InstructGPT (2203.02155, B.1), which
kept annotators who agreed on about 75%.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from sqlalchemy import Connection, Engine, Row, delete, func, insert, or_, select

from preftune.errors import UserError
from preftune.feedback.database import exclusive, insert_new, log
from preftune.feedback.judgements import IS_NEWEST, JUDGED, PRESENT, SAID
from preftune.feedback.kinds import preferences
from preftune.feedback.schema import GOLD, admitted, assignments, items, judgements, person_tasks, persons, tasks

QUIZ = 10
"""Number of gold items before the first regular one, if the task has that many."""
PASS = 0.75
"""The agreement with the researcher that an annotator needs in order to continue."""
DOUBT = 0.1
"""Significance level of the one-sided binomial test that stops an annotator, while there are more gold items."""
LAST_DOUBT = 0.25
"""The significance level after the last gold item."""
EVERY = 20
"""After the quiz, one in this many items is a gold item."""


def tasks_by_person(engine: Engine) -> dict[int, set[int]]:
    """Return the task ids of each person who is limited to some tasks. Everyone else works on all tasks."""
    chosen = defaultdict(set)
    with engine.connect() as connection:
        for person, task in connection.execute(select(person_tasks.c.person, person_tasks.c.task)):
            chosen[person].add(task)
    return dict(chosen)


def tasks_of(connection: Connection, person: int) -> Sequence[Row[Any]]:
    """Return the tasks that a person works on: those that an administrator gave them, or else all."""
    given = select(person_tasks.c.task).where(person_tasks.c.person == person)
    theirs = or_(~given.exists(), tasks.c.id.in_(given))
    return connection.execute(select(tasks).where(tasks.c.removed.is_(None), theirs).order_by(tasks.c.id)).all()


def task_names(engine: Engine) -> dict[int, str]:
    """Return the names of the tasks that can be given to people, by id."""
    with engine.connect() as connection:
        rows = connection.execute(
            select(tasks.c.id, tasks.c.name).where(tasks.c.removed.is_(None)).order_by(tasks.c.id)
        )
        return {row.id: row.name for row in rows}


def set_tasks(engine: Engine, person: int, of_tasks: Sequence[int], by: int | None) -> None:
    """Set the tasks that a person works on. An empty list means all tasks."""
    with exclusive(engine) as connection:
        before = set(connection.scalars(select(person_tasks.c.task).where(person_tasks.c.person == person)))
        if before == set(of_tasks):
            return
        choose_tasks(connection, person, of_tasks)
        names = list(connection.scalars(select(tasks.c.name).where(tasks.c.id.in_(of_tasks)).order_by(tasks.c.id)))
        log(connection, by, "chose tasks", {"person": person, "tasks": names})


def choose_tasks(connection: Connection, person: int, of_tasks: Sequence[int]) -> None:
    """Replace a person's tasks within an existing transaction. Raises UserError if a task does not exist."""
    connection.execute(delete(person_tasks).where(person_tasks.c.person == person))
    existing = connection.scalars(select(tasks.c.id).where(tasks.c.id.in_(of_tasks))).all()
    if len(existing) < len(set(of_tasks)):
        raise UserError("there is no such task", where="tasks", fix="Reload the page.")
    if existing:
        connection.execute(insert(person_tasks), [{"person": person, "task": task} for task in existing])


def agreement(kind: str, gold: Mapping[str, Any], value: Mapping[str, Any]) -> float | None:
    """Return the fraction of the gold label's strict preferences that an annotation shares (a tie counts 0.5).

    Return None if the gold label has no strict preference.
    """
    outcomes = {(i, j): outcome for i, j, outcome in preferences(kind, value)}
    matches = [1 - abs(outcomes[i, j] - expected) for i, j, expected in preferences(kind, gold) if expected != 0.5]
    if not matches:
        return None
    return float(np.mean(matches))


def standings(connection: Connection, person: int | None = None) -> dict[tuple[int, int], list[float]]:
    """Return the agreement on each annotated gold item, oldest first, keyed by annotator and task."""
    query = select(assignments.c.person, items.c.task, tasks.c.kind, items.c.gold, judgements.c.value).select_from(SAID)
    query = query.where(GOLD, PRESENT, IS_NEWEST, ~persons.c.disabled).order_by(judgements.c.id)
    if person is not None:
        query = query.where(assignments.c.person == person)
    shares = defaultdict(list)
    for row in connection.execute(query):
        share = agreement(row.kind, row.gold, row.value)
        if share is not None:
            shares[row.person, row.task].append(share)
    return dict(shares)


class TestedTasks(NamedTuple):
    """An annotator's screening status, as sets of task ids."""

    tested: set[int]
    """They have not yet annotated enough gold items to decide whether they pass."""
    due: set[int]
    """Their next item is a gold item."""
    closed: set[int]
    """They failed."""


def tested(connection: Connection, person: int) -> TestedTasks:
    """Return an annotator's screening status for the tasks that have gold items."""
    status = TestedTasks(set(), set(), set())
    sizes = quiz_sizes(connection)
    if not sizes:
        return status
    agreements = standings(connection, person)
    annotated = select(func.count()).where(assignments.c.person == person, assignments.c.state.in_(JUDGED))
    is_spot_check_due = (connection.scalar(annotated) or 0) % EVERY == EVERY - 1
    admitted_tasks = set(connection.scalars(select(admitted.c.task).where(admitted.c.person == person)))
    for task, size in sizes.items():
        shares = agreements.get((person, task), [])
        is_admitted = task in admitted_tasks
        if is_open(shares, size) and (not is_admitted or len(shares) < QUIZ):
            status.tested.add(task)
            status.due.add(task)
        if is_spot_check_due and len(shares) < size:
            status.due.add(task)
        if not is_admitted and fails(shares, size):
            status.closed.add(task)
    return status


def quiz_sizes(connection: Connection) -> dict[int, int]:
    """Count the gold items of each task that has any. Items whose gold label is a tie test nothing and are excluded."""
    rows = connection.execute(
        select(items.c.task, tasks.c.kind, items.c.gold).join(tasks).where(GOLD, items.c.removed.is_(None))
    )
    sizes = Counter[int]()
    for row in rows:
        if any(outcome != 0.5 for *_, outcome in preferences(row.kind, row.gold)):
            sizes[row.task] += 1
    return sizes


def fails(shares: Sequence[float], size: int) -> bool:
    """Return whether an annotator has seen enough of a task's `size` gold items and agrees significantly too rarely."""
    count = len(shares)
    agreed = math.ceil(round(sum(shares), 6))
    if count < min(QUIZ, size):
        return False
    from scipy.special import bdtr  # the binomial CDF; slow to import, and the app starts without it

    significance = DOUBT if count < size else LAST_DOUBT
    return bool(bdtr(agreed, count, PASS) < significance)


def is_open(shares: Sequence[float], size: int) -> bool:
    """Return whether screening is undecided: the quiz is unfinished, or agreement is too low but may be bad luck."""
    if len(shares) < min(QUIZ, size):
        return True
    return len(shares) < size and float(np.mean(shares)) < PASS and not fails(shares, size)


@dataclass(frozen=True, slots=True)
class StoppedAnnotator:
    """An annotator who is locked out of a task for failing its gold items."""

    person: int
    name: str
    task: int
    task_name: str
    agreement: float
    """Agreement with the researcher, from 0 to 1."""


def stopped(engine: Engine) -> list[StoppedAnnotator]:
    """Return who is locked out of which task. `admit_annotator` overrides that."""
    with engine.connect() as connection:
        sizes = quiz_sizes(connection)
        passed = set(connection.execute(select(admitted.c.person, admitted.c.task)).all())
        failed = {
            key: shares
            for key, shares in standings(connection).items()
            if key not in passed and fails(shares, sizes[key[1]])
        }
        names = dict(connection.execute(select(persons.c.id, persons.c.name)).all())
        task_names = dict(connection.execute(select(tasks.c.id, tasks.c.name)).all())
    return [
        StoppedAnnotator(person, names[person], task, task_names[task], float(np.mean(shares)))
        for (person, task), shares in sorted(failed.items())
    ]


def admit(engine: Engine, person: int, task: int, by: int | None = None) -> None:
    """Let an annotator continue with a task although they failed its gold items."""
    with engine.begin() as connection:
        row = {"person": person, "task": task, "created": time.time()}
        if connection.execute(insert_new(connection, admitted).values(row).on_conflict_do_nothing()).rowcount:
            log(connection, by, "let somebody go on", {"person": person, "task": task})
