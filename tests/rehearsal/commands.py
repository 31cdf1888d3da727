"""Runs the real commands in this process, with their helper processes as threads, so that one meter sees them all."""

from __future__ import annotations

import io
import json
import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch

from preftune.cli.main import run
from preftune.sampling.chat_process import InferenceWorker
from preftune.sampling.vllm.server import VllmProcess
from tests.rehearsal.meter import MemoryMeter
from tests.sampling.fake_vllm import Fake
from tests.sampling.served import ServedWithAdapters


def preftune(*words: object, stdin: str = "", exit_code: int = 0) -> str:
    """Run a command, check its exit code, and return what it printed, on one line."""
    printed = io.StringIO()
    with redirect_stdout(printed), redirect_stderr(printed), mock.patch("sys.stdin", io.StringIO(stdin)):
        code = run([str(word) for word in words])
    assert code == exit_code, printed.getvalue()
    return " ".join(printed.getvalue().split())


def plan(*words: object) -> dict[str, Any]:
    """Return the result of `preftune plan --json`, whether or not the run fits."""
    printed = io.StringIO()
    with redirect_stdout(printed):
        run(["plan", *map(str, words), "--json"])
    forecast: dict[str, Any] = json.loads(printed.getvalue())
    return forecast


def write_records(folder: Path, count: int, prompt: int, response: int) -> tuple[Path, Path]:
    """Write preference pairs and their prompts, with texts of up to this many tokens. Return both files."""
    random = np.random.default_rng(0)

    def text(tokens: int) -> str:
        return "".join(random.choice(list("abcdefgh"), 2 * int(random.integers(0.8 * tokens, tokens))))

    pairs = [{"prompt": text(prompt), "chosen": text(response), "rejected": text(response)} for _ in range(count)]
    prompts = [{"prompt": pair["prompt"]} for pair in pairs]
    for name, rows in (("pairs", pairs), ("prompts", prompts)):
        (folder / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return folder / "pairs.jsonl", folder / "prompts.jsonl"


def serve(model: Path, requests: Sequence[dict[str, Any]], meter: MemoryMeter) -> list[dict[str, Any]]:
    """Run `preftune serve`, send it these chat requests at once, and return its replies."""
    from concurrent.futures import ThreadPoolExecutor

    from fastapi.testclient import TestClient

    replies: list[dict[str, Any]] = []
    workers: list[_WorkerThread] = []

    def answer(api: Any, **options: Any) -> None:
        with TestClient(api, base_url="http://127.0.0.1") as client, ThreadPoolExecutor(len(requests)) as users:
            name = client.get("/v1/models").json()["data"][0]["id"]
            sent = users.map(lambda body: client.post("/v1/chat/completions", json={"model": name, **body}), requests)
            replies.extend(response.json() for response in sent)

    def start_worker(*_: Any, **__: Any) -> _WorkerThread:
        workers.append(_WorkerThread(meter))
        return workers[-1]

    processes = mock.Mock(Popen=start_worker, TimeoutExpired=TimeoutError)
    with mock.patch("uvicorn.run", answer), mock.patch("preftune.serving.process.subprocess", processes):
        preftune("serve", model)
    for worker in workers:
        worker.kill()
    return replies


class _WorkerThread:
    """The inference process of `serve`, as a thread with the interface of `subprocess.Popen`."""

    def __init__(self, meter: MemoryMeter) -> None:
        reading, writing = os.pipe()
        self.stdout = os.fdopen(reading)
        self._output = os.fdopen(writing, "w")
        self._worker = InferenceWorker(lambda **line: print(json.dumps(line), file=self._output, flush=True))
        self.stdin = mock.MagicMock(write=lambda line: self._worker.receive(json.loads(line)))
        self.stdin.__enter__.return_value = self.stdin
        self._thread = threading.Thread(target=self._run, args=(meter,), name="inference", daemon=True)
        self._thread.start()

    def _run(self, meter: MemoryMeter) -> None:
        with self._output, meter:
            self._worker.run()

    def poll(self) -> int | None:
        return None if self._thread.is_alive() else 0

    def wait(self, timeout: float | None = None) -> int:
        self._thread.join(timeout)
        return 0

    def kill(self) -> None:
        self._worker.receive(None)
        self.wait()

    terminate = kill


@contextmanager
def stand_in_vllm() -> Iterator[list[tuple[list[str], Fake]]]:
    """Let vLLM seem installed, and serve from a thread. Yields each server that is started, with its command line."""
    started: list[tuple[list[str], Fake]] = []

    def start(process: VllmProcess, model: str) -> None:
        command = process._build_command(model)
        fake = Fake(command[command.index("--uds") + 1])
        started.append((command, fake))
        for path in ("/sleep?level=1", "/sleep?level=2", "/wake_up"):
            fake.routes[path] = lambda body, path=path: (200, fake.controls.append(path))  # type: ignore[misc]

        def serve_forever() -> None:
            with torch.random.fork_rng(devices=[]):
                ServedWithAdapters(fake, model)
            loaded.set()
            with fake:
                fake.serve_forever()

        loaded = threading.Event()
        threading.Thread(target=serve_forever, daemon=True).start()
        loaded.wait()

    with mock.patch.multiple(VllmProcess, start=start, require=lambda self: None, alive=True):
        try:
            yield started
        finally:
            for _, fake in started:
                fake.shutdown()
