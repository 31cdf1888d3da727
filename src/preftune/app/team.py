"""The team chat: anyone with the link can chat with a trained model, without an account."""

from __future__ import annotations

import json
import secrets
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import quote

from fastapi import APIRouter, HTTPException, Request
from fastapi.responses import Response
from sqlalchemy import Engine

from preftune.app import model_choices
from preftune.app.accounts import Admin, FormText, get_engine, record_event, redirect, render_response
from preftune.app.documents import get_project_documents
from preftune.app.try_model import (
    MAX_MESSAGE_LENGTH,
    Conversation,
    complete_conversation,
    get_before_after_backends,
    parse_conversation,
    serialize_conversation,
    stream_answers,
)
from preftune.errors import UserError
from preftune.feedback.database import get_setting, set_setting
from preftune.serving.backends import ChatBackend, GroundedBackend, LocalModel

router = APIRouter(prefix="/take/team")
public_router = APIRouter(prefix="/team")
"""Routes for visitors with the link."""

TEAM_PAGE_SETTING = "page for the team"
VISITOR_COOKIE = "preftune_visitor"
MAX_WAITING_VISITORS = 8
"""The maximum number of visitors waiting for an answer. Answers are generated one at a time."""


class TeamPage(NamedTuple):
    """A project's team chat: the token in its link, and the run whose model answers."""

    token: str
    run: str


def get_team_page(engine: Engine) -> TeamPage | None:
    """Return the project's team chat, or None if it is turned off."""
    stored = json.loads(get_setting(engine, TEAM_PAGE_SETTING) or "null")
    return TeamPage(*stored) if stored else None


@router.post("")
def set_team_page(request: Request, person: Admin, run: FormText, on: FormText = "no") -> Response:
    """Turn the team chat on with this run's model, or turn it off. Switching models keeps the link."""
    engine = get_engine(request)
    get_before_after_backends(request, run)  # raises unless the run has a language model
    page = get_team_page(engine)
    if on == "yes":
        token = page.token if page else secrets.token_urlsafe(24)
        set_setting(engine, TEAM_PAGE_SETTING, json.dumps((token, run)))
        record_event(request, person, "opened the page for the team", {"run": run})
    else:
        set_setting(engine, TEAM_PAGE_SETTING, json.dumps(None))
        record_event(request, person, "closed the page for the team", {"run": run})
    return redirect(f"/take?run={quote(run)}#team")


class VisitorQueue:
    """Limit pending answers to one per visitor and `MAX_WAITING_VISITORS` in total."""

    def __init__(self) -> None:
        self._waiting: set[str] = set()
        self._lock = threading.Lock()

    @contextmanager
    def turn(self, visitor: str) -> Iterator[None]:
        """Hold the visitor's slot while an answer is generated. Raises UserError if no slot is available."""
        with self._lock:
            if visitor in self._waiting:
                raise UserError(
                    "your last question is still being answered", fix="Wait for the answer, then ask again."
                )
            if len(self._waiting) >= MAX_WAITING_VISITORS:
                raise UserError("many people ask at this moment", fix="Try again in a minute.")
            self._waiting.add(visitor)
        try:
            yield
        finally:
            self._waiting.discard(visitor)


def _visitor_id(request: Request) -> str:
    return request.cookies.get(VISITOR_COOKIE) or (request.client.host if request.client else "")


def _require_shared_run(request: Request, token: str) -> str:
    page = get_team_page(get_engine(request))
    if page is None or not secrets.compare_digest(page.token.encode(), token.encode()):
        raise HTTPException(404, "This page is closed. Ask whoever sent you the link.")
    return page.run


def _parse_team_conversation(request: Request, token: str, turns: str, answers: str, message: str) -> Conversation:
    talk = parse_conversation(_require_shared_run(request, token), turns, answers, message)
    if sum(len(turn.content) for turn in talk.turns) > MAX_MESSAGE_LENGTH:
        raise HTTPException(422, "This conversation is too long. Begin a new one.")
    return talk


def _team_backends(request: Request, run: str) -> list[ChatBackend]:
    _, model = get_before_after_backends(request, run)[-1]
    facts = get_project_documents(request)
    if facts:
        return [GroundedBackend(model, facts)]
    return [model]


@public_router.get("/{token}")
def show_team_chat(request: Request, token: str) -> Response:
    """Show an empty chat, and load the model in the meantime."""
    run = _require_shared_run(request, token)
    _, model = get_before_after_backends(request, run)[-1]
    if isinstance(model, LocalModel):
        model.wake()
    page = _render_team_chat(request, token, parse_conversation(run))
    if VISITOR_COOKIE not in request.cookies:
        page.set_cookie(
            VISITOR_COOKIE, secrets.token_urlsafe(12), httponly=True, samesite="lax", secure=request.app.state.secure
        )
    return page


@public_router.post("/{token}")
def send_message(
    request: Request, token: str, turns: FormText = "[]", answers: FormText = "[]", message: FormText = ""
) -> Response:
    """Show the conversation with its answer. Without JavaScript, the answer is generated here instead of streamed."""
    talk = _parse_team_conversation(request, token, turns, answers, message)
    if not talk.answers:
        with request.app.state.queue.turn(_visitor_id(request)):
            talk = complete_conversation(request, talk, _team_backends(request, talk.run))
    return _render_team_chat(request, token, talk)


@public_router.post("/{token}/words")
def stream_answer(
    request: Request, token: str, turns: FormText = "[]", answers: FormText = "[]", message: FormText = ""
) -> Response:
    """Stream the answer."""
    talk = _parse_team_conversation(request, token, turns, answers, message)
    return stream_answers(
        request, talk, lambda: _team_backends(request, talk.run), request.app.state.queue.turn(_visitor_id(request))
    )


def _render_team_chat(request: Request, token: str, talk: Conversation) -> Response:
    address = f"/team/{token}"
    name = model_choices.model_title(request.app.state.runs, talk.run)
    return render_response(
        request,
        "team.html",
        None,
        talk=talk,
        names=[name],
        instead=[],
        remembered=serialize_conversation(talk),
        saved=False,
        longest=MAX_MESSAGE_LENGTH,
        address=address,
        anew=address,
    )
