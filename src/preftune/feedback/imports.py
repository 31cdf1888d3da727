"""Add judgements that were made elsewhere to a project, each with its annotator."""

from __future__ import annotations

import math
import secrets
import time
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from sqlalchemy import Connection, Engine, and_, func, insert, select, update

from preftune.feedback.database import exclusive, log
from preftune.feedback.judgements import DATED, DISPUTED, SAID, SAID_AT, UNDATED, VERDICT, Judgement
from preftune.feedback.new_items import Item, add_task, digest, insert_items
from preftune.feedback.people import create_account
from preftune.feedback.schema import assignments, items, judgements, persons, tasks
from preftune.feedback.tasks import KEY, as_there, record


def add_judged(
    engine: Engine,
    name: str,
    said: Iterable[Judgement],
    source: str = "",
    by: int | None = None,
    reading: Mapping[str, Any] | None = None,
) -> tuple[int, int]:
    """Add judged items to a task of this name, or to one for each kind and question. Returns how many judgements are new, and the others.

    An annotator's newest judgement of an item counts, the others stay in the history; where they have no time, the last one is the newest.
    Each item counts as finished: nobody is asked to judge it again. Annotators become accounts that nobody can sign in to until they are
    invited. `source` says where the judgements are from, `by` who adds them, and `reading` what the columns were taken for.
    """
    groups: dict[tuple[str, str], list[Judgement]] = defaultdict(list)
    for one in said:
        groups[one.kind, one.question].append(one)
    titles, new = _titles(engine, name, list(groups)), 0
    for group, mine in groups.items():
        by_item = _by_item(mine)
        overlap = min(len({one.annotator for one in judged}) for _, judged in by_item.values())
        task = add_task(engine, titles[group], group[0], overlap=overlap, options=options_for(group[0], mine))
        with exclusive(engine) as connection:
            by_item = _as_there(connection, task, by_item)
            key = secrets.token_hex(6)
            marked = (item._replace(meta={**item.meta, KEY: key}) for item, _ in by_item.values())
            record(connection, task, key, insert_items(connection, task, marked)[0], source, by, reading)
            new += _insert(connection, task, {key: judged for key, (_, judged) in by_item.items()})
            log(
                connection,
                by,
                "imported judgements",
                {"task": task, "annotators": sorted({one.annotator for one in mine})},
            )
    return new, sum(map(len, groups.values())) - new


def _titles(engine: Engine, name: str, groups: Sequence[tuple[str, str]]) -> dict[tuple[str, str], str]:
    """The task of each kind and question. The kind that the task of this name has keeps it: a longer export goes to the same tasks."""
    with engine.connect() as connection:
        there = connection.scalar(select(tasks.c.kind).where(tasks.c.name == name))
    main = [kind for kind, question in groups if not question]
    titles: dict[tuple[str, str], str] = {}
    for kind, question in groups:
        alone = len([one for one in groups if one[1] == question]) == 1
        if not question:
            titles[kind, question] = name if kind == there or (there is None and main == [kind]) else f"{name}: {kind}"
        else:
            titles[kind, question] = f"{name}: {question}" if alone else f"{name}: {question}, {kind}"
    return titles


_ByItem = dict[str, tuple[Item, list[Judgement]]]
"""Items with what was said of them, by their digest."""


def _by_item(said: Sequence[Judgement]) -> _ByItem:
    """Judgements by item. The same responses in another order are the same item."""
    found: _ByItem = {}
    keys: dict[str, str] = {}
    for one in said:
        key = digest(one.item)
        if one.kind in ("pair", "rank"):
            key = keys.setdefault(digest(one.item._replace(responses=sorted(one.item.responses, key=str))), key)
            one = _arranged(one, found[key][0].responses) if key in found else one
        found.setdefault(key, (one.item, []))[1].append(one)
    return found


def _as_there(connection: Connection, task: int, by_item: _ByItem) -> _ByItem:
    """The same with each pair in the order in which the task has it already."""
    there = set(connection.scalars(select(items.c.digest).where(items.c.task == task)))
    arranged: _ByItem = {}
    for item, said in by_item.values():
        item = as_there(item, there) if said[0].kind == "pair" else item
        arranged[digest(item)] = item, [_arranged(one, item.responses) for one in said]
    return arranged


def _arranged(one: Judgement, responses: Sequence[tuple[str, str | None]]) -> Judgement:
    """The judgement of a pair or a ranking with its responses in this order."""
    given = list(one.item.responses)
    if given == list(responses):
        return one
    order = [given.index(response) for response in responses]
    value = dict(one.value)
    if one.kind == "rank":
        value["ranks"] = [value["ranks"][number] for number in order]
    elif value["winner"] is not None:
        value["winner"] = order.index(value["winner"])
    return one._replace(item=one.item._replace(responses=responses), value=value)


class _Past(NamedTuple):
    """A judgement that is stored: its value, and when it was made if that is known."""

    value: Any
    time: float | None


def _insert(connection: Connection, task: int, by_item: Mapping[str, Sequence[Judgement]]) -> int:
    """Add the judgements of each item, by its digest. Returns how many are new."""
    of_task, now = items.c.task == task, time.time()
    ids: dict[str, int] = dict(connection.execute(select(items.c.digest, items.c.id).where(of_task)).all())
    people = _people(connection, {one.annotator for said in by_item.values() for one in said})
    theirs: dict[tuple[int, int], list[Judgement]] = defaultdict(list)
    for key, said in by_item.items():
        for one in said:
            theirs[ids[key], people[one.annotator]].append(one)
    known, past = _assigned(connection, of_task), _history(connection, of_task)
    new = {pair: _newer(said, past[known[pair].id] if pair in known else []) for pair, said in theirs.items()}
    # an adjudicator does not vote
    new = {
        pair: said
        for pair, said in new.items()
        if said and (pair not in known or known[pair].state not in (DISPUTED, VERDICT))
    }
    if not new:
        return 0
    fresh = [
        {"item": item, "person": who, "shown": [], "state": "done", "expires": now}
        for item, who in new
        if (item, who) not in known
    ]
    if fresh:
        connection.execute(insert(assignments), fresh)
    for again in [
        known[pair].id for pair in new if pair in known and known[pair].state != "done"
    ]:  # handed out or skipped here
        connection.execute(update(assignments).where(assignments.c.id == again).values(state="done", expires=now))
    given = _assigned(connection, of_task)
    values = [
        {
            "assignment": (assignment := given[pair].id),
            "key": f"{UNDATED if one.time is None else DATED}{assignment}-{len(past[assignment]) + number}",
            "value": dict(one.value),
            "seconds": one.seconds,
            "created": now if one.time is None else one.time,
        }
        for pair, said in new.items()
        for number, one in enumerate(said)
    ]
    connection.execute(insert(judgements), values)
    withdrawn = and_(
        assignments.c.state == "done", assignments.c.person.in_(select(persons.c.id).where(persons.c.disabled))
    )
    connection.execute(update(assignments).where(withdrawn).values(state="withdrawn"))
    count = (
        select(func.count()).where(assignments.c.item == items.c.id, assignments.c.state == "done").scalar_subquery()
    )
    connection.execute(update(items).where(of_task).values(done=count))
    return len(values)


def _assigned(connection: Connection, of_task: Any) -> dict[tuple[int, int], Any]:
    """The assignments of a task by item and person."""
    rows = connection.execute(select(assignments).join(items).where(of_task))
    return {(row.item, row.person): row for row in rows}


def _history(connection: Connection, of_task: Any) -> dict[int, list[_Past]]:
    """What is stored of each assignment, the oldest first."""
    past: dict[int, list[_Past]] = defaultdict(list)
    for row in connection.execute(
        select(judgements, SAID_AT).select_from(SAID).where(of_task).order_by(judgements.c.id)
    ):
        past[row.assignment].append(_Past(row.value, row.said_at))
    return past


def _newer(said: list[Judgement], past: Sequence[_Past]) -> list[Judgement]:
    """Those of a person's judgements of an item that are not stored, in their order. Dated ones must be newer than what is stored."""
    if all(one.time is not None for one in said):
        said = sorted(said, key=lambda one: one.time or 0.0)
    latest = max((one.time for one in past if one.time is not None), default=-math.inf)
    left, new = list(past), list[Judgement]()
    for one in said:
        same = next(
            (old for old in left if old.value == one.value and (None in (old.time, one.time) or old.time == one.time)),
            None,
        )
        if same is not None:
            left.remove(same)
        elif one.time is None or one.time > latest:
            new.append(one)
    return new


def _people(connection: Connection, names: set[str]) -> dict[str, int]:
    """Ids of the annotators of these names, who are added where they are new. `Bob`, `bob` and `Bob ` are one person."""
    known = {
        _plain(name): person
        for name, person in connection.execute(select(persons.c.name, persons.c.id).order_by(persons.c.id.desc()))
    }
    exact: dict[str, int] = dict(connection.execute(select(persons.c.name, persons.c.id)).all())
    for name in sorted(names):
        if name not in exact and _plain(name) not in known:
            known[_plain(name)] = create_account(connection, name=" ".join(name.split())[:80], role="annotator")
    return {name: exact.get(name, known[_plain(name)]) for name in names}


def _plain(name: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", name).casefold().split())[:80]


def options_for(kind: str, said: Sequence[Judgement]) -> dict[str, Any]:
    """The options that a task needs for these answers."""
    if kind == "rate":
        scores = [(name, value) for one in said for scores in one.value["scores"] for name, value in scores.items()]
        return {
            "scale": max(5, *(math.ceil(value) for _, value in scores)),
            "attributes": list(dict.fromkeys(name for name, _ in scores)),
        }
    if kind == "spans":
        return {"categories": sorted({span["category"] for one in said for span in one.value["spans"]})}
    return {}
