"""An OpenAI-compatible server for local and upstream models, which can record into a feedback project.

A reward model is served at /get_reward, as in OpenRLHF.
"""

from __future__ import annotations

import os
import secrets
import threading
import time
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from fastapi import FastAPI, HTTPException, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import JSONResponse, Response
from pydantic import ValidationError
from starlette.concurrency import run_in_threadpool

from preftune.data.retrieval import Retriever
from preftune.errors import UserError
from preftune.feedback.system_prompts import apply_system_prompt
from preftune.judges.completion import Reply
from preftune.judges.groundedness.assistant import Assistant, FinalAnswer
from preftune.language import t
from preftune.serving.access import FEEDBACK_KEY_VARIABLE, AccessMiddleware
from preftune.serving.backends import (
    BackendFailed,
    CountedReply,
    LocalModel,
    RequestRefused,
    ServedModel,
    Turns,
    open_assistant,
    to_counted_reply,
)
from preftune.serving.completions import Call, send_completion
from preftune.serving.completions import CompletionResponse as CompletionResponse
from preftune.serving.limits import RateLimited, VisitorLimiter, choose_rate_limit
from preftune.serving.proxy import (
    REGENERATES_KEY,
    add_context_to_messages,
    forward_grounded,
    forward_request,
    remove_own_keys,
    restore_content,
)
from preftune.serving.requests import (
    DEFAULT_MAX_TOKENS,
    ChatCompletionRequest,
    RewardRequest,
    SamplingRequest,
    TextCompletionRequest,
)
from preftune.serving.responses import build_error_response, cancel_on_disconnect
from preftune.serving.upstream import CHAT_PATH, TEXT_PATH, JsonObject, UpstreamError, UpstreamModel

if TYPE_CHECKING:  # these import PyTorch or SQLAlchemy, which not every server needs
    from preftune.judges.judge import Judge
    from preftune.serving.deployment import LiveModels
    from preftune.serving.recording import Recorder

ReplyFilter = Callable[[Iterator[CountedReply]], Iterator[CountedReply]]
"""A transformation that is applied to a stream of replies before it is sent."""
PATHS = "/v1/models, /v1/chat/completions, /v1/completions, /v1/feedback, /v1/users/USER, /health, /get_reward"
LIVE = "live"
"""The model name under which a project's live model is served."""
USER_HEADER = "x-openwebui-user-id"
RECORDING_HEADER = "x-preftune-recording"
MAX_CONCURRENT_PER_USER = 8
"""A quarter of a batch, so that one user cannot fill it."""


class UnknownModel(UserError):
    """No model is served under the requested name."""


@dataclass
class _Service:
    """The routes that generate, and what they share."""

    models: Mapping[str, ServedModel]
    facts: Retriever | None
    recorder: Recorder | None
    live: LiveModels | None
    live_names: Sequence[str]
    rate_limit: int | None
    limiter: VisitorLimiter = field(init=False)

    def __post_init__(self) -> None:
        per_minute = choose_rate_limit(self.rate_limit, is_recording=self.recorder is not None)
        self.limiter = VisitorLimiter(per_minute, MAX_CONCURRENT_PER_USER if per_minute else 0)

    @property
    def names(self) -> list[str]:
        return [*dict.fromkeys([*self.live_names, *self.models])]

    def require_model(self, name: str) -> None:
        if name not in self.names:
            raise UnknownModel(t("there is no model {name!r}, only {models}", name, ", ".join(self.names)))

    def describe_model(self, name: str) -> dict[str, Any]:
        description = {"id": name, "object": "model", "created": 0, "owned_by": "preftune"}
        if self.recorder is not None:
            description["description"] = self.recorder.notice
        return description

    @asynccontextmanager
    async def admit(self, request: Request, asked: SamplingRequest) -> AsyncIterator[tuple[ServedModel, Call]]:
        """Apply the rate limit, and choose the model."""
        self.require_model(asked.model)
        user = _identify_user(request, asked)
        if self.live is not None and asked.model in self.live_names:
            deployed, model = self.live.route(user)
            name, system_prompt = deployed.name, deployed.system_prompt
        else:
            name, model, system_prompt = asked.model, self.models[asked.model], ""
        head = {"id": f"preftune-{secrets.token_hex(12)}", "created": int(time.time()), "model": name}
        async with AsyncExitStack() as resources:
            # Requests without a user or a forwarded address come from the operator's programs, such as a training run.
            is_visitor = user is not None or "x-forwarded-for" in request.headers
            if is_visitor or self.rate_limit:
                address = request.client.host if request.client else ""
                resources.enter_context(self.limiter.admit(f"user {user}" if user else address))
            yield model, Call(head, resources, system_prompt=system_prompt)

    async def complete_chat(self, request: Request, body: JsonObject) -> Response:
        asked = ChatCompletionRequest.parse_valid_fields(body)
        async with self.admit(request, asked) as (model, call):
            body = {**body, "messages": apply_system_prompt(asked.messages, call.system_prompt)}
            if isinstance(model, UpstreamModel):
                forward = partial(self._chat_upstream, request, asked, remove_own_keys(body), model, call)
                response = await cancel_on_disconnect(request, forward)
            else:
                response = await self._chat_locally(request, ChatCompletionRequest.model_validate(body), model, call)
        if self.recorder is not None and self._is_recorded(asked):
            response.headers[RECORDING_HEADER] = f"retention-days={self.recorder.retention_days}"
        return response

    async def complete_text(self, request: Request, body: JsonObject) -> Response:
        async with self.admit(request, SamplingRequest.parse_valid_fields(body)) as (model, call):
            if isinstance(model, UpstreamModel):
                forward = partial(forward_request, model, TEXT_PATH, remove_own_keys(body), call)
                return await cancel_on_disconnect(request, forward)
            asked = TextCompletionRequest.model_validate(body)
            asked.require_supported()
            prompts = [asked.prompt] if isinstance(asked.prompt, str) else asked.prompt
            sampling = asked.sampling(asked.max_tokens or DEFAULT_MAX_TOKENS) | asked.decoding()
            numbers = range(asked.n or 1)
            choices = [model.answers(prompt, **sampling, number=number) for prompt in prompts for number in numbers]
            return await send_completion(request, asked, call, choices)

    async def _chat_upstream(
        self, request: Request, asked: ChatCompletionRequest, body: JsonObject, model: UpstreamModel, call: Call
    ) -> Response:
        if self.facts is None:
            self._record(request, asked, call, body["messages"])
            return await forward_request(model, CHAT_PATH, body, call)
        turns, call.head["sources"] = await run_in_threadpool(add_context_to_messages, self.facts, body["messages"])
        self._record(request, asked, call, [restore_content(turn) for turn in turns])
        return await forward_grounded(model, body, call, self.facts, turns)

    async def _chat_locally(
        self, request: Request, asked: ChatCompletionRequest, model: LocalModel, call: Call
    ) -> Response:
        asked.require_supported(ignored={"store"} if self.recorder is not None else ())
        tools = asked.allowed_tools()
        settings = asked.sampling(asked.max_completion_tokens or asked.max_tokens) | asked.decoding() | {"tools": tools}
        if tools or asked.wants_json:  # the examples of the user-turn layout answer in prose
            assistant = Assistant(self.facts)
        else:
            assistant = await run_in_threadpool(open_assistant, model, self.facts)
        question = await run_in_threadpool(assistant.prepare, await run_in_threadpool(asked.turns))
        if self.facts is not None:
            call.head["sources"] = assistant.list_sources(question)
        self._record(request, asked, call, question.turns)
        count = asked.n or 1
        # All choices are submitted before one is read, so that they share a batch.
        first_attempts = [model.answers(question.prompt, **settings, number=number) for number in range(count)]
        for replies in first_attempts:
            if isinstance(replies, Generator):
                call.resources.callback(replies.close)

        def sample(number: int, prompt: Turns, temperature: float, attempt: int) -> Iterator[Reply]:
            if attempt == 0:
                return first_attempts[number]
            return model.answers(prompt, **settings | {"temperature": temperature}, number=attempt * count + number)

        choices = [
            _to_counted_replies(assistant.stream(question, partial(sample, number), settings["temperature"], tools))
            for number in range(count)
        ]
        most_calls = 1 if asked.parallel_tool_calls is False else None
        options = {"chat": True, "tools": tools, "most_calls": most_calls, "wants_json": asked.wants_json}
        return await send_completion(request, asked, call, choices, **options)

    def _is_recorded(self, asked: SamplingRequest) -> bool:
        return (asked.model_extra or {}).get("store") is not False

    def _record(
        self, request: Request, asked: ChatCompletionRequest, call: Call, turns: Sequence[Mapping[str, Any]]
    ) -> None:
        """Have the call's answers recorded, unless recording is off or the request opts out."""
        if self.recorder is None or not self._is_recorded(asked):
            return
        metadata = (asked.model_extra or {}).get("metadata")
        regenerates = metadata.get(REGENERATES_KEY) if isinstance(metadata, Mapping) else None
        call.on_answer = partial(
            self.recorder.record_answer,
            call.head["id"],
            turns=turns,
            model=call.head["model"],
            end_user=_identify_user(request, asked),
            sources=call.head.get("sources", ()),
            regenerates=str(regenerates) if regenerates else None,
            sampling=asked.sampling(asked.max_completion_tokens or asked.max_tokens),
        )


def _to_counted_replies(updates: Iterator[Reply]) -> Iterator[CountedReply]:
    for update in updates:
        if isinstance(update, FinalAnswer):
            yield to_counted_reply(update)
        elif isinstance(update, CountedReply):
            yield update


def _identify_user(request: Request, asked: SamplingRequest) -> str | None:
    """Return the end user's id, as the calling application gives it."""
    extra = asked.model_extra or {}
    user = extra.get("user") or extra.get("safety_identifier") or request.headers.get(USER_HEADER)
    if isinstance(user, Mapping):
        user = user.get("id")
    return str(user) if user else None


def create_api(
    models: Mapping[str, ServedModel],
    judge: Judge | None = None,
    facts: Retriever | None = None,
    *,
    recorder: Recorder | None = None,
    live: LiveModels | None = None,
    live_names: Sequence[str] = (LIVE,),
    rate_limit: int | None = None,
    api_key: str = "",
) -> FastAPI:
    """Create a server for `models`, keyed by the names that requests use, and for the rewards of `judge`.

    With `facts`, chat requests use retrieval (RAG) and a groundedness check. `recorder` records chats and takes
    feedback. Requests for `live_names` go to the models of `live`. `rate_limit` is in requests per user and minute, and
    0 is off; by default, only a server that records limits requests, and only those that identify a visitor. Without an
    `api_key`, only requests to localhost are accepted.
    """

    service = _Service(models, facts, recorder, live, live_names if live is not None else (), rate_limit)

    @asynccontextmanager
    async def load_and_close(api: FastAPI) -> AsyncIterator[None]:
        for name, model in models.items():
            if isinstance(model, LocalModel) and model.keep_loaded and name not in service.live_names:
                model.wake()
        yield
        for part in (live, recorder):
            if part is not None:
                await run_in_threadpool(part.close)

    api = FastAPI(title="Preftune", docs_url=None, redoc_url=None, openapi_url=None, lifespan=load_and_close)
    # One client can chat and send feedback with the feedback key.
    keys = [*filter(None, [api_key, os.environ.get(FEEDBACK_KEY_VARIABLE, "").strip()])] if api_key else []
    api.add_middleware(AccessMiddleware, keys=keys)
    _add_error_handlers(api)
    api.post("/v1/chat/completions")(service.complete_chat)
    api.post("/v1/completions")(service.complete_text)
    _add_status_routes(api, service)
    _add_recording_routes(api, recorder)
    judge_lock = threading.Lock()

    @api.post("/get_reward")
    def get_reward(asked: RewardRequest) -> Response:
        if judge is None:
            return build_error_response(t("there is no reward model here"), 404)
        with judge_lock:  # one request at a time, since all models share the processor
            return JSONResponse({"rewards": asked.rewards(judge)})

    return api


def _add_status_routes(api: FastAPI, service: _Service) -> None:
    @api.get("/v1/models")
    async def list_models() -> dict[str, Any]:
        return {"object": "list", "data": [service.describe_model(name) for name in service.names]}

    @api.get("/v1/models/{name:path}")
    async def get_model(name: str) -> dict[str, Any]:
        service.require_model(name)
        return service.describe_model(name)

    @api.get("/health")
    async def report_health() -> dict[str, Any]:
        health: dict[str, Any] = {"requests_per_minute": service.limiter.per_minute, "recording": None}
        if service.recorder is not None:
            health["recording"] = {"retention_days": service.recorder.retention_days, **service.recorder.counts}
        if service.live is not None:
            deployment = service.live.deployment
            health["live"] = deployment.live and deployment.live.name
            health["candidate"] = deployment.candidate and deployment.candidate.name
            health["errors"] = service.live.errors
        return health


def _add_recording_routes(api: FastAPI, recorder: Recorder | None) -> None:
    if recorder is not None:
        from preftune.serving.feedback_routes import add_feedback_routes

        add_feedback_routes(api, recorder)
        return

    @api.post("/v1/feedback")
    @api.delete("/v1/users/{user:path}")
    async def refuse_without_recording() -> Response:
        error = UserError("this server records nothing", fix="Start it with --record PROJECT.")
        return build_error_response(str(error), 404, code="not_recording")


def _add_error_handlers(api: FastAPI) -> None:
    """Report errors in OpenAI's format."""

    @api.exception_handler(UserError)
    async def handle_user_error(request: Request, error: UserError) -> Response:
        text = str(error)
        if isinstance(error, RateLimited):
            return build_error_response(text, 429, code="rate_limit_exceeded", retry_after=error.retry_after)
        if isinstance(error, UpstreamError):
            return build_error_response(text, error.status, retry_after=error.retry_after, **error.details)
        if isinstance(error, RequestRefused):
            return build_error_response(text, 400, param=error.param, code=error.code)
        if isinstance(error, UnknownModel):
            return build_error_response(text, 404, param="model", code="model_not_found")
        if isinstance(error, BackendFailed):
            return build_error_response(text, 503)
        return build_error_response(text, 400, param=error.where or None)

    @api.exception_handler(ValidationError)
    @api.exception_handler(RequestValidationError)
    async def handle_validation_error(request: Request, error: RequestValidationError | ValidationError) -> Response:
        first = error.errors()[0]
        location = [str(part) for part in first["loc"]]
        if isinstance(error, RequestValidationError):
            location = location[1:]
        if not location or first["type"] == "json_invalid":
            location = ["body"]
        return build_error_response(f"{'.'.join(location)}: {first['msg']}", 400, param=location[0])

    @api.exception_handler(HTTPException)
    async def handle_http_error(request: Request, error: HTTPException) -> Response:
        return build_error_response(error.detail, error.status_code)

    @api.exception_handler(404)
    async def handle_not_found(request: Request, error: Exception) -> Response:
        return build_error_response(t("there is no {path} here, only {others}", request.url.path, PATHS), 404)
