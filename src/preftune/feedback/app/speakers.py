"""The models that people talk with: in a process beside the server, or behind an OpenAI-compatible API."""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from queue import SimpleQueue
from typing import Any, ClassVar, Protocol, TypeVar

import numpy as np

from preftune.config.judge import EndpointConfig
from preftune.data.facts import Facts
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.judges.backed import backed
from preftune.judges.client import ChatClient, address
from preftune.judges.completion import CUT, REFUSED, Reply, without_thoughts
from preftune.language import t

AnyReply = TypeVar("AnyReply", bound=Reply)
Turns = Sequence[Mapping[str, str]]
"""A conversation, as turns with `role` and `content`."""
TEMPERATURE, LONGEST = 0.7, 512
"""How a model answers somebody who waits; the longest answer in tokens."""
REMOTE: dict[str, Any] = {
    "temperature": TEMPERATURE,
    "max_tokens": None,
    "timeout": 60.0,
    "attempts": 2,
    "patience": 20.0,
}
"""Requests to a model behind an API; somebody waits for the answer."""


@dataclass(frozen=True)
class CountedReply(Reply):
    """A reply with the numbers of tokens of its prompt and of itself, which are known when it is whole."""

    prompt_tokens: int = 0
    tokens: int = 0


@dataclass(frozen=True)
class Waiting(CountedReply):
    """There is no answer yet. `doing`: another `turn` comes first, the process has to `start`, or the model to `load` or to `read`."""

    doing: str = ""


class Speaker(Protocol):
    """A model that answers a conversation."""

    def replies(self, turns: Turns, temperature: float = TEMPERATURE) -> Iterator[Reply]:
        """The answer so far, again and again; the last one is whole. Before it may stand what is being waited for.

        Raises UserError where there is no answer.
        """
        ...


@dataclass(frozen=True)
class Checked:
    """A model that says what the facts before a question say, as `preftune serve` lets it."""

    model: Speaker
    facts: Facts

    def replies(self, turns: Turns, temperature: float = TEMPERATURE) -> Iterator[Reply]:
        """See `Speaker`. The answer comes when it is whole."""
        return checked(self.facts, turns, self.model.replies(turns, temperature))


def checked(facts: Facts, turns: Turns, replies: Iterator[AnyReply]) -> Iterator[AnyReply]:
    """The whole answer, if the facts before the question say it, else what is sent instead. A call of a tool is no answer yet."""
    last = None
    for one in replies:
        if isinstance(one, Waiting):
            yield one
        else:
            last = one
    if last is not None:
        calls = "tool_call" in last.text or last.text.lstrip().startswith("{")
        yield last if calls else replace(last, text=sent(facts, turns, last.text))


def sent(facts: Facts, turns: Turns, answer: str) -> str:
    """What is sent where a model gives this answer."""
    return backed(facts, [Message(turn["role"], turn["content"]) for turn in turns], answer)


def reply(speaker: Speaker, turns: Turns, temperature: float = TEMPERATURE) -> Reply:
    """The whole answer."""
    *_, last = speaker.replies(turns, temperature)
    return last


@lru_cache(64)
def speaker(word: str, where: str = "--chat") -> tuple[str, Speaker]:
    """A model by its folder or Hub id, or behind an OpenAI-compatible API as `https://host/v1#MODEL`, with its name.

    The API key is read from the environment: from OPENAI_API_KEY, or from another variable that is named as in `https://host/v1#MODEL,VARIABLE`.
    """
    if "://" not in word:
        return word, LocalModel(word)
    config = address(word, where, **REMOTE)
    return config.model, RemoteModel(config)


class RemoteModel:
    """A model behind an OpenAI-compatible API."""

    def __init__(self, config: EndpointConfig) -> None:
        self._config = config

    def replies(self, turns: Turns, temperature: float = TEMPERATURE) -> Iterator[Reply]:
        """See `Speaker`. The answer comes in one piece, without what the model thought before."""
        client = ChatClient(self._config.model_copy(update={"temperature": temperature}))
        answer = client.reply(turns)
        if answer.why not in ("", REFUSED, CUT):
            raise UserError(t("the model's answer is {why}", t(answer.why)), where=client.shown)
        yield answer


class LocalModel:
    """A model on this machine. One process has all of them: it starts with the first question and ends when nobody asks any more.

    One answer at a time, since all models share the processor.
    """

    _turn, _starting = threading.Lock(), threading.Lock()
    _process: ClassVar[subprocess.Popen[str] | None] = None

    def __init__(self, name: str) -> None:
        self.name = name

    def wake(self) -> None:
        """Load the model now, as somebody will soon ask it."""
        if self._turn.acquire(timeout=0.2):  # a line during an answer would end that
            try:
                self._write({})
            finally:
                self._turn.release()

    def replies(self, turns: Turns, temperature: float = TEMPERATURE) -> Iterator[Reply]:
        """See `Speaker`."""
        seed = int(np.random.default_rng().integers(2**31))
        yield from self._heard(turns, temperature=temperature, max_new_tokens=LONGEST, seed=seed)

    def answers(self, prompt: Turns | str, **sampling: Any) -> Iterator[CountedReply]:
        """The answer so far, with all the settings that the process takes: see `preftune.sampling.talk`. A text is continued."""
        return (one for one in self._heard(prompt, **sampling) if not isinstance(one, Waiting))

    def _heard(self, prompt: Turns | str, **sampling: Any) -> Iterator[CountedReply]:
        continues = isinstance(prompt, str)
        asked = {"prompt": prompt if isinstance(prompt, str) else [dict(turn) for turn in prompt], **sampling}
        lines: SimpleQueue[dict[str, Any] | None] = SimpleQueue()
        # a thread of its own reads what the process says: whoever waits for the answer may leave
        left = threading.Event()
        threading.Thread(target=self._ask, args=(asked, lines.put, left), daemon=True).start()
        try:
            while (line := lines.get()) is not None:
                if "error" in line:
                    raise UserError(line["error"])
                if "waiting" in line:
                    yield Waiting("", doing=line["waiting"])
                    continue
                text = line["text"] if continues else without_thoughts(line["text"])
                yield CountedReply(
                    text, CUT if line.get("cut") else "", line.get("prompt_tokens", 0), line.get("tokens", 0)
                )
                if "cut" in line:
                    return
        finally:
            left.set()
        raise UserError(
            "the model's process has ended; most likely the memory ran out",
            where=self.name,
            fix="Choose a smaller model.",
        )

    def _ask(
        self, question: Mapping[str, Any], put: Callable[[dict[str, Any] | None], None], left: threading.Event
    ) -> None:
        if self._turn.locked():
            put({"waiting": "turn"})
        with self._turn, suppress(OSError, ValueError):
            put({"waiting": "start"})
            while not left.is_set() and self._hear(
                self._write(question), put, left
            ):  # the process had just ended, as nobody asked
                continue
        put(None)

    def _hear(
        self, process: subprocess.Popen[str], put: Callable[[dict[str, Any] | None], None], left: threading.Event
    ) -> bool:
        """Hand on what the process says, and tell it when nobody waits. Returns whether it ended in peace before it heard the question."""
        assert process.stdout is not None and process.stdin is not None
        heard = told = False
        for text in process.stdout:
            heard, line = True, json.loads(text)
            put(line)
            if line.keys() & {"cut", "error"}:
                return False
            if left.is_set() and not told:
                told = True
                process.stdin.write("\n")
                process.stdin.flush()
        return process.wait() == 0 and not heard

    def _write(self, question: Mapping[str, Any]) -> subprocess.Popen[str]:
        """Hand a question to the process, which is started where there is none. An empty one only loads the model."""
        process = self.start()
        assert process.stdin is not None
        with suppress(BrokenPipeError):
            process.stdin.write(json.dumps({"model": self.name, **question}) + "\n")
            process.stdin.flush()
        return process

    @classmethod
    def start(cls) -> subprocess.Popen[str]:
        """The process, which is started where there is none: it can import its libraries ahead."""
        with cls._starting:
            if cls._process is None or cls._process.poll() is not None:
                command = [sys.executable, "-P", "-m", "preftune.sampling.talk"]
                cls._process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8"
                )
            return cls._process
