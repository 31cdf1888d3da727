"""An asynchronous, streaming client for the OpenAI-compatible endpoint that `serve` fronts."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import asynccontextmanager
from functools import cached_property
from typing import Any
from urllib.parse import urlsplit

import httpx2

from preftune.config.judge import EndpointConfig
from preftune.errors import UserError
from preftune.language import t
from preftune.utils.http import create_async_client, describe_root_cause, extract_error_message, parse_json_or_text
from preftune.utils.redaction import without_secrets

CHAT_PATH = "chat/completions"
TEXT_PATH = "completions"
CONNECT_SECONDS = 10.0
SILENCE_SECONDS = 600.0
"""How long the endpoint may send nothing. It sends nothing until an answer that is not streamed is complete."""
_FORWARDED_STATUSES = (400, 402, 408, 409, 413, 422, 429, 503)
"""Errors that the client can act on. Others, such as a wrong key, are the server's and become 502."""

JsonObject = dict[str, Any]


class UpstreamError(UserError):
    """The endpoint gave no completion. `status` is the HTTP status for the client.

    `details` has the `code`, `param` and `type` of the endpoint's own error, on which clients act.
    """

    def __init__(
        self, what: str, *, status: int = 502, retry_after: str | None = None, details: JsonObject | None = None
    ) -> None:
        super().__init__(what)
        self.status = status
        self.retry_after = retry_after
        self.details = {"code": "upstream_error", **(details or {})}


class UpstreamModel:
    """A model behind an OpenAI-compatible API. Use it from one event loop, which owns its pooled connections."""

    def __init__(self, config: EndpointConfig, silence_seconds: float = SILENCE_SECONDS) -> None:
        self.config = config
        self._timeout = httpx2.Timeout(silence_seconds, connect=CONNECT_SECONDS)
        if not (self._key.isascii() and self._key.isprintable()):
            raise UserError(
                "this is no API key: it has characters that keys never have", where=config.key_from, fix="Set it again."
            )

    @property
    def _key(self) -> str:
        return os.environ.get(self.config.key_from, "").strip()

    @cached_property
    def _client(self) -> httpx2.AsyncClient:
        return create_async_client(self.config.url, public=True)

    async def complete(self, path: str, body: Mapping[str, Any]) -> JsonObject:
        """Return the completion for a request body. Raises UpstreamError."""
        whole = {name: value for name, value in body.items() if name not in ("stream", "stream_options")}
        async with self._send(path, whole) as response:
            return self._parse_completion(await response.aread())

    async def stream(self, path: str, body: Mapping[str, Any]) -> AsyncGenerator[JsonObject, None]:
        """Yield the chunks of the completion. Raises UpstreamError, also if the stream breaks off."""
        async with self._send(path, {**body, "stream": True}) as response:
            if "text/event-stream" not in response.headers.get("content-type", ""):
                yield completion_to_chunk(self._parse_completion(await response.aread()))
                return
            is_done = False
            finished: set[str] = set()
            async for event in httpx2.EventSource(response):  # read to the end, so that the connection is reused
                if event.data.strip() == "[DONE]":
                    is_done = True
                elif event.data.strip():
                    chunk = self._parse_completion(event.data.encode())
                    finished |= {str(choice.get("index")) for choice in chunk["choices"] if choice.get("finish_reason")}
                    yield chunk
            requested = body["n"] if isinstance(body.get("n"), int) else 1
            if not is_done and len(finished) < requested:  # some servers never send [DONE]
                raise UpstreamError("the upstream model stopped in the middle of its answer")

    @asynccontextmanager
    async def _send(self, path: str, body: Mapping[str, Any]) -> AsyncIterator[httpx2.Response]:
        address = urlsplit(self.config.url)
        base_path = address.path.rstrip("/").removesuffix(f"/{CHAT_PATH}")
        url = address._replace(path=f"{base_path}/{path}", fragment="").geturl()
        headers = {"content-type": "application/json"}
        if self._key:
            headers["authorization"] = f"Bearer {self._key}"
        content = json.dumps({**body, "model": self.config.model})
        try:
            async with self._client.stream(
                "POST", url, content=content, headers=headers, timeout=self._timeout
            ) as sent:
                if sent.status_code != 200:
                    raise self._describe_refusal(sent, await sent.aread())
                yield sent
        except httpx2.HTTPError as error:
            what = t("the upstream model does not answer: {error}", self._redact(describe_root_cause(error)))
            raise UpstreamError(what, status=504 if isinstance(error, httpx2.TimeoutException) else 502) from None

    def _describe_refusal(self, response: httpx2.Response, data: bytes) -> UpstreamError:
        status = response.status_code
        message = self._extract_message(data)
        details = self._extract_details(data)
        if status in (401, 403):  # such messages quote a part of the key, and the client's own key is not at fault
            message = t("Set {key} to its API key.", self.config.key_from)
            details = {}
        return UpstreamError(
            t("the upstream model answers with status {status}: {message}", status, message),
            status=status if status in _FORWARDED_STATUSES else 502,
            retry_after=response.headers.get("retry-after"),
            details=details,
        )

    def _parse_completion(self, data: bytes) -> JsonObject:
        """Parse a completion or a chunk of one."""
        completion = parse_json_or_text(data)
        if isinstance(completion, dict) and not completion.get("error"):
            if "usage" in completion and completion.get("choices") is None:
                completion["choices"] = []
            choices = completion.get("choices")
            if isinstance(choices, list) and all(isinstance(choice, dict) for choice in choices):
                return completion
        what = t("the upstream model sends no completion: {message}", self._extract_message(data))
        raise UpstreamError(what, details=self._extract_details(data))

    def _extract_details(self, data: bytes) -> JsonObject:
        """Return the `code`, `param` and `type` of an error, which older vLLM servers do not nest under `error`."""
        body = parse_json_or_text(data)
        error = body.get("error", body) if isinstance(body, dict) else None
        if not isinstance(error, dict):
            return {}
        details: JsonObject = {}
        for name in ("code", "param", "type"):
            if isinstance(error.get(name), str):
                details[name] = self._redact(error[name])
            elif isinstance(error.get(name), int):
                details[name] = error[name]
        return details

    def _extract_message(self, data: bytes) -> str:
        # Redact before the message is shortened, which could leave a part of the key.
        return extract_error_message(parse_json_or_text(self._redact(data.decode(errors="replace")).encode()))

    def _redact(self, text: str) -> str:
        if self._key:
            text = text.replace(self._key, "***")
        return str(without_secrets(text))


def completion_to_chunk(completion: Mapping[str, Any]) -> JsonObject:
    """Convert a whole completion to one stream event."""
    choices = []
    for index, original in enumerate(completion["choices"]):
        choice = {"index": index, **original}
        if isinstance(choice.get("message"), dict):
            choice["delta"] = delta = choice.pop("message")
            if delta.get("tool_calls"):
                delta["tool_calls"] = [{"index": number, **call} for number, call in enumerate(delta["tool_calls"])]
        choices.append(choice)
    is_chat = any("delta" in choice for choice in choices)
    return {**completion, "object": "chat.completion.chunk" if is_chat else "text_completion", "choices": choices}


def get_choice_message(choice: Mapping[str, Any]) -> JsonObject:
    """Return the message of a completion's choice, or the delta of a chunk's choice."""
    message = choice.get("message") or choice.get("delta")
    return message if isinstance(message, dict) else {}


def join_text_parts(content: Any) -> str:
    """Return the text of a message's content, which may be a list of parts."""
    if not isinstance(content, list):
        return str(content or "")
    parts = [part for part in content if isinstance(part, Mapping) and part.get("type") == "text"]
    return "\n".join(str(part.get("text") or "") for part in parts)
