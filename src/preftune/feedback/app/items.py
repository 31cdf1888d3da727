"""All items: search, filters, and each one with every vote on it."""

from __future__ import annotations

from typing import Annotated, Literal, get_args
from urllib.parse import urlencode

from fastapi import APIRouter, Query, Request
from fastapi.responses import Response

from preftune.feedback import stored_items
from preftune.feedback.app.accounts import Admin, Id, Reader, engine_of, go, show
from preftune.feedback.app.results import newest_results
from preftune.feedback.kinds import steps_of
from preftune.feedback.progress import task_progress
from preftune.feedback.stored_items import State

router = APIRouter(prefix="/items")


@router.get("")
def listed(
    request: Request,
    person: Reader,
    search: Annotated[str, Query(max_length=500)] = "",
    task: str = "",
    state: str = "",
    by: str = "",
    better: str = "",
    worse: str = "",
    page: Annotated[int, Query(ge=1, lt=10**6)] = 1,
) -> Response:
    """The items that fit, a page of them."""
    engine = engine_of(request)
    number = lambda text: (
        int(text) if text.isdigit() and text.isascii() and len(text) < 10 else None
    )  # a form sends empty fields too
    results = newest_results(request)[0] if state == "disputed" else None
    disputes = results.report.disputes if results else None
    only = stored_items.won(engine, better, worse) if better and worse else None
    count, found = stored_items.find(
        engine, search, number(task), state, number(by), disputes.items if disputes else (), page, only
    )
    chosen = {"search": search, "task": task, "state": state, "by": by, "better": better, "worse": worse}
    link = lambda other: (
        "/items?" + urlencode({name: value for name, value in chosen.items() if value} | {"page": other})
    )
    options = {
        "task": [(one.id, one.name) for one in task_progress(engine)],
        "state": [(name, name) for name in get_args(State)],
        "by": stored_items.judges(engine),
    }
    return show(
        request,
        "items.html",
        person,
        items=found,
        count=count,
        page=page,
        last=-(-count // stored_items.PAGE),
        link=link,
        chosen=chosen,
        options=options,
    )


@router.get("/{item}")
def one(request: Request, person: Reader, item: Id) -> Response:
    """An item with its responses, their models and every vote."""
    found = stored_items.whole(engine_of(request), item)
    steps = steps_of(found.texts[0]) if found.kind == "steps" else []
    return show(request, "item.html", person, whole=found, steps=steps)


@router.post("/{item}/{action}")
def change(request: Request, person: Admin, item: Id, action: Literal["again", "delete", "restore"]) -> Response:
    """Delete an item, take it back, or ask more people."""
    engine = engine_of(request)
    if action == "again":
        stored_items.ask_more(engine, item, person.id)
    else:
        stored_items.set_removed(engine, item, action == "delete", person.id)
    return go(f"/items/{item}")
