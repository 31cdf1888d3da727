"""From a file to a task: upload it, see what it was read as, say what people do with it."""

from __future__ import annotations

import io
import json
from collections.abc import Mapping
from contextlib import suppress
from typing import IO, Any

from fastapi import APIRouter, HTTPException, Request
from fastapi.responses import Response
from starlette.concurrency import run_in_threadpool
from starlette.datastructures import UploadFile
from starlette.requests import ClientDisconnect

from preftune.data import formats
from preftune.data.formats.file_rows import guessed_encoding
from preftune.data.formats.identity import prompt_key
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.feedback import pictures, upload_content, uploads
from preftune.feedback.app.accounts import Admin, go, show
from preftune.feedback.app.facts import facts_of
from preftune.feedback.app.forms import texts_in
from preftune.feedback.app.tasks import MOST_PEOPLE, settings_in, task_of
from preftune.feedback.column_roles import ROLES
from preftune.feedback.imports import add_judged, options_for
from preftune.feedback.kinds import KINDS, steps_of
from preftune.feedback.known import told
from preftune.feedback.models import answers_in
from preftune.feedback.new_items import Item
from preftune.feedback.people import Person
from preftune.feedback.tasks import Task, additions, all_tasks, count_new, extend, task_with, without_equal
from preftune.feedback.upload_content import IMPORT, UploadContent
from preftune.feedback.uploads import LARGEST, Upload
from preftune.feedback.work import Work
from preftune.text import ENCODINGS

router = APIRouter(prefix="/upload")
MOST_FILES = 50
LOOKED_AT = 1000
"""Rows of each file that the preview reads; all are read when they are added."""
_TYPED = ("name", "overlap", "guideline", "scale", "lowest", "highest", "attributes", "categories", "asks")
_TICKED = ("strength", "comments")


@router.get("")
def choose(request: Request, person: Admin, task: int = 0) -> Response:
    """The form for files and pasted text; for more items of a task it says which."""
    return _choose(request, person, task)


def _choose(request: Request, person: Person, task: int, error: UserError | None = None) -> Response:
    into = task_of(request, task) if task else None
    return show(request, "upload.html", person, 400 if error else 200, into=into, error=error, largest=LARGEST)


@router.post("")
async def send(request: Request, person: Admin) -> Response:
    """Store files or pasted text. They stream to the disk."""
    try:
        async with request.form(max_files=MOST_FILES, max_fields=10, max_part_size=2 * 2**20) as form:
            files: list[tuple[str, IO[bytes]]] = [
                (one.filename, one.file)
                for one in form.getlist("files")
                if isinstance(one, UploadFile) and one.filename
            ]
            text, task = str(form.get("text", "")).strip("\r\n"), str(form.get("task", "0"))
            if text.strip():  # cells that are copied from a spreadsheet have tabs between them
                name = "questions.tsv" if "\t" in text else "questions.txt"
                files.append((name, io.BytesIO(text.encode())))
            into = int(task) if task.isascii() and task.isdigit() else 0
            try:
                upload = await run_in_threadpool(_keep, request, files, into)
            except UserError as error:
                return _choose(request, person, into, error)
    except ClientDisconnect:
        raise HTTPException(413, "The files are too large.") from None
    return go(f"/upload/{upload.token}")


def _keep(request: Request, files: list[tuple[str, IO[bytes]]], into: int) -> Upload:
    """Store files. For more questions of a task they are read as its newest ones, if they have the same columns."""
    engine = request.app.state.engine
    upload = uploads.keep(engine, files, {"task": into} if into else {})
    before = (
        next((one.reading for one in additions(engine, into) if one.reading and one.removed is None), None)
        if into
        else None
    )
    if before:
        with suppress(UserError):  # the page says what is wrong
            upload.choose({"task": into, **upload_content.as_before(upload, before)})
    return upload


@router.get("/{token}")
def look(request: Request, person: Admin, token: str) -> Response:
    """What the files were read as, and the task that will be made of them."""
    return _look(request, person, _open(request, token))


@router.post("/{token}")
async def decide(request: Request, person: Admin, token: str) -> Response:
    """Remember what was chosen; then show it, add the items, or forget the files."""
    form = texts_in(await request.form(max_fields=5000))
    upload = _open(request, token)
    if form.get("action") == "cancel":
        upload.remove()
        return go("/begin")
    upload.choose(_chosen(upload.choices, form))
    if form.get("action") not in ("add", "second"):
        return go(f"/upload/{token}")
    try:
        if form["action"] == "second":
            await run_in_threadpool(_let_write, request, person, upload)
            return go(f"/generate?upload={token}")
        task = await run_in_threadpool(_add, request, person, upload)
    except UserError as error:
        return await run_in_threadpool(_look, request, person, upload, error)
    upload.remove()
    return go(f"/tasks/{task}?ready=1")


def _open(request: Request, token: str) -> Upload:
    upload = uploads.open_upload(request.app.state.engine, token)
    if upload is None:
        raise HTTPException(
            404, "These files were used already, or have waited for more than a day. Upload them again."
        )
    return upload


def _chosen(before: Mapping[str, Any], form: Mapping[str, str]) -> dict[str, Any]:
    """The choices with what the form says. What nobody has changed is left open, so that it follows the other choices."""
    choices = {**before, **{name: form[name] for name in _TYPED if name in form}}
    choices |= {name: form.get(name, "") for name in _TICKED if "asks" in form}
    choices |= {"kind": form["kind"]} if form.get("kind") != form.get("was-kind") else {}
    if (task := form.get("into", "")).isascii() and task.isdigit():
        choices["task"] = int(task)
    choices |= {
        name: form[name] for name in ("sheet", "encoding") if name in form and form[name] != form.get(f"was-{name}")
    }
    tables, shown = before.get("tables", {}), before.get("sheet", "")  # what was chosen for other sheets stays
    return {**choices, "tables": {**tables, shown: _about_table(tables.get(shown, {}), form)}}


def _about_table(before: Mapping[str, Any], form: Mapping[str, str]) -> dict[str, Any]:
    """What was chosen for a table: the line of its `heading`, and the `roles` of its columns."""
    table, known = {**before}, before.get("roles", {})
    if (line := form.get("heading", "")) != form.get("was-heading", "") and line.isascii() and line.isdigit():
        table["heading"] = int(line)
    numbers = [number for number in range(len(form)) if f"column-{number}" in form]
    was = {form[f"column-{number}"]: form.get(f"was-{number}", "") for number in numbers}
    roles = {form[f"column-{number}"]: form.get(f"role-{number}", "") for number in numbers}
    roles |= {column: role for column, role in _answer(form.get("use", "")).items() if column in roles}
    if roles != was or "use" in form:
        unused = lambda column: "" if was[column] or known.get(column) == "" else None
        table["roles"] = {column: role or unused(column) for column, role in roles.items()}
    return table


def _answer(text: str) -> dict[str, str]:
    """The roles in the button that answers a question about the columns."""
    try:
        said = json.loads(text or "{}")
    except ValueError:
        said = {}
    return {column: role for column, role in said.items() if isinstance(role, str)} if isinstance(said, dict) else {}


def _kind(content: UploadContent, choices: Mapping[str, Any], into: Task | None) -> tuple[str, list[str]]:
    """What will be done with the files, and what else could be."""
    possible = [kind for kind in content.kinds if into is None or kind in (into.kind, IMPORT)]
    chosen = choices.get("kind", "")
    return chosen if chosen in possible else next(iter(possible), ""), possible


def _of_reading(choices: Mapping[str, Any]) -> list[Any]:
    """What the choices say of how files are read."""
    tables = {name: table for name, table in choices.get("tables", {}).items() if table}
    return [choices.get("sheet"), choices.get("encoding"), tables]


def _look(request: Request, person: Person, upload: Upload, error: UserError | None = None) -> Response:
    choices, engine = upload.choices, request.app.state.engine
    into = task_of(request, choices["task"]) if choices.get("task") else None
    try:
        content = upload_content.read(upload, LOOKED_AT)
        sheets = upload_content.sheets_of(upload)
    except UserError as unreadable:
        upload.remove()
        return _choose(request, person, into.id if into else 0, unreadable)
    kind, possible = _kind(content, choices, into)
    seen = {"reading": _of_reading(choices), "chosen": choices.get("kind"), "kind": kind, "read_as": content.read_as}
    upload.choose({**choices, "seen": seen})
    items, too_few = ([], 0) if kind in ("", IMPORT) else content.items(kind)
    items, equal = without_equal(items, kind)
    count = len(content.judged) if kind == IMPORT else count_new(engine, items, into.id if into else None)
    there = task_with(engine, items[:LOOKED_AT], kind) if into is None and items else None
    example = content.judged[0].item if kind == IMPORT else next(iter(items), None)
    options = into.options if into else {**KINDS.get(kind, KINDS["pair"]).options, "comments": True}
    if kind == IMPORT:
        judged = content.judged[0].kind
        options = options_for(judged, [one for one in content.judged if one.kind == judged])
    if into is None and kind not in ("", IMPORT) and "asks" in choices:
        try:
            options = {**options, **settings_in(choices, kind)["options"]}
        except UserError as wrong:
            error = error or wrong
    example = example and told(example, facts_of(request))
    work = (
        None
        if example is None
        else _as_work(content.judged[0].kind if kind == IMPORT else kind, example, options, content, kind)
    )
    names = {task.name for task in all_tasks(engine) if task.removed is None}
    answers = "/generate" in request.app.state.addresses
    may_write = answers and kind != IMPORT and (into is None or into.kind == "pair")
    alone = len(_with_one_answer(request, upload, content, into, LOOKED_AT)) if may_write else 0
    return show(
        request,
        "preview.html",
        person,
        400 if error else 200,
        upload=upload,
        content=content,
        choices=choices,
        into=into,
        kind=kind,
        kinds=possible,
        count=count,
        too_few=too_few,
        equal=equal,
        known=max(0, len(items) - count),
        there=there,
        item=work,
        options=options,
        roles=ROLES,
        sheets=sheets,
        encodings=ENCODINGS,
        steps=steps_of(work.texts[0]) if work and work.kind == "steps" else [],
        encoding=choices.get("encoding") or next(filter(None, map(guessed_encoding, upload.files)), ""),
        error=error,
        most=MOST_PEOPLE,
        answers=answers,
        alone=alone,
        name=choices.get("name") or _free(upload.files[0].stem, names),
    )


def _as_work(kind: str, item: Item, options: Mapping[str, Any], content: UploadContent, chosen: str) -> Work:
    """An item as annotators will see it; with its judgement where that is imported."""
    texts = tuple(text for text, _ in item.responses)
    value = content.judged[0].value if chosen == IMPORT else None
    shown = tuple(range(len(texts)))
    return Work(
        0, 0, kind, item.prompt, texts, shown, {**KINDS[kind].options, **options}, "", 0, judged=False, value=value
    )


def _free(name: str, taken: set[str]) -> str:
    return next(
        free for free in (name, *(f"{name} ({number})" for number in range(2, len(taken) + 3))) if free not in taken
    )


def _with_one_answer(
    request: Request, upload: Upload, content: UploadContent, into: Task | None, most: int | None = None
) -> list[Example]:
    """The questions with one answer. Those of last week have a second one in the task already."""
    there = answers_in(request.app.state.engine, into.id) if into else set()
    found = upload_content.with_one_answer(upload, content, most)
    return [one for one in found if (prompt_key(one), one.responses[0].text) not in there]


def _let_write(request: Request, person: Person, upload: Upload) -> None:
    """Add the pairs that are there, and keep the questions with one answer for a model, which writes the second."""
    content, choices = upload_content.read(upload), upload.choices
    into = task_of(request, choices["task"]) if choices.get("task") else None
    formats.write(_with_one_answer(request, upload, content, into), upload.with_one_answer)
    if _kind(content, choices, into)[0] == "pair":
        into = task_of(request, _add(request, person, upload))
    if into:
        upload.choose({**choices, "name": into.name, "overlap": into.overlap})


def _add(request: Request, person: Person, upload: Upload) -> int:
    """Add all that is in the files to a task, and return it."""
    engine, choices = request.app.state.engine, upload.choices
    into = task_of(request, choices["task"]) if choices.get("task") else None
    seen = choices.get("seen", {})  # what the page showed is read in the same way
    if seen.get("reading") != _of_reading(choices):  # changed with the same click
        seen = {"chosen": choices.get("kind"), "kind": _kind(upload_content.read(upload, LOOKED_AT), choices, into)[0]}
    kind = seen["kind"] if seen["chosen"] == choices.get("kind") else choices["kind"]
    content = upload_content.read(upload, kind=kind, read_as=seen.get("read_as"))
    source = ", ".join(path.name for path in upload.files)
    names = {task.name: task.id for task in all_tasks(engine) if task.removed is None}
    name = (
        into.name if into else " ".join(choices.get("name", "").split())[:100] or _free(upload.files[0].stem, {*names})
    )
    if into is None and name in names:
        raise UserError(
            "there is a task with this name already",
            where=name,
            fix="Choose another name, or add the questions on its page.",
        )
    if not kind:
        raise UserError("no question was found", where=source, fix="Choose above which column has the questions.")
    reading = content.reading and {**content.reading, "kind": kind}
    pictures.store(engine, upload.ready)
    if kind == IMPORT:
        add_judged(engine, name, content.judged, source, person.id, reading)
        return next(
            task.id
            for task in all_tasks(engine)
            if task.removed is None and (task.name == name or task.name.startswith(f"{name}: "))
        )
    facts = facts_of(request)
    items = [told(item, facts) for item in content.items(kind)[0]]
    settings = {} if into else settings_in(choices, kind)
    return extend(engine, name, kind, items, **settings, source=source, by=person.id, reading=reading).task
