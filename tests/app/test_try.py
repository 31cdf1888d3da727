"""Talk with a new model beside the old one, with and without script, and keep what is better."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from html import unescape
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.app import try_model
from preftune.app.accounts import SESSION_COOKIE
from preftune.app.app import create_app
from preftune.errors import UserError
from preftune.feedback import people
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.export import aggregate_annotations
from preftune.feedback.models import extract_model_comparisons
from preftune.judges.completion import CUT, Reply
from preftune.serving.backends import Turns, Waiting
from tests.app.test_app import client, engine, runs  # noqa: F401  (fixtures)
from tests.app.test_compare import made
from tests.servers import serving
from tests.waiting import wait


class Model:
    """Says what it was told last, and how many turns it was given."""

    def __init__(self, name: str) -> None:
        self.name = name

    def replies(self, turns: Turns, temperature: float = 0.7) -> Iterator[Reply]:
        if turns[-1]["content"] == "fail":
            raise UserError("the memory ran out")
        yield Waiting("", doing="load")
        yield Reply(self.name)
        yield Reply(
            f"{self.name} heard **{turns[-1]['content']}** after {len(turns)} turns at {temperature}",
            CUT if "new" in self.name else "",
        )


@pytest.fixture(autouse=True)
def run(runs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    made(runs, str)
    monkeypatch.setattr(
        try_model, "get_backend", lambda word: (word, Model("new" if word.endswith("final") else "old"))
    )


def remembered(page: str) -> dict[str, str]:
    """The fields of the form for the next message."""
    form = page[page.index('action="/try"') :]
    return {name: unescape(value) for name, value in re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form)}


def test_both_answer_without_script_and_the_better_answer_is_kept(
    client: Callable[..., TestClient], engine: Engine
) -> None:
    admin = client("admin")
    page = admin.get("/try", params={"run": "mine"}).text
    page = admin.post("/try", data={**remembered(page), "message": "Hi", "system": "Be kind.", "temperature": "0"}).text
    assert (
        all(f"{name} heard <strong>Hi</strong> after 2 turns at 0.0" in page for name in ("old", "new"))
        and page.count("Cut here") == 1
    )
    kept = admin.post(
        "/try/better", data={**remembered(page), "system": "Be kind.", "temperature": "0", "chosen": "0"}
    ).text
    assert "Saved as a vote" in kept
    said, _ = load_valid_annotations(engine)
    (record,) = aggregate_annotations(said)[0]
    assert [response.text.split()[0] for response in record.responses][said[0].value["winner"]] == "old"
    assert not extract_model_comparisons(said), "who knew the models ranks none"
    page = admin.post("/try", data={**remembered(kept), "message": "And you?", "system": "Be kind."}).text
    assert page.count("</strong> after 4 turns") == 2 and "old heard <strong>Hi" in page


def test_a_talk_goes_on_with_the_new_answer_where_none_is_chosen(client: Callable[..., TestClient]) -> None:
    admin = client("admin")
    page = admin.post("/try", data={"run": "mine", "message": "one"}).text
    page = admin.post("/try", data={**remembered(page), "message": "two"}).text
    assert [turn["content"].split()[0] for turn in json.loads(remembered(page)["turns"])] == ["one", "new", "two"]


def test_answers_come_as_they_are_written(client: Callable[..., TestClient]) -> None:
    admin = client("admin")
    lines = [
        json.loads(line) for line in admin.post("/try/words", data={"run": "mine", "message": "Hi"}).text.splitlines()
    ]
    assert (
        [line["side"] for line in lines] == [0, 0, 0, 0, 1, 1, 1, 1] and lines[1]["text"] == "old" and lines[-1]["cut"]
    )
    assert lines[0] == {"side": 0, "waiting": "load"}
    failed = admin.post("/try/words", data={"run": "mine", "message": "fail"}).text
    assert json.loads(failed) == {"error": "the memory ran out"}


def test_only_administrators_talk_with_models_by_name(client: Callable[..., TestClient]) -> None:
    for role in ("annotator", "viewer"):
        assert client(role).post("/try/words", data={"run": "mine", "message": "Hi"}).status_code == 403
    admin = client("admin")
    assert admin.post("/try", data={"run": "mine", "turns": "[1]"}).status_code == 422
    assert admin.get("/try", params={"run": "../x"}).status_code == 404


def test_in_a_browser_the_talk_goes_on_in_the_same_page(engine: Engine, runs: Path, browser: Any) -> None:
    from tests.browser import AXE, barriers

    with serving(create_app(engine, runs=runs)) as address:
        browser.get(f"{address}/sign-in")
        token = people.accept_invitation(
            engine, people.invite_person(engine, "Kim", "admin"), "Kim", "long enough for a test"
        )
        browser.add_cookie({"name": SESSION_COOKIE, "value": token})
        browser.get(f"{address}/try?run=mine")
        browser.execute_script("window.same = true")
        browser.get_log("browser")  # what other pages said
        shown = lambda: browser.execute_script("return document.querySelector('#talk').innerText")
        for number, message in enumerate(("Hi", "And you?"), 1):
            browser.find_element("name", "message").send_keys(message)
            browser.find_element("css selector", "#message button.main").click()
            wait(
                lambda number=number: (
                    shown().count(f"after {2 * number - 1} turns") == 2 and "This answer is better" in shown()
                )
            )
        assert not AXE.exists() or barriers(browser) == {}
        browser.find_elements("css selector", "#answers button")[0].click()
        wait(lambda: "Saved as a vote" in shown())
        assert browser.execute_script("return window.same") and browser.get_log("browser") == []
    assert len(load_valid_annotations(engine)[0]) == 1
