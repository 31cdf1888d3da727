"""The page on which a project begins, to which one comes back to add more; and a task's own page: its settings, what was added, its end."""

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
"""How many people can judge the same item."""
MOST_SHOWN = 20
"""Questions that a corrected file changed, on the page."""


def settings_in(form: Mapping[str, str], kind: str) -> dict[str, Any]:
    """What the fields of a form say of a task: its `overlap`, `guideline` and the `options` of its kind. Raises UserError."""
    people, scale = form.get("overlap", "1"), form.get("scale", "5")
    if not (people.isascii() and people.isdigit() and 1 <= int(people) <= MOST_PEOPLE):
        raise UserError(t("1 to {most} people can judge each question", MOST_PEOPLE), where="overlap")
    known, shown = KINDS[kind].options, form.get("asks") == kind  # a box that is not ticked is not sent
    options: dict[str, Any] = {
        name: form.get(name) == "on" for name in ("strength", "comments") if shown and name in known
    }
    options |= {name: names_in(form[name]) for name in ("attributes", "categories") if name in known and name in form}
    if "scale" in known and shown:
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
    """The task of this number, or a 404."""
    found = tasks.all_tasks(engine_of(request), number)
    if not found:
        raise HTTPException(404, "There is no such task.")
    return found[0]


def _page(request: Request, person: Person, task: Task, status: int = 200, /, **values: Any) -> Response:
    added = tasks.additions(engine_of(request), task.id)
    changed = (
        tasks.corrected_items(engine_of(request), task.id, added[0].key)
        if values.get("ready") and len(added) > 1
        else {}
    )
    shown = [_difference(engine_of(request), *both) for both in [*changed.items()][:MOST_SHOWN]]
    about = {"changed": len(changed), "differences": shown, "seen": _shown(task)}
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
    """What differs, before and after: the question itself, or answers."""


def _difference(engine: Engine, old: int, new: int) -> Difference:
    both = [stored_items.whole(engine, item) for item in (old, new)]
    by_model = lambda one: [
        text for _, text in sorted(zip(one.models, one.texts, strict=True), key=lambda row: row[0] or "")
    ]
    texts = zip(*([one.item.prompt, *by_model(one)] for one in both), strict=True)
    return Difference(both[1].item.prompt, [marked(*pair) for pair in texts if pair[0] != pair[1]])


def _shown(task: Task) -> str:
    """The settings that a page shows, as it sends them back."""
    return json.dumps({"overlap": task.overlap, "guideline": task.guideline.strip(), "options": task.options})


def _seen(form: Mapping[str, str]) -> dict[str, Any]:
    """What `_shown` gave the page of a form; empty for a form without it."""
    try:
        seen = json.loads(form.get("seen", "{}"))
    except ValueError:
        seen = None
    if not isinstance(seen, dict):
        raise HTTPException(422, "This form cannot be read. Reload the page.")
    return seen


def _changed(wanted: dict[str, Any], seen: Mapping[str, Any]) -> dict[str, Any]:
    """Of the settings in a form, those that differ from what its page showed: others may have changed the rest since."""
    changed = {name: None if seen.get(name) == wanted[name] else wanted[name] for name in ("overlap", "guideline")}
    before = seen.get("options", {})
    return {
        **changed,
        "options": {
            name: value for name, value in wanted["options"].items() if name not in before or before[name] != value
        },
    }


@router.get("/tasks/{number}")
def task(request: Request, person: Reader, number: Id, ready: bool = False, saved: bool = False) -> Response:
    """A task; `ready` after items were added."""
    return _page(request, person, task_of(request, number), ready=ready, saved=saved)


@router.post("/tasks/{number}")
async def change(request: Request, person: Admin, number: Id) -> Response:
    """Change the settings, also while people judge."""
    form = texts_in(await request.form())
    found, seen = task_of(request, number), _seen(form)
    typed = replace(found, guideline=form.get("guideline", ""))
    try:
        changed = _changed(settings_in(form, found.kind), seen)
        now = found.guideline.strip()
        if changed["guideline"] not in (None, now) and now != seen.get("guideline", now):
            error = UserError(
                "somebody else has changed the guideline in the meantime",
                fix="Put both texts together, and save again.",
            )
            return _page(request, person, typed, 409, error=error, theirs=now, seen=_shown(found))
        extend(engine_of(request), found.name, found.kind, (), **changed, by=person.id)
    except UserError as error:
        return _page(request, person, typed, 400, error=error, seen=json.dumps(seen))
    return go(f"/tasks/{number}?saved=1")


@router.post("/tasks/{number}/{action}")
def remove(request: Request, person: Admin, number: Id, action: Literal["delete", "restore"]) -> Response:
    """Delete a task, or bring it back."""
    tasks.set_removed(engine_of(request), task_of(request, number).id, action == "delete", person.id)
    return go("/begin" if action == "delete" else f"/tasks/{number}")


@router.post("/tasks/{number}/added/replace")
def replace_outdated(request: Request, person: Admin, number: Id, key: FormText) -> Response:
    """Delete the questions that what was added corrects."""
    tasks.replace_corrected(engine_of(request), task_of(request, number).id, key, person.id)
    return go(f"/tasks/{number}?ready=1")


@router.post("/tasks/{number}/added/{action}")
def take_back(
    request: Request, person: Admin, number: Id, action: Literal["delete", "restore"], key: FormText = ""
) -> Response:
    """Take back what was added at once, such as a wrong file, or undo that."""
    engine = engine_of(request)
    if action == "restore":
        tasks.bring_back(engine, number, key, person.id)
    elif not tasks.take_back(engine, number, key, person.id):
        return go("/begin")
    return go(f"/tasks/{number}")


@router.get("/tasks/{number}/judgements.jsonl")
def download(request: Request, person: Reader, number: Id) -> Response:
    """Every judged item of the task as a training record."""
    found = task_of(request, number)
    records, _ = records_of(engine_of(request), found.name)
    if not records:
        raise HTTPException(404, "There is nothing to download yet.")
    headers = {"Content-Disposition": 'attachment; filename="judgements.jsonl"'}
    return Response(as_file(records), media_type="application/jsonl", headers=headers)


@router.post("/markdown")
def preview(person: Admin, text: FormText = "") -> HTMLResponse:
    """Text as annotators see it."""
    return HTMLResponse(markdown(text))


@router.get("/begin")
def begin(request: Request, person: Admin) -> Response:
    """Three ways to begin, and the tasks that are there."""
    remove_old(engine_of(request))
    every, facts = tasks.all_tasks(engine_of(request)), facts_of(request)
    there, deleted = [one for one in every if one.removed is None], [one for one in every if one.removed is not None]
    example, answers = (
        next((one for one in there if one.name == demo.EXAMPLE), None),
        "/generate" in request.app.state.addresses,
    )
    return show(
        request,
        "begin.html",
        person,
        tasks=there,
        deleted=deleted,
        example=example,
        answers=answers,
        largest=LARGEST,
        examples=demo.EXAMPLES,
        documents=len({one.source for one in facts.passages()}) if facts else 0,
    )


@router.post("/begin/example")
def add_example(request: Request, person: Admin) -> Response:
    """Add the example."""
    return go(f"/tasks/{demo.add_example(engine_of(request), person.id)}?ready=1")
