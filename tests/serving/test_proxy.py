"""`preftune serve` in front of a team's own endpoint."""

from __future__ import annotations

import json
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import httpx
import pytest
from starlette.testclient import TestClient

from preftune.data.retrieval import Retriever
from preftune.errors import UserError
from preftune.serving.backends import get_backend, open_served_model
from preftune.serving.server import create_api
from tests.servers import nobody, serving
from tests.serving.upstream import Upstream, chat, join_deltas, parse_events
from tests.waiting import wait

CHAT = "/v1/chat/completions"
ANSWER = "<think>Hm.</think>Hello from\u2028theirs"


def open_proxy(url: str, **options: object) -> TestClient:
    api = create_api({"ours": open_served_model(f"{url}#theirs,TEAM_KEY")}, **options)  # type: ignore[arg-type]
    return TestClient(api, base_url="http://127.0.0.1")


@pytest.fixture
def api(upstream_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    monkeypatch.setenv("TEAM_KEY", "made-up-key")
    with open_proxy(upstream_url) as client:
        yield client


def test_every_parameter_is_forwarded_with_the_teams_key_and_not_the_clients(
    api: TestClient, upstream: Upstream
) -> None:
    body = chat(response_format={"type": "json_object"}, frequency_penalty=1, top_k=5)
    first, second = (api.post(CHAT, json=body, headers={"authorization": "Bearer mine"}).json() for _ in range(2))
    assert upstream.requests[0] == ({**body, "model": "theirs"}, "Bearer made-up-key")
    assert (first["choices"][0]["message"]["content"], first["system_fingerprint"]) == (ANSWER, "f")
    assert first["model"] == "ours" and first["id"] != second["id"], "the upstream's ids repeat"


@pytest.mark.parametrize("said", ["Hi", "whole"])
def test_a_stream_has_one_id_also_if_the_upstream_cannot_stream(api: TestClient, said: str) -> None:
    text = api.post(CHAT, json=chat(said, stream=True)).text
    events = parse_events(text)
    assert join_deltas(events) == ANSWER and text.endswith("data: [DONE]\n\n")
    assert len({event["id"] for event in events}) == 1 and events[-1]["choices"][0]["finish_reason"] == "stop"


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    ("said", "status", "words"),
    [
        ("400", 400, "no, "),
        ("429", 429, "429"),
        ("401", 502, "TEAM_KEY"),
        ("500", 502, "500"),
        ("html", 502, "Welcome"),
    ],
)
def test_upstream_errors_are_explained_without_the_key(
    api: TestClient, said: str, status: int, words: str, stream: bool
) -> None:
    response = api.post(CHAT, json=chat(said, stream=stream))
    assert response.status_code == status and words in response.json()["error"]["message"]
    assert "made-up-key" not in response.text
    assert status != 429 or response.headers["retry-after"] == "7"


def test_a_dead_upstream_is_a_502_and_a_broken_stream_ends_with_an_error(api: TestClient) -> None:
    with nobody() as port, open_proxy(f"http://127.0.0.1:{port}/v1") as dead:
        response = dead.post(CHAT, json=chat(stream=True))
    assert response.status_code == 502 and "does not answer" in response.json()["error"]["message"]
    *_, last = parse_events(api.post(CHAT, json=chat("break", stream=True)).text)
    assert "in the middle" in last["error"]["message"]


def test_words_arrive_as_they_are_written_and_leaving_ends_the_upstream_request(
    upstream_url: str, upstream: Upstream
) -> None:
    with serving(create_api({"ours": open_served_model(f"{upstream_url}#theirs")})) as address:
        with httpx.stream("POST", address + CHAT, json=chat("pause", stream=True), timeout=60) as response:
            assert any("Hello" in line for line in response.iter_lines())
        assert upstream.stream_ended.wait(60)


def test_with_documents_the_upstream_gets_passages_and_its_answer_is_checked(
    upstream_url: str, upstream: Upstream, tmp_path: Path
) -> None:
    (tmp_path / "shop.md").write_text("You can return boots within 30 days.")
    parts = [{"type": "text", "text": "Can I return boots?"}]
    with open_proxy(upstream_url, facts=Retriever(tmp_path / "shop.md")) as api:
        kept = api.post(CHAT, json=chat("say You can return boots within 30 days.")).json()
        replaced = parse_events(api.post(CHAT, json=chat("say You can return boots within 45 days.", stream=True)).text)
        upstream.requests.clear()
        api.post(CHAT, json={"model": "ours", "messages": [{"role": "user", "content": parts}]})
    assert kept["choices"][0]["message"]["content"].endswith("30 days.") and kept["sources"] == ["shop.md"]
    assert join_deltas(replaced) and "45" not in join_deltas(replaced)
    system, user = upstream.requests[0][0]["messages"]
    assert "30 days" in system["content"] and system.keys() == {"role", "content"}
    assert user == {"role": "user", "content": parts}


def test_a_user_over_the_limit_gets_a_429_that_says_when_to_return(upstream_url: str, upstream: Upstream) -> None:
    with open_proxy(upstream_url, rate_limit=2) as api:
        responses = [api.post(CHAT, json=chat(user=user)) for user in "aaab"]
    assert [response.status_code for response in responses] == [200, 200, 429, 200] and len(upstream.requests) == 3
    assert 0 < int(responses[2].headers["retry-after"]) <= 60
    assert "2 messages a minute" in responses[2].json()["error"]["message"]


def test_without_recording_nobody_is_limited(upstream_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("preftune.serving.limits.DEFAULT_REQUESTS_PER_MINUTE", 1)
    with open_proxy(upstream_url) as api:
        assert [api.post(CHAT, json=chat(user="a")).status_code for _ in range(2)] == [200, 200]
        assert api.get("/health").json()["requests_per_minute"] == 0


def test_finished_and_failed_requests_give_their_slot_back(upstream_url: str) -> None:
    with open_proxy(upstream_url, rate_limit=60) as api:
        for said, status in (("Hi", 200), ("500", 502)):
            assert {api.post(CHAT, json=chat(said, user="a", stream=True)).status_code for _ in range(9)} == {status}


def test_the_apps_remote_model_streams_without_its_reasoning(upstream_url: str) -> None:
    _, model = get_backend(f"{upstream_url}#theirs")
    assert [reply.text for reply in model.replies(chat()["messages"])][::2] == ["Hello", "Hello from\u2028theirs"]
    with pytest.raises(UserError, match="in the middle"):
        list(model.replies(chat("break")["messages"]))


def test_the_endpoint_decides_what_is_valid_and_gets_none_of_our_keys(api: TestClient, upstream: Upstream) -> None:
    theirs = {"top_p": 0, "max_tokens": -1, "seed": "x", "response_format": {"type": "grammar"}}
    api.post(CHAT, json=chat(**theirs, metadata={"regenerates": "id"}))
    api.post(CHAT, json=chat(metadata={"regenerates": "id", "team": "a"}))
    assert [body for body, _ in upstream.requests] == [
        chat(model="theirs", **theirs),
        chat(model="theirs", metadata={"team": "a"}),
    ]
    assert api.post(CHAT, json={"model": "ours"}).json()["error"]["param"] == "messages"


@pytest.mark.parametrize("stream", [False, True])
def test_an_error_keeps_the_code_that_clients_act_on(api: TestClient, stream: bool) -> None:
    error = api.post(CHAT, json=chat("too long", stream=stream)).json()["error"]
    assert (error["code"], error["param"], error["type"]) == ("context_length_exceeded", "messages", "tokens")


def test_a_stream_is_complete_only_when_every_choice_is(api: TestClient) -> None:
    assert "error" not in parse_events(api.post(CHAT, json=chat("no done", stream=True)).text)[-1]
    assert "error" in parse_events(api.post(CHAT, json=chat("no done", stream=True, n=2)).text)[-1]


def test_a_client_that_gives_up_ends_a_request_that_is_not_streamed(upstream_url: str, upstream: Upstream) -> None:
    with serving(create_api({"ours": open_served_model(f"{upstream_url}#theirs")})) as address:
        connection = HTTPConnection(address.removeprefix("http://"))
        connection.request("POST", CHAT, json.dumps(chat("pause")), {"content-type": "application/json"})
        wait(lambda: upstream.requests)
        connection.close()
        assert upstream.stream_ended.wait(60)


def test_the_fallback_for_a_structured_answer_is_a_refusal(upstream_url: str, tmp_path: Path) -> None:
    (tmp_path / "shop.md").write_text("You can return boots within 30 days.")
    facts = Retriever(tmp_path / "shop.md")
    with open_proxy(upstream_url, facts=facts) as api:
        answer = api.post(CHAT, json=chat('say {"days": 45}', response_format={"type": "json_object"})).json()
    assert answer["choices"][0]["message"] == {"role": "assistant", "content": None, "refusal": facts.not_known()}
