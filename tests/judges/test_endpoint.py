"""A judge behind HTTP, asked over a real socket: order kept, stumbles asked again, hangs and nonsense one line, the key never shown."""

from __future__ import annotations

import base64
import contextlib
import json
import logging
import socketserver
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from pydantic import ValidationError

from preftune.cli.main import run
from preftune.config.judge import EndpointConfig
from preftune.data.records import Example, Message, Response
from preftune.errors import UserError
from preftune.judges.endpoint import EndpointJudge
from tests.servers import nobody
from tests.waiting import NEVER

SECRET = "sk-not-to-be-seen"


class Server(ThreadingHTTPServer):
    """Answers with what `reply` makes of a request's body: (status, content) or (status, content, headers), or the content alone.

    Text is a model's whole answer, anything else but bytes is JSON.
    """

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.reply: Any = lambda body, count: (200, "7")
        self.seen: list[dict[str, Any]] = []
        self.headers: list[Any] = []
        self.lock = threading.Lock()

    def handle_error(self, *_: Any) -> None:
        """Nothing: clients that hang up are a part of these tests."""


class _Handler(BaseHTTPRequestHandler):
    server: Server

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["content-length"])))
        with self.server.lock:
            self.server.seen.append(body)
            self.server.headers.append((self.path, dict(self.headers)))
            count = len(self.server.seen)
        found = self.server.reply(body, count)
        status, data, *more = found if isinstance(found, tuple) else (200, found)
        data = {"choices": [{"message": {"content": data}, "finish_reason": "stop"}]} if isinstance(data, str) else data
        data = data if isinstance(data, bytes) else json.dumps(data).encode()
        self.send_response(status)
        for name, value in more[0].items() if more else ():
            self.send_header(name, value)
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def log_message(self, *words: Any) -> None:
        pass


def judge(server: Server, **changes: Any) -> EndpointJudge:
    return EndpointJudge(EndpointConfig(url=f"http://127.0.0.1:{server.server_port}/v1", model="m", **changes))


RECORDS = [
    Example(
        (Message("user", f"Question {i} {{response}}"),),
        tuple(Response(f"{10 * i + k}") for k in range(3)),
        where=f"f.jsonl:{i}",
    )
    for i in range(6)
]


def test_scores_stand_by_their_responses_whatever_comes_back_first(server: Server) -> None:
    def reply(body: Any, count: int) -> tuple[int, str]:
        question = body["messages"][0]["content"]
        number = int(question.partition("[response]\n")[2].split()[0])
        time.sleep(0.02 * (count % 3))
        return 200, f"Score: {number}"

    server.reply = reply
    assert judge(server, lowest=0, highest=60)(RECORDS) == [[float(r.text) for r in e.responses] for e in RECORDS]
    assert len(server.seen) == 18
    assert all(body["model"] == "m" and body["temperature"] == 0 for body in server.seen)
    assert all("{response}\n" in body["messages"][0]["content"] for body in server.seen), "braces in a text are its own"
    EndpointJudge(EndpointConfig(url=f"http://127.0.0.1:{server.server_port}/v1/chat/completions", model="m"))(
        RECORDS[:1]
    )
    assert all(path == "/v1/chat/completions" for path, _ in server.headers)


def test_a_server_that_stumbles_is_asked_again(server: Server) -> None:
    server.reply = lambda body, count: (503 if count < 3 else 200, "4")
    assert judge(server)([Example("q", (Response("a"),))]) == [[4.0]]
    assert len(server.seen) == 3


@pytest.mark.parametrize(
    ("reply", "says"),
    [
        (lambda body, count: (401, b"who are you"), "Set OPENAI_API_KEY"),
        (lambda body, count: b"<html>", "not a chat completion"),
        (lambda body, count: b'{"choices": [{}]}', "not a chat completion"),
        (
            lambda body, count: (
                404,
                {"error": {"message": "The model `m` does not exist", "code": "model_not_found"}},
            ),
            "name of the model",
        ),
        (lambda body, count: (400, {"error": {"message": f"API key not valid: {SECRET}"}}), "Set OPENAI_API_KEY"),
        (
            lambda body, count: (429, {"error": {"message": "You exceeded your quota", "code": "insufficient_quota"}}),
            "Add credit",
        ),
        (lambda body, count: (500, b"oh"), "status 500"),
    ],
)
def test_what_is_no_score_is_one_line(server: Server, reply: Any, says: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", SECRET)
    server.reply = reply
    with pytest.raises(UserError) as error:
        judge(server, attempts=2)(RECORDS[:1])
    assert says in str(error.value) and SECRET not in str(error.value)


def test_a_hanging_server_does_not_hang_the_run(server: Server) -> None:
    gate = threading.Event()
    server.reply = lambda body, count: gate.wait(NEVER) and (200, "1")
    start = time.monotonic()
    with pytest.raises(UserError, match=r"the judge does not answer.*saved"):
        judge(server, timeout=0.2, attempts=2)(RECORDS[:1])
    gate.set()
    assert time.monotonic() - start < NEVER / 2


def test_nobody_there_is_one_line() -> None:
    with nobody() as port, pytest.raises(UserError, match="does not answer"):
        EndpointJudge(EndpointConfig(url=f"http://127.0.0.1:{port}/v1", model="m", attempts=1))(RECORDS[:1])


def test_the_key_goes_to_the_server_and_nowhere_else(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("OPENAI_API_KEY", raising=False)
    judge(server)(RECORDS[:1])
    assert all("authorization" not in {k.lower() for k in headers} for _, headers in server.headers)
    server.headers.clear()
    monkeypatch.setenv("MY_KEY", SECRET)
    one = judge(server, key_from="MY_KEY")
    one(RECORDS[:1])
    assert all(
        {k.lower(): v for k, v in headers.items()}["authorization"] == f"Bearer {SECRET}"
        for _, headers in server.headers
    )
    assert SECRET not in repr(one.config)


@pytest.mark.parametrize(
    ("reply", "score"),
    [
        ("7", 7),
        (" 7.\n", 7),
        ("**7**", 7),
        ("8/10", 8),
        ("3/10", 3),
        ("I give it 8/10.", 8),
        ("7 out of 10", 7),
        ("[[6.5]]", 6.5),
        ("Between 1 and 10: helpful 2? No, so [[6.5]]", 6.5),
        ("Score: 4", 4),
        ("Score: 4 (scale 1-10)", 4),
        ("**Rating:** 9/10, since it is polite to all 3", 9),
        ('{"score": 7}', 7),
        ("评分：8", 8),
        ("<think>Is it 2 or 3? Score: 3?</think>5", 5),
        ("99999", None),
        ("0", None),
        ("-3", None),
        ("4/5", None),
        ("Score: 4/5", None),
        ("Score: 7 or 8", None),
        ("Score: 1-10", None),
        ("8/10 and 3/10", None),
        ("Score: 7\nScore: 3", None),
        ("It has 3 faults", None),
        ("no idea", None),
        ("", None),
    ],
)
def test_a_score_is_read_only_where_the_reply_states_one(server: Server, reply: str, score: float | None) -> None:
    server.reply = lambda body, count: (200, reply)
    assert judge(server)([Example("q", (Response("a"),))]) == [[score]]


def test_a_pattern_finds_the_score(server: Server) -> None:
    server.reply = lambda body, count: (200, "helpful 2? No, helpful 8, of 9")
    assert judge(server, pattern=r"helpful (\d+)")([Example("q", (Response("a"),))]) == [[8.0]]
    assert judge(server, pattern=r"\d+", highest=8.5)([Example("q", (Response("a"),))]) == [[None]]
    assert judge(server, pattern="No")([Example("q", (Response("a"),))]) == [[None]]
    with pytest.raises(UserError, match="pattern"):
        judge(server, pattern="(")


def test_a_judge_that_never_gives_a_score_is_an_error_after_ten_replies(server: Server) -> None:
    server.reply = lambda body, count: (200, "no idea")
    assert judge(server)(RECORDS[:3]) == [[None] * 3] * 3
    with pytest.raises(
        UserError,
        match=r"none of the judge's first 1[0-9] replies holds a score from 1 to 10; the last one is 'no idea'",
    ):
        judge(server)(RECORDS)


# ---- servers that never end


class Endless(socketserver.ThreadingTCPServer):
    """Sends `start`, then `piece` after every `pause` seconds until the client closes the connection."""

    daemon_threads = allow_reuse_address = True

    def __init__(self, start: bytes, piece: bytes, pause: float) -> None:
        super().__init__(("127.0.0.1", 0), _Endless)
        self.start, self.piece, self.pause, self.sent = start, piece, pause, 0


class _Endless(socketserver.BaseRequestHandler):
    server: Endless

    def handle(self) -> None:
        end = time.monotonic() + 30
        self.request.recv(65536)
        with contextlib.suppress(OSError):
            self.request.sendall(self.server.start)
            while time.monotonic() < end and self.server.sent < 256 << 20:
                self.request.sendall(self.server.piece)
                self.server.sent += len(self.server.piece)
                time.sleep(self.server.pause)


def fails(server: Endless, **changes: Any) -> tuple[str, float]:
    """The error of one question, and the seconds that it took."""
    threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
    begun = time.monotonic()
    with pytest.raises(UserError) as error:
        config = EndpointConfig(url=f"http://127.0.0.1:{server.server_address[1]}/v1", model="m", attempts=1, **changes)
        EndpointJudge(config)([Example("q", (Response("a"),))])
    server.shutdown()
    return str(error.value), time.monotonic() - begun


@pytest.mark.parametrize("start", [b"HTTP/1.1 200 OK\r\ncontent-length: 9000\r\n\r\n", b"HTTP/1.1 200 OK\r\nx-slow: "])
def test_a_server_that_sends_byte_after_byte_is_left_after_the_timeout(start: bytes) -> None:
    with Endless(start, b" ", 0.05) as server:
        message, seconds = fails(server, timeout=0.5)
    assert "no complete answer within 0.5 s" in message and seconds < NEVER / 2


def test_an_answer_without_end_is_not_read_whole() -> None:
    with Endless(b"HTTP/1.1 200 OK\r\n\r\n", b" " * (1 << 20), 0) as server:
        message, _ = fails(server, timeout=NEVER)
        assert "longer than 4,194,304 bytes" in message and server.sent < 100 << 20


def test_secrets_of_the_address_are_sent_and_not_shown(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "another")
    url = f"http://me:{SECRET}@127.0.0.1:{server.server_port}/v1?api_key={SECRET}"
    server.reply = lambda body, count: (403, b"no")
    with pytest.raises(UserError, match="status 403") as error:
        EndpointJudge(EndpointConfig(url=url, model="m"))(RECORDS[:1])
    assert SECRET not in str(error.value)
    path, headers = server.headers[0]
    assert path == f"/v1/chat/completions?api_key={SECRET}"
    assert {k.lower(): v for k, v in headers.items()}[
        "authorization"
    ] == f"Basic {base64.b64encode(f'me:{SECRET}'.encode()).decode()}"


def test_replies_without_a_score_count_again_after_a_stop() -> None:
    notes = [
        {"question": "a", "reply": "7", "score": 7.0, "why": ""},
        {"question": "b", "reply": "Hm.", "score": None, "why": "no number"},
    ]
    judge = EndpointJudge(EndpointConfig(url="http://127.0.0.1:1/v1", model="m"))
    with judge.saving(SimpleNamespace(notes=notes)):  # type: ignore[arg-type]
        assert judge.unscored == ["no number"]


@pytest.mark.parametrize("url", ["http://127.0.0.1:many/v1", "http://127.0.0.1:0/v1", "http:///v1", "127.0.0.1/v1"])
def test_an_address_that_cannot_be_one_is_refused(url: str) -> None:
    with pytest.raises(ValidationError, match="`url` must be a valid address"):
        EndpointConfig(url=url, model="m")


# ---- keys, also inside addresses, go to the server that they are for, and into no file, no page and no message


KEY, QUERY = "key-that-nobody-may-see", "query-that-nobody-may-see"
PRINCIPLES = str(Path(__file__).parents[2] / "recipes" / "principles.yml")


@pytest.mark.parametrize("broken", [False, True])
def test_no_command_writes_or_shows_a_key(
    broken: bool,
    server: Server,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    caplog: Any,
) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", KEY)
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.DEBUG)
    server.reply = lambda body, count: (
        (401, {"error": {"message": f"{KEY} is wrong, like {server.headers[-1]}"}}) if broken else "(A) 7"
    )
    url = f"http://127.0.0.1:{server.server_port}/v1?api_key={QUERY}"
    rows = [{"prompt": f"{n}?", "chosen": f"{n}!", "rejected": "no"} for n in range(12)]
    Path("pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    Path("other.jsonl").write_text(
        "".join(json.dumps({"prompt": f"{n}?", "completion": f"{n}!"}) + "\n" for n in range(12))
    )
    Path("judge.json").write_text(json.dumps({"endpoint": {"url": url, "model": "m", "pattern": "\\d"}}))
    Path("judge.json").rename("judge.yaml")
    model = f"{url}#m"
    commands = [
        ["score", "pairs.jsonl", "--judge", "judge.yaml", "--output", "scored.jsonl"],
        ["revise", "pairs.jsonl", "--model", model, "--principles", PRINCIPLES, "--output", "revised.jsonl"],
        ["label", "pairs.jsonl", "--model", model, "--principles", PRINCIPLES, "--output", "labelled.jsonl"],
        ["evaluate", model, "pairs.jsonl", "--as-judge", "--output", "evaluated"],
        ["compare", model, "other.jsonl", "--prompts", "other.jsonl", "--judge", model, "--output", "compared"],
    ]
    monkeypatch.setattr(Path, "unlink", lambda path, **how: None)  # what is under way stays
    for words in commands:
        assert run(words) == (2 if broken else 0), capfd.readouterr().err
    shown = capfd.readouterr()
    texts = {"shown": shown.out + shown.err, "logged": caplog.text}
    texts |= {
        str(path): path.read_text(errors="replace")
        for path in tmp_path.rglob("*")
        if path.is_file() and path.name != "judge.yaml"
    }
    assert len(texts) > 6 and not [name for name, text in texts.items() if KEY in text or QUERY in text]
    assert all(QUERY in path and headers["authorization"] == f"Bearer {KEY}" for path, headers in server.headers)
