"""Browse a project's items: search, view an item's votes, delete or restore it, or request more annotations."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from sqlalchemy import ColumnElement, Engine, Row, exists, func, or_, select, update

from preftune.errors import UserError
from preftune.feedback.annotation_rows import (
    ANNOTATED_AT,
    ANNOTATED_STATES,
    ANNOTATION_JOIN,
    ASSIGNMENT_JOIN,
    IS_NEWEST,
    IS_NOT_DELETED,
    KEPT,
    build_search_condition,
    load_valid_annotations,
)
from preftune.feedback.chat_items import IS_CHAT_ITEM
from preftune.feedback.database import locked_transaction, log_event, snapshot_database
from preftune.feedback.kinds import iter_pairwise_outcomes
from preftune.feedback.new_items import ITEM_DELETED_EVENT, ITEM_RESTORED_EVENT
from preftune.feedback.queue import promote_late_annotations
from preftune.feedback.schema import assignments, events, items, judgements, persons, responses, tasks
from preftune.feedback.work import ITEM_REPORTED_EVENT
from preftune.language import t

ItemState = Literal["open", "partly judged", "done", "disputed", "skipped", "reported", "test item", "deleted"]
"""The states by which items can be filtered. A "test item" is a gold item, used to test annotators."""
PAGE_SIZE = 50
"""Items per page."""


@dataclass(frozen=True, slots=True)
class ItemSummary:
    """An item's row in a listing."""

    id: int
    prompt: str
    task: str
    done: int
    overlap: int
    removed: bool
    gold: bool


@dataclass(frozen=True, slots=True)
class Vote:
    """What one person did with an item."""

    name: str
    state: str
    """The assignment's state; also `withdrawn` if the annotator has been withdrawn."""
    reason: str | None
    """Why they skipped it."""
    versions: Sequence[Row[Any]]
    """Their annotations, newest first. `value` is None for a retraction."""


@dataclass(frozen=True, slots=True)
class ItemDetails:
    """An item with its responses and all votes."""

    item: ItemSummary
    kind: str
    prompt: Any
    texts: Sequence[str]
    models: Sequence[str | None]
    gold: Mapping[str, Any] | None
    votes: Sequence[Vote]


def search_items(
    engine: Engine,
    search: str = "",
    task: int | None = None,
    state: str = "",
    person: int | None = None,
    disputed: Collection[int] = (),
    page: int = 1,
    only: Collection[int] | None = None,
    without_chats: bool = False,
) -> tuple[int, list[ItemSummary]]:
    """Return the number of items that match the filters, and one page of them.

    `disputed` lists the items in that state. `only` restricts the search to these items, and `without_chats` to those
    without end users' text.
    """
    of_item = exists().where(assignments.c.item == items.c.id)
    states: dict[str, list[ColumnElement[bool]]] = {
        "open": [items.c.done == 0, items.c.gold.is_(None)],
        "partly judged": [items.c.done > 0, items.c.done < tasks.c.overlap, items.c.gold.is_(None)],
        "done": [items.c.done >= tasks.c.overlap, items.c.gold.is_(None)],
        "disputed": [items.c.id.in_(disputed)],
        "skipped": [of_item.where(assignments.c.state == "skipped")],
        "test item": [items.c.gold.is_not(None)],
    }
    conditions: list[ColumnElement[bool]] = [tasks.c.removed.is_(None)]
    if state == "deleted":
        conditions.append(items.c.removed.is_not(None))
    else:
        conditions.append(items.c.removed.is_(None))
    if state == "reported":
        conditions.append(items.c.id.in_(find_reported_items(engine)))
    conditions += states.get(state, [])
    if without_chats:
        conditions.append(~IS_CHAT_ITEM)
    if only is not None:
        conditions.append(items.c.id.in_(only))
    if task is not None:
        conditions.append(items.c.task == task)
    if person is not None:
        conditions.append(of_item.where(assignments.c.person == person, assignments.c.state != "open"))
    search = search.strip()
    if search:
        conditions.append(build_search_condition(search))
        engine = snapshot_database(engine)  # a text search is slow, and must not block annotators
    with engine.connect() as connection:
        count = connection.scalar(select(func.count()).select_from(items.join(tasks)).where(*conditions)) or 0
        query = select(items, tasks.c.name, tasks.c.overlap).join(tasks).where(*conditions).order_by(items.c.id)
        rows = connection.execute(query.limit(PAGE_SIZE).offset((page - 1) * PAGE_SIZE))
        return count, [_summarize_item(row) for row in rows]


def find_reported_items(engine: Engine) -> set[int]:
    """Return the items that annotators reported as faulty. Annotating an item afterwards retracts the report."""
    skipped = (
        select(assignments.c.person, assignments.c.item)
        .select_from(ASSIGNMENT_JOIN)
        .where(assignments.c.state == "skipped", IS_NOT_DELETED)
    )
    with engine.connect() as connection:
        reports = {
            (row.person, row.details["item"])
            for row in connection.execute(select(events).where(events.c.what == ITEM_REPORTED_EVENT))
        }
        if not reports:
            return set()
        return {row.item for row in connection.execute(skipped) if (row.person, row.item) in reports}


def find_items_won_by(engine: Engine, better: str, worse: str) -> set[int]:
    """Return the items in which an annotator preferred a response of model `better` to one of model `worse`."""
    item_ids = set()
    for annotation in load_valid_annotations(snapshot_database(engine))[0]:
        if annotation.is_verdict or not {better, worse} <= set(annotation.models):
            continue
        for first, second, outcome in iter_pairwise_outcomes(annotation.kind, annotation.value):
            pair = (annotation.models[first], annotation.models[second])
            wins_as_first = outcome > 0.5 and pair == (better, worse)
            wins_as_second = outcome < 0.5 and pair == (worse, better)
            if wins_as_first or wins_as_second:
                item_ids.add(annotation.item_id)
    return item_ids


def list_annotators(engine: Engine) -> list[tuple[int, str]]:
    """Return the id and name of everyone who has annotated or skipped an item."""
    ended = exists().where(assignments.c.person == persons.c.id, assignments.c.state != "open")
    with engine.connect() as connection:
        rows = connection.execute(select(persons.c.id, persons.c.name).where(ended).order_by(persons.c.name))
        return [(row.id, row.name) for row in rows]


def _summarize_item(row: Any) -> ItemSummary:
    text = row.prompt
    if not isinstance(text, str):
        text = next((turn["content"] for turn in reversed(row.prompt) if turn["role"] == "user"), "")
    return ItemSummary(row.id, text, row.name, row.done, row.overlap, row.removed is not None, row.gold is not None)


def load_item_details(engine: Engine, item: int) -> ItemDetails:
    """Load an item with all its votes. Raises UserError if it does not exist."""
    query = select(items, tasks.c.name, tasks.c.overlap, tasks.c.kind).join(tasks).where(items.c.id == item)
    people = select(assignments, persons.c.name, persons.c.disabled).join(persons)
    history = select(judgements, ANNOTATED_AT).join(assignments).where(assignments.c.item == item)
    with engine.connect() as connection:
        row = connection.execute(query).first()
        if row is None:
            raise UserError("there is no such question", where=t("item {item}", item))
        response_rows = connection.execute(
            select(responses).where(responses.c.item == item).order_by(responses.c.number)
        ).all()
        versions: dict[int, list[Row[Any]]] = defaultdict(list)
        for version in connection.execute(history.order_by(judgements.c.id.desc())):
            versions[version.assignment].append(version)
        votes = []
        for assignment in connection.execute(people.where(assignments.c.item == item).order_by(assignments.c.id)):
            state = assignment.state
            if assignment.disabled and state in ANNOTATED_STATES:
                state = "withdrawn"
            votes.append(Vote(assignment.name, state, assignment.reason, versions[assignment.id]))
    texts = [response.text for response in response_rows]
    models = [response.model for response in response_rows]
    return ItemDetails(_summarize_item(row), row.kind, row.prompt, texts, models, row.gold, votes)


def set_item_removed(engine: Engine, item: int, removed: bool, by: int | None) -> None:
    """Delete or restore an item. Raises UserError if it does not exist."""
    with locked_transaction(engine) as connection:
        changed = update(items).where(items.c.id == item).values(removed=time.time() if removed else None)
        if connection.scalar(changed.returning(items.c.id)) is None:
            raise UserError("there is no such question", where=t("item {item}", item))
        log_event(connection, by, ITEM_DELETED_EVENT if removed else ITEM_RESTORED_EVENT, {"item": item})


def request_more_annotations(engine: Engine, item: int, by: int | None) -> None:
    """Reopen an item for another `overlap` annotators. Its existing annotations still count.

    Raises UserError if the item does not exist or is a gold item.
    """
    with locked_transaction(engine) as connection:
        changed = update(items).where(items.c.id == item, items.c.gold.is_(None)).values(done=0)
        if connection.scalar(changed.returning(items.c.id)) is None:
            raise UserError("there is no such question", where=t("item {item}", item))
        connection.execute(
            update(assignments).where(assignments.c.item == item, assignments.c.state == "done").values(state=KEPT)
        )
        promote_late_annotations(connection, items.c.id == item, time.time())
        log_event(connection, by, "gave an item out again", {"item": item})


def list_annotated_items(engine: Engine, person: int, search: str = "", page: int = 1) -> tuple[list[Any], int]:
    """Return one page of the items that a person has annotated, newest first, and their total number.

    `search` is matched against prompts, responses and comments. Each row has the assignment's `id`, `kind`, `prompt`
    and `shown`, and the newest `value` and `comment`.
    """
    query = (
        select(
            assignments.c.id,
            assignments.c.shown,
            items.c.prompt,
            tasks.c.kind,
            judgements.c.value,
            judgements.c.comment,
        )
        .select_from(ANNOTATION_JOIN)
        .where(assignments.c.person == person, assignments.c.state.in_(ANNOTATED_STATES), IS_NEWEST)
    )
    if search:
        query = query.where(
            or_(build_search_condition(search), judgements.c.comment.icontains(search, autoescape=True))
        )
    with engine.connect() as connection:
        count = connection.scalar(select(func.count()).select_from(query.subquery())) or 0
        rows = (
            query.order_by(assignments.c.expires.desc(), assignments.c.id.desc())
            .limit(PAGE_SIZE)
            .offset(PAGE_SIZE * (page - 1))
        )
        return list(connection.execute(rows)), count
