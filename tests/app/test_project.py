"""The page on which the lead of a project lands."""

from __future__ import annotations

import re
from collections.abc import Callable

from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.feedback import people
from preftune.feedback.new_items import add_task
from tests.app.test_app import add_pairs, client, engine, fields, runs  # noqa: F401 - fixtures


def button(page: str) -> str:
    """The address of the one thing to do next."""
    found = re.findall(r'class="button main" href="([^"]+)"', page)
    assert len(found) == 1
    return str(found[0])


def test_the_next_step_follows_the_project(engine: Engine, client: Callable[..., TestClient]) -> None:
    """People are invited, then items are judged, then the judgements are used. Nothing leads to a page that is not there."""
    admin, viewer = client("admin"), client("viewer")
    add_task(engine, "empty", "pair")
    assert "nothing to judge yet" in admin.get("/project").text
    add_pairs(engine, 1)
    assert button(admin.get("/project").text) == "/admin/people"
    people.invite_person(engine, "Lee", "annotator")
    page = admin.get("/project").text
    assert button(page) == "/judge" and ", 1 invited" in page
    for browser in (client("annotator", "Kim"), client("annotator", "Bo")):
        address, hidden = fields(browser.get("/").text)
        browser.post(address, data={**hidden, "choice": "a", "seconds": "20"})
        assert browser.get("/project").status_code == 403
    assert button(admin.get("/project").text) in ("/train", "/admin")
    page = viewer.get("/project").text
    assert button(page) == "/admin" and "2 of 2" in page
    for address in set(re.findall(r'href="(/[^"]*)"', page)):
        assert viewer.get(address).status_code == 200, address


def test_an_item_is_looked_at_deleted_and_taken_back(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine, 60)
    annotator, admin, viewer = client("annotator", "Kim"), client("admin"), client("viewer")
    address, hidden = fields(annotator.get("/").text)
    annotator.post(address, data={**hidden, "choice": "a"})
    page = admin.get("/items").text
    assert page.count('href="/items/') == 50 and "/items?page=2" in page
    assert admin.get("/items?search=&task=1&state=&by=&page=2").text.count('href="/items/') == 10
    page = viewer.get("/items/1").text
    assert "secret-model-one" in page and "Kim" in page and "is better" in page and "/delete" not in page
    assert viewer.post("/items/1/delete").status_code == annotator.get("/items/1").status_code == 403
    assert "count nowhere" in admin.post("/items/1/delete").text
    assert "the question was deleted" in admin.get("/admin").text
    assert "1 of 2 votes" in admin.post("/items/1/restore").text
    assert "0 of 2 votes" in admin.post("/items/1/again").text
    assert admin.get("/items/999").status_code == 400


def test_chinese_sentences_follow_each_other_without_a_space(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine, 2)
    annotator, admin = client("annotator", "Kim"), client("admin")
    address, hidden = fields(annotator.get("/").text)
    annotator.post(address, data={**hidden, "choice": "a", "seconds": "20"})
    admin.post("/language", data={"language": "zh"})
    for page in ("/project", "/train"):
        assert not re.findall(r"。\s+[^\s<]+", admin.get(page).text)
