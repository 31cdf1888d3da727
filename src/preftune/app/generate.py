"""Pages that generate responses from one or two models and turn them into pairs for blind annotation."""

from __future__ import annotations

import re
import shutil
from collections import defaultdict
from pathlib import Path
from typing import Any

from fastapi import APIRouter, HTTPException, Request
from fastapi.responses import Response
from starlette.concurrency import run_in_threadpool

from preftune.app import model_choices
from preftune.app.accounts import Admin, FormText, JobStarter, get_engine, record_event, redirect, render_response
from preftune.app.documents import get_project_documents
from preftune.app.forms import save_questions, text_fields
from preftune.app.questions import copy_questions, read_questions
from preftune.errors import UserError
from preftune.evaluation.reports import side_by_side
from preftune.feedback.database import get_project_address
from preftune.feedback.people import Person
from preftune.feedback.progress import get_task_progress
from preftune.feedback.uploads import Upload, open_upload
from preftune.launch import background
from preftune.launch.background import JOB_FILE

router = APIRouter(prefix="/generate")

INTEGER_FIELDS = {"overlap": (1, 1, 20), "n": (0, 0, 9), "max_new_tokens": (512, 1, 8192)}
"""The form's integer fields, as (default, minimum, maximum)."""


@router.get("")
def show_generation(request: Request, person: Admin, job: str = "", written: str = "", upload: str = "") -> Response:
    """Show the form, or the progress and responses of `job`.

    `written` names a job that generated questions from the project's documents. `upload` is the token of an upload
    whose questions have one answer each.
    """
    if job:
        return _render_progress(request, person, job)
    single_answers = _open_single_answer_upload(request, upload)
    chosen = single_answers.choices if single_answers else {}
    name = str(chosen.get("name", ""))
    overlap = str(chosen.get("overlap", ""))
    return _render_form(request, person, {"name": name, "overlap": overlap, "written": written, "upload": upload})


@router.post("")
async def start_generation(request: Request, person: JobStarter) -> Response:
    """Start a background job in which the models answer the questions."""
    fields = await request.form(max_files=1, max_fields=30)
    given = text_fields(fields)
    folder = await run_in_threadpool(
        model_choices.create_unique_folder, request.app.state.runs, f"answers {given.get('name', '')}"
    )
    try:
        questions = await save_questions(folder, fields)
        if questions is None and given.get("written"):
            questions = await run_in_threadpool(copy_questions, request.app.state.runs, given["written"], folder)
        if questions is None:
            upload = _open_single_answer_upload(request, given.get("upload", ""))
            if upload:
                questions = Path(shutil.copy(upload.with_one_answer, folder / "questions.jsonl"))
        if questions is None:
            raise UserError(
                "there is no question yet", fix="Write one on each line, or give a table with a column of questions."
            )
        command = _build_command(request, given, questions, folder)
    except UserError as error:
        shutil.rmtree(folder)
        return await run_in_threadpool(_render_form, request, person, given, error)
    name = command[command.index("--name") + 1]
    background.start(folder, name, [command], {"generates": name, "page": f"/generate?job={folder.name}"})
    record_event(request, person, "let models answer", {"task": name})
    return redirect(f"/generate?job={folder.name}")


@router.post("/stop")
def stop_generation(request: Request, person: Admin, job: FormText) -> Response:
    """Stop the job. The responses so far are kept."""
    background.stop_job(_require_job_folder(request, job))
    return redirect(f"/generate?job={job}")


@router.post("/continue")
def resume_generation(request: Request, person: JobStarter, job: FormText) -> Response:
    """Resume a stopped job."""
    background.resume_job(_require_job_folder(request, job))
    return redirect(f"/generate?job={job}")


def _build_command(request: Request, form: dict[str, str], questions: Path, folder: Path) -> list[str]:
    """Build the `preftune feedback generate` arguments for the form. Raises UserError if the form is invalid."""
    chosen = [model_choices.parse_model_choice(request.app.state.runs, form, slot) for slot in (1, 2)]
    models = list(dict.fromkeys(filter(None, chosen)))
    if not models:
        raise UserError(
            "no model is chosen", fix="Choose one, or write a folder or the id of a model on the Hugging Face Hub."
        )
    numbers: dict[str, int] = {}
    for name, (default, minimum, maximum) in INTEGER_FIELDS.items():
        text = form.get(name, "").strip() or str(default)
        if not (text.isascii() and text.isdigit() and minimum <= int(text) <= maximum):
            raise UserError("this number cannot be used", where=name, fix="Correct it, or leave it empty.")
        numbers[name] = int(text)
    temperature = form.get("temperature", "").strip() or "0.8"
    if not re.fullmatch(r"\d(\.\d{1,3})?", temperature, re.ASCII):
        raise UserError("this number cannot be used", where="temperature", fix="Correct it, or leave it empty.")
    name = form.get("name", "").strip()[:80] or folder.name
    if any(task.name == name and task.kind != "pair" for task in get_task_progress(get_engine(request))):
        raise UserError(
            "there is a task of this name already in which people do something else", fix="Choose another name."
        )
    arguments = ["feedback", "generate", str(questions)]
    for model in models:
        arguments += ["--model", model]
    arguments += ["--name", name, "--overlap", str(numbers["overlap"]), "--temperature", temperature]
    arguments += ["--max-new-tokens", str(numbers["max_new_tokens"])]
    if numbers["n"]:
        arguments += ["-n", str(numbers["n"])]
    if form.get("upload"):
        arguments.append("--second")
    facts = get_project_documents(request)
    if facts:
        arguments += ["--facts", str(facts.path)]
    return [*arguments, "--output", str(folder), "--project", get_project_address(get_engine(request))]


def _render_form(request: Request, person: Person, given: dict[str, str], mistake: UserError | None = None) -> Response:
    runs: Path = request.app.state.runs
    status = 400 if mistake else 200
    generated_count = 0
    if given.get("written"):
        generated_count = len(read_questions(runs, given["written"]))
    single_answer_count = 0
    upload = _open_single_answer_upload(request, given.get("upload", ""))
    if upload:
        single_answer_count = len(upload.with_one_answer.read_bytes().splitlines())
    given = defaultdict(str, given)  # a field that nobody filled in is empty
    return render_response(
        request,
        "generate.html",
        person,
        status,
        models=model_choices.list_model_choices(runs),
        given=given,
        mistake=mistake,
        may_start=request.app.state.training,
        written=generated_count,
        alone=single_answer_count,
        reads=get_project_documents(request) is not None,
    )


def _open_single_answer_upload(request: Request, token: str) -> Upload | None:
    """Open an upload with one answer per question. Returns None without a token, and raises a 404 if it is gone."""
    if not token:
        return None
    upload = open_upload(get_engine(request), token)
    if upload is None or not upload.with_one_answer.is_file():
        raise HTTPException(
            404, "These files were used already, or have waited for more than a day. Upload them again."
        )
    return upload


def _render_progress(request: Request, person: Person, name: str) -> Response:
    folder = _require_job_folder(request, name)
    job = background.load_job(folder)
    answers = side_by_side.read_side_by_side(folder)
    task = next(
        (row for row in get_task_progress(get_engine(request)) if row.name == job.details.get("generates")), None
    )
    values: dict[str, Any] = {
        "job": job,
        "name": name,
        "found": answers,
        "task": task if job.state == "finished" else None,
    }
    return render_response(request, "generating.html", person, **values)


def _require_job_folder(request: Request, name: str) -> Path:
    """Return the folder of a job that this page started, or raise a 404."""
    runs: Path = request.app.state.runs
    if not re.fullmatch(r"[\w.-]+", name) or name.startswith(".") or not (runs / name / JOB_FILE).is_file():
        raise HTTPException(404, "There is no such run.")
    return runs / name
