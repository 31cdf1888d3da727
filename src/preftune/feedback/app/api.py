"""The HTTP API, authenticated by bearer token. See `docs/reference/http-api.md`."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any

from fastapi import APIRouter, Depends, HTTPException, Query, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse, Response
from pydantic import BaseModel, ConfigDict, Field
from sqlalchemy import Engine
from starlette.concurrency import run_in_threadpool

from preftune.errors import UserError
from preftune.feedback import people
from preftune.feedback.app.accounts import Id, engine_of
from preftune.feedback.app.facts import facts_of
from preftune.feedback.app.security import API
from preftune.feedback.export import Aggregate, as_file, records_of
from preftune.feedback.judgements import judgements_after
from preftune.feedback.known import told
from preftune.feedback.people import Person
from preftune.feedback.person_tasks import task_names
from preftune.feedback.pictures import content_of
from preftune.feedback.progress import task_progress
from preftune.feedback.tasks import extend, items_of, together

router = APIRouter(prefix=API.rstrip("/"))
MOST_LINES = 10_000
JSON_LINES = "application/jsonl"
SOURCE = "HTTP API"
"""The source that a task's page shows for items added through the API."""
ENDINGS = {b"[": ".json", b"{": ".jsonl", b"P": ".xlsx"}
"""File type by the first byte of the request body. Anything else is read as CSV."""


def _program(request: Request) -> Person:
    """Return the user of the request's bearer token, and apply the token's rate limit."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() != "bearer":
        raise HTTPException(401)
    person = people.user_of_token(engine_of(request), token.strip())
    if person is None:
        raise HTTPException(401)
    if not request.app.state.api_requests.allows(people.hashed(token.strip())):
        raise HTTPException(429, "Too many requests. Wait a minute.")
    return person


Program = Annotated[Person, Depends(_program)]


class NewTask(BaseModel):
    """The request body that creates a task."""

    model_config = ConfigDict(extra="forbid")

    name: str = Field(min_length=1, max_length=200)
    kind: str = "pair"
    overlap: int | None = Field(None, ge=1, le=1000)
    options: dict[str, Any] = {}
    guideline: str | None = None


@router.get("/tasks")
def list_tasks(request: Request, program: Program) -> JSONResponse:
    """List all tasks with their progress."""
    return JSONResponse(list(_tasks(engine_of(request))))


@router.post("/tasks")
def make_task(request: Request, program: Program, task: NewTask) -> JSONResponse:
    """Create a task, or apply the given settings to an existing one."""
    engine = engine_of(request)
    is_new = task.name not in task_names(engine).values()
    extend(
        engine,
        task.name,
        task.kind,
        (),
        overlap=task.overlap,
        options=task.options,
        guideline=task.guideline,
        by=program.id,
    )
    description = next(row for row in _tasks(engine) if row["name"] == task.name)
    return JSONResponse(description, 201 if is_new else 200)


@router.post("/tasks/{task}/items")
async def add_items(request: Request, program: Program, task: Id) -> JSONResponse:
    """Add the records in the body, in any format that `preftune feedback add` reads."""
    return await run_in_threadpool(_add, request, _task(request, task), await request.body(), program)


@router.get("/judgements")
def list_judgements(
    request: Request,
    program: Program,
    since: Annotated[int, Query(ge=0, lt=2**31)] = 0,
    limit: Annotated[int, Query(ge=1, le=MOST_LINES)] = 1000,
    task: int | None = None,
) -> Response:
    """List the annotations with an id greater than `since`, as JSON Lines."""
    if task is not None:
        _task(request, task)
    annotations = judgements_after(engine_of(request), since, limit, task)
    lines = (json.dumps(annotation, ensure_ascii=False) + "\n" for annotation in annotations)
    return Response("".join(lines), media_type=JSON_LINES)


@router.get("/records")
def list_records(
    request: Request,
    program: Program,
    task: int | None = None,
    aggregate: Aggregate = "soft",
    to: str = "preftune",
    own_answers: bool = False,
    newest_guideline: bool = False,
) -> Response:
    """Return training records in the format of `preftune feedback export`."""
    task_name = None
    if task is not None:
        task_name = _task(request, task)["name"]
    records, _ = records_of(engine_of(request), task_name, aggregate, own_answers, newest_guideline)
    return Response(as_file(records, to) if records else "", media_type=JSON_LINES)


@router.get("/pictures/{name}.webp")
def get_picture(request: Request, program: Program, name: str) -> Response:
    """Return an image that a record or an annotation refers to."""
    content = content_of(engine_of(request), name)
    if content is None:
        raise HTTPException(404, "There is no such picture.")
    return Response(content, media_type="image/webp")


def error(status: int, what: str, where: str = "", fix: str = "") -> JSONResponse:
    """Return an error in the API's JSON format."""
    return JSONResponse({"what": what, "where": where, "fix": fix}, status)


def no_token() -> JSONResponse:
    """Return the 401 response to a request without a valid token."""
    return error(
        401,
        "the token is missing, or was revoked",
        "Authorization",
        "Make one in the app: People > Access for programs.",
    )


def misread(problem: RequestValidationError) -> JSONResponse:
    """Return a 422 response that describes the first validation error."""
    first = problem.errors()[0]
    return error(
        422, first["msg"], ".".join(map(str, first["loc"][1:])), "docs/reference/http-api.md lists what can be sent."
    )


def _tasks(engine: Engine) -> Iterator[dict[str, Any]]:
    for task in task_progress(engine):
        counts = {"items": task.items, "overlap": task.overlap, "judgements": task.done, "needed": task.needed}
        yield {"id": task.id, "name": task.name, "kind": task.kind, **counts}


def _task(request: Request, task_id: int) -> dict[str, Any]:
    for task in _tasks(engine_of(request)):
        if task["id"] == task_id:
            return task
    raise HTTPException(404, "There is no such task.")


def _add(request: Request, task: dict[str, Any], body: bytes, program: Person) -> JSONResponse:
    from preftune.data import formats
    from preftune.data.formats.files import sources
    from preftune.feedback import pictures

    engine = engine_of(request)
    facts = facts_of(request)
    read = formats.read_prompts if task["kind"] == "write" else formats.read
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / f"body{ENDINGS.get(body.lstrip()[:1], '.csv')}"
        file.write_bytes(body)
        try:
            (source,) = sources(file)
            ready = Path(folder) / "ready"
            # API clients send images as `data:` URLs, so no name resolves to a file.
            rows, unseen = pictures.read(source.rows(), lambda name: None, ready)
            data = pictures.without_unseen(read(source._replace(rows=lambda: iter(rows)), images="named"), unseen)
            pictures.store(engine, ready)
        except UserError as problem:  # do not reveal paths on the server
            what, where, fix = (text.replace(f"{folder}/", "") for text in (problem.what, problem.where, problem.fix))
            raise UserError(what, where=where, fix=fix) from None
    new_items = (told(item, facts) for item in items_of(together(data.examples, task["kind"]), task["kind"]))
    added = extend(engine, task["name"], task["kind"], new_items, source=SOURCE, by=program.id)
    left_out = {formats.REASONS[reason].meaning: count for reason, count in data.dropped_by_reason().items()}
    if added.equal:
        left_out["all answers are equal"] = added.equal
    return JSONResponse({"added": added.new, "known": added.known, "left_out": left_out}, 201)
