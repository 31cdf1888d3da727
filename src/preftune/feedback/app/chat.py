"""Arena-style blind chat with two models side by side.

The preferred answer of each turn continues the conversation, and each turn becomes a preference pair.
"""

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
"""Maximum length of a message, in characters."""

router = APIRouter(prefix="/chat")


def _speakers(request: Request) -> Mapping[str, Speaker]:
    backends: Mapping[str, Speaker] = request.app.state.speakers
    if len(backends) < 2:
        raise HTTPException(404, "No models to chat with. Start the app with --chat MODEL given twice.")
    return backends


@router.get("")
def write(request: Request, person: Judge, after: Annotated[int | None, Query(ge=1, lt=2**31)] = None) -> HTMLResponse:
    """Show the form for the first message, or for the one that follows the annotated assignment `after`."""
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
    """Get answers from two random models and give them to the message's author to compare."""
    speakers = _speakers(request)
    engine = engine_of(request)
    message = message.strip()
    if not 0 < len(message) <= LONGEST:
        raise HTTPException(422, "Write a message first.")
    turns = [{"role": "user", "content": message}]
    if re.fullmatch("[1-9][0-9]{0,8}", after):
        turns = [*conversation(engine, person.id, int(after)), *turns]
    names = [str(name) for name in np.random.default_rng().choice(sorted(speakers), 2, replace=False)]
    facts = facts_of(request)
    prompt = facts.tell_plain(turns)[0] if facts else turns
    with ThreadPoolExecutor(2) as threads:
        futures = [threads.submit(reply, speakers[name], prompt) for name in names]
    errors = {name: future.exception() for name, future in zip(names, futures, strict=True)}
    failed = {name: getattr(error, "what", str(error)) for name, error in errors.items() if error is not None}
    if failed:
        note(request, person, "chat failed", failed)
        for name, reason in failed.items():
            print(f"preftune app: {name}: {reason}", file=sys.stderr)  # the annotator must not learn which model it is
        raise HTTPException(503, "A model does not answer right now. Go back and send your message again in a minute.")
    completions = [future.result() for future in futures]
    cut = [index for index, completion in enumerate(completions) if completion.why == CUT]
    responses = [(completion.text or NO_ANSWER, name) for name, completion in zip(names, completions, strict=True)]
    item = Item(turns, responses, {"cut": cut})
    return go(f"/mine/{add_live_item(engine, person.id, request.app.state.secret, told(item, facts))}")
