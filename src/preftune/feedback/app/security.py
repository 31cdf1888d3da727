"""What every request and every answer must satisfy: same-origin forms, strict headers, a limit on sign-ins."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from urllib.parse import urlsplit

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import JSONResponse, PlainTextResponse, Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from preftune.feedback.uploads import LARGEST

LARGEST_REQUEST = 2 * 2**20
API, LARGEST_API_REQUEST = "/api/v1/", 20 * 2**20
"""Where programs ask, and how much they may send. They show a token; cookies count for nothing there."""
LARGER = {
    "/upload": LARGEST + 2**20,
    "/facts": LARGEST + 2**20,
    "/generate": LARGEST_API_REQUEST,
    "/compare": LARGEST_API_REQUEST,
}
"""Addresses that take more. They check who asks before they read anything."""
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",  # with no-referrer browsers send "Origin: null" to a site without HTTPS
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


class Guard:
    """Refuses forms that another site sends and bodies that are too large, and adds the headers to every answer."""

    def __init__(self, app: ASGIApp) -> None:
        self.app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self.app(scope, receive, send)
            return
        read, is_api = 0, scope["path"].startswith(API)
        most = LARGEST_API_REQUEST if is_api else LARGER.get(scope["path"], LARGEST_REQUEST)

        async def limited() -> Message:
            nonlocal read
            message = await receive()
            read += len(message.get("body", b""))
            return {"type": "http.disconnect"} if read > most else message

        async def guarded(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                for name, value in HEADERS.items():
                    headers.setdefault(name, value)
            await send(message)

        headers = Headers(scope=scope)
        length = headers.get("content-length", "0")
        if scope["method"] not in ("GET", "HEAD", "OPTIONS") and not is_api and not same_origin(headers):
            await PlainTextResponse("This form came from another site.", 403)(scope, receive, guarded)
        elif not length.isdigit() or int(length) > most:
            message = f"Too large: at most {most >> 20} MB can be sent."
            refusal: Response = (
                JSONResponse({"what": message, "where": "body", "fix": "Send it in parts."}, 413)
                if is_api
                else PlainTextResponse(message, 413)
            )
            await refusal(scope, receive, guarded)
        else:
            await self.app(scope, limited, guarded)


def same_origin(headers: Headers) -> bool:
    """Whether the browser says that a page of this very site sent the request: by Sec-Fetch-Site, else by Origin."""
    site = headers.get("sec-fetch-site")
    if site is not None:
        return site in ("same-origin", "none")
    origin = headers.get("origin")
    return origin is not None and urlsplit(origin).netloc == headers.get("host")


class RateLimit:
    """At most `count` events of a name within `seconds`."""

    def __init__(self, count: int, seconds: float) -> None:
        self.count, self.seconds = count, seconds
        self._events: dict[str, deque[float]] = defaultdict(deque)

    def allows(self, *names: str) -> bool:
        """Count an event under each name; False where one of them has had too many."""
        now, allowed = time.monotonic(), True
        if len(self._events) > 10_000:
            self._events = defaultdict(
                deque, {name: times for name, times in self._events.items() if times[-1] > now - self.seconds}
            )
        for name in names:
            times = self._events[name]
            while times and times[0] <= now - self.seconds:
                times.popleft()
            allowed &= len(times) < self.count
            times.append(now)
        return allowed

    def forgive(self, *names: str) -> None:
        """Take the newest event of each name back."""
        for name in names:
            if self._events[name]:
                self._events[name].pop()
