"""The guideline that people read while they judge a task, and which one somebody read last."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection, Engine, Row, func, select

from preftune.feedback.new_items import COMPARED
from preftune.feedback.schema import assignments, guidelines, judgements, tasks


def newest(connection: Connection, task: int) -> Row[Any]:
    """The guideline of a task as it is now. Where people compare a model with the one before and there is none, it is that of the data."""
    versions = select(guidelines).join(tasks).order_by(guidelines.c.id.desc()).limit(1)
    own = connection.execute(versions.where(tasks.c.id == task)).one()
    if own.text.strip() or not connection.scalar(
        select(tasks.c.name.startswith(COMPARED, autoescape=True)).where(tasks.c.id == task)
    ):
        return own
    as_now = select(func.max(guidelines.c.id)).group_by(guidelines.c.task)
    of_data = versions.where(guidelines.c.id.in_(as_now), guidelines.c.text != "", tasks.c.removed.is_(None))
    return (
        connection.execute(
            of_data.order_by(None).order_by((tasks.c.kind == "pair").desc(), guidelines.c.id.desc())
        ).first()
        or own
    )


def has_changed(engine: Engine) -> bool:
    """Whether a task has another guideline than at first."""
    versions = select(guidelines.c.task).join(tasks).where(tasks.c.removed.is_(None), guidelines.c.text != "")
    with engine.connect() as connection:
        return connection.scalar(versions.group_by(guidelines.c.task).having(func.count() > 1).limit(1)) is not None


def read_last(engine: Engine, person: int, version: int) -> str | None:
    """The guideline of which this is a version, as it was when somebody judged by it last; None where they never did."""
    same = select(guidelines.c.task).where(guidelines.c.id == version).scalar_subquery()
    read = select(func.max(guidelines.c.id)).select_from(judgements.join(assignments).join(guidelines))
    last = read.where(assignments.c.person == person, guidelines.c.task == same).scalar_subquery()
    with engine.connect() as connection:
        return connection.scalar(select(guidelines.c.text).where(guidelines.c.id == last))
