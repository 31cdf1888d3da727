"""Forward requests to an upstream model. Only the completion's id and model name change, unless documents are used.

The id is replaced because feedback refers to it, and some servers reuse theirs.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import Any

import anyio
from fastapi.responses import Response

from preftune.data.retrieval import Retriever
from preftune.judges.completion import Reply, strip_reasoning
from preftune.judges.groundedness.assistant import Assistant, Question
from preftune.judges.groundedness.layout import Turns
from preftune.serving.completions import Call
from preftune.serving.responses import (
    END_OF_STREAM,
    AsciiJsonResponse,
    EventStream,
    build_error_body,
    format_event,
    prepend,
)
from preftune.serving.upstream import (
    CHAT_PATH,
    JsonObject,
    UpstreamError,
    UpstreamModel,
    completion_to_chunk,
    get_choice_message,
    join_text_parts,
)

REGENERATES_KEY = "regenerates"
"""The key of a request's `metadata` that names the answer which the new one replaces."""
_ORIGINAL_CONTENT = "original_content"
_NOT_FOR_RESAMPLING = ("n", "seed", "tools", "tool_choice", "parallel_tool_calls")


class _Transcript:
    """Collects each choice's text from a completion or its chunks, and reports it once."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._texts: dict[int, list[str]] = defaultdict(list)
        self._calls_tools: set[int] = set()

    def add(self, completion: Mapping[str, Any], default_reason: str | None = None) -> None:
        for position, choice in enumerate(completion["choices"]):
            index = choice["index"] if isinstance(choice.get("index"), int) else position
            message = get_choice_message(choice)
            self._texts[index].append(join_text_parts(message.get("content") or message.get("refusal")))
            if message.get("tool_calls"):
                self._calls_tools.add(index)
            # A client may send feedback as soon as it sees the finish reason.
            if reason := choice.get("finish_reason") or default_reason:
                self._report(index, str(reason))

    def close(self, reason: str | None = None) -> None:
        for index in [*self._texts]:
            self._report(index, reason)

    def _report(self, index: int, reason: str | None) -> None:
        text = strip_reasoning("".join(self._texts.pop(index)))
        self._call.on_answer(index, text, "tool_calls" if index in self._calls_tools else reason)


def remove_own_keys(body: Mapping[str, Any]) -> JsonObject:
    """Return a request without what is meant for this server. OpenAI refuses `metadata` unless `store` is set."""
    forwarded = dict(body)
    metadata = body.get("metadata")
    if isinstance(metadata, Mapping) and REGENERATES_KEY in metadata:
        forwarded["metadata"] = {name: value for name, value in metadata.items() if name != REGENERATES_KEY}
        if not forwarded["metadata"]:
            del forwarded["metadata"]
    return forwarded


async def forward_request(model: UpstreamModel, path: str, body: Mapping[str, Any], call: Call) -> Response:
    """Return the upstream model's completion, at once or streamed. Raises UpstreamError before a stream starts."""
    transcript = _Transcript(call)
    if not body.get("stream"):
        completion = await model.complete(path, body)
        transcript.add(completion, "stop")
        return AsciiJsonResponse({**completion, **call.head})
    call.resources.callback(transcript.close)
    chunks = await call.resources.enter_async_context(aclosing(model.stream(path, body)))
    first = await anext(chunks, None)
    if first is None:
        raise UpstreamError("the upstream model stopped in the middle of its answer")
    return EventStream(_relay(prepend(first, chunks), call, transcript), call.resources.pop_all())


async def _relay(chunks: AsyncIterator[JsonObject], call: Call, transcript: _Transcript) -> AsyncGenerator[str, None]:
    try:
        async for chunk in chunks:
            transcript.add(chunk)
            yield format_event({**chunk, **call.head})
        transcript.close("stop")
    except UpstreamError as error:  # the status code has already been sent
        transcript.close()
        yield format_event(build_error_body(str(error), error.status, **error.details))
    yield END_OF_STREAM


def add_context_to_messages(facts: Retriever, messages: Sequence[JsonObject]) -> tuple[list[JsonObject], list[str]]:
    """Add retrieved passages to OpenAI messages, and return their sources."""
    turns = []
    for message in messages:
        role = "system" if message.get("role") == "developer" else message.get("role")
        content = message.get("content")
        turns.append({**message, "role": role, "content": join_text_parts(content), _ORIGINAL_CONTENT: content})
    return facts.add_context_to_json(turns)


def restore_content(turn: JsonObject) -> JsonObject:
    """Return a turn of `add_context_to_messages` with the content that the client sent."""
    if _ORIGINAL_CONTENT not in turn:
        return turn
    restored = {**turn, "content": turn[_ORIGINAL_CONTENT]}
    del restored[_ORIGINAL_CONTENT]
    return restored


async def forward_grounded(
    model: UpstreamModel, body: Mapping[str, Any], call: Call, facts: Retriever, turns: Sequence[JsonObject]
) -> Response:
    """Return the upstream model's answer to `turns` after the groundedness check, which needs the whole answer."""
    request = {**body, "messages": [restore_content(turn) for turn in turns]}
    completion = await model.complete(CHAT_PATH, request)
    resampling = {name: value for name, value in request.items() if name not in _NOT_FOR_RESAMPLING}
    response_format = body.get("response_format")
    wants_json = isinstance(response_format, Mapping) and response_format.get("type") != "text"

    def sample(first: str, prompt: Turns, temperature: float, attempt: int) -> list[Reply]:
        if attempt == 0:
            return [Reply(first)]
        try:
            resampled = anyio.from_thread.run(model.complete, CHAT_PATH, {**resampling, "temperature": temperature})
        except UpstreamError:  # the fallback reply is better than an error
            return [Reply("")]
        return [Reply(_get_answer(resampled["choices"][0]) if resampled["choices"] else "")]

    for choice in completion["choices"]:
        if get_choice_message(choice).get("tool_calls"):
            continue
        first = _get_answer(choice)
        answer = await anyio.to_thread.run_sync(Assistant(facts).answer, Question(turns), partial(sample, first), 0.0)
        if answer.is_fallback and wants_json:
            message = {"role": "assistant", "content": None, "refusal": answer.text}
        elif answer.text != first:
            message = {"role": "assistant", "content": answer.text}
        else:
            continue
        choice.update(message=message, finish_reason="stop", logprobs=None)
    _Transcript(call).add(completion, "stop")
    if not body.get("stream"):
        return AsciiJsonResponse({**completion, **call.head})
    return EventStream(_stream_whole({**completion_to_chunk(completion), **call.head}), AsyncExitStack())


def _get_answer(choice: Mapping[str, Any]) -> str:
    return strip_reasoning(join_text_parts(get_choice_message(choice).get("content")))


async def _stream_whole(chunk: JsonObject) -> AsyncGenerator[str, None]:
    yield format_event(chunk)
    yield END_OF_STREAM
