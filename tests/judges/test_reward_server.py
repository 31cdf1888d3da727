"""Rewards over HTTP, in OpenRLHF's form: asked by `judge=http://...`, and offered by `preftune serve`."""

from __future__ import annotations

import json
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import httpx
import pytest
import torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from preftune.api.models import load_reward
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.judges import reward_server
from preftune.judges.reward_server import RewardServer
from preftune.serving.server import create_api
from tests.servers import nobody, running, serving

RECORDS = [
    Example("Hi", (Response("Hello"), Response("")), reference_answer="Hello"),
    Example(
        (Message("system", "Be brief"), Message("user", "Sea?")), (Response("Water."), Response("Salt"), Response("No"))
    ),
]


class Rewards(HTTPServer):
    """Answers with the length of each response, as a program would that reads `query[len(prompt):]`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.asked: list[dict[str, Any]] = []
        self.failures = 0
        self.form = lambda reward: reward
        self.answer: Callable[[dict[str, Any]], Any] = self.lengths

    def lengths(self, asked: dict[str, Any]) -> Any:
        return {
            "rewards": [
                self.form(float(len(query[len(prompt) :])))
                for query, prompt in zip(asked["query"], asked["prompts"], strict=True)
            ]
        }

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}/get_reward"


class _Handler(BaseHTTPRequestHandler):
    server: Rewards

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.asked.append(asked)
        self.server.failures -= 1
        self.send_response(503 if self.server.failures >= 0 else 200)
        self.end_headers()
        self.wfile.write(json.dumps(self.server.answer(asked)).encode())

    def log_message(self, *_: Any) -> None: ...


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reward_server.time, "sleep", lambda seconds: None)


def test_a_program_gets_prompts_and_labels_and_a_busy_one_is_asked_again() -> None:
    with running(Rewards()) as server:
        server.failures = 2
        assert load_reward(server.url).opened.judge(RECORDS) == [[5.0, 0.0], [6.0, 4.0, 2.0]]
        assert len(server.asked) == 3
        assert server.asked[0]["labels"][:3] == ["Hello", "Hello", ""]
        assert server.asked[0]["prompts"][0] == "Hi"


def test_many_texts_go_in_several_requests_and_come_back_in_their_places() -> None:
    records = [Example(f"{n}", tuple(Response("x" * (n + k)) for k in range(10))) for n in range(7)]
    with running(Rewards()) as server:
        server.form = lambda reward: [reward]  # as `logits.tolist()` gives them
        assert load_reward(server.url).opened.judge(records) == [[float(n + k) for k in range(10)] for n in range(7)]
        assert sorted(len(asked["query"]) for asked in server.asked) == [6, 32, 32]
        assert all(
            sum(len(row["responses"]) for row in asked["records"]) == len(asked["query"]) for asked in server.asked
        )
        server.form = lambda reward: {"score": reward}
        with pytest.raises(UserError, match="a reward must be a number or null"):
            load_reward(server.url).opened.judge(records)


@pytest.mark.parametrize(
    ("path", "asks", "answer"),
    [
        (
            "",
            {"src": ["Hi", "Hi"], "tgt": ["Hello", "Hello"], "response": ["Hello", ""]},
            {"error_code": 0, "score": [0.5, -2.0]},
        ),
        (
            "predict",
            {"inputs": [["HiHello"], ["Hi"]], "raw_scores": True, "truncate": True, "truncation_direction": "Left"},
            [[{"label": "good", "score": 0.5}], [{"label": "good", "score": -2}]],
        ),
        (
            "v1/classify",
            {"input": ["HiHello", "Hi"]},
            {"data": [{"index": 1, "probs": [-2.0]}, {"index": 0, "probs": [0.5]}]},
        ),
    ],
    ids=("PaddleNLP", "text-embeddings-inference", "vLLM"),
)
def test_servers_of_others_are_asked_in_their_form(path: str, asks: dict[str, Any], answer: Any) -> None:
    with running(Rewards()) as server:
        server.answer = lambda _: answer
        judge = load_reward(server.url.replace("get_reward", path)).opened.judge
        assert judge(RECORDS[:1]) == [[0.5, -2.0]]
        assert asks.items() <= server.asked[0].items()
        server.answer = lambda _: {"error_code": 500, "error_msg": "no memory", "score": [0, 0]}
        with pytest.raises(UserError, match="no memory"):
            judge(RECORDS[:1])
        server.answer = lambda _: {"data": [{"index": n, "probs": [0.9, 0.1]} for n in range(2)]}
        with pytest.raises(
            UserError, match="a reward must be a number or null"
        ):  # of two labels nobody knows which is the good one
            judge(RECORDS[:1])


def test_our_server_gives_the_scores_of_the_model(reward_model: Path) -> None:
    judge = load_reward(str(reward_model), precision="fp32").opened.judge
    here = [scores.tolist() for scores in judge(RECORDS)]
    with serving(create_api({}, judge)) as address:
        assert load_reward(f"{address}/get_reward").opened.judge(RECORDS) == [pytest.approx(scores) for scores in here]


def test_texts_as_openrlhf_sends_them_get_the_score_of_plain_transformers(reward_model: Path) -> None:
    tokenizer, model = (
        AutoTokenizer.from_pretrained(reward_model),
        AutoModelForSequenceClassification.from_pretrained(reward_model).eval(),
    )
    turns = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
    text = tokenizer.apply_chat_template(turns, tokenize=False).strip()
    ids = tokenizer(text, add_special_tokens=False, return_tensors="pt").input_ids
    model.config.pad_token_id = -1
    with torch.no_grad():
        expected = model(input_ids=ids).logits.item()
    with serving(create_api({}, load_reward(str(reward_model), precision="fp32").opened.judge)) as address:
        answer = httpx.post(
            f"{address}/get_reward", json={"query": [text], "prompts": ["Hi"], "labels": [""]}, timeout=60
        ).json()
    assert answer["rewards"] == [pytest.approx(expected, abs=1e-5)]


def test_a_server_that_is_away_is_named() -> None:
    with nobody() as port, pytest.raises(UserError, match="does not answer"):
        load_reward(f"http://127.0.0.1:{port}/get_reward").opened.judge(RECORDS)


def test_an_address_with_a_model_is_a_chat_model() -> None:
    endpoint = load_reward("http://127.0.0.1:1/v1#m,KEY").config.endpoint
    assert (endpoint.url, endpoint.model, endpoint.key_from) == ("http://127.0.0.1:1/v1", "m", "KEY")


def test_vllm_adds_no_special_tokens_to_text_that_a_chat_template_rendered(reward_model: Path) -> None:
    with running(Rewards()) as server:
        server.answer = lambda _: {"data": [{"index": n, "probs": [0.5]} for n in range(2)]}
        url = server.url.replace("get_reward", "classify")
        RewardServer(url, template=str(reward_model))(RECORDS[:1])
        RewardServer(url)(RECORDS[:1])
        with_template, plain = server.asked
    assert with_template["add_special_tokens"] is False
    assert "add_special_tokens" not in plain
