"""Trained models behind an OpenAI-compatible API, to try them out with programs that know it. For many users at once there is vLLM.

A reward model answers at /get_reward, as in OpenRLHF.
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

from preftune.data.facts import Facts
from preftune.data.packing.calls import Call, before_calls, calls_in
from preftune.data.packing.template import Tools
from preftune.errors import UserError
from preftune.feedback.app.serve_requests import (
    DEFAULT_CONTINUATION,
    AnswerRequest,
    ChatRequest,
    RewardRequest,
    TextRequest,
)
from preftune.feedback.app.speakers import CountedReply, LocalModel, checked
from preftune.judges.completion import CUT, Reply
from preftune.judges.judge import Judge
from preftune.language import t

Check = Callable[[Iterator[CountedReply]], Iterator[CountedReply]]
"""What becomes of a reply before it is sent."""
PATHS = "/v1/models, /v1/chat/completions, /v1/completions, /get_reward"


@dataclass(frozen=True)
class Answer:
    """A model's answer on its way, in the form of one of the two APIs."""

    head: Mapping[str, Any]
    """What the answer and each event of its stream begin with."""
    choices: Sequence[Iterator[CountedReply]]
    """The replies to each prompt, one after the other."""
    n: int = 1
    """Choices for each prompt."""
    chat: bool = False
    tools: Tools = ()
    most_calls: int | None = None

    async def whole(self, request: Request) -> dict[str, Any] | None:
        """The answer as one object; None if nobody waits for it any more."""
        ended = list[CountedReply]()
        for replies in self.choices:
            async for reply in iterate_in_threadpool(replies):
                if await request.is_disconnected():
                    return None
                last = reply
            ended.append(last)
        kind = "chat.completion" if self.chat else "text_completion"
        choices = [
            self._choice(index, self._content(*self._said(last)), self._finish(last))
            for index, last in enumerate(ended)
        ]
        return {**self.head, "object": kind, "choices": choices, "usage": self._usage(ended)}

    def events(self, *, usage: bool) -> Iterator[str]:
        """The answer piece by piece, as server-sent events; with `usage` the last one has the numbers of tokens."""
        head = {**self.head, "object": "chat.completion.chunk" if self.chat else "text_completion"} | (
            {"usage": None} if usage else {}
        )
        event = lambda choices, **more: f"data: {json.dumps({**head, 'choices': choices, **more})}\n\n"
        ended = list[CountedReply]()
        try:
            for index, replies in enumerate(self.choices):
                for piece in self._pieces(replies, ended):
                    yield event([self._choice(index, piece)])
                yield event(
                    [self._choice(index, {"delta": {}} if self.chat else {"text": ""}, self._finish(ended[-1]))]
                )
            if usage:
                yield event([], usage=self._usage(ended))
        except UserError as error:  # the answer has begun, so its status cannot say it
            yield f"data: {json.dumps(_message(str(error)))}\n\n"
        yield "data: [DONE]\n\n"

    def _pieces(self, replies: Iterator[CountedReply], ended: list[CountedReply]) -> Iterator[dict[str, Any]]:
        """What each event adds to a choice, whose last reply is added to `ended`. What may be a call waits until it is whole."""
        piece = lambda text: {"delta": {"content": text}} if self.chat else {"text": text}
        sent, last = "", CountedReply("")
        if self.chat:
            yield {"delta": {"role": "assistant", "content": ""}}
        for last in replies:
            text = before_calls(last.text) if self.tools else last.text
            if text.startswith(sent) and len(text) > len(sent):
                yield piece(text[len(sent) :])
                sent = text
        ended.append(last)
        text, calls = self._said(last)
        if text.startswith(sent) and len(text) > len(sent):
            yield piece(text[len(sent) :])
        for index, call in enumerate(calls):
            yield {"delta": {"tool_calls": [{"index": index, **_as_json(call)}]}}

    def _said(self, reply: Reply) -> tuple[str, list[Call]]:
        """The text of a reply, and its calls of tools."""
        text, calls = calls_in(reply.text, self.tools) if self.tools else (reply.text, [])
        return text, calls[: self.most_calls]

    def _content(self, text: str, calls: Sequence[Call]) -> dict[str, Any]:
        if not self.chat:
            return {"text": text}
        called = (
            {"content": text or None, "tool_calls": [_as_json(call) for call in calls]} if calls else {"content": text}
        )
        return {"message": {"role": "assistant", **called}}

    def _choice(self, index: int, content: dict[str, Any], finish: str | None = None) -> dict[str, Any]:
        return {"index": index, **content, "finish_reason": finish, "logprobs": None}

    def _finish(self, reply: Reply) -> str:
        return "length" if reply.why == CUT else "tool_calls" if self._said(reply)[1] else "stop"

    def _usage(self, ended: Sequence[CountedReply]) -> dict[str, int]:
        """Tokens of all prompts, each counted once, and of all choices."""
        asked, written = sum(reply.prompt_tokens for reply in ended[:: self.n]), sum(reply.tokens for reply in ended)
        return {"prompt_tokens": asked, "completion_tokens": written, "total_tokens": asked + written}


def create_api(models: Mapping[str, LocalModel], judge: Judge | None = None, facts: Facts | None = None) -> FastAPI:
    """The API for these models, by the names that requests have, and for the rewards of a judge. The models know the `facts`.

    It answers only requests to this machine's own names.
    """
    api = FastAPI(title="Preftune", docs_url=None, redoc_url=None, openapi_url=None)
    api.add_middleware(TrustedHostMiddleware, allowed_hosts=["127.0.0.1", "localhost", "[::1]"])

    @api.exception_handler(UserError)
    def mistake(request: Request, error: UserError) -> Response:
        return _error(str(error), 400, param=error.where or None)

    @api.exception_handler(RequestValidationError)
    def invalid(request: Request, error: RequestValidationError) -> Response:
        first = error.errors()[0]
        place = [str(part) for part in first["loc"][1:]] or ["body"]
        return _error(f"{'.'.join(place)}: {first['msg']}", 400, param=place[0])

    @api.exception_handler(404)
    def nowhere(request: Request, error: Exception) -> Response:
        return _error(t("there is no {path} here, only {others}", request.url.path, PATHS), 404)

    judging = threading.Lock()
    describe = lambda name: {"id": name, "object": "model", "created": 0, "owned_by": "preftune"}
    unknown = lambda name: _error(
        t("there is no model {name!r}, only {models}", name, ", ".join(models)),
        404,
        param="model",
        code="model_not_found",
    )

    @api.get("/v1/models")
    def list_models() -> dict[str, Any]:
        return {"object": "list", "data": [describe(name) for name in models]}

    @api.get("/v1/models/{name}")
    def one_model(name: str) -> Response:
        return JSONResponse(describe(name)) if name in models else unknown(name)

    async def answer(
        request: Request,
        asked: AnswerRequest,
        prompts: Sequence[Any],
        longest: int | None,
        about: Mapping[str, Any] = {},
        check: Check = iter,
        **form: Any,
    ) -> Response:
        if asked.model not in models:
            return unknown(asked.model)
        settings, n = asked.sampling(longest), asked.n or 1
        ask = models[asked.model].answers
        first, *rest = [
            check(ask(prompt, **settings, number=k, tools=form.get("tools", ())))
            for prompt in prompts
            for k in range(n)
        ]
        head = {"id": f"preftune-{secrets.token_hex(12)}", "created": int(time.time()), "model": asked.model, **about}
        if not asked.stream:
            whole = await Answer(head, [first, *rest], n, **form).whole(request)
            return Response(status_code=499) if whole is None else JSONResponse(whole)
        begun = await run_in_threadpool(next, first)  # what is wrong with the question is said before the stream begins
        usage = asked.stream_options is not None and asked.stream_options.include_usage
        events = Answer(head, [chain([begun], first), *rest], n, **form).events(usage=usage)
        return StreamingResponse(events, media_type="text/event-stream")

    @api.post("/v1/chat/completions")
    async def chat(request: Request, asked: ChatRequest) -> Response:
        asked.require_supported()
        longest, most = (
            asked.max_completion_tokens or asked.max_tokens,
            1 if asked.parallel_tool_calls is False else None,
        )
        turns, about = asked.turns(), dict[str, Any]()
        check: Check = iter
        if facts is not None:
            turns, about["sources"] = facts.tell_plain(turns)
            check = partial(checked, facts, turns)
        return await answer(
            request, asked, [turns], longest, about, check, chat=True, tools=asked.shown_tools(), most_calls=most
        )

    @api.post("/get_reward")
    def get_reward(asked: RewardRequest) -> Response:
        if judge is None:
            return _error(t("there is no reward model here"), 404)
        with judging:  # one at a time, since all models share the processor
            return JSONResponse({"rewards": asked.rewards(judge)})

    @api.post("/v1/completions")
    async def continue_text(request: Request, asked: TextRequest) -> Response:
        asked.require_supported()
        prompts = [asked.prompt] if isinstance(asked.prompt, str) else asked.prompt
        return await answer(request, asked, prompts, asked.max_tokens or DEFAULT_CONTINUATION)

    return api


def _as_json(call: Call) -> dict[str, Any]:
    """A call in OpenAI's form. Mistral's chat template takes only ids of nine characters."""
    function = {"name": call.name, "arguments": json.dumps(call.arguments, ensure_ascii=False)}
    return {"id": f"call{secrets.token_hex(3)[:5]}", "type": "function", "function": function}


def _message(text: str, param: str | None = None, code: str | None = None) -> dict[str, Any]:
    return {"error": {"message": text, "type": "invalid_request_error", "param": param, "code": code}}


def _error(text: str, status: int, *, param: str | None = None, code: str | None = None) -> Response:
    return JSONResponse(_message(text, param, code), status)
