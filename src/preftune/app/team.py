"""The team chat: anyone with the link can chat with the live model, without an account, and rate its answers."""

from __future__ import annotations

import hashlib
import json
import secrets
import sys
import time
from collections.abc import Generator
from contextlib import ExitStack, closing
from typing import Annotated, Any, Literal, NamedTuple
from urllib.parse import quote

from fastapi import APIRouter, Depends, Form, HTTPException, Request
from fastapi.responses import Response, StreamingResponse
from sqlalchemy import Engine
from starlette.types import Receive, Scope, Send

from preftune.app import model_choices
from preftune.app.accounts import Admin, FormText, browser_language, get_engine, record_event, redirect, render_response
from preftune.app.documents import get_project_documents
from preftune.app.markdown import render_markdown
from preftune.app.render import render_template
from preftune.app.team_answers import REGENERATE_TEMPERATURE, TeamAnswer, TeamQuestion, generate_answer
from preftune.app.try_model import (
    MAX_MESSAGE_LENGTH,
    TEMPERATURE,
    ChatAnswer,
    Conversation,
    parse_conversation,
    serialize_conversation,
)
from preftune.errors import UserError
from preftune.feedback.ab_guard import reject_candidate_if_worse
from preftune.feedback.database import get_setting, set_setting
from preftune.feedback.deployments import get_deployment, set_live_model
from preftune.feedback.exchanges import MAX_FEEDBACK_LENGTH, UnknownExchangeError, get_exchange, record_feedback
from preftune.feedback.retention import SECONDS_PER_DAY, delete_end_user, expire_exchanges, get_retention_days
from preftune.feedback.system_prompts import apply_system_prompt
from preftune.judges.completion import Reply
from preftune.language import t, use_language
from preftune.serving.backends import LocalModel, Waiting, get_backend
from preftune.serving.limits import VisitorLimiter

router = APIRouter(prefix="/take/team")
public_router = APIRouter(prefix="/team")
"""Routes for visitors with the link."""

TEAM_PAGE_SETTING = "page for the team"
RECORDING_SETTING = "record the team chat"
VISITOR_COOKIE = "preftune_visitor"
VISITOR_COOKIE_DAYS = 400
"""The longest that browsers allow. Visitors need the cookie to delete their chats."""
MESSAGES_PER_MINUTE = 20
MAX_WAITING_VISITORS = 24
"""Answers in progress. Each holds one of the server's 40 threads, and the other pages need some too."""
UPDATE_SECONDS = 0.05
"""The shortest time between two updates of a streamed answer, each of which renders all its Markdown."""
EXPIRY_SECONDS = 3600
RATINGS = {"up": 1, "down": -1, "none": 0}
NO_ANSWER_MESSAGE = "The assistant cannot answer right now. Try again in a minute."


class TeamPage(NamedTuple):
    """A project's team chat: the token in its link, and the run that answers if the project has no live model."""

    token: str
    run: str


def get_team_page(engine: Engine) -> TeamPage | None:
    """Return the project's team chat, or None if it is turned off."""
    stored = json.loads(get_setting(engine, TEAM_PAGE_SETTING) or "null")
    return TeamPage(*stored) if stored else None


def is_recording(engine: Engine) -> bool:
    """Return whether the project lead has turned on the recording of the team chat."""
    return get_setting(engine, RECORDING_SETTING) == "yes"


def expire_old_chats(request: Request) -> None:
    """Delete the conversations that are past the retention period, at most once an hour."""
    state = request.app.state
    if time.time() - state.last_expiry > EXPIRY_SECONDS:
        state.last_expiry = time.time()
        expire_exchanges(state.engine)


@router.post("")
def set_team_page(request: Request, person: Admin, run: FormText = "", on: FormText = "no") -> Response:
    """Turn the team chat on or off. Turning it on with a run makes that run's model live, and keeps the link."""
    engine = get_engine(request)
    page = get_team_page(engine)
    if on != "yes":
        set_setting(engine, TEAM_PAGE_SETTING, json.dumps(None))
        record_event(request, person, "closed the page for the team", {"run": run} if run else {})
    else:
        if run:
            set_live_model(engine, model_choices.locate_chat_model(request.app.state.runs, run), run, person.id)
        elif get_deployment(engine).live is None:
            raise UserError("no model is live yet", fix="Choose one first.")
        token = page.token if page else secrets.token_urlsafe(24)
        set_setting(engine, TEAM_PAGE_SETTING, json.dumps((token, run)))
        record_event(request, person, "opened the page for the team", {"run": run} if run else {})
    return redirect(f"/take?run={quote(run)}#team" if run else "/live#team")


class TeamLimits:
    """The rate limits of the team chat."""

    def __init__(self) -> None:
        # Two at a time, because a stopped answer holds its place until the model notices.
        self.visitors = VisitorLimiter(MESSAGES_PER_MINUTE, concurrent=2, total=MAX_WAITING_VISITORS)
        # A visitor can drop the cookie. A whole office may share one address, so this limit is wider.
        self.addresses = VisitorLimiter(10 * MESSAGES_PER_MINUTE)

    def admit(self, request: Request) -> ExitStack:
        """Count a message, and return a context manager that holds its place. Raises RateLimited if there is none."""
        with ExitStack() as places:
            places.enter_context(self.visitors.admit(_visitor_id(request)))
            places.enter_context(self.addresses.admit(_client_address(request)))
            return places.pop_all()


def _client_address(request: Request) -> str:
    return request.client.host if request.client else ""


def _visitor_id(request: Request) -> str:
    """Return a pseudonym, from which neither the cookie nor the address can be recovered without the project's key."""
    identity = request.cookies.get(VISITOR_COOKIE) or _client_address(request)
    digest = hashlib.sha256(b"visitor " + request.app.state.secret + identity.encode(errors="replace"))
    return f"visitor-{digest.hexdigest()[:16]}"


def _require_open_page(request: Request, token: str) -> TeamPage:
    page = get_team_page(get_engine(request))
    if page is None or not secrets.compare_digest(page.token.encode(), token.encode()):
        raise HTTPException(404, "This page is closed. Ask whoever sent you the link.")
    expire_old_chats(request)
    return page


OpenPage = Annotated[TeamPage, Depends(_require_open_page)]


def _parse_team_conversation(
    page: OpenPage, turns: FormText = "[]", answers: FormText = "[]", message: FormText = ""
) -> Conversation:
    talk = parse_conversation(page.run, turns, answers, message)
    if sum(len(turn.content) for turn in talk.turns) > MAX_MESSAGE_LENGTH:
        raise HTTPException(422, "This conversation is too long. Begin a new one.")
    if not talk.turns or talk.turns[-1].role != "user":
        raise HTTPException(422, "Write a message first.")
    return talk


TeamConversation = Annotated[Conversation, Depends(_parse_team_conversation)]


def _choose_model(request: Request, page: TeamPage) -> tuple[str, str, str]:
    """Return the name, location and system prompt of the model that answers this visitor."""
    model = get_deployment(get_engine(request)).choose_model(_visitor_id(request))
    if model is None:
        return page.run, model_choices.locate_chat_model(request.app.state.runs, page.run), ""
    return model.name, model.location, model.system_prompt


def _prepare_question(
    request: Request,
    page: OpenPage,
    talk: TeamConversation,
    keep: FormText = "",
    again: FormText = "",
    replaces: FormText = "",
) -> TeamQuestion:
    """Only a page with the recording notice sends `keep`, so one opened before recording began is not recorded."""
    engine = get_engine(request)
    name, location, system_prompt = _choose_model(request, page)
    return TeamQuestion(
        apply_system_prompt(talk.asked(), system_prompt),
        _visitor_id(request),
        name,
        get_backend(location)[1],
        get_project_documents(request),
        REGENERATE_TEMPERATURE if again else TEMPERATURE,
        record_in=engine if keep and is_recording(engine) else None,
        replaces=replaces,
    )


Question = Annotated[TeamQuestion, Depends(_prepare_question)]


@public_router.get("/{token}")
def show_team_chat(request: Request, page: OpenPage, deleted: bool = False) -> Response:
    """Show an empty chat, and load the model in the meantime."""
    _, model = get_backend(_choose_model(request, page)[1])
    if isinstance(model, LocalModel):
        model.wake()
    response = _render_team_chat(request, page, parse_conversation(page.run), deleted=deleted)
    response.set_cookie(
        VISITOR_COOKIE,
        request.cookies.get(VISITOR_COOKIE) or secrets.token_urlsafe(12),
        max_age=VISITOR_COOKIE_DAYS * SECONDS_PER_DAY,
        httponly=True,
        samesite="lax",
        secure=request.app.state.secure,
    )
    return response


@public_router.post("/{token}")
def send_message(
    request: Request, page: OpenPage, talk: TeamConversation, question: Question, keep: FormText = ""
) -> Response:
    """Show the conversation with its answer, for a browser without JavaScript."""
    if talk.answers:
        return _render_team_chat(request, page, talk, TeamAnswer(talk.answers[-1].text), keep=bool(keep))
    with request.app.state.team_limits.admit(request):
        try:
            *_, answer = generate_answer(question)
        except UserError as error:
            _log_failure(error)
            raise HTTPException(503, NO_ANSWER_MESSAGE) from None
    assert isinstance(answer, TeamAnswer)
    return _render_team_chat(request, page, talk, answer, keep=bool(keep))


class _CancellableStream(StreamingResponse):
    """JSON Lines from a generator, which is closed as soon as the visitor stops the answer or leaves."""

    def __init__(self, lines: Generator[str, None, None], place: ExitStack) -> None:
        super().__init__(lines, media_type="application/jsonl", headers={"X-Accel-Buffering": "no"})
        self._cleanup = place
        self._cleanup.callback(lines.close)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        with self._cleanup:
            await super().__call__(scope, receive, send)


@public_router.post("/{token}/words")
def stream_answer(request: Request, question: Question) -> Response:
    """Stream the answer as JSON Lines. The last line has the finished `message` as HTML, and its `id` if recorded."""
    place = request.app.state.team_limits.admit(request)
    return _CancellableStream(_stream_lines(question, browser_language(request)), place)


def _stream_lines(question: TeamQuestion, language: str) -> Generator[str, None, None]:
    last_text_sent = 0.0
    try:
        with closing(generate_answer(question)) as updates:
            for update in updates:
                if isinstance(update, Reply) and update.text:
                    if time.monotonic() - last_text_sent < UPDATE_SECONDS:
                        continue
                    last_text_sent = time.monotonic()
                yield json.dumps({"side": 0, **_describe_update(update, language)}) + "\n"
    except UserError as error:
        _log_failure(error)
        with use_language(language):
            line = json.dumps({"error": t(NO_ANSWER_MESSAGE)})
        yield line + "\n"


def _describe_update(update: Reply | TeamAnswer, language: str) -> dict[str, Any]:
    if isinstance(update, Waiting):
        return {"waiting": update.doing}
    if isinstance(update, Reply):
        return {"text": update.text, "cut": False, "sources": [], "html": render_markdown(update.text)}
    message = render_template("team_answer.html", language, reply=update)
    return {"text": update.text, "cut": update.cut, "sources": update.sources, "id": update.id, "message": message}


def _log_failure(error: UserError) -> None:
    """Print the reason for the operator. Visitors don't get it, because it may name paths and endpoints."""
    print(f"preftune app: the team's page: {error}", file=sys.stderr)


@public_router.post("/{token}/feedback")
def save_feedback(
    request: Request,
    page: OpenPage,
    completion_id: Annotated[str, Form(alias="id")] = "",
    rating: Annotated[Literal["up", "down", "none"] | None, Form()] = None,
    comment: Annotated[str | None, Form()] = None,
    correction: Annotated[str | None, Form()] = None,
) -> Response:
    """Store a thumb, a comment or a suggested answer for one of the visitor's own exchanges."""
    engine = get_engine(request)
    unknown = HTTPException(404, "This answer is no longer saved.")
    exchange = get_exchange(engine, completion_id)
    if exchange is None or exchange.end_user != _visitor_id(request):
        raise unknown
    if correction is not None:
        correction = correction.replace("\r\n", "\n")
        if correction.strip() == exchange.answer.strip():
            raise HTTPException(422, "Change the answer before you send it.")
    try:
        record_feedback(engine, completion_id, rating=RATINGS.get(rating or ""), comment=comment, correction=correction)
    except UnknownExchangeError:
        raise unknown from None
    if rating:
        reject_candidate_if_worse(engine)
    return Response(status_code=204)


@public_router.post("/{token}/forget")
def delete_own_chats(request: Request, page: OpenPage) -> Response:
    """Delete everything that was recorded of this visitor."""
    delete_end_user(get_engine(request), _visitor_id(request))
    return redirect(f"/team/{page.token}?deleted=1")


def _render_team_chat(
    request: Request,
    page: TeamPage,
    talk: Conversation,
    answer: TeamAnswer | None = None,
    *,
    keep: bool = True,
    deleted: bool = False,
) -> Response:
    engine = get_engine(request)
    live = get_deployment(engine).live  # both groups of an A/B test see the same name
    answers = [ChatAnswer(text=answer.text, cut=answer.cut)] if answer else []
    return render_response(
        request,
        "team.html",
        None,
        name=model_choices.model_title(request.app.state.runs, live.name if live else page.run),
        talk=talk,
        replies=[answer] if answer else [],
        remembered=serialize_conversation(Conversation(talk.run, talk.turns, answers, "", TEMPERATURE)),
        has_documents=get_project_documents(request) is not None,
        days=get_retention_days(engine) if is_recording(engine) else 0,
        keep=keep,
        deleted=deleted,
        per_minute=MESSAGES_PER_MINUTE,
        longest=MAX_MESSAGE_LENGTH,
        longest_feedback=MAX_FEEDBACK_LENGTH,
        address=f"/team/{page.token}",
    )
