"""A stand-in for a team's OpenAI-compatible endpoint. The last message says how it behaves."""

from __future__ import annotations

import asyncio
import json
import threading
from collections.abc import AsyncIterator
from typing import Any

from fastapi import FastAPI, Request
from fastapi.responses import HTMLResponse, JSONResponse, Response, StreamingResponse

PIECES = ["<think>Hm.</think>", "Hello", " from\u2028", "MODEL"]


class Upstream:
    def __init__(self) -> None:
        self.requests: list[tuple[dict[str, Any], str | None]] = []
        self.go_on = threading.Event()
        """Ends the pause in the answer to `pause`."""
        self.stream_ended = threading.Event()
        self.app = FastAPI()
        self.app.post("/v1/chat/completions")(self.complete)

    async def complete(self, request: Request) -> Response:
        body = await request.json()
        key = request.headers.get("authorization")
        self.requests.append((body, key))
        said = str(body["messages"][-1]["content"])
        if said.isdigit():
            return JSONResponse({"error": {"message": f"no, {key}"}}, int(said), {"retry-after": "7"})
        if said == "too long":
            error = {"message": "Too long.", "type": "tokens", "param": "messages", "code": "context_length_exceeded"}
            return JSONResponse({"error": error}, 400)
        if said == "pause" and not body.get("stream"):
            await request.receive()  # until the caller leaves
            self.stream_ended.set()
        if said == "html":
            return HTMLResponse("<p>Welcome</p>")
        pieces = [piece.replace("MODEL", body["model"]) for piece in PIECES]
        if said.startswith("say "):
            pieces = [said.removeprefix("say ")]
        head = {"id": "chatcmpl-1", "model": body["model"], "system_fingerprint": "f"}
        if body.get("stream") and said != "whole":
            return StreamingResponse(self._events(head, pieces, said), media_type="text/event-stream")
        message = {"role": "assistant", "content": "".join(pieces)}
        choices = [{"index": index, "message": message, "finish_reason": "stop"} for index in range(body.get("n", 1))]
        return JSONResponse({**head, "object": "chat.completion", "choices": choices})

    async def _events(self, head: dict[str, Any], pieces: list[str], said: str) -> AsyncIterator[str]:
        def event(delta: dict[str, str], reason: str | None = None) -> str:
            chunk = {**head, "choices": [{"index": 0, "delta": delta, "finish_reason": reason}]}
            return f": ping\r\n\r\ndata: {json.dumps(chunk, ensure_ascii=False)}\r\n\r\n"

        try:
            for number, piece in enumerate(pieces):
                if number == 2 and said == "break":
                    return
                while number == 2 and said == "pause" and not self.go_on.is_set():
                    await asyncio.sleep(0.01)
                yield event({"content": piece})
            yield event({}, "stop")
            if said != "no done":
                yield "data: [DONE]\n\n"
        finally:
            self.stream_ended.set()


def chat(said: str = "Hi", model: str = "ours", **more: Any) -> dict[str, Any]:
    return {"model": model, "messages": [{"role": "user", "content": said}], **more}


def parse_events(text: str) -> list[dict[str, Any]]:
    return [json.loads(line.removeprefix("data: ")) for line in text.split("\n") if line.startswith("data: {")]


def join_deltas(events: list[dict[str, Any]]) -> str:
    return "".join(choice["delta"].get("content", "") for event in events for choice in event.get("choices", ()))
