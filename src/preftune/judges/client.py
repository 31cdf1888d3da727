"""The client for models behind an OpenAI-compatible chat API: judges, labellers, and models to chat with.

Several questions are asked at once, and each answer is handed on as it comes. What passes is waited out, what one question causes costs no
other one its answer, and what no question can pass ends the work in one line.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from contextlib import closing
from typing import Any, Generic, TypeVar
from urllib.parse import urlsplit

from pydantic import ValidationError

from preftune.config.judge import EndpointConfig
from preftune.errors import UserError
from preftune.judges.completion import (
    FAILED,
    Next,
    Reply,
    accepted_settings,
    error_inside,
    judge_error,
    read_completion,
)
from preftune.language import t
from preftune.runs.console import progress_console
from preftune.runs.http import LONGEST_PAUSE, Away, Caller, Slow, TooLong, Unreached, message, parsed, pause
from preftune.runs.manifest import without_secrets
from preftune.runs.progress import clock

MAX_REPLY = 1 << 22
"""Bytes of an HTTP answer that are read at most."""
TRIAL = 10
"""If none of the first replies is of use, the others would be paid for in vain."""
LONGEST_REQUEST = 16
"""How many times `timeout` a request may take in the end."""
IN_A_ROW = 3
"""So many questions in a row without an answer are the server's fault, not the questions'."""
SAY_EVERY = 10.0
"""Seconds between two lines about waiting."""
KEPT = t("Everything so far is saved; repeat the command.")

Turns = Sequence[Mapping[str, Any]]
"""A conversation as the API has it."""
T = TypeVar("T")
Results = Generator[tuple[int, T], None, None]
"""Results of several questions with the index of each, as they come."""


def address(word: str, where: str, **settings: Any) -> EndpointConfig:
    """The endpoint that `https://HOST/v1#MODEL` names. `https://HOST/v1#MODEL,VARIABLE` reads the API key from another variable."""
    url, _, rest = word.partition("#")
    model, _, variable = rest.partition(",")
    fix = "Write https://HOST/v1#MODEL, and put the key into the environment variable OPENAI_API_KEY."
    if not model or "@" in url:
        raise UserError(
            "the address holds a password" if model else "the address does not say which model", where=where, fix=fix
        )
    try:
        return EndpointConfig(url=url, model=model, key_from=variable or "OPENAI_API_KEY", **settings)
    except ValidationError:
        raise UserError(t("not a valid address: {url}", without_secrets(url)), where=where, fix=fix) from None


class Trial(Generic[T]):
    """Hands results on, and raises `error(last, count)` if the first `most` are all useless. Until one is useful, all are held back."""

    def __init__(self, useful: Callable[[T], bool], error: Callable[[T, int], UserError], most: int = TRIAL) -> None:
        self._useful, self._error, self._most = useful, error, most
        self._useless, self.passed = 0, False

    def __call__(self, results: Results[T]) -> Results[T]:
        held: list[tuple[int, T]] = []
        with closing(results):  # or it would go on to ask, and to pay
            for at, result in results:
                self.passed = self.passed or self._useful(result)
                held.append((at, result))
                if self.passed:
                    yield from held
                    held.clear()
                    continue
                self._useless += 1
                if self._useless >= self._most:
                    raise self._error(result, self._useless)
        yield from held


class ChatClient:
    """Asks a chat model. The API key is read from the environment for each request, and is never shown. `name` is what messages call it."""

    def __init__(self, config: EndpointConfig, name: str = "model") -> None:
        self.config, self.name = config, t(name)
        self._address = urlsplit(config.url)
        path = f"{self._address.path.rstrip('/').removesuffix('/chat/completions')}/chat/completions"
        self._url = self._address._replace(path=path, fragment="").geturl()
        self.shown = without_secrets(f"{self._address.scheme}://{self._address.netloc.rpartition('@')[2]}{path}")
        """The address without the secrets that its user or query part may hold."""
        limit = {} if config.max_tokens is None else {"max_tokens": config.max_tokens}
        self._settings: dict[str, Any] = {"temperature": config.temperature, **limit}
        self._answered, self._resume, self._said = 0.0, 0.0, -SAY_EVERY
        """When the last answer came, when a busy server may be asked again, and when the last line about waiting was printed."""
        self._timeout = config.timeout
        self._caller: Caller | None = None
        self._explained: set[str] = set()
        self._failure = ""

    def reply(self, turns: Turns) -> Reply:
        """The next turn of one conversation."""
        ((_, reply),) = self.replies([turns])
        return reply

    def replies(
        self, conversations: Sequence[Turns], should_stop: Callable[[], bool] = lambda: False
    ) -> Results[Reply]:
        """The index of each conversation with its next turn, as they come.

        After `should_stop` no new question is asked; those under way are still answered, since they are paid for. Raises UserError where no
        question would be answered: for a wrong key, an unknown model, or a server that is away.
        """
        if not conversations:
            return
        leaving, cancelled = threading.Event(), threading.Event()  # ask nothing new; don't wait for answers either
        self._caller = self._caller or Caller(self._url, public=True, longest=MAX_REPLY)
        questions = iter(enumerate(conversations))
        pending: dict[Future[Reply | None], int] = {}
        failed: list[tuple[int, Reply]] = []
        error: BaseException | None = None
        with ThreadPoolExecutor(self.config.parallel, "chat") as pool:
            try:
                while True:
                    if error or should_stop():
                        leaving.set()
                    while (
                        not leaving.is_set()
                        and len(pending) < self.config.parallel
                        and (question := next(questions, None))
                    ):
                        pending[pool.submit(self._answer, self._caller, question[1], leaving, cancelled)] = question[0]
                    if not pending or (error and not self._answered):
                        break
                    for future in wait(pending, 0.2, FIRST_COMPLETED).done:
                        at = pending.pop(future)
                        if future.exception():
                            error = error or future.exception()
                        elif (reply := future.result()) and reply.why == FAILED:
                            failed.append((at, reply))
                            error = error or (self._error(self._failure) if len(failed) == IN_A_ROW else None)
                        elif reply:
                            yield from () if error else failed
                            failed.clear()
                            yield at, reply
                was_left = leaving.is_set()
            finally:
                leaving.set()
                cancelled.set()
        if error or (failed and not self._answered):
            raise error or self._error(self._failure)
        yield from () if was_left else failed

    def _answer(
        self, caller: Caller, turns: Turns, leaving: threading.Event, cancelled: threading.Event
    ) -> Reply | None:
        """The reply to one question; None where the work was left before."""
        start, failures, pauses, resume = time.monotonic(), 0, 0, 0.0
        while self._rest(resume, leaving):
            settings, away, seconds = self._settings, False, self._timeout
            headers: Mapping[str, str] = {}
            question = {"model": self.config.model, "messages": list(turns), **settings}
            try:
                status, data, headers = caller.send(
                    self._url, question, timeout=seconds, leaving=cancelled, headers=self._login()
                )
            except Unreached as error:
                if isinstance(error, Slow):  # a reasoning model may need more
                    self._timeout = min(max(self._timeout, 2 * seconds), LONGEST_REQUEST * self.config.timeout)
                away = isinstance(error, Away)
                step, why = Next.wait if away and self._answered else Next.again, "no connection"
                what = t("the {name} does not answer: {error}", self.name, self._clean(str(error)))
            except TooLong:
                what = t("the {name}'s answer is longer than {n:,} bytes", self.name, MAX_REPLY)
                raise self._error(what, "Check the address.") from None
            else:
                answer = error_inside(parsed(data))
                if status == 200 and (reply := read_completion(answer)):
                    self._answered = time.monotonic()
                    self._explain(reply.why)
                    return reply
                status = _status_inside(answer) if status == 200 else status
                if status == 200 and not self._answered:
                    what = t(
                        "the {name}'s answer is not a chat completion: {data}", self.name, self._clean(repr(data[:120]))
                    )
                    raise self._error(what, "Check the address.")
                if new_settings := accepted_settings(settings, answer):
                    self._settings = (
                        new_settings if self._settings is settings else self._settings
                    )  # another question was first
                    continue
                step, why = judge_error(status, answer, self.config.key_from) if status != 200 else (Next.again, FAILED)
                what = t(
                    "the {name} answers with status {status}: {answer}", self.name, status, self._clean(message(answer))
                )
            if step is Next.stop:
                raise self._error(what, why)
            if step is Next.skip:
                self._answered = time.monotonic()
                self._explain(why, what)
                return Reply("", why)
            seconds = pause(headers, max(failures, pauses))
            seconds = seconds if step is Next.wait else min(seconds, LONGEST_PAUSE)
            resume = time.monotonic() + seconds
            if step is Next.wait:
                pauses += 1
                if resume > max(start, self._answered) + self.config.patience:
                    raise self._error(
                        t("{what}; it would take {time} or more until it answers again", what, clock(seconds))
                    )
                self._pause(resume, why)
            else:
                failures += 1
                if failures == self.config.attempts:
                    if away:
                        raise self._error(what)
                    self._failure = what
                    return Reply("", FAILED)
        return None

    def _rest(self, resume: float, leaving: threading.Event) -> bool:
        """Wait until the server may be asked; False where the work is left before."""
        while (left := max(resume, self._resume) - time.monotonic()) > 0 and not leaving.wait(min(left, 0.2)):
            pass
        return not leaving.is_set()

    def _pause(self, resume: float, why: str) -> None:
        """Ask nothing until `resume`, and say so."""
        self._resume, now = max(self._resume, resume), time.monotonic()
        if now - self._said > SAY_EVERY:
            self._said = now
            self._say(
                t(
                    "the {name} is busy ({why}): waiting {time}, then going on",
                    self.name,
                    t(why),
                    clock(max(1.0, resume - now)),
                )
            )

    def _login(self) -> dict[str, str]:
        """The header with the API key. A user and password in the address go before it."""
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

    def _error(self, what: str, fix: str = KEPT) -> UserError:
        return UserError(what, where=self.shown, fix=fix)

    def _explain(self, why: str, what: str = "") -> None:
        """Say once for each reason that a question has no whole answer."""
        if why and why not in self._explained:
            self._explained.add(why)
            line = t("the {name} gave no whole answer to a question: {why}", self.name, t(why))
            self._say(line + (t(" ({what})", what) if what else ""))

    def _say(self, line: str) -> None:
        progress_console().print(line, soft_wrap=True, markup=False, style="yellow")

    def _clean(self, text: str) -> str:
        """The text without the secrets that a server may repeat."""
        for secret in (os.environ.get(self.config.key_from, "").strip(), self._address.password):
            text = text.replace(secret, "***") if secret else text
        return str(without_secrets(text))


def _status_inside(answer: Any) -> int:
    """The status that an error has inside an answer with status 200, as some gateways send it; 200 if there is none."""
    error = answer.get("error") if isinstance(answer, Mapping) else None
    if not error:
        return 200
    code = str(error.get("code", "")) if isinstance(error, Mapping) else ""
    return int(code) if code.isdigit() and 400 <= int(code) < 600 else 500
