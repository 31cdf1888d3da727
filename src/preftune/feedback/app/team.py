"""A page for the team: a chat with a trained model for everybody who has the link, without an account."""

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
"""What somebody with the link sees."""

SETTING = "page for the team"
VISITOR = "preftune_visitor"
MOST = 8
"""Visitors who wait for an answer at once. The computer writes one answer at a time."""


class TeamPage(NamedTuple):
    """The page of a project: what its link ends with, and the run whose model answers."""

    token: str
    run: str


def team_page(engine: Engine) -> TeamPage | None:
    """None where it is switched off."""
    stored = json.loads(setting(engine, SETTING) or "null")
    return TeamPage(*stored) if stored else None


@router.post("")
def switch(request: Request, person: Admin, run: FormText, on: FormText = "no") -> Response:
    """Let this model answer on the page, or switch the page off. Another model takes over with the same link."""
    engine = engine_of(request)
    models(request, run)  # one that answers
    page = team_page(engine)
    new = (page.token if page else secrets.token_urlsafe(24), run) if on == "yes" else None
    set_setting(engine, SETTING, json.dumps(new))
    note(request, person, "opened the page for the team" if new else "closed the page for the team", {"run": run})
    return go(f"/take?run={quote(run)}#team")


class Queue:
    """Who waits for an answer: each visitor for one, and not too many."""

    def __init__(self) -> None:
        self._waiting, self._lock = set[str](), threading.Lock()

    @contextmanager
    def turn(self, visitor: str) -> Iterator[None]:
        """While an answer is written. Raises UserError where one must wait."""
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
    model, facts = models(request, run)[-1][1], facts_of(request)
    return [Checked(model, facts) if facts else model]


@open_router.get("/{token}")
def begin(request: Request, token: str) -> Response:
    """Write a first message, while the model is loaded."""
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
    """Show the talk with the answer. A page without script has none yet: then it waits for it."""
    talk = _talk(request, token, turns, answers, message)
    if not talk.answers:
        with request.app.state.queue.turn(_visitor(request)):
            talk = answered(request, talk, _model(request, talk.run))
    return _page(request, token, talk)


@open_router.post("/{token}/words")
def stream(
    request: Request, token: str, turns: FormText = "[]", answers: FormText = "[]", message: FormText = ""
) -> Response:
    """The answer while it is written."""
    talk = _talk(request, token, turns, answers, message)
    return written(request, talk, lambda: _model(request, talk.run), request.app.state.queue.turn(_visitor(request)))


def _page(request: Request, token: str, talk: Talk) -> Response:
    here, name = f"/team/{token}", choices.title(request.app.state.runs, talk.run)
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
        address=here,
        anew=here,
    )
