"""The annotation pages: show the next item, record a vote, skip, postpone and undo."""

from __future__ import annotations

import hashlib
import json
import re
import secrets
from dataclasses import replace
from typing import Annotated

from fastapi import APIRouter, Depends, HTTPException, Query, Request
from fastapi.responses import Response

from preftune.app.accounts import (
    Adjudicator,
    Annotator,
    CurrentUser,
    FormText,
    RowId,
    get_engine,
    redirect,
    render_response,
)
from preftune.app.documents import get_project_documents
from preftune.app.forms import text_fields
from preftune.app.passages import passages_in_prompt
from preftune.app.people import render_completion_page
from preftune.app.render import OVERVIEW_ROLES, build_navigation
from preftune.feedback import images, uploads, work
from preftune.feedback.documents import add_context_to_prompt
from preftune.feedback.guidelines import get_last_used_guideline
from preftune.feedback.kinds import split_steps
from preftune.feedback.links import get_person_link, get_worker_progress
from preftune.feedback.people import Person
from preftune.feedback.queue import AnnotatorProgress, get_annotator_progress
from preftune.feedback.stored_items import PAGE_SIZE, list_annotated_items
from preftune.feedback.work import assign_next_dispute

router = APIRouter()


async def _read_form_fields(request: Request) -> dict[str, str]:
    return text_fields(await request.form())


def _render_item(
    request: Request,
    person: Person,
    item: work.AssignedItem | None,
    saved: bool,
    *,
    waiting: int | None = None,
    prefetch: bool = False,
) -> Response:
    """Render an item. With `prefetch`, the page's script preloads the next one. `waiting` is the number of disputes."""
    engine = get_engine(request)
    counts = get_annotator_progress(engine, person.id)
    if waiting is not None:
        counts = AnnotatorProgress(counts.done, waiting)
    quota = get_worker_progress(engine, person.id)
    if quota is not None and quota.wanted is not None:
        counts = replace(counts, done=quota.done, left=min(counts.left, max(0, quota.wanted - quota.done)))
    if item is None:
        return render_response(request, "done.html", person, counts=counts, saved=saved)
    steps = split_steps(item.texts[0]) if item.kind == "steps" else []
    draft = hashlib.sha256(json.dumps([item.assignment, item.prompt, item.texts, item.value]).encode()).hexdigest()[:16]
    if passages_in_prompt(item.prompt):
        facts = get_project_documents(request)
        if facts:  # retrieve again, because a document may have been corrected since
            item = replace(item, prompt=add_context_to_prompt(item.prompt, facts))
    read = get_last_used_guideline(engine, person.id, item.version) if item.guideline else None
    values = {
        "decides": waiting is not None,
        "read": read,
        "item": item,
        "steps": steps,
        "draft": draft,
        "counts": counts,
        "saved": saved,
        "key": secrets.token_urlsafe(12),
    }
    after = ""
    if prefetch and quota is None:
        after = f"/judge/after/{item.assignment}"
    return render_response(
        request, "judge.html", person, after=after, fresh=int(0.9 * work.PREFETCH_LEASE_SECONDS), **values
    )


@router.get("/")
def show_home(request: Request, person: CurrentUser) -> Response:
    """Show annotators their next item. Redirect project leads to the overview, without assigning them an item."""
    if person.role in OVERVIEW_ROLES:
        return redirect(
            next(address for address, _, _ in build_navigation(request, person) if address in ("/project", "/admin"))
        )
    return show_next_item(request, person)


@router.get("/pictures/{name}.webp")
def get_image(request: Request, person: CurrentUser, name: str) -> Response:
    """Serve an image of an item or of a pending upload. Names are content hashes, so browsers may cache it forever."""
    engine = get_engine(request)
    content = images.load_image(engine, name) or uploads.load_pending_image(engine, name)
    if content is None:
        raise HTTPException(404)
    return Response(content, media_type="image/webp", headers={"Cache-Control": "private, max-age=31536000, immutable"})


@router.get("/judge")
def show_next_item(request: Request, person: Annotator, saved: bool = False) -> Response:
    """Show the next item to annotate."""
    if person.role == "adjudicator":
        return show_next_dispute(request, person, saved)
    code_page = render_completion_page(request, person)
    if code_page is not None:
        return code_page
    item = work.assign_next_item(get_engine(request), person.id, request.app.state.secret)
    if item is None:
        code_page = render_completion_page(request, person, nothing_left=True)
    return code_page or _render_item(request, person, item, saved, prefetch=True)


@router.get("/judge/after/{assignment}")
def prefetch_item(request: Request, person: Annotator, assignment: RowId) -> Response:
    """Return the item after the current one, for the page's script to preload."""
    item = work.assign_next_item(get_engine(request), person.id, request.app.state.secret, after=assignment)
    return _render_item(request, person, item, saved=False, prefetch=True)


@router.get("/disputes")
def show_next_dispute(request: Request, person: Adjudicator, saved: bool = False) -> Response:
    """Show the next item on which annotators disagree."""
    item, waiting = assign_next_dispute(get_engine(request), person.id, request.app.state.secret)
    return _render_item(request, person, item, saved, waiting=waiting)


@router.get("/mine")
def list_my_annotations(
    request: Request, person: Annotator, search: str = "", page: Annotated[int, Query(ge=1, lt=2**31)] = 1
) -> Response:
    """List the items that the user has annotated."""
    engine = get_engine(request)
    search = search.strip()[:200]
    judged, total = list_annotated_items(engine, person.id, search, page)
    pages = max(1, -(-total // PAGE_SIZE))
    return render_response(
        request,
        "mine.html",
        person,
        judged=judged,
        found=total,
        search=search,
        page=page,
        last=pages,
        counts=get_annotator_progress(engine, person.id),
    )


@router.get("/mine/{assignment}")
def reopen_assignment(request: Request, person: Annotator, assignment: RowId) -> Response:
    """Show one of the user's assignments, to annotate it or to change the annotation."""
    return _render_item(
        request, person, work.reopen_assignment(get_engine(request), person.id, assignment), saved=False
    )


@router.post("/judge/{assignment}")
def submit_annotation(
    request: Request, person: Annotator, assignment: RowId, form: Annotated[dict[str, str], Depends(_read_form_fields)]
) -> Response:
    """Record an annotation.

    The page's script sends `shown`: the preloaded assignment that it already displays, or an empty string. The response
    is then the next page instead of a redirect, so that each annotation takes one request.
    """
    seconds = form.get("seconds", "")
    duration = None
    if seconds.replace(".", "", 1).isdigit() and seconds.isascii():
        duration = min(float(seconds), 86400.0)
    key = f"{assignment}-{form.get('key') or secrets.token_urlsafe(12)}"[:100]
    engine = get_engine(request)
    shown = form.get("shown")
    if shown is not None and person.role != "adjudicator" and get_person_link(engine, person.id) is None:
        ahead = int(shown) if re.fullmatch("[1-9][0-9]{0,8}", shown) else None
        state, item = work.submit_and_assign_next(
            engine, person.id, request.app.state.secret, assignment, form, key, duration, ahead
        )
        if state not in (work.LIVE_STATE, work.VERDICT):
            return _render_item(request, person, item, saved=True, prefetch=True)
    else:
        state = work.submit_annotation(engine, person.id, assignment, form, key, duration)
    if state == work.LIVE_STATE and len(request.app.state.speakers) > 1:
        return redirect(f"/chat?after={assignment}")
    if shown is None:
        return redirect("/disputes?saved=1" if state == work.VERDICT else "/judge?saved=1")
    if state == work.VERDICT:
        return show_next_dispute(request, person, True)
    return show_next_item(request, person, True)


@router.post("/skip/{assignment}")
def skip_item(
    request: Request, person: Annotator, assignment: RowId, reason: FormText = "", report: bool = False
) -> Response:
    """Skip an item or, with `report`, report a problem with it."""
    work.skip_item(get_engine(request), person.id, assignment, reason, report)
    return redirect("/judge")


@router.post("/later/{assignment}")
def postpone_item(request: Request, person: Annotator, assignment: RowId) -> Response:
    """Postpone an item until no others are left."""
    work.postpone_item(get_engine(request), person.id, assignment)
    return redirect("/judge")


@router.post("/undo")
def undo_last_action(request: Request, person: Annotator) -> Response:
    """Undo the user's last action. If it changed an annotation, show the previous version."""
    undone = work.undo_last_action(get_engine(request), person.id)
    if undone is not None and undone.state in work.ANNOTATED_STATES:
        return redirect(f"/mine/{undone.assignment}")
    if undone is not None and undone.state == work.DISPUTED:
        return redirect("/disputes")
    return redirect("/judge")
