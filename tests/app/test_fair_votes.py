"""Annotators are asked only what the lead chose, see every answer before they vote, and results do not overstate."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.app.evidence import preview_evidence
from preftune.data.records import Example
from preftune.data.retrieval import open_retriever
from preftune.feedback.images import to_stored_prompt
from preftune.feedback.new_items import Item, add_items, add_task
from tests.app.forms import form_of
from tests.app.test_app import client, engine, runs
from tests.app.test_compare import made, vote
from tests.app.test_upload import only_task, send, table, upload

__all__ = ["client", "engine", "runs"]
Client = Callable[..., TestClient]
LETTERS = [("Letter", "Ana", "Raj"), *((f"Where is parcel {n}?", f"In depot {n}.", f"On van {n}.") for n in range(9))]


def test_the_default_ratings_of_one_kind_do_not_follow_to_another(client: Client, engine: Engine) -> None:
    admin = client("admin")
    page = send(admin, upload(admin, table(LETTERS)), **{"role-0": "prompt", "role-1": "response", "role-2": ""})
    assert form_of(page.text, page.url.path)["attributes"] == "helpful, honest, harmless"
    page = send(admin, page, **{"role-2": "response"})
    assert form_of(page.text, page.url.path)["attributes"] == ""
    rated = send(admin, page, kind="rate")
    assert form_of(rated.text, page.url.path)["attributes"] == "helpful, honest, harmless"
    send(admin, rated, kind="pair", action="add")
    assert (only_task(engine).kind, only_task(engine).options["attributes"]) == ("pair", [])


def test_ratings_that_the_lead_typed_are_kept(client: Client, engine: Engine) -> None:
    admin = client("admin")
    page = send(admin, upload(admin, table(LETTERS)), **{"role-0": "prompt", "role-1": "response", "role-2": ""})
    send(admin, send(admin, page, attributes="polite", **{"role-2": "response"}), action="add")
    assert only_task(engine).options["attributes"] == ["polite"]


def test_the_list_of_models_says_that_people_found_the_answers_bad(client: Client, engine: Engine, runs: Path) -> None:
    made(runs, lambda n: f"new answer {n}", count=8)
    admin = client("admin")
    admin.post("/compare/people", data={"run": "mine", "overlap": 1})
    vote(engine, 1, lambda _: "both_bad")
    assert "In 8 of 8 comparisons, people called both answers bad." in admin.get("/runs").text


def test_the_folded_documents_show_the_deciding_line_as_text(tmp_path: Path) -> None:
    document = tmp_path / "rules.txt"
    document.write_text("We open at nine. Dogs wait outside. A lost key <b> costs 15 euros. We close at six.")
    question = open_retriever(str(document)).add_context_to_record(Example("What if my key is lost?", ()))
    preview = preview_evidence(to_stored_prompt(question), ["That costs 15 euros.", "Nothing."])
    assert preview == "A lost key &lt;b&gt; <mark>costs 15 euros</mark>."


@pytest.mark.long
def test_on_a_phone_the_vote_buttons_come_after_the_last_answer(site: tuple[str, Engine], browser: Any) -> None:
    from tests.browser import as_on_a_phone

    address, engine = site
    answers = [("A long answer. " * 90, None), ("Another long answer. " * 70, None)]
    add_items(engine, add_task(engine, "pair", "pair"), [Item("Which one?", answers)])
    with as_on_a_phone(browser):
        browser.get(f"{address}/judge")
        last = browser.find_elements("css selector", ".response")[-1].rect
        assert browser.find_element("css selector", ".choices").rect["y"] >= last["y"] + last["height"]
