"""`preftune serve` answers as OpenAI's API does."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from starlette.testclient import TestClient

from preftune.data.retrieval import Retriever
from preftune.serving.backends import CountedReply, LocalModel
from preftune.serving.server import create_api
from tests import tiny

HELLO = {"model": "tiny", "messages": [{"role": "user", "content": "Hello"}], "temperature": 0, "max_tokens": 12}


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> TestClient:
    folder = tiny.save(tmp_path_factory.mktemp("model") / "tiny")
    return TestClient(create_api({"tiny": LocalModel(str(folder))}), base_url="http://127.0.0.1")


def ask(api: TestClient, **changes: object) -> dict:
    return api.post("/v1/chat/completions", json={**HELLO, **changes}).json()


@pytest.mark.long
def test_an_answer_comes_whole_or_in_pieces_and_ends_before_a_stop_text(api: TestClient) -> None:
    assert [row["id"] for row in api.get("/v1/models").json()["data"]] == ["tiny"]
    [choice] = ask(api)["choices"]
    whole = choice["message"]["content"]
    assert whole and choice["finish_reason"] == "length"
    for settings, expected in (({}, whole), ({"stop": whole[4:6]}, whole[: whole.find(whole[4:6])].strip())):
        lines = api.post("/v1/chat/completions", json={**HELLO, "stream": True, **settings}).text.split("\n\n")
        assert lines[-2:] == ["data: [DONE]", ""]
        deltas = [json.loads(line.removeprefix("data: "))["choices"][0]["delta"] for line in lines[:-2]]
        assert (
            "".join(delta.get("content", "") for delta in deltas)
            == expected
            == ask(api, **settings)["choices"][0]["message"]["content"]
        )


@pytest.mark.long
def test_a_text_is_continued_without_the_chat_template_and_tokens_are_counted(api: TestClient) -> None:
    tokenizer = tiny.tokenizer()
    asked = {"model": "tiny", "prompt": "Hello", "temperature": 0, "max_tokens": 9}
    text = api.post("/v1/completions", json=asked).json()
    chat = ask(api)
    assert text["object"] == "text_completion" and text["choices"][0]["finish_reason"] == "length"
    assert text["usage"] == {
        "prompt_tokens": len(tokenizer("Hello").input_ids),
        "completion_tokens": 9,
        "total_tokens": 9 + len(tokenizer("Hello").input_ids),
    }
    turns = tokenizer.apply_chat_template(HELLO["messages"], add_generation_prompt=True, return_dict=False)
    assert (chat["usage"]["prompt_tokens"], chat["usage"]["completion_tokens"]) == (len(turns), 12)
    for path, body, whole in (("completions", asked, text), ("chat/completions", HELLO, chat)):
        lines = api.post(
            f"/v1/{path}", json={**body, "stream": True, "stream_options": {"include_usage": True}}
        ).text.split("\n\n")
        *pieces, last = [json.loads(line.removeprefix("data: ")) for line in lines[:-2]]
        assert (
            last["choices"] == [] and last["usage"] == whole["usage"] and {piece["usage"] for piece in pieces} == {None}
        )
        said = "".join(
            c.get("text") or c.get("delta", {}).get("content", "") for piece in pieces for c in piece["choices"]
        )
        assert said == (whole["choices"][0].get("text") or whole["choices"][0]["message"]["content"])


def test_requests_as_clients_write_them_are_understood(api: TestClient) -> None:
    assert api.get("/v1/models/tiny").json()["id"] == "tiny"
    assert ask(api, n=None, stream=None, stop=None, seed=None, tools=[]) | {"id": "", "created": 0} == ask(api) | {
        "id": "",
        "created": 0,
    }
    asked = {"model": "tiny", "prompt": "Hello", "temperature": 0, "max_tokens": 9}
    one, listed = (
        api.post("/v1/completions", json={**asked, "prompt": prompt}).json()["choices"]
        for prompt in ("Hello", ["Hello"])
    )
    assert one == listed


def test_a_seed_repeats_an_answer(api: TestClient) -> None:
    answers = [ask(api, temperature=1, seed=seed)["choices"][0]["message"]["content"] for seed in (1, 1, 2)]
    assert answers[0] == answers[1] != answers[2]


class Scripted:
    """A model that says what a test wants, piece by piece."""

    def __init__(self, *texts: str) -> None:
        self.texts, self.asked = texts, list[dict]()

    def answers(self, prompt: object, **settings: object) -> Iterator[CountedReply]:
        self.asked.append({"prompt": prompt, **settings})
        text = self.texts[int(str(settings["number"]))]
        yield from (CountedReply(text[:end]) for end in range(1, len(text), 3))
        yield CountedReply(text, prompt_tokens=5, tokens=len(text))


def test_with_facts_it_says_what_they_say_and_names_the_document(tmp_path: Path) -> None:
    (tmp_path / "shop.md").write_text("You can return boots within 30 days.")
    right = "You can return boots within 30 days."
    served = {
        "right": Scripted(right),
        "second try": Scripted("Yes, within 45 days.", right),
        "wrong": Scripted('{"days": 45}', "Yes, within 45 days.", "Yes, within 60 days."),
    }
    facts = Retriever(tmp_path / "shop.md")
    api = TestClient(create_api(served, facts=facts), base_url="http://127.0.0.1")  # type: ignore[arg-type]
    asked = {"messages": [{"role": "user", "content": "Can I return boots?"}]}
    told = [ask(api, **asked, model=name) for name in served]
    assert [one["choices"][0]["message"]["content"] for one in told] == [right, right, facts.not_known()]
    assert {*told[0]["sources"]} == {"shop.md"}
    streamed = api.post("/v1/chat/completions", json={**HELLO, **asked, "model": "second try", "stream": True}).text
    assert "45 days" not in streamed and right in streamed


def events(response: httpx.Response) -> list[dict]:
    return [
        json.loads(line.removeprefix("data: ")) for line in response.text.split("\n\n") if line.startswith("data: {")
    ]


WEATHER = {
    "type": "function",
    "function": {"name": "weather", "parameters": {"type": "object", "properties": {"city": {"type": "string"}}}},
}


def test_calls_of_tools_come_back_as_openai_has_them() -> None:
    call = '<tool_call>\n{"name": "weather", "arguments": {"city": "Łódź"}}\n</tool_call>'
    model = Scripted(f"I look. {call}{call}", "No need, 1 < 2.")
    api = TestClient(create_api({"tiny": model}), base_url="http://127.0.0.1")  # type: ignore[dict-item]
    called, plain = ask(api, n=2, tools=[WEATHER])["choices"]
    assert [call["function"] for call in called["message"]["tool_calls"]] == [
        {"name": "weather", "arguments": '{"city": "Łódź"}'}
    ] * 2
    assert (called["message"]["content"], called["finish_reason"]) == ("I look.", "tool_calls")
    assert (plain["message"]["content"], plain["finish_reason"]) == (
        "No need, 1 < 2.",
        "stop",
    ) and "tool_calls" not in plain["message"]
    body = {**HELLO, "n": 2, "tools": [WEATHER], "stream": True, "parallel_tool_calls": False}
    choices = [choice for event in events(api.post("/v1/chat/completions", json=body)) for choice in event["choices"]]
    text = ["".join(c["delta"].get("content", "") for c in choices if c["index"] == index) for index in (0, 1)]
    [streamed] = [c["delta"]["tool_calls"] for c in choices if "tool_calls" in c["delta"]]
    assert text == ["I look.", "No need, 1 < 2."]
    assert [(part["index"], part["function"]["name"]) for part in streamed] == [(0, "weather")]
    assert [c["finish_reason"] for c in choices if c["finish_reason"]] == ["tool_calls", "stop"]


def test_a_conversation_with_calls_reaches_the_model_as_templates_write_it() -> None:
    model = Scripted("Sunny.")
    api = TestClient(create_api({"tiny": model}), base_url="http://127.0.0.1")  # type: ignore[dict-item]
    call = {"id": "call12345", "type": "function", "function": {"name": "weather", "arguments": '{"city": "Oslo"}'}}
    turns = [
        {"role": "developer", "content": "Be brief."},
        {"role": "user", "content": [{"type": "text", "text": "How is "}, {"type": "text", "text": "Oslo?"}]},
        {"role": "assistant", "content": None, "tool_calls": [call], "refusal": None},
        {"role": "tool", "tool_call_id": "call12345", "content": "18 degrees"},
    ]
    ask(api, messages=turns, tools=[WEATHER], tool_choice="none")
    [asked] = model.asked
    assert asked["prompt"] == [
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "How is Oslo?"},
        {
            "role": "assistant",
            "content": "",
            "tool_calls": [{**call, "function": {"name": "weather", "arguments": {"city": "Oslo"}}}],
        },
        {"role": "tool", "content": "18 degrees", "name": "weather", "tool_call_id": "call12345"},
    ]
    assert asked["tools"] == ()


@pytest.mark.parametrize(
    "setting",
    [
        {"response_format": {"type": "xml"}}, {"response_format": {"type": "json_schema"}}, {"logprobs": True}, {"top_logprobs": 2},
        {"frequency_penalty": 2.5}, {"logit_bias": {"5": 9}}, {"tool_choice": "required"}, {"reasoning_effort": "low"},
        {"tool_choice": {"type": "function", "function": {"name": "other"}}, "tools": [WEATHER]}, {"top_p": 0},
        {"tools": [{"type": "function", "function": {"name": "f", "parameters": 3}}]}, {"functions": [WEATHER["function"]]}, {"beam": 2},
    ],
    ids=lambda setting: next(iter(setting)),
)  # fmt: skip
def test_what_is_not_supported_is_refused_by_its_name(setting: dict) -> None:
    model = Scripted("Hi")
    api = TestClient(create_api({"tiny": model}), base_url="http://127.0.0.1")  # type: ignore[dict-item]
    response = api.post("/v1/chat/completions", json={**HELLO, **setting})
    assert (response.status_code, response.json()["error"]["param"]) == (400, next(iter(setting))) and not model.asked


def test_settings_that_ask_for_nothing_change_nothing() -> None:
    model = Scripted("Hi")
    api = TestClient(create_api({"tiny": model}), base_url="http://127.0.0.1")  # type: ignore[dict-item]
    idle = {
        "frequency_penalty": 0.0,
        "logprobs": False,
        "response_format": {"type": "text"},
        "user": "me",
        "top_logprobs": None,
        "tools": [],
    }
    ask(api)
    assert "choices" in ask(api, **idle)
    seeds = [asked.pop("seed") for asked in model.asked]
    assert model.asked[0] == model.asked[1] and seeds[0] != seeds[1]
    text = {
        "model": "tiny",
        "prompt": "Hello",
        "logprobs": 0,
    }  # here 0 asks for the log-probability of the chosen token
    assert api.post("/v1/completions", json=text).json()["error"]["param"] == "logprobs"


def test_several_choices_are_different_draws_and_each_can_be_repeated(api: TestClient) -> None:
    three, two = (ask(api, temperature=1, seed=3, n=n) for n in (3, 2))
    texts = [choice["message"]["content"] for choice in three["choices"]]
    assert len(set(texts)) == 3 and [choice["message"]["content"] for choice in two["choices"]] == texts[:2]
    assert (
        three["usage"]["completion_tokens"] == 36 and three["usage"]["prompt_tokens"] == two["usage"]["prompt_tokens"]
    )


def test_without_a_limit_an_answer_may_fill_the_context(api: TestClient) -> None:
    answer = ask(api, max_tokens=None)
    assert answer["usage"]["total_tokens"] == 256 or answer["choices"][0]["finish_reason"] == "stop"


def test_mistakes_are_errors_as_clients_expect_them(api: TestClient) -> None:
    assert "there is no model 'gpt', only tiny" in ask(api, model="gpt")["error"]["message"]
    assert "only /v1/models" in api.post("/v1/embeddings", json={}).json()["error"]["message"]
    assert ask(api, temperature=-1)["error"]["message"].startswith("temperature: ")
    image = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "data:"}}]}]
    assert "reads text alone" in ask(api, messages=image)["error"]["message"]
    assert (
        ask(api, messages=[{"role": "nobody", "content": "Hi"}])["error"]["message"]
        == "messages: a turn has an unknown role: 'nobody'"
    )
    assert api.get("/v1/models", headers={"host": "example.org"}).status_code == 400


def test_the_command_says_where_it_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from preftune.cli.main import run

    served = []
    monkeypatch.setattr("uvicorn.run", lambda site, **options: served.append(options["host"]))
    tiny.save(tmp_path / "mine" / "final")
    assert run(["serve", str(tmp_path / "mine"), "--port", "18471"]) == 0
    out = capsys.readouterr().out
    assert (
        served == ["127.0.0.1"]
        and "Models: mine" in out
        and f"vllm serve {tmp_path}/mine/final --served-model-name mine" in out
    )
