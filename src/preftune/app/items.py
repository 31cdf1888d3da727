"""Pages to search and filter all items, and to inspect one item with its votes."""

from __future__ import annotations

from typing import Annotated, Literal, get_args
from urllib.parse import urlencode

from fastapi import APIRouter, Query, Request
from fastapi.responses import Response

from preftune.app.accounts import Admin, Reader, RowId, get_engine, redirect, render_response
from preftune.app.privacy import may_read_chats, may_read_item, refuse_unless
from preftune.app.results import get_latest_results
from preftune.feedback import stored_items
from preftune.feedback.kinds import split_steps
from preftune.feedback.progress import get_task_progress
from preftune.feedback.stored_items import ItemState

router = APIRouter(prefix="/items")


def _parse_id(text: str) -> int | None:
    """Parse an optional id. A form also submits its empty fields."""
    if text.isdigit() and text.isascii() and len(text) < 10:
        return int(text)
    return None


@router.get("")
def list_items(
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
    """Show one page of the items that match the filters."""
    engine = get_engine(request)
    disputes = None
    if state == "disputed":
        results = get_latest_results(request)[0]
        if results:
            disputes = results.report.disputes
    only = None
    if better and worse:
        only = stored_items.find_items_won_by(engine, better, worse)
    count, matches = stored_items.search_items(
        engine,
        search,
        _parse_id(task),
        state,
        _parse_id(by),
        disputes.items if disputes else (),
        page,
        only,
        without_chats=not may_read_chats(person),
    )
    chosen = {"search": search, "task": task, "state": state, "by": by, "better": better, "worse": worse}

    def page_url(number: int) -> str:
        filters = {name: value for name, value in chosen.items() if value}
        return "/items?" + urlencode(filters | {"page": number})

    options = {
        "task": [(row.id, row.name) for row in get_task_progress(engine)],
        "state": [(name, name) for name in get_args(ItemState)],
        "by": stored_items.list_annotators(engine),
    }
    return render_response(
        request,
        "items.html",
        person,
        items=matches,
        count=count,
        page=page,
        last=-(-count // stored_items.PAGE_SIZE),
        link=page_url,
        chosen=chosen,
        options=options,
    )


@router.get("/{item}")
def show_item(request: Request, person: Reader, item: RowId) -> Response:
    """Show an item with its responses, their models and all votes."""
    refuse_unless(may_read_item(request, person, item))
    details = stored_items.load_item_details(get_engine(request), item)
    steps = split_steps(details.texts[0]) if details.kind == "steps" else []
    return render_response(request, "item.html", person, whole=details, steps=steps)


@router.post("/{item}/{action}")
def change_item(
    request: Request, person: Admin, item: RowId, action: Literal["again", "delete", "restore"]
) -> Response:
    """Delete an item, restore it, or request more annotations of it."""
    engine = get_engine(request)
    if action == "again":
        stored_items.request_more_annotations(engine, item, person.id)
    else:
        stored_items.set_item_removed(engine, item, action == "delete", person.id)
    return redirect(f"/items/{item}")
