"""The data page, where a project starts and data is added, and each task's page with its settings and history."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, NamedTuple

from fastapi import APIRouter, HTTPException, Request
from fastapi.responses import HTMLResponse, Response
from markupsafe import Markup
from sqlalchemy import Engine

from preftune.app.accounts import Admin, FormText, Reader, RowId, get_engine, redirect, render_response
from preftune.app.documents import get_project_documents
from preftune.app.forms import text_fields
from preftune.app.markdown import render_markdown
from preftune.app.privacy import may_read_chats
from preftune.errors import UserError
from preftune.evaluation.reports.side_by_side import highlight_differences
from preftune.feedback import demo, stored_items, tasks
from preftune.feedback.export import build_training_records, serialize_records
from preftune.feedback.kinds import KINDS, split_names
from preftune.feedback.people import Person
from preftune.feedback.tasks import Task, extend_task
from preftune.feedback.uploads import MAX_UPLOAD_BYTES, remove_expired_uploads
from preftune.language import t

router = APIRouter()
MAX_OVERLAP = 99
"""The maximum number of annotators per item."""
MAX_DIFFERENCES_SHOWN = 20
"""The maximum number of corrected questions that the page shows."""


def parse_task_settings(form: Mapping[str, str], kind: str) -> dict[str, Any]:
    """Parse a task's `overlap`, `guideline` and kind-specific `options` from a form. Raises UserError if invalid."""
    people = form.get("overlap", "1")
    scale = form.get("scale", "5")
    if not (people.isascii() and people.isdigit() and 1 <= int(people) <= MAX_OVERLAP):
        raise UserError(t("1 to {most} people can judge each question", MAX_OVERLAP), where="overlap")
    supported = KINDS[kind].options
    options_were_shown = form.get("asks") == kind  # browsers do not submit unchecked boxes
    options: dict[str, Any] = {}
    for name in ("strength", "comments"):
        if options_were_shown and name in supported:
            options[name] = form.get(name) == "on"
    for name in ("attributes", "categories"):
        if name in supported and name in form:
            options[name] = split_names(form[name])
    if "scale" in supported and options_were_shown:
        ends = [form.get(name, "").strip()[:40] for name in ("lowest", "highest")]
        options |= {
            "scale": int(scale) if scale.isascii() and scale.isdigit() else 0,
            "labels": ends if all(ends) else [],
        }
    return {
        "overlap": int(people),
        "guideline": form.get("guideline", "").replace("\r\n", "\n").strip(),
        "options": options,
    }


def require_task(request: Request, number: int) -> Task:
    """Return the task with this id, or raise a 404."""
    matches = tasks.list_tasks(get_engine(request), number)
    if not matches:
        raise HTTPException(404, "There is no such task.")
    return matches[0]


def _render_task(request: Request, person: Person, task: Task, status: int = 200, /, **values: Any) -> Response:
    added = tasks.list_batches(get_engine(request), task.id)
    corrected = {}
    if values.get("ready") and len(added) > 1 and may_read_chats(person):  # the questions may be from chats
        corrected = tasks.find_corrected_items(get_engine(request), task.id, added[0].key)
    differences = [
        _diff_items(get_engine(request), old, new) for old, new in list(corrected.items())[:MAX_DIFFERENCES_SHOWN]
    ]
    about = {"changed": len(corrected), "differences": differences, "seen": _snapshot_settings(task)}
    values = {**about, "ready": False, "saved": (), "error": None, "theirs": "", **values}
    return render_response(
        request,
        "task.html",
        person,
        status,
        task=task,
        additions=added,
        example=task.name == demo.EXAMPLE_TASK,
        most=MAX_OVERLAP,
        **values,
    )


class Difference(NamedTuple):
    """A question that a corrected file changed."""

    question: str
    texts: Sequence[tuple[Markup, Markup]]
    """The texts that differ, before and after: the question itself or its answers."""


def _diff_items(engine: Engine, old: int, new: int) -> Difference:
    before = stored_items.load_item_details(engine, old)
    after = stored_items.load_item_details(engine, new)
    old_texts = [before.item.prompt, *_sort_by_model(before.models, before.texts)]
    new_texts = [after.item.prompt, *_sort_by_model(after.models, after.texts)]
    pairs = zip(old_texts, new_texts, strict=True)
    return Difference(after.item.prompt, [highlight_differences(*pair) for pair in pairs if pair[0] != pair[1]])


def _sort_by_model(models: Sequence[str | None], texts: Sequence[str]) -> list[str]:
    return [text for _, text in sorted(zip(models, texts, strict=True), key=lambda row: row[0] or "")]


def _snapshot_settings(task: Task) -> str:
    """Serialize the settings that a page shows. The form sends them back, to detect concurrent edits."""
    return json.dumps({"overlap": task.overlap, "guideline": task.guideline.strip(), "options": task.options})


def _parse_snapshot(form: Mapping[str, str]) -> dict[str, Any]:
    """Parse the form's snapshot of the settings. Returns an empty dict if it has none."""
    try:
        seen = json.loads(form.get("seen", "{}"))
    except ValueError:
        seen = None
    if not isinstance(seen, dict):
        raise HTTPException(422, "This form cannot be read. Reload the page.")
    return seen


def _changed_settings(wanted: dict[str, Any], seen: Mapping[str, Any]) -> dict[str, Any]:
    """Return the submitted settings that differ from the snapshot. Other users may have changed the rest since."""
    changed: dict[str, Any] = {"overlap": None, "guideline": None}
    for name in changed:
        if seen.get(name) != wanted[name]:
            changed[name] = wanted[name]
    before = seen.get("options", {})
    changed["options"] = {
        name: value for name, value in wanted["options"].items() if name not in before or before[name] != value
    }
    return changed


@router.get("/tasks/{number}")
def show_task(request: Request, person: Reader, number: RowId, ready: bool = False, saved: bool = False) -> Response:
    """Show a task. `ready` is set after items were added."""
    return _render_task(request, person, require_task(request, number), ready=ready, saved=saved)


@router.post("/tasks/{number}")
async def update_task(request: Request, person: Admin, number: RowId) -> Response:
    """Change a task's settings. This is allowed while annotation is in progress."""
    form = text_fields(await request.form())
    stored = require_task(request, number)
    seen = _parse_snapshot(form)
    typed = replace(stored, guideline=form.get("guideline", ""))
    try:
        changed = _changed_settings(parse_task_settings(form, stored.kind), seen)
        current = stored.guideline.strip()
        if changed["guideline"] not in (None, current) and current != seen.get("guideline", current):
            error = UserError(
                "somebody else has changed the guideline in the meantime",
                fix="Put both texts together, and save again.",
            )
            return _render_task(
                request, person, typed, 409, error=error, theirs=current, seen=_snapshot_settings(stored)
            )
        extend_task(get_engine(request), stored.name, stored.kind, (), **changed, by=person.id)
    except UserError as error:
        return _render_task(request, person, typed, 400, error=error, seen=json.dumps(seen))
    return redirect(f"/tasks/{number}?saved=1")


@router.post("/tasks/{number}/{action}")
def delete_or_restore_task(
    request: Request, person: Admin, number: RowId, action: Literal["delete", "restore"]
) -> Response:
    """Delete or restore a task."""
    tasks.set_task_removed(get_engine(request), require_task(request, number).id, action == "delete", person.id)
    return redirect("/begin" if action == "delete" else f"/tasks/{number}")


@router.post("/tasks/{number}/added/replace")
def replace_outdated(request: Request, person: Admin, number: RowId, key: FormText) -> Response:
    """Delete the questions that an addition has corrected."""
    tasks.delete_corrected_items(get_engine(request), require_task(request, number).id, key, person.id)
    return redirect(f"/tasks/{number}?ready=1")


@router.post("/tasks/{number}/added/{action}")
def revert_addition(
    request: Request, person: Admin, number: RowId, action: Literal["delete", "restore"], key: FormText = ""
) -> Response:
    """Revert one addition, such as a wrong file, or restore it."""
    engine = get_engine(request)
    if action == "restore":
        tasks.restore_batch(engine, number, key, person.id)
    elif not tasks.delete_batch(engine, number, key, person.id):
        return redirect("/begin")
    return redirect(f"/tasks/{number}")


@router.get("/tasks/{number}/judgements.jsonl")
def download_task_records(request: Request, person: Reader, number: RowId) -> Response:
    """Download the task's annotated items as training records."""
    name = require_task(request, number).name
    records, _ = build_training_records(get_engine(request), name, without_chats=not may_read_chats(person))
    if not records:
        raise HTTPException(404, "There is nothing to download yet.")
    headers = {"Content-Disposition": 'attachment; filename="judgements.jsonl"'}
    return Response(serialize_records(records), media_type="application/jsonl", headers=headers)


@router.post("/markdown")
def preview_markdown(person: Admin, text: FormText = "") -> HTMLResponse:
    """Render Markdown as annotators will see it."""
    return HTMLResponse(render_markdown(text))


@router.get("/begin")
def show_data_page(request: Request, person: Admin) -> Response:
    """Show the three ways to add data, and the existing tasks."""
    remove_expired_uploads(get_engine(request))
    all_tasks = tasks.list_tasks(get_engine(request))
    facts = get_project_documents(request)
    active = [entry for entry in all_tasks if entry.removed is None]
    deleted = [entry for entry in all_tasks if entry.removed is not None]
    example = next((entry for entry in active if entry.name == demo.EXAMPLE_TASK), None)
    return render_response(
        request,
        "begin.html",
        person,
        tasks=active,
        deleted=deleted,
        example=example,
        answers="/generate" in request.app.state.addresses,
        largest=MAX_UPLOAD_BYTES,
        examples=demo.EXAMPLE_COUNT,
        documents=len({passage.source for passage in facts.passages()}) if facts else 0,
    )


@router.post("/begin/example")
def add_example(request: Request, person: Admin) -> Response:
    """Add the example task."""
    return redirect(f"/tasks/{demo.add_example_task(get_engine(request), person.id)}?ready=1")
