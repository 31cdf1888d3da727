"""Who does which task: those that an administrator gave them, and whose test items they pass.

Test items are those that a researcher has judged: every annotator begins with some, and meets more of them now and then without noticing.
Screening by agreement with a researcher is InstructGPT's (2203.02155, B.1), which kept annotators who agreed on about 75%.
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
"""Gold items before the first real one, if the task has so many."""
PASS = 0.75
"""Agreement with the researcher that an annotator needs to go on."""
DOUBT, LAST_DOUBT = 0.1, 0.25
"""Somebody is stopped where one with just this agreement does so badly less often: while there are more gold items, and after the last."""
EVERY = 20
"""One of so many later items is a gold one."""


def tasks_by_person(engine: Engine) -> dict[int, set[int]]:
    """The tasks of those who do only some, by id. Everybody else does all."""
    chosen = defaultdict(set)
    with engine.connect() as connection:
        for person, task in connection.execute(select(person_tasks.c.person, person_tasks.c.task)):
            chosen[person].add(task)
    return dict(chosen)


def tasks_of(connection: Connection, person: int) -> Sequence[Row[Any]]:
    """The tasks that somebody does: all, or those that an administrator gave them."""
    given = select(person_tasks.c.task).where(person_tasks.c.person == person)
    theirs = or_(~given.exists(), tasks.c.id.in_(given))
    return connection.execute(select(tasks).where(tasks.c.removed.is_(None), theirs).order_by(tasks.c.id)).all()


def task_names(engine: Engine) -> dict[int, str]:
    """The tasks that people can be given, by id."""
    with engine.connect() as connection:
        rows = connection.execute(
            select(tasks.c.id, tasks.c.name).where(tasks.c.removed.is_(None)).order_by(tasks.c.id)
        )
        return {row.id: row.name for row in rows}


def set_tasks(engine: Engine, person: int, of_tasks: Sequence[int], by: int | None) -> None:
    """Choose which tasks somebody does: none of them named is all."""
    with exclusive(engine) as connection:
        before = set(connection.scalars(select(person_tasks.c.task).where(person_tasks.c.person == person)))
        if before == set(of_tasks):
            return
        choose_tasks(connection, person, of_tasks)
        names = list(connection.scalars(select(tasks.c.name).where(tasks.c.id.in_(of_tasks)).order_by(tasks.c.id)))
        log(connection, by, "chose tasks", {"person": person, "tasks": names})


def choose_tasks(connection: Connection, person: int, of_tasks: Sequence[int]) -> None:
    """`set_tasks` as a part of a larger transaction. Raises UserError for a task that is not there."""
    connection.execute(delete(person_tasks).where(person_tasks.c.person == person))
    there = connection.scalars(select(tasks.c.id).where(tasks.c.id.in_(of_tasks))).all()
    if len(there) < len(set(of_tasks)):
        raise UserError("there is no such task", where="tasks", fix="Reload the page.")
    if there:
        connection.execute(insert(person_tasks), [{"person": person, "task": task} for task in there])


def agreement(kind: str, gold: Mapping[str, Any], value: Mapping[str, Any]) -> float | None:
    """Share of the researcher's ordered pairs that an answer orders the same way (a tie counts 0.5); None without such a pair."""
    said = {(i, j): outcome for i, j, outcome in preferences(kind, value)}
    strict = [(said[i, j], outcome) for i, j, outcome in preferences(kind, gold) if outcome != 0.5]
    return float(np.mean([1 - abs(mine - theirs) for mine, theirs in strict])) if strict else None


def standings(connection: Connection, person: int | None = None) -> dict[tuple[int, int], list[float]]:
    """By annotator and task: the agreement with the researcher on each gold item that was judged, oldest first."""
    query = select(assignments.c.person, items.c.task, tasks.c.kind, items.c.gold, judgements.c.value).select_from(SAID)
    query = query.where(GOLD, PRESENT, IS_NEWEST, ~persons.c.disabled).order_by(judgements.c.id)
    shares = defaultdict(list)
    for row in connection.execute(query if person is None else query.where(assignments.c.person == person)):
        if (share := agreement(row.kind, row.gold, row.value)) is not None:
            shares[row.person, row.task].append(share)
    return dict(shares)


class TestedTasks(NamedTuple):
    """Tasks by what an annotator still has to show in them."""

    tested: set[int]
    """They have not judged enough gold items yet to know whether they pass."""
    due: set[int]
    """Their next item is a gold one."""
    closed: set[int]
    """They did not pass."""


def tested(connection: Connection, person: int) -> TestedTasks:
    """Where an annotator stands with the gold items of each task."""
    sizes = quiz_sizes(connection)
    if not sizes:
        return TestedTasks(set(), set(), set())
    mine = standings(connection, person)
    judged = select(func.count()).where(assignments.c.person == person, assignments.c.state.in_(JUDGED))
    again = (connection.scalar(judged) or 0) % EVERY == EVERY - 1
    passed = set(connection.scalars(select(admitted.c.task).where(admitted.c.person == person)))
    shares = {task: mine.get((person, task), []) for task in sizes}
    begins = {
        task
        for task, size in sizes.items()
        if is_open(shares[task], size) and (task not in passed or len(shares[task]) < QUIZ)
    }
    wanted = {task for task, size in sizes.items() if again and len(shares[task]) < size}
    closed = {task for task, size in sizes.items() if task not in passed and fails(shares[task], size)}
    return TestedTasks(begins, begins | wanted, closed)


def quiz_sizes(connection: Connection) -> dict[int, int]:
    """The number of gold items that test annotators, in each task that has some. One that the researcher calls a tie tests nobody."""
    rows = connection.execute(
        select(items.c.task, tasks.c.kind, items.c.gold).join(tasks).where(GOLD, items.c.removed.is_(None))
    )
    return Counter(row.task for row in rows if any(outcome != 0.5 for *_, outcome in preferences(row.kind, row.gold)))


def fails(shares: Sequence[float], size: int) -> bool:
    """Whether somebody has judged enough of a task's gold items, `size` in all, and probably differs from the researcher too often."""
    count, agreed = len(shares), math.ceil(round(sum(shares), 6))
    if count < min(QUIZ, size):
        return False
    from scipy.special import bdtr  # the binomial distribution; slow to import, and the app starts without it

    return bool(bdtr(agreed, count, PASS) < (DOUBT if count < size else LAST_DOUBT))


def is_open(shares: Sequence[float], size: int) -> bool:
    """Whether somebody needs more gold items: they agree less than they should, and it may be bad luck."""
    return len(shares) < min(QUIZ, size) or (
        len(shares) < size and float(np.mean(shares)) < PASS and not fails(shares, size)
    )


@dataclass(frozen=True, slots=True)
class StoppedAnnotator:
    """An annotator to whom a task is closed, as they differ from the researcher too often."""

    person: int
    name: str
    task: int
    task_name: str
    agreement: float
    """With the researcher, from 0 to 1."""


def stopped(engine: Engine) -> list[StoppedAnnotator]:
    """Who cannot go on with which task. `admit` lets them."""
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
    """Let an annotator go on with a task although they did not pass its test items."""
    with engine.begin() as connection:
        row = {"person": person, "task": task, "created": time.time()}
        if connection.execute(insert_new(connection, admitted).values(row).on_conflict_do_nothing()).rowcount:
            log(connection, by, "let somebody go on", {"person": person, "task": task})
