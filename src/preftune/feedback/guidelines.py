"""Versioned annotation guidelines: the current version for a task, and the version that an annotator last used."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection, Engine, Row, func, select

from preftune.feedback.new_items import MODEL_COMPARISON_PREFIX
from preftune.feedback.schema import assignments, guidelines, judgements, tasks


def get_current_guideline(connection: Connection, task: int) -> Row[Any]:
    """Return the current guideline of a task.

    A task that compares a trained model with its predecessor and has no guideline falls back to that of a data task.
    """
    latest = select(guidelines).join(tasks).order_by(guidelines.c.id.desc()).limit(1)
    guideline = connection.execute(latest.where(tasks.c.id == task)).one()
    if guideline.text.strip():
        return guideline
    is_model_comparison = select(tasks.c.name.startswith(MODEL_COMPARISON_PREFIX, autoescape=True)).where(
        tasks.c.id == task
    )
    if not connection.scalar(is_model_comparison):
        return guideline
    current_ids = select(func.max(guidelines.c.id)).group_by(guidelines.c.task)
    fallback = (
        latest.where(guidelines.c.id.in_(current_ids), guidelines.c.text != "", tasks.c.removed.is_(None))
        .order_by(None)
        .order_by((tasks.c.kind == "pair").desc(), guidelines.c.id.desc())
    )
    return connection.execute(fallback).first() or guideline


def has_any_guideline_changed(engine: Engine) -> bool:
    """Return whether any task has more than one non-empty guideline version."""
    versions = select(guidelines.c.task).join(tasks).where(tasks.c.removed.is_(None), guidelines.c.text != "")
    with engine.connect() as connection:
        return connection.scalar(versions.group_by(guidelines.c.task).having(func.count() > 1).limit(1)) is not None


def get_last_used_guideline(engine: Engine, person: int, version: int) -> str | None:
    """Return the text that a person last annotated under, for the task that `version` belongs to, or None."""
    task = select(guidelines.c.task).where(guidelines.c.id == version).scalar_subquery()
    used = select(func.max(guidelines.c.id)).select_from(judgements.join(assignments).join(guidelines))
    last = used.where(assignments.c.person == person, guidelines.c.task == task).scalar_subquery()
    with engine.connect() as connection:
        return connection.scalar(select(guidelines.c.text).where(guidelines.c.id == last))
