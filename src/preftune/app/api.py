"""The HTTP API, authenticated by bearer token. See `docs/reference/http-api.md`."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from fastapi import APIRouter, Depends, HTTPException, Query, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse, Response
from pydantic import BaseModel, ConfigDict, Field
from sqlalchemy import Engine
from starlette.concurrency import run_in_threadpool

from preftune.app.accounts import RowId, get_engine
from preftune.app.documents import get_project_documents
from preftune.app.security import API_PREFIX
from preftune.errors import UserError
from preftune.feedback import people
from preftune.feedback.ab_guard import reject_candidate_if_worse
from preftune.feedback.annotation_rows import iter_annotations_after
from preftune.feedback.documents import add_context_to_item
from preftune.feedback.exchanges import MAX_ID_LENGTH, Exchange, UnknownExchangeError, record_exchange, record_feedback
from preftune.feedback.export import Aggregate, build_training_records, serialize_records
from preftune.feedback.images import load_image
from preftune.feedback.people import Person
from preftune.feedback.person_tasks import get_task_names
from preftune.feedback.progress import get_task_progress
from preftune.feedback.retention import delete_end_user
from preftune.feedback.tasks import examples_to_items, extend_task, group_for_comparison

if TYPE_CHECKING:
    from preftune.data.formats.files import DataSource, SourceRow

router = APIRouter(prefix=API_PREFIX.rstrip("/"))
MAX_JUDGEMENTS_PER_RESPONSE = 10_000
JSON_LINES = "application/jsonl"
ITEM_SOURCE = "HTTP API"
"""The source that a task's page shows for items added through the API."""
SUFFIX_BY_FIRST_BYTE = {b"[": ".json", b"{": ".jsonl", b"P": ".xlsx"}
"""File type by the first byte of the request body. Anything else is read as CSV."""


def _authenticate_token(request: Request) -> Person:
    """Return the user of the request's bearer token, and apply the token's rate limit."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() != "bearer":
        raise HTTPException(401)
    person = people.authenticate_api_token(get_engine(request), token.strip())
    if person is None:
        raise HTTPException(401)
    if not request.app.state.api_requests.allows(people.hash_token(token.strip())):
        raise HTTPException(429, "Too many requests. Wait a minute.")
    return person


ApiUser = Annotated[Person, Depends(_authenticate_token)]


class NewTask(BaseModel):
    """The request body that creates a task."""

    model_config = ConfigDict(extra="forbid")

    name: str = Field(min_length=1, max_length=200)
    kind: str = "pair"
    overlap: int | None = Field(None, ge=1, le=1000)
    options: dict[str, Any] = {}
    guideline: str | None = None


Identifier = Annotated[str, Field(min_length=1, max_length=MAX_ID_LENGTH)]


class Turn(BaseModel):
    """A message in OpenAI's format."""

    model_config = ConfigDict(extra="allow")

    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: str | list[dict[str, Any]] | None = None


class NewExchange(BaseModel):
    """The request body that logs an answer of an assistant that runs elsewhere."""

    model_config = ConfigDict(extra="forbid")

    id: Identifier
    messages: list[Turn] = Field(min_length=1)
    answer: str
    model: Identifier
    user: Identifier | None = None
    regenerates: Identifier | None = None
    finished: bool = True
    unanswered: bool = False
    fallback: bool = False
    temperature: float | None = Field(default=None, ge=0, le=2)


class NewFeedback(BaseModel):
    """The request body with an end user's feedback on a logged answer."""

    model_config = ConfigDict(extra="forbid")

    id: Identifier
    rating: Literal[1, 0, -1, "up", "down"] | None = None
    comment: str | None = None
    correction: str | None = None
    user: Identifier | None = None


@router.post("/exchanges")
def log_exchange(request: Request, program: ApiUser, body: NewExchange) -> JSONResponse:
    """Log a prompt and its answer under a completion id. Sending the id again changes nothing."""
    turns = [turn.model_dump(include={"role", "content", "tool_calls"}) for turn in body.messages]
    details = body.model_dump(include={"regenerates", "finished", "unanswered", "fallback"})
    details["sampling"] = body.model_dump(include={"temperature"}, exclude_none=True)
    exchange = Exchange(body.id, turns, body.answer, body.model, end_user=body.user, source="api", **details)
    is_new = record_exchange(get_engine(request), exchange)
    return JSONResponse({"added": is_new}, 201 if is_new else 200)


@router.post("/feedback")
def add_feedback(request: Request, program: ApiUser, body: NewFeedback) -> JSONResponse:
    """Set the rating, comment or correction of a logged answer. Sending it again changes nothing."""
    rating = {"up": 1, "down": -1}[body.rating] if isinstance(body.rating, str) else body.rating
    texts = body.model_dump(include={"comment", "correction"})
    try:
        changed = record_feedback(get_engine(request), body.id, rating=rating, end_user=body.user, **texts)
    except UnknownExchangeError as error:
        return error_response(404, error.what, error.where, error.fix)
    if changed and rating is not None:
        reject_candidate_if_worse(get_engine(request))
    return JSONResponse({"changed": changed})


@router.delete("/users/{user:path}")
def delete_user_data(request: Request, program: ApiUser, user: str) -> JSONResponse:
    """Delete an end user's conversations and feedback."""
    deleted = delete_end_user(get_engine(request), user, program.id)
    return JSONResponse({"deleted": deleted.exchanges, "models": list(deleted.models), "remaining": deleted.remaining})


@router.post("/judgements")
async def add_judgements(
    request: Request, program: ApiUser, name: Annotated[str, Query(min_length=1, max_length=200)] = ITEM_SOURCE
) -> JSONResponse:
    """Import the votes in the body, in any format that `preftune feedback import` reads, into the task `name`."""
    return await run_in_threadpool(_import_votes, get_engine(request), name, await request.body(), program)


@router.get("/tasks")
def list_tasks(request: Request, program: ApiUser) -> JSONResponse:
    """List all tasks with their progress."""
    return JSONResponse(list(_describe_tasks(get_engine(request))))


@router.post("/tasks")
def create_or_update_task(request: Request, program: ApiUser, task: NewTask) -> JSONResponse:
    """Create a task, or apply the given settings to an existing one."""
    engine = get_engine(request)
    is_new = task.name not in get_task_names(engine).values()
    extend_task(
        engine,
        task.name,
        task.kind,
        (),
        overlap=task.overlap,
        options=task.options,
        guideline=task.guideline,
        by=program.id,
    )
    description = next(row for row in _describe_tasks(engine) if row["name"] == task.name)
    return JSONResponse(description, 201 if is_new else 200)


@router.post("/tasks/{task}/items")
async def add_items(request: Request, program: ApiUser, task: RowId) -> JSONResponse:
    """Add the records in the body, in any format that `preftune feedback add` reads."""
    return await run_in_threadpool(_import_items, request, _require_task(request, task), await request.body(), program)


@router.get("/judgements")
def list_judgements(
    request: Request,
    program: ApiUser,
    since: Annotated[int, Query(ge=0, lt=2**31)] = 0,
    limit: Annotated[int, Query(ge=1, le=MAX_JUDGEMENTS_PER_RESPONSE)] = 1000,
    task: int | None = None,
) -> Response:
    """List the annotations with an id greater than `since`, as JSON Lines."""
    if task is not None:
        _require_task(request, task)
    annotations = iter_annotations_after(get_engine(request), since, limit, task)
    lines = (json.dumps(annotation, ensure_ascii=False) + "\n" for annotation in annotations)
    return Response("".join(lines), media_type=JSON_LINES)


@router.get("/records")
def list_records(
    request: Request,
    program: ApiUser,
    task: int | None = None,
    aggregate: Aggregate = "soft",
    to: str = "preftune",
    own_answers: bool = False,
    newest_guideline: bool = False,
) -> Response:
    """Return training records in the format of `preftune feedback export`."""
    task_name = None
    if task is not None:
        task_name = _require_task(request, task)["name"]
    records, _ = build_training_records(get_engine(request), task_name, aggregate, own_answers, newest_guideline)
    return Response(serialize_records(records, to) if records else "", media_type=JSON_LINES)


@router.get("/pictures/{name}.webp")
def get_picture(request: Request, program: ApiUser, name: str) -> Response:
    """Return an image that a record or an annotation refers to."""
    content = load_image(get_engine(request), name)
    if content is None:
        raise HTTPException(404, "There is no such picture.")
    return Response(content, media_type="image/webp")


def error_response(status: int, what: str, where: str = "", fix: str = "") -> JSONResponse:
    """Return an error in the API's JSON format."""
    return JSONResponse({"what": what, "where": where, "fix": fix}, status)


def unauthorized_response() -> JSONResponse:
    """Return the 401 response to a request without a valid token."""
    return error_response(
        401,
        "the token is missing, or was revoked",
        "Authorization",
        "Create one in the app: People > API access.",
    )


def validation_error_response(problem: RequestValidationError) -> JSONResponse:
    """Return a 422 response that describes the first validation error."""
    first = problem.errors()[0]
    return error_response(
        422, first["msg"], ".".join(map(str, first["loc"][1:])), "docs/reference/http-api.md lists what can be sent."
    )


def _describe_tasks(engine: Engine) -> Iterator[dict[str, Any]]:
    for task in get_task_progress(engine):
        counts = {"items": task.items, "overlap": task.overlap, "judgements": task.done, "needed": task.needed}
        yield {"id": task.id, "name": task.name, "kind": task.kind, **counts}


def _require_task(request: Request, task_id: int) -> dict[str, Any]:
    for task in _describe_tasks(get_engine(request)):
        if task["id"] == task_id:
            return task
    raise HTTPException(404, "There is no such task.")


@contextmanager
def _save_body(body: bytes) -> Iterator[Path]:
    """Write a request body to a temporary file. Errors about the file do not reveal paths on the server."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / f"body{SUFFIX_BY_FIRST_BYTE.get(body.lstrip()[:1], '.csv')}"
        file.write_bytes(body)
        try:
            yield file
        except UserError as problem:
            what, where, fix = (text.replace(f"{folder}/", "") for text in (problem.what, problem.where, problem.fix))
            raise UserError(what, where=where, fix=fix) from None


def _load_body_rows(file: Path) -> tuple[DataSource, list[SourceRow], dict[str, str]]:
    """Return a body's source, its rows, and the images that cannot be displayed. The others go to `ready` beside it."""
    from preftune.data.formats.files import resolve_sources
    from preftune.feedback import images

    (source,) = resolve_sources(file)
    # API clients send images as `data:` URLs, so no name resolves to a file.
    rows, unseen = images.resolve_row_images(source.rows(), lambda name: None, file.with_name("ready"))
    return source, rows, unseen


def _import_votes(engine: Engine, name: str, body: bytes, program: Person) -> JSONResponse:
    from preftune.feedback import images
    from preftune.feedback.importers.chats import import_chat_export, read_chat_export
    from preftune.feedback.importers.read import parse_annotation_rows
    from preftune.feedback.imports import import_annotations

    with _save_body(body) as file:
        chats = read_chat_export([file])
        if chats is not None:
            result = import_chat_export(engine, chats, program.id)
            counts = {"added": result.new, "updated": result.updated, "known": result.known}
            return JSONResponse({**counts, "left_out": result.left_out}, 201)
        _, rows, unseen = _load_body_rows(file)
        imported = parse_annotation_rows({file.name: rows}, unseen=unseen)
        images.store_images(engine, file.with_name("ready"))
    new, known = import_annotations(engine, name, imported.judged, ITEM_SOURCE, program.id)
    return JSONResponse({"added": new, "known": known, "left_out": imported.left_out}, 201)


def _import_items(request: Request, task: dict[str, Any], body: bytes, program: Person) -> JSONResponse:
    from preftune.data import formats
    from preftune.feedback import images

    engine = get_engine(request)
    facts = get_project_documents(request)
    read = formats.read_prompts if task["kind"] == "write" else formats.read
    with _save_body(body) as file:
        source, rows, unseen = _load_body_rows(file)
        data = images.drop_records_with_broken_images(
            read(source._replace(rows=lambda: iter(rows)), images="named"), unseen
        )
        images.store_images(engine, file.with_name("ready"))
    new_items = (
        add_context_to_item(item, facts)
        for item in examples_to_items(group_for_comparison(data.examples, task["kind"]), task["kind"])
    )
    added = extend_task(engine, task["name"], task["kind"], new_items, source=ITEM_SOURCE, by=program.id)
    left_out = {formats.REASONS[reason].meaning: count for reason, count in data.dropped_by_reason().items()}
    if added.equal:
        left_out["all answers are equal"] = added.equal
    thumbs = sum(len(example.responses) == 1 and example.responses[0].label is not None for example in data.examples)
    if thumbs:
        left_out["thumbs are votes: send them to POST /judgements"] = thumbs
    return JSONResponse({"added": added.new, "known": added.known, "left_out": left_out}, 201)
