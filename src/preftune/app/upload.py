"""Data import pages: upload files, preview how they are parsed, and create an annotation task from them."""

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

from preftune.app.accounts import Admin, redirect, render_response
from preftune.app.documents import get_project_documents
from preftune.app.forms import text_fields
from preftune.app.tasks import MAX_OVERLAP, parse_task_settings, require_task
from preftune.data import formats
from preftune.data.formats.file_rows import guess_legacy_encoding
from preftune.data.formats.identity import prompt_key
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.feedback import images, upload_content, uploads
from preftune.feedback.column_roles import ROLES
from preftune.feedback.documents import add_context_to_item
from preftune.feedback.importers.chats import import_chat_export
from preftune.feedback.imports import import_annotations, infer_task_options
from preftune.feedback.kinds import KINDS, split_names, split_steps
from preftune.feedback.models import load_task_responses
from preftune.feedback.new_items import Item
from preftune.feedback.people import Person
from preftune.feedback.tasks import (
    Task,
    count_new_items,
    drop_identical_comparisons,
    extend_task,
    find_task_with_items,
    list_batches,
    list_tasks,
)
from preftune.feedback.upload_content import IMPORT_KIND, UploadContent
from preftune.feedback.uploads import MAX_UPLOAD_BYTES, Upload
from preftune.feedback.work import AssignedItem
from preftune.text import ENCODINGS

router = APIRouter(prefix="/upload")
MAX_FILES = 50
PREVIEW_ROWS = 1000
"""Rows per file that the preview reads. The import itself reads all of them."""
_TEXT_FIELDS = ("name", "overlap", "guideline", "scale", "lowest", "highest", "attributes", "categories", "asks")
_CHECKBOX_FIELDS = ("strength", "comments")


@router.get("")
def show_upload_form(request: Request, person: Admin, task: int = 0) -> Response:
    """Show the upload form. `task` names an existing task to add the items to."""
    return _render_upload_form(request, person, task)


def _render_upload_form(request: Request, person: Person, task: int, error: UserError | None = None) -> Response:
    into = require_task(request, task) if task else None
    return render_response(
        request, "upload.html", person, 400 if error else 200, into=into, error=error, largest=MAX_UPLOAD_BYTES
    )


@router.post("")
async def receive_files(request: Request, person: Admin) -> Response:
    """Store uploaded files or pasted text. Files are streamed to disk."""
    try:
        async with request.form(max_files=MAX_FILES, max_fields=10, max_part_size=2 * 2**20) as form:
            files: list[tuple[str, IO[bytes]]] = [
                (part.filename, part.file)
                for part in form.getlist("files")
                if isinstance(part, UploadFile) and part.filename
            ]
            text = str(form.get("text", "")).strip("\r\n")
            task = str(form.get("task", "0"))
            if text.strip():
                name = "questions.tsv" if "\t" in text else "questions.txt"  # spreadsheet cells are pasted with tabs
                files.append((name, io.BytesIO(text.encode())))
            into = int(task) if task.isascii() and task.isdigit() else 0
            try:
                upload = await run_in_threadpool(_store_files, request, files, into)
            except UserError as error:
                return _render_upload_form(request, person, into, error)
    except ClientDisconnect:
        raise HTTPException(413, "The files are too large.") from None
    return redirect(f"/upload/{upload.token}")


def _store_files(request: Request, files: list[tuple[str, IO[bytes]]], into: int) -> Upload:
    """Store files. Files for an existing task are parsed like its latest addition if they have the same columns."""
    engine = request.app.state.engine
    if not into:
        return uploads.save_upload(engine, files, {})
    upload = uploads.save_upload(engine, files, {"task": into})
    previous = next(
        (added.reading for added in list_batches(engine, into) if added.reading and added.removed is None), None
    )
    if previous:
        with suppress(UserError):  # the preview reports the problem
            upload.choose({"task": into, **upload_content.reuse_column_mapping(upload, previous)})
    return upload


@router.get("/{token}")
def show_preview(request: Request, person: Admin, token: str) -> Response:
    """Show how the files were parsed, and the task that they will become."""
    upload = _require_upload(request, token)
    try:
        export = upload_content.find_chat_feedback(upload)
    except UserError as unreadable:
        upload.remove()
        return _render_upload_form(request, person, 0, unreadable)
    if export is not None:
        return render_response(request, "preview_chats.html", person, upload=upload, export=export)
    return _render_preview(request, person, upload)


@router.post("/{token}")
async def submit_preview(request: Request, person: Admin, token: str) -> Response:
    """Save the user's choices, then refresh the preview, add the items, or discard the files."""
    form = text_fields(await request.form(max_fields=5000))
    upload = _require_upload(request, token)
    if form.get("action") == "cancel":
        upload.remove()
        return redirect("/begin")
    export = await run_in_threadpool(upload_content.find_chat_feedback, upload)
    if export is not None and form.get("action") == "add":
        result = await run_in_threadpool(import_chat_export, request.app.state.engine, export, person.id)
        upload.remove()
        return redirect(f"/inbox?done=import&count={result.new + result.updated}&unchanged={result.known}")
    upload.choose(_merge_choices(upload.choices, form))
    if form.get("action") not in ("add", "second"):
        return redirect(f"/upload/{token}")
    try:
        if form["action"] == "second":
            await run_in_threadpool(_prepare_second_answers, request, person, upload)
            return redirect(f"/generate?upload={token}")
        task = await run_in_threadpool(_add_to_task, request, person, upload)
    except UserError as error:
        return await run_in_threadpool(_render_preview, request, person, upload, error)
    upload.remove()
    return redirect(f"/tasks/{task}?ready=1")


def _require_upload(request: Request, token: str) -> Upload:
    upload = uploads.open_upload(request.app.state.engine, token)
    if upload is None:
        raise HTTPException(
            404, "These files were used already, or have waited for more than a day. Upload them again."
        )
    return upload


def _target_task(request: Request, choices: Mapping[str, Any]) -> Task | None:
    """Return the existing task that the items are added to, or None for a new task."""
    if not choices.get("task"):
        return None
    return require_task(request, choices["task"])


def _merge_choices(before: Mapping[str, Any], form: Mapping[str, str]) -> dict[str, Any]:
    """Merge the form into the saved choices. Untouched fields stay unset, so that they follow the other choices."""
    choices = {**before, **{name: form[name] for name in _TEXT_FIELDS if name in form}}
    if "asks" in form:
        choices |= {name: form.get(name, "") for name in _CHECKBOX_FIELDS}
        for name in _find_untouched_lists(form):
            del choices[name]
    if form.get("kind") != form.get("was-kind"):
        choices["kind"] = form["kind"]
    task = form.get("into", "")
    if task.isascii() and task.isdigit():
        choices["task"] = int(task)
    for name in ("sheet", "encoding"):
        if name in form and form[name] != form.get(f"was-{name}"):
            choices[name] = form[name]
    tables = before.get("tables", {})
    sheet = before.get("sheet", "")  # the choices for other sheets are kept
    return {**choices, "tables": {**tables, sheet: _merge_table_choices(tables.get(sheet, {}), form)}}


def _find_untouched_lists(form: Mapping[str, str]) -> list[str]:
    """Return the list fields that still hold their kind's default. Another kind must not inherit them."""
    kind = KINDS.get(form["asks"])
    if kind is None:
        return []
    shown = [name for name in ("attributes", "categories") if name in form]
    return [name for name in shown if split_names(form[name]) == kind.options.get(name)]


def _merge_table_choices(before: Mapping[str, Any], form: Mapping[str, str]) -> dict[str, Any]:
    """Merge the form into one table's choices: the line of its `heading` and the `roles` of its columns."""
    table = {**before}
    line = form.get("heading", "")
    if line != form.get("was-heading", "") and line.isascii() and line.isdigit():
        table["heading"] = int(line)
    numbers = [number for number in range(len(form)) if f"column-{number}" in form]
    shown_roles = {form[f"column-{number}"]: form.get(f"was-{number}", "") for number in numbers}
    roles = {form[f"column-{number}"]: form.get(f"role-{number}", "") for number in numbers}
    roles |= {column: role for column, role in _parse_button_roles(form.get("use", "")).items() if column in roles}
    if roles != shown_roles or "use" in form:
        saved_roles = before.get("roles", {})
        table["roles"] = {}
        for column, role in roles.items():
            # An empty role means that the user cleared it. None means that the column never had one.
            is_decided = role or shown_roles[column] or saved_roles.get(column) == ""
            table["roles"][column] = role if is_decided else None
    return table


def _parse_button_roles(text: str) -> dict[str, str]:
    """Parse the column roles in the value of a button that answers a question about the columns."""
    try:
        roles = json.loads(text or "{}")
    except ValueError:
        return {}
    if not isinstance(roles, dict):
        return {}
    return {column: role for column, role in roles.items() if isinstance(role, str)}


def _select_kind(content: UploadContent, choices: Mapping[str, Any], into: Task | None) -> tuple[str, list[str]]:
    """Return the task kind to use for the files, and all possible kinds."""
    possible = [kind for kind in content.kinds if into is None or kind in (into.kind, IMPORT_KIND)]
    chosen = choices.get("kind", "")
    if chosen not in possible:
        chosen = next(iter(possible), "")
    return chosen, possible


def _parsing_choices(choices: Mapping[str, Any]) -> list[Any]:
    """Return the choices that affect how the files are parsed."""
    tables = {name: table for name, table in choices.get("tables", {}).items() if table}
    return [choices.get("sheet"), choices.get("encoding"), tables]


def _render_preview(request: Request, person: Person, upload: Upload, error: UserError | None = None) -> Response:
    choices = upload.choices
    engine = request.app.state.engine
    into = _target_task(request, choices)
    into_id = into.id if into else None
    try:
        content = upload_content.parse_upload(upload, PREVIEW_ROWS)
        sheets = upload_content.list_sheets(upload)
    except UserError as unreadable:
        upload.remove()
        return _render_upload_form(request, person, into_id or 0, unreadable)
    kind, possible = _select_kind(content, choices, into)
    seen = {
        "reading": _parsing_choices(choices),
        "chosen": choices.get("kind"),
        "kind": kind,
        "read_as": content.read_as,
    }
    upload.choose({**choices, "seen": seen})
    items: list[Item] = []
    too_few = 0
    if kind not in ("", IMPORT_KIND):
        items, too_few = content.items(kind)
    items, equal = drop_identical_comparisons(items, kind)
    existing_task = None
    if into is None and items:
        existing_task = find_task_with_items(engine, items[:PREVIEW_ROWS], kind)
    if kind == IMPORT_KIND:
        count = len(content.judged)
        example: Item | None = content.judged[0].item
        example_kind = content.judged[0].kind
        options: Mapping[str, Any] = infer_task_options(
            example_kind, [row for row in content.judged if row.kind == example_kind]
        )
    else:
        count = count_new_items(engine, items, into_id)
        example = next(iter(items), None)
        example_kind = kind
        options = into.options if into else {**KINDS.get(kind, KINDS["pair"]).options, "comments": True}
    if into is None and kind not in ("", IMPORT_KIND) and "asks" in choices:
        try:
            options = {**options, **parse_task_settings(choices, kind)["options"]}
        except UserError as invalid:
            error = error or invalid
    work = None
    if example is not None:
        work = _preview_assignment(
            example_kind, add_context_to_item(example, get_project_documents(request)), options, content, kind
        )
    names = {task.name for task in list_tasks(engine) if task.removed is None}
    can_generate = "/generate" in request.app.state.addresses
    single_answer_count = 0
    if can_generate and kind != IMPORT_KIND and (into is None or into.kind == "pair"):
        single_answer_count = len(_single_answer_examples(request, upload, content, into, PREVIEW_ROWS))
    return render_response(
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
        there=existing_task,
        item=work,
        options=options,
        roles=ROLES,
        sheets=sheets,
        encodings=ENCODINGS,
        steps=split_steps(work.texts[0]) if work and work.kind == "steps" else [],
        encoding=choices.get("encoding") or next(filter(None, map(guess_legacy_encoding, upload.files)), ""),
        error=error,
        most=MAX_OVERLAP,
        answers=can_generate,
        alone=single_answer_count,
        name=choices.get("name") or _unused_name(upload.files[0].stem, names),
    )


def _preview_assignment(
    kind: str, item: Item, options: Mapping[str, Any], content: UploadContent, chosen: str
) -> AssignedItem:
    """Return an item as annotators will see it, with its annotation if annotations are imported."""
    texts = tuple(text for text, _ in item.responses)
    value = content.judged[0].value if chosen == IMPORT_KIND else None
    shown = tuple(range(len(texts)))
    return AssignedItem(
        0, 0, kind, item.prompt, texts, shown, {**KINDS[kind].options, **options}, "", 0, judged=False, value=value
    )


def _unused_name(name: str, taken: set[str]) -> str:
    candidate = name
    number = 1
    while candidate in taken:
        number += 1
        candidate = f"{name} ({number})"
    return candidate


def _single_answer_examples(
    request: Request, upload: Upload, content: UploadContent, into: Task | None, max_rows: int | None = None
) -> list[Example]:
    """Return the questions with only one answer, except those that already have a second one in the task."""
    existing = load_task_responses(request.app.state.engine, into.id) if into else set()
    examples = upload_content.find_single_response_records(upload, content, max_rows)
    return [example for example in examples if (prompt_key(example), example.responses[0].text) not in existing]


def _prepare_second_answers(request: Request, person: Person, upload: Upload) -> None:
    """Add the complete pairs, and set the single-answer questions aside for a model to generate a second answer."""
    content = upload_content.parse_upload(upload)
    choices = upload.choices
    into = _target_task(request, choices)
    formats.write(_single_answer_examples(request, upload, content, into), upload.with_one_answer)
    if _select_kind(content, choices, into)[0] == "pair":
        into = require_task(request, _add_to_task(request, person, upload))
    if into:
        upload.choose({**choices, "name": into.name, "overlap": into.overlap})


def _add_to_task(request: Request, person: Person, upload: Upload) -> int:
    """Add everything in the files to a task, and return the task's id."""
    engine = request.app.state.engine
    choices = upload.choices
    into = _target_task(request, choices)
    seen = choices.get("seen", {})  # parse the files exactly as the preview did
    if seen.get("reading") != _parsing_choices(choices):  # the parsing choices changed in the same submission
        seen = {
            "chosen": choices.get("kind"),
            "kind": _select_kind(upload_content.parse_upload(upload, PREVIEW_ROWS), choices, into)[0],
        }
    kind = seen["kind"] if seen["chosen"] == choices.get("kind") else choices["kind"]
    content = upload_content.parse_upload(upload, kind=kind, read_as=seen.get("read_as"))
    source = ", ".join(path.name for path in upload.files)
    names = {task.name: task.id for task in list_tasks(engine) if task.removed is None}
    if into:
        name = into.name
    else:
        name = " ".join(choices.get("name", "").split())[:100] or _unused_name(upload.files[0].stem, {*names})
    if into is None and name in names:
        raise UserError(
            "there is a task with this name already",
            where=name,
            fix="Choose another name, or add the questions on its page.",
        )
    if not kind:
        raise UserError("no question was found", where=source, fix="Choose above which column has the questions.")
    reading = content.reading and {**content.reading, "kind": kind}
    images.store_images(engine, upload.ready)
    if kind == IMPORT_KIND:
        import_annotations(engine, name, content.judged, source, person.id, reading)
        return next(
            task.id
            for task in list_tasks(engine)
            if task.removed is None and (task.name == name or task.name.startswith(f"{name}: "))
        )
    facts = get_project_documents(request)
    items = [add_context_to_item(item, facts) for item in content.items(kind)[0]]
    settings = {} if into else parse_task_settings(choices, kind)
    return extend_task(engine, name, kind, items, **settings, source=source, by=person.id, reading=reading).task
