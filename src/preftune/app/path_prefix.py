"""Serve an ASGI app under a URL prefix without the app knowing about it."""

from __future__ import annotations

import re
from urllib.parse import quote, urlsplit

from starlette.datastructures import MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

PROJECTS_PREFIX = "/projects/"
"""The URL prefix of every project except the default one."""
_ROOT_RELATIVE_URL = re.compile(rb'(\s(?:href|src|action|data-at|data-after)=")/(?!/)')
"""A root-relative URL in an HTML attribute. User text cannot match, because its quotation marks are escaped."""


def project_name_from_path(path: str) -> str:
    """Return the name of the project that a URL path belongs to. The default project has an empty name."""
    if not path.startswith(PROJECTS_PREFIX):
        return ""
    return path.removeprefix(PROJECTS_PREFIX).partition("/")[0]


async def serve_under_prefix(at: str, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
    """Let `app` handle a request whose path starts with `at`.

    The prefix is removed from the request, and added to redirects and to the URLs in HTML responses.
    """
    if not at:
        await app(scope, receive, send)
        return
    prefix = quote(at)
    deferred_start: dict[str, object] = {}  # held back until the length of the rewritten HTML is known
    page = bytearray()
    headers = MutableHeaders(raw=list(scope["headers"]))
    referrer = urlsplit(headers.get("referer", ""))
    if referrer.path.startswith(f"{prefix}/"):
        headers["referer"] = referrer._replace(path=referrer.path.removeprefix(prefix)).geturl()
    path = scope["path"].removeprefix(at) or "/"
    inner = {**scope, "path": path, "raw_path": quote(path).encode(), "app_root_path": prefix, "headers": headers.raw}

    async def send_with_prefix(message: Message) -> None:
        if message["type"] == "http.response.start":
            headers = MutableHeaders(scope=message)
            if re.match("/(?!/)", headers.get("location", "")):
                headers["location"] = prefix + headers["location"]
            if headers.get("content-type", "").startswith("text/html"):
                deferred_start.update(message)
                return
        elif deferred_start:
            page.extend(message.get("body", b""))
            if message.get("more_body"):
                return
            message["body"] = _ROOT_RELATIVE_URL.sub(rb"\g<1>" + prefix.encode() + b"/", bytes(page))
            MutableHeaders(scope=deferred_start)["content-length"] = str(len(message["body"]))
            await send(deferred_start)
        await send(message)

    await app(inner, receive, send_with_prefix)
