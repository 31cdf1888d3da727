"""A server that is killed during chats, feedback and promotions loses no feedback that it acknowledged."""

from __future__ import annotations

import itertools
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from preftune.feedback.database import open_database
from preftune.feedback.deployments import list_models, set_live_model
from preftune.feedback.exchanges import get_exchange
from tests.servers import free_port
from tests.serving.upstream import chat, parse_events

KILLS = 3
USERS = 6


def wait_until_listening(address: str, server: subprocess.Popen[bytes]) -> None:
    while server.poll() is None:
        with suppress(httpx.ConnectError):
            httpx.get(f"{address}/health", timeout=60)
            return
        time.sleep(0.1)
    pytest.fail("the server did not start")


def chat_and_rate(address: str, user: str, acknowledged: dict[str, str], progress: threading.Semaphore) -> None:
    """Go on until the server is gone. Any answer but 200 fails the test."""
    headers = {"authorization": "Bearer made-up-key"}
    with httpx.Client(base_url=address, headers=headers, timeout=120) as client, suppress(httpx.TransportError):
        for number in itertools.count():
            response = client.post("/v1/chat/completions", json=chat(model="live", user=user, stream=True))
            completion_id = parse_events(response.raise_for_status().text)[0]["id"]
            comment = f"{user} says {number}"
            client.post("/v1/feedback", json={"id": completion_id, "rating": 1, "comment": comment}).raise_for_status()
            acknowledged[completion_id] = comment
            progress.release()


@pytest.mark.long
def test_acknowledged_feedback_survives_sigkill(
    tmp_path: Path, upstream_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PREFTUNE_FEEDBACK_KEY", "made-up-key")
    engine = open_database(str(tmp_path))
    acknowledged: dict[str, str] = {}
    for kill in range(KILLS):
        port = free_port()
        address = f"http://127.0.0.1:{port}"
        command = [
            "serve",
            f"{upstream_url}#first",
            "--record",
            str(tmp_path),
            "--port",
            str(port),
            "--rate-limit",
            "0",
        ]
        progress = threading.Semaphore(0)
        with (
            subprocess.Popen([sys.executable, "-m", "preftune", *command]) as server,
            ThreadPoolExecutor(USERS) as pool,
        ):
            try:
                wait_until_listening(address, server)
                users = [pool.submit(chat_and_rate, address, f"u{n}", acknowledged, progress) for n in range(USERS)]
                for number in range(50):
                    assert progress.acquire(timeout=120)
                    if number % 20 == 9:  # the last promotion is right before the kill
                        set_live_model(engine, f"{upstream_url}#model-{kill}-{number}", "promoted")
            finally:
                server.kill()
        for user in users:
            user.result()
        stored = {completion_id: get_exchange(engine, completion_id) for completion_id in acknowledged}
        assert {key: exchange and exchange.comment for key, exchange in stored.items()} == acknowledged
        assert [model.state for model in list_models(engine)].count("live") == 1
    engine.dispose()
    print(f"{len(acknowledged)} acknowledged, none lost")
