"""Work assignment: reserve items for annotators, record their annotations, skip, undo and adjudicate.

Exactly `overlap` different annotators label each item. An assigned item is reserved for `LEASE_SECONDS`. Everything
that counts towards an item's quota runs under one project-wide lock, so no number of concurrent annotators can exceed
the quota. The lock is held for milliseconds.
"""

from __future__ import annotations

import hmac
import json
import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from sqlalchemy import Connection, Engine, Result, Row, exists, func, insert, or_, select, update

from preftune.errors import UserError
from preftune.feedback.annotation_rows import (
    ADJUDICATED_ITEMS,
    ANNOTATED_STATES,
    ASSIGNMENT_JOIN,
    DISPUTED,
    IMPORTED_PREFIXES,
    IS_NOT_DELETED,
    KEPT,
    UNDO_PREFIX,
    VERDICT,
)
from preftune.feedback.chat_items import EXCHANGE_KEY, INBOX_TASK, load_user_feedback
from preftune.feedback.database import locked_transaction, log_event
from preftune.feedback.guidelines import get_current_guideline
from preftune.feedback.kinds import KINDS, Form, ShownItem, compares_identical_responses
from preftune.feedback.new_items import Item, add_task, hash_item, insert_items
from preftune.feedback.person_tasks import list_person_tasks
from preftune.feedback.queue import (
    POSTPONED,
    count_free_slots,
    find_disputed_items,
    find_next_item,
    promote_late_annotations,
    sample_unassigned_item,
    warm_disagreement_cache,
)
from preftune.feedback.schema import assignments, guidelines, items, judgements, persons, responses, tasks
from preftune.language import t

CHAT_TASK = "Chat"
"""Name of the task that holds the responses of live models."""
LIVE_STATE = "live"
"""The state that `submit_annotation` returns for an item of the annotator's live chat."""
ITEM_REPORTED_EVENT = "reported a question"
"""The audit log event for an item that an annotator reported as faulty."""
MAX_COMMENT_LENGTH = 5000
RESTORED_COLUMNS = ("value", "comment", "seconds", "guideline")
"""The columns of an annotation that are restored when an edit is undone."""
LEASE_SECONDS = 1800.0
"""Seconds for which an item stays reserved for the annotator who opened it."""
PREFETCH_LEASE_SECONDS = 120.0
"""Seconds for which a prefetched item is reserved. It is short, to free the item soon if the annotator stops."""


@dataclass(frozen=True, slots=True)
class AssignedItem:
    """An item as it is shown to one annotator. It is blind: no field identifies a model."""

    assignment: int
    task: int
    kind: str
    prompt: Any
    texts: tuple[str, ...]
    """The responses in display order."""
    shown: tuple[int, ...]
    """Their response numbers, which `value` refers to."""
    options: Mapping[str, Any]
    guideline: str
    version: int
    """The guideline's version. An annotation records the version under which it was made."""
    judged: bool
    """Whether the annotator has already annotated the item. They may edit that annotation."""
    value: Any = None
    """The annotator's previous annotation, if they revisit the item or undid it."""
    comment: str = ""
    """Their comment on that annotation."""
    cut: tuple[bool, ...] = ()
    """Which responses were truncated at the generation length limit."""
    skipped: bool = False
    """Whether the annotator skipped it before. A skipped gold item comes back."""
    user_comment: str = ""
    user_suggestion: str = ""
    """What the end user said about the answer, and the answer that they suggested, for an item from the inbox."""


def add_live_item(engine: Engine, person: int, secret: bytes, item: Item) -> int:
    """Add a pair of responses generated for this annotator, who alone will label it. Return the assignment's id."""
    task = add_task(engine, CHAT_TASK, "pair")
    written = time.time()
    item = item._replace(meta={**item.meta, "written": written})
    with locked_transaction(engine) as connection:
        insert_items(connection, task, [item])
        new = connection.scalars(
            select(items.c.id).where(items.c.task == task, items.c.digest == hash_item(item))
        ).one()
        return _create_assignment(connection, new, person, secret, state="open", expires=written + LEASE_SECONDS)


def get_conversation_with_winner(engine: Engine, person: int, assignment: int) -> list[Any]:
    """Return the turns of an annotated chat item, followed by the preferred response (the first one for a tie)."""
    with engine.begin() as connection:
        row = _load_assignment(connection, person, assignment)
        turns = connection.scalars(select(items.c.prompt).where(items.c.id == row.item)).one()
        value, _ = _load_latest_annotation(connection, assignment)
        if row.name != CHAT_TASK or value is None:
            raise UserError("this conversation cannot go on from here", where="chat")
        return [
            *turns,
            {"role": "assistant", "content": _load_response_texts(connection, row.item)[value["winner"] or 0]},
        ]


def assign_next_item(
    engine: Engine,
    person: int,
    secret: bytes,
    task: int | None = None,
    now: float | None = None,
    *,
    after: int | None = None,
) -> AssignedItem | None:
    """Return an annotator's next item: one that they already have open, otherwise a new one, or None if none is left.

    If `after` is the assignment currently on screen, return the item to prefetch, which is only reserved for
    `PREFETCH_LEASE_SECONDS`.
    """
    with locked_transaction(engine) as connection:
        if now is None:
            now = time.time()
        return _assign_next(connection, person, secret, task, now, after)


def _assign_next(
    connection: Connection, person: int, secret: bytes, task: int | None, now: float, after: int | None
) -> AssignedItem | None:
    is_held = (assignments.c.person == person, assignments.c.state == "open", assignments.c.expires > now)
    held = (
        select(assignments.c.id)
        .select_from(ASSIGNMENT_JOIN)
        .where(*is_held, IS_NOT_DELETED, assignments.c.id != (after or 0))
    )
    held = held.order_by(assignments.c.expires.desc())
    if task is not None:
        held = held.where(items.c.task == task)
    lease = LEASE_SECONDS if after is None else PREFETCH_LEASE_SECONDS
    assignment = connection.scalar(held.limit(1)) or _reserve_item(connection, person, secret, task, now, lease)
    on_screen = assignment if after is None else after
    connection.execute(
        update(assignments).where(assignments.c.id == on_screen, *is_held).values(expires=now + LEASE_SECONDS)
    )
    if assignment is None:
        return None
    return load_assigned_item(connection, assignment)


def _reserve_item(
    connection: Connection, person: int, secret: bytes, task: int | None, now: float, lease: float
) -> int | None:
    """Reserve an item that still needs annotations: the first one, or a random one if the task is `informative`."""
    item = find_next_item(connection, person, now, task)
    if item is None:
        return None
    if promote_late_annotations(connection, items.c.id == item, now) or _delete_if_identical(connection, item):
        return _reserve_item(connection, person, secret, task, now, lease)
    values: dict[str, Any] = {"state": "open", "expires": now + lease}
    previous = (assignments.c.item == item, assignments.c.person == person)
    renewed = connection.scalar(update(assignments).where(*previous).values(values).returning(assignments.c.id))
    if renewed is not None:
        # Their reservation had expired. The display order is kept, because a page that shows it may still be open.
        return renewed
    unassigned = ~exists().where(assignments.c.item == items.c.id)
    task_row = connection.execute(
        select(tasks).join(items).where(items.c.id == item, items.c.gold.is_(None), unassigned)
    ).first()
    if task_row and task_row.options.get("informative"):
        sampled = sample_unassigned_item(connection, task_row.id)
        if sampled is not None:
            item, pool = sampled
            if _delete_if_identical(connection, item):
                return _reserve_item(connection, person, secret, task, now, lease)
            values |= {"chance": 1 / pool, "pool": pool}
    return _create_assignment(connection, item, person, secret, **values)


def _create_assignment(connection: Connection, item: int, person: int, secret: bytes, **values: Any) -> int:
    """Create an assignment and return its id."""
    row = {"item": item, "person": person, "shown": choose_display_order(connection, item, person, secret), **values}
    return connection.execute(insert(assignments).values(row).returning(assignments.c.id)).scalar_one()


def _delete_if_identical(connection: Connection, item: int) -> bool:
    """Delete an item if it compares identical responses, and return whether it did. Legacy projects have such items."""
    kind = connection.scalars(select(tasks.c.kind).join(items).where(items.c.id == item)).one()
    if not compares_identical_responses(kind, _load_response_texts(connection, item)):
        return False
    connection.execute(update(items).where(items.c.id == item).values(removed=time.time()))
    log_event(connection, None, "deleted an item", {"item": item, "reason": "all answers are equal"})
    return True


def choose_display_order(connection: Connection, item: int, person: int, secret: bytes) -> list[int]:
    """Return the response numbers in a random display order, to avoid position bias.

    Pairs alternate between annotators, so that each response is shown first equally often.
    """
    count = connection.scalar(select(func.count()).select_from(responses).where(responses.c.item == item)) or 0
    before = connection.scalar(select(func.count()).select_from(assignments).where(assignments.c.item == item)) or 0

    def seed(*ids: int) -> int:
        return int.from_bytes(hmac.digest(secret, json.dumps(ids).encode(), "sha256")[:16])

    if count == 2:
        return [0, 1] if (seed(item) + before) % 2 else [1, 0]
    return np.random.default_rng(seed(item, person)).permutation(count).tolist()


def load_assigned_item(connection: Connection, assignment: int) -> AssignedItem:
    """Load an assignment as its annotator sees it."""
    query = select(assignments, items.c.prompt, items.c.task, items.c.meta, tasks.c.kind, tasks.c.options, tasks.c.name)
    row = connection.execute(query.select_from(ASSIGNMENT_JOIN).where(assignments.c.id == assignment)).one()
    texts = _load_response_texts(connection, row.item)
    shown = row.shown or range(len(texts))  # imported annotations have no display order
    guideline = get_current_guideline(connection, row.task)
    value, comment = _load_latest_annotation(connection, assignment)
    user_comment = user_suggestion = ""
    # In a blind comparison, the user's comment would be about neither answer.
    if row.kind == "edit" and (EXCHANGE_KEY in row.meta or row.name == INBOX_TASK):
        user_comment, user_suggestion = load_user_feedback(connection, row.item, row.meta.get(EXCHANGE_KEY))
    return AssignedItem(
        assignment=assignment,
        task=row.task,
        kind=row.kind,
        prompt=row.prompt,
        texts=tuple(texts[number] for number in shown),
        shown=tuple(shown),
        options={**KINDS[row.kind].options, **row.options},
        guideline=guideline.text,
        version=guideline.id,
        judged=row.state in ANNOTATED_STATES,
        value=value,
        comment=comment,
        cut=tuple(number in row.meta.get("cut", ()) for number in shown),
        skipped=row.reason not in (None, POSTPONED),
        user_comment=user_comment,
        user_suggestion=user_suggestion,
    )


def _load_response_texts(connection: Connection, item: int) -> list[str]:
    return list(
        connection.scalars(select(responses.c.text).where(responses.c.item == item).order_by(responses.c.number))
    )


def _load_latest_annotation(connection: Connection, assignment: int) -> tuple[Any, str]:
    """Return the value and the comment of an assignment's newest annotation."""
    query = select(judgements.c.value, judgements.c.comment).where(
        judgements.c.assignment == assignment, judgements.c.value.is_not(None)
    )
    # With LIMIT 1, PostgreSQL would scan the whole table backwards.
    rows = connection.execute(query.order_by(judgements.c.id)).all()
    if not rows:
        return None, ""
    return rows[-1].value, rows[-1].comment or ""


def reopen_assignment(engine: Engine, person: int, assignment: int) -> AssignedItem:
    """Load one of the annotator's assignments for review or editing. Raises UserError if it is not theirs."""
    with locked_transaction(engine) as connection:
        _load_assignment(connection, person, assignment)
        return load_assigned_item(connection, assignment)


def submit_annotation(
    engine: Engine,
    person: int,
    assignment: int,
    form: Form,
    key: str,
    seconds: float | None = None,
    now: float | None = None,
) -> str:
    """Record an annotation and return the assignment's new state.

    The state is `done`, or `late` if others filled the quota after the reservation expired. It is `LIVE_STATE` for an
    item of the annotator's live chat, and `VERDICT` for an adjudicator's decision.

    Submitting the same answer with the same `key` has no effect. A different annotation for the same assignment
    replaces the previous one, which stays in the history. `form` may name the guideline version that was on the page.

    Raises UserError if a field is missing or invalid.
    """
    with locked_transaction(engine) as connection:
        if now is None:
            now = time.time()
        return _record_annotation(connection, person, assignment, form, key, seconds, now)


def submit_and_assign_next(
    engine: Engine,
    person: int,
    secret: bytes,
    assignment: int,
    form: Form,
    key: str,
    seconds: float | None,
    shown: int | None,
) -> tuple[str, AssignedItem | None]:
    """Run `submit_annotation` and then `assign_next_item`. `shown` is the prefetched assignment now on screen."""
    now = time.time()
    with locked_transaction(engine) as connection:  # a single transaction waits for the disk only once
        state = _record_annotation(connection, person, assignment, form, key, seconds, now)
        if state not in ("done", "late", KEPT):
            return state, None
        return state, _assign_next(connection, person, secret, None, now, shown)


def _record_annotation(
    connection: Connection, person: int, assignment: int, form: Form, key: str, seconds: float | None, now: float
) -> str:
    row = _load_assignment(connection, person, assignment)
    texts = _load_response_texts(connection, row.item)
    kind = KINDS[row.kind]
    value = kind.read(form, ShownItem({**kind.options, **row.options}, texts, row.shown or range(len(texts))))
    comment = None
    if row.options.get("comments"):
        comment = form.get("comment", "").strip()[:MAX_COMMENT_LENGTH] or None
    from_same_page = or_(judgements.c.key == key, judgements.c.key.startswith(f"{key}#", autoescape=True))
    sent = select(judgements.c.value, judgements.c.comment).where(judgements.c.assignment == assignment, from_same_page)
    earlier = connection.execute(sent.order_by(judgements.c.id.desc())).all()
    if earlier:
        if (earlier[0].value, earlier[0].comment) == (value, comment):
            return str(row.state)
        key = f"{key}#{len(earlier) + 1}"
    state = row.state
    if state == DISPUTED and connection.scalar(ADJUDICATED_ITEMS.where(assignments.c.item == row.item)) is not None:
        raise UserError("somebody else has judged this question in the meantime", where="judge")
    if state in (DISPUTED, VERDICT):
        state = VERDICT
        _set_state(connection, row, state, now)
    elif state not in ("done", "late", KEPT):
        free_slots = count_free_slots(connection, row.item, now)
        if state == "open" and row.expires > now:
            free_slots += 1  # the slot that this annotator has reserved
        state = "done" if free_slots > 0 else "late"
        _set_state(connection, row, state, now)
    new = {
        "assignment": assignment,
        "key": key,
        "value": value,
        "comment": comment,
        "seconds": seconds,
        "guideline": _find_guideline_version(connection, row.task, form.get("guideline", "")),
    }
    connection.execute(insert(judgements).values(created=now, **new))
    if row.name == CHAT_TASK:
        first_assignment = connection.scalar(select(func.min(assignments.c.id)).where(assignments.c.item == row.item))
        if first_assignment == row.id:
            return LIVE_STATE
    return state


def _find_guideline_version(connection: Connection, task: int, submitted: str) -> int:
    """Return the guideline version that the form names if it is valid for this task, otherwise the current one."""
    current = get_current_guideline(connection, task)
    version = int(submitted) if re.fullmatch("[0-9]{1,9}", submitted) else current.id
    query = select(guidelines.c.id).where(guidelines.c.task == current.task, guidelines.c.id == version)
    return connection.scalar(query) or current.id


def skip_item(engine: Engine, person: int, assignment: int, reason: str, report: bool = False) -> None:
    """Release an item so that somebody else annotates it. With `report`, also flag it as faulty to the project lead.

    Raises UserError if the annotator has already annotated it.
    """
    now = time.time()
    with locked_transaction(engine) as connection:
        row = _load_assignment(connection, person, assignment)
        if row.state in ANNOTATED_STATES:
            raise UserError("you have judged this question already", where="skip", fix="Change your vote, or undo it.")
        if row.state != "skipped":
            _set_state(connection, row, "skipped", now, reason[:500])
            promote_late_annotations(connection, items.c.id == row.item, now)
        if report:
            log_event(connection, person, ITEM_REPORTED_EVENT, {"item": row.item, "reason": reason[:500]})


def postpone_item(engine: Engine, person: int, assignment: int) -> None:
    """Postpone an item. It comes back when nothing else is left, unless others have completed it by then."""
    now = time.time()
    with locked_transaction(engine) as connection:
        row = _load_assignment(connection, person, assignment)
        if row.state == "open":
            connection.execute(
                update(assignments).where(assignments.c.id == row.id).values(expires=now, reason=POSTPONED)
            )
            promote_late_annotations(connection, items.c.id == row.item, now)


class UndoResult(NamedTuple):
    """The assignment whose annotation or skip was undone.

    Its state is `open` or `DISPUTED`, and the annotator gets the item again. If an edit was undone, the previous
    annotation counts again and the state is one of `ANNOTATED_STATES`.
    """

    assignment: int
    state: str


def undo_last_action(engine: Engine, person: int, now: float | None = None) -> UndoResult | None:
    """Undo the annotator's last action. Return None if there is nothing to undo."""
    if now is None:
        now = time.time()
    with locked_transaction(engine) as connection:
        last, before = _find_last_action(connection, person)
        if last is None:
            return None
        row = _load_assignment(connection, person, last)
        if row.state == "skipped" and count_free_slots(connection, row.item, now) <= 0:
            raise UserError("somebody else has judged this question in the meantime", where="undo")
        if row.state != "skipped":
            undo_row = {"assignment": row.id, "key": f"{UNDO_PREFIX}{row.id}-{now}", "created": now}
            if before is not None:
                undo_row |= {name: before._mapping[name] for name in RESTORED_COLUMNS}
            connection.execute(insert(judgements).values(undo_row))
        if before is not None:
            return UndoResult(row.id, row.state)
        state = DISPUTED if row.state == VERDICT else "open"
        _set_state(connection, row, state, now)
        connection.execute(update(assignments).where(assignments.c.id == row.id).values(expires=now + LEASE_SECONDS))
    return UndoResult(row.id, state)


def _load_assignment(connection: Connection, person: int, assignment: int) -> Row[Any]:
    """Load an assignment with its item and task. Raises UserError if it does not belong to this person."""
    query = select(assignments, items.c.task, tasks.c.name, tasks.c.kind, tasks.c.options).select_from(ASSIGNMENT_JOIN)
    row = connection.execute(
        query.where(assignments.c.id == assignment, assignments.c.person == person, ~persons.c.disabled)
    ).first()
    if row is None:
        raise UserError("there is no such question in your list", where=t("item {item}", assignment))
    return row


def _set_state(connection: Connection, row: Row[Any], state: str, now: float, reason: str | None = None) -> None:
    """Set an assignment's state and update the item's count. For a finished assignment, `expires` is when it ended."""
    connection.execute(
        update(assignments).where(assignments.c.id == row.id).values(state=state, expires=now, reason=reason)
    )
    is_done = state == "done"
    was_done = row.state == "done"
    if is_done != was_done:
        change = 1 if is_done else -1
        connection.execute(update(items).where(items.c.id == row.item).values(done=items.c.done + change))


def assign_next_dispute(
    engine: Engine, person: int, secret: bytes, now: float | None = None
) -> tuple[AssignedItem | None, int]:
    """Return an adjudicator's next disputed item (or None) and the number waiting.

    Nobody adjudicates an item that they annotated themselves.
    """
    if now is None:
        now = time.time()
    warm_disagreement_cache(engine)
    with locked_transaction(engine) as connection:
        waiting = find_disputed_items(connection, {task.id for task in list_person_tasks(connection, person)})
        rows = connection.execute(select(assignments).where(assignments.c.person == person))
        assigned = {row.item: row for row in rows}
        by_others = (assignments.c.state == DISPUTED, assignments.c.person != person, assignments.c.expires > now)
        unavailable = set(connection.scalars(select(assignments.c.item).where(*by_others)))
        unavailable.update(item for item, row in assigned.items() if row.state != DISPUTED)
        available = [item for item in waiting if item not in unavailable]
        if not available:
            return None, 0
        assignment = next((assigned[item].id for item in available if item in assigned), None)
        if assignment is None:
            assignment = _create_assignment(
                connection, available[0], person, secret, state=DISPUTED, expires=now + LEASE_SECONDS
            )
        return load_assigned_item(connection, assignment), len(available)


def _find_last_action(connection: Connection, person: int) -> tuple[int | None, Row[Any] | None]:
    """Return the assignment of a person's last action that was not undone, and the annotation that it replaced."""
    rows = select(judgements).join(assignments).where(assignments.c.person == person).order_by(judgements.c.id.desc())
    finished = connection.execute(rows.where(assignments.c.state.in_(ANNOTATED_STATES)))
    latest = next((row for row in _iter_not_undone(finished) if not row.key.startswith(IMPORTED_PREFIXES)), None)
    skips = select(assignments.c.id, assignments.c.expires).where(
        assignments.c.person == person, assignments.c.state == "skipped"
    )
    skipped = connection.execute(skips.order_by(assignments.c.expires.desc()).limit(1)).first()
    if skipped is not None and (latest is None or skipped.expires >= latest.created):
        return skipped.id, None
    if latest is None:
        return None, None
    _, *before = _iter_not_undone(connection.execute(rows.where(assignments.c.id == latest.assignment)))
    return latest.assignment, before[0] if before else None


def _iter_not_undone(rows: Result[Any]) -> Iterator[Row[Any]]:
    """Yield the annotation rows that were not undone. `rows` must be ordered newest first."""
    reopened = set[int]()
    pending_undos = Counter[int]()
    for row in rows:
        if row.assignment in reopened:
            continue
        if row.key.startswith(UNDO_PREFIX):
            if row.value is None:
                reopened.add(row.assignment)
            else:
                pending_undos[row.assignment] += 1
        elif pending_undos[row.assignment]:
            pending_undos[row.assignment] -= 1
        else:
            yield row
