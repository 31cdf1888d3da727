"""Talk with a trained model beside the one that it was before. What is better can be kept as a judgement."""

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
"""Characters of a message at most."""
TEMPERATURE = 0.0
"""That of `preftune compare`: the models say here what they said there."""


class TriedTurn(BaseModel):
    """What somebody said, as the page remembers it."""

    model_config = ConfigDict(extra="forbid")

    role: Literal["user", "assistant"]
    content: str


class TriedAnswer(BaseModel):
    """An answer, as the page remembers it."""

    model_config = ConfigDict(extra="forbid")

    text: str
    cut: bool = False
    sources: list[str] = []
    """The documents that stood before the question."""


_TURNS, _ANSWERS = TypeAdapter(list[TriedTurn]), TypeAdapter(list[TriedAnswer])


@dataclass(frozen=True)
class Talk:
    """A conversation with both models, which lives in the page alone."""

    run: str
    turns: list[TriedTurn]
    """What was said, without the newest answers."""
    answers: list[TriedAnswer]
    """Of the model before and of the new one; empty where they have not answered yet."""
    system: str
    temperature: float

    def asked(self) -> list[dict[str, str]]:
        """What the models are given."""
        first = [{"role": "system", "content": self.system}] if self.system.strip() else []
        return [*first, *(turn.model_dump() for turn in self.turns)]

    def after(self, chosen: int) -> Talk:
        """The same talk, in which one of the answers was given."""
        said = [TriedTurn(role="assistant", content=self.answers[chosen].text)] if self.answers else []
        return replace(self, turns=[*self.turns, *said], answers=[])


def talk_of(
    run: FormText,
    turns: FormText = "[]",
    answers: FormText = "[]",
    message: FormText = "",
    system: FormText = "",
    temperature: Annotated[float, Form(ge=0, le=2)] = TEMPERATURE,
) -> Talk:
    """The talk that a form holds. A message goes on from the new model's answer."""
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
    """The model before the training and the new one, with their names."""
    folder, manifest = choices.run_folder(request.app.state.runs, run)
    if choices.kind_of(folder) != "answers":
        raise UserError("this model scores answers and writes none", where=run)
    old = str(manifest.config["model"])
    short = old.rstrip("/").removesuffix(f"/{FINAL}").rpartition("/")[2]
    return [(short, speaker(old)[1]), (run, speaker(str(folder / FINAL))[1])]


@router.get("")
def begin(request: Request, person: Admin, run: str = "") -> Response:
    """Write a first message, while the models are loaded; without a run, choose one."""
    if not run:
        return show(request, "choose_run.html", person, runs=choices.trained(request.app.state.runs))
    for _, one in models(request, run):
        if isinstance(one, LocalModel):
            one.wake()
    return _page(request, person, Talk(run, [], [], "", TEMPERATURE))


@router.post("")
def say(request: Request, person: Admin, talk: Talked) -> Response:
    """Show the talk with both answers. A page without script has none yet: then it waits for them."""
    return _page(request, person, answered(request, talk, [one for _, one in models(request, talk.run)]))


@router.post("/words")
def stream(request: Request, person: Admin, talk: Talked) -> Response:
    """Both answers while they are written."""
    return written(request, talk, lambda: [one for _, one in models(request, talk.run)])


@router.post("/better")
def better(request: Request, person: Admin, talk: Talked, chosen: Annotated[int, Form(ge=0, le=1)]) -> Response:
    """Keep as a judgement which answer is better, and go on from there.

    Whoever judges here knows the models, so these judgements train models and rank none.
    """
    if len(talk.answers) != 2:
        raise HTTPException(422, "The models have not answered yet.")
    engine, secret = engine_of(request), request.app.state.secret
    cut = [number for number, one in enumerate(talk.answers) if one.cut]
    item = Item(talk.asked(), [(one.text or NO_ANSWER, None) for one in talk.answers], {"cut": cut, "known": True})
    assignment = add_live_item(engine, person.id, secret, told(item, facts_of(request)))
    letter = "ab"[open_again(engine, person.id, assignment).shown.index(chosen)]
    judge(engine, person.id, assignment, {"choice": letter}, f"{assignment}-{secrets.token_urlsafe(12)}")
    return _page(request, person, talk.after(chosen), saved=True)


def answered(request: Request, talk: Talk, speakers: Sequence[Speaker]) -> Talk:
    """The talk with the answer of each model, if it has none yet."""
    if talk.answers:
        return talk
    asked, sources = _told(request, talk)
    return replace(talk, answers=[_said(reply(one, asked, talk.temperature), sources) for one in speakers])


def written(
    request: Request,
    talk: Talk,
    speakers: Callable[[], Sequence[Speaker]],
    turn: AbstractContextManager[None] | None = None,
) -> Response:
    """The answers while they are written: one JSON object a line, with the number of the model and its answer so far, or why it waits.

    With a `turn` all of it happens within that, which may refuse it.
    """

    def lines() -> Iterator[str]:
        try:
            with turn or nullcontext():
                asked, sources = _told(request, talk)
                for side, one in enumerate(speakers()):
                    for given in one.replies(asked, talk.temperature):
                        line = (
                            {"waiting": given.doing}
                            if isinstance(given, Waiting)
                            else _said(given, sources).model_dump()
                        )
                        yield json.dumps({"side": side, **line}) + "\n"
        except UserError as error:
            yield json.dumps({"error": str(error)}) + "\n"

    return StreamingResponse(lines(), media_type="application/jsonl")


def remembered(talk: Talk) -> dict[str, str]:
    """What the page keeps of a talk."""
    return {"turns": _TURNS.dump_json(talk.turns).decode(), "answers": _ANSWERS.dump_json(talk.answers).decode()}


def _page(request: Request, person: Person, talk: Talk, saved: bool = False) -> Response:
    names, facts = (
        [choices.title(request.app.state.runs, name) for name, _ in models(request, talk.run)],
        facts_of(request),
    )
    instead = [sent(facts, _told(request, talk)[0], one.text) if facts else one.text for one in talk.answers]
    return show(
        request,
        "try.html",
        person,
        talk=talk,
        names=names,
        instead=instead,
        remembered={"run": talk.run, **remembered(talk)},
        saved=saved,
        longest=LONGEST,
        address="/try",
        anew=f"/try?run={quote(talk.run)}",
    )


def _told(request: Request, talk: Talk) -> tuple[list[dict[str, str]], list[str]]:
    """What the models are given, with the facts for the newest question, and the documents that these are from."""
    facts = facts_of(request)
    return facts.tell_plain(talk.asked()) if facts else (talk.asked(), [])


def _said(given: Reply, sources: list[str]) -> TriedAnswer:
    return TriedAnswer(text=given.text, cut=given.why == CUT, sources=sources)
