"""The authenticated routes of `serve --record`: feedback on an answer, and the deletion of a user's data."""

from __future__ import annotations

import logging
import os
import secrets
from typing import Literal

from fastapi import Depends, FastAPI, HTTPException, Request
from fastapi.responses import Response
from pydantic import BaseModel, ConfigDict, Field, StrictInt
from sqlalchemy.exc import SQLAlchemyError

from preftune.errors import UserError
from preftune.feedback.ab_guard import reject_candidate_if_worse
from preftune.feedback.ab_test import describe_anonymous_ratings
from preftune.feedback.exchanges import UnknownExchangeError, get_exchange, record_feedback
from preftune.feedback.people import authenticate_api_token
from preftune.feedback.retention import delete_end_user
from preftune.language import t, translate_for_terminal
from preftune.serving.access import FEEDBACK_KEY_VARIABLE as FEEDBACK_KEY_VARIABLE
from preftune.serving.recording import Recorder, get_choice_id
from preftune.serving.responses import AsciiJsonResponse, build_error_response

log = logging.getLogger(__name__)


class FeedbackRequest(BaseModel):
    """Feedback on an answer. Parts that are left out keep their value."""

    model_config = ConfigDict(extra="forbid")

    id: str = Field(min_length=1)
    choice: int = Field(default=0, ge=0)
    rating: StrictInt | Literal["up", "down"] | None = None
    comment: str | None = None
    correction: str | None = None
    user: str | None = None


def add_feedback_routes(api: FastAPI, recorder: Recorder) -> None:
    """Add the routes that take feedback and delete a user's data. They answer only after the change is on disk."""
    key = os.environ.get(FEEDBACK_KEY_VARIABLE, "").strip()
    has_warned = False

    def authenticate(request: Request) -> int | None:
        """Return the id of the token's owner, or None for the server's key."""
        scheme, _, token = request.headers.get("authorization", "").partition(" ")
        token = token.strip() if scheme.lower() == "bearer" else ""
        if key and secrets.compare_digest(token.encode(), key.encode()):
            return None
        person = authenticate_api_token(recorder.engine, token) if token else None
        if person is None:
            fix = t(
                "Send the header `Authorization: Bearer TOKEN`, with {variable} or an API token.", FEEDBACK_KEY_VARIABLE
            )
            raise HTTPException(401, str(UserError("this route needs a valid token", fix=fix)))
        return person.id

    def warn_if_anonymous(feedback: FeedbackRequest) -> None:
        nonlocal has_warned
        if has_warned or feedback.user:
            return
        exchange = get_exchange(recorder.engine, get_choice_id(feedback.id, feedback.choice))
        if exchange is not None and exchange.end_user is None:
            has_warned = True
            log.warning(translate_for_terminal(describe_anonymous_ratings(recorder.engine)))

    @api.post("/v1/feedback", dependencies=[Depends(authenticate)])
    def take_feedback(feedback: FeedbackRequest) -> Response:
        try:
            changed = _store_feedback(recorder, feedback)
        except UnknownExchangeError as error:
            return build_error_response(str(error), 404, param="id", code="completion_not_found")
        if changed and feedback.rating is not None:
            reject_candidate_if_worse(recorder.engine)
            warn_if_anonymous(feedback)
        return AsciiJsonResponse({"object": "feedback", "id": feedback.id, "changed": changed})

    @api.delete("/v1/users/{user:path}")
    def delete_user(user: str, person: int | None = Depends(authenticate)) -> Response:
        _require_flushed(recorder)
        deleted = delete_end_user(recorder.engine, user, person)
        return AsciiJsonResponse({"user": user, "deleted": deleted.exchanges, "models": deleted.models})

    @api.exception_handler(SQLAlchemyError)
    def handle_database_error(request: Request, error: SQLAlchemyError) -> Response:
        return build_error_response(_describe_unavailable(), 503)


def _require_flushed(recorder: Recorder) -> None:
    if not recorder.flush():
        raise HTTPException(503, _describe_unavailable())


def _describe_unavailable() -> str:
    return str(UserError("the project cannot be written at the moment", fix="Nothing was saved. Try again later."))


def _store_feedback(recorder: Recorder, feedback: FeedbackRequest) -> bool:
    rating = feedback.rating
    if isinstance(rating, str):
        rating = 1 if rating == "up" else -1

    def store() -> bool:
        return record_feedback(
            recorder.engine,
            get_choice_id(feedback.id, feedback.choice),
            rating=rating,
            comment=feedback.comment,
            correction=feedback.correction,
            end_user=feedback.user,
        )

    try:
        return store()
    except UnknownExchangeError:  # it may still be in the queue
        _require_flushed(recorder)
        return store()
