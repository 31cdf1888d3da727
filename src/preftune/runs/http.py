"""The one HTTP client: chat models, reward servers and vLLM are asked through it, from any thread."""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
import threading
import time
from collections.abc import Mapping
from concurrent.futures import wait
from email.utils import parsedate_to_datetime
from functools import cache
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import httpx2

from preftune.errors import UserError
from preftune.language import t
from preftune.runs.manifest import without_secrets

KEY_OF_VLLM = "VLLM_API_KEY"
"""Environment variable with the key of a vLLM server that runs already and wants one."""
FIRST_PAUSE = 0.5
"""Seconds before a question is asked again; each further time it is twice as long."""
LONGEST_PAUSE = 60.0
"""Seconds between two requests to a busy server that does not say how long to wait."""
CONNECT = 30.0
"""Seconds for a connection."""


def _hide_secrets(record: logging.LogRecord) -> bool:
    """The HTTP library logs addresses, which may hold keys."""
    record.msg, record.args = without_secrets(record.getMessage()), ()
    return True


logging.getLogger(httpx2.__name__).addFilter(_hide_secrets)


class Unreached(Exception):
    """The server did not answer as one that works; it may later."""


class Away(Unreached):
    """There is no connection to it."""


class Slow(Unreached):
    """It did not answer in time."""


class TooLong(Exception):
    """Its answer has more bytes than anybody would read."""


class Answer(NamedTuple):
    """What a server said."""

    status: int
    data: bytes
    headers: Mapping[str, str]


@cache
def _loop() -> asyncio.AbstractEventLoop:
    """Runs all requests, in a thread of its own: a notebook's thread has a loop already, and only here a request has one deadline."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="http", daemon=True).start()
    return loop


class Caller:
    """Asks the server at `address`: a URL, or a Unix socket as a path or unix:PATH. May be used by many threads.

    One that is `public` is asked through the proxies of HTTPS_PROXY, HTTP_PROXY, ALL_PROXY and NO_PROXY, unless it is on this machine.
    """

    def __init__(self, address: str, *, public: bool = False, longest: float = math.inf) -> None:
        socket = None if "://" in address else address.removeprefix("unix:")
        self._public, self._longest = public, longest
        host = urlsplit(address).hostname or ""
        limits = httpx2.Limits(
            max_connections=None, max_keepalive_connections=20 if public else 0
        )  # vLLM may be started again
        try:
            self._client = httpx2.AsyncClient(
                base_url="http://localhost" if socket else address,
                transport=httpx2.AsyncHTTPTransport(uds=socket, limits=limits) if socket else None,
                verify=httpx2.create_ssl_context(),
                trust_env=public and host not in ("localhost", "::1") and not host.startswith("127."),
                limits=limits,
            )
        except (ImportError, ValueError, httpx2.InvalidURL) as error:
            fix = "Run `pip install socksio`." if isinstance(error, ImportError) else "Correct it."
            why = t("this proxy cannot be used: {error}", without_secrets(str(error)))
            what = "a SOCKS proxy needs the package socksio" if isinstance(error, ImportError) else why
            raise UserError(what, where="HTTPS_PROXY, HTTP_PROXY or ALL_PROXY", fix=fix) from None

    def send(
        self,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        timeout: float,
        leaving: threading.Event | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Answer:
        """The answer to a GET, or to a POST of `body`, which has `timeout` seconds for the whole exchange.

        Raises Unreached for any failure of the connection, and soon after `leaving` is set.
        """
        request = asyncio.run_coroutine_threadsafe(self._exchange(path, body, timeout, headers or {}), _loop())
        try:
            while not wait([request], None if leaving is None else 0.2).done:
                if leaving is not None and leaving.is_set():
                    raise Unreached("nobody waits for it any more")
            return request.result()
        except TimeoutError:
            raise Slow(t("no complete answer within {seconds:g} s", timeout)) from None
        except httpx2.HTTPError as error:
            is_away = isinstance(error, (httpx2.ConnectError, httpx2.ConnectTimeout, httpx2.ProxyError))
            raise (Away if is_away else Unreached)(_reason(error)) from None
        finally:
            request.cancel()

    async def _exchange(
        self, path: str, body: Mapping[str, Any] | None, timeout: float, headers: Mapping[str, str]
    ) -> Answer:
        if not self._public and (key := os.environ.get(KEY_OF_VLLM)):
            headers = {"authorization": f"Bearer {key}"}
        data, connect = bytearray(), httpx2.Timeout(None, connect=min(CONNECT, timeout))
        method = "GET" if body is None else "POST"
        async with (
            asyncio.timeout(timeout),
            self._client.stream(method, path, json=body, headers=headers, timeout=connect) as answer,
        ):
            async for piece in answer.aiter_bytes():
                data += piece
                if len(data) > self._longest:
                    raise TooLong
            return Answer(answer.status_code, bytes(data), answer.headers)

    def ask(
        self,
        path: str,
        body: Mapping[str, Any] | None = None,
        *,
        timeout: float,
        leaving: threading.Event | None = None,
    ) -> tuple[int, Any]:
        """Status, and JSON or else text, of what `send` gives."""
        answer = self.send(path, body, timeout=timeout, leaving=leaving)
        return answer.status, parsed(answer.data)

    def healthy(self, leaving: threading.Event | None = None) -> bool:
        """Whether the server answers, and its engine lives."""
        try:
            return self.ask("/health", timeout=10, leaving=leaving)[0] == 200
        except Unreached:
            return False


def pause(headers: Mapping[str, str], failures: int) -> float:
    """Seconds before a server is asked again after so many failures, unless it says how long."""
    return asked_wait(headers) or min(FIRST_PAUSE * 2**failures, LONGEST_PAUSE)


def asked_wait(headers: Mapping[str, str]) -> float | None:
    """Seconds that a server asks to wait: `retry-after-ms`, or `Retry-After` as a number or a date."""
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


def _reason(error: BaseException) -> str:
    """The first cause, since the library's own message may be empty."""
    while cause := error.__cause__ or error.__context__:
        error = cause
    return f"{type(error).__name__}: {error}"


def parsed(data: bytes) -> Any:
    """JSON, or else the text as it is."""
    try:
        return json.loads(data)
    except ValueError:
        return data.decode(errors="replace")


def message(answer: Any) -> str:
    """What an error of the server says."""
    error = answer.get("error", answer) if isinstance(answer, dict) else answer
    error = error.get("message", error) if isinstance(error, dict) else error
    return " ".join(str(error).split())[:200]
