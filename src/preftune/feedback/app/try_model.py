"""Side-by-side chat with a trained model and the model it started from. Preferences can be saved as annotations."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from typing import Annotated, Literal
from urllib.parse import quote

from fastapi import APIRouter, Depends, Form, HTTPException, Request
from fastapi.responses import Response, StreamingResponse
from pydantic import BaseModel, ConfigDict, TypeAdapter, ValidationError

from preftune.errors import UserError
from preftune.feedback.app import choices
from preftune.feedback.app.accounts import Admin, FormText, engine_of, show
from preftune.feedback.app.facts import facts_of
from preftune.feedback.app.speakers import LocalModel, Speaker, Waiting, reply, sent, speaker
from preftune.feedback.known import told
from preftune.feedback.new_items import NO_ANSWER, Item
from preftune.feedback.people import Person
from preftune.feedback.work import add_live_item, judge, open_again
from preftune.judges.completion import CUT, Reply
from preftune.runs.directory import FINAL

router = APIRouter(prefix="/try")

LONGEST = 20_000
"""Maximum length of a message, in characters."""
TEMPERATURE = 0.0
"""Greedy decoding, as in `preftune compare`, so that the models give the same answers here."""


class TriedTurn(BaseModel):
    """A conversation turn, as the page stores it."""

    model_config = ConfigDict(extra="forbid")

    role: Literal["user", "assistant"]
    content: str


class TriedAnswer(BaseModel):
    """A model's answer, as the page stores it."""

    model_config = ConfigDict(extra="forbid")

    text: str
    cut: bool = False
    sources: list[str] = []
    """The documents that passages were retrieved from."""


_TURNS = TypeAdapter(list[TriedTurn])
_ANSWERS = TypeAdapter(list[TriedAnswer])


@dataclass(frozen=True)
class Talk:
    """A conversation with both models. It is stored only in the page's form, not on the server."""

    run: str
    turns: list[TriedTurn]
    """The history, without the latest answers."""
    answers: list[TriedAnswer]
    """The latest answers of the old and the new model. Empty until they have answered."""
    system: str
    temperature: float

    def asked(self) -> list[dict[str, str]]:
        """Return the messages that are sent to the models."""
        messages = [turn.model_dump() for turn in self.turns]
        if self.system.strip():
            messages.insert(0, {"role": "system", "content": self.system})
        return messages

    def after(self, chosen: int) -> Talk:
        """Return a copy with the answer at index `chosen` appended to the history."""
        turns = list(self.turns)
        if self.answers:
            turns.append(TriedTurn(role="assistant", content=self.answers[chosen].text))
        return replace(self, turns=turns, answers=[])


def talk_of(
    run: FormText,
    turns: FormText = "[]",
    answers: FormText = "[]",
    message: FormText = "",
    system: FormText = "",
    temperature: Annotated[float, Form(ge=0, le=2)] = TEMPERATURE,
) -> Talk:
    """Parse the conversation in a form. A new message continues from the new model's answer."""
    try:
        talk = Talk(run, _TURNS.validate_json(turns), _ANSWERS.validate_json(answers), system, temperature)
    except ValidationError:
        raise HTTPException(422, "This conversation cannot be read. Begin a new one.") from None
    if not message.strip():
        return talk
    if len(message) > LONGEST:
        raise HTTPException(422, "This message is too long.")
    talk = talk.after(-1)
    return replace(talk, turns=[*talk.turns, TriedTurn(role="user", content=message.strip())])


Talked = Annotated[Talk, Depends(talk_of)]


def models(request: Request, run: str) -> list[tuple[str, Speaker]]:
    """Return the names and backends of the models from before and after training."""
    folder, manifest = choices.run_folder(request.app.state.runs, run)
    if choices.kind_of(folder) != "answers":
        raise UserError("this model scores answers and writes none", where=run)
    old = str(manifest.config["model"])
    short = old.rstrip("/").removesuffix(f"/{FINAL}").rpartition("/")[2]
    return [(short, speaker(old)[1]), (run, speaker(str(folder / FINAL))[1])]


@router.get("")
def begin(request: Request, person: Admin, run: str = "") -> Response:
    """Show an empty chat and load the models in the meantime. Without a run, show the choice of runs."""
    if not run:
        return show(request, "choose_run.html", person, runs=choices.trained(request.app.state.runs))
    for _, backend in models(request, run):
        if isinstance(backend, LocalModel):
            backend.wake()
    return _page(request, person, Talk(run, [], [], "", TEMPERATURE))


@router.post("")
def say(request: Request, person: Admin, talk: Talked) -> Response:
    """Show the conversation with both answers. Without JavaScript, they are generated here instead of streamed."""
    backends = [backend for _, backend in models(request, talk.run)]
    return _page(request, person, answered(request, talk, backends))


@router.post("/words")
def stream(request: Request, person: Admin, talk: Talked) -> Response:
    """Stream both answers."""
    return written(request, talk, lambda: [backend for _, backend in models(request, talk.run)])


@router.post("/better")
def better(request: Request, person: Admin, talk: Talked, chosen: Annotated[int, Form(ge=0, le=1)]) -> Response:
    """Save the preferred answer as an annotation, and continue the conversation from it.

    The comparison is not blind, so these annotations are used for training but not for ranking models.
    """
    if len(talk.answers) != 2:
        raise HTTPException(422, "The models have not answered yet.")
    engine = engine_of(request)
    secret = request.app.state.secret
    cut = [index for index, answer in enumerate(talk.answers) if answer.cut]
    item = Item(
        talk.asked(), [(answer.text or NO_ANSWER, None) for answer in talk.answers], {"cut": cut, "known": True}
    )
    assignment = add_live_item(engine, person.id, secret, told(item, facts_of(request)))
    letter = "ab"[open_again(engine, person.id, assignment).shown.index(chosen)]
    judge(engine, person.id, assignment, {"choice": letter}, f"{assignment}-{secrets.token_urlsafe(12)}")
    return _page(request, person, talk.after(chosen), saved=True)


def answered(request: Request, talk: Talk, speakers: Sequence[Speaker]) -> Talk:
    """Return the conversation with each model's answer, generating the answers if it has none yet."""
    if talk.answers:
        return talk
    prompt, sources = _told(request, talk)
    return replace(talk, answers=[_said(reply(backend, prompt, talk.temperature), sources) for backend in speakers])


def written(
    request: Request,
    talk: Talk,
    speakers: Callable[[], Sequence[Speaker]],
    turn: AbstractContextManager[None] | None = None,
) -> Response:
    """Stream the answers as JSON Lines. Each line has a model's index and its answer so far, or what it waits for.

    If `turn` is given, generation runs inside that context manager, which may reject the request.
    """

    def lines() -> Iterator[str]:
        try:
            with turn or nullcontext():
                prompt, sources = _told(request, talk)
                for side, backend in enumerate(speakers()):
                    for update in backend.replies(prompt, talk.temperature):
                        if isinstance(update, Waiting):
                            line = {"waiting": update.doing}
                        else:
                            line = _said(update, sources).model_dump()
                        yield json.dumps({"side": side, **line}) + "\n"
        except UserError as error:
            yield json.dumps({"error": str(error)}) + "\n"

    return StreamingResponse(lines(), media_type="application/jsonl")


def remembered(talk: Talk) -> dict[str, str]:
    """Serialize a conversation into the page's hidden form fields."""
    return {"turns": _TURNS.dump_json(talk.turns).decode(), "answers": _ANSWERS.dump_json(talk.answers).decode()}


def _page(request: Request, person: Person, talk: Talk, saved: bool = False) -> Response:
    names = [choices.title(request.app.state.runs, name) for name, _ in models(request, talk.run)]
    facts = facts_of(request)
    served_texts = [answer.text for answer in talk.answers]
    if facts:  # show what `preftune serve` would send after its groundedness check
        served_texts = [sent(facts, _told(request, talk)[0], text) for text in served_texts]
    return show(
        request,
        "try.html",
        person,
        talk=talk,
        names=names,
        instead=served_texts,
        remembered={"run": talk.run, **remembered(talk)},
        saved=saved,
        longest=LONGEST,
        address="/try",
        anew=f"/try?run={quote(talk.run)}",
    )


def _told(request: Request, talk: Talk) -> tuple[list[dict[str, str]], list[str]]:
    """Return the model input, with the passages retrieved for the latest question, and their documents' names."""
    facts = facts_of(request)
    if facts:
        return facts.tell_plain(talk.asked())
    return talk.asked(), []


def _said(model_reply: Reply, sources: list[str]) -> TriedAnswer:
    return TriedAnswer(text=model_reply.text, cut=model_reply.why == CUT, sources=sources)
