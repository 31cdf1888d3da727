"""Chat with two hidden models side by side: the better answer of each turn continues the conversation and becomes a training pair."""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Annotated

import numpy as np
from fastapi import APIRouter, HTTPException, Query, Request
from fastapi.responses import HTMLResponse, Response

from preftune.feedback.app.accounts import FormText, Judge, engine_of, go, note, show
from preftune.feedback.app.facts import facts_of
from preftune.feedback.app.speakers import Speaker, reply
from preftune.feedback.known import told
from preftune.feedback.new_items import NO_ANSWER, Item
from preftune.feedback.work import add_live_item, conversation
from preftune.judges.completion import CUT

LONGEST = 4000
"""Characters of a message at most."""

router = APIRouter(prefix="/chat")


def _speakers(request: Request) -> Mapping[str, Speaker]:
    found: Mapping[str, Speaker] = request.app.state.speakers
    if len(found) < 2:
        raise HTTPException(404, "No models to chat with. Start the app with --chat MODEL given twice.")
    return found


@router.get("")
def write(request: Request, person: Judge, after: Annotated[int | None, Query(ge=1, lt=2**31)] = None) -> HTMLResponse:
    """Write a message: the first one, or the next after a judged item."""
    _speakers(request)
    engine = engine_of(request)
    return show(
        request,
        "chat.html",
        person,
        turns=conversation(engine, person.id, after) if after else [],
        after=after or "",
        longest=LONGEST,
    )


@router.post("")
def answer(request: Request, person: Judge, message: FormText = "", after: FormText = "") -> Response:
    """Let two models answer, and hand their answers to the writer to be judged."""
    speakers, engine = _speakers(request), engine_of(request)
    message = message.strip()
    if not 0 < len(message) <= LONGEST:
        raise HTTPException(422, "Write a message first.")
    turns = [
        *(conversation(engine, person.id, int(after)) if re.fullmatch("[1-9][0-9]{0,8}", after) else []),
        {"role": "user", "content": message},
    ]
    names = [str(name) for name in np.random.default_rng().choice(sorted(speakers), 2, replace=False)]
    facts = facts_of(request)
    asked = facts.tell_plain(turns)[0] if facts else turns
    with ThreadPoolExecutor(2) as threads:
        answers = [threads.submit(reply, speakers[name], asked) for name in names]
    errors = {name: one.exception() for name, one in zip(names, answers, strict=True)}
    if failed := {name: getattr(error, "what", str(error)) for name, error in errors.items() if error is not None}:
        note(request, person, "chat failed", failed)
        for name, why in failed.items():
            print(f"preftune app: {name}: {why}", file=sys.stderr)  # the annotator must not learn which model it is
        raise HTTPException(503, "A model does not answer right now. Go back and send your message again in a minute.")
    given = [one.result() for one in answers]
    cut = [number for number, one in enumerate(given) if one.why == CUT]
    item = Item(turns, [(one.text or NO_ANSWER, name) for name, one in zip(names, given, strict=True)], {"cut": cut})
    return go(f"/mine/{add_live_item(engine, person.id, request.app.state.secret, told(item, facts))}")
