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

from preftune.feedback import pictures, uploads, work
from preftune.feedback.app.accounts import Adjudicator, FormText, Id, Judge, Me, engine_of, go, show
from preftune.feedback.app.facts import facts_of
from preftune.feedback.app.forms import texts_in
from preftune.feedback.app.people import completed
from preftune.feedback.app.render import LOOKS, pages_for
from preftune.feedback.app.told import told
from preftune.feedback.guidelines import read_last
from preftune.feedback.kinds import steps_of
from preftune.feedback.known import tell
from preftune.feedback.links import joined_by, share
from preftune.feedback.people import Person
from preftune.feedback.queue import Counts, judged_by
from preftune.feedback.stored_items import PAGE, judged_items
from preftune.feedback.work import next_dispute

router = APIRouter()


async def _fields(request: Request) -> dict[str, str]:
    return texts_in(await request.form())


def _item(
    request: Request,
    person: Person,
    item: work.Work | None,
    saved: bool,
    *,
    waiting: int | None = None,
    prefetch: bool = False,
) -> Response:
    """Render an item. With `prefetch`, the page's script preloads the next one. `waiting` is the number of disputes."""
    engine = engine_of(request)
    counts = judged_by(engine, person.id)
    if waiting is not None:
        counts = Counts(counts.done, waiting)
    quota = share(engine, person.id)
    if quota is not None and quota.wanted is not None:
        counts = replace(counts, done=quota.done, left=min(counts.left, max(0, quota.wanted - quota.done)))
    if item is None:
        return show(request, "done.html", person, counts=counts, saved=saved)
    steps = steps_of(item.texts[0]) if item.kind == "steps" else []
    draft = hashlib.sha256(json.dumps([item.assignment, item.prompt, item.texts, item.value]).encode()).hexdigest()[:16]
    if told(item.prompt):
        facts = facts_of(request)
        if facts:  # retrieve again, because a document may have been corrected since
            item = replace(item, prompt=tell(item.prompt, facts))
    read = read_last(engine, person.id, item.version) if item.guideline else None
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
    return show(request, "judge.html", person, after=after, fresh=int(0.9 * work.AHEAD), **values)


@router.get("/")
def begin(request: Request, person: Me) -> Response:
    """Show annotators their next item. Redirect project leads to the overview, without assigning them an item."""
    if person.role in LOOKS:
        return go(next(address for address, _, _ in pages_for(request, person) if address in ("/project", "/admin")))
    return next_item(request, person)


@router.get("/pictures/{name}.webp")
def picture(request: Request, person: Me, name: str) -> Response:
    """Serve an image of an item or of a pending upload. Names are content hashes, so browsers may cache it forever."""
    engine = engine_of(request)
    content = pictures.content_of(engine, name) or uploads.picture(engine, name)
    if content is None:
        raise HTTPException(404)
    return Response(content, media_type="image/webp", headers={"Cache-Control": "private, max-age=31536000, immutable"})


@router.get("/judge")
def next_item(request: Request, person: Judge, saved: bool = False) -> Response:
    """Show the next item to annotate."""
    if person.role == "adjudicator":
        return next_disputed(request, person, saved)
    code_page = completed(request, person)
    if code_page is not None:
        return code_page
    item = work.next_work(engine_of(request), person.id, request.app.state.secret)
    if item is None:
        code_page = completed(request, person, nothing_left=True)
    return code_page or _item(request, person, item, saved, prefetch=True)


@router.get("/judge/after/{assignment}")
def item_after(request: Request, person: Judge, assignment: Id) -> Response:
    """Return the item after the current one, for the page's script to preload."""
    item = work.next_work(engine_of(request), person.id, request.app.state.secret, after=assignment)
    return _item(request, person, item, saved=False, prefetch=True)


@router.get("/disputes")
def next_disputed(request: Request, person: Adjudicator, saved: bool = False) -> Response:
    """Show the next item on which annotators disagree."""
    item, waiting = next_dispute(engine_of(request), person.id, request.app.state.secret)
    return _item(request, person, item, saved, waiting=waiting)


@router.get("/mine")
def mine(
    request: Request, person: Judge, search: str = "", page: Annotated[int, Query(ge=1, lt=2**31)] = 1
) -> Response:
    """List the items that the user has annotated."""
    engine = engine_of(request)
    search = search.strip()[:200]
    judged, total = judged_items(engine, person.id, search, page)
    pages = max(1, -(-total // PAGE))
    return show(
        request,
        "mine.html",
        person,
        judged=judged,
        found=total,
        search=search,
        page=page,
        last=pages,
        counts=judged_by(engine, person.id),
    )


@router.get("/mine/{assignment}")
def again(request: Request, person: Judge, assignment: Id) -> Response:
    """Show one of the user's assignments, to annotate it or to change the annotation."""
    return _item(request, person, work.open_again(engine_of(request), person.id, assignment), saved=False)


@router.post("/judge/{assignment}")
def judge(
    request: Request, person: Judge, assignment: Id, form: Annotated[dict[str, str], Depends(_fields)]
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
    engine = engine_of(request)
    shown = form.get("shown")
    if shown is not None and person.role != "adjudicator" and joined_by(engine, person.id) is None:
        ahead = int(shown) if re.fullmatch("[1-9][0-9]{0,8}", shown) else None
        state, item = work.judge_and_go_on(
            engine, person.id, request.app.state.secret, assignment, form, key, duration, ahead
        )
        if state not in (work.LIVE, work.VERDICT):
            return _item(request, person, item, saved=True, prefetch=True)
    else:
        state = work.judge(engine, person.id, assignment, form, key, duration)
    if state == work.LIVE and len(request.app.state.speakers) > 1:
        return go(f"/chat?after={assignment}")
    if shown is None:
        return go("/disputes?saved=1" if state == work.VERDICT else "/judge?saved=1")
    if state == work.VERDICT:
        return next_disputed(request, person, True)
    return next_item(request, person, True)


@router.post("/skip/{assignment}")
def skip(request: Request, person: Judge, assignment: Id, reason: FormText = "", report: bool = False) -> Response:
    """Skip an item or, with `report`, report a problem with it."""
    work.skip(engine_of(request), person.id, assignment, reason, report)
    return go("/judge")


@router.post("/later/{assignment}")
def later(request: Request, person: Judge, assignment: Id) -> Response:
    """Postpone an item until no others are left."""
    work.put_off(engine_of(request), person.id, assignment)
    return go("/judge")


@router.post("/undo")
def undo(request: Request, person: Judge) -> Response:
    """Undo the user's last action. If it changed an annotation, show the previous version."""
    undone = work.undo(engine_of(request), person.id)
    if undone is not None and undone.state in work.JUDGED:
        return go(f"/mine/{undone.assignment}")
    if undone is not None and undone.state == work.DISPUTED:
        return go("/disputes")
    return go("/judge")
