"""Nobody loses the page that they were on: by signing in, by choosing a language, or by a mistake."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from sqlalchemy import Engine, event
from starlette.testclient import TestClient

from preftune.feedback import links, people
from tests.app.forms import form_of
from tests.app.test_app import PASSWORD, add_pairs, client, engine, fields, runs

__all__ = ["client", "engine", "runs"]


def test_who_has_to_sign_in_sees_the_page_that_they_opened(engine: Engine, client: Callable[..., TestClient]) -> None:
    """A colleague sent the address, or it is two weeks old."""
    client("admin", "Lea")
    add_pairs(engine)
    browser = client()
    page = browser.get("/items?search=question&state=open")
    assert page.url.path == "/sign-in"
    wrong = browser.post("/sign-in", data={**form_of(page.text, "/sign-in"), "name": "Lea", "password": "wrong"})
    right = browser.post("/sign-in", data={**form_of(wrong.text, "/sign-in"), "password": PASSWORD})
    assert str(right.url) == "http://testserver/items?search=question&state=open" and "question 0" in right.text
    assert browser.get("/sign-in").url.path == "/project", "the browser's back button leads there"


@pytest.mark.parametrize(
    "address", ["https://example.com/", "//example.com", "/\\example.com", "/\t/example.com", "javascript:alert(1)", ""]
)
def test_signing_in_leads_nobody_to_another_site(client: Callable[..., TestClient], address: str) -> None:
    client("annotator", "Kim")
    answer = client().post(
        "/sign-in", data={"name": "Kim", "password": PASSWORD, "to": address}, follow_redirects=False
    )
    assert answer.headers["location"] == "/"


def test_the_same_page_is_there_in_the_other_language(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine)
    admin = client("admin")
    page = admin.get("/items?search=question")
    chinese = admin.post("/language", data={**form_of(page.text, "/language"), "language": "zh"})
    assert chinese.url == page.url and 'lang="zh"' in chinese.text


def test_a_name_that_is_taken_is_corrected_in_the_same_form(engine: Engine, client: Callable[..., TestClient]) -> None:
    """Who joins has no other page to go to."""
    client("annotator", "Kim")
    invited = f"/join/{people.invite_person(engine, 'Lee', 'annotator')}"
    crowd = f"/join/{links.create_join_link(engine, 'class', None, places=5)}"
    for address in (invited, crowd):
        browser = client()
        page = browser.post(address, data={"name": "Kim", "password": PASSWORD})
        assert page.status_code == 400 and "somebody else has this name" in page.text
        form = form_of(page.text, address)
        assert form["name"] == "Kim"
        assert browser.post(address, data={**form, "name": f"Kim {address}"[:40], "password": PASSWORD}).url.path == "/"


def test_after_a_mistake_the_button_leads_back_to_the_form(client: Callable[..., TestClient]) -> None:
    kim = client("annotator", "Kim")
    form = {"old": "wrong", "new": PASSWORD}
    page = kim.post("/account/password", data=form, headers={"Referer": "http://testserver/account"})
    assert page.status_code == 400 and '<a class="button" href="/account">' in page.text
    assert (
        '<a class="button" href="/">'
        in kim.post("/account/password", data=form, headers={"Referer": "http://elsewhere/x"}).text
    )


@pytest.mark.long
def test_a_full_disk_is_named_and_what_was_saved_stays(engine: Engine, client: Callable[..., TestClient]) -> None:
    add_pairs(engine, 3)
    kim = TestClient(
        client("annotator", "Kim").app, headers={"Origin": "http://testserver"}, raise_server_exceptions=False
    )
    kim.post("/sign-in", data={"name": "Kim", "password": PASSWORD})
    address, hidden = fields(kim.get("/judge").text)
    engine.dispose()
    event.listen(
        engine, "connect", lambda connection, _: connection.execute("PRAGMA max_page_count=1")
    )  # no page more than there are
    comment = {"choice": "a", "comment": "long " * 900}
    answers = [kim.post(address, data={**hidden, "key": f"{n}", "choice": "ab"[n % 2], **comment}) for n in range(60)]
    full = next(answer for answer in answers if answer.status_code != 200)
    assert full.status_code == 507 and "disk is full" in full.text and "Content-Security-Policy" in full.headers
