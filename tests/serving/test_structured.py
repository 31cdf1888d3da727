"""Structured outputs, penalties and batching through `serve`, with a random model: only the grammar makes its JSON."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from starlette.testclient import TestClient

from preftune.data.retrieval import Retriever
from preftune.sampling import chat_process
from preftune.serving.backends import LocalModel
from preftune.serving.server import create_api
from tests import tiny
from tests.serving.test_server import Scripted
from tests.serving.upstream import chat, join_deltas, parse_events

pytestmark = pytest.mark.long

CHAT = "/v1/chat/completions"
SCHEMA = {
    "type": "object",
    "properties": {"city": {"enum": ["Oslo", "Łódź"]}, "days": {"type": "integer", "minimum": 1, "maximum": 9}},
    "required": ["city", "days"],
    "additionalProperties": False,
}
FORMAT = {"type": "json_schema", "json_schema": {"name": "trip", "schema": SCHEMA, "strict": True}}
TOOLS = [
    {"type": "function", "function": {"name": "book", "parameters": SCHEMA, "strict": True}},
    {"type": "function", "function": {"name": "cancel"}},
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny.save(tmp_path_factory.mktemp("model") / "tiny", max_position_embeddings=1024)


@pytest.fixture(scope="module")
def api(folder: Path) -> TestClient:
    return TestClient(create_api({"ours": LocalModel(str(folder))}), base_url="http://127.0.0.1")


def ask(api: TestClient, **settings: Any) -> list[dict[str, Any]]:
    response = api.post(CHAT, json=chat(**{"seed": 0, **settings}))
    assert response.status_code == 200, response.text
    return response.json()["choices"]


def is_trip(text: str) -> bool:
    trip = json.loads(text)
    return trip.keys() == {"city", "days"} and trip["city"] in ("Oslo", "Łódź") and trip["days"] in range(1, 10)


def test_every_choice_follows_the_schema_whole_or_streamed(api: TestClient) -> None:
    choices = ask(api, response_format=FORMAT, n=4, top_p=0.9)
    texts = [choice["message"]["content"] for choice in choices]
    assert all(map(is_trip, texts)) and len(set(texts)) > 1
    assert {choice["finish_reason"] for choice in choices} == {"stop"}
    streamed = api.post(CHAT, json=chat(response_format=FORMAT, seed=0, top_p=0.9, stream=True))
    assert join_deltas(parse_events(streamed.text)) == texts[0]
    [cut] = ask(api, response_format={"type": "json_object"}, max_tokens=1)
    assert (cut["message"]["content"], cut["finish_reason"]) == ("{", "length")


def test_a_named_tool_is_called_with_valid_arguments_and_its_result_is_read(api: TestClient) -> None:
    [choice] = ask(api, tools=TOOLS, tool_choice={"type": "function", "function": {"name": "book"}})
    [call] = choice["message"]["tool_calls"]
    assert call["function"]["name"] == "book" and is_trip(call["function"]["arguments"])
    assert (choice["message"]["content"], choice["finish_reason"]) == (None, "tool_calls")
    messages = [*chat()["messages"], choice["message"], {"role": "tool", "tool_call_id": call["id"], "content": "ok"}]
    [after] = ask(api, messages=messages, tools=TOOLS, tool_choice="none", response_format=FORMAT)
    assert is_trip(after["message"]["content"])


def test_a_required_call_is_streamed_and_half_a_call_is_never_sent(api: TestClient) -> None:
    body = chat(tools=TOOLS, tool_choice="required", parallel_tool_calls=False, seed=0, stream=True)
    events = parse_events(api.post(CHAT, json=body).text)
    [call] = [call for event in events for call in event["choices"][0]["delta"].get("tool_calls", ())]
    assert call["function"]["name"] in ("book", "cancel") and not join_deltas(events)
    [cut] = ask(api, tools=TOOLS[:1], tool_choice="required", max_tokens=55)
    assert "tool_calls" not in cut["message"] and cut["finish_reason"] == "length"


@pytest.mark.parametrize("stream", [False, True])
def test_errors_name_their_parameter_or_code(api: TestClient, stream: bool) -> None:
    broken = {"type": "json_schema", "json_schema": {"schema": {"type": "colour"}}}
    response = api.post(CHAT, json=chat(response_format=broken, stream=stream))
    assert (response.status_code, response.json()["error"]["param"]) == (400, "response_format")
    assert api.post(CHAT, json=chat("x" * 1100, stream=stream)).json()["error"]["code"] == "context_length_exceeded"


@pytest.mark.parametrize("penalty", ["frequency_penalty", "presence_penalty"])
def test_a_penalty_changes_how_often_tokens_repeat(api: TestClient, penalty: str) -> None:
    def count_distinct(value: float) -> int:
        return len(set(ask(api, temperature=0, max_tokens=40, **{penalty: value})[0]["message"]["content"]))

    assert count_distinct(-2) < count_distinct(2)


def test_all_choices_are_submitted_before_one_is_read(folder: Path) -> None:
    answers = [LocalModel(str(folder)).answers("Hi", seed=0, number=number, max_new_tokens=3) for number in range(3)]
    assert len(LocalModel._get_process()._listeners) == 3
    for replies in answers:
        replies.close()  # type: ignore[attr-defined]
    assert not LocalModel._get_process()._listeners


def test_a_served_model_stays_loaded_and_others_do_not(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chat_process, "IDLE_SECONDS", -1.0)  # as a timeout, this would raise
    worker = chat_process.InferenceWorker(lambda **line: None)
    served, tried, last = (f"{folder}{suffix}" for suffix in ("", "/", "/."))
    worker._accept({"id": 0, "model": served, "keep_loaded": True})
    for request in ({"id": 1, "model": tried}, {"id": 2, "model": last}, None):
        worker.receive(request)
    worker.run()
    assert [*worker._models] == [served, last]


def test_the_fallback_for_a_structured_answer_is_a_refusal(tmp_path: Path) -> None:
    (tmp_path / "shop.md").write_text("You can return boots within 30 days.")
    facts = Retriever(tmp_path / "shop.md")
    served: Any = {"ours": Scripted(*['{"days": 45}'] * 3)}
    api = TestClient(create_api(served, facts=facts), base_url="http://127.0.0.1")
    [choice] = ask(api, response_format=FORMAT)
    assert choice["message"] == {"role": "assistant", "content": None, "refusal": facts.not_known()}
    events = parse_events(api.post(CHAT, json=chat(response_format=FORMAT, stream=True)).text)
    assert not join_deltas(events) and events[-2]["choices"][0]["delta"] == {"refusal": facts.not_known()}
