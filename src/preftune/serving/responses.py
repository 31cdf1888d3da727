"""HTTP responses of `preftune serve`: errors in OpenAI's format, and event streams that always clean up."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack
from typing import Any, TypeVar

import anyio
from fastapi import Request
from fastapi.responses import JSONResponse, Response, StreamingResponse
from starlette.types import Receive, Scope, Send

END_OF_STREAM = "data: [DONE]\n\n"
_ERROR_TYPES = {401: "authentication_error", 429: "rate_limit_error"}
Item = TypeVar("Item")


class AsciiJsonResponse(JSONResponse):
    """A JSON response that can carry unpaired surrogates, which JSON requests and answers may have."""

    def render(self, content: Any) -> bytes:
        """Serialize with escapes."""
        return json.dumps(content, separators=(",", ":")).encode()


class EventStream(StreamingResponse):
    """Server-sent events. `resources` are released when the stream ends, also if the client disconnects."""

    def __init__(self, events: AsyncGenerator[str, None], resources: AsyncExitStack) -> None:
        # Without the second header, nginx would deliver the whole stream at its end.
        headers = {"cache-control": "no-cache", "x-accel-buffering": "no"}
        super().__init__(events, media_type="text/event-stream", headers=headers)
        resources.push_async_callback(events.aclose)
        self._resources = resources

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await super().__call__(scope, receive, send)
        finally:
            with anyio.CancelScope(shield=True):
                await self._resources.aclose()


async def iterate_in_thread(items: Iterator[Item]) -> AsyncGenerator[Item, None]:
    """Iterate without blocking the event loop. Waiting answers don't use up the 40 threads that other routes share."""
    own_thread = anyio.CapacityLimiter(1)
    while (item := await anyio.to_thread.run_sync(next, items, None, limiter=own_thread)) is not None:
        yield item


async def cancel_on_disconnect(request: Request, respond: Callable[[], Awaitable[Response]]) -> Response:
    """Return the result of `respond`, or cancel it when the client leaves. The request's body must have been read."""
    work = asyncio.ensure_future(respond())
    leaving = asyncio.ensure_future(request.receive())  # after the body, the only message is the disconnect
    try:
        await asyncio.wait([work, leaving], return_when=asyncio.FIRST_COMPLETED)
    finally:
        leaving.cancel()
        work.cancel()
        await asyncio.wait([work])
    return Response(status_code=499) if work.cancelled() else work.result()


async def prepend(first: Item, rest: AsyncIterator[Item]) -> AsyncGenerator[Item, None]:
    """Yield `first`, then the rest."""
    yield first
    async for item in rest:
        yield item


def format_event(content: Mapping[str, Any]) -> str:
    """Format a server-sent event."""
    return f"data: {json.dumps(content)}\n\n"


def build_error_body(
    text: str, status: int, param: str | None = None, code: str | None = None, type: str | None = None
) -> dict[str, Any]:
    """Return an error in OpenAI's format. By default, its type follows from the status."""
    kind = "server_error" if status >= 500 else _ERROR_TYPES.get(status, "invalid_request_error")
    return {"error": {"message": text, "type": type or kind, "param": param, "code": code}}


def build_error_response(
    text: str,
    status: int,
    *,
    param: str | None = None,
    code: str | None = None,
    type: str | None = None,
    retry_after: object = None,
) -> Response:
    """Return an error response in OpenAI's format."""
    headers = {}
    if retry_after is not None:
        headers["retry-after"] = str(retry_after)
    if status == 401:
        headers["www-authenticate"] = "Bearer"
    return AsciiJsonResponse(build_error_body(text, status, param, code, type), status, headers)
