"""`preftune chat`: talk to a model in the terminal, or to several side by side."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from preftune.cli.api.compare import names_of
from preftune.data.facts import Facts, open_facts, sources
from preftune.data.images import IMAGES, MARK, open_image
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Message
from preftune.judges.backed import backed
from preftune.language import t
from preftune.models.policy import LanguageModel
from preftune.sampling.sampling import Sampling
from preftune.sampling.talk import answer, open_model


@dataclass
class Speaker:
    """A model with its own conversation."""

    name: str
    policy: LanguageModel
    tokenizer: ChatTokenizer
    turns: list[Message] = field(default_factory=list)


def chat(
    models: Sequence[str],
    sampling: Sampling,
    seed: int = 0,
    system: str = "",
    images: Sequence[str] = (),
    facts: str | None = None,
) -> int:
    """Answer each line of standard input, and remember the conversation. An empty line starts a new one; end of input leaves.

    Every conversation begins with the `system` turn, if there is one, and its first question is about the `images`. Several models get the
    same questions and remember their own answers. Before each question stands what the `facts` say about it.
    """
    console, speakers = Console(), list[Speaker]()
    known = open_facts(facts) if facts else None
    for notice in known.notices if known else ():
        console.print(notice, style="yellow", soft_wrap=True, markup=False)
    for image in images:
        open_image(image)  # a mistake shows before the models are loaded
    for name, model in zip(names_of(models), models, strict=True):
        with console.status(t("loading {name}", name)):
            speakers.append(Speaker(name, *open_model(model)))
    if sys.stdin.isatty():
        console.print("Write a message. An empty line starts a new conversation; Ctrl-D leaves.", style="dim")
    beginning, text = [Message("system", system)] if system.strip() else [], ""
    while True:
        if not text.strip():
            for speaker in speakers:
                speaker.turns = [*beginning]
        try:
            text = input("> " if sys.stdin.isatty() else "")
        except EOFError:
            return 0
        asked = Message("user", text)
        if images and speakers[0].turns == beginning:
            asked = Message("user", MARK * len(images) + text, {IMAGES: images})
        if text.strip() and _reply(asked, speakers, sampling, seed, console, known) and sys.stdin.isatty():
            console.print(
                t("Cut after {n} tokens; --max-new-tokens allows more.", sampling.max_new_tokens), style="dim"
            )


def _reply(
    asked: Message, speakers: Sequence[Speaker], sampling: Sampling, seed: int, console: Console, facts: Facts | None
) -> bool:
    """Let every model answer, readable while it does. Returns whether an answer was cut.

    With facts the answer comes when it is whole, if they say it, with the names of the documents.
    """
    cut, read = False, dict[str, None]()
    with _plain() if len(speakers) == 1 else _columns([speaker.name for speaker in speakers], console) as writers:
        for speaker, write in zip(speakers, writers, strict=True):
            speaker.turns.append(asked)
            turns = facts.tell(speaker.turns) if facts else speaker.turns
            read |= dict.fromkeys(sources(turns[0]))
            said = answer(
                speaker.policy, speaker.tokenizer, turns, sampling, seed, (lambda _: None) if facts else write
            )
            text = backed(facts, turns, said.text) if facts else said.text
            if facts:
                write(text)
            speaker.turns.append(Message("assistant", text))
            cut |= said.cut
    if read:
        Console(stderr=True).print(
            t("It has read: {documents}", ", ".join(read)), style="dim", soft_wrap=True, markup=False
        )
    return cut


@contextmanager
def _plain() -> Iterator[list[Callable[[str], None]]]:
    """Where the only model writes: as it is, for programs that read it."""

    def write(piece: str) -> None:
        sys.stdout.write(piece)
        sys.stdout.flush()

    yield [write]
    write("\n")


@contextmanager
def _columns(names: Sequence[str], console: Console) -> Iterator[list[Callable[[str], None]]]:
    """Where several models write: a column for each."""
    texts = [Text() for _ in names]
    table = Table(expand=True, box=None)
    for name in names:
        table.add_column(Text(name), ratio=1)
    table.add_row(*texts)
    with Live(table, console=console, vertical_overflow="visible"):
        yield [_appending(text) for text in texts]
    if not console.is_terminal:
        console.line()


def _appending(text: Text) -> Callable[[str], None]:
    def write(piece: str) -> None:
        text.append(piece)

    return write
