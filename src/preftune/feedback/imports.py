"""Import annotations that were made in other tools into a project, together with their annotators."""

from __future__ import annotations

import math
import secrets
import time
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine, and_, func, insert, select, update

from preftune.feedback.annotation_rows import (
    ANNOTATED_AT,
    ANNOTATION_JOIN,
    DATED_PREFIX,
    DISPUTED,
    UNDATED_PREFIX,
    VERDICT,
    Annotation,
)
from preftune.feedback.database import locked_transaction, log_event
from preftune.feedback.new_items import Item, add_task, hash_item, insert_items
from preftune.feedback.people import create_account
from preftune.feedback.schema import assignments, items, judgements, persons, tasks
from preftune.feedback.tasks import BATCH_KEY, log_added_batch, match_existing_pair_order


def import_annotations(
    engine: Engine,
    name: str,
    said: Iterable[Annotation],
    source: str = "",
    by: int | None = None,
    reading: Mapping[str, Any] | None = None,
) -> tuple[int, int]:
    """Import annotations into the task with this name, or into one task per kind and question.

    Return the numbers of new and of already known annotations.

    An annotator's newest annotation of an item counts, and the others stay in the history; without timestamps, the last
    one is the newest. Every imported item counts as finished. Annotators become accounts that nobody can sign in to
    until they are invited. `source` is where the annotations come from, `by` is who adds them, and `reading` is the
    column mapping that was used.
    """
    groups: dict[tuple[str, str], list[Annotation]] = defaultdict(list)
    for annotation in said:
        groups[annotation.kind, annotation.question].append(annotation)
    titles = _choose_task_names(engine, name, list(groups))
    new = 0
    for (kind, question), group in groups.items():
        by_item = _group_by_item(group)
        overlap = min(len(_get_annotators(votes)) for _, votes in by_item.values())
        task = add_task(engine, titles[kind, question], kind, overlap=overlap, options=infer_task_options(kind, group))
        with locked_transaction(engine) as connection:
            by_item = _match_existing_order(connection, task, by_item)
            batch_key = secrets.token_hex(6)
            tagged = (item._replace(meta={**item.meta, BATCH_KEY: batch_key}) for item, _ in by_item.values())
            new_items, _ = insert_items(connection, task, tagged)
            log_added_batch(connection, task, batch_key, new_items, source, by, reading)
            new += _insert_annotations(connection, task, {key: votes for key, (_, votes) in by_item.items()})
            log_event(
                connection, by, "imported judgements", {"task": task, "annotators": sorted(_get_annotators(group))}
            )
    return new, sum(map(len, groups.values())) - new


def _get_annotators(votes: Iterable[Annotation]) -> set[str]:
    return {vote.annotator for vote in votes}


def _choose_task_names(engine: Engine, name: str, groups: Sequence[tuple[str, str]]) -> dict[tuple[str, str], str]:
    """Choose a task name for each `(kind, question)`.

    If a task called `name` exists, its kind keeps that name, so that a longer export goes to the same tasks.
    """
    with engine.connect() as connection:
        existing_kind = connection.scalar(select(tasks.c.kind).where(tasks.c.name == name))
    main_kinds = [kind for kind, question in groups if not question]
    titles: dict[tuple[str, str], str] = {}
    for kind, question in groups:
        if question:
            title = f"{name}: {question}"
            if sum(other == question for _, other in groups) > 1:
                title = f"{title}, {kind}"
        elif kind == existing_kind or (existing_kind is None and main_kinds == [kind]):
            title = name
        else:
            title = f"{name}: {kind}"
        titles[kind, question] = title
    return titles


_ByItem = dict[str, tuple[Item, list[Annotation]]]
"""Items with their annotations, keyed by digest."""


def _group_by_item(votes: Sequence[Annotation]) -> _ByItem:
    """Group annotations by item. The same responses in a different order are the same item."""
    by_item: _ByItem = {}
    canonical_keys: dict[str, str] = {}
    for vote in votes:
        key = hash_item(vote.item)
        if vote.kind in ("pair", "rank"):
            unordered = hash_item(vote.item._replace(responses=sorted(vote.item.responses, key=str)))
            key = canonical_keys.setdefault(unordered, key)
            if key in by_item:
                vote = _reorder_responses(vote, by_item[key][0].responses)
        by_item.setdefault(key, (vote.item, []))[1].append(vote)
    return by_item


def _match_existing_order(connection: Connection, task: int, by_item: _ByItem) -> _ByItem:
    """Reorder each pair to match the order in which the task already has it."""
    digests = set(connection.scalars(select(items.c.digest).where(items.c.task == task)))
    arranged: _ByItem = {}
    for item, votes in by_item.values():
        if votes[0].kind == "pair":
            item = match_existing_pair_order(item, digests)
        arranged[hash_item(item)] = item, [_reorder_responses(vote, item.responses) for vote in votes]
    return arranged


def _reorder_responses(vote: Annotation, responses: Sequence[tuple[str, str | None]]) -> Annotation:
    """Return the annotation of a pair or ranking with its responses permuted into this order."""
    original = list(vote.item.responses)
    if original == list(responses):
        return vote
    order = [original.index(response) for response in responses]
    value = dict(vote.value)
    if vote.kind == "rank":
        value["ranks"] = [value["ranks"][number] for number in order]
    elif value["winner"] is not None:
        value["winner"] = order.index(value["winner"])
    return vote._replace(item=vote.item._replace(responses=responses), value=value)


class _StoredAnnotation(NamedTuple):
    """A stored annotation: its value, and its timestamp if known."""

    value: Any
    time: float | None


def _insert_annotations(connection: Connection, task: int, by_item: Mapping[str, Sequence[Annotation]]) -> int:
    """Insert annotations that are keyed by item digest, and return how many are new."""
    of_task = items.c.task == task
    now = time.time()
    item_ids: dict[str, int] = dict(connection.execute(select(items.c.digest, items.c.id).where(of_task)).all())
    person_ids = _get_or_create_annotators(connection, {vote.annotator for votes in by_item.values() for vote in votes})
    by_pair: dict[tuple[int, int], list[Annotation]] = defaultdict(list)  # keyed by (item, person)
    for key, votes in by_item.items():
        for vote in votes:
            by_pair[item_ids[key], person_ids[vote.annotator]].append(vote)
    existing = _load_assignments(connection, of_task)
    history = _load_history(connection, of_task)
    new = _select_new_votes(by_pair, existing, history)
    if not new:
        return 0
    _mark_assignments_done(connection, list(new), existing, now)
    assigned = _load_assignments(connection, of_task)
    rows = []
    for pair, votes in new.items():
        assignment = assigned[pair].id
        for version, vote in enumerate(votes, start=len(history[assignment])):
            prefix = UNDATED_PREFIX if vote.time is None else DATED_PREFIX
            rows.append(
                {
                    "assignment": assignment,
                    "key": f"{prefix}{assignment}-{version}",
                    "value": dict(vote.value),
                    "seconds": vote.seconds,
                    "created": now if vote.time is None else vote.time,
                }
            )
    connection.execute(insert(judgements), rows)
    withdrawn = and_(
        assignments.c.state == "done", assignments.c.person.in_(select(persons.c.id).where(persons.c.disabled))
    )
    connection.execute(update(assignments).where(withdrawn).values(state="withdrawn"))
    count = (
        select(func.count()).where(assignments.c.item == items.c.id, assignments.c.state == "done").scalar_subquery()
    )
    connection.execute(update(items).where(of_task).values(done=count))
    return len(rows)


def _select_new_votes(
    by_pair: Mapping[tuple[int, int], list[Annotation]],
    existing: Mapping[tuple[int, int], Any],
    history: Mapping[int, list[_StoredAnnotation]],
) -> dict[tuple[int, int], list[Annotation]]:
    """Keep the annotations that are not stored yet, keyed by `(item, person)`."""
    new = {}
    for pair, votes in by_pair.items():
        stored: list[_StoredAnnotation] = []
        if pair in existing:
            if existing[pair].state in (DISPUTED, VERDICT):
                continue  # an item's adjudicator does not vote on it
            stored = history[existing[pair].id]
        unstored = _drop_stored_duplicates(votes, stored)
        if unstored:
            new[pair] = unstored
    return new


def _mark_assignments_done(
    connection: Connection, pairs: Sequence[tuple[int, int]], existing: Mapping[tuple[int, int], Any], now: float
) -> None:
    """Give each `(item, person)` an assignment in the state `done`."""
    missing = [
        {"item": item, "person": person, "shown": [], "state": "done", "expires": now}
        for item, person in pairs
        if (item, person) not in existing
    ]
    if missing:
        connection.execute(insert(assignments), missing)
    for pair in pairs:
        if pair in existing and existing[pair].state != "done":  # it was assigned or skipped in this project
            statement = update(assignments).where(assignments.c.id == existing[pair].id)
            connection.execute(statement.values(state="done", expires=now))


def _load_assignments(connection: Connection, of_task: Any) -> dict[tuple[int, int], Any]:
    """Load a task's assignments, keyed by `(item, person)`."""
    rows = connection.execute(select(assignments).join(items).where(of_task))
    return {(row.item, row.person): row for row in rows}


def _load_history(connection: Connection, of_task: Any) -> dict[int, list[_StoredAnnotation]]:
    """Load the stored annotations of each assignment, oldest first."""
    query = select(judgements, ANNOTATED_AT).select_from(ANNOTATION_JOIN).where(of_task).order_by(judgements.c.id)
    history: dict[int, list[_StoredAnnotation]] = defaultdict(list)
    for row in connection.execute(query):
        history[row.assignment].append(_StoredAnnotation(row.value, row.said_at))
    return history


def _drop_stored_duplicates(votes: list[Annotation], stored: Sequence[_StoredAnnotation]) -> list[Annotation]:
    """Return a person's annotations of an item that are not stored, in order. Dated ones must postdate stored ones."""
    if all(vote.time is not None for vote in votes):
        votes = sorted(votes, key=lambda vote: vote.time or 0.0)
    latest = max((old.time for old in stored if old.time is not None), default=-math.inf)
    unmatched = list(stored)
    new = []
    for vote in votes:
        duplicate = next((old for old in unmatched if _is_same_annotation(old, vote)), None)
        if duplicate is not None:
            unmatched.remove(duplicate)
        elif vote.time is None or vote.time > latest:
            new.append(vote)
    return new


def _is_same_annotation(old: _StoredAnnotation, vote: Annotation) -> bool:
    return old.value == vote.value and (None in (old.time, vote.time) or old.time == vote.time)


def _get_or_create_annotators(connection: Connection, names: set[str]) -> dict[str, int]:
    """Return the ids of these annotators, creating accounts for new ones. `Bob`, `bob` and `Bob ` are one person."""
    known = {
        _normalize_name(name): person
        for name, person in connection.execute(select(persons.c.name, persons.c.id).order_by(persons.c.id.desc()))
    }
    exact: dict[str, int] = dict(connection.execute(select(persons.c.name, persons.c.id)).all())
    for name in sorted(names):
        if name not in exact and _normalize_name(name) not in known:
            known[_normalize_name(name)] = create_account(
                connection, name=" ".join(name.split())[:80], role="annotator"
            )
    return {name: exact.get(name, known[_normalize_name(name)]) for name in names}


def _normalize_name(name: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", name).casefold().split())[:80]


def infer_task_options(kind: str, said: Sequence[Annotation]) -> dict[str, Any]:
    """Infer the options (scale, attributes, categories) that a task needs to hold these annotations."""
    if kind == "rate":
        per_response = [scores for vote in said for scores in vote.value["scores"]]
        ratings = [rating for scores in per_response for rating in scores.items()]
        return {
            "scale": max(5, *(math.ceil(value) for _, value in ratings)),
            "attributes": list(dict.fromkeys(name for name, _ in ratings)),
        }
    if kind == "spans":
        return {"categories": sorted({span["category"] for vote in said for span in vote.value["spans"]})}
    return {}
