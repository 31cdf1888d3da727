"""Who may call the server: without an API key, programs that address it as localhost; with one, those that send it."""

from __future__ import annotations

import os
import secrets
from base64 import b64decode
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from preftune.errors import UserError
from preftune.language import t
from preftune.serving.responses import build_error_response

API_KEY_VARIABLE = "PREFTUNE_API_KEY"
"""The environment variable with the key that clients must send. A flag would show it in the process list."""
FEEDBACK_KEY_VARIABLE = "PREFTUNE_FEEDBACK_KEY"
"""The environment variable with a key that the feedback routes accept, besides the project's API tokens."""
MIN_KEY_LENGTH = 16
_ROUTES_WITH_OWN_TOKENS = ("/v1/feedback", "/v1/users/")


def is_loopback(host: str) -> bool:
    """Return whether a host name or address can only mean this machine."""
    with suppress(ValueError):
        return ip_address(host).is_loopback
    return host == "localhost"


def read_api_key(host: str) -> str:
    """Return the server's API key, or an empty string. Raises UserError if `host` needs one and it is missing."""
    key = os.environ.get(API_KEY_VARIABLE, "").strip()
    if not is_loopback(host) and len(key) < MIN_KEY_LENGTH:
        raise UserError(
            t("other machines can reach {host}, so the server needs an API key", host),
            where="--host",
            fix=t("Set {variable} to a secret of at least {n} characters.", API_KEY_VARIABLE, MIN_KEY_LENGTH),
        )
    return key


class AccessMiddleware:
    """Refuses a request before its body is read. With no `keys`, checking `Host` stops DNS rebinding."""

    def __init__(self, app: ASGIApp, keys: Sequence[str] = ()) -> None:
        self._app = app
        self._keys = [key.encode() for key in keys]

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        refusal = self._find_refusal(scope) if scope["type"] == "http" else None
        await (refusal or self._app)(scope, receive, send)

    def _find_refusal(self, scope: Scope) -> Response | None:
        headers = Headers(scope=scope)
        if not self._keys:
            if is_loopback(_read_host(headers)):
                return None
            fix = t("To use another host name, start it with a key in {variable}.", API_KEY_VARIABLE)
            error = UserError("without an API key, this server answers only as localhost", fix=fix)
            return build_error_response(str(error), 400, code="invalid_host")
        if scope["path"].startswith(_ROUTES_WITH_OWN_TOKENS):
            return None
        sent = _read_key(headers)
        if any(secrets.compare_digest(sent, key) for key in self._keys):
            return None
        fix = t("Send the header `Authorization: Bearer KEY`, with the server's {variable}.", API_KEY_VARIABLE)
        error = UserError("the API key is missing or wrong", fix=fix)
        return build_error_response(str(error), 401, code="invalid_api_key")


def _read_host(headers: Headers) -> str:
    with suppress(ValueError):
        return urlsplit(f"//{headers.get('host', '')}").hostname or ""
    return ""


def _read_key(headers: Headers) -> bytes:
    """Return a bearer token, or the password of basic authentication: reward clients take only a URL."""
    scheme, _, credentials = headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return credentials.strip().encode("latin-1")
    if scheme.lower() == "basic":
        with suppress(ValueError):
            return b64decode(credentials).partition(b":")[2]
    return b""
