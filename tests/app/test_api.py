"""The HTTP API: the examples of its page run, tokens open it and nothing else does, and errors say what to do."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, select, update
from starlette.testclient import TestClient

from preftune.app import api
from preftune.app.app import create_app
from preftune.app.security import MAX_API_REQUEST_BYTES, RateLimiter
from preftune.cli.main import run
from preftune.feedback import people
from preftune.feedback.schema import persons
from preftune.feedback.schema import tokens as tokens_table
from tests.app.test_app import PASSWORD, add_pairs, client, engine, fields, runs
from tests.servers import serving
from tests.test_architecture import ROOT

__all__ = ["client", "engine", "runs"]
PAIR = {"prompt": "Say hello.", "responses": [{"text": "Hello!"}, {"text": "What?"}]}


@pytest.fixture
def program(engine: Engine, client: Callable[..., TestClient]) -> TestClient:
    """A program with a token: it sends no cookie and no Origin."""
    page = client("admin").post("/api/tokens", data={"name": "nightly export"}).text
    (token,) = re.findall(r'value="(preftune_[^"]+)"', page)
    return TestClient(client().app, headers={"Authorization": f"Bearer {token}"})


@pytest.fixture
def served(engine: Engine) -> Iterator[str]:
    """The address of the app."""
    with serving(create_app(engine)) as address:
        yield address


@pytest.mark.skipif(not shutil.which("curl"), reason="needs curl")
def test_the_examples_of_the_documentation_run(
    engine: Engine, served: str, client: Callable[..., TestClient], tmp_path: Path
) -> None:
    client("admin")
    admin = people.find_first_admin(engine)
    assert admin
    token = people.create_api_token(engine, "docs", admin)
    page = (
        (ROOT / "docs" / "reference" / "http-api.md")
        .read_text(encoding="utf-8")
        .replace("http://127.0.0.1:8000", served)
    )
    examples = lambda language: "".join(re.findall(rf"^```{language}\n(.*?)^```", page, re.DOTALL | re.MULTILINE))

    def printed(*command: str) -> str:
        environment = {**os.environ, "PREFTUNE_TOKEN": token, "no_proxy": "*"}
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout

    making_a_token = "export PREFTUNE_TOKEN=$(preftune feedback token my-script)\n"
    assert making_a_token in examples("bash")
    said = printed("bash", "-ec", examples("bash").replace(making_a_token, ""))
    assert '"name":"greetings"' in said and '"added":1' in said
    worker = client("annotator", "Kim")
    address, hidden = fields(worker.get("/").text)
    worker.post(address, data={**hidden, "choice": "a"})
    assert printed(sys.executable, "-c", examples("python")) == "1 judgements\n"


def test_judgements_come_page_by_page_and_only_new_ones(
    engine: Engine, client: Callable[..., TestClient], program: TestClient
) -> None:
    add_pairs(engine, 5)
    worker = client("annotator", "Kim")
    for _ in range(5):
        address, hidden = fields(worker.get("/").text)
        worker.post(address, data={**hidden, "choice": "a"})
    worker.post("/undo")
    lines = lambda **query: [
        json.loads(line) for line in program.get("/api/v1/judgements", params=query).text.splitlines()
    ]
    every = lines()
    assert [one["id"] for one in every] == [1, 2, 3, 4, 5, 6] and every[0]["annotator"] == "Kim"
    assert every[5]["assignment"] == every[4]["assignment"] and every[5]["value"] is None, "taken back"
    assert every[0]["responses"][every[0]["value"]["winner"]]["text"] in ("first answer", "second answer")
    assert lines(limit=2) + lines(since=2, limit=2) + lines(since=4) == every and lines(since=6) == []
    assert lines(task=1) == every


def test_tasks_are_made_and_filled_from_any_format(program: TestClient, tmp_path: Path) -> None:
    assert program.post("/api/v1/tasks", json={"name": "t", "kind": "pair", "overlap": 3}).status_code == 201
    assert program.post("/api/v1/tasks", json={"name": "t", "overlap": 2}).json() == {
        "id": 1, "name": "t", "kind": "pair", "items": 0, "overlap": 2, "judgements": 0, "needed": 0,
    }  # fmt: skip
    bodies = [
        json.dumps(PAIR),
        json.dumps([PAIR, {**PAIR, "prompt": "again"}]),
        "prompt,chosen,rejected\nWhy?,Because.,No.\n",
    ]
    answers = [program.post("/api/v1/tasks/1/items", content=body).json() for body in bodies]
    assert [(one["added"], one["known"]) for one in answers] == [(1, 0), (1, 1), (1, 0)]
    assert program.get("/api/v1/tasks").json()[0]["items"] == 3


def test_records_are_those_of_the_export(
    engine: Engine,
    client: Callable[..., TestClient],
    program: TestClient,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    add_pairs(engine, 2)
    worker = client("annotator", "Kim")
    assert program.get("/api/v1/records").text == ""
    address, hidden = fields(worker.get("/").text)
    worker.post(address, data={**hidden, "choice": "a"})
    assert run(["feedback", "export", str(tmp_path / "out.jsonl"), "--project", str(tmp_path / "project")]) == 0
    assert program.get("/api/v1/records").text == (tmp_path / "out.jsonl").read_text()
    assert "chosen" in program.get("/api/v1/records", params={"to": "trl", "task": 1}).json()


@pytest.mark.parametrize(
    ("method", "address", "sent", "status", "where"),
    [
        ("POST", "tasks", {"json": {"name": "x", "kind": "pairs"}}, 400, "task"),
        ("POST", "tasks", {"json": {"name": "x", "colour": "red"}}, 422, "colour"),
        ("POST", "tasks", {"json": {"name": "x", "overlap": 0}}, 422, "overlap"),
        ("POST", "tasks", {"content": "{"}, 422, ""),
        ("POST", "tasks/1/items", {"content": '{"a": 1}\n'}, 400, "body.jsonl"),
        ("POST", "tasks/1/items", {"content": ""}, 400, "body"),
        ("POST", "tasks/9/items", {"content": json.dumps(PAIR)}, 404, ""),
        ("POST", "tasks/1/items", {"content": b"x" * (MAX_API_REQUEST_BYTES + 1)}, 413, "body"),
        ("GET", f"judgements?limit={api.MAX_JUDGEMENTS_PER_RESPONSE + 1}", {}, 422, "limit"),
        ("GET", "records?aggregate=best", {}, 422, "aggregate"),
        ("GET", "nowhere", {}, 404, ""),
        ("DELETE", "tasks", {}, 405, ""),
    ],
)
def test_errors_are_json_that_says_what_where_and_how_to_fix_it(
    engine: Engine, program: TestClient, method: str, address: str, sent: dict[str, Any], status: int, where: str
) -> None:
    add_pairs(engine)
    answer = program.request(method, f"/api/v1/{address}", **sent)
    said = answer.json()
    assert (
        answer.status_code == status
        and set(said) == {"what", "where", "fix"}
        and said["what"]
        and where in said["where"]
    )
    assert "/tmp" not in answer.text


def test_a_token_works_until_it_is_revoked_or_its_maker_leaves(
    engine: Engine, client: Callable[..., TestClient], program: TestClient
) -> None:
    admin = client("admin", "second")
    assert program.get("/api/v1/tasks").status_code == 200
    with engine.connect() as connection:
        row = connection.execute(select(tokens_table)).one()
    assert row.used and program.headers["authorization"][7:] not in str(row), "only its hash is stored"
    assert "nightly export" in (page := admin.get("/api").text) and program.headers["authorization"][7:] not in page
    with engine.begin() as connection:
        connection.execute(update(persons).where(persons.c.name == "admin").values(role="viewer"))
    assert program.get("/api/v1/tasks").status_code == 401
    with engine.begin() as connection:
        connection.execute(update(persons).where(persons.c.name == "admin").values(role="admin"))
    assert program.get("/api/v1/tasks").status_code == 200
    admin.post(f"/api/tokens/{row.id}/revoke")
    answer = program.get("/api/v1/tasks")
    assert answer.status_code == 401 and "API access" in answer.json()["fix"]


def test_a_signed_in_browser_is_no_program(client: Callable[..., TestClient]) -> None:
    """So no page of another site can use the API through the browser of an administrator."""
    admin = client("admin")
    for headers in ({}, {"Origin": "http://evil.example"}):
        assert admin.post("/api/v1/tasks", json={"name": "x"}, headers=headers).status_code == 401


def test_a_program_that_asks_without_end_is_slowed_down(program: TestClient) -> None:
    program.app.state.api_requests = RateLimiter(3, 60)  # type: ignore[attr-defined]
    answers = [program.get("/api/v1/tasks") for _ in range(4)]
    assert [one.status_code for one in answers] == [200, 200, 200, 429] and "Wait a minute" in answers[3].json()["what"]


def test_the_command_line_invites_lists_and_makes_tokens(
    tmp_path: Path, engine: Engine, client: Callable[..., TestClient], capsys: pytest.CaptureFixture[str]
) -> None:
    project = str(tmp_path / "project")
    assert (
        run(["feedback", "token", "export", "--project", project]) == 2
        and "no administrator yet" in capsys.readouterr().err
    )
    client("admin")
    assert (
        run(
            [
                "feedback",
                "invite",
                "Ann",
                "Bo",
                "--project",
                project,
                "--role",
                "viewer",
                "--address",
                "https://team.example/",
            ]
        )
        == 0
    )
    links = re.findall(r"^(\w+): https://team.example(/join/\S+)$", capsys.readouterr().out, re.MULTILINE)
    assert [name for name, _ in links] == ["Ann", "Bo"]
    assert client().post(links[0][1], data={"password": PASSWORD}).status_code == 200
    assert run(["feedback", "invite", "Ann", "--project", project]) == 2 and "already" in capsys.readouterr().err
    assert (
        run(["feedback", "invite", "Ann", "Cy", "--again", "--project", project]) == 2
        and "'Cy'" in capsys.readouterr().err
    )
    assert run(["feedback", "invite", "Ann", "--again", "--project", project]) == 0
    capsys.readouterr()
    assert run(["feedback", "people", project]) == 0 and re.search(r"Bo +│ viewer .* invited", capsys.readouterr().out)
    assert run(["feedback", "token", "export", "--project", project]) == 0
    printed = capsys.readouterr()
    (token,) = printed.out.split()  # so that PREFTUNE_TOKEN=$(preftune feedback token NAME) works
    assert "Store it now" in printed.err
    who = people.authenticate_api_token(engine, token)
    assert who == people.Person(1, "admin", "admin", "en")
    assert (
        run(["feedback", "token", "export", "--revoke", "--project", project]) == 0
        and people.authenticate_api_token(engine, token) is None
    )
