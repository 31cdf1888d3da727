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

from preftune.app.accounts import Annotator, FormText, get_engine, record_event, redirect, render_response
from preftune.app.documents import get_project_documents
from preftune.feedback.documents import add_context_to_item
from preftune.feedback.new_items import NO_ANSWER, Item
from preftune.feedback.work import add_live_item, get_conversation_with_winner
from preftune.judges.completion import CUT
from preftune.judges.groundedness.assistant import FinalAnswer
from preftune.serving.backends import DEFAULT_TEMPERATURE, ChatBackend, make_sampler, open_assistant

MAX_MESSAGE_LENGTH = 4000
"""Maximum length of a message, in characters."""

router = APIRouter(prefix="/chat")


def _require_backends(request: Request) -> Mapping[str, ChatBackend]:
    backends: Mapping[str, ChatBackend] = request.app.state.speakers
    if len(backends) < 2:
        raise HTTPException(404, "No models to chat with. Start the app with --chat MODEL given twice.")
    return backends


@router.get("")
def show_chat(
    request: Request, person: Annotator, after: Annotated[int | None, Query(ge=1, lt=2**31)] = None
) -> HTMLResponse:
    """Show the form for the first message, or for the one that follows the annotated assignment `after`."""
    _require_backends(request)
    engine = get_engine(request)
    return render_response(
        request,
        "chat.html",
        person,
        turns=get_conversation_with_winner(engine, person.id, after) if after else [],
        after=after or "",
        longest=MAX_MESSAGE_LENGTH,
    )


@router.post("")
def send_message(request: Request, person: Annotator, message: FormText = "", after: FormText = "") -> Response:
    """Get answers from two random models and give them to the message's author to compare."""
    speakers = _require_backends(request)
    engine = get_engine(request)
    message = message.strip()
    if not 0 < len(message) <= MAX_MESSAGE_LENGTH:
        raise HTTPException(422, "Write a message first.")
    turns = [{"role": "user", "content": message}]
    if re.fullmatch("[1-9][0-9]{0,8}", after):
        turns = [*get_conversation_with_winner(engine, person.id, int(after)), *turns]
    names = [str(name) for name in np.random.default_rng().choice(sorted(speakers), 2, replace=False)]
    facts = get_project_documents(request)

    def answer(backend: ChatBackend) -> FinalAnswer:
        assistant = open_assistant(backend, facts)
        return assistant.answer(assistant.prepare(turns), make_sampler(backend), DEFAULT_TEMPERATURE)

    with ThreadPoolExecutor(2) as threads:
        futures = [threads.submit(answer, speakers[name]) for name in names]
    errors = {name: future.exception() for name, future in zip(names, futures, strict=True)}
    failed = {name: getattr(error, "what", str(error)) for name, error in errors.items() if error is not None}
    if failed:
        record_event(request, person, "chat failed", failed)
        for name, reason in failed.items():
            print(f"preftune app: {name}: {reason}", file=sys.stderr)  # the annotator must not learn which model it is
        raise HTTPException(503, "A model does not answer right now. Go back and send your message again in a minute.")
    completions = [future.result() for future in futures]
    cut = [index for index, completion in enumerate(completions) if completion.why == CUT]
    responses = [(completion.text or NO_ANSWER, name) for name, completion in zip(names, completions, strict=True)]
    item = Item(turns, responses, {"cut": cut})
    return redirect(
        f"/mine/{add_live_item(engine, person.id, request.app.state.secret, add_context_to_item(item, facts))}"
    )
