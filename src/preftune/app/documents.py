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

from preftune.app.accounts import Admin, FormText, get_engine, record_event, redirect, render_response
from preftune.data.retrieval import Retriever
from preftune.errors import UserError
from preftune.feedback import documents
from preftune.feedback.people import Person
from preftune.feedback.uploads import MAX_UPLOAD_BYTES
from preftune.launch.listing import list_run_entries

router = APIRouter(prefix="/facts")
MAX_FILES = 100


def get_project_folder(request: Request) -> Path:
    """Return the project's folder."""
    return documents.get_project_folder(get_engine(request), request.app.state.runs)


def get_project_documents(request: Request) -> Retriever | None:
    """Return the project's searchable documents, or None if it has none."""
    return documents.open_project_retriever(get_project_folder(request))


@router.get("")
def show_documents(request: Request, person: Admin, q: str = "") -> Response:
    """Show the documents and, for a question `q`, the passages that are retrieved."""
    return _render_documents(request, person, q)


def _render_documents(
    request: Request, person: Person, question: str = "", errors: tuple[UserError, ...] = ()
) -> Response:
    project = get_project_folder(request)
    facts = get_project_documents(request)
    question_jobs = [run for run in list_run_entries(request.app.state.runs) if run.job and "writes" in run.job.details]
    return render_response(
        request,
        "facts.html",
        person,
        400 if errors else 200,
        documents=documents.list_documents(project),
        facts=facts,
        keywords_only=bool(facts and facts.describe_fallback()),
        errors=errors,
        asked=question.strip(),
        found=facts.about(question) if facts and question.strip() else [],
        written=question_jobs,
        sentence=documents.get_fallback_reply(project),
        longest=documents.MAX_FALLBACK_LENGTH,
        largest=MAX_UPLOAD_BYTES,
        largest_document=documents.MAX_DOCUMENT_BYTES,
    )


@router.post("")
async def upload_documents(request: Request, person: Admin) -> Response:
    """Store uploaded documents. An upload replaces the document of the same name, or the one named in `instead`."""
    try:
        async with request.form(max_files=MAX_FILES, max_fields=10) as form:
            files = [
                (upload.filename, upload.file)
                for upload in form.getlist("files")
                if isinstance(upload, UploadFile) and upload.filename
            ]
            instead = str(form.get("instead", ""))
            errors = await run_in_threadpool(_store_documents, get_project_folder(request), files, instead)
    except ClientDisconnect:
        raise HTTPException(413, "The files are too large.") from None
    if files:
        record_event(request, person, "added documents", {"documents": [name for name, _ in files]})
    if errors:
        return await run_in_threadpool(_render_documents, request, person, "", errors)
    return redirect("/facts")


def _store_documents(project: Path, files: Sequence[tuple[str, IO[bytes]]], instead: str) -> tuple[UserError, ...]:
    """Store the valid files and return the errors of the others."""
    if not files:
        return (UserError("choose a file first"),)
    errors = []
    for name, content in files:
        try:
            documents.save_document(project, name, content, instead)
        except UserError as error:
            errors.append(error)
    documents.index_in_background(project)
    return tuple(errors)


@router.post("/remove")
def remove_document(request: Request, person: Admin, name: FormText) -> Response:
    """Delete a document."""
    documents.delete_document(get_project_folder(request), name)
    record_event(request, person, "removed a document", {"document": name})
    return redirect("/facts")


@router.post("/not-known")
def save_fallback_reply(request: Request, person: Admin, sentence: FormText = "") -> Response:
    """Save the reply that is used when the documents do not answer a question."""
    documents.set_fallback_reply(get_project_folder(request), sentence)
    return redirect("/facts")
