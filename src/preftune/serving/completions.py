"""Completions of a local model, in the format of OpenAI's API."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass
from itertools import chain
from typing import Any

from fastapi import Request
from fastapi.responses import Response

from preftune.data.packing.calls import ParsedToolCall, parse_tool_calls, text_before_tool_calls
from preftune.data.packing.template import Tools
from preftune.errors import UserError
from preftune.judges.completion import CUT
from preftune.serving.backends import BackendFailed, CountedReply, RequestRefused
from preftune.serving.requests import SamplingRequest
from preftune.serving.responses import (
    END_OF_STREAM,
    AsciiJsonResponse,
    EventStream,
    build_error_body,
    format_event,
    iterate_in_thread,
)

AnswerListener = Callable[[int, str, str | None], None]
"""Takes a choice's index, its text, and its finish reason, which is None if the answer broke off."""


def _ignore_answer(index: int, text: str, finish_reason: str | None) -> None:
    """The listener of a request that is not recorded."""


@dataclass
class Call:
    """An admitted request."""

    head: dict[str, Any]
    """The fields that the response and each of its stream events get from this server, such as the id."""
    resources: AsyncExitStack
    """What to release when the response has been sent. A stream takes them over."""
    on_answer: AnswerListener = _ignore_answer
    system_prompt: str = ""
    """The deployed model's system prompt. If not empty, it replaces that of a chat request."""


@dataclass(frozen=True)
class CompletionResponse:
    """A response in progress, in the format of the chat completions API or the text completions API."""

    head: Mapping[str, Any]
    """The fields that the response and each of its stream events start with."""
    choices: Sequence[Iterator[CountedReply]]
    """For each choice, a stream of partial replies."""
    n: int = 1
    """The number of choices per prompt."""
    chat: bool = False
    tools: Tools = ()
    most_calls: int | None = None
    on_answer: AnswerListener = _ignore_answer
    wants_json: bool = False
    """Whether the answer must be JSON. The fallback reply is not, so it is sent as a `refusal`."""

    async def collect(self, request: Request) -> dict[str, Any] | None:
        """Return the complete response, or None if the client has disconnected."""
        finished: list[CountedReply] = []
        for index in range(len(self.choices)):
            with closing(self._watch(index)) as replies:
                async for reply in iterate_in_thread(replies):
                    if await request.is_disconnected():
                        return None
                    last = reply
            finished.append(last)
        kind = "chat.completion" if self.chat else "text_completion"
        choices = []
        for index, reply in enumerate(finished):
            choices.append(self._choice(index, self._content(reply), self._finish_reason(reply)))
        return {**self.head, "object": kind, "choices": choices, "usage": self._usage(finished)}

    def events(self, *, usage: bool) -> Generator[str, None, None]:
        """Stream the response as server-sent events. With `usage`, a final event has the token counts."""
        head = {**self.head, "object": "chat.completion.chunk" if self.chat else "text_completion"}
        if usage:
            head["usage"] = None
        empty_delta: dict[str, Any] = {"delta": {}} if self.chat else {"text": ""}

        def format_chunk(choices: list[dict[str, Any]], **fields: Any) -> str:
            return format_event({**head, "choices": choices, **fields})

        finished: list[CountedReply] = []
        try:
            for index in range(len(self.choices)):
                with closing(self._watch(index)) as replies:
                    for delta in self._deltas(replies, finished):
                        yield format_chunk([self._choice(index, delta)])
                yield format_chunk([self._choice(index, empty_delta, self._finish_reason(finished[-1]))])
            if usage:
                yield format_chunk([], usage=self._usage(finished))
        except UserError as error:  # the status code has already been sent
            status = 500 if isinstance(error, BackendFailed) else 400
            code = error.code if isinstance(error, RequestRefused) else None
            yield format_event(build_error_body(str(error), status, code=code))
        yield END_OF_STREAM

    def _watch(self, index: int) -> Generator[CountedReply, None, None]:
        """Yield the replies of a choice, and report its answer when it is complete or breaks off."""
        last = CountedReply("")
        reason = None
        try:
            for last in self.choices[index]:
                yield last
            reason = self._finish_reason(last)
        finally:
            self.on_answer(index, self._split_tool_calls(last)[0], reason)

    def _deltas(self, replies: Iterator[CountedReply], finished: list[CountedReply]) -> Iterator[dict[str, Any]]:
        """Yield the deltas of one choice, and append its final reply to `finished`.

        Text that may be a tool call is held back until the reply is complete.
        """
        sent = ""
        last = CountedReply("")
        if self.chat:
            yield {"delta": {"role": "assistant", "content": ""}}
        for last in replies:
            text = text_before_tool_calls(last.text) if self.tools else last.text
            if text.startswith(sent) and len(text) > len(sent) and not self._is_refusal(last):
                yield self._text_delta(text[len(sent) :])
                sent = text
        finished.append(last)
        if self._is_refusal(last):
            yield {"delta": {"refusal": last.text}}
            return
        text, calls = self._split_tool_calls(last)
        if text.startswith(sent) and len(text) > len(sent):
            yield self._text_delta(text[len(sent) :])
        for index, call in enumerate(calls):
            yield {"delta": {"tool_calls": [{"index": index, **_tool_call_json(call)}]}}

    def _is_refusal(self, reply: CountedReply) -> bool:
        return self.wants_json and reply.is_fallback

    def _text_delta(self, text: str) -> dict[str, Any]:
        if self.chat:
            return {"delta": {"content": text}}
        return {"text": text}

    def _split_tool_calls(self, reply: CountedReply) -> tuple[str, list[ParsedToolCall]]:
        """Split a reply into its text and its tool calls."""
        if reply.calls is not None:
            return reply.text, [*reply.calls[: self.most_calls]]
        if not self.tools:
            return reply.text, []
        text, calls = parse_tool_calls(reply.text, self.tools)
        return text, calls[: self.most_calls]

    def _content(self, reply: CountedReply) -> dict[str, Any]:
        text, calls = self._split_tool_calls(reply)
        if not self.chat:
            return {"text": text}
        if self._is_refusal(reply):
            return {"message": {"role": "assistant", "content": None, "refusal": text}}
        if not calls:
            return {"message": {"role": "assistant", "content": text}}
        tool_calls = [_tool_call_json(call) for call in calls]
        return {"message": {"role": "assistant", "content": text or None, "tool_calls": tool_calls}}

    def _choice(self, index: int, content: dict[str, Any], finish: str | None = None) -> dict[str, Any]:
        return {"index": index, **content, "finish_reason": finish, "logprobs": None}

    def _finish_reason(self, reply: CountedReply) -> str:
        if reply.why == CUT:
            return "length"
        _, calls = self._split_tool_calls(reply)
        return "tool_calls" if calls else "stop"

    def _usage(self, finished: Sequence[CountedReply]) -> dict[str, int]:
        """Count the tokens of all choices, and of each prompt once."""
        prompt_tokens = sum(reply.prompt_tokens for reply in finished[:: self.n])
        completion_tokens = sum(reply.tokens for reply in finished)
        return {
            "prompt_tokens": prompt_tokens,
            "completion_tokens": completion_tokens,
            "total_tokens": prompt_tokens + completion_tokens,
        }


async def send_completion(
    request: Request, asked: SamplingRequest, call: Call, choices: Sequence[Iterator[CountedReply]], **options: Any
) -> Response:
    """Generate the choices, and return them at once or streamed. `options` go to `CompletionResponse`."""
    for replies in choices:
        if isinstance(replies, Generator):
            call.resources.callback(replies.close)  # cancels generation
    options |= {"n": asked.n or 1, "on_answer": call.on_answer}
    if not asked.stream:
        content = await CompletionResponse(call.head, choices, **options).collect(request)
        if content is None:
            return Response(status_code=499)
        return AsciiJsonResponse(content)
    # Wait for the first reply, so that an invalid prompt gets an error status before the stream starts.
    first, *rest = choices
    first_reply = await anext(iterate_in_thread(first))
    usage = asked.stream_options is not None and asked.stream_options.include_usage
    events = CompletionResponse(call.head, [chain([first_reply], first), *rest], **options).events(usage=usage)
    call.resources.callback(events.close)
    return EventStream(iterate_in_thread(events), call.resources.pop_all())


def _tool_call_json(call: ParsedToolCall) -> dict[str, Any]:
    """Convert a tool call to OpenAI's format. Mistral's chat template accepts only ids of nine characters."""
    function = {"name": call.name, "arguments": json.dumps(call.arguments, ensure_ascii=False)}
    return {"id": f"call{secrets.token_hex(3)[:5]}", "type": "function", "function": function}
