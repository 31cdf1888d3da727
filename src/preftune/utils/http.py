"""The thread-safe HTTP client for chat models, reward servers and vLLM, with deadlines and retry backoff."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
import threading
import time
from collections.abc import AsyncGenerator, Iterator, Mapping
from concurrent.futures import wait
from email.utils import parsedate_to_datetime
from functools import cache
from typing import Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

import httpx2

from preftune.errors import UserError
from preftune.language import t
from preftune.utils.redaction import without_secrets

VLLM_KEY_VARIABLE = "VLLM_API_KEY"
"""The environment variable with the API key of an already running vLLM server."""
INITIAL_BACKOFF = 0.5
"""Seconds before the first retry. The delay doubles with each further failure."""
MAX_BACKOFF = 60.0
"""The longest delay in seconds between retries, unless the server sends Retry-After."""
CONNECT_TIMEOUT = 30.0
"""Seconds allowed for connecting."""
Item = TypeVar("Item")


def _hide_secrets(record: logging.LogRecord) -> bool:
    """Redact a log record: the HTTP library logs URLs, which may contain keys."""
    record.msg, record.args = without_secrets(record.getMessage()), ()
    return True


logging.getLogger(httpx2.__name__).addFilter(_hide_secrets)


class RequestFailed(Exception):
    """The request got no valid response. A retry may succeed."""


class ConnectionFailed(RequestFailed):
    """No connection to the server could be made."""


class RequestTimedOut(RequestFailed):
    """The server did not respond in time."""


class ResponseTooLarge(Exception):
    """The response exceeds the size limit."""


class HttpResponse(NamedTuple):
    """A server's response."""

    status: int
    data: bytes
    headers: Mapping[str, str]


@cache
def _background_loop() -> asyncio.AbstractEventLoop:
    """Return the event loop that runs all requests, in a background thread.

    A notebook's thread already has a loop, and only asyncio gives a whole request a single deadline.
    """
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="http", daemon=True).start()
    return loop


def iterate_in_background(items: AsyncGenerator[Item, None]) -> Iterator[Item]:
    """Iterate over a streamed request from ordinary code. Closing the iterator ends the request."""

    async def get_next() -> Item | None:
        return await anext(items, None)

    loop = _background_loop()
    try:
        while (item := asyncio.run_coroutine_threadsafe(get_next(), loop).result()) is not None:
            yield item
    finally:
        asyncio.run_coroutine_threadsafe(items.aclose(), loop)


def create_async_client(address: str, *, public: bool = False) -> httpx2.AsyncClient:
    """Create the connection pool of an `HttpClient`, or for code that has its own event loop."""
    socket = None if "://" in address else address.removeprefix("unix:")
    host = urlsplit(address).hostname or ""
    # No keep-alive for a private server, because vLLM may be restarted.
    limits = httpx2.Limits(max_connections=None, max_keepalive_connections=20 if public else 0)
    try:
        return httpx2.AsyncClient(
            base_url="http://localhost" if socket else address,
            transport=httpx2.AsyncHTTPTransport(uds=socket, limits=limits) if socket else None,
            verify=httpx2.create_ssl_context(),
            trust_env=public and host not in ("localhost", "::1") and not host.startswith("127."),
            limits=limits,
        )
    except (ImportError, ValueError, httpx2.InvalidURL) as error:
        if isinstance(error, ImportError):
            what = "a SOCKS proxy needs the package socksio"
            fix = "Run `pip install socksio`."
        else:
            what = t("this proxy cannot be used: {error}", without_secrets(str(error)))
            fix = "Correct it."
        raise UserError(what, where="HTTPS_PROXY, HTTP_PROXY or ALL_PROXY", fix=fix) from None


class HttpClient:
    """A thread-safe client for the server at `address`: a URL, or a Unix socket as a path or unix:PATH.

    A `public` server is reached through the proxies in HTTPS_PROXY, HTTP_PROXY, ALL_PROXY and NO_PROXY, unless it is on
    this machine.
    """

    def __init__(self, address: str, *, public: bool = False, longest: float = math.inf) -> None:
        self._public = public
        self._longest = longest
        self._client = create_async_client(address, public=public)

    def send(
        self,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        timeout: float,
        leaving: threading.Event | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> HttpResponse:
        """Send a GET, or a POST of `body`, with a deadline of `timeout` seconds for the whole exchange.

        Raises `RequestFailed` for any connection failure, and soon after `leaving` is set.
        """
        request = asyncio.run_coroutine_threadsafe(
            self._exchange(path, body, timeout, headers or {}), _background_loop()
        )
        try:
            while not wait([request], None if leaving is None else 0.2).done:
                if leaving is not None and leaving.is_set():
                    raise RequestFailed("nobody waits for it any more")
            return request.result()
        except TimeoutError:
            raise RequestTimedOut(t("no complete answer within {seconds:g} s", timeout)) from None
        except httpx2.HTTPError as error:
            if isinstance(error, (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.ProxyError)):
                raise ConnectionFailed(describe_root_cause(error)) from None
            raise RequestFailed(describe_root_cause(error)) from None
        finally:
            request.cancel()

    async def _exchange(
        self, path: str, body: Mapping[str, Any] | None, timeout: float, headers: Mapping[str, str]
    ) -> HttpResponse:
        key = os.environ.get(VLLM_KEY_VARIABLE)
        if key and not self._public:
            headers = {"authorization": f"Bearer {key}"}
        data = bytearray()
        connect = httpx2.Timeout(None, connect=min(CONNECT_TIMEOUT, timeout))
        method = "GET" if body is None else "POST"
        async with (
            asyncio.timeout(timeout),
            self._client.stream(method, path, json=body, headers=headers, timeout=connect) as response,
        ):
            async for chunk in response.aiter_bytes():
                data += chunk
                if len(data) > self._longest:
                    raise ResponseTooLarge
            return HttpResponse(response.status_code, bytes(data), response.headers)

    def ask(
        self,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        timeout: float,
        leaving: threading.Event | None = None,
    ) -> tuple[int, Any]:
        """Call `send`, and return the status code and the body as JSON or text."""
        response = self.send(path, body, timeout=timeout, leaving=leaving)
        return response.status, parse_json_or_text(response.data)

    def is_healthy(self, leaving: threading.Event | None = None) -> bool:
        """Return whether the server responds and its engine is alive."""
        try:
            return self.ask("/health", timeout=10, leaving=leaving)[0] == 200
        except RequestFailed:
            return False


def retry_delay(headers: Mapping[str, str], failures: int) -> float:
    """Return the seconds to wait after `failures` failures: Retry-After if given, otherwise exponential backoff."""
    return parse_retry_after(headers) or min(INITIAL_BACKOFF * 2**failures, MAX_BACKOFF)


def parse_retry_after(headers: Mapping[str, str]) -> float | None:
    """Return the seconds a server asks to wait: `retry-after-ms`, or `Retry-After` as a number or a date."""
    for name, unit in (("retry-after-ms", 0.001), ("retry-after", 1.0)):
        try:
            seconds = float(headers[name]) * unit
        except (KeyError, ValueError):
            continue
        if 0 <= seconds < math.inf:
            return seconds
    try:
        return max(0.0, parsedate_to_datetime(headers["retry-after"]).timestamp() - time.time())
    except (KeyError, TypeError, ValueError, OverflowError):
        return None


def describe_root_cause(error: BaseException) -> str:
    """Describe the root cause, because the library's message may be empty."""
    while cause := error.__cause__ or error.__context__:
        error = cause
    return f"{type(error).__name__}: {error}"


def parse_json_or_text(data: bytes) -> Any:
    """Parse `data` as JSON, or return it as text if that fails."""
    try:
        return json.loads(data)
    except ValueError:
        return data.decode(errors="replace")


def extract_error_message(answer: Any) -> str:
    """Extract the message from a server's error response, as one line of at most 200 characters."""
    error = answer
    for key in ("error", "message"):
        if isinstance(error, dict):
            error = error.get(key, error)
    return " ".join(str(error).split())[:200]
