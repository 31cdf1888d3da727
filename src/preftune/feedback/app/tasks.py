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

from preftune.errors import UserError
from preftune.evaluation.reports.side_by_side import marked
from preftune.feedback import demo, stored_items, tasks
from preftune.feedback.app.accounts import Admin, FormText, Id, Reader, engine_of, go, show
from preftune.feedback.app.facts import facts_of
from preftune.feedback.app.forms import texts_in
from preftune.feedback.app.markdown import markdown
from preftune.feedback.export import as_file, records_of
from preftune.feedback.kinds import KINDS, names_in
from preftune.feedback.people import Person
from preftune.feedback.tasks import Task, extend
from preftune.feedback.uploads import LARGEST, remove_old
from preftune.language import t

router = APIRouter()
MOST_PEOPLE = 99
"""The maximum number of annotators per item."""
MOST_SHOWN = 20
"""The maximum number of corrected questions that the page shows."""


def settings_in(form: Mapping[str, str], kind: str) -> dict[str, Any]:
    """Parse a task's `overlap`, `guideline` and kind-specific `options` from a form. Raises UserError if invalid."""
    people = form.get("overlap", "1")
    scale = form.get("scale", "5")
    if not (people.isascii() and people.isdigit() and 1 <= int(people) <= MOST_PEOPLE):
        raise UserError(t("1 to {most} people can judge each question", MOST_PEOPLE), where="overlap")
    supported = KINDS[kind].options
    options_were_shown = form.get("asks") == kind  # browsers do not submit unchecked boxes
    options: dict[str, Any] = {}
    for name in ("strength", "comments"):
        if options_were_shown and name in supported:
            options[name] = form.get(name) == "on"
    for name in ("attributes", "categories"):
        if name in supported and name in form:
            options[name] = names_in(form[name])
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


def task_of(request: Request, number: int) -> Task:
    """Return the task with this id, or raise a 404."""
    matches = tasks.all_tasks(engine_of(request), number)
    if not matches:
        raise HTTPException(404, "There is no such task.")
    return matches[0]


def _page(request: Request, person: Person, task: Task, status: int = 200, /, **values: Any) -> Response:
    added = tasks.additions(engine_of(request), task.id)
    corrected = {}
    if values.get("ready") and len(added) > 1:
        corrected = tasks.corrected_items(engine_of(request), task.id, added[0].key)
    differences = [_difference(engine_of(request), old, new) for old, new in list(corrected.items())[:MOST_SHOWN]]
    about = {"changed": len(corrected), "differences": differences, "seen": _shown(task)}
    values = {**about, "ready": False, "saved": (), "error": None, "theirs": "", **values}
    return show(
        request,
        "task.html",
        person,
        status,
        task=task,
        additions=added,
        example=task.name == demo.EXAMPLE,
        most=MOST_PEOPLE,
        **values,
    )


class Difference(NamedTuple):
    """A question that a corrected file changed."""

    question: str
    texts: Sequence[tuple[Markup, Markup]]
    """The texts that differ, before and after: the question itself or its answers."""


def _difference(engine: Engine, old: int, new: int) -> Difference:
    before = stored_items.whole(engine, old)
    after = stored_items.whole(engine, new)
    old_texts = [before.item.prompt, *_sort_by_model(before.models, before.texts)]
    new_texts = [after.item.prompt, *_sort_by_model(after.models, after.texts)]
    pairs = zip(old_texts, new_texts, strict=True)
    return Difference(after.item.prompt, [marked(*pair) for pair in pairs if pair[0] != pair[1]])


def _sort_by_model(models: Sequence[str | None], texts: Sequence[str]) -> list[str]:
    return [text for _, text in sorted(zip(models, texts, strict=True), key=lambda row: row[0] or "")]


def _shown(task: Task) -> str:
    """Serialize the settings that a page shows. The form sends them back, to detect concurrent edits."""
    return json.dumps({"overlap": task.overlap, "guideline": task.guideline.strip(), "options": task.options})


def _seen(form: Mapping[str, str]) -> dict[str, Any]:
    """Parse the form's snapshot of the settings. Returns an empty dict if it has none."""
    try:
        seen = json.loads(form.get("seen", "{}"))
    except ValueError:
        seen = None
    if not isinstance(seen, dict):
        raise HTTPException(422, "This form cannot be read. Reload the page.")
    return seen


def _changed(wanted: dict[str, Any], seen: Mapping[str, Any]) -> dict[str, Any]:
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
def task(request: Request, person: Reader, number: Id, ready: bool = False, saved: bool = False) -> Response:
    """Show a task. `ready` is set after items were added."""
    return _page(request, person, task_of(request, number), ready=ready, saved=saved)


@router.post("/tasks/{number}")
async def change(request: Request, person: Admin, number: Id) -> Response:
    """Change a task's settings. This is allowed while annotation is in progress."""
    form = texts_in(await request.form())
    stored = task_of(request, number)
    seen = _seen(form)
    typed = replace(stored, guideline=form.get("guideline", ""))
    try:
        changed = _changed(settings_in(form, stored.kind), seen)
        current = stored.guideline.strip()
        if changed["guideline"] not in (None, current) and current != seen.get("guideline", current):
            error = UserError(
                "somebody else has changed the guideline in the meantime",
                fix="Put both texts together, and save again.",
            )
            return _page(request, person, typed, 409, error=error, theirs=current, seen=_shown(stored))
        extend(engine_of(request), stored.name, stored.kind, (), **changed, by=person.id)
    except UserError as error:
        return _page(request, person, typed, 400, error=error, seen=json.dumps(seen))
    return go(f"/tasks/{number}?saved=1")


@router.post("/tasks/{number}/{action}")
def remove(request: Request, person: Admin, number: Id, action: Literal["delete", "restore"]) -> Response:
    """Delete or restore a task."""
    tasks.set_removed(engine_of(request), task_of(request, number).id, action == "delete", person.id)
    return go("/begin" if action == "delete" else f"/tasks/{number}")


@router.post("/tasks/{number}/added/replace")
def replace_outdated(request: Request, person: Admin, number: Id, key: FormText) -> Response:
    """Delete the questions that an addition has corrected."""
    tasks.replace_corrected(engine_of(request), task_of(request, number).id, key, person.id)
    return go(f"/tasks/{number}?ready=1")


@router.post("/tasks/{number}/added/{action}")
def take_back(
    request: Request, person: Admin, number: Id, action: Literal["delete", "restore"], key: FormText = ""
) -> Response:
    """Revert one addition, such as a wrong file, or restore it."""
    engine = engine_of(request)
    if action == "restore":
        tasks.bring_back(engine, number, key, person.id)
    elif not tasks.take_back(engine, number, key, person.id):
        return go("/begin")
    return go(f"/tasks/{number}")


@router.get("/tasks/{number}/judgements.jsonl")
def download(request: Request, person: Reader, number: Id) -> Response:
    """Download the task's annotated items as training records."""
    records, _ = records_of(engine_of(request), task_of(request, number).name)
    if not records:
        raise HTTPException(404, "There is nothing to download yet.")
    headers = {"Content-Disposition": 'attachment; filename="judgements.jsonl"'}
    return Response(as_file(records), media_type="application/jsonl", headers=headers)


@router.post("/markdown")
def preview(person: Admin, text: FormText = "") -> HTMLResponse:
    """Render Markdown as annotators will see it."""
    return HTMLResponse(markdown(text))


@router.get("/begin")
def begin(request: Request, person: Admin) -> Response:
    """Show the three ways to add data, and the existing tasks."""
    remove_old(engine_of(request))
    all_tasks = tasks.all_tasks(engine_of(request))
    facts = facts_of(request)
    active = [entry for entry in all_tasks if entry.removed is None]
    deleted = [entry for entry in all_tasks if entry.removed is not None]
    example = next((entry for entry in active if entry.name == demo.EXAMPLE), None)
    return show(
        request,
        "begin.html",
        person,
        tasks=active,
        deleted=deleted,
        example=example,
        answers="/generate" in request.app.state.addresses,
        largest=LARGEST,
        examples=demo.EXAMPLES,
        documents=len({passage.source for passage in facts.passages()}) if facts else 0,
    )


@router.post("/begin/example")
def add_example(request: Request, person: Admin) -> Response:
    """Add the example task."""
    return go(f"/tasks/{demo.add_example(engine_of(request), person.id)}?ready=1")
