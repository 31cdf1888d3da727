"""Models answer questions in the background, and their answers become blind pairs."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, select
from starlette.testclient import TestClient

from preftune.cli.main import run as main
from preftune.feedback.database import get_project_address, open_database
from preftune.feedback.schema import items, responses, tasks
from preftune.launch import background
from tests import tiny
from tests.app.forms import form_of
from tests.app.test_app import client, engine, runs  # noqa: F401  (fixtures)
from tests.app.test_upload import send, upload
from tests.judges.test_endpoint import Server
from tests.servers import running
from tests.waiting import NEVER, wait


@pytest.fixture
def server() -> Iterator[Server]:
    """Two models behind an API; each says its name's last letter."""
    with running(Server()) as found:
        found.reply = lambda body, count: (200, f"{body['messages'][-1]['content']} Yes, {body['model'][-1]}.")
        yield found


def texts(engine: Engine) -> dict[str, set[tuple[str, str]]]:
    with engine.connect() as connection:
        rows = connection.execute(select(items.c.prompt, responses.c.text, responses.c.model).join(responses)).all()
    found: dict[str, set[tuple[str, str]]] = {}
    for prompt, text, model in rows:
        found.setdefault(prompt if isinstance(prompt, str) else prompt[-1]["content"], set()).add((text, model))
    return found


@pytest.mark.long
def test_two_models_answer_in_the_background(
    client: Callable[..., TestClient], engine: Engine, server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:  # fmt: skip
    monkeypatch.setenv("MY_KEY", "sk-secret-one")
    monkeypatch.setenv("OPENAI_API_KEY", "sk-secret-two")
    admin, url = client("admin"), f"http://127.0.0.1:{server.server_port}/v1"
    form = {
        "questions": "What is tea?\nWho are you?",
        "name": "Tea",
        "overlap": "2",
        "model1": "other",
        "other1": f"{url}#model-a",
    }
    seen, answer = threading.Event(), server.reply
    server.reply = lambda body, count: seen.wait(NEVER) and answer(body, count)
    page = admin.post("/generate", data={**form, "key1": "MY_KEY", "model2": "other", "other2": f"{url}#model-b"})
    assert page.status_code == 200 and "You can close this page" in page.text
    seen.set()
    address = str(page.url)
    wait(lambda: re.search("wait to be judged|role=.alert", admin.get(address).text))
    text = admin.get(address).text
    assert "2 pairs of answers wait" in text and "Who are you? Yes, b." in text
    assert texts(engine) == {
        q: {(f"{q} Yes, {m}.", f"model-{m}") for m in "ab"} for q in ("What is tea?", "Who are you?")
    }
    with engine.connect() as connection:
        assert connection.execute(select(tasks.c.name, tasks.c.overlap)).all() == [("Tea", 2)]
    assert not re.search("model-[ab]", client("annotator").get("/judge").text)
    folder = next(Path(get_project_address(engine)).parent.glob("runs/answers-*"))
    assert "sk-secret" not in "".join(file.read_text() for file in folder.rglob("*") if file.is_file())
    assert {headers["authorization"] for _, headers in server.headers} == {
        "Bearer sk-secret-one",
        "Bearer sk-secret-two",
    }


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"questions": ""}, "there is no question yet"),
        ({"model1": ""}, "no model is chosen"),
        ({"other1": "sk-1234567"}, "there is no such model"),
        ({"key1": "sk-secret-one"}, "this is not the name of an environment variable"),
        ({"key1": "NOT_SET"}, "Preftune was started without this environment variable"),
        ({"other1": "http://127.0.0.1:9/v1"}, "the address does not say which model"),
        ({"overlap": "many"}, "this number cannot be used"),
    ],
)
def test_mistakes_are_said_before_anything_starts(
    client: Callable[..., TestClient], runs: Path, monkeypatch: pytest.MonkeyPatch, change: dict[str, str], said: str
) -> None:  # fmt: skip
    monkeypatch.setattr(background, "start", lambda *_: pytest.fail("a job was started"))
    form = {"questions": "What is tea?", "model1": "other", "other1": "http://127.0.0.1:9/v1#m"}
    answer = client("admin").post("/generate", data=form | change)
    assert answer.status_code == 400 and said in answer.text.replace("&#39;", "'") and not list(runs.glob("*"))
    if "questions" not in change:
        assert "What is tea?" in answer.text, "what was written is still there"


def test_one_command_does_the_same_with_one_model_and_a_table(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "questions.csv").write_text("question,team\nWhat is tea?,a\nWho are you?,b\n")
    words: list[Any] = [
        "--model",
        tiny.save(tmp_path / "model"),
        "--project",
        tmp_path / "project",
        "--output",
        tmp_path / "out",
    ]
    command = ["feedback", "generate", str(tmp_path / "questions.csv"), *map(str, words), "--max-new-tokens", "8"]
    assert main(command) == 0 and "2 pairs of answers added" in capsys.readouterr().out
    found = texts(open_database(str(tmp_path / "project")))
    assert {question: len(answers) for question, answers in found.items()} == {"What is tea?": 2, "Who are you?": 2}
    assert main(command) == 0 and "0 pairs of answers added" in capsys.readouterr().out, "nothing is done twice"


@pytest.mark.long
def test_a_model_writes_the_second_answer_to_questions_with_one(
    client: Callable[..., TestClient], engine: Engine, server: Server
) -> None:  # fmt: skip
    """The others are added at once, and all are one task. What a document says about a question keeps no answer apart."""
    admin, url = client("admin"), f"http://127.0.0.1:{server.server_port}/v1"
    admin.post("/facts", files={"files": ("opening.txt", "We are open from 8 to 18.")})
    both = "".join(
        f"Do you sell {one}?,We sell good {one}.,See our list of {one}.\n" for one in ("tea", "milk", "salt")
    )
    rows = f"Question,Reply from Jonas,Template\n{both}Are you open?,From 8 to 18.,\nWho are you?,,We are a shop.\n"
    page = upload(admin, rows, "week 2.csv")
    assert "2 questions have one answer" in page.text
    page = send(admin, page, action="second", overlap="2")
    assert (
        "The model writes a second answer to 2 questions." in page.text and "And which second model?" not in page.text
    )
    form = form_of(page.text, "/generate") | {"model1": "other", "other1": f"{url}#model-a"}
    address = str(admin.post("/generate", data=form).url)
    wait(lambda: re.search("wait to be judged|role=.alert", admin.get(address).text))
    found = texts(engine)
    assert found.pop("Do you sell tea?") == {
        ("We sell good tea.", "Reply from Jonas"),
        ("See our list of tea.", "Template"),
    }
    fallback = "I don't know that. I'll ask a colleague."  # what users get in place of the model's ungrounded answers
    assert {question: found[question] for question in ("Are you open?", "Who are you?")} == {
        "Are you open?": {("From 8 to 18.", "Reply from Jonas"), (fallback, "model-a")},
        "Who are you?": {("We are a shop.", "Template"), (fallback, "model-a")},
    }
    with engine.connect() as connection:
        assert connection.execute(select(tasks.c.name, tasks.c.overlap)).all() == [("week 2", 2)]
    assert "one answer" not in upload(admin, rows, "week 3.csv", task="1").text, "they have a second one now"


def test_a_model_whose_template_takes_no_system_turn_reads_facts_too(tmp_path: Path) -> None:
    (tmp_path / "tea.txt").write_text("Tea costs 3.")
    model = tiny.save(tmp_path / "model")
    (model / "chat_template.jinja").write_text(
        "{% if messages[0].role == 'system' %}{{ raise_exception('no') }}{% endif %}" + tiny.TEMPLATE
    )
    (tmp_path / "questions.csv").write_text("prompt,response\nHow much is tea?,Tea costs 3.\n")
    words = [
        "--facts",
        tmp_path / "tea.txt",
        "--model",
        model,
        "--project",
        tmp_path / "project",
        "--output",
        tmp_path / "out",
    ]
    words += ["--second", "--max-new-tokens", "8"]
    assert main(["feedback", "generate", str(tmp_path / "questions.csv"), *map(str, words)]) == 0
    assert list(texts(open_database(str(tmp_path / "project")))) == ["How much is tea?"]


def test_only_administrators_let_models_answer(client: Callable[..., TestClient]) -> None:
    for role in ("annotator", "viewer"):
        browser = client(role)
        assert browser.get("/generate").status_code == browser.post("/generate", data={}).status_code == 403
    assert client("admin").get("/generate", params={"job": "../project"}).status_code == 404


def test_a_password_of_the_database_goes_into_no_command(monkeypatch: pytest.MonkeyPatch) -> None:
    from sqlalchemy import create_engine

    monkeypatch.delenv("PGPASSWORD", raising=False)
    address = get_project_address(create_engine("postgresql+psycopg://me:secret@host:5433/name"))
    assert address == "postgresql://me@host:5433/name"
    monkeypatch.delenv("PGPASSWORD")
