"""An OpenAI-compatible inference server for trying out trained models. Use vLLM for many concurrent users.

A reward model is served at /get_reward, as in OpenRLHF.
"""

from __future__ import annotations

import json
import secrets
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Any

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse, Response, StreamingResponse
from starlette.concurrency import iterate_in_threadpool, run_in_threadpool
from starlette.middleware.trustedhost import TrustedHostMiddleware

from preftune.data.packing.calls import ParsedToolCall, parse_tool_calls, text_before_tool_calls
from preftune.data.packing.template import Tools
from preftune.data.retrieval import Retriever
from preftune.errors import UserError
from preftune.judges.completion import CUT, Reply
from preftune.judges.judge import Judge
from preftune.language import t
from preftune.serving.backends import CountedReply, LocalModel, enforce_groundedness
from preftune.serving.requests import (
    DEFAULT_MAX_TOKENS,
    ChatCompletionRequest,
    RewardRequest,
    SamplingRequest,
    TextCompletionRequest,
)

ReplyFilter = Callable[[Iterator[CountedReply]], Iterator[CountedReply]]
"""A transformation that is applied to a stream of replies before it is sent."""
PATHS = "/v1/models, /v1/chat/completions, /v1/completions, /get_reward"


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

    async def collect(self, request: Request) -> dict[str, Any] | None:
        """Return the complete response, or None if the client has disconnected."""
        finished: list[CountedReply] = []
        for replies in self.choices:
            async for reply in iterate_in_threadpool(replies):
                if await request.is_disconnected():
                    return None
                last = reply
            finished.append(last)
        kind = "chat.completion" if self.chat else "text_completion"
        choices = []
        for index, reply in enumerate(finished):
            text, calls = self._split_tool_calls(reply)
            choices.append(self._choice(index, self._content(text, calls), self._finish_reason(reply)))
        return {**self.head, "object": kind, "choices": choices, "usage": self._usage(finished)}

    def events(self, *, usage: bool) -> Iterator[str]:
        """Stream the response as server-sent events. With `usage`, a final event has the token counts."""
        head = {**self.head, "object": "chat.completion.chunk" if self.chat else "text_completion"}
        if usage:
            head["usage"] = None
        empty_delta: dict[str, Any] = {"delta": {}} if self.chat else {"text": ""}

        def format_event(choices: list[dict[str, Any]], **fields: Any) -> str:
            return f"data: {json.dumps({**head, 'choices': choices, **fields})}\n\n"

        finished: list[CountedReply] = []
        try:
            for index, replies in enumerate(self.choices):
                for delta in self._deltas(replies, finished):
                    yield format_event([self._choice(index, delta)])
                yield format_event([self._choice(index, empty_delta, self._finish_reason(finished[-1]))])
            if usage:
                yield format_event([], usage=self._usage(finished))
        except UserError as error:  # the status code has already been sent
            yield f"data: {json.dumps(_error_body(str(error)))}\n\n"
        yield "data: [DONE]\n\n"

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
            if text.startswith(sent) and len(text) > len(sent):
                yield self._text_delta(text[len(sent) :])
                sent = text
        finished.append(last)
        text, calls = self._split_tool_calls(last)
        if text.startswith(sent) and len(text) > len(sent):
            yield self._text_delta(text[len(sent) :])
        for index, call in enumerate(calls):
            yield {"delta": {"tool_calls": [{"index": index, **_tool_call_json(call)}]}}

    def _text_delta(self, text: str) -> dict[str, Any]:
        if self.chat:
            return {"delta": {"content": text}}
        return {"text": text}

    def _split_tool_calls(self, reply: Reply) -> tuple[str, list[ParsedToolCall]]:
        """Split a reply into its text and its tool calls."""
        if not self.tools:
            return reply.text, []
        text, calls = parse_tool_calls(reply.text, self.tools)
        return text, calls[: self.most_calls]

    def _content(self, text: str, calls: Sequence[ParsedToolCall]) -> dict[str, Any]:
        if not self.chat:
            return {"text": text}
        if not calls:
            return {"message": {"role": "assistant", "content": text}}
        tool_calls = [_tool_call_json(call) for call in calls]
        return {"message": {"role": "assistant", "content": text or None, "tool_calls": tool_calls}}

    def _choice(self, index: int, content: dict[str, Any], finish: str | None = None) -> dict[str, Any]:
        return {"index": index, **content, "finish_reason": finish, "logprobs": None}

    def _finish_reason(self, reply: Reply) -> str:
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


def create_api(models: Mapping[str, LocalModel], judge: Judge | None = None, facts: Retriever | None = None) -> FastAPI:
    """Create a server for `models`, keyed by the names that requests use, and for the rewards of `judge`.

    With `facts`, chat requests use retrieval (RAG) and a groundedness check. Only requests to localhost are accepted.
    """
    api = FastAPI(title="Preftune", docs_url=None, redoc_url=None, openapi_url=None)
    api.add_middleware(TrustedHostMiddleware, allowed_hosts=["127.0.0.1", "localhost", "[::1]"])
    _add_error_handlers(api)
    judge_lock = threading.Lock()

    @api.get("/v1/models")
    def list_models() -> dict[str, Any]:
        return {"object": "list", "data": [_describe_model(name) for name in models]}

    @api.get("/v1/models/{name}")
    def get_model(name: str) -> Response:
        if name not in models:
            return _unknown_model_response(name, models)
        return JSONResponse(_describe_model(name))

    @api.post("/v1/chat/completions")
    async def complete_chat(request: Request, asked: ChatCompletionRequest) -> Response:
        asked.require_supported()
        max_tokens = asked.max_completion_tokens or asked.max_tokens
        max_calls = 1 if asked.parallel_tool_calls is False else None
        turns = asked.turns()
        extra_fields: dict[str, Any] = {}
        check: ReplyFilter = iter
        if facts is not None:
            turns, extra_fields["sources"] = facts.add_context_to_json(turns)
            check = partial(enforce_groundedness, facts, turns)
        options = {"chat": True, "tools": asked.allowed_tools(), "most_calls": max_calls}
        return await _complete(models, request, asked, [turns], max_tokens, extra_fields, check, **options)

    @api.post("/get_reward")
    def get_reward(asked: RewardRequest) -> Response:
        if judge is None:
            return _error_response(t("there is no reward model here"), 404)
        with judge_lock:  # one request at a time, since all models share the processor
            return JSONResponse({"rewards": asked.rewards(judge)})

    @api.post("/v1/completions")
    async def complete_text(request: Request, asked: TextCompletionRequest) -> Response:
        asked.require_supported()
        prompts = [asked.prompt] if isinstance(asked.prompt, str) else asked.prompt
        return await _complete(models, request, asked, prompts, asked.max_tokens or DEFAULT_MAX_TOKENS)

    return api


def _add_error_handlers(api: FastAPI) -> None:
    """Report errors in OpenAI's format."""

    @api.exception_handler(UserError)
    def handle_user_error(request: Request, error: UserError) -> Response:
        return _error_response(str(error), 400, param=error.where or None)

    @api.exception_handler(RequestValidationError)
    def handle_validation_error(request: Request, error: RequestValidationError) -> Response:
        first = error.errors()[0]
        location = [str(part) for part in first["loc"][1:]] or ["body"]
        return _error_response(f"{'.'.join(location)}: {first['msg']}", 400, param=location[0])

    @api.exception_handler(404)
    def handle_not_found(request: Request, error: Exception) -> Response:
        return _error_response(t("there is no {path} here, only {others}", request.url.path, PATHS), 404)


async def _complete(
    models: Mapping[str, LocalModel],
    request: Request,
    body: SamplingRequest,
    prompts: Sequence[Any],
    max_tokens: int | None,
    extra_fields: Mapping[str, Any] = {},
    check: ReplyFilter = iter,
    **options: Any,
) -> Response:
    """Generate the choices for each prompt, and return them at once or streamed. `options` go to the response."""
    if body.model not in models:
        return _unknown_model_response(body.model, models)
    model = models[body.model]
    sampling = body.sampling(max_tokens)
    n = body.n or 1
    streams = []
    for prompt in prompts:
        for number in range(n):
            streams.append(check(model.answers(prompt, **sampling, number=number, tools=options.get("tools", ()))))
    head = {"id": f"preftune-{secrets.token_hex(12)}", "created": int(time.time()), "model": body.model, **extra_fields}
    if not body.stream:
        content = await CompletionResponse(head, streams, n, **options).collect(request)
        if content is None:
            return Response(status_code=499)
        return JSONResponse(content)
    # Wait for the first reply, so that an invalid prompt gets an error status before the stream starts.
    first, *rest = streams
    first_reply = await run_in_threadpool(next, first)
    usage = body.stream_options is not None and body.stream_options.include_usage
    events = CompletionResponse(head, [chain([first_reply], first), *rest], n, **options).events(usage=usage)
    return StreamingResponse(events, media_type="text/event-stream")


def _describe_model(name: str) -> dict[str, Any]:
    return {"id": name, "object": "model", "created": 0, "owned_by": "preftune"}


def _unknown_model_response(name: str, models: Mapping[str, LocalModel]) -> Response:
    message = t("there is no model {name!r}, only {models}", name, ", ".join(models))
    return _error_response(message, 404, param="model", code="model_not_found")


def _tool_call_json(call: ParsedToolCall) -> dict[str, Any]:
    """Convert a tool call to OpenAI's format. Mistral's chat template accepts only ids of nine characters."""
    function = {"name": call.name, "arguments": json.dumps(call.arguments, ensure_ascii=False)}
    return {"id": f"call{secrets.token_hex(3)[:5]}", "type": "function", "function": function}


def _error_body(text: str, param: str | None = None, code: str | None = None) -> dict[str, Any]:
    return {"error": {"message": text, "type": "invalid_request_error", "param": param, "code": code}}


def _error_response(text: str, status: int, *, param: str | None = None, code: str | None = None) -> Response:
    return JSONResponse(_error_body(text, param, code), status)
