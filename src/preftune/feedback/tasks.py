"""The tasks of a project: made of records, changed, deleted and brought back, as a whole or what was added to them at once.

What is deleted keeps its judgements, which do not count.
"""

from __future__ import annotations

import secrets
import time
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any

from sqlalchemy import Connection, Engine, and_, func, insert, select, update

from preftune.data.records import Example
from preftune.data.tables.models import model_of
from preftune.errors import UserError
from preftune.feedback.database import exclusive, log, snapshot
from preftune.feedback.judgements import JUDGED, SAID
from preftune.feedback.kinds import KINDS, are_equal, check_options, kind_of
from preftune.feedback.models import key_of
from preftune.feedback.new_items import DELETED, Item, deleted_alone, digest, insert_items, insert_task
from preftune.feedback.pictures import shown
from preftune.feedback.queue import count_late
from preftune.feedback.schema import assignments, events, guidelines, items, judgements, responses, tasks
from preftune.language import t

ADDED = "added items"
KEY = "upload"
"""In the `meta` of an item: with which others it was added."""


@dataclass(frozen=True, slots=True)
class Task:
    """A task with its settings and how much is in it."""

    id: int
    name: str
    kind: str
    overlap: int
    options: Mapping[str, Any]
    guideline: str
    items: int
    judgements: int
    removed: float | None
    """When it was deleted."""


def all_tasks(engine: Engine, only: int | None = None) -> list[Task]:
    """Every task, also those that were deleted; `only` the one with this number."""
    count = (
        select(func.count())
        .where(items.c.task == tasks.c.id, items.c.removed.is_(None))
        .correlate(tasks)
        .scalar_subquery()
    )
    judged = (
        select(func.count())
        .select_from(assignments.join(items, items.c.id == assignments.c.item))
        .where(items.c.task == tasks.c.id, items.c.removed.is_(None), assignments.c.state.in_(JUDGED))
        .correlate(tasks)
        .scalar_subquery()
    )
    newest = select(func.max(guidelines.c.id)).where(guidelines.c.task == tasks.c.id).correlate(tasks).scalar_subquery()
    query = select(tasks, count.label("items"), judged.label("judgements"), guidelines.c.text.label("guideline"))
    query = query.join(guidelines, and_(guidelines.c.task == tasks.c.id, guidelines.c.id == newest)).order_by(
        tasks.c.id
    )
    with engine.connect() as connection:
        return [
            Task(
                row.id,
                row.name,
                row.kind,
                row.overlap,
                {**KINDS[row.kind].options, **row.options},
                row.guideline,
                row.items,
                row.judgements,
                row.removed,
            )
            for row in connection.execute(query if only is None else query.where(tasks.c.id == only))
        ]


def set_removed(engine: Engine, task: int, removed: bool, by: int | None) -> None:
    """Delete a task, or bring it back. Its judgements stay, and do not count while it is deleted."""
    with exclusive(engine) as connection:
        connection.execute(update(tasks).where(tasks.c.id == task).values(removed=time.time() if removed else None))
        log(connection, by, "deleted a task" if removed else "brought a task back", {"task": task})


@dataclass(frozen=True, slots=True)
class Added:
    """What `extend` did: items that are new, that were there already, and that were left out as all their answers are equal; and the task's
    settings as they are now.
    """

    task: int
    new: int
    known: int
    equal: int
    overlap: int
    changed: tuple[str, ...]
    """Settings of a task that existed, in words."""


def extend(
    engine: Engine,
    name: str,
    kind: str,
    new_items: Iterable[Item],
    *,
    overlap: int | None = None,
    options: Mapping[str, Any] | None = None,
    guideline: str | None = None,
    source: str = "",
    by: int | None = None,
    reading: Mapping[str, Any] | None = None,
) -> Added:
    """Add items to the task of this name, which is created where there is none. The settings of one that exists are changed, except those
    that are None. `source` says where the items are from, `by` who adds them, and `reading` what the columns were taken for.

    Raises UserError where something is wrong; then nothing is added or changed.
    """
    key = secrets.token_hex(6)
    wanted, equal = without_equal(new_items, kind)
    marked = (item._replace(meta={**item.meta, KEY: key}) for item in wanted)
    check_options(kind, options or {})
    with exclusive(engine) as connection:
        task, is_new = insert_task(connection, name, kind, overlap or 1, options or {}, guideline or "")
        changed = () if is_new else tuple(_change(connection, task, overlap, options or {}, guideline))
        there = set(connection.scalars(select(items.c.digest).where(items.c.task == task)))
        new, known = insert_items(connection, task, (as_there(item, there) for item in marked))
        record(connection, task, key, new, source, by, reading)
        return Added(
            task,
            new,
            known,
            equal,
            connection.scalars(select(tasks.c.overlap).where(tasks.c.id == task)).one(),
            changed,
        )


def without_equal(new_items: Iterable[Item], kind: str) -> tuple[list[Item], int]:
    """The items without those that ask people to choose between equal answers, and how many these are."""
    found = list(new_items)
    wanted = [
        item for item in found if len(item.responses) < 2 or not are_equal(kind, [text for text, _ in item.responses])
    ]
    return wanted, len(found) - len(wanted)


def count_new(engine: Engine, new_items: Iterable[Item], task: int | None = None) -> int:
    """How many questions a task would get by these items; without a number, a new task."""
    with engine.connect() as connection:
        here = items.c.removed.is_(None) | items.c.id.in_(deleted_alone(connection))
        there = set(connection.scalars(select(items.c.digest).where(items.c.task == task, here)))
    known = {*there}
    return len({digest(as_there(one, known)) for one in new_items} - there)


def task_with(engine: Engine, new_items: Sequence[Item], kind: str) -> tuple[int, str, int] | None:
    """The task of this kind that has most of the items already: its number, its name, and how many it has. None if no task has any."""
    turned = (item._replace(responses=item.responses[::-1]) for item in new_items if len(item.responses) == 2)
    same = (items.c.digest.in_({digest(item) for item in (*new_items, *turned)}), items.c.removed.is_(None))
    count = func.count()
    found = (
        select(tasks.c.id, tasks.c.name, count)
        .join(items)
        .where(*same, tasks.c.kind == kind, tasks.c.removed.is_(None))
    )
    with engine.connect() as connection:
        row = connection.execute(
            found.group_by(tasks.c.id, tasks.c.name).order_by(count.desc(), tasks.c.id).limit(1)
        ).first()
    return None if row is None else (row.id, row.name, row[2])


def as_there(item: Item, there: set[str]) -> Item:
    """A pair in the order in which the task has it: files that are given in another order are no new work. `there` gets its digest."""
    turned = item._replace(responses=item.responses[::-1])
    if len(item.responses) == 2 and digest(item) not in there and digest(turned) in there:
        item = turned
    there.add(digest(item))
    return item


def _change(
    connection: Connection, task: int, overlap: int | None, options: Mapping[str, Any], guideline: str | None
) -> Iterator[str]:
    """Change the settings of a task, and say which."""
    row = connection.execute(select(tasks).where(tasks.c.id == task)).one()
    of_task = update(tasks).where(tasks.c.id == task)
    changed = {
        name: value for name, value in options.items() if row.options.get(name, KINDS[row.kind].options[name]) != value
    }
    if changed:
        fixed = [name for name, value in changed.items() if not _is_free(name, value, row.options)]
        if fixed and _is_begun(connection, task):
            fix = "Give the questions to a task of another name."
            raise UserError(
                t("{fixed} cannot change: questions have been given out already", ", ".join(fixed)),
                where=row.name,
                fix=fix,
            )
        connection.execute(of_task.values(options={**row.options, **changed}))
        yield from changed
    if overlap is not None and overlap != row.overlap:
        connection.execute(of_task.values(overlap=overlap))
        count_late(connection, items.c.task == task, time.time())
        yield t("annotators for each item ({n} before)", row.overlap)
    newest = select(guidelines.c.text).where(guidelines.c.task == task).order_by(guidelines.c.id.desc()).limit(1)
    if guideline is not None and guideline != connection.scalar(newest):
        connection.execute(insert(guidelines).values(task=task, text=guideline, created=time.time()))
        yield "the guideline"


def _is_free(option: str, value: Any, before: Mapping[str, Any]) -> bool:
    """Whether earlier judgements mean the same after this change."""
    if option in ("attributes", "scale"):
        return not before.get("attributes")  # nobody was asked to rate anything
    return option in ("strength", "comments", "labels", "informative") or (
        option == "categories" and {*before[option]} <= {*value}
    )


def _is_begun(connection: Connection, task: int) -> bool:
    """Whether somebody has judged an item of the task."""
    judged = select(judgements.c.id).select_from(SAID).where(items.c.task == task)
    return connection.scalar(judged.limit(1)) is not None


def merged(examples: Iterable[Example]) -> list[Example]:
    """Records of the same prompt as one record with all their responses, so that files sampled from several models can be compared."""
    by_prompt: dict[Any, list[Example]] = {}
    for example in examples:
        by_prompt.setdefault(example.prompt, []).append(example)
    return [
        replace(same[0], responses=tuple(one for example in same for one in example.responses))
        for same in by_prompt.values()
    ]


def together(examples: Sequence[Example], kind: str) -> list[Example]:
    """The records as they are judged: rows with one response each, as of several models, are compared where they have the same prompt."""
    single = all(len(one.responses) == 1 for one in examples)
    if kind not in ("pair", "rank") or not single:
        return list(examples)
    return merged(examples)


def items_of(examples: Iterable[Example], kind: str) -> Iterator[Item]:
    """The items of a task: where it takes fewer responses than a record has, each selection of them is an item of its own.

    Where a record has responses of several models, each pair is of two different models.
    """
    most = kind_of(kind).responses[1]
    for example in examples:
        prompt = shown(example)
        several = combinations(example.responses, most) if len(example.responses) > most else [example.responses]
        only_different = kind == "pair" and len({model_of(one) for one in example.responses}) > 1
        for chosen in several:
            if not only_different or model_of(chosen[0]) != model_of(chosen[1]):
                meta: dict[str, Any] = {"record": example.id} if example.id else {}
                meta |= {"cut": cut} if (cut := [n for n, one in enumerate(chosen) if not one.finished]) else {}
                yield Item(prompt, [(one.text, model_of(one)) for one in chosen], meta)


@dataclass(frozen=True, slots=True)
class Addition:
    """Items that came together."""

    key: str
    source: str
    """The files, or what else the items are from."""
    time: float
    items: int
    judgements: int
    """Those that count, or would count."""
    removed: float | None
    """When they were taken back."""
    reading: Mapping[str, Any]
    """What the columns of the files were taken for: the next file of the same kind is read so, too."""


def record(
    connection: Connection,
    task: int,
    key: str,
    count: int,
    source: str,
    by: int | None,
    reading: Mapping[str, Any] | None = None,
) -> None:
    """Remember that items were added; `key` stands in their `meta`."""
    if count:
        read_as = {"reading": dict(reading)} if reading else {}
        log(connection, by, ADDED, {"task": task, "key": key, "items": count, "source": source, **read_as})


def additions(engine: Engine, task: int) -> list[Addition]:
    """What was added to a task, the newest first."""
    judged = (
        select(func.count()).where(assignments.c.item == items.c.id, assignments.c.state.in_(JUDGED)).scalar_subquery()
    )
    key = items.c.meta[KEY].as_string()
    of_task = select(key, func.count(), func.sum(judged), func.count(items.c.removed), func.max(items.c.removed))
    with engine.connect() as connection:
        counts = {row[0]: row for row in connection.execute(of_task.where(items.c.task == task).group_by(key))}
        logged = connection.execute(select(events).where(events.c.what == ADDED).order_by(events.c.id.desc())).all()
    found = []
    for event in logged:
        if event.details.get("task") == task and event.details["key"] in counts:
            _, count, judgements, gone, removed = counts[event.details["key"]]
            found.append(
                Addition(
                    event.details["key"],
                    event.details["source"],
                    event.created,
                    count,
                    judgements,
                    removed if gone == count else None,
                    event.details.get("reading", {}),
                )
            )
    return found


def take_back(engine: Engine, task: int, key: str, by: int | None) -> bool:
    """Delete what was added, and the task if nothing else is in it. Returns whether the task is still there."""
    now = time.time()
    there = and_(items.c.task == task, items.c.removed.is_(None))
    with exclusive(engine) as connection:
        connection.execute(update(items).where(there, items.c.meta[KEY].as_string() == key).values(removed=now))
        log(connection, by, "took items back", {"task": task, "key": key})
        if connection.scalar(select(items.c.id).where(there).limit(1)) is not None:
            return True
        connection.execute(update(tasks).where(tasks.c.id == task, tasks.c.removed.is_(None)).values(removed=now))
        return False


def bring_back(engine: Engine, task: int, key: str, by: int | None) -> None:
    """Undo `take_back`: items that were deleted before it stay deleted."""
    mine: Any = and_(items.c.task == task, items.c.meta[KEY].as_string() == key)
    with exclusive(engine) as connection:
        last = connection.scalar(select(func.max(items.c.removed)).where(mine))
        connection.execute(update(items).where(mine, items.c.removed == last).values(removed=None))
        connection.execute(update(tasks).where(tasks.c.id == task).values(removed=None))
        log(connection, by, "brought items back", {"task": task, "key": key})


# --- a corrected file ---------------------------------------------------------------------------------------------------------------------


def corrected_items(engine: Engine, task: int, key: str) -> dict[int, int]:
    """The older items that the addition `key` corrects, each with the one that takes its place.

    That one asks the same with another answer of the same models, or gives the same answers to another question. Where that fits several
    items, nothing is said to be a correction.
    """
    with snapshot(engine).connect() as connection:
        return _corrected(connection, task, key)


def replace_corrected(engine: Engine, task: int, key: str, by: int | None) -> int:
    """Delete these items, and return how many there were. Each can be taken back."""
    with exclusive(engine) as connection:
        old = _corrected(connection, task, key)
        connection.execute(update(items).where(items.c.id.in_(old)).values(removed=time.time()))
        for item in old:
            log(connection, by, DELETED, {"item": item})
    return len(old)


def _corrected(connection: Connection, task: int, key: str) -> dict[int, int]:
    live = (items.c.task == task, items.c.removed.is_(None), items.c.gold.is_(None))
    texts, models = defaultdict[int, list[str]](list), defaultdict[int, list[str]](list)
    for row in connection.execute(select(responses).join(items).where(*live).order_by(responses.c.number)):
        texts[row.item].append(row.text)
        models[row.item].append(row.model or "")
    new, old = defaultdict[Hashable, list[int]](list), defaultdict[Hashable, list[int]](list)
    for row in connection.execute(select(items.c.id, items.c.prompt, items.c.meta).where(*live)):
        among = new if row.meta.get(KEY) == key else old
        among["question", key_of(row.prompt), *sorted(models[row.id])].append(row.id)
        if texts[row.id]:
            among["answers", *sorted(texts[row.id])].append(row.id)
    return dict(sorted((old[same][0], new[same][0]) for same in new if len(new[same]) == len(old.get(same, ())) == 1))
