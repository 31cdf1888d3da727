"""The first page of a project, the example, and a task's own page."""

from __future__ import annotations

from collections.abc import Callable

from sqlalchemy import Engine, select
from starlette.testclient import TestClient

from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import guidelines
from preftune.feedback.tasks import list_tasks
from tests.app.forms import form_of
from tests.app.test_app import add_pairs, client, engine, fields, runs

__all__ = ["client", "engine", "runs"]


def test_an_empty_project_offers_ways_to_begin(engine: Engine, client: Callable[..., TestClient]) -> None:
    admin = client("admin")
    page = admin.get("/")
    assert page.url.path == "/begin" and "Upload a table" in page.text and "Try the example" in page.text
    assert client("annotator").get("/begin").status_code == 403


def test_the_example_is_judged_removed_and_brought_back(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine)
    admin = client("admin")
    done = admin.post("/begin/example")
    assert "20 questions are ready" in done.text and "Judge" in done.text
    example = list_tasks(engine)[-1]
    page = admin.get("/begin").text
    assert "Remove the example" in page and "pairs" in page
    assert admin.post(f"/tasks/{example.id}/delete").url.path == "/begin"
    page = admin.get("/begin").text
    assert "Remove the example" not in page and "Deleted tasks" in page
    admin.post("/begin/example")
    assert [(task.items, task.removed is None) for task in list_tasks(engine)] == [(1, True), (20, False), (20, True)]


def test_settings_change_while_people_judge(engine: Engine, client: Callable[..., TestClient]) -> None:
    """What would change the meaning of earlier judgements is refused, and what was written is not lost."""
    task = add_task(engine, "tone", "rate")
    add_items(engine, task, [Item(f"question {n}", [("answer", None)]) for n in range(2)])
    admin, address = client("admin"), f"/tasks/{task}"
    judging, hidden = fields(admin.get("/judge").text)
    admin.post(judging, data={**hidden, "helpful_0": "3", "honest_0": "3", "harmless_0": "3"})
    form = form_of(admin.get(address).text, address)
    page = admin.post(
        address,
        data={**form, "overlap": "3", "guideline": "Be *fair*.", "comments": "on", "lowest": "bad", "highest": "good"},
    )
    assert "Saved" in page.text and "<em>fair</em>" in page.text
    (found,) = list_tasks(engine)
    assert (found.overlap, found.guideline, found.options["comments"], found.options["labels"]) == (
        3,
        "Be *fair*.",
        True,
        ["bad", "good"],
    )
    page = admin.post(address, data={**form_of(page.text, address), "scale": "7", "guideline": "Written for long."})
    assert page.status_code == 400 and "scale cannot change" in page.text and "Written for long." in page.text
    with engine.connect() as connection:
        assert list(connection.scalars(select(guidelines.c.text))) == ["", "Be *fair*."]
    assert admin.post(address, data={**form, "overlap": "0"}).status_code == 400
    assert (
        client("viewer").post(address, data=form).status_code == 403
        and client("viewer", "Vi").get(address).status_code == 200
    )


def test_a_task_s_judgements_can_be_downloaded(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine)
    admin = client("admin")
    (task,) = list_tasks(engine)
    assert (
        admin.get(f"/tasks/{task.id}/judgements.jsonl").status_code == 404 and admin.get("/tasks/99").status_code == 404
    )
    judging, hidden = fields(admin.get("/judge").text)
    admin.post(judging, data={**hidden, "choice": "a"})
    assert len(admin.get(f"/tasks/{task.id}/judgements.jsonl").text.splitlines()) == 1


def test_a_page_that_was_open_for_days_changes_only_what_somebody_changed_there(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    admin = client("admin")
    admin.post("/begin/example")
    address = "/tasks/1"
    old = form_of(admin.get(address).text, address)
    admin.post(address, data={**old, "overlap": "3", "guideline": "An hour\r\nof work."})
    admin.post(address, data={**old, "comments": "on"})
    (found,) = list_tasks(engine)
    assert (found.overlap, found.guideline, found.options["comments"]) == (3, "An hour\nof work.", True)
    page = admin.post(address, data={**old, "guideline": "Mine."})
    assert page.status_code == 409 and "An hour\nof work." in page.text, "both texts are there"
    again = form_of(page.text, address)
    assert again["guideline"] == "Mine." and list_tasks(engine)[0].guideline == found.guideline
    admin.post(address, data={**again, "guideline": "Mine, and an hour of work."})
    assert list_tasks(engine)[0].guideline == "Mine, and an hour of work."


def test_a_guideline_is_previewed_as_annotators_see_it(client: Callable[..., TestClient]) -> None:
    page = client("admin").post("/markdown", data={"text": "Be **fair**. <script>alert(1)</script>"}).text
    assert "<strong>fair</strong>" in page and "<script>" not in page
