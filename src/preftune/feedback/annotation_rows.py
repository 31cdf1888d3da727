"""Queries for annotations (human labels), and the single definition of which ones count and why others do not."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, NamedTuple

from sqlalchemy import ColumnElement, Engine, Text, and_, case, cast, exists, null, or_, select, true

from preftune.feedback.chat_items import IS_CHAT_ITEM, load_chat_items
from preftune.feedback.database import get_project_id
from preftune.feedback.guidelines import get_current_guideline
from preftune.feedback.masking import load_team_values, mask_annotation_value, mask_copied_values, mask_item
from preftune.feedback.new_items import MODEL_COMPARISON_PREFIX, Item
from preftune.feedback.schema import assignments, items, judgements, persons, responses, tasks

DISPUTED = "disputed"
"""State of an adjudicator's assignment before they decide."""
VERDICT = "verdict"
"""State of an adjudicator's assignment after they decide."""
KEPT = "kept"
"""State of an annotation that counts but occupies no slot, because the item was reopened for more annotators."""
ANNOTATED_STATES = ("done", "late", KEPT, VERDICT)
"""States of assignments that have been annotated."""

ASSIGNMENT_JOIN = assignments.join(persons).join(items).join(tasks)
"""Assignments joined with their person, item and task, for `select(...).select_from(...)`."""
ANNOTATION_JOIN = judgements.join(assignments).join(persons).join(items).join(tasks)
"""The same join with one row per annotation."""
ADJUDICATED_ITEMS = select(assignments.c.item).join(persons).where(assignments.c.state == VERDICT, ~persons.c.disabled)
"""The items on which an adjudicator has decided."""
IS_NOT_DELETED = and_(items.c.removed.is_(None), tasks.c.removed.is_(None))
"""Neither the item nor its task was deleted."""

_later = judgements.alias()
_has_later = exists().where(_later.c.assignment == judgements.c.assignment, _later.c.id > judgements.c.id)
IS_NEWEST = and_(judgements.c.value.is_not(None), ~_has_later)
"""The annotation was neither edited nor retracted. A row without a value is a retraction, not an annotation."""
_EXCLUSION_RULES = (
    (_has_later.where(_later.c.value.is_not(None)), "replaced by a newer one"),
    (_has_later, "taken back"),
    (tasks.c.removed.is_not(None), "the task was deleted"),
    (items.c.removed.is_not(None), "the item was deleted"),
    (assignments.c.state == "late", "the item had enough judgements"),
    (persons.c.disabled, "the annotator was withdrawn"),
    (items.c.gold.is_not(None), "gold items check annotators only"),
)
EXCLUSION_REASON = case(*_EXCLUSION_RULES)
"""Why an annotation does not count; null if it does."""
IS_COUNTED = and_(judgements.c.value.is_not(None), *(~reason for reason, _ in _EXCLUSION_RULES[1:]))
IS_VOTE = and_(IS_COUNTED, assignments.c.state != VERDICT)
"""The annotation counts and is not an adjudicator's verdict."""
UNDO_PREFIX = "undo-"
"""Key prefix of the rows that an undo adds."""
UNDATED_PREFIX = "imported-"
"""Key prefix of imported annotations without a timestamp."""
DATED_PREFIX = "dated-"
"""Key prefix of imported annotations with a timestamp."""
IMPORTED_PREFIXES = (UNDATED_PREFIX, DATED_PREFIX)
ANNOTATED_AT = case((judgements.c.key.startswith(UNDATED_PREFIX), null()), else_=judgements.c.created).label("said_at")
"""When the annotation was made; null if it was imported without a timestamp."""
UNKNOWN_ANNOTATOR = "unknown annotator"


def build_search_condition(search: str) -> ColumnElement[bool]:
    """Build the SQL condition that an item's prompt or one of its responses contains `search`."""
    as_stored = json.dumps(search)[1:-1]
    is_text = ~responses.c.text.startswith("pictures/")  # an image's file name is only a hash
    in_response = exists().where(
        responses.c.item == items.c.id, is_text, responses.c.text.icontains(search, autoescape=True)
    )
    return or_(cast(items.c.prompt, Text).icontains(as_stored, autoescape=True), in_response)


class Annotation(NamedTuple):
    """One annotator's label for one item."""

    kind: str
    item: Item
    annotator: str
    value: Mapping[str, Any]
    """The label, in the format that `kinds` defines."""
    seconds: float | None = None
    time: float | None = None
    """Unix timestamp; None if it was imported without one."""
    question: str = ""
    """The question asked, if a file has several questions about the same items. Each becomes a separate task."""
    task: str = ""
    """The task's name. This field and the following ones are only set for annotations read from a project."""
    id: int = 0
    item_id: int = 0
    shown: Sequence[int] = ()
    """Response numbers in display order; empty if unknown."""
    comment: str | None = None
    is_verdict: bool = False
    """Whether this is an adjudicator's decision on a disputed item, rather than a vote."""
    is_outdated: bool = False
    """Whether it was made under an older version of the guideline."""
    is_from_chat: bool = False
    """Whether the item may hold an end user's text."""

    @property
    def texts(self) -> list[str]:
        """The response texts."""
        return [text for text, _ in self.item.responses]

    @property
    def models(self) -> list[str | None]:
        """The model of each response, or None if unknown."""
        return [model for _, model in self.item.responses]


def load_valid_annotations(
    engine: Engine, task: str | None = None, *, masked: bool = True
) -> tuple[list[Annotation], Counter[str]]:
    """Load the annotations that count, and the number of excluded ones by reason.

    `task` is a task name; None selects all tasks. `masked` masks the personal data in items from end users' chats.
    """
    of_task = true() if task is None else tasks.c.name == task
    context_columns = (
        items.c.task.label("of_task"),
        assignments.c.item,
        assignments.c.shown,
        assignments.c.state,
        tasks.c.kind,
        tasks.c.name.label("task"),
        persons.c.name,
    )
    query = (
        select(judgements, ANNOTATED_AT, *context_columns, EXCLUSION_REASON.label("unused"))
        .select_from(ANNOTATION_JOIN)
        .where(of_task, judgements.c.value.is_not(None))
    )
    sampled = select(assignments).select_from(ASSIGNMENT_JOIN).where(of_task, assignments.c.chance.is_not(None))
    ordered_responses = (
        select(responses).select_from(responses.join(items).join(tasks)).where(of_task).order_by(responses.c.number)
    )
    project = get_project_id(engine)
    with engine.connect() as connection:
        rows = connection.execute(query.order_by(judgements.c.id)).all()
        chances = {row.item: {"chance": row.chance, "pool": row.pool} for row in connection.execute(sampled)}
        texts = defaultdict[int, list[tuple[str, str | None]]](list)
        for row in connection.execute(ordered_responses):
            texts[row.item].append((row.text, row.model))
        annotated_ids = {row.item for row in rows if row.unused is None}
        task_ids = {row.of_task for row in rows}
        current_guidelines = {task_id: get_current_guideline(connection, task_id) for task_id in task_ids}
        items_by_id = {}
        for row in connection.execute(select(items).select_from(items.join(tasks)).where(of_task)):
            if row.id in annotated_ids:
                meta = {**row.meta, "project": project, **chances.get(row.id, {})}
                items_by_id[row.id] = Item(row.prompt, texts[row.id], meta, row.gold)
        chat_items = load_chat_items(connection) & annotated_ids
        team_values = load_team_values(connection) if chat_items else frozenset()
    valid = []
    excluded = Counter[str]()
    for row in rows:
        if row.unused is not None:
            excluded[row.unused] += 1
            continue
        guideline = current_guidelines[row.of_task]
        annotation = Annotation(
            kind=row.kind,
            item=items_by_id[row.item],
            annotator=row.name,
            value=row.value,
            seconds=row.seconds,
            time=row.said_at,
            task=row.task,
            id=row.id,
            item_id=row.item,
            shown=row.shown,
            comment=row.comment,
            is_verdict=row.state == VERDICT,
            is_outdated=bool(guideline.text.strip()) and (row.guideline or 0) < guideline.id,
        )
        if row.item in chat_items:
            annotation = annotation._replace(is_from_chat=True)
            if masked:
                annotation = _mask_annotation(annotation, team_values)
        valid.append(annotation)
    return valid, excluded


def _mask_annotation(annotation: Annotation, team_values: Set[str]) -> Annotation:
    item = annotation.item
    return annotation._replace(
        item=mask_item(item, team_values),
        value=annotation.value and mask_annotation_value(annotation.value, item, team_values),
        comment=annotation.comment and mask_copied_values(annotation.comment, item, team_values),
    )


def iter_annotations_after(
    engine: Engine, last: int = 0, count: int = 1000, task: int | None = None
) -> Iterator[dict[str, Any]]:
    """Yield up to `count` annotations with an id greater than `last`, as JSON objects.

    A newer one with the same `assignment` replaces an older one, or retracts it if its `value` is None.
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
            IS_CHAT_ITEM.label("is_from_chat"),
        )
        .select_from(ANNOTATION_JOIN)
        .where(judgements.c.id > last)
        .order_by(judgements.c.id)
        .limit(count)
    )
    if task is not None:
        query = query.where(items.c.task == task)
    with engine.connect() as connection:
        rows = connection.execute(query).all()
        texts = defaultdict(list)
        of_items = (
            select(responses)
            .where(responses.c.item.in_({row.item for row in rows}))
            .order_by(responses.c.item, responses.c.number)
        )
        for response in connection.execute(of_items):
            texts[response.item].append((response.text, response.model))
        team_values = load_team_values(connection) if any(row.is_from_chat for row in rows) else frozenset()
    for row in rows:
        vote = Annotation(row.kind, Item(row.prompt, texts[row.item]), row.annotator, row.value, comment=row.comment)
        if row.is_from_chat:
            vote = _mask_annotation(vote, team_values)
        yield {
            "id": row.id,
            "assignment": row.assignment,
            "task": row.task,
            "kind": row.kind,
            "item": row.item,
            "annotator": row.annotator,
            "value": vote.value,
            "comment": vote.comment,
            "seconds": row.seconds,
            "created": datetime.fromtimestamp(row.created, UTC).isoformat(timespec="seconds"),
            "is_test": row.gold is not None,
            "prompt": vote.item.prompt,
            "responses": [{"text": text, "model": model} for text, model in vote.item.responses],
        }


@dataclass(frozen=True, slots=True)
class TaskContribution:
    """How many annotations of a task a model was trained on, and who made them."""

    id: int
    task: str
    judgements: int
    people: tuple[str, ...]


def summarize_annotations_by_task(engine: Engine, ids: Set[int]) -> list[TaskContribution]:
    """Summarize the annotations with these ids by task, the task with the most annotations first."""
    columns = (judgements.c.id, tasks.c.id.label("task"), tasks.c.name, persons.c.name.label("person"))
    annotators_by_task: dict[tuple[int, str], list[str]] = defaultdict(list)
    with engine.connect() as connection:
        for row in connection.execute(select(*columns).select_from(ANNOTATION_JOIN)):
            if row.id in ids:
                annotators_by_task[row.task, row.name].append(row.person)
    summaries = [
        TaskContribution(task, name, len(annotators), tuple(sorted(set(annotators))))
        for (task, name), annotators in annotators_by_task.items()
    ]
    return sorted(summaries, key=lambda summary: -summary.judgements)


def list_prompts_annotated_since(engine: Engine, last: int) -> list[Any]:
    """Return the prompt of each vote with an id greater than `last`, excluding before/after model comparisons."""
    is_data_task = ~tasks.c.name.startswith(MODEL_COMPARISON_PREFIX, autoescape=True)
    query = select(items.c.prompt).select_from(ANNOTATION_JOIN).where(judgements.c.id > last, IS_VOTE, is_data_task)
    with engine.connect() as connection:
        return list(connection.scalars(query))


def count_invalidated_annotations(engine: Engine, ids: Set[int]) -> int:
    """Return how many of these annotations no longer count because they were edited, retracted or withdrawn."""
    with engine.connect() as connection:
        return len(
            ids - set(connection.scalars(select(judgements.c.id).select_from(ANNOTATION_JOIN).where(IS_COUNTED)))
        )
