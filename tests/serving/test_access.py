"""The server's API key and host. No test listens on another address than loopback."""

from __future__ import annotations

import pytest
from starlette.testclient import TestClient

from preftune.cli.main import run
from preftune.serving.server import create_api

KEY = "made-up-key-for-tests"


def test_without_a_key_only_localhost_is_answered() -> None:
    api = TestClient(create_api({}))
    for host in ("localhost:8001", "127.0.0.1", "[::1]:8001"):
        assert api.get("/v1/models", headers={"host": host}).status_code == 200
    for host in ("host.docker.internal:8001", "localhost.example.org", "[", ""):
        assert "PREFTUNE_API_KEY" in api.get("/v1/models", headers={"host": host}).json()["error"]["message"]


def test_with_a_key_every_route_needs_it_under_any_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PREFTUNE_FEEDBACK_KEY", "made-up-feedback-key")
    api = TestClient(create_api({}, api_key=KEY), headers={"host": "host.docker.internal:8001"})
    for method, path in [
        ("GET", "/health"),
        ("GET", "/v1/models"),
        ("POST", "/v1/chat/completions"),
        ("POST", "/get_reward"),
    ]:
        for sent in ("", "Bearer ", "Bearer wrong", KEY, "Basic ?"):
            response = api.request(method, path, headers={"authorization": sent})
            assert (response.status_code, response.json()["error"]["code"]) == (401, "invalid_api_key")
    for key in (KEY, "made-up-feedback-key"):
        assert api.get("/v1/models", headers={"authorization": f"Bearer {key}"}).status_code == 200
    assert api.get("/v1/models", auth=("anyone", KEY)).status_code == 200


@pytest.mark.parametrize(("key", "code"), [("", 2), ("short", 2), (KEY, 0)])
def test_another_host_needs_a_key_before_anything_listens(
    key: str, code: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    hosts = []
    monkeypatch.setenv("PREFTUNE_API_KEY", key)
    monkeypatch.setattr("preftune.serving.command.require_free_port", lambda host, port: hosts.append(host))
    monkeypatch.setattr("uvicorn.run", lambda api, **options: hosts.append(options["host"]))
    assert run(["serve", "http://127.0.0.1:9/v1#theirs", "--host", "0.0.0.0"]) == code
    printed = "".join(capsys.readouterr())
    assert hosts == ([] if code else ["0.0.0.0"] * 2)
    assert "PREFTUNE_API_KEY" in printed and KEY not in printed
