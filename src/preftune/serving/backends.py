"""Inference backends for chat: a local model in a subprocess, or a remote one behind an OpenAI-compatible API."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, ClassVar, Protocol

import numpy as np

from preftune.config.judge import EndpointConfig
from preftune.data.packing.calls import ParsedToolCall
from preftune.data.packing.template import Tools
from preftune.data.retrieval import Retriever, message_with_context
from preftune.errors import UserError
from preftune.judges.client import ChatClient, parse_endpoint_url
from preftune.judges.completion import CUT, REFUSED, Reply, parse_chat_completion, strip_reasoning
from preftune.judges.groundedness import ground_answer
from preftune.judges.groundedness.assistant import Assistant, FinalAnswer, Question, Sampler
from preftune.judges.groundedness.layout import choose_layout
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


class RequestRefused(UserError):
    """The inference process refused a request. `param` and `code` are the fields of OpenAI's errors."""

    def __init__(self, what: str, *, param: str | None = None, code: str | None = None) -> None:
        super().__init__(what)
        self.param = param
        self.code = code


@dataclass(frozen=True)
class CountedReply(Reply):
    """A reply with its prompt and completion token counts, which are known once it is complete."""

    prompt_tokens: int = 0
    tokens: int = 0
    is_fallback: bool = False
    """Whether the text is the reply for a question that the documents don't answer."""
    calls: tuple[ParsedToolCall, ...] | None = None
    """The tool calls of a constrained reply. Other replies have theirs in the text."""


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


def open_assistant(model: object, documents: Retriever | None) -> Assistant:
    """Return the assistant that answers from `documents`, with the prompt layout of this model."""
    if documents is not None and isinstance(model, LocalModel):
        return Assistant(documents, choose_layout(model.name))
    return Assistant(documents)


def make_sampler(backend: ChatBackend) -> Sampler:
    """Return a backend as the sampler of an `Assistant`."""
    return lambda prompt, temperature, attempt: backend.replies(prompt, temperature)


def to_counted_reply(answer: FinalAnswer) -> CountedReply:
    """Return a final answer with the token counts and tool calls of the model's last attempt."""
    last = answer.attempts[-1]
    counted = last if isinstance(last, CountedReply) else CountedReply("")
    calls = counted.calls if answer.check is None else ()  # a resampled answer was checked as text
    return replace(counted, text=answer.text, why=answer.why, is_fallback=answer.is_fallback, calls=calls)


@dataclass(frozen=True)
class GroundedBackend:
    """A backend for turns that already have their passages. It is kept for earlier programs: use `Assistant`."""

    model: ChatBackend
    facts: Retriever

    def replies(self, turns: Turns, temperature: float = DEFAULT_TEMPERATURE) -> Iterator[Reply]:
        """See `ChatBackend`. The answer is yielded only when it is complete."""
        updates = Assistant(self.facts).stream(Question(turns), make_sampler(self.model), temperature)
        return _keep_status_and_answer(updates)


def enforce_groundedness(
    facts: Retriever, turns: Turns, replies: Iterator[Reply], resample: Resampler | None = None, tools: Tools = ()
) -> Iterator[CountedReply]:
    """Yield the checked answer for `replies`. It is kept for earlier programs: use `Assistant`."""

    def sample(prompt: Turns, temperature: float, attempt: int) -> Iterator[Reply]:
        if attempt == 0:
            return replies
        return iter([Reply(resample(attempt) if resample else "")])

    return _keep_status_and_answer(Assistant(facts).stream(Question(turns), sample, DEFAULT_TEMPERATURE, tools))


def _keep_status_and_answer(updates: Iterator[Reply]) -> Iterator[CountedReply]:
    for update in updates:
        if isinstance(update, Waiting):
            yield update
        elif isinstance(update, FinalAnswer):
            yield to_counted_reply(update)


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
    with the first request and exits when idle, unless a model is to be kept loaded.
    """

    _starting = threading.Lock()
    _process: ClassVar[InferenceProcess | None] = None

    def __init__(self, name: str, max_batch_size: int | None = None, *, keep_loaded: bool = False) -> None:
        self.name = name
        self.keep_loaded = keep_loaded
        self._request = {"model": name, "max_batch_size": max_batch_size, "keep_loaded": keep_loaded}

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
        """Submit a request, and return growing prefixes of the answer, or of the continuation if `prompt` is a string.

        Generation starts before the first prefix is read, so that several answers share a batch. See
        `preftune.sampling.chat_process` for the sampling settings.
        """

        def follow() -> Iterator[CountedReply]:
            with closing(self._stream(prompt, **sampling)) as updates:
                yield next(updates)
                yield from (update for update in updates if not isinstance(update, Waiting))

        replies = follow()
        next(replies)
        return replies

    def _stream(self, prompt: Turns | str, **sampling: Any) -> Generator[CountedReply, None, None]:
        is_raw_text = isinstance(prompt, str)
        request = {"prompt": prompt if isinstance(prompt, str) else [dict(turn) for turn in prompt], **sampling}
        for line in self._exchange(request):
            if "waiting" in line:
                yield Waiting("", doing=line["waiting"])
                continue
            is_json = "constraint" in sampling and line["text"].startswith(("{", "["))  # it may quote "</think>"
            text = line["text"] if is_raw_text or is_json else strip_reasoning(line["text"])
            why = CUT if line.get("cut") else ""
            reply = CountedReply(text, why, line.get("prompt_tokens", 0), line.get("tokens", 0))
            if line.get("calls") is not None:
                reply = replace(reply, calls=tuple(ParsedToolCall(**call) for call in line["calls"]))
            yield reply

    def _exchange(self, request: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
        """Yield the lines of the process's reply. Raises UserError if it fails."""
        while True:
            worker = self._get_process()
            lines = worker.stream({**self._request, **request})
            yield next(lines)  # says that the request is queued
            line = None
            for line in lines:
                if "error" in line:
                    raise RequestRefused(line["error"], param=line.get("param"), code=line.get("code"))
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


def open_served_model(location: str, max_batch_size: int | None = None, *, keep_loaded: bool = False) -> ServedModel:
    """Return the model that `serve` uses for a folder, a Hub id or `https://host/v1#MODEL`."""
    if "://" in location:
        return UpstreamModel(parse_endpoint_url(location, "RUN"))
    return LocalModel(location, max_batch_size, keep_loaded=keep_loaded)
