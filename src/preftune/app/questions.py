"""Synthetic questions and answers: a model generates them from the project's documents, and the lead edits them."""

from __future__ import annotations

import json
import re
import shutil
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from fastapi import APIRouter, HTTPException, Request
from fastapi.responses import Response
from starlette.concurrency import run_in_threadpool

from preftune.app import model_choices
from preftune.app.accounts import Admin, FormText, JobStarter, record_event, redirect, render_response
from preftune.app.documents import get_project_documents
from preftune.app.forms import text_fields
from preftune.errors import UserError
from preftune.feedback.people import Person
from preftune.launch import background
from preftune.launch.background import JOB_FILE
from preftune.utils.durable import write_atomically

router = APIRouter(prefix="/facts/questions")

QUESTIONS_FILE = "questions.jsonl"
DEFAULT_QUESTION_COUNT = 50
MAX_QUESTION_COUNT = 300
EMPTY_ROWS = 3
"""The number of blank rows in which the user can add questions."""


class GeneratedQuestion(NamedTuple):
    """A question, its reference answer, and the document that they come from."""

    question: str
    answer: str = ""
    source: str = ""


def read_questions(runs: Path, job: str) -> list[GeneratedQuestion]:
    """Read a job's questions. The list is empty until the model has generated them."""
    file = _require_job_folder(runs, job) / QUESTIONS_FILE
    if not file.is_file():
        return []
    rows = map(json.loads, file.read_text(encoding="utf-8").splitlines())
    return [
        GeneratedQuestion(row["prompt"], row.get("reference_answer") or "", row.get("meta", {}).get("source", ""))
        for row in rows
    ]


def _write_questions(file: Path, questions: list[GeneratedQuestion]) -> None:
    lines = []
    for question in questions:
        row: dict[str, object] = {"prompt": question.question}
        if question.answer:
            row["reference_answer"] = question.answer
        row["meta"] = {"source": question.source}
        lines.append(json.dumps(row, ensure_ascii=False) + "\n")
    write_atomically(file, "".join(lines).encode("utf-8", "replace"))


def copy_questions(runs: Path, job: str, folder: Path) -> Path | None:
    """Copy a job's questions to `folder`, so that later edits do not affect them. Returns None if there are none."""
    if not read_questions(runs, job):
        return None
    return Path(shutil.copy(_require_job_folder(runs, job) / QUESTIONS_FILE, folder / QUESTIONS_FILE))


@router.get("")
def show_questions(request: Request, person: Admin, job: str = "", saved: bool = False) -> Response:
    """Show the form to choose a model or, for `job`, its progress or its questions."""
    if not job:
        return _render_form(request, person, {})
    background_job = background.load_job(_require_job_folder(request.app.state.runs, job))
    if background_job.state != "finished":
        return render_response(request, "questions_wait.html", person, job=background_job)
    written = read_questions(request.app.state.runs, job)
    return render_response(
        request, "questions.html", person, job=background_job, written=written, empty=EMPTY_ROWS, saved=saved
    )


@router.post("")
async def start_question_job(request: Request, person: JobStarter) -> Response:
    """Start a background job in which a model generates questions."""
    given = text_fields(await request.form(max_files=0, max_fields=10))
    try:
        words = await run_in_threadpool(_build_command, request, given)
    except UserError as error:
        return await run_in_threadpool(_render_form, request, person, given, error)
    folder = await run_in_threadpool(model_choices.create_unique_folder, request.app.state.runs, "questions")
    page = f"/facts/questions?job={folder.name}"
    background.start(
        folder,
        "Questions to your documents",
        [[*words, "--output", str(folder / QUESTIONS_FILE)]],
        {"writes": QUESTIONS_FILE, "page": page},
    )
    record_event(request, person, "let a model write questions", {"run": folder.name})
    return redirect(page)


def _build_command(request: Request, given: Mapping[str, str]) -> list[str]:
    facts = get_project_documents(request)
    model = model_choices.parse_model_choice(request.app.state.runs, given, 1)
    if facts is None:
        raise UserError("there are no documents yet", fix="Upload some first.")
    if not model:
        raise UserError(
            "no model is chosen", fix="Choose one, or write a folder or the id of a model on the Hugging Face Hub."
        )
    count = given.get("n", "").strip() or str(DEFAULT_QUESTION_COUNT)
    if not (count.isascii() and count.isdigit() and 1 <= int(count) <= MAX_QUESTION_COUNT):
        raise UserError("this number cannot be used", where="n", fix="Correct it, or leave it empty.")
    return ["questions", str(facts.path), "--model", model, "-n", count]


def _render_form(
    request: Request, person: Person, given: Mapping[str, str], mistake: UserError | None = None
) -> Response:
    state = request.app.state
    status = 400 if mistake else 200
    return render_response(
        request,
        "questions_start.html",
        person,
        status,
        models=model_choices.list_model_choices(state.runs),
        given=defaultdict(str, given),
        mistake=mistake,
        may_start=state.training,
        usual=DEFAULT_QUESTION_COUNT,
        most=MAX_QUESTION_COUNT,
        has_facts=get_project_documents(request) is not None,
    )


@router.post("/save")
async def save_edited_questions(request: Request, person: Admin) -> Response:
    """Save the edited table. Unchecked rows and rows without a question are removed."""
    form = text_fields(await request.form(max_files=0, max_fields=5 * (MAX_QUESTION_COUNT + 100)))
    job = form.get("job", "")
    rows = []
    for name in form:
        suffix = name.removeprefix("question-")
        if re.fullmatch(r"question-\d{1,4}", name, re.ASCII) and form.get(f"use-{suffix}"):
            cells = [form.get(f"{field}-{int(suffix)}", "") for field in ("question", "answer", "source")]
            rows.append(GeneratedQuestion(*(cell.replace("\r\n", "\n").strip() for cell in cells)))
    file = _require_job_folder(request.app.state.runs, job) / QUESTIONS_FILE
    await run_in_threadpool(_write_questions, file, [row for row in rows if row.question])
    if form.get("then") == "answer":
        return redirect(f"/generate?written={job}")
    return redirect(f"/facts/questions?job={job}&saved=1")


@router.post("/stop")
def stop_question_job(request: Request, person: Admin, job: FormText) -> Response:
    """Stop the job."""
    background.stop_job(_require_job_folder(request.app.state.runs, job))
    return redirect(f"/facts/questions?job={job}")


@router.post("/continue")
def resume_question_job(request: Request, person: JobStarter, job: FormText) -> Response:
    """Resume a stopped job."""
    background.resume_job(_require_job_folder(request.app.state.runs, job))
    return redirect(f"/facts/questions?job={job}")


def _require_job_folder(runs: Path, name: str) -> Path:
    """Return the folder of a job that this page started, or raise a 404."""
    folder = runs / name
    if not re.fullmatch(r"questions(-\d{1,6})?", name, re.ASCII) or not (folder / JOB_FILE).is_file():
        raise HTTPException(404, "There is no such run.")
    if "writes" not in background.load_job(folder).details:
        raise HTTPException(404, "There is no such run.")
    return folder
