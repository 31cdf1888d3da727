"""Inference backends for chat: a local model in a subprocess, or a remote one behind an OpenAI-compatible API."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, ClassVar, Protocol, TypeVar

import numpy as np

from preftune.config.judge import EndpointConfig
from preftune.data.retrieval import Retriever, message_with_context
from preftune.errors import UserError
from preftune.judges.client import ChatClient, parse_endpoint_url
from preftune.judges.completion import CUT, REFUSED, Reply, strip_reasoning
from preftune.judges.groundedness import replace_if_ungrounded
from preftune.language import t
from preftune.serving.process import InferenceProcess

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


class BackendFailed(UserError):
    """The model failed through no fault of the request."""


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
    """A model on this machine, which any number of threads may use at once.

    One subprocess hosts all local models, and batches up to `max_batch_size` concurrent requests to each. It starts
    with the first request and exits when idle.
    """

    _starting = threading.Lock()
    _process: ClassVar[InferenceProcess | None] = None

    def __init__(self, name: str, max_batch_size: int | None = None) -> None:
        self.name = name
        self._request = {"model": name, "max_batch_size": max_batch_size}

    def wake(self) -> None:
        """Begin to load the model ahead of an expected request."""
        self._get_process().send(self._request)

    def load(self) -> None:
        """Load the model, and wait for it. Raises UserError if it cannot be loaded."""
        for _ in self._exchange({}):
            pass

    def replies(self, turns: Turns, temperature: float = DEFAULT_TEMPERATURE) -> Iterator[Reply]:
        """See `ChatBackend`."""
        seed = int(np.random.default_rng().integers(2**31))
        yield from self._stream(turns, temperature=temperature, max_new_tokens=MAX_NEW_TOKENS, seed=seed)

    def answers(self, prompt: Turns | str, **sampling: Any) -> Iterator[CountedReply]:
        """Yield growing prefixes of the answer, or of the continuation if `prompt` is a string.

        See `preftune.sampling.worker` for the sampling settings.
        """
        return (update for update in self._stream(prompt, **sampling) if not isinstance(update, Waiting))

    def _stream(self, prompt: Turns | str, **sampling: Any) -> Iterator[CountedReply]:
        is_raw_text = isinstance(prompt, str)
        request = {"prompt": prompt if isinstance(prompt, str) else [dict(turn) for turn in prompt], **sampling}
        yield Waiting("", doing="start")
        for line in self._exchange(request):
            if "waiting" in line:
                yield Waiting("", doing=line["waiting"])
                continue
            text = line["text"] if is_raw_text else strip_reasoning(line["text"])
            yield CountedReply(
                text, CUT if line.get("cut") else "", line.get("prompt_tokens", 0), line.get("tokens", 0)
            )

    def _exchange(self, request: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield the lines of the process's reply. Raises UserError if it fails."""
        while True:
            worker = self._get_process()
            line = None
            for line in worker.stream({**self._request, **request}):
                if "error" in line:
                    raise UserError(line["error"])
                yield line
            if line is not None and "cut" in line:
                return
            # Send again if the process had just exited because it was idle.
            if line is not None or worker.process.wait() != 0:
                raise BackendFailed(
                    "the model's process has ended; most likely the memory ran out",
                    where=self.name,
                    fix="Choose a smaller model.",
                )

    @classmethod
    def start(cls) -> subprocess.Popen[str]:
        """Return the subprocess, starting it if necessary. Calling this early lets it import its libraries ahead."""
        return cls._get_process().process

    @staticmethod
    def _get_process() -> InferenceProcess:
        with LocalModel._starting:
            if LocalModel._process is None or not LocalModel._process.is_running:
                LocalModel._process = InferenceProcess()
            return LocalModel._process
