"""Inference backends for chat: a local model in a subprocess, or a remote one behind an OpenAI-compatible API."""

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
from preftune.data.retrieval import Retriever, message_with_context
from preftune.errors import UserError
from preftune.judges.client import ChatClient, parse_endpoint_url
from preftune.judges.completion import CUT, REFUSED, Reply, strip_reasoning
from preftune.judges.groundedness import replace_if_ungrounded
from preftune.language import t

AnyReply = TypeVar("AnyReply", bound=Reply)
Turns = Sequence[Mapping[str, str]]
"""A conversation, as turns with `role` and `content`."""
DEFAULT_TEMPERATURE = 0.7
MAX_NEW_TOKENS = 512
"""The maximum length of an interactive answer, in tokens."""
REMOTE_REQUEST_SETTINGS: dict[str, Any] = {
    "temperature": DEFAULT_TEMPERATURE,
    "max_tokens": None,
    "timeout": 60.0,
    "attempts": 2,
    "patience": 20.0,
}
"""Client settings for remote models. Timeouts are short, because a user is waiting."""


@dataclass(frozen=True)
class CountedReply(Reply):
    """A reply with its prompt and completion token counts, which are known once it is complete."""

    prompt_tokens: int = 0
    tokens: int = 0


@dataclass(frozen=True)
class Waiting(CountedReply):
    """A status update before the first token.

    `doing` says what the request is waiting for: its `turn`, the process to `start`, or the model to `load` or to
    `read` the prompt.
    """

    doing: str = ""


class ChatBackend(Protocol):
    """A model that answers a conversation."""

    def replies(self, turns: Turns, temperature: float = DEFAULT_TEMPERATURE) -> Iterator[Reply]:
        """Yield ever longer prefixes of the answer, ending with the complete one. `Waiting` updates may come first.

        Raises UserError if the model does not answer.
        """
        ...


@dataclass(frozen=True)
class GroundedBackend:
    """A backend whose answers must be grounded in the retrieved passages, as in `preftune serve`."""

    model: ChatBackend
    facts: Retriever

    def replies(self, turns: Turns, temperature: float = DEFAULT_TEMPERATURE) -> Iterator[Reply]:
        """See `ChatBackend`. The answer is yielded only when it is complete."""
        return enforce_groundedness(self.facts, turns, self.model.replies(turns, temperature))


def enforce_groundedness(facts: Retriever, turns: Turns, replies: Iterator[AnyReply]) -> Iterator[AnyReply]:
    """Yield the complete answer if the passages support it, otherwise the fallback reply. Tool calls are unchecked."""
    last = None
    for update in replies:
        if isinstance(update, Waiting):
            yield update
        else:
            last = update
    if last is None:
        return
    is_tool_call = "tool_call" in last.text or last.text.lstrip().startswith("{")
    if is_tool_call:
        yield last
    else:
        yield replace(last, text=grounded_answer(facts, turns, last.text))


def grounded_answer(facts: Retriever, turns: Turns, answer: str) -> str:
    """Return the text that users receive for `answer`, after the groundedness check."""
    return replace_if_ungrounded(facts, [message_with_context(turn) for turn in turns], answer)


def get_final_reply(speaker: ChatBackend, turns: Turns, temperature: float = DEFAULT_TEMPERATURE) -> Reply:
    """Wait for the complete answer and return it."""
    *_, last = speaker.replies(turns, temperature)
    return last


@lru_cache(64)
def get_backend(word: str, where: str = "--chat") -> tuple[str, ChatBackend]:
    """Return the name and backend of a model, given as a folder, a Hub id or `https://host/v1#MODEL`.

    The API key is read from OPENAI_API_KEY, or from the environment variable in `https://host/v1#MODEL,VARIABLE`.
    """
    if "://" not in word:
        return word, LocalModel(word)
    config = parse_endpoint_url(word, where, **REMOTE_REQUEST_SETTINGS)
    return config.model, RemoteModel(config)


class RemoteModel:
    """A model behind an OpenAI-compatible API."""

    def __init__(self, config: EndpointConfig) -> None:
        self._config = config

    def replies(self, turns: Turns, temperature: float = DEFAULT_TEMPERATURE) -> Iterator[Reply]:
        """See `ChatBackend`. The answer is yielded in one piece, without the model's reasoning."""
        client = ChatClient(self._config.model_copy(update={"temperature": temperature}))
        answer = client.reply(turns)
        if answer.why not in ("", REFUSED, CUT):
            raise UserError(t("the model's answer is {why}", t(answer.why)), where=client.shown)
        yield answer


class LocalModel:
    """A model on this machine.

    One subprocess hosts all local models. It starts with the first request and exits when idle. It generates one answer
    at a time, since all models share the processor.
    """

    _turn = threading.Lock()
    _starting = threading.Lock()
    _process: ClassVar[subprocess.Popen[str] | None] = None

    def __init__(self, name: str) -> None:
        self.name = name

    def wake(self) -> None:
        """Load the model ahead of an expected request."""
        if self._turn.acquire(timeout=0.2):  # a line sent during generation would cancel it
            try:
                self._send_request({})
            finally:
                self._turn.release()

    def replies(self, turns: Turns, temperature: float = DEFAULT_TEMPERATURE) -> Iterator[Reply]:
        """See `ChatBackend`."""
        seed = int(np.random.default_rng().integers(2**31))
        yield from self._stream(turns, temperature=temperature, max_new_tokens=MAX_NEW_TOKENS, seed=seed)

    def answers(self, prompt: Turns | str, **sampling: Any) -> Iterator[CountedReply]:
        """Yield growing prefixes of the answer, or of the continuation if `prompt` is a string.

        See `preftune.sampling.chat` for the sampling settings.
        """
        return (update for update in self._stream(prompt, **sampling) if not isinstance(update, Waiting))

    def _stream(self, prompt: Turns | str, **sampling: Any) -> Iterator[CountedReply]:
        is_raw_text = isinstance(prompt, str)
        request = {"prompt": prompt if isinstance(prompt, str) else [dict(turn) for turn in prompt], **sampling}
        lines: SimpleQueue[dict[str, Any] | None] = SimpleQueue()
        # A separate thread reads the subprocess's output, because the consumer may abandon this generator.
        abandoned = threading.Event()
        threading.Thread(target=self._run_request, args=(request, lines.put, abandoned), daemon=True).start()
        try:
            while (line := lines.get()) is not None:
                if "error" in line:
                    raise UserError(line["error"])
                if "waiting" in line:
                    yield Waiting("", doing=line["waiting"])
                    continue
                text = line["text"] if is_raw_text else strip_reasoning(line["text"])
                yield CountedReply(
                    text, CUT if line.get("cut") else "", line.get("prompt_tokens", 0), line.get("tokens", 0)
                )
                if "cut" in line:
                    return
        finally:
            abandoned.set()
        raise UserError(
            "the model's process has ended; most likely the memory ran out",
            where=self.name,
            fix="Choose a smaller model.",
        )

    def _run_request(
        self, request: Mapping[str, Any], put: Callable[[dict[str, Any] | None], None], abandoned: threading.Event
    ) -> None:
        if self._turn.locked():
            put({"waiting": "turn"})
        with self._turn, suppress(OSError, ValueError):
            put({"waiting": "start"})
            should_send = True
            while should_send and not abandoned.is_set():
                # Send again if the process had just exited because it was idle.
                should_send = self._forward_output(self._send_request(request), put, abandoned)
        put(None)

    def _forward_output(
        self, process: subprocess.Popen[str], put: Callable[[dict[str, Any] | None], None], abandoned: threading.Event
    ) -> bool:
        """Forward the process's output to `put`, and cancel generation if the request is abandoned.

        Returns whether the process exited normally before it read the request.
        """
        assert process.stdout is not None and process.stdin is not None
        has_output = False
        cancelled = False
        for text in process.stdout:
            has_output = True
            line = json.loads(text)
            put(line)
            if line.keys() & {"cut", "error"}:
                return False
            if abandoned.is_set() and not cancelled:
                cancelled = True
                process.stdin.write("\n")
                process.stdin.flush()
        return process.wait() == 0 and not has_output

    def _send_request(self, request: Mapping[str, Any]) -> subprocess.Popen[str]:
        """Send a request to the process, starting it if necessary. An empty request only loads the model."""
        process = self.start()
        assert process.stdin is not None
        with suppress(BrokenPipeError):
            process.stdin.write(json.dumps({"model": self.name, **request}) + "\n")
            process.stdin.flush()
        return process

    @classmethod
    def start(cls) -> subprocess.Popen[str]:
        """Return the subprocess, starting it if necessary. Calling this early lets it import its libraries ahead."""
        with cls._starting:
            if cls._process is None or cls._process.poll() is not None:
                command = [sys.executable, "-P", "-m", "preftune.sampling.chat"]
                cls._process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8"
                )
            return cls._process
