"""Pages to manage a project's documents, from which passages are retrieved (RAG) before a model answers."""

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
    """Return the project's folder."""
    return known.project_folder(engine_of(request), request.app.state.runs)


def facts_of(request: Request) -> Facts | None:
    """Return the project's searchable documents, or None if it has none."""
    return known.facts_of(project_of(request))


@router.get("")
def look(request: Request, person: Admin, q: str = "") -> Response:
    """Show the documents and, for a question `q`, the passages that are retrieved."""
    return _page(request, person, q)


def _page(request: Request, person: Person, question: str = "", errors: tuple[UserError, ...] = ()) -> Response:
    project = project_of(request)
    facts = facts_of(request)
    question_jobs = [run for run in entries(request.app.state.runs) if run.job and "writes" in run.job.details]
    return show(
        request,
        "facts.html",
        person,
        400 if errors else 200,
        documents=known.documents(project),
        facts=facts,
        errors=errors,
        asked=question.strip(),
        found=facts.about(question) if facts and question.strip() else [],
        written=question_jobs,
        sentence=known.sentence_of(project),
        longest=known.LONGEST,
        largest=LARGEST,
        largest_document=known.LARGEST,
    )


@router.post("")
async def send(request: Request, person: Admin) -> Response:
    """Store uploaded documents. An upload replaces the document of the same name, or the one named in `instead`."""
    try:
        async with request.form(max_files=MOST_FILES, max_fields=10) as form:
            files = [
                (upload.filename, upload.file)
                for upload in form.getlist("files")
                if isinstance(upload, UploadFile) and upload.filename
            ]
            instead = str(form.get("instead", ""))
            errors = await run_in_threadpool(_keep, project_of(request), files, instead)
    except ClientDisconnect:
        raise HTTPException(413, "The files are too large.") from None
    if files:
        note(request, person, "added documents", {"documents": [name for name, _ in files]})
    if errors:
        return await run_in_threadpool(_page, request, person, "", errors)
    return go("/facts")


def _keep(project: Path, files: Sequence[tuple[str, IO[bytes]]], instead: str) -> tuple[UserError, ...]:
    """Store the valid files and return the errors of the others."""
    if not files:
        return (UserError("choose a file first"),)
    errors = []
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
    """Save the reply that is used when the documents do not answer a question."""
    known.say_where_not_known(project_of(request), sentence)
    return go("/facts")
