"""CSRF protection, request size limits, security headers and rate limiting."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from preftune.feedback.uploads import MAX_UPLOAD_BYTES

MAX_REQUEST_BYTES = 2 * 2**20
API_PREFIX = "/api/v1/"
"""The prefix of the HTTP API. It accepts only bearer tokens and ignores cookies, so it needs no CSRF check."""
MAX_API_REQUEST_BYTES = 20 * 2**20
MAX_BYTES_BY_PATH = {
    "/upload": MAX_UPLOAD_BYTES + 2**20,
    "/facts": MAX_UPLOAD_BYTES + 2**20,
    "/generate": MAX_API_REQUEST_BYTES,
    "/compare": MAX_API_REQUEST_BYTES,
}
"""Paths that accept larger bodies. They authenticate the user before reading the body."""
SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # with no-referrer browsers send "Origin: null" to a site without HTTPS
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


class SecurityMiddleware:
    """ASGI middleware that rejects cross-site forms and oversized bodies, and adds the security headers."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        received_bytes = 0
        is_api = scope["path"].startswith(API_PREFIX)
        max_bytes = MAX_API_REQUEST_BYTES if is_api else MAX_BYTES_BY_PATH.get(scope["path"], MAX_REQUEST_BYTES)

        async def receive_limited() -> Message:
            nonlocal received_bytes
            message = await receive()
            received_bytes += len(message.get("body", b""))
            if received_bytes > max_bytes:
                return {"type": "http.disconnect"}
            return message

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in SECURITY_HEADERS.items():
                    headers.setdefault(name, value)
            await send(message)

        headers = Headers(scope=scope)
        length = headers.get("content-length", "0")
        if scope["method"] not in ("GET", "HEAD", "OPTIONS") and not is_api and not is_same_origin(headers):
            await PlainTextResponse("This form came from another site.", 403)(scope, receive, send_with_headers)
        elif not length.isdigit() or int(length) > max_bytes:
            await _too_large_response(max_bytes, is_api)(scope, receive, send_with_headers)
        else:
            await self.app(scope, receive_limited, send_with_headers)


def _too_large_response(max_bytes: int, is_api: bool) -> Response:
    message = f"Too large: at most {max_bytes >> 20} MB can be sent."
    if is_api:
        return JSONResponse({"what": message, "where": "body", "fix": "Send it in parts."}, 413)
    return PlainTextResponse(message, 413)


def is_same_origin(headers: Headers) -> bool:
    """Return whether the request comes from this site, according to Sec-Fetch-Site or, without it, Origin."""
    site = headers.get("sec-fetch-site")
    if site is not None:
        return site in ("same-origin", "none")
    origin = headers.get("origin")
    return origin is not None and urlsplit(origin).netloc == headers.get("host")


class RateLimiter:
    """A sliding-window limit of `count` events per name within `seconds`."""

    def __init__(self, count: int, seconds: float) -> None:
        self.count = count
        self.seconds = seconds
        self._events: dict[str, deque[float]] = defaultdict(deque)

    def allows(self, *names: str) -> bool:
        """Record an event under each name, and return False if any of them is over the limit."""
        now = time.monotonic()
        allowed = True
        if len(self._events) > 10_000:
            self._events = defaultdict(
                deque, {name: times for name, times in self._events.items() if times[-1] > now - self.seconds}
            )
        for name in names:
            times = self._events[name]
            while times and times[0] <= now - self.seconds:
                times.popleft()
            if len(times) >= self.count:
                allowed = False
            times.append(now)
        return allowed

    def undo_last_event(self, *names: str) -> None:
        """Remove the most recent event of each name."""
        for name in names:
            if self._events[name]:
                self._events[name].pop()
