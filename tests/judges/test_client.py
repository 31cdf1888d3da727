"""Models behind an API as they are: answers without text, busy servers, settings that some refuse, proxies; no paid reply is lost."""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from preftune.cli.main import run
from preftune.config.judge import EndpointConfig
from preftune.data import formats
from preftune.errors import UserError
from preftune.judges.client import ChatClient
from preftune.judges.completion import ErrorAction, classify_api_error, drop_rejected_setting, parse_chat_completion
from preftune.utils.http import parse_retry_after
from tests.judges.test_endpoint import SECRET, Server
from tests.servers import running
from tests.waiting import NEVER


def client(server: Server, **changes: Any) -> ChatClient:
    return ChatClient(EndpointConfig(url=f"http://127.0.0.1:{server.server_port}/v1", model="m", **changes))


def asks(*texts: str) -> list[list[dict[str, str]]]:
    return [[{"role": "user", "content": text}] for text in texts]


def completion(content: Any, finish: str = "stop", **more: Any) -> dict[str, Any]:
    return {"choices": [{"message": {"role": "assistant", "content": content, **more}, "finish_reason": finish}]}


def error(message: str, **more: Any) -> dict[str, Any]:
    return {"error": {"message": message, **more}}


NO_TEXT: list[tuple[Any, str]] = [
    ((200, completion(None, refusal="I cannot help with that.")), "refused by the model"),
    ((200, completion("", "length", reasoning_content="Is it 7?")), "cut at the token limit, before an answer"),
    ((200, completion("<think>Score: 7? Or", "length")), "cut at the token limit, before an answer"),
    ((200, completion("Score: 7? It could also be", "length")), "cut at the token limit"),
    ((200, completion("", "content_filter")), "filtered by the provider"),
    ((200, completion(None)), "empty"),
    ((200, {"choices": []}), "empty"),
    (
        (
            400,
            error("The response was filtered due to Azure OpenAI's content management policy.", code="content_filter"),
        ),
        "filtered by the provider",
    ),
    ((400, error("Content Exists Risk", code="invalid_request_error")), "filtered by the provider"),
    (
        (400, error("This model's maximum context length is 4096 tokens. However, you requested 5000.")),
        "too long for the model",
    ),
]


@pytest.mark.parametrize(("answer", "why"), NO_TEXT)
def test_an_answer_without_text_costs_one_response_its_score(
    answer: Any,
    why: str,
    server: Server,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
) -> None:
    """The others are scored, and the command says how many are not, and why."""
    server.reply = lambda body, count: answer if "response 3" in body["messages"][0]["content"] else "7"
    assert run(score_command(tmp_path, server, 30)) == 0
    scores = [
        response.score for example in formats.read(tmp_path / "out.jsonl").examples for response in example.responses
    ]
    assert scores == [None if n == 3 else 7 for n in range(30)]
    assert f"29 responses scored, 1 could not be scored; replies without a score: 1 {why}" in capfd.readouterr().err


def score_command(folder: Path, server: Server, count: int, **changes: Any) -> list[str]:
    """The command that scores `count` responses."""
    rows = [{"prompt": f"question {n}", "response": f"response {n}."} for n in range(count)]
    (folder / "in.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    endpoint = {"url": f"http://127.0.0.1:{server.server_port}/v1", "model": "m", **changes}
    (folder / "judge.yaml").write_text(json.dumps({"endpoint": endpoint}))
    return [
        "score",
        str(folder / "in.jsonl"),
        "--judge",
        str(folder / "judge.yaml"),
        "--output",
        str(folder / "out.jsonl"),
    ]


def test_a_judge_that_only_thinks_ends_after_ten_and_can_be_asked_with_more_tokens(
    server: Server,
    tmp_path: Path,
    capfd: pytest.CaptureFixture[str],
) -> None:
    server.reply = lambda body, count: completion(None, "length") if body["max_tokens"] < 1000 else "7"
    assert run(score_command(tmp_path, server, 100)) == 2
    shown = capfd.readouterr().err
    assert (
        "none of the judge's first 10 replies holds a score" in shown
        and "Raise max_tokens" in shown
        and len(server.seen) < 30
    )
    assert run(score_command(tmp_path, server, 100, max_tokens=1000)) == 0, (
        "nothing stands in the way of another setting"
    )


def test_a_server_that_breaks_in_the_middle_loses_no_reply(
    server: Server, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    server.reply = lambda body, count: "7" if count <= 50 else (401, error("no"))
    assert run(score_command(tmp_path, server, 100)) == 2
    assert "status 401" in capfd.readouterr().err
    server.reply = lambda body, count: "7"
    server.seen.clear()
    assert run(score_command(tmp_path, server, 100)) == 0 and len(server.seen) == 50


@pytest.mark.parametrize("how", ["--as-judge", "--gold"])
def test_an_evaluation_that_broke_pays_for_nothing_twice(
    how: str, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reward_model: Path
) -> None:
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    rows = [{"prompt": f"{n}?", "chosen": f"{n}!", "rejected": "no"} for n in range(20)]
    Path("pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    Path("judge.yaml").write_text(
        json.dumps({"endpoint": {"url": f"http://127.0.0.1:{server.server_port}/v1", "model": "m"}})
    )
    model = f"http://127.0.0.1:{server.server_port}/v1#m" if how == "--as-judge" else str(reward_model)
    words = ["evaluate", model, "pairs.jsonl", how, *(["judge.yaml"] if how == "--gold" else [])]
    answer = "(A)" if how == "--as-judge" else "7"
    server.reply = lambda body, count: answer if count <= 20 else (401, error("no"))
    assert run(words) == 2
    server.reply = lambda body, count: answer
    server.seen.clear()
    assert run(words) == 0 and len(server.seen) == 20
    assert not list((tmp_path / "cache" / "judging").iterdir())


@pytest.mark.parametrize("code", [502, 429, "server_error"])
def test_a_model_that_failed_while_it_wrote_is_asked_again(server: Server, code: int | str) -> None:
    """Gateways send status 200 then, with the error inside the choice."""
    failed = completion("Sco", "error")
    failed["choices"][0]["error"] = {"code": code, "message": "Provider returned error"}
    server.reply = lambda body, count: (200, failed) if count == 1 else "Score: 7"
    assert client(server).reply(asks("How good is it?")[0]).text == "Score: 7" and len(server.seen) == 2


def test_one_question_that_the_server_cannot_answer_does_not_end_the_others(server: Server) -> None:
    server.reply = lambda body, count: (500, "oh") if body["messages"][0]["content"] == "3" else "yes"
    replies = dict(client(server, attempts=1).replies(asks(*map(str, range(9)))))
    assert [n for n, reply in replies.items() if reply.text != "yes"] == [3] and "server failed" in replies[3].why


@pytest.mark.parametrize(
    ("status", "answer", "step", "says"),
    [
        (
            429,
            error("You exceeded your current quota, please check your plan.", code="insufficient_quota"),
            ErrorAction.stop,
            "credit",
        ),
        (
            429,
            error("Your account is suspended, please check your plan.", type="exceeded_current_quota_error"),
            ErrorAction.stop,
            "credit",
        ),
        (429, error("余额不足或无可用资源包,请充值。", code="1113"), ErrorAction.stop, "credit"),
        (402, error("Insufficient Balance", type="unknown_error"), ErrorAction.stop, "credit"),
        (
            400,
            error("Your credit balance is too low to access the Anthropic API.", type="invalid_request_error"),
            ErrorAction.stop,
            "credit",
        ),
        (
            429,
            [{"error": {"code": 429, "message": "You exceeded your current quota. Please retry in 34s."}}],
            ErrorAction.wait,
            "429",
        ),
        (529, error("Overloaded", type="overloaded_error"), ErrorAction.wait, "529"),
        (503, error("Loading model", type="unavailable_error"), ErrorAction.wait, "503"),
        (502, "<html>Bad Gateway</html>", ErrorAction.again, "server failed"),
        (
            400,
            error("Output data may contain inappropriate content.", code="data_inspection_failed"),
            ErrorAction.skip,
            "filtered",
        ),
        (400, error("系统检测到输入或生成内容可能包含不安全或敏感内容。", code="1301"), ErrorAction.skip, "filtered"),
        (
            403,
            error("openai/m requires moderation on OpenAI. Your input was flagged.", code=403),
            ErrorAction.skip,
            "filtered",
        ),
        (
            400,
            error("prompt is too long: 210000 tokens > 200000 maximum", type="invalid_request_error"),
            ErrorAction.skip,
            "too long",
        ),
        (413, "", ErrorAction.skip, "too long"),
        (
            400,
            error("'messages' must contain the word 'json' in some form"),
            ErrorAction.skip,
            "refused with status 400",
        ),
        (401, error("Incorrect API key provided", code="invalid_api_key"), ErrorAction.stop, "MY_KEY"),
        (
            400,
            [{"error": {"code": 400, "message": "API key not valid. Please pass a valid API key."}}],
            ErrorAction.stop,
            "MY_KEY",
        ),
        (400, error("Model Not Exist", type="invalid_request_error"), ErrorAction.stop, "name of the model"),
        (
            400,
            {"object": "error", "message": "Invalid model: m", "type": "invalid_model"},
            ErrorAction.stop,
            "name of the model",
        ),
        (
            403,
            error("Project `p` does not have access to model `m`", code="model_not_found"),
            ErrorAction.stop,
            "name of the model",
        ),
        (404, {"detail": "Not Found"}, ErrorAction.stop, "address"),
        (307, "", ErrorAction.stop, "address"),
    ],
)
def test_errors_of_published_apis(status: int, answer: Any, step: ErrorAction, says: str) -> None:
    found, why = classify_api_error(status, answer, "MY_KEY")
    assert found is step and says in why


# --- waiting ----------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("headers", "seconds"),
    [
        ({"retry-after": "20"}, 20),
        ({"retry-after": "1.5"}, 1.5),
        ({"retry-after-ms": "250", "retry-after": "1"}, 0.25),
        ({"retry-after": "Wed, 21 Oct 2015 07:28:00 GMT"}, 0),
        ({"retry-after": "soon"}, None),
        ({"retry-after": "nan"}, None),
        ({"retry-after": "-3"}, None),
        ({}, None),
    ],
)
def test_how_long_a_server_asks_to_wait(headers: dict[str, str], seconds: float | None) -> None:
    assert parse_retry_after(headers) == (None if seconds is None else pytest.approx(seconds))
    later = format_datetime(datetime.now(UTC) + timedelta(minutes=10), usegmt=True)
    assert parse_retry_after({"retry-after": later}) == pytest.approx(600, abs=30)


@pytest.mark.parametrize("status", [429, 503, 529])
def test_a_busy_server_is_waited_for_and_that_is_said(
    status: int, server: Server, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """However often it says so, and without asking in between."""
    monkeypatch.setattr("preftune.judges.client.NOTICE_INTERVAL", NEVER)
    times: list[float] = []
    server.reply = lambda body, count: (
        times.append(time.monotonic()) or ((status, error("slow down"), {"retry-after": "0.1"}) if count < 9 else "yes")
    )
    assert client(server, attempts=1).reply(asks("q")[0]).text == "yes"
    assert min(b - a for a, b in itertools.pairwise(times)) >= 0.1
    assert capfd.readouterr().err.count(f"the model is busy (status {status}): waiting") == 1


def test_a_server_that_asks_to_wait_for_hours_ends_the_work_in_one_line(server: Server) -> None:
    server.reply = lambda body, count: (429, error("daily limit"), {"retry-after": "41353"})
    with pytest.raises(UserError, match=r"status 429: daily limit; it would take 11:29:13 .* saved"):
        client(server).reply(asks("q")[0])


def test_a_stop_while_a_server_is_busy_ends_at_once(server: Server) -> None:
    server.reply = lambda body, count: (429, error("slow down"), {"retry-after": str(NEVER)}) if count > 2 else "yes"
    start = time.monotonic()
    stop = lambda: len(server.seen) > 2
    assert len(dict(client(server, parallel=1).replies(asks(*"abcdef"), stop))) == 2
    assert time.monotonic() - start < NEVER / 2


def test_a_model_that_thinks_longer_than_the_timeout_gets_more_time(
    server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise every attempt would be paid for in vain. Later questions have the time at once."""
    own, allowed = asyncio.timeout, list[float]()

    def timeout(seconds: float) -> asyncio.Timeout:
        allowed.append(seconds)
        return own(0 if len(allowed) < 3 else NEVER)

    monkeypatch.setattr(asyncio, "timeout", timeout)
    server.reply = lambda body, count: "yes"
    model = client(server, timeout=0.4, parallel=1)
    assert [reply.text for _, reply in model.replies(asks("a", "b", "c"))] == ["yes"] * 3
    assert allowed == [0.4, 0.8, 1.6, 1.6, 1.6]


# --- settings ---------------------------------------------------------------------------------------------------------------------


def test_settings_that_a_reasoning_model_refuses_are_left_out_from_then_on(server: Server) -> None:
    """The errors are those of OpenAI's o-series and GPT-5."""

    def reply(body: Any, count: int) -> Any:
        if "max_tokens" in body:
            text = "Unsupported parameter: 'max_tokens' is not supported with this model. Use 'max_completion_tokens' instead."
            return 400, error(text, type="invalid_request_error", param="max_tokens", code="unsupported_parameter")
        if "temperature" in body:
            text = "Unsupported value: 'temperature' does not support 0.0 with this model. Only the default (1) value is supported."
            return 400, error(text, type="invalid_request_error", param="temperature", code="unsupported_value")
        return "yes"

    server.reply = reply
    model = client(server, parallel=1, max_tokens=77)
    assert [reply.text for _, reply in model.replies(asks(*"abc"))] == ["yes"] * 3
    assert len(server.seen) == 5, "two refusals in the whole run"
    assert server.seen[-1] == {"model": "m", "messages": asks("c")[0], "max_completion_tokens": 77}


def test_too_many_tokens_asked_for_is_no_refusal_of_the_setting(server: Server) -> None:
    server.reply = lambda body, count: (
        400,
        error("max_tokens is too large: 512. This model supports at most 100.", param="max_tokens"),
    )
    assert client(server).reply(asks("q")[0]).why == "too long for the model" and len(server.seen) == 1


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("<think>a</think>\n\nb", "b"),
        ("a\n</think>\nb", "b"),
        ([{"type": "thinking", "thinking": [{"type": "text", "text": "a"}]}, {"type": "text", "text": "b"}], "b"),
        ("Write `<think>` first.", "Write `<think>` first."),
    ],
)
def test_thoughts_are_no_answer(content: Any, text: str) -> None:
    found = parse_chat_completion(completion(content, reasoning_content="c"))
    assert found is not None and (found.text, found.why) == (text, "")


# --- proxies ----------------------------------------------------------------------------------------------------------------------


@pytest.fixture
def proxy(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """What a proxy, which the environment names, is asked for. It answers for every host itself."""
    asked: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            asked.append(f"POST {self.path}")
            self.rfile.read(int(self.headers["content-length"]))
            data = json.dumps(completion("through the proxy")).encode()
            self.send_response(200)
            self.send_header("content-length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        def do_CONNECT(self) -> None:
            asked.append(f"CONNECT {self.path}")
            self.send_error(403)

        def log_message(self, *words: Any) -> None:
            pass

    with running(ThreadingHTTPServer(("127.0.0.1", 0), Handler)) as server:
        for name in ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"):
            monkeypatch.setenv(name, f"http://me:{SECRET}@127.0.0.1:{server.server_port}")
        for name in ("ALL_PROXY", "all_proxy", "NO_PROXY", "no_proxy"):
            monkeypatch.delenv(name, raising=False)
        yield asked


def test_proxies_of_the_environment_are_used(proxy: list[str], server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """For http and https, but not for the hosts in NO_PROXY, and never for this machine itself."""
    ask = lambda url: ChatClient(EndpointConfig(url=url, model="m", attempts=1)).reply(asks("q")[0]).text
    assert ask("http://judge.invalid/v1") == "through the proxy" and proxy == [
        "POST http://judge.invalid/v1/chat/completions"
    ]
    with pytest.raises(UserError, match="does not answer") as failed:
        ask("https://judge.invalid/v1")
    assert proxy[1:] == ["CONNECT judge.invalid:443"] and SECRET not in str(failed.value)
    assert ask(f"http://127.0.0.1:{server.server_port}/v1") == "7"
    monkeypatch.setenv("NO_PROXY", "0.0.0.0")
    server.reply = lambda body, count: "without it"
    assert ask(f"http://0.0.0.0:{server.server_port}/v1") == "without it" and len(proxy) == 2


@pytest.mark.parametrize(
    ("message", "kept"),
    [
        (
            "Unsupported value: 'temperature' does not support 0. Only the default (1) value is supported.",
            {"max_tokens": 9},
        ),
        ("Unrecognized request argument supplied: temperature", {"max_tokens": 9}),
        ("invalid temperature: only 1 is allowed for this model", {"max_tokens": 9}),
        ("temperature: Extra inputs are not permitted", {"max_tokens": 9}),
        ("Unknown parameter: 'max_tokens'.", {"max_completion_tokens": 9, "temperature": 0}),
        ("max_tokens must be at most 4096", None),
        ("This model's maximum context length is 4096 tokens", None),
    ],
)
def test_a_setting_that_a_model_refuses_is_left_out(message: str, kept: dict[str, int] | None) -> None:
    assert drop_rejected_setting({"max_tokens": 9, "temperature": 0}, {"error": {"message": message}}) == kept
