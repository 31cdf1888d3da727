"""Side-by-side chat with a trained model and the model it started from. Preferences can be saved as annotations."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Literal
from urllib.parse import quote

from fastapi import APIRouter, Depends, Form, HTTPException, Request
from fastapi.responses import Response, StreamingResponse
from pydantic import BaseModel, ConfigDict, TypeAdapter, ValidationError

from preftune.app import model_choices
from preftune.app.accounts import Admin, FormText, get_engine, render_response
from preftune.app.documents import get_project_documents
from preftune.errors import UserError
from preftune.feedback.documents import add_context_to_item
from preftune.feedback.new_items import NO_ANSWER, Item
from preftune.feedback.people import Person
from preftune.feedback.work import add_live_item, reopen_assignment, submit_annotation
from preftune.judges.completion import CUT, Reply
from preftune.judges.groundedness.assistant import FinalAnswer
from preftune.runs.directory import FINAL
from preftune.serving.backends import ChatBackend, LocalModel, Waiting, get_backend, make_sampler, open_assistant

router = APIRouter(prefix="/try")

MAX_MESSAGE_LENGTH = 20_000
"""Maximum length of a message, in characters."""
TEMPERATURE = 0.0
"""Greedy decoding, as in `preftune compare`, so that the models give the same answers here."""


class ChatTurn(BaseModel):
    """A conversation turn, as the page stores it."""

    model_config = ConfigDict(extra="forbid")

    role: Literal["user", "assistant"]
    content: str


class ChatAnswer(BaseModel):
    """A model's answer, as the page stores it."""

    model_config = ConfigDict(extra="forbid")

    text: str
    cut: bool = False
    sources: list[str] = []
    """The documents that passages were retrieved from."""
    withheld: str = ""
    """The model's first answer, if it failed the checks against the documents."""


_TURNS = TypeAdapter(list[ChatTurn])
_ANSWERS = TypeAdapter(list[ChatAnswer])


@dataclass(frozen=True)
class Conversation:
    """A conversation with both models. It is stored only in the page's form, not on the server."""

    run: str
    turns: list[ChatTurn]
    """The history, without the latest answers."""
    answers: list[ChatAnswer]
    """The latest answers of the old and the new model. Empty until they have answered."""
    system: str
    temperature: float

    def asked(self) -> list[dict[str, str]]:
        """Return the messages that are sent to the models."""
        messages = [turn.model_dump() for turn in self.turns]
        if self.system.strip():
            messages.insert(0, {"role": "system", "content": self.system})
        return messages

    def after(self, chosen: int) -> Conversation:
        """Return a copy with the answer at index `chosen` appended to the history."""
        turns = list(self.turns)
        if self.answers:
            turns.append(ChatTurn(role="assistant", content=self.answers[chosen].text))
        return replace(self, turns=turns, answers=[])


def parse_conversation(
    run: FormText,
    turns: FormText = "[]",
    answers: FormText = "[]",
    message: FormText = "",
    system: FormText = "",
    temperature: Annotated[float, Form(ge=0, le=2)] = TEMPERATURE,
) -> Conversation:
    """Parse the conversation in a form. A new message continues from the new model's answer."""
    try:
        talk = Conversation(run, _TURNS.validate_json(turns), _ANSWERS.validate_json(answers), system, temperature)
    except ValidationError:
        raise HTTPException(422, "This conversation cannot be read. Begin a new one.") from None
    if not message.strip():
        return talk
    if len(message) > MAX_MESSAGE_LENGTH:
        raise HTTPException(422, "This message is too long.")
    talk = talk.after(-1)
    return replace(talk, turns=[*talk.turns, ChatTurn(role="user", content=message.strip())])


FormConversation = Annotated[Conversation, Depends(parse_conversation)]


def get_before_after_backends(request: Request, run: str) -> list[tuple[str, ChatBackend]]:
    """Return the names and backends of the models from before and after training."""
    _, manifest = model_choices.require_run_with_model(request.app.state.runs, run)
    new = model_choices.locate_chat_model(request.app.state.runs, run)
    old = str(manifest.config["model"])
    short = old.rstrip("/").removesuffix(f"/{FINAL}").rpartition("/")[2]
    return [(short, get_backend(old)[1]), (run, get_backend(new)[1])]


@router.get("")
def show_chat(request: Request, person: Admin, run: str = "") -> Response:
    """Show an empty chat and load the models in the meantime. Without a run, show the choice of runs."""
    if not run:
        return render_response(
            request, "choose_run.html", person, runs=model_choices.list_trained_models(request.app.state.runs)
        )
    for _, backend in get_before_after_backends(request, run):
        if isinstance(backend, LocalModel):
            backend.wake()
    return _render_chat(request, person, Conversation(run, [], [], "", TEMPERATURE))


@router.post("")
def send_message(request: Request, person: Admin, talk: FormConversation) -> Response:
    """Show the conversation with both answers. Without JavaScript, they are generated here instead of streamed."""
    backends = [backend for _, backend in get_before_after_backends(request, talk.run)]
    return _render_chat(request, person, complete_conversation(request, talk, backends))


@router.post("/words")
def stream_both_answers(request: Request, person: Admin, talk: FormConversation) -> Response:
    """Stream both answers."""
    return stream_answers(
        request, talk, lambda: [backend for _, backend in get_before_after_backends(request, talk.run)]
    )


@router.post("/better")
def record_preference(
    request: Request, person: Admin, talk: FormConversation, chosen: Annotated[int, Form(ge=0, le=1)]
) -> Response:
    """Save the preferred answer as an annotation, and continue the conversation from it.

    The comparison is not blind, so these annotations are used for training but not for ranking models.
    """
    if len(talk.answers) != 2:
        raise HTTPException(422, "The models have not answered yet.")
    engine = get_engine(request)
    secret = request.app.state.secret
    cut = [index for index, answer in enumerate(talk.answers) if answer.cut]
    item = Item(
        talk.asked(), [(answer.text or NO_ANSWER, None) for answer in talk.answers], {"cut": cut, "known": True}
    )
    assignment = add_live_item(engine, person.id, secret, add_context_to_item(item, get_project_documents(request)))
    letter = "ab"[reopen_assignment(engine, person.id, assignment).shown.index(chosen)]
    submit_annotation(engine, person.id, assignment, {"choice": letter}, f"{assignment}-{secrets.token_urlsafe(12)}")
    return _render_chat(request, person, talk.after(chosen), saved=True)


def complete_conversation(request: Request, talk: Conversation, speakers: Sequence[ChatBackend]) -> Conversation:
    """Return the conversation with each model's answer, generating the answers if it has none yet."""
    if talk.answers:
        return talk
    answers = []
    for backend in speakers:
        *_, answer = _stream_answer(request, talk, backend)
        answers.append(_to_chat_answer(answer))
    return replace(talk, answers=answers)


def stream_answers(request: Request, talk: Conversation, speakers: Callable[[], Sequence[ChatBackend]]) -> Response:
    """Stream the answers as JSON Lines. Each has a model's index, and its answer so far or what it waits for."""

    def lines() -> Iterator[str]:
        try:
            for side, backend in enumerate(speakers()):
                for update in _stream_answer(request, talk, backend):
                    if isinstance(update, Waiting):
                        yield json.dumps({"side": side, "waiting": update.doing}) + "\n"
                    elif update.text or isinstance(update, FinalAnswer):
                        yield json.dumps({"side": side, **_to_chat_answer(update).model_dump()}) + "\n"
        except UserError as error:
            yield json.dumps({"error": str(error)}) + "\n"

    return StreamingResponse(lines(), media_type="application/jsonl")


def serialize_conversation(talk: Conversation) -> dict[str, str]:
    """Serialize a conversation into the page's hidden form fields."""
    return {"turns": _TURNS.dump_json(talk.turns).decode(), "answers": _ANSWERS.dump_json(talk.answers).decode()}


def _render_chat(request: Request, person: Person, talk: Conversation, saved: bool = False) -> Response:
    names = [
        model_choices.model_title(request.app.state.runs, name)
        for name, _ in get_before_after_backends(request, talk.run)
    ]
    return render_response(
        request,
        "try.html",
        person,
        talk=talk,
        names=names,
        remembered={"run": talk.run, **serialize_conversation(talk)},
        saved=saved,
        longest=MAX_MESSAGE_LENGTH,
        address="/try",
        anew=f"/try?run={quote(talk.run)}",
    )


def _stream_answer(request: Request, talk: Conversation, backend: ChatBackend) -> Iterator[Reply]:
    """Yield a model's updates, then the answer that its users would get."""
    assistant = open_assistant(backend, get_project_documents(request))
    return assistant.stream(assistant.prepare(talk.asked()), make_sampler(backend), talk.temperature)


def _to_chat_answer(reply: Reply) -> ChatAnswer:
    answer = ChatAnswer(text=reply.text, cut=reply.why == CUT)
    if isinstance(reply, FinalAnswer) and reply.check is not None:
        answer.sources = list(reply.sources)
        if reply.attempts[0].text != reply.text and not reply.check.verdict.abstains:
            answer.withheld = reply.attempts[0].text
    return answer
