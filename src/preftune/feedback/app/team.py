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

from preftune.errors import UserError
from preftune.feedback.app import choices
from preftune.feedback.app.accounts import Admin, FormText, engine_of, go, note, show
from preftune.feedback.app.facts import facts_of
from preftune.feedback.app.speakers import Checked, LocalModel, Speaker
from preftune.feedback.app.try_model import LONGEST, Talk, answered, models, remembered, talk_of, written
from preftune.feedback.database import set_setting, setting

router = APIRouter(prefix="/take/team")
open_router = APIRouter(prefix="/team")
"""Routes for visitors with the link."""

SETTING = "page for the team"
VISITOR = "preftune_visitor"
MOST = 8
"""The maximum number of visitors waiting for an answer. Answers are generated one at a time."""


class TeamPage(NamedTuple):
    """A project's team chat: the token in its link, and the run whose model answers."""

    token: str
    run: str


def team_page(engine: Engine) -> TeamPage | None:
    """Return the project's team chat, or None if it is turned off."""
    stored = json.loads(setting(engine, SETTING) or "null")
    return TeamPage(*stored) if stored else None


@router.post("")
def switch(request: Request, person: Admin, run: FormText, on: FormText = "no") -> Response:
    """Turn the team chat on with this run's model, or turn it off. Switching models keeps the link."""
    engine = engine_of(request)
    models(request, run)  # raises unless the run has a language model
    page = team_page(engine)
    if on == "yes":
        token = page.token if page else secrets.token_urlsafe(24)
        set_setting(engine, SETTING, json.dumps((token, run)))
        note(request, person, "opened the page for the team", {"run": run})
    else:
        set_setting(engine, SETTING, json.dumps(None))
        note(request, person, "closed the page for the team", {"run": run})
    return go(f"/take?run={quote(run)}#team")


class Queue:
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
            if len(self._waiting) >= MOST:
                raise UserError("many people ask at this moment", fix="Try again in a minute.")
            self._waiting.add(visitor)
        try:
            yield
        finally:
            self._waiting.discard(visitor)


def _visitor(request: Request) -> str:
    return request.cookies.get(VISITOR) or (request.client.host if request.client else "")


def _run(request: Request, token: str) -> str:
    page = team_page(engine_of(request))
    if page is None or not secrets.compare_digest(page.token.encode(), token.encode()):
        raise HTTPException(404, "This page is closed. Ask whoever sent you the link.")
    return page.run


def _talk(request: Request, token: str, turns: str, answers: str, message: str) -> Talk:
    talk = talk_of(_run(request, token), turns, answers, message)
    if sum(len(turn.content) for turn in talk.turns) > LONGEST:
        raise HTTPException(422, "This conversation is too long. Begin a new one.")
    return talk


def _model(request: Request, run: str) -> list[Speaker]:
    _, model = models(request, run)[-1]
    facts = facts_of(request)
    if facts:
        return [Checked(model, facts)]
    return [model]


@open_router.get("/{token}")
def begin(request: Request, token: str) -> Response:
    """Show an empty chat, and load the model in the meantime."""
    run = _run(request, token)
    _, model = models(request, run)[-1]
    if isinstance(model, LocalModel):
        model.wake()
    page = _page(request, token, talk_of(run))
    if VISITOR not in request.cookies:
        page.set_cookie(
            VISITOR, secrets.token_urlsafe(12), httponly=True, samesite="lax", secure=request.app.state.secure
        )
    return page


@open_router.post("/{token}")
def say(
    request: Request, token: str, turns: FormText = "[]", answers: FormText = "[]", message: FormText = ""
) -> Response:
    """Show the conversation with its answer. Without JavaScript, the answer is generated here instead of streamed."""
    talk = _talk(request, token, turns, answers, message)
    if not talk.answers:
        with request.app.state.queue.turn(_visitor(request)):
            talk = answered(request, talk, _model(request, talk.run))
    return _page(request, token, talk)


@open_router.post("/{token}/words")
def stream(
    request: Request, token: str, turns: FormText = "[]", answers: FormText = "[]", message: FormText = ""
) -> Response:
    """Stream the answer."""
    talk = _talk(request, token, turns, answers, message)
    return written(request, talk, lambda: _model(request, talk.run), request.app.state.queue.turn(_visitor(request)))


def _page(request: Request, token: str, talk: Talk) -> Response:
    address = f"/team/{token}"
    name = choices.title(request.app.state.runs, talk.run)
    return show(
        request,
        "team.html",
        None,
        talk=talk,
        names=[name],
        instead=[],
        remembered=remembered(talk),
        saved=False,
        longest=LONGEST,
        address=address,
        anew=address,
    )
