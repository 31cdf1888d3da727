"""Open links: who has one judges without an invitation, so often as was asked, and is then shown the code; nobody else sees it."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine, select, update
from starlette.testclient import TestClient

from preftune.errors import UserError
from preftune.feedback import links, people
from preftune.feedback.new_items import Item, add_items
from preftune.feedback.person_tasks import get_task_restrictions
from preftune.feedback.schema import links as links_table
from preftune.feedback.schema import persons
from tests.app.test_app import add_pairs, client, engine, fields, runs
from tests.app.test_people import of_name

__all__ = ["client", "engine", "runs"]
CODE = "C1PREFTUNE"
ADDRESS = f"https://app.prolific.com/submissions/complete?cc={CODE}"


def make(admin: TestClient, **form: str) -> str:
    """The address of a new link."""
    page = admin.post("/links", data={"name": "crowd", "places": "3", "wanted": "2", "code": ADDRESS, **form}).text
    (address,) = re.findall(r'value="http://testserver(/join/[^"]+)"', page)
    assert address not in admin.get("/links").text, "shown once"
    return str(address)


def judge(browser: TestClient, count: int = 1) -> str:
    """Judge items, and return the page behind the last one."""
    for _ in range(count):
        address, hidden = fields(browser.get("/").text)
        page = browser.post(address, data={**hidden, "choice": "a"}).text
    return str(page)


def test_a_crowd_worker_judges_what_was_asked_and_gets_the_code(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    add_pairs(engine, 5)
    admin, worker = client("admin"), client()
    address = f"{make(admin)}?PROLIFIC_PID=5f00aa&STUDY_ID=1"
    page = worker.get(address).text
    assert (
        "2 in all" in page
        and "5f00aa" in page
        and "password" not in page.partition("<main")[2].replace("no password", "")
    )
    page = worker.post(address, data={"outside_id": "5f00aa"}).text
    assert (
        "is better" in page and CODE not in page and re.search(r"<b>0</b> judged, <b>2</b> left|0 judged, 2 left", page)
    )
    assert CODE not in judge(worker)
    page = judge(worker)
    assert f'value="{CODE}"' in page and f'href="{ADDRESS}"' in page and "is better" not in page
    again = client()
    again.post(address, data={"outside_id": "5f00aa"})
    assert CODE in again.get("/").text, "the same person is the same account, on any machine"
    assert of_name(engine, "5f00aa") and '5f00aa</a></td><td class="number">2 / 2' in admin.get("/links").text
    again.post("/undo")
    assert CODE not in again.get("/").text


def test_who_chooses_a_name_comes_back_by_the_same_browser_only(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    add_pairs(engine, 5)
    address, anna, other = make(client("admin")), client(), client()
    anna.post(address, data={"name": "Anna"})
    judge(anna)
    assert anna.get(address).url.path == "/"
    answer = other.post(address, data={"name": "Anna"})
    assert answer.status_code == 400 and "somebody else has this name" in answer.text
    assert other.post(address, data={"name": "admin"}).status_code == 400
    assert other.post(address, data={"name": "admin", "outside_id": "admin"}).status_code == 200 and of_name(
        engine, "admin 2"
    )
    assert other.get("/admin/people").status_code == 403


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"closed": 1.0}, "this link is closed"),
        ({"expires": 1.0}, "this link has expired"),
        ({"places": 1}, "everybody who was needed has joined"),
    ],
)
def test_a_link_that_is_over_says_why_and_who_joined_before_goes_on(
    engine: Engine, client: Callable[..., TestClient], change: dict[str, Any], message: str
) -> None:
    add_pairs(engine, 5)
    address, first = make(client("admin")), client()
    first.post(address, data={"outside_id": "first"})
    with engine.begin() as connection:
        connection.execute(update(links_table).values(change))
    late = client()
    answers = [late.get(address), late.post(address, data={"outside_id": "late"})]
    assert (
        all(message in answer.text and "Ask whoever sent it" in answer.text for answer in answers)
        and of_name(engine, "late") is None
    )
    assert CODE in judge(first, 2)
    assert client().post(address, data={"outside_id": "first"}).status_code == 200


def test_what_was_judged_for_one_link_does_not_count_for_another(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    add_pairs(engine, 6)
    admin, worker = client("admin"), client()
    one, two = make(admin), make(admin, name="second", code="SECOND")
    worker.post(one, data={"outside_id": "w"})
    assert CODE in judge(worker, 2)
    page = worker.post(two, data={"outside_id": "w"}).text
    assert "SECOND" not in page and "SECOND" not in judge(worker) and "SECOND" in judge(worker)
    with engine.connect() as connection:
        assert len(connection.scalars(select(persons.c.id).where(persons.c.outside_id == "w")).all()) == 1
    worker.post(one, data={"outside_id": "w"})
    assert CODE in worker.get("/").text


def test_who_fails_the_test_items_is_told_why(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine, 2)
    gold = {"winner": 0, "both_bad": False, "strength": None}
    add_items(engine, 1, [Item(f"test {n}", [("good", None), ("bad", None)], {}, gold) for n in range(2)])
    worker = client()
    page = worker.post(make(client("admin"), wanted="3"), data={"name": "Kim"}).text
    for _ in range(2):
        address, hidden = fields(page)
        page = worker.post(
            address, data={**hidden, "choice": "a" if page.index(">bad<") < page.index(">good<") else "b"}
        ).text
    assert (
        "You differ from it too often." in page
        and "You judged 2 questions, and they are saved" in page
        and CODE not in page
    )


def test_where_the_items_run_out_only_who_skipped_none_gets_the_code(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    add_pairs(engine, 2)
    address = make(client("admin"), wanted="10")
    diligent, lazy, idle = client(), client(), client()
    for browser, name in ((diligent, "diligent"), (lazy, "lazy")):
        browser.post(address, data={"name": name})
    assert CODE in judge(diligent, 2)
    skipped = re.search(r"/judge/(\d+)", lazy.get("/").text)
    assert skipped
    lazy.post(f"/skip/{skipped[1]}", data={"reason": "no"})
    assert CODE not in (page := judge(lazy)) and "You judged 1 of 10 questions" in page
    third = client()
    third.post(address, data={"name": "third"})
    judge(third)
    idle.post(address, data={"name": "idle"})
    assert CODE not in idle.get("/").text


def test_an_id_of_a_platform_opens_no_account_with_more_rights(
    engine: Engine, client: Callable[..., TestClient]
) -> None:
    address = make(client("admin"))
    client().post(address, data={"outside_id": "w"})
    worker = of_name(engine, "w")
    assert worker
    people.set_role(engine, worker.id, "viewer", None)
    assert client().post(address, data={"outside_id": "w"}).status_code == 400
    people.set_role(engine, worker.id, "annotator", None)
    assert client().post(address, data={"outside_id": "w"}).status_code == 200
    people.set_account_disabled(engine, worker.id, True, None)
    assert client().post(address, data={"outside_id": "w"}).status_code == 400


def test_a_link_gives_its_tasks(engine: Engine, client: Callable[..., TestClient]) -> None:
    from preftune.feedback.new_items import add_task

    one, two = add_task(engine, "one", "pair"), add_task(engine, "two", "pair")
    admin = client("admin")
    client().post(make(admin, task=str(two)), data={"name": "w"})
    assert get_task_restrictions(engine) == {of_name(engine, "w").id: {two}} and one != two  # type: ignore[union-attr]
    assert "Tasks: two" in admin.get("/links").text


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"code": "http://plain.example/x"}, "must begin with https://"),
        ({"code": "javascript://x"}, "must begin with https://"),
        ({"places": "0"}, "too small or too large"),
        ({"places": "many"}, "too small or too large"),
        ({"name": " "}, "1 to 80 characters"),
    ],
)
def test_a_wrong_link_is_explained_and_what_was_typed_stays(
    client: Callable[..., TestClient], wrong: dict[str, str], message: str
) -> None:
    form = {"name": "my crowd", "places": "3", "wanted": "2", "code": "X"} | wrong
    answer = client("admin").post("/links", data=form)
    assert answer.status_code == 400 and message in answer.text and f'value="{form["name"]}"' in answer.text


@pytest.mark.long
def test_a_project_of_a_crowd_is_watched_quickly(engine: Engine) -> None:
    """A page for a worker must not read what all others did."""
    token = links.create_join_link(engine, "crowd", None, places=500, wanted=5)
    for n in range(300):
        links.join_by_link(engine, token, "", f"worker {n}")
    with engine.connect() as connection:
        person = connection.scalar(select(persons.c.id).where(persons.c.outside_id == "worker 7"))
    assert person
    began = time.thread_time()  # of the processor: others may use it, too
    for _ in range(20):
        links.get_worker_progress(engine, person)
    assert (time.thread_time() - began) / 20 < 0.05
    with pytest.raises(UserError, match="no such link"):
        links.join_by_link(engine, "wrong", "x")
