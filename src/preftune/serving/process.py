"""The client of the inference process (`sampling/chat_process.py`), which any number of threads may use at once."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

Line = dict[str, Any]


class InferenceProcess:
    """One run of the inference process."""

    def __init__(self) -> None:
        command = [sys.executable, "-P", "-m", "preftune.sampling.chat_process"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, encoding="utf-8")
        self._ids = itertools.count()
        self._listeners: dict[int, SimpleQueue[Line | None]] = {}
        self._has_ended = False
        # A thread writes, because the pipe is full while the process starts, and `cancel` may run in an event loop.
        self._outbox: SimpleQueue[Line | None] = SimpleQueue()
        threading.Thread(target=self._write_requests, name="inference requests", daemon=True).start()
        threading.Thread(target=self._read_replies, name="inference replies", daemon=True).start()

    @property
    def is_running(self) -> bool:
        """Whether the process can still take requests."""
        return not self._has_ended and self.process.poll() is None

    def send(self, request: Mapping[str, Any]) -> None:
        """Send a request whose reply nobody waits for."""
        self._outbox.put({"id": next(self._ids), **request})

    def stream(self, request: Mapping[str, Any]) -> Iterator[Line]:
        """Send a request and yield the lines of its reply, which are incomplete if the process ends.

        The first line comes at once, when the request is queued. Closing the generator cancels the request.
        """
        request_id = next(self._ids)
        lines = self._listeners[request_id] = SimpleQueue()
        try:
            self._outbox.put({"id": request_id, **request})
            has_ended = self._has_ended
            yield {"waiting": "start"}
            if has_ended:
                return
            while (line := lines.get()) is not None:
                yield line
                if line.keys() & {"cut", "error"}:
                    return
        finally:
            del self._listeners[request_id]
            self._outbox.put({"cancel": request_id})

    def _write_requests(self) -> None:
        assert self.process.stdin is not None
        with suppress(OSError, ValueError), self.process.stdin as requests:
            while (request := self._outbox.get()) is not None:
                requests.write(json.dumps(request) + "\n")
                requests.flush()

    def _read_replies(self) -> None:
        assert self.process.stdout is not None
        # A killed process may leave half a line.
        with suppress(OSError, ValueError), self.process.stdout as replies:
            for text in replies:
                line = json.loads(text)
                listener = self._listeners.get(line.pop("id"))
                if listener is not None:
                    listener.put(line)
        self._has_ended = True
        self._outbox.put(None)
        for listener in [*self._listeners.values()]:
            listener.put(None)
