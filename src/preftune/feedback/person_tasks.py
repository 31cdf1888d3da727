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
from preftune.feedback.annotation_rows import ANNOTATED_STATES, ANNOTATION_JOIN, IS_NEWEST, IS_NOT_DELETED
from preftune.feedback.database import build_dialect_insert, locked_transaction, log_event
from preftune.feedback.kinds import iter_pairwise_outcomes
from preftune.feedback.schema import (
    IS_GOLD_ITEM,
    admitted,
    assignments,
    items,
    judgements,
    person_tasks,
    persons,
    tasks,
)

QUIZ_SIZE = 10
"""Number of gold items before the first regular one, if the task has that many."""
MIN_GOLD_AGREEMENT = 0.75
"""The agreement with the researcher that an annotator needs in order to continue."""
SIGNIFICANCE = 0.1
"""Significance level of the one-sided binomial test that stops an annotator, while there are more gold items."""
FINAL_SIGNIFICANCE = 0.25
"""The significance level after the last gold item."""
GOLD_INTERVAL = 20
"""After the quiz, one in this many items is a gold item."""


def get_task_restrictions(engine: Engine) -> dict[int, set[int]]:
    """Return the task ids of each person who is limited to some tasks. Everyone else works on all tasks."""
    chosen = defaultdict(set)
    with engine.connect() as connection:
        for person, task in connection.execute(select(person_tasks.c.person, person_tasks.c.task)):
            chosen[person].add(task)
    return dict(chosen)


def list_person_tasks(connection: Connection, person: int) -> Sequence[Row[Any]]:
    """Return the tasks that a person works on: those that an administrator gave them, or else all."""
    given = select(person_tasks.c.task).where(person_tasks.c.person == person)
    theirs = or_(~given.exists(), tasks.c.id.in_(given))
    return connection.execute(select(tasks).where(tasks.c.removed.is_(None), theirs).order_by(tasks.c.id)).all()


def get_task_names(engine: Engine) -> dict[int, str]:
    """Return the names of the tasks that can be given to people, by id."""
    with engine.connect() as connection:
        rows = connection.execute(
            select(tasks.c.id, tasks.c.name).where(tasks.c.removed.is_(None)).order_by(tasks.c.id)
        )
        return {row.id: row.name for row in rows}


def set_person_tasks(engine: Engine, person: int, of_tasks: Sequence[int], by: int | None) -> None:
    """Set the tasks that a person works on. An empty list means all tasks."""
    with locked_transaction(engine) as connection:
        before = set(connection.scalars(select(person_tasks.c.task).where(person_tasks.c.person == person)))
        if before == set(of_tasks):
            return
        replace_person_tasks(connection, person, of_tasks)
        names = list(connection.scalars(select(tasks.c.name).where(tasks.c.id.in_(of_tasks)).order_by(tasks.c.id)))
        log_event(connection, by, "chose tasks", {"person": person, "tasks": names})


def replace_person_tasks(connection: Connection, person: int, of_tasks: Sequence[int]) -> None:
    """Replace a person's tasks within an existing transaction. Raises UserError if a task does not exist."""
    connection.execute(delete(person_tasks).where(person_tasks.c.person == person))
    existing = connection.scalars(select(tasks.c.id).where(tasks.c.id.in_(of_tasks))).all()
    if len(existing) < len(set(of_tasks)):
        raise UserError("there is no such task", where="tasks", fix="Reload the page.")
    if existing:
        connection.execute(insert(person_tasks), [{"person": person, "task": task} for task in existing])


def compute_gold_agreement(kind: str, gold: Mapping[str, Any], value: Mapping[str, Any]) -> float | None:
    """Return the fraction of the gold label's strict preferences that an annotation shares (a tie counts 0.5).

    Return None if the gold label has no strict preference.
    """
    outcomes = {(i, j): outcome for i, j, outcome in iter_pairwise_outcomes(kind, value)}
    matches = [
        1 - abs(outcomes[i, j] - expected) for i, j, expected in iter_pairwise_outcomes(kind, gold) if expected != 0.5
    ]
    if not matches:
        return None
    return float(np.mean(matches))


def load_gold_agreements(connection: Connection, person: int | None = None) -> dict[tuple[int, int], list[float]]:
    """Return the agreement on each annotated gold item, oldest first, keyed by annotator and task."""
    query = select(assignments.c.person, items.c.task, tasks.c.kind, items.c.gold, judgements.c.value).select_from(
        ANNOTATION_JOIN
    )
    query = query.where(IS_GOLD_ITEM, IS_NOT_DELETED, IS_NEWEST, ~persons.c.disabled).order_by(judgements.c.id)
    if person is not None:
        query = query.where(assignments.c.person == person)
    shares = defaultdict(list)
    for row in connection.execute(query):
        share = compute_gold_agreement(row.kind, row.gold, row.value)
        if share is not None:
            shares[row.person, row.task].append(share)
    return dict(shares)


class ScreeningStatus(NamedTuple):
    """An annotator's screening status, as sets of task ids."""

    tested: set[int]
    """They have not yet annotated enough gold items to decide whether they pass."""
    due: set[int]
    """Their next item is a gold item."""
    closed: set[int]
    """They failed."""


def get_screening_status(connection: Connection, person: int) -> ScreeningStatus:
    """Return an annotator's screening status for the tasks that have gold items."""
    status = ScreeningStatus(set(), set(), set())
    sizes = count_gold_items(connection)
    if not sizes:
        return status
    agreements = load_gold_agreements(connection, person)
    annotated = select(func.count()).where(assignments.c.person == person, assignments.c.state.in_(ANNOTATED_STATES))
    is_spot_check_due = (connection.scalar(annotated) or 0) % GOLD_INTERVAL == GOLD_INTERVAL - 1
    admitted_tasks = set(connection.scalars(select(admitted.c.task).where(admitted.c.person == person)))
    for task, size in sizes.items():
        shares = agreements.get((person, task), [])
        is_admitted = task in admitted_tasks
        if needs_more_gold_items(shares, size) and (not is_admitted or len(shares) < QUIZ_SIZE):
            status.tested.add(task)
            status.due.add(task)
        if is_spot_check_due and len(shares) < size:
            status.due.add(task)
        if not is_admitted and fails_screening(shares, size):
            status.closed.add(task)
    return status


def count_gold_items(connection: Connection) -> dict[int, int]:
    """Count the gold items of each task that has any. Items whose gold label is a tie test nothing and are excluded."""
    rows = connection.execute(
        select(items.c.task, tasks.c.kind, items.c.gold).join(tasks).where(IS_GOLD_ITEM, items.c.removed.is_(None))
    )
    sizes = Counter[int]()
    for row in rows:
        if any(outcome != 0.5 for *_, outcome in iter_pairwise_outcomes(row.kind, row.gold)):
            sizes[row.task] += 1
    return sizes


def fails_screening(shares: Sequence[float], size: int) -> bool:
    """Return whether an annotator has seen enough of a task's `size` gold items and agrees significantly too rarely."""
    count = len(shares)
    agreed = math.ceil(round(sum(shares), 6))
    if count < min(QUIZ_SIZE, size):
        return False
    from scipy.special import bdtr  # the binomial CDF; slow to import, and the app starts without it

    significance = SIGNIFICANCE if count < size else FINAL_SIGNIFICANCE
    return bool(bdtr(agreed, count, MIN_GOLD_AGREEMENT) < significance)


def needs_more_gold_items(shares: Sequence[float], size: int) -> bool:
    """Return whether screening is undecided: the quiz is unfinished, or agreement is too low but may be bad luck."""
    if len(shares) < min(QUIZ_SIZE, size):
        return True
    return len(shares) < size and float(np.mean(shares)) < MIN_GOLD_AGREEMENT and not fails_screening(shares, size)


@dataclass(frozen=True, slots=True)
class StoppedAnnotator:
    """An annotator who is locked out of a task for failing its gold items."""

    person: int
    name: str
    task: int
    task_name: str
    agreement: float
    """Agreement with the researcher, from 0 to 1."""


def list_stopped_annotators(engine: Engine) -> list[StoppedAnnotator]:
    """Return who is locked out of which task. `admit_annotator` overrides that."""
    with engine.connect() as connection:
        sizes = count_gold_items(connection)
        passed = set(connection.execute(select(admitted.c.person, admitted.c.task)).all())
        failed = {
            key: shares
            for key, shares in load_gold_agreements(connection).items()
            if key not in passed and fails_screening(shares, sizes[key[1]])
        }
        names = dict(connection.execute(select(persons.c.id, persons.c.name)).all())
        task_names = dict(connection.execute(select(tasks.c.id, tasks.c.name)).all())
    return [
        StoppedAnnotator(person, names[person], task, task_names[task], float(np.mean(shares)))
        for (person, task), shares in sorted(failed.items())
    ]


def admit_annotator(engine: Engine, person: int, task: int, by: int | None = None) -> None:
    """Let an annotator continue with a task although they failed its gold items."""
    with engine.begin() as connection:
        row = {"person": person, "task": task, "created": time.time()}
        if connection.execute(build_dialect_insert(connection, admitted).values(row).on_conflict_do_nothing()).rowcount:
            log_event(connection, by, "let somebody go on", {"person": person, "task": task})
