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

from preftune.errors import UserError
from preftune.feedback.app import choices
from preftune.feedback.app.accounts import Admin, FormText, Starter, go, note, show
from preftune.feedback.app.facts import facts_of
from preftune.feedback.app.forms import texts_in
from preftune.feedback.jobs import background
from preftune.feedback.jobs.background import JOB_FILE
from preftune.feedback.people import Person
from preftune.runs.durable import replace_file

router = APIRouter(prefix="/facts/questions")

FILE = "questions.jsonl"
USUAL = 50
MOST = 300
EMPTY = 3
"""The number of blank rows in which the user can add questions."""


class Written(NamedTuple):
    """A question, its reference answer, and the document that they come from."""

    question: str
    answer: str = ""
    source: str = ""


def read(runs: Path, job: str) -> list[Written]:
    """Read a job's questions. The list is empty until the model has generated them."""
    file = _folder(runs, job) / FILE
    if not file.is_file():
        return []
    rows = map(json.loads, file.read_text(encoding="utf-8").splitlines())
    return [
        Written(row["prompt"], row.get("reference_answer") or "", row.get("meta", {}).get("source", "")) for row in rows
    ]


def _write(file: Path, questions: list[Written]) -> None:
    lines = []
    for question in questions:
        row: dict[str, object] = {"prompt": question.question}
        if question.answer:
            row["reference_answer"] = question.answer
        row["meta"] = {"source": question.source}
        lines.append(json.dumps(row, ensure_ascii=False) + "\n")
    replace_file(file, "".join(lines).encode("utf-8", "replace"))


def copied(runs: Path, job: str, folder: Path) -> Path | None:
    """Copy a job's questions to `folder`, so that later edits do not affect them. Returns None if there are none."""
    if not read(runs, job):
        return None
    return Path(shutil.copy(_folder(runs, job) / FILE, folder / FILE))


@router.get("")
def look(request: Request, person: Admin, job: str = "", saved: bool = False) -> Response:
    """Show the form to choose a model or, for `job`, its progress or its questions."""
    if not job:
        return _form(request, person, {})
    background_job = background.job(_folder(request.app.state.runs, job))
    if background_job.state != "finished":
        return show(request, "questions_wait.html", person, job=background_job)
    written = read(request.app.state.runs, job)
    return show(request, "questions.html", person, job=background_job, written=written, empty=EMPTY, saved=saved)


@router.post("")
async def start(request: Request, person: Starter) -> Response:
    """Start a background job in which a model generates questions."""
    given = texts_in(await request.form(max_files=0, max_fields=10))
    try:
        words = await run_in_threadpool(_command, request, given)
    except UserError as error:
        return await run_in_threadpool(_form, request, person, given, error)
    folder = await run_in_threadpool(choices.new_folder, request.app.state.runs, "questions")
    page = f"/facts/questions?job={folder.name}"
    background.start(
        folder,
        "Questions to your documents",
        [[*words, "--output", str(folder / FILE)]],
        {"writes": FILE, "page": page},
    )
    note(request, person, "let a model write questions", {"run": folder.name})
    return go(page)


def _command(request: Request, given: Mapping[str, str]) -> list[str]:
    facts = facts_of(request)
    model = choices.chosen_model(request.app.state.runs, given, 1)
    if facts is None:
        raise UserError("there are no documents yet", fix="Upload some first.")
    if not model:
        raise UserError(
            "no model is chosen", fix="Choose one, or write a folder or the id of a model on the Hugging Face Hub."
        )
    count = given.get("n", "").strip() or str(USUAL)
    if not (count.isascii() and count.isdigit() and 1 <= int(count) <= MOST):
        raise UserError("this number cannot be used", where="n", fix="Correct it, or leave it empty.")
    return ["questions", str(facts.path), "--model", model, "-n", count]


def _form(request: Request, person: Person, given: Mapping[str, str], mistake: UserError | None = None) -> Response:
    state = request.app.state
    status = 400 if mistake else 200
    return show(
        request,
        "questions_start.html",
        person,
        status,
        models=choices.offered(state.runs),
        given=defaultdict(str, given),
        mistake=mistake,
        may_start=state.training,
        usual=USUAL,
        most=MOST,
        has_facts=facts_of(request) is not None,
    )


@router.post("/save")
async def save(request: Request, person: Admin) -> Response:
    """Save the edited table. Unchecked rows and rows without a question are removed."""
    form = texts_in(await request.form(max_files=0, max_fields=5 * (MOST + 100)))
    job = form.get("job", "")
    rows = []
    for name in form:
        suffix = name.removeprefix("question-")
        if re.fullmatch(r"question-\d{1,4}", name, re.ASCII) and form.get(f"use-{suffix}"):
            cells = [form.get(f"{field}-{int(suffix)}", "") for field in ("question", "answer", "source")]
            rows.append(Written(*(cell.replace("\r\n", "\n").strip() for cell in cells)))
    file = _folder(request.app.state.runs, job) / FILE
    await run_in_threadpool(_write, file, [row for row in rows if row.question])
    if form.get("then") == "answer":
        return go(f"/generate?written={job}")
    return go(f"/facts/questions?job={job}&saved=1")


@router.post("/stop")
def stop(request: Request, person: Admin, job: FormText) -> Response:
    """Stop the job."""
    background.stop(_folder(request.app.state.runs, job))
    return go(f"/facts/questions?job={job}")


@router.post("/continue")
def go_on(request: Request, person: Starter, job: FormText) -> Response:
    """Resume a stopped job."""
    background.go_on(_folder(request.app.state.runs, job))
    return go(f"/facts/questions?job={job}")


def _folder(runs: Path, name: str) -> Path:
    """Return the folder of a job that this page started, or raise a 404."""
    folder = runs / name
    if not re.fullmatch(r"questions(-\d{1,6})?", name, re.ASCII) or not (folder / JOB_FILE).is_file():
        raise HTTPException(404, "There is no such run.")
    if "writes" not in background.job(folder).details:
        raise HTTPException(404, "There is no such run.")
    return folder
