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

from preftune.app.accounts import RowId, get_engine
from preftune.app.documents import get_project_documents
from preftune.app.security import API_PREFIX
from preftune.errors import UserError
from preftune.feedback import people
from preftune.feedback.annotation_rows import iter_annotations_after
from preftune.feedback.documents import add_context_to_item
from preftune.feedback.export import Aggregate, build_training_records, serialize_records
from preftune.feedback.images import load_image
from preftune.feedback.people import Person
from preftune.feedback.person_tasks import get_task_names
from preftune.feedback.progress import get_task_progress
from preftune.feedback.tasks import examples_to_items, extend_task, group_for_comparison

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
        "Make one in the app: People > Access for programs.",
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


def _import_items(request: Request, task: dict[str, Any], body: bytes, program: Person) -> JSONResponse:
    from preftune.data import formats
    from preftune.data.formats.files import resolve_sources
    from preftune.feedback import images

    engine = get_engine(request)
    facts = get_project_documents(request)
    read = formats.read_prompts if task["kind"] == "write" else formats.read
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / f"body{SUFFIX_BY_FIRST_BYTE.get(body.lstrip()[:1], '.csv')}"
        file.write_bytes(body)
        try:
            (source,) = resolve_sources(file)
            ready = Path(folder) / "ready"
            # API clients send images as `data:` URLs, so no name resolves to a file.
            rows, unseen = images.resolve_row_images(source.rows(), lambda name: None, ready)
            data = images.drop_records_with_broken_images(
                read(source._replace(rows=lambda: iter(rows)), images="named"), unseen
            )
            images.store_images(engine, ready)
        except UserError as problem:  # do not reveal paths on the server
            what, where, fix = (text.replace(f"{folder}/", "") for text in (problem.what, problem.where, problem.fix))
            raise UserError(what, where=where, fix=fix) from None
    new_items = (
        add_context_to_item(item, facts)
        for item in examples_to_items(group_for_comparison(data.examples, task["kind"]), task["kind"])
    )
    added = extend_task(engine, task["name"], task["kind"], new_items, source=ITEM_SOURCE, by=program.id)
    left_out = {formats.REASONS[reason].meaning: count for reason, count in data.dropped_by_reason().items()}
    if added.equal:
        left_out["all answers are equal"] = added.equal
    return JSONResponse({"added": added.new, "known": added.known, "left_out": left_out}, 201)
