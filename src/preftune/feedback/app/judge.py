"""The pages on which people judge."""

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
    goes_on: bool = False,
) -> Response:
    """The page of an item. With `goes_on` its script loads the next one in advance. `waiting` is the number of disputes."""
    engine = engine_of(request)
    counts = judged_by(engine, person.id)
    counts = counts if waiting is None else Counts(counts.done, waiting)
    if (asked := share(engine, person.id)) is not None and asked.wanted is not None:
        counts = replace(counts, done=asked.done, left=min(counts.left, max(0, asked.wanted - asked.done)))
    if item is None:
        return show(request, "done.html", person, counts=counts, saved=saved)
    steps = steps_of(item.texts[0]) if item.kind == "steps" else []
    draft = hashlib.sha256(json.dumps([item.assignment, item.prompt, item.texts, item.value]).encode()).hexdigest()[:16]
    if told(item.prompt) and (facts := facts_of(request)):
        item = replace(item, prompt=tell(item.prompt, facts))  # a document may have been corrected since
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
    after = f"/judge/after/{item.assignment}" if goes_on and asked is None else ""
    return show(request, "judge.html", person, after=after, fresh=int(0.9 * work.AHEAD), **values)


@router.get("/")
def begin(request: Request, person: Me) -> Response:
    """For annotators what to judge next; who runs the project looks at it first, and is given nothing to judge."""
    if person.role in LOOKS:
        return go(next(address for address, _, _ in pages_for(request, person) if address in ("/project", "/admin")))
    return next_item(request, person)


@router.get("/pictures/{name}.webp")
def picture(request: Request, person: Me, name: str) -> Response:
    """A picture of a question or an answer, also of an upload that waits. Browsers keep it: its name changes with what is in it."""
    engine = engine_of(request)
    content = pictures.content_of(engine, name) or uploads.picture(engine, name)
    if content is None:
        raise HTTPException(404)
    return Response(content, media_type="image/webp", headers={"Cache-Control": "private, max-age=31536000, immutable"})


@router.get("/judge")
def next_item(request: Request, person: Judge, saved: bool = False) -> Response:
    """What to judge next."""
    if person.role == "adjudicator":
        return next_disputed(request, person, saved)
    if (code_page := completed(request, person)) is not None:
        return code_page
    item = work.next_work(engine_of(request), person.id, request.app.state.secret)
    code_page = completed(request, person, nothing_left=True) if item is None else None
    return code_page or _item(request, person, item, saved, goes_on=True)


@router.get("/judge/after/{assignment}")
def item_after(request: Request, person: Judge, assignment: Id) -> Response:
    """The item after the one that somebody looks at, which the page's script loads in advance."""
    item = work.next_work(engine_of(request), person.id, request.app.state.secret, after=assignment)
    return _item(request, person, item, saved=False, goes_on=True)


@router.get("/disputes")
def next_disputed(request: Request, person: Adjudicator, saved: bool = False) -> Response:
    """The next item on which annotators disagree."""
    item, waiting = next_dispute(engine_of(request), person.id, request.app.state.secret)
    return _item(request, person, item, saved, waiting=waiting)


@router.get("/mine")
def mine(
    request: Request, person: Judge, search: str = "", page: Annotated[int, Query(ge=1, lt=2**31)] = 1
) -> Response:
    """What one has judged."""
    engine, search = engine_of(request), search.strip()[:200]
    judged, found = judged_items(engine, person.id, search, page)
    pages = max(1, -(-found // PAGE))
    return show(
        request,
        "mine.html",
        person,
        judged=judged,
        found=found,
        search=search,
        page=page,
        last=pages,
        counts=judged_by(engine, person.id),
    )


@router.get("/mine/{assignment}")
def again(request: Request, person: Judge, assignment: Id) -> Response:
    """An item of one's own, to judge it or to change what one said."""
    return _item(request, person, work.open_again(engine_of(request), person.id, assignment), saved=False)


@router.post("/judge/{assignment}")
def judge(
    request: Request, person: Judge, assignment: Id, form: Annotated[dict[str, str], Depends(_fields)]
) -> Response:
    """Record a judgement.

    The page's script sends `shown`: the assignment that it had loaded in advance and shows already, or nothing. It is answered with the
    next page at once, so that a judgement is one request.
    """
    seconds = form.get("seconds", "")
    taken = min(float(seconds), 86400.0) if seconds.replace(".", "", 1).isdigit() and seconds.isascii() else None
    key = f"{assignment}-{form.get('key') or secrets.token_urlsafe(12)}"[:100]
    engine, shown = engine_of(request), form.get("shown")
    if shown is not None and person.role != "adjudicator" and joined_by(engine, person.id) is None:
        ahead = int(shown) if re.fullmatch("[1-9][0-9]{0,8}", shown) else None
        state, item = work.judge_and_go_on(
            engine, person.id, request.app.state.secret, assignment, form, key, taken, ahead
        )
        if state not in (work.LIVE, work.VERDICT):
            return _item(request, person, item, saved=True, goes_on=True)
    else:
        state = work.judge(engine, person.id, assignment, form, key, taken)
    if state == work.LIVE and len(request.app.state.speakers) > 1:
        return go(f"/chat?after={assignment}")
    if shown is not None:
        return next_disputed(request, person, True) if state == work.VERDICT else next_item(request, person, True)
    return go("/disputes?saved=1" if state == work.VERDICT else "/judge?saved=1")


@router.post("/skip/{assignment}")
def skip(request: Request, person: Judge, assignment: Id, reason: FormText = "", report: bool = False) -> Response:
    """Hand an item back, or with `report` say what is wrong with it."""
    work.skip(engine_of(request), person.id, assignment, reason, report)
    return go("/judge")


@router.post("/later/{assignment}")
def later(request: Request, person: Judge, assignment: Id) -> Response:
    """Judge an item when nothing else is left."""
    work.put_off(engine_of(request), person.id, assignment)
    return go("/judge")


@router.post("/undo")
def undo(request: Request, person: Judge) -> Response:
    """Take back what was done last. Where that was the change of a judgement, the one before is shown."""
    undone = work.undo(engine_of(request), person.id)
    if undone is not None and undone.state in work.JUDGED:
        return go(f"/mine/{undone.assignment}")
    return go("/disputes" if undone is not None and undone.state == work.DISPUTED else "/judge")
