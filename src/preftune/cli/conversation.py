"""Interactive chat in the terminal, with one model or several side by side, optionally with retrieval (RAG)."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from preftune.api.compare import shorten_model_names
from preftune.data.images import IMAGE_PLACEHOLDER, IMAGES, open_image
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.packing.template_kwargs import TemplateKwargs
from preftune.data.records import Message
from preftune.data.retrieval import Retriever, open_retriever
from preftune.judges.completion import CUT, Reply
from preftune.judges.groundedness import prepare_checks
from preftune.judges.groundedness.assistant import Assistant, FinalAnswer
from preftune.judges.groundedness.layout import PromptLayout, Turns, choose_layout
from preftune.judges.hallucination import print_notices
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.sampling.chat import load_chat_model, stream_reply
from preftune.sampling.sampling import SamplingParams


@dataclass
class ChatSession:
    """A model with its conversation history."""

    name: str
    policy: LanguageModel
    tokenizer: ChatTokenizer
    turns: list[Message] = field(default_factory=list)
    layout: PromptLayout = "system"


def chat(
    models: Sequence[str],
    sampling: SamplingParams,
    seed: int = 0,
    system: str = "",
    images: Sequence[str] = (),
    facts: str | None = None,
    chat_template_kwargs: TemplateKwargs | None = None,
) -> int:
    """Answer each line of standard input, keeping the history. An empty line resets it; end of input exits.

    Every conversation starts with the `system` prompt, if any, and its first message includes the `images`. All models
    get the same messages and keep separate histories. For each message, passages are retrieved from `facts`.
    """
    console = Console()
    documents = None
    if facts:
        documents = open_retriever(facts)
        documents.build_index()
        for notice in documents.notices:
            console.print(notice, style="yellow", soft_wrap=True, markup=False)
        print_notices(prepare_checks(documents))
    for image in images:
        open_image(image)  # fail before the models are loaded
    speakers = _open_sessions(models, console, chat_template_kwargs, has_documents=documents is not None)
    if sys.stdin.isatty():
        console.print("Write a message. An empty line starts a new conversation; Ctrl-D leaves.", style="dim")
    initial_turns = [Message("system", system)] if system.strip() else []
    text = ""
    while True:
        if not text.strip():
            for speaker in speakers:
                speaker.turns = [*initial_turns]
        try:
            text = input("> " if sys.stdin.isatty() else "")
        except EOFError:
            return 0
        message = Message("user", text)
        if images and speakers[0].turns == initial_turns:
            message = Message("user", IMAGE_PLACEHOLDER * len(images) + text, {IMAGES: images})
        truncated = text.strip() and _stream_replies(message, speakers, sampling, seed, console, documents)
        if truncated and sys.stdin.isatty():
            console.print(
                t("Cut after {n} tokens; --max-new-tokens allows more.", sampling.max_new_tokens), style="dim"
            )


def _open_sessions(
    models: Sequence[str], console: Console, chat_template_kwargs: TemplateKwargs | None, *, has_documents: bool
) -> list[ChatSession]:
    speakers = []
    for name, model in zip(shorten_model_names(models), models, strict=True):
        with console.status(t("loading {name}", name)):
            layout = choose_layout(model) if has_documents else "system"
            speakers.append(ChatSession(name, *load_chat_model(model, chat_template_kwargs), layout=layout))
    return speakers


def _stream_replies(
    message: Message,
    speakers: Sequence[ChatSession],
    sampling: SamplingParams,
    seed: int,
    console: Console,
    documents: Retriever | None,
) -> bool:
    """Stream each model's answer to the terminal. Return whether any answer was truncated.

    With `documents`, an answer is printed only once it is complete and checked for groundedness, with its sources.
    """
    truncated = False
    source_names: dict[str, None] = {}  # an ordered set
    names = [speaker.name for speaker in speakers]
    display = _open_plain_writer() if len(speakers) == 1 else _open_column_writers(names, console)
    with display as writers:
        for speaker, write in zip(speakers, writers, strict=True):
            speaker.turns.append(message)
            answer = _answer(speaker, sampling, seed, documents, write)
            source_names |= dict.fromkeys(answer.sources)
            speaker.turns.append(Message("assistant", answer.text))
            truncated |= answer.why == CUT
    if source_names:
        Console(stderr=True).print(
            t("It has read: {documents}", ", ".join(source_names)), style="dim", soft_wrap=True, markup=False
        )
    return truncated


def _answer(
    speaker: ChatSession, sampling: SamplingParams, seed: int, documents: Retriever | None, write: Callable[[str], None]
) -> FinalAnswer:
    """Answer a model's conversation, and write the text as soon as it may be shown."""

    def sample(prompt: Turns, temperature: float, attempt: int) -> list[Reply]:
        turns = [Message(turn.pop("role"), turn.pop("content"), turn) for turn in map(dict, prompt)]
        params = replace(sampling, temperature=temperature)
        show = write if documents is None else lambda _: None
        reply = stream_reply(speaker.policy, speaker.tokenizer, turns, params, seed, show, number=attempt)
        return [Reply(reply.text, CUT if reply.cut else "")]

    assistant = Assistant(documents, speaker.layout)
    question = assistant.prepare([{**turn.extra, "role": turn.role, "content": turn.content} for turn in speaker.turns])
    answer = assistant.answer(question, sample, sampling.temperature)
    if answer.check is not None:
        print_notices(filter(None, [answer.check.notice]))
        write(answer.text)
    return answer


@contextmanager
def _open_plain_writer() -> Iterator[list[Callable[[str], None]]]:
    """Yield the writer for a single model: unformatted, so that programs can read the output."""

    def write(piece: str) -> None:
        sys.stdout.write(piece)
        sys.stdout.flush()

    yield [write]
    write("\n")


@contextmanager
def _open_column_writers(names: Sequence[str], console: Console) -> Iterator[list[Callable[[str], None]]]:
    """Yield a writer for each model, which appends to its column of a live table."""
    texts = [Text() for _ in names]
    table = Table(expand=True, box=None)
    for name in names:
        table.add_column(Text(name), ratio=1)
    table.add_row(*texts)
    with Live(table, console=console, vertical_overflow="visible"):
        yield [_make_text_writer(text) for text in texts]
    if not console.is_terminal:
        console.line()


def _make_text_writer(text: Text) -> Callable[[str], None]:
    def write(piece: str) -> None:
        text.append(piece)

    return write
