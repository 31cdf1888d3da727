"""The inbox page: the project lead reviews what users disliked, suggested, or got no answer to."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import replace
from datetime import date, datetime, timedelta
from typing import Annotated, Any, Literal, get_args
from urllib.parse import urlencode

from fastapi import APIRouter, Depends, HTTPException, Query, Request
from fastapi.responses import Response
from starlette.datastructures import FormData

from preftune.app.accounts import Admin, FormText, JobStarter, get_engine, redirect, render_response
from preftune.app.forms import text_fields
from preftune.app.team import expire_old_chats, is_recording
from preftune.errors import UserError
from preftune.feedback import inbox, topics
from preftune.feedback.database import start_in_worker
from preftune.feedback.exchanges import MAX_FEEDBACK_LENGTH
from preftune.feedback.inbox import PAGE_SIZE, InboxFilter, InboxView
from preftune.feedback.retention import delete_end_user
from preftune.language import t

router = APIRouter(prefix="/inbox")

Action = Literal["keep", "correct", "send", "discard", "reopen"]
Count = Annotated[int, Query(ge=0, lt=2**31)]
OPEN_VIEWS = ("open", "down", "unanswered", "suggested")
"""The views in which everything awaits review."""


def _parse_filters(
    view: InboxView = "open",
    search: str = "",
    user: str = "",
    model: str = "",
    since: str = "",
    until: str = "",
    topic: Annotated[int, Query(ge=topics.OTHER_TOPIC, lt=2**31)] = 0,
    page: Annotated[int, Query(ge=1, lt=2**20)] = 1,
) -> dict[str, Any]:
    texts = {"search": search.replace("\0", "").strip()[:200], "user": user, "model": model}
    return {"view": view, **texts, "since": since, "until": until, "topic": topic, "page": page}


Filters = Annotated[dict[str, Any], Depends(_parse_filters)]


def _build_query(filters: Mapping[str, Any], **changes: Any) -> str:
    return urlencode({name: value for name, value in {**filters, **changes}.items() if value})


def _parse_day(text: str, days_later: int = 0) -> float | None:
    """Return the start of a day in the server's time zone, in which the page shows times."""
    if not text:
        return None
    try:
        return datetime.combine(date.fromisoformat(text) + timedelta(days_later), datetime.min.time()).timestamp()
    except (ValueError, OverflowError):
        raise UserError(t("{word!r} is no date", text[:40]), fix="Write it like 2026-03-14.") from None


def _build_filter(filters: Mapping[str, Any], grouping: topics.Grouping | None) -> InboxFilter:
    days = _parse_day(filters["since"]), _parse_day(filters["until"], days_later=1)
    narrowed = InboxFilter(filters["search"], filters["user"], filters["model"], *days)
    if not filters["topic"]:
        return narrowed
    members = topics.get_topic_members(grouping, filters["topic"])
    if filters["topic"] == topics.OTHER_TOPIC:
        return replace(narrowed, without=members)
    return replace(narrowed, only=members)


@router.get("")
def show_inbox(
    request: Request,
    person: Admin,
    filters: Filters,
    done: Action | Literal["forget", "import", ""] = "",
    count: Count = 0,
    unchanged: Count = 0,
    task: Count = 0,
    undo: str = "",
) -> Response:
    """Show one page of the inbox, and the outcome of the last action."""
    engine = get_engine(request)
    expire_old_chats(request)
    loaded = time.time()
    process = getattr(request.app.state, "grouping", None)
    exit_code = process.poll() if process else 0  # poll first: the process stores its result before it exits
    grouping = topics.load_grouping(engine)
    narrowed = _build_filter(filters, grouping)
    total, exchanges = inbox.list_inbox(engine, filters["view"], page=filters["page"], filters=narrowed)
    last = max(1, -(-total // PAGE_SIZE))
    outcome = {"done": done, "count": count, "unchanged": unchanged, "task": task, "undo": undo}
    if filters["page"] > last:  # the last action emptied this page
        return redirect(f"/inbox?{_build_query(filters, page=last, **outcome)}")
    if filters["topic"] and done and not total:  # or this topic
        return redirect(f"/inbox?{_build_query(filters, topic=0, **outcome)}")
    any_topic = replace(narrowed, only=None, without=())
    models = inbox.list_answering_models(engine)
    is_open = filters["view"] in OPEN_VIEWS
    return render_response(
        request,
        "inbox.html",
        person,
        exchanges=exchanges,
        total=total,
        counts=inbox.count_inbox(engine, any_topic),
        filters=filters,
        models=models,
        is_open=is_open,
        grouping=grouping,
        topics=topics.list_topics(engine, grouping, filters["view"], any_topic) if grouping and is_open else [],
        is_grouping=exit_code is None,
        grouping_failed=bool(exit_code),
        may_group=request.app.state.training,
        last=last,
        loaded=loaded,
        query=lambda **changes: _build_query(filters, **changes),
        outcome=outcome,
        deletion=getattr(request.app.state, "deletion", []) if done == "forget" else [],
        recording=is_recording(engine),
        longest=MAX_FEEDBACK_LENGTH,
    )


@router.post("/topics")
def group_by_topic(request: Request, person: JobStarter, filters: Filters) -> Response:
    """Start grouping the open conversations, in a process of its own because it needs PyTorch."""
    state = request.app.state
    process = getattr(state, "grouping", None)
    if process is None or process.poll() is not None:
        state.grouping = start_in_worker(topics.group_inbox, get_engine(request))
    return redirect(f"/inbox?{_build_query(filters, topic=0, page=0)}")


async def _read_form(request: Request, person: Admin) -> FormData:
    return await request.form(max_fields=4 * PAGE_SIZE)


@router.post("")
def review_exchanges(
    request: Request, person: Admin, filters: Filters, form: Annotated[FormData, Depends(_read_form)]
) -> Response:
    """Apply an action to the selected exchanges. The button on a single exchange sends `ACTION:ID`."""
    engine = get_engine(request)
    fields = text_fields(form)
    action, _, single = fields.get("action", "").partition(":")
    if action not in get_args(Action):
        raise HTTPException(422, "There is no such action.")
    ids = _parse_ids([single] if single else form.getlist("id"))
    if fields.get("everything") and not single and action != "correct":
        ids = _select_everything(request, filters, fields["everything"])
    outcome: dict[str, Any] = {}
    if action == "correct":
        answers = _collect_corrections(fields, ids)
        outcome = {"count": inbox.correct_exchanges(engine, answers, person.id), "unchanged": len(ids) - len(answers)}
    elif action == "send":
        outcome["task"], outcome["count"] = inbox.send_to_annotators(engine, ids, person.id)
    elif action == "keep":
        outcome["count"] = inbox.keep_exchanges(engine, ids, person.id)
    elif action == "discard":
        outcome["count"] = inbox.discard_exchanges(engine, ids, person.id)
    else:
        outcome["count"] = inbox.reopen_exchanges(engine, ids, person.id)
    # Reopening undoes only the first review of a conversation, and the ids have to fit into a URL.
    is_first_review = filters["view"] in OPEN_VIEWS and outcome["count"] == len(ids)
    if action in ("keep", "discard") and is_first_review and len(ids) <= PAGE_SIZE:
        outcome["undo"] = " ".join(map(str, sorted(ids)))
    return redirect(f"/inbox?{_build_query(filters, done=action, **outcome)}")


def _select_everything(request: Request, filters: Mapping[str, Any], loaded: str) -> set[int]:
    """Return the matching conversations on all pages, as they were when the reviewer's page was `loaded`."""
    try:
        seen = float(loaded)
    except ValueError:
        raise HTTPException(422, "This form cannot be read. Reload the page.") from None
    engine = get_engine(request)
    narrowed = replace(_build_filter(filters, topics.load_grouping(engine)), unchanged_since=seen)
    return set(inbox.select_exchange_ids(engine, filters["view"], narrowed))


def _parse_ids(values: list[Any]) -> set[int]:
    texts = map(str, values)
    ids = {int(text) for text in texts if text.isascii() and text.isdigit() and len(text) < 10}
    if not ids:
        raise UserError("nothing is selected", fix="Select at least one conversation.")
    return ids


def _collect_corrections(fields: Mapping[str, str], ids: set[int]) -> dict[int, str]:
    """Return the better answers as the reviewer saw or wrote them. Empty fields correct nothing."""
    texts = {number: fields.get(f"answer-{number}", "").strip() for number in ids}
    answers = {number: text for number, text in texts.items() if text}
    if not answers:
        raise UserError("a corrected answer is empty", fix="Write the answer that the assistant should have given.")
    return answers


@router.post("/forget")
def delete_user(request: Request, person: Admin, user: FormText) -> Response:
    """Delete everything that was recorded of one user."""
    deleted = delete_end_user(get_engine(request), user, person.id)
    request.app.state.deletion = deleted.describe()  # too long for a URL
    return redirect(f"/inbox?done=forget&count={deleted.exchanges}")
