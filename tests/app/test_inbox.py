"""The lead reviews what users said, one conversation or many at once."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest
from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.feedback.exchanges import Exchange, get_exchange, record_exchange, record_feedback
from preftune.feedback.inbox import PAGE_SIZE, count_inbox
from preftune.feedback.tasks import list_tasks
from tests.app.forms import form_of
from tests.app.test_app import XSS, client, engine, runs

__all__ = ["client", "engine", "runs"]
Client = Callable[..., TestClient]


def record(engine: Engine, question: str, **fields: Any) -> None:
    turns = [{"role": "user", "content": question}]
    record_exchange(engine, Exchange(question, turns, fields.pop("answer", "No idea."), "mine", **fields))


def fill(engine: Engine) -> None:
    record(engine, "Dogs?", rating=-1, comment="Unfriendly", end_user="u1")
    record(engine, "Ferry?", unanswered=True, end_user="u1")
    record(engine, "Cash?", correction="Cards only.", end_user="u2")
    record(engine, "Hours?", rating=1, end_user="u2")


def questions(page: str) -> list[str]:
    return re.findall(r'<h2 dir="auto">(.*?)</h2>', page, re.DOTALL)


def reviewed(engine: Engine, question: str) -> str | None:
    exchange = get_exchange(engine, question)
    assert exchange
    return exchange.reviewed_answer


def test_the_inbox_shows_what_needs_review_to_administrators_only(client: Client, engine: Engine) -> None:
    admin = client("admin")
    assert "No chats yet" in admin.get("/inbox").text
    fill(engine)
    assert questions(admin.get("/inbox").text) == ["Cash?", "Ferry?", "Dogs?"]
    assert questions(admin.get("/inbox?view=unanswered").text) == ["Ferry?"]
    assert questions(admin.get("/inbox?search=unfriendly").text) == ["Dogs?"]
    assert questions(admin.get("/inbox?view=all&user=u2").text) == ["Hours?", "Cash?"]
    assert admin.get("/project").url.path == "/inbox"
    assert [client(role).get("/inbox").status_code for role in ("viewer", "annotator")] == [403, 403]


def test_the_text_that_the_lead_saw_is_what_gets_learned(client: Client, engine: Engine) -> None:
    fill(engine)
    admin = client("admin")
    form = form_of(admin.get("/inbox").text, "/inbox?view=open&page=1")
    record_feedback(engine, "Cash?", correction="Changed after the lead read it.")
    page = admin.post("/inbox", data={**form, "answer-1": "Dogs are welcome.", "id": [1, 2, 3], "action": "correct"})
    assert "2 corrections saved" in page.text and "1 conversation has no better answer" in page.text
    assert [reviewed(engine, question) for question in ("Dogs?", "Cash?")] == ["Dogs are welcome.", "Cards only."]
    assert questions(page.text) == ["Ferry?"]


def test_conversations_are_sent_to_annotators_discarded_and_reopened(client: Client, engine: Engine) -> None:
    fill(engine)
    admin = client("admin")
    assert "2 conversations sent" in admin.post("/inbox", data={"id": [1, 2], "action": "send"}).text
    assert [task.items for task in list_tasks(engine)] == [2] and "No idea." in client("annotator").get("/judge").text
    assert "1 conversation with a user is waiting" in admin.get("/project").text
    assert "Nothing to review" in admin.post("/inbox", data={"id": [3], "action": "discard"}).text
    admin.post("/inbox", data={"id": [3], "action": "reopen"})
    assert questions(admin.get("/inbox").text) == ["Cash?"]
    for data in ({"action": "send"}, {"action": "correct:1"}, {"action": "send", "id": "x"}):
        assert admin.post("/inbox", data=data).status_code == 400


def test_emptying_the_last_page_leads_to_the_one_before(client: Client, engine: Engine) -> None:
    for number in range(PAGE_SIZE + 1):
        record(engine, f"Question {number}", rating=-1)
    page = client("admin").post("/inbox?page=2", data={"id": [1], "action": "discard"}).text
    assert len(questions(page)) == PAGE_SIZE and "1 conversation discarded" in page


def test_one_user_is_deleted_and_what_users_wrote_stays_text(client: Client, engine: Engine) -> None:
    fill(engine)
    text = " ".join(XSS)
    record(engine, text, answer=text, comment=text, correction=text, end_user=XSS[0], sources=[text])
    admin = client("admin")
    page = admin.get("/inbox", params={"user": XSS[0]}).text.partition("<main")[2]
    assert len(questions(page)) == 1 and not re.search("<(script|img|iframe)", page)
    assert "2 conversations deleted" in admin.post("/inbox/forget", data={"user": "u1"}).text
    assert count_inbox(engine)["all"] == 3


@pytest.mark.long
def test_in_a_browser_all_are_selected_and_corrected(site: tuple[str, Engine], browser: Any) -> None:
    from tests.app.test_browser import make_admin
    from tests.browser import AXE, barriers, wait

    address, engine = site
    make_admin(engine)
    fill(engine)
    browser.get(f"{address}/inbox")
    save = browser.find_element("css selector", ".bulk [value=correct]")
    assert not save.is_enabled() and (not AXE.exists() or barriers(browser) == {})
    browser.find_element("id", "all").click()
    save.click()  # opens the two empty fields
    browser.find_element("name", "answer-1").send_keys("Dogs are welcome.")
    browser.find_element("name", "answer-2").send_keys("Bikes cost 2 euros.")
    browser.find_element("css selector", "[value='correct:3']").click()
    wait(lambda: "1 correction saved" in browser.page_source and reviewed(engine, "Cash?") == "Cards only.")
    wait(lambda: browser.find_element("id", "all").click() is None)
    browser.find_element("css selector", ".bulk [value=correct]").click()
    wait(lambda: reviewed(engine, "Ferry?") == "Bikes cost 2 euros.")
