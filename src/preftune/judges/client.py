"""A client for OpenAI-compatible chat APIs, used for judges, labellers and chat models.

Requests run concurrently and replies are yielded as they arrive. Transient errors and rate limits are retried with
backoff, an error specific to one request affects no other, and an error that would hit every request stops the work.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import closing
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Generic, NamedTuple, TypeVar
from urllib.parse import urlsplit

from pydantic import ValidationError

from preftune.config.judge import EndpointConfig
from preftune.errors import UserError
from preftune.judges.completion import (
    FAILED,
    ErrorAction,
    Reply,
    classify_api_error,
    drop_rejected_setting,
    lift_choice_error,
    parse_chat_completion,
)
from preftune.language import t
from preftune.runs.manifest import without_secrets
from preftune.utils.console import progress_console
from preftune.utils.http import (
    MAX_BACKOFF,
    ConnectionFailed,
    HttpClient,
    RequestFailed,
    RequestTimedOut,
    ResponseTooLarge,
    extract_error_message,
    parse_json_or_text,
    retry_delay,
)
from preftune.utils.progress import format_clock

MAX_RESPONSE_BYTES = 1 << 22
"""Maximum size of an HTTP response in bytes."""
TRIAL_REPLIES = 10
"""If none of this many first replies is usable, the work stops rather than pay for more."""
MAX_TIMEOUT_FACTOR = 16
"""The request timeout may grow to this multiple of `timeout`."""
MAX_CONSECUTIVE_FAILURES = 3
"""This many consecutive failed requests are blamed on the server rather than on the requests."""
NOTICE_INTERVAL = 10.0
"""Minimum seconds between two messages about waiting."""
PROGRESS_SAVED_HINT = t("Everything so far is saved; repeat the command.")

Turns = Sequence[Mapping[str, Any]]
"""A conversation in the API's format."""
T = TypeVar("T")
IndexedResults = Generator[tuple[int, T], None, None]
"""(request index, result) pairs in order of completion."""


def parse_endpoint_url(word: str, where: str, **settings: Any) -> EndpointConfig:
    """Parse `https://HOST/v1#MODEL`. With `#MODEL,VARIABLE`, the API key is read from that environment variable."""
    url, _, rest = word.partition("#")
    model, _, variable = rest.partition(",")
    fix = "Write https://HOST/v1#MODEL, and put the key into the environment variable OPENAI_API_KEY."
    if not model:
        raise UserError("the address does not say which model", where=where, fix=fix)
    if "@" in url:
        raise UserError("the address holds a password", where=where, fix=fix)
    try:
        return EndpointConfig(url=url, model=model, key_from=variable or "OPENAI_API_KEY", **settings)
    except ValidationError:
        raise UserError(t("not a valid address: {url}", without_secrets(url)), where=where, fix=fix) from None


class FailFastGuard(Generic[T]):
    """Fails fast with `error(last, count)` if the first `most` results are useless. Holds them until one is useful."""

    def __init__(
        self, useful: Callable[[T], bool], error: Callable[[T, int], UserError], most: int = TRIAL_REPLIES
    ) -> None:
        self._useful = useful
        self._error = error
        self._most = most
        self._useless = 0
        self.passed = False

    def __call__(self, results: IndexedResults[T]) -> IndexedResults[T]:
        held: list[tuple[int, T]] = []
        with closing(results):  # otherwise the generator would keep sending paid requests
            for index, result in results:
                self.passed = self.passed or self._useful(result)
                held.append((index, result))
                if self.passed:
                    yield from held
                    held.clear()
                    continue
                self._useless += 1
                if self._useless >= self._most:
                    raise self._error(result, self._useless)
        yield from held


@dataclass
class _Failures:
    """What has gone wrong so far in one call of `ChatClient.replies`."""

    held: list[tuple[int, Reply]] = field(default_factory=list)
    """Consecutive failed requests. They are reported once a later success shows that the server works."""
    error: BaseException | None = None
    """The first error that ends the work."""


class _FailedAttempt(NamedTuple):
    """A request that gave no reply: what to do next, the short reason, and the full message."""

    action: ErrorAction
    why: str
    what: str
    headers: Mapping[str, str]
    server_down: bool = False


class ChatClient:
    """A chat completion client. The API key is read from the environment for each request and is never shown.

    `name` is what messages call the model.
    """

    def __init__(self, config: EndpointConfig, name: str = "model") -> None:
        self.config = config
        self.name = t(name)
        self._address = urlsplit(config.url)
        path = f"{self._address.path.rstrip('/').removesuffix('/chat/completions')}/chat/completions"
        self._url = self._address._replace(path=path, fragment="").geturl()
        self.shown = without_secrets(f"{self._address.scheme}://{self._address.netloc.rpartition('@')[2]}{path}")
        """The address without the secrets that its user or query part may hold."""
        self._settings: dict[str, Any] = {"temperature": config.temperature}
        if config.max_tokens is not None:
            self._settings["max_tokens"] = config.max_tokens
        self._answered = 0.0
        """When the last answer arrived; 0 if none has."""
        self._resume = 0.0
        """When a busy server may be asked again."""
        self._said = -NOTICE_INTERVAL
        """When the last message about waiting was printed."""
        self._timeout = config.timeout
        self._caller: HttpClient | None = None
        self._explained: set[str] = set()
        self._failure = ""

    def reply(self, turns: Turns) -> Reply:
        """Return the next turn of one conversation."""
        ((_, reply),) = self.replies([turns])
        return reply

    def replies(
        self, conversations: Sequence[Turns], should_stop: Callable[[], bool] = lambda: False
    ) -> IndexedResults[Reply]:
        """Yield (index, next turn) for each conversation, in order of completion.

        After `should_stop`, no new request is sent, but those in flight are awaited because they are paid for. Raises
        `UserError` if no request can succeed: for a wrong key, an unknown model or an unreachable server.
        """
        if not conversations:
            return
        leaving = threading.Event()  # send no new requests
        cancelled = threading.Event()  # don't wait for those in flight either
        self._caller = self._caller or HttpClient(self._url, public=True, longest=MAX_RESPONSE_BYTES)
        questions = iter(enumerate(conversations))
        pending: dict[Future[Reply | None], int] = {}
        failures = _Failures()
        with ThreadPoolExecutor(self.config.parallel, "chat") as pool:
            try:
                while True:
                    if failures.error or should_stop():
                        leaving.set()
                    if not leaving.is_set():
                        for index, turns in islice(questions, self.config.parallel - len(pending)):
                            pending[
                                pool.submit(self._request_with_retries, self._caller, turns, leaving, cancelled)
                            ] = index
                    if not pending or (failures.error and not self._answered):
                        break
                    for future in wait(pending, 0.2, FIRST_COMPLETED).done:
                        yield from self._collect(pending.pop(future), future, failures)
                was_stopped = leaving.is_set()
            finally:
                leaving.set()
                cancelled.set()
        if failures.error or (failures.held and not self._answered):
            raise failures.error or self._error(self._failure)
        if not was_stopped:
            yield from failures.held

    def _collect(self, index: int, future: Future[Reply | None], failures: _Failures) -> IndexedResults[Reply]:
        """Yield the reply of a finished request after the failures held before it, or record its failure."""
        if future.exception():
            failures.error = failures.error or future.exception()
            return
        reply = future.result()
        if reply is None:
            return
        if reply.why == FAILED:
            failures.held.append((index, reply))
            if not failures.error and len(failures.held) == MAX_CONSECUTIVE_FAILURES:
                failures.error = self._error(self._failure)
            return
        if not failures.error:
            yield from failures.held
        failures.held.clear()
        yield index, reply

    def _request_with_retries(
        self, caller: HttpClient, turns: Turns, leaving: threading.Event, cancelled: threading.Event
    ) -> Reply | None:
        """Request one reply, with retries. Returns None if the work is stopped first."""
        start = time.monotonic()
        failures = pauses = 0
        resume = 0.0
        while self._wait_for_server(resume, leaving):
            attempt = self._send_once(caller, turns, cancelled)
            if isinstance(attempt, Reply):
                return attempt
            if attempt is None:
                continue
            if attempt.action is ErrorAction.stop:
                raise self._error(attempt.what, attempt.why)
            if attempt.action is ErrorAction.skip:
                self._answered = time.monotonic()
                self._report_incomplete(attempt.why, attempt.what)
                return Reply("", attempt.why)
            seconds = retry_delay(attempt.headers, max(failures, pauses))
            if attempt.action is ErrorAction.wait:
                pauses += 1
                resume = time.monotonic() + seconds
                if resume > max(start, self._answered) + self.config.patience:
                    text = "{what}; it would take {time} or more until it answers again"
                    raise self._error(t(text, attempt.what, format_clock(seconds)))
                self._pause(resume, attempt.why)
                continue
            failures += 1
            resume = time.monotonic() + min(seconds, MAX_BACKOFF)
            if failures == self.config.attempts:
                if attempt.server_down:
                    raise self._error(attempt.what)
                self._failure = attempt.what
                return Reply("", FAILED)
        return None

    def _send_once(self, caller: HttpClient, turns: Turns, cancelled: threading.Event) -> Reply | _FailedAttempt | None:
        """Send one request. Returns None if the server rejected a setting, so that it can be sent again without it."""
        settings = self._settings
        timeout = self._timeout
        request = {"model": self.config.model, "messages": list(turns), **settings}
        try:
            status, data, headers = caller.send(
                self._url, request, timeout=timeout, leaving=cancelled, headers=self._auth_headers()
            )
        except RequestFailed as error:
            if isinstance(error, RequestTimedOut):  # a reasoning model may need more time
                self._timeout = min(max(self._timeout, 2 * timeout), MAX_TIMEOUT_FACTOR * self.config.timeout)
            server_down = isinstance(error, ConnectionFailed)
            action = ErrorAction.wait if server_down and self._answered else ErrorAction.again
            what = t("the {name} does not answer: {error}", self.name, self._redact_secrets(str(error)))
            return _FailedAttempt(action, "no connection", what, {}, server_down)
        except ResponseTooLarge:
            what = t("the {name}'s answer is longer than {n:,} bytes", self.name, MAX_RESPONSE_BYTES)
            raise self._error(what, "Check the address.") from None

        answer = lift_choice_error(parse_json_or_text(data))
        if status == 200:
            if reply := parse_chat_completion(answer):
                self._answered = time.monotonic()
                self._report_incomplete(reply.why)
                return reply
            status = _find_embedded_status(answer)
        if status == 200 and not self._answered:
            what = t(
                "the {name}'s answer is not a chat completion: {data}",
                self.name,
                self._redact_secrets(repr(data[:120])),
            )
            raise self._error(what, "Check the address.")
        if new_settings := drop_rejected_setting(settings, answer):
            if self._settings is settings:  # unless a concurrent request has already changed them
                self._settings = new_settings
            return None
        what = t(
            "the {name} answers with status {status}: {answer}",
            self.name,
            status,
            self._redact_secrets(extract_error_message(answer)),
        )
        if status == 200:
            return _FailedAttempt(ErrorAction.again, FAILED, what, headers)
        action, why = classify_api_error(status, answer, self.config.key_from)
        return _FailedAttempt(action, why, what, headers)

    def _wait_for_server(self, resume: float, leaving: threading.Event) -> bool:
        """Wait until the server may be asked. Returns False if the work is stopped first."""
        while True:
            remaining = max(resume, self._resume) - time.monotonic()
            if remaining <= 0 or leaving.wait(min(remaining, 0.2)):
                return not leaving.is_set()

    def _pause(self, resume: float, why: str) -> None:
        """Suspend all requests until `resume`, and tell the user."""
        self._resume = max(self._resume, resume)
        now = time.monotonic()
        if now - self._said > NOTICE_INTERVAL:
            self._said = now
            duration = format_clock(max(1.0, resume - now))
            self._print_notice(
                t("the {name} is busy ({why}): waiting {time}, then going on", self.name, t(why), duration)
            )

    def _auth_headers(self) -> dict[str, str]:
        """Return the header with the API key. Credentials in the URL take precedence."""
        key = os.environ.get(self.config.key_from, "").strip()
        if not key or self._address.username:
            return {}
        if not (key.isascii() and key.isprintable()):
            raise UserError(
                "this is no API key: it has characters that keys never have",
                where=self.config.key_from,
                fix="Set it again.",
            )
        return {"authorization": f"Bearer {key}"}

    def _error(self, what: str, fix: str = PROGRESS_SAVED_HINT) -> UserError:
        return UserError(what, where=self.shown, fix=fix)

    def _report_incomplete(self, why: str, what: str = "") -> None:
        """Report, once per reason, that a request got no complete answer."""
        if why and why not in self._explained:
            self._explained.add(why)
            line = t("the {name} gave no whole answer to a question: {why}", self.name, t(why))
            if what:
                line += t(" ({what})", what)
            self._print_notice(line)

    def _print_notice(self, line: str) -> None:
        progress_console().print(line, soft_wrap=True, markup=False, style="yellow")

    def _redact_secrets(self, text: str) -> str:
        """Redact the secrets that a server may echo."""
        for secret in (os.environ.get(self.config.key_from, "").strip(), self._address.password):
            if secret:
                text = text.replace(secret, "***")
        return str(without_secrets(text))


def _find_embedded_status(answer: Any) -> int:
    """Return the error status that some gateways put in the body of a 200 response, or 200 if there is none."""
    error = answer.get("error") if isinstance(answer, Mapping) else None
    if not error:
        return 200
    code = str(error.get("code", "")) if isinstance(error, Mapping) else ""
    if code.isdigit() and 400 <= int(code) < 600:
        return int(code)
    return 500
