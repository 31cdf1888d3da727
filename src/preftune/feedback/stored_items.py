"""All items of a project: search them, see every vote on one, delete it, take it back, or ask more people."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from sqlalchemy import ColumnElement, Engine, Row, exists, func, or_, select, update

from preftune.errors import UserError
from preftune.feedback.database import exclusive, log, snapshot
from preftune.feedback.judgements import ASSIGNED, IS_NEWEST, JUDGED, KEPT, PRESENT, SAID, SAID_AT, counted, has_words
from preftune.feedback.kinds import preferences
from preftune.feedback.new_items import DELETED, TAKEN_BACK
from preftune.feedback.queue import count_late
from preftune.feedback.schema import assignments, events, items, judgements, persons, responses, tasks
from preftune.feedback.work import REPORTED
from preftune.language import t

State = Literal["open", "partly judged", "done", "disputed", "skipped", "reported", "test item", "deleted"]
"""What an item can be looked for by. Somebody skipped or reported it, or a researcher tests annotators by it."""
PAGE = 50
"""Items on a page."""


@dataclass(frozen=True, slots=True)
class Listed:
    """An item in the list."""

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
    """That of the assignment; `withdrawn` also where its annotator is."""
    reason: str | None
    """Why they skipped it."""
    versions: Sequence[Row[Any]]
    """Their judgements, the newest first; `value` is None where they took one back."""


@dataclass(frozen=True, slots=True)
class Whole:
    """An item with all that was said of it."""

    item: Listed
    kind: str
    prompt: Any
    texts: Sequence[str]
    models: Sequence[str | None]
    gold: Mapping[str, Any] | None
    votes: Sequence[Vote]


def find(
    engine: Engine,
    search: str = "",
    task: int | None = None,
    state: str = "",
    person: int | None = None,
    disputed: Collection[int] = (),
    page: int = 1,
    only: Collection[int] | None = None,
) -> tuple[int, list[Listed]]:
    """How many items there are of this kind, and those on a page. `disputed` are the items that have this state.

    With `only` these items alone are looked at.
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
    among: list[ColumnElement[bool]] = [
        tasks.c.removed.is_(None),
        items.c.removed.is_not(None) if state == "deleted" else items.c.removed.is_(None),
    ]
    among += [items.c.id.in_(reported(engine))] if state == "reported" else states.get(state, [])
    if only is not None:
        among.append(items.c.id.in_(only))
    if task is not None:
        among.append(items.c.task == task)
    if person is not None:
        among.append(of_item.where(assignments.c.person == person, assignments.c.state != "open"))
    if search := search.strip():
        among.append(has_words(search))
    readable = snapshot(engine) if search else engine  # texts take a while to search, and nobody should wait to judge
    with readable.connect() as connection:
        count = connection.scalar(select(func.count()).select_from(items.join(tasks)).where(*among)) or 0
        query = select(items, tasks.c.name, tasks.c.overlap).join(tasks).where(*among).order_by(items.c.id)
        rows = connection.execute(query.limit(PAGE).offset((page - 1) * PAGE))
        return count, [_listed(row) for row in rows]


def reported(engine: Engine) -> set[int]:
    """Items of which somebody says that something is wrong with them. Who judges one after all has taken that back."""
    skipped = (
        select(assignments.c.person, assignments.c.item)
        .select_from(ASSIGNED)
        .where(assignments.c.state == "skipped", PRESENT)
    )
    with engine.connect() as connection:
        said = {
            (row.person, row.details["item"])
            for row in connection.execute(select(events).where(events.c.what == REPORTED))
        }
        return {row.item for row in connection.execute(skipped) if (row.person, row.item) in said} if said else set()


def won(engine: Engine, better: str, worse: str) -> set[int]:
    """Items in which somebody preferred a response of the first model to one of the second."""
    found = set()
    for one in counted(snapshot(engine))[0]:
        if not one.is_verdict and {better, worse} <= {*one.models}:
            for first, second, outcome in preferences(one.kind, one.value):
                pair = (one.models[first], one.models[second])
                if (outcome > 0.5 and pair == (better, worse)) or (outcome < 0.5 and pair == (worse, better)):
                    found.add(one.item_id)
    return found


def judges(engine: Engine) -> list[tuple[int, str]]:
    """Everybody who judged or skipped an item: number and name."""
    ended = exists().where(assignments.c.person == persons.c.id, assignments.c.state != "open")
    with engine.connect() as connection:
        rows = connection.execute(select(persons.c.id, persons.c.name).where(ended).order_by(persons.c.name))
        return [(row.id, row.name) for row in rows]


def _listed(row: Any) -> Listed:
    text = (
        row.prompt
        if isinstance(row.prompt, str)
        else next((t["content"] for t in reversed(row.prompt) if t["role"] == "user"), "")
    )
    return Listed(row.id, text, row.name, row.done, row.overlap, row.removed is not None, row.gold is not None)


def whole(engine: Engine, item: int) -> Whole:
    """One item with every vote. Raises UserError where there is none."""
    query = select(items, tasks.c.name, tasks.c.overlap, tasks.c.kind).join(tasks).where(items.c.id == item)
    people = select(assignments, persons.c.name, persons.c.disabled).join(persons)
    said = select(judgements, SAID_AT).join(assignments).where(assignments.c.item == item)
    with engine.connect() as connection:
        row = connection.execute(query).first()
        if row is None:
            raise UserError("there is no such question", where=t("item {item}", item))
        given = connection.execute(select(responses).where(responses.c.item == item).order_by(responses.c.number)).all()
        versions: dict[int, list[Row[Any]]] = defaultdict(list)
        for one in connection.execute(said.order_by(judgements.c.id.desc())):
            versions[one.assignment].append(one)
        votes = [
            Vote(
                one.name,
                "withdrawn" if one.disabled and one.state in JUDGED else one.state,
                one.reason,
                versions[one.id],
            )
            for one in connection.execute(people.where(assignments.c.item == item).order_by(assignments.c.id))
        ]
    return Whole(
        _listed(row), row.kind, row.prompt, [one.text for one in given], [one.model for one in given], row.gold, votes
    )


def set_removed(engine: Engine, item: int, removed: bool, by: int | None) -> None:
    """Delete an item, or take it back. Raises UserError where there is none."""
    with exclusive(engine) as connection:
        changed = update(items).where(items.c.id == item).values(removed=time.time() if removed else None)
        if connection.scalar(changed.returning(items.c.id)) is None:
            raise UserError("there is no such question", where=t("item {item}", item))
        log(connection, by, DELETED if removed else TAKEN_BACK, {"item": item})


def ask_more(engine: Engine, item: int, by: int | None) -> None:
    """Give an item out again to as many further people as its task asks. What was said of it counts as before.

    Raises UserError where there is no such item, or a researcher tests annotators by it.
    """
    with exclusive(engine) as connection:
        changed = update(items).where(items.c.id == item, items.c.gold.is_(None)).values(done=0)
        if connection.scalar(changed.returning(items.c.id)) is None:
            raise UserError("there is no such question", where=t("item {item}", item))
        connection.execute(
            update(assignments).where(assignments.c.item == item, assignments.c.state == "done").values(state=KEPT)
        )
        count_late(connection, items.c.id == item, time.time())
        log(connection, by, "gave an item out again", {"item": item})


def judged_items(engine: Engine, person: int, search: str = "", page: int = 1) -> tuple[list[Any], int]:
    """A page of what somebody judged, the newest first, and how many there are in all.

    `search` is looked for in prompts, responses and comments. A row has the assignment's `id`, `kind`, `prompt`, `shown`, and the newest
    `value` and `comment`.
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
        .select_from(SAID)
        .where(assignments.c.person == person, assignments.c.state.in_(JUDGED), IS_NEWEST)
    )
    if search:
        query = query.where(or_(has_words(search), judgements.c.comment.icontains(search, autoescape=True)))
    with engine.connect() as connection:
        count = connection.scalar(select(func.count()).select_from(query.subquery())) or 0
        rows = (
            query.order_by(assignments.c.expires.desc(), assignments.c.id.desc()).limit(PAGE).offset(PAGE * (page - 1))
        )
        return list(connection.execute(rows)), count
