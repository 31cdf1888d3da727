"""Inference backends for chat: a local model in a subprocess, or a remote one behind an OpenAI-compatible API."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, ClassVar, Protocol

import numpy as np

from preftune.config.judge import EndpointConfig
from preftune.data.packing.calls import parse_tool_calls
from preftune.data.packing.template import Tools
from preftune.data.retrieval import Retriever, message_with_context
from preftune.errors import UserError
from preftune.judges.client import ChatClient, parse_endpoint_url
from preftune.judges.completion import CUT, REFUSED, Reply, parse_chat_completion, strip_reasoning
from preftune.judges.groundedness import RESAMPLE_TEMPERATURE, ground_answer
from preftune.language import t
from preftune.serving.process import InferenceProcess
from preftune.serving.upstream import CHAT_PATH, UpstreamError, UpstreamModel, get_choice_message, join_text_parts
from preftune.utils.http import iterate_in_background

Turns = Sequence[Mapping[str, str]]
"""A conversation, as turns with `role` and `content`."""
Resampler = Callable[[int], str]
"""Returns a new answer to the same conversation, given the number of the attempt."""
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
    is_fallback: bool = False
    """Whether the text is the reply for a question that the documents don't answer."""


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

        def resample(attempt: int) -> str:
            return get_final_reply(self.model, turns, RESAMPLE_TEMPERATURE).text

        return enforce_groundedness(self.facts, turns, self.model.replies(turns, temperature), resample)


def enforce_groundedness(
    facts: Retriever, turns: Turns, replies: Iterator[Reply], resample: Resampler | None = None, tools: Tools = ()
) -> Iterator[CountedReply]:
    """Yield the complete answer if the passages support it, otherwise a new one that they do, or the fallback reply.

    Calls of `tools` are unchecked.
    """
    last = None
    for update in replies:
        if isinstance(update, Waiting):
            yield update
        else:
            last = update
    if last is None:
        return
    counted = last if isinstance(last, CountedReply) else CountedReply(last.text, last.why)
    if tools and parse_tool_calls(last.text, tools)[1]:
        yield counted
        return
    checked = ground_answer(facts, [message_with_context(turn) for turn in turns], last.text, resample=resample)
    why = last.why if checked.outcome == "kept" else ""
    yield replace(counted, text=checked.text, why=why, is_fallback=checked.outcome == "fallback")


def grounded_answer(facts: Retriever, turns: Turns, answer: str, resample: Resampler | None = None) -> str:
    """Return the text that users receive for `answer`, after the groundedness check."""
    return ground_answer(facts, [message_with_context(turn) for turn in turns], answer, resample=resample).text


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
        self._upstream = UpstreamModel(config, config.timeout)

    def replies(self, turns: Turns, temperature: float = DEFAULT_TEMPERATURE) -> Iterator[Reply]:
        """See `ChatBackend`. The model's reasoning is left out."""
        try:
            yield from self._stream(turns, temperature)
        except _NotStreamed:  # the client retries, adapts its settings to the server, and explains errors
            yield self._request_whole(turns, temperature)

    def _stream(self, turns: Turns, temperature: float) -> Iterator[Reply]:
        request = {"messages": [*turns], "temperature": temperature}
        message = {"content": "", "refusal": ""}
        finish_reason = None
        shown = ""
        try:
            for chunk in iterate_in_background(self._upstream.stream(CHAT_PATH, request)):
                for choice in chunk["choices"][:1]:
                    delta = get_choice_message(choice)
                    message = {name: text + join_text_parts(delta.get(name)) for name, text in message.items()}
                    finish_reason = choice.get("finish_reason") or finish_reason
                answer = strip_reasoning(message["content"])
                if answer != shown and finish_reason is None:
                    shown = answer
                    yield Reply(shown)
        except UpstreamError as error:
            if shown or error.status == 504:
                raise
            raise _NotStreamed from None
        reply = parse_chat_completion({"choices": [{"message": message, "finish_reason": finish_reason}]})
        assert reply is not None
        yield _require_answer(reply, self._config.model)

    def _request_whole(self, turns: Turns, temperature: float) -> Reply:
        client = ChatClient(self._config.model_copy(update={"temperature": temperature}))
        return _require_answer(client.reply(turns), client.shown)


class _NotStreamed(Exception):
    """A streamed request failed before its first word."""


def _require_answer(reply: Reply, where: str) -> Reply:
    if reply.why not in ("", REFUSED, CUT):
        raise UserError(t("the model's answer is {why}", t(reply.why)), where=where)
    return reply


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

        See `preftune.sampling.chat_process` for the sampling settings.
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


ServedModel = LocalModel | UpstreamModel


def open_served_model(location: str, max_batch_size: int | None = None) -> ServedModel:
    """Return the model that `serve` uses for a folder, a Hub id or `https://host/v1#MODEL`."""
    if "://" in location:
        return UpstreamModel(parse_endpoint_url(location, "RUN"))
    return LocalModel(location, max_batch_size)
