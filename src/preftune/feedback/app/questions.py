"""Questions to the documents of a project: a model writes them with their answers, and the lead corrects them."""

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
USUAL, MOST = 50, 300
"""How many questions a model writes."""
EMPTY = 3
"""Rows for questions of one's own."""


class Written(NamedTuple):
    """A question with its answer, and the document that both are from."""

    question: str
    answer: str = ""
    source: str = ""


def read(runs: Path, job: str) -> list[Written]:
    """The questions of a job. Without any, the model has not written them yet."""
    file = _folder(runs, job) / FILE
    rows = map(json.loads, file.read_text(encoding="utf-8").splitlines()) if file.is_file() else ()
    return [
        Written(row["prompt"], row.get("reference_answer") or "", row.get("meta", {}).get("source", "")) for row in rows
    ]


def _write(file: Path, questions: list[Written]) -> None:
    answer = lambda one: {"reference_answer": one.answer} if one.answer else {}
    rows = ({"prompt": one.question, **answer(one), "meta": {"source": one.source}} for one in questions)
    replace_file(file, "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows).encode("utf-8", "replace"))


def copied(runs: Path, job: str, folder: Path) -> Path | None:
    """The questions of a job as a file in another folder, so that models answer them as they are now; None where there are none."""
    if not read(runs, job):
        return None
    return Path(shutil.copy(_folder(runs, job) / FILE, folder / FILE))


@router.get("")
def look(request: Request, person: Admin, job: str = "", saved: bool = False) -> Response:
    """The form to choose a model; with a job how far it is, or what it has written."""
    if not job:
        return _form(request, person, {})
    found = background.job(_folder(request.app.state.runs, job))
    if found.state != "finished":
        return show(request, "questions_wait.html", person, job=found)
    written = read(request.app.state.runs, job)
    return show(request, "questions.html", person, job=found, written=written, empty=EMPTY, saved=saved)


@router.post("")
async def start(request: Request, person: Starter) -> Response:
    """Let a model write questions, in the background."""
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
    facts, model = facts_of(request), choices.chosen_model(request.app.state.runs, given, 1)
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
    state, status = request.app.state, 400 if mistake else 200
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
    """Keep the table as it was corrected. Rows that are not ticked and those without a question are removed."""
    form = texts_in(await request.form(max_files=0, max_fields=5 * (MOST + 100)))
    runs, job = request.app.state.runs, form.get("job", "")
    numbers = [
        int(name[9:])
        for name in form
        if re.fullmatch(r"question-\d{1,4}", name, re.ASCII) and form.get(f"use-{name[9:]}")
    ]
    fields = ("question", "answer", "source")
    rows = [
        Written(*(form.get(f"{field}-{number}", "").replace("\r\n", "\n").strip() for field in fields))
        for number in numbers
    ]
    await run_in_threadpool(_write, _folder(runs, job) / FILE, [row for row in rows if row.question])
    return go(f"/generate?written={job}" if form.get("then") == "answer" else f"/facts/questions?job={job}&saved=1")


@router.post("/stop")
def stop(request: Request, person: Admin, job: FormText) -> Response:
    """Stop the model."""
    background.stop(_folder(request.app.state.runs, job))
    return go(f"/facts/questions?job={job}")


@router.post("/continue")
def go_on(request: Request, person: Starter, job: FormText) -> Response:
    """Let the model write after it was stopped."""
    background.go_on(_folder(request.app.state.runs, job))
    return go(f"/facts/questions?job={job}")


def _folder(runs: Path, name: str) -> Path:
    """The folder of a job that this page started."""
    folder = runs / name
    if not re.fullmatch(r"questions(-\d{1,6})?", name, re.ASCII) or not (folder / JOB_FILE).is_file():
        raise HTTPException(404, "There is no such run.")
    if "writes" not in background.job(folder).details:
        raise HTTPException(404, "There is no such run.")
    return folder
