"""What the models of a project must know: its documents, which they read before they answer."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import IO

from fastapi import APIRouter, HTTPException, Request
from fastapi.responses import Response
from starlette.concurrency import run_in_threadpool
from starlette.datastructures import UploadFile
from starlette.requests import ClientDisconnect

from preftune.data.facts import Facts
from preftune.errors import UserError
from preftune.feedback import known
from preftune.feedback.app.accounts import Admin, FormText, engine_of, go, note, show
from preftune.feedback.jobs.listing import entries
from preftune.feedback.people import Person
from preftune.feedback.uploads import LARGEST

router = APIRouter(prefix="/facts")
MOST_FILES = 100


def project_of(request: Request) -> Path:
    """The folder of the project."""
    return known.project_folder(engine_of(request), request.app.state.runs)


def facts_of(request: Request) -> Facts | None:
    """What the models of the project read before they answer; None where there is nothing."""
    return known.facts_of(project_of(request))


@router.get("")
def look(request: Request, person: Admin, q: str = "") -> Response:
    """The documents, and with a question the passages that stand before it."""
    return _page(request, person, q)


def _page(request: Request, person: Person, asked: str = "", errors: tuple[UserError, ...] = ()) -> Response:
    project, facts = project_of(request), facts_of(request)
    written = [one for one in entries(request.app.state.runs) if one.job and "writes" in one.job.details]
    return show(
        request,
        "facts.html",
        person,
        400 if errors else 200,
        documents=known.documents(project),
        facts=facts,
        errors=errors,
        asked=asked.strip(),
        found=facts.about(asked) if facts and asked.strip() else [],
        written=written,
        sentence=known.sentence_of(project),
        longest=known.LONGEST,
        largest=LARGEST,
        largest_document=known.LARGEST,
    )


@router.post("")
async def send(request: Request, person: Admin) -> Response:
    """Store documents. One with a name that is there takes the place of the old one; so does one that is sent `instead`."""
    try:
        async with request.form(max_files=MOST_FILES, max_fields=10) as form:
            files = [
                (one.filename, one.file)
                for one in form.getlist("files")
                if isinstance(one, UploadFile) and one.filename
            ]
            instead = str(form.get("instead", ""))
            errors = await run_in_threadpool(_keep, project_of(request), files, instead)
    except ClientDisconnect:
        raise HTTPException(413, "The files are too large.") from None
    if files:
        note(request, person, "added documents", {"documents": [name for name, _ in files]})
    return await run_in_threadpool(_page, request, person, "", errors) if errors else go("/facts")


def _keep(project: Path, files: Sequence[tuple[str, IO[bytes]]], instead: str) -> tuple[UserError, ...]:
    """Store what can be stored, and return what is wrong with the others."""
    errors = [] if files else [UserError("choose a file first")]
    for name, content in files:
        try:
            known.keep(project, name, content, instead)
        except UserError as error:
            errors.append(error)
    return tuple(errors)


@router.post("/remove")
def remove(request: Request, person: Admin, name: FormText) -> Response:
    """Delete a document."""
    known.remove(project_of(request), name)
    note(request, person, "removed a document", {"document": name})
    return go("/facts")


@router.post("/not-known")
def say_where_not_known(request: Request, person: Admin, sentence: FormText = "") -> Response:
    """Keep what is said where the documents have no answer."""
    known.say_where_not_known(project_of(request), sentence)
    return go("/facts")
