"""What people said: a judgement with its item and annotator, and why some do not count. Whoever counts judgements asks here."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Engine, Text, and_, case, cast, exists, null, or_, select, true

from preftune.feedback.database import project_id
from preftune.feedback.guidelines import newest
from preftune.feedback.new_items import COMPARED, Item
from preftune.feedback.schema import assignments, items, judgements, persons, responses, tasks

DISPUTED, VERDICT = "disputed", "verdict"
"""States of an adjudicator's assignment, before and after they decided."""
KEPT = "kept"
"""State of a judgement that counts, but holds no place: the item was given out again."""
JUDGED = ("done", "late", KEPT, VERDICT)
"""States of what somebody has judged."""

ASSIGNED = assignments.join(persons).join(items).join(tasks)
"""What was given to whom, for `select(...).select_from(...)`."""
SAID = judgements.join(assignments).join(persons).join(items).join(tasks)
"""The same with every judgement of it."""
DECIDED = select(assignments.c.item).join(persons).where(assignments.c.state == VERDICT, ~persons.c.disabled)
"""The items on which an adjudicator has decided."""
PRESENT = and_(items.c.removed.is_(None), tasks.c.removed.is_(None))
"""Neither the item nor its task was deleted."""

_later = judgements.alias()
_has_later = exists().where(_later.c.assignment == judgements.c.assignment, _later.c.id > judgements.c.id)
IS_NEWEST = and_(judgements.c.value.is_not(None), ~_has_later)
"""The annotator neither changed the judgement nor took it back. A row without a value is none: it takes one back."""
_REASONS = (
    (_has_later.where(_later.c.value.is_not(None)), "replaced by a newer one"),
    (_has_later, "taken back"),
    (tasks.c.removed.is_not(None), "the task was deleted"),
    (items.c.removed.is_not(None), "the item was deleted"),
    (assignments.c.state == "late", "the item had enough judgements"),
    (persons.c.disabled, "the annotator was withdrawn"),
    (items.c.gold.is_not(None), "gold items check annotators only"),
)
UNUSED = case(*_REASONS)
"""Why a judgement does not count; null for one that does."""
COUNTS = and_(judgements.c.value.is_not(None), *(~reason for reason, _ in _REASONS[1:]))
IS_VOTE = and_(COUNTS, assignments.c.state != VERDICT)
"""A judgement that counts and is no adjudicator's verdict."""
UNDO = "undo-"
"""How the keys of judgements begin that an undo added."""
IMPORTED = UNDATED, DATED = "imported-", "dated-"
"""The same of those that were made elsewhere, and may say when."""
SAID_AT = case((judgements.c.key.startswith(UNDATED), null()), else_=judgements.c.created).label("said_at")
"""When somebody said it; null where a file from elsewhere does not tell."""
UNKNOWN = "unknown annotator"


def has_words(search: str) -> ColumnElement[bool]:
    """Whether an item's prompt or one of its responses has these words."""
    as_stored = json.dumps(search)[1:-1]
    is_text = ~responses.c.text.startswith("pictures/")  # the name of a picture says nothing
    in_response = exists().where(
        responses.c.item == items.c.id, is_text, responses.c.text.icontains(search, autoescape=True)
    )
    return or_(cast(items.c.prompt, Text).icontains(as_stored, autoescape=True), in_response)


class Judgement(NamedTuple):
    """What one annotator said of one item."""

    kind: str
    item: Item
    annotator: str
    value: Mapping[str, Any]
    """What they said, as `kinds` describes it."""
    seconds: float | None = None
    time: float | None = None
    """When they said it, in seconds since 1970; None where a file from elsewhere does not tell."""
    question: str = ""
    """What they were asked, where a file has several questions about the same items. Each becomes a task of its own."""
    task: str = ""
    """The name of its task. This and all below is known of what a project has."""
    id: int = 0
    item_id: int = 0
    shown: Sequence[int] = ()
    """Numbers of the responses in the order of the screen; empty where that is unknown."""
    comment: str | None = None
    is_verdict: bool = False
    """Whether an adjudicator decided on a disputed item: this is no vote."""
    is_outdated: bool = False
    """Whether it was not made by the guideline as it is now."""

    @property
    def texts(self) -> list[str]:
        """Those of the responses."""
        return [text for text, _ in self.item.responses]

    @property
    def models(self) -> list[str | None]:
        """The models that the responses are from, None where that is unknown."""
        return [model for _, model in self.item.responses]


def counted(engine: Engine, task: str | None = None) -> tuple[list[Judgement], Counter[str]]:
    """The judgements that count, and how many others there are, by reason. `task` is a name; None takes all tasks."""
    of_task = true() if task is None else tasks.c.name == task
    about = (
        items.c.task.label("of_task"),
        assignments.c.item,
        assignments.c.shown,
        assignments.c.state,
        tasks.c.kind,
        tasks.c.name.label("task"),
        persons.c.name,
    )
    said = (
        select(judgements, SAID_AT, *about, UNUSED.label("unused"))
        .select_from(SAID)
        .where(of_task, judgements.c.value.is_not(None))
    )
    drawn = select(assignments).select_from(ASSIGNED).where(of_task, assignments.c.chance.is_not(None))
    in_order = (
        select(responses).select_from(responses.join(items).join(tasks)).where(of_task).order_by(responses.c.number)
    )
    project, unused = project_id(engine), Counter[str]()
    with engine.connect() as connection:
        rows = connection.execute(said.order_by(judgements.c.id)).all()
        chances = {row.item: {"chance": row.chance, "pool": row.pool} for row in connection.execute(drawn)}
        texts = defaultdict[int, list[tuple[str, str | None]]](list)
        for row in connection.execute(in_order):
            texts[row.item].append((row.text, row.model))
        judged = {row.item for row in rows if row.unused is None}
        now = {number: newest(connection, number) for number in {row.of_task for row in rows}}
        by_id = {
            row.id: Item(
                row.prompt, texts[row.id], {**row.meta, "project": project, **chances.get(row.id, {})}, row.gold
            )
            for row in connection.execute(select(items).select_from(items.join(tasks)).where(of_task))
            if row.id in judged
        }
    found = []
    for row in rows:
        if row.unused is not None:
            unused[row.unused] += 1
            continue
        is_outdated = bool(now[row.of_task].text.strip()) and (row.guideline or 0) < now[row.of_task].id
        about_it = row.task, row.id, row.item, row.shown, row.comment, row.state == VERDICT, is_outdated
        found.append(Judgement(row.kind, by_id[row.item], row.name, row.value, row.seconds, row.said_at, "", *about_it))
    return found, unused


def judgements_after(
    engine: Engine, last: int = 0, count: int = 1000, task: int | None = None
) -> Iterator[dict[str, Any]]:
    """The next judgements behind the one with the id `last`, as JSON objects.

    A newer one with the same `assignment` replaces an older one, and takes it back where its `value` is None.
    """
    query = (
        select(
            judgements,
            assignments.c.item,
            items.c.task,
            items.c.prompt,
            items.c.gold,
            tasks.c.kind,
            persons.c.name.label("annotator"),
        )
        .select_from(SAID)
        .where(judgements.c.id > last)
        .order_by(judgements.c.id)
        .limit(count)
    )
    with engine.connect() as connection:
        rows = connection.execute(query if task is None else query.where(items.c.task == task)).all()
        texts = defaultdict(list)
        of_items = (
            select(responses)
            .where(responses.c.item.in_({row.item for row in rows}))
            .order_by(responses.c.item, responses.c.number)
        )
        for one in connection.execute(of_items):
            texts[one.item].append({"text": one.text, "model": one.model})
    for row in rows:
        yield {
            "id": row.id,
            "assignment": row.assignment,
            "task": row.task,
            "kind": row.kind,
            "item": row.item,
            "annotator": row.annotator,
            "value": row.value,
            "comment": row.comment,
            "seconds": row.seconds,
            "created": datetime.fromtimestamp(row.created, UTC).isoformat(timespec="seconds"),
            "is_test": row.gold is not None,
            "prompt": row.prompt,
            "responses": texts[row.item],
        }


@dataclass(frozen=True, slots=True)
class Learned:
    """How many judgements of a task a model learned from, and who made them."""

    id: int
    task: str
    judgements: int
    people: tuple[str, ...]


def learned_from(engine: Engine, ids: Set[int]) -> list[Learned]:
    """The tasks of these judgements, the one with the most of them first."""
    query = select(judgements.c.id, tasks.c.id.label("task"), tasks.c.name, persons.c.name.label("person")).select_from(
        SAID
    )
    made: dict[tuple[int, str], list[str]] = defaultdict(list)
    with engine.connect() as connection:
        for row in connection.execute(query):
            if row.id in ids:
                made[row.task, row.name].append(row.person)
    found = [Learned(task, name, len(by), tuple(sorted(set(by)))) for (task, name), by in made.items()]
    return sorted(found, key=lambda one: -one.judgements)


def judged_since(engine: Engine, last: int) -> list[Any]:
    """The prompt of each judgement after the one with the id `last`. Whether a model got better is none of them."""
    of_data = ~tasks.c.name.startswith(COMPARED, autoescape=True)
    with engine.connect() as connection:
        return [
            *connection.scalars(
                select(items.c.prompt).select_from(SAID).where(judgements.c.id > last, IS_VOTE, of_data)
            )
        ]


def outdated(engine: Engine, ids: Set[int]) -> int:
    """How many of these judgements count no more: they were changed, taken back or withdrawn."""
    with engine.connect() as connection:
        return len(ids - set(connection.scalars(select(judgements.c.id).select_from(SAID).where(COUNTS))))
