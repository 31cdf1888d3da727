"""The HTTP API: what a program can do with a token. `docs/reference/http-api.md` describes it."""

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
"""Judgements in one answer."""
JSON_LINES = "application/jsonl"
SOURCE = "HTTP API"
"""Where items are from, as the page of their task says it."""
ENDINGS = {b"[": ".json", b"{": ".jsonl", b"P": ".xlsx"}
"""The kind of a file by its first character; any other is a CSV table."""


def _program(request: Request) -> Person:
    """As whom a program asks."""
    scheme, _, token = request.headers.get("authorization", "").partition(" ")
    person = people.user_of_token(engine_of(request), token.strip()) if scheme.lower() == "bearer" else None
    if person is None:
        raise HTTPException(401)
    if not request.app.state.api_requests.allows(people.hashed(token.strip())):
        raise HTTPException(429, "Too many requests. Wait a minute.")
    return person


Program = Annotated[Person, Depends(_program)]


class NewTask(BaseModel):
    """A task to be made."""

    model_config = ConfigDict(extra="forbid")

    name: str = Field(min_length=1, max_length=200)
    kind: str = "pair"
    overlap: int | None = Field(None, ge=1, le=1000)
    options: dict[str, Any] = {}
    guideline: str | None = None


@router.get("/tasks")
def list_tasks(request: Request, program: Program) -> JSONResponse:
    """Every task with its progress."""
    return JSONResponse(list(_tasks(engine_of(request))))


@router.post("/tasks")
def make_task(request: Request, program: Program, task: NewTask) -> JSONResponse:
    """Make a task; one that exists gets the settings that are given."""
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
    return JSONResponse(next(one for one in _tasks(engine) if one["name"] == task.name), 201 if is_new else 200)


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
    """Judgements behind the one with the id `since`, as JSON lines."""
    if task is not None:
        _task(request, task)
    lines = (
        json.dumps(one, ensure_ascii=False) + "\n" for one in judgements_after(engine_of(request), since, limit, task)
    )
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
    """Training records, as `preftune feedback export` writes them."""
    records, _ = records_of(
        engine_of(request),
        None if task is None else _task(request, task)["name"],
        aggregate,
        own_answers,
        newest_guideline,
    )
    return Response(as_file(records, to) if records else "", media_type=JSON_LINES)


@router.get("/pictures/{name}.webp")
def get_picture(request: Request, program: Program, name: str) -> Response:
    """A picture that records and judgements name."""
    content = content_of(engine_of(request), name)
    if content is None:
        raise HTTPException(404, "There is no such picture.")
    return Response(content, media_type="image/webp")


def error(status: int, what: str, where: str = "", fix: str = "") -> JSONResponse:
    """How the API says that something went wrong."""
    return JSONResponse({"what": what, "where": where, "fix": fix}, status)


def no_token() -> JSONResponse:
    """The answer to a request without a valid token."""
    return error(
        401,
        "the token is missing, or was revoked",
        "Authorization",
        "Make one in the app: People > Access for programs.",
    )


def misread(problem: RequestValidationError) -> JSONResponse:
    """What of a request is wrong."""
    first = problem.errors()[0]
    return error(
        422, first["msg"], ".".join(map(str, first["loc"][1:])), "docs/reference/http-api.md lists what can be sent."
    )


def _tasks(engine: Engine) -> Iterator[dict[str, Any]]:
    for one in task_progress(engine):
        counts = {"items": one.items, "overlap": one.overlap, "judgements": one.done, "needed": one.needed}
        yield {"id": one.id, "name": one.name, "kind": one.kind, **counts}


def _task(request: Request, task: int) -> dict[str, Any]:
    found = next((one for one in _tasks(engine_of(request)) if one["id"] == task), None)
    if found is None:
        raise HTTPException(404, "There is no such task.")
    return found


def _add(request: Request, task: dict[str, Any], body: bytes, program: Person) -> JSONResponse:
    from preftune.data import formats
    from preftune.data.formats.files import sources
    from preftune.feedback import pictures

    engine, facts = engine_of(request), facts_of(request)
    read = formats.read_prompts if task["kind"] == "write" else formats.read
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / f"body{ENDINGS.get(body.lstrip()[:1], '.csv')}"
        file.write_bytes(body)
        try:
            (source,), ready = sources(file), Path(folder) / "ready"
            rows, unseen = pictures.read(
                source.rows(), lambda name: None, ready
            )  # a program sends pictures as `data:` addresses
            data = pictures.without_unseen(read(source._replace(rows=lambda: iter(rows)), images="named"), unseen)
            pictures.store(engine, ready)
        except UserError as problem:  # the file's place on the server is nobody's business
            short = lambda text: text.replace(f"{folder}/", "")
            raise UserError(short(problem.what), where=short(problem.where), fix=short(problem.fix)) from None
    new = (told(item, facts) for item in items_of(together(data.examples, task["kind"]), task["kind"]))
    added = extend(engine, task["name"], task["kind"], new, source=SOURCE, by=program.id)
    left_out = {formats.REASONS[reason].meaning: count for reason, count in data.dropped_by_reason().items()}
    left_out |= {"all answers are equal": added.equal} if added.equal else {}
    return JSONResponse({"added": added.new, "known": added.known, "left_out": left_out}, 201)
