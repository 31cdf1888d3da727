"""The inbox page: the project lead reviews what users disliked, suggested, or got no answer to."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Literal, get_args
from urllib.parse import urlencode

from fastapi import APIRouter, Depends, HTTPException, Query, Request
from fastapi.responses import Response
from starlette.datastructures import FormData

from preftune.app.accounts import Admin, FormText, get_engine, redirect, render_response
from preftune.app.forms import text_fields
from preftune.app.team import expire_old_chats, is_recording
from preftune.errors import UserError
from preftune.feedback import inbox
from preftune.feedback.exchanges import MAX_FEEDBACK_LENGTH
from preftune.feedback.inbox import PAGE_SIZE, InboxView
from preftune.feedback.retention import delete_end_user

router = APIRouter(prefix="/inbox")

Action = Literal["correct", "send", "discard", "reopen"]
Count = Annotated[int, Query(ge=0, lt=2**31)]


def _parse_filters(
    view: InboxView = "open", search: str = "", user: str = "", page: Annotated[int, Query(ge=1, lt=2**20)] = 1
) -> dict[str, Any]:
    return {"view": view, "search": search.replace("\0", "").strip()[:200], "user": user, "page": page}


Filters = Annotated[dict[str, Any], Depends(_parse_filters)]


def _build_query(filters: Mapping[str, Any], **changes: Any) -> str:
    return urlencode({name: value for name, value in {**filters, **changes}.items() if value})


@router.get("")
def show_inbox(
    request: Request,
    person: Admin,
    filters: Filters,
    done: Action | Literal["forget", "import", ""] = "",
    count: Count = 0,
    unchanged: Count = 0,
    task: Count = 0,
    models: str = "",
) -> Response:
    """Show one page of the inbox, and the outcome of the last action."""
    engine = get_engine(request)
    expire_old_chats(request)
    total, exchanges = inbox.list_inbox(
        engine, filters["view"], search=filters["search"], end_user=filters["user"], page=filters["page"]
    )
    last = max(1, -(-total // PAGE_SIZE))
    outcome = {"done": done, "count": count, "unchanged": unchanged, "task": task, "models": models}
    if filters["page"] > last:  # the last action emptied this page
        return redirect(f"/inbox?{_build_query(filters, page=last, **outcome)}")
    return render_response(
        request,
        "inbox.html",
        person,
        exchanges=exchanges,
        total=total,
        counts=inbox.count_inbox(engine),
        filters=filters,
        last=last,
        query=lambda **changes: _build_query(filters, **changes),
        outcome=outcome,
        recording=is_recording(engine),
        longest=MAX_FEEDBACK_LENGTH,
    )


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
    outcome = {}
    if action == "correct":
        answers = _collect_corrections(fields, ids)
        outcome = {"count": inbox.correct_exchanges(engine, answers, person.id), "unchanged": len(ids) - len(answers)}
    elif action == "send":
        outcome["task"], outcome["count"] = inbox.send_to_annotators(engine, ids, person.id)
    elif action == "discard":
        outcome["count"] = inbox.discard_exchanges(engine, ids, person.id)
    else:
        outcome["count"] = inbox.reopen_exchanges(engine, ids, person.id)
    return redirect(f"/inbox?{_build_query(filters, done=action, **outcome)}")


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
    outcome = {"done": "forget", "count": deleted.exchanges, "models": ", ".join(deleted.models)}
    return redirect(f"/inbox?{_build_query(outcome)}")
