"""Several projects in one app: one sign-in for who leads them, and nobody sees a project to which they were not invited."""

from __future__ import annotations

import asyncio
import fcntl
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine
from starlette.responses import HTMLResponse, RedirectResponse
from starlette.testclient import TestClient

from preftune.app import network
from preftune.app.app import create_apps
from preftune.app.path_prefix import serve_under_prefix
from preftune.app.projects import Projects
from preftune.feedback import people
from preftune.feedback.database import open_database
from preftune.feedback.progress import get_task_progress
from tests.app.test_app import PASSWORD, add_pairs, fields
from tests.app.test_network import elsewhere
from tests.app.test_runs import make_run
from tests.servers import free_port, serving


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Engine]:
    engine = open_database(str(tmp_path / "feedback"))
    yield engine
    engine.dispose()


def browser_of(site: Projects) -> TestClient:
    return TestClient(site, headers={"Origin": "http://testserver"})


def lead(site: Projects, engine: Engine) -> TestClient:
    """The browser of Ada, who leads the project."""
    browser = browser_of(site)
    browser.post(f"/join/{people.invite_first_admin(engine)}", data={"name": "Ada", "password": PASSWORD})
    return browser


def question(page: str) -> tuple[str, dict[str, str]]:
    """The address of the form in the second project, and its hidden fields."""
    address, hidden = fields(page.replace('"/projects/tee/', '"/'))
    return f"/projects/tee{address}", hidden


def shown(page: str) -> dict[str, str]:
    """The projects of a list, with their addresses."""
    return {name: address for address, name in re.findall(r'<a href="//testserver([^"]*)"[^>]*><b>([^<]*)</b>', page)}


@pytest.fixture
def site(home: Engine, tmp_path: Path) -> Projects:
    return create_apps(home, runs=tmp_path / "runs", port=free_port())


def test_the_lead_begins_a_second_project_and_signs_in_once(site: Projects, home: Engine, tmp_path: Path) -> None:
    ada = lead(site, home)
    assert 'class="which"' not in ada.get("/begin").text, "one project is as it always was"
    assert ada.post("/projects", data={"title": "Kaffee & Co"}).url.path == "/projects/kaffee-co/begin"
    page = ada.get("/projects").text
    assert shown(page) == {"feedback": "/", "Kaffee &amp; Co": "/projects/kaffee-co/"}
    assert (
        ada.post("/projects/kaffee-co/project/title", data={"title": "Tee"}).url.path == "/projects/kaffee-co/projects"
    )
    assert (
        '<a class="which" href="/projects/kaffee-co/projects" title="All projects">Tee</a>'
        in ada.get("/projects/kaffee-co/begin").text
    )
    assert (tmp_path / "kaffee-co/feedback.sqlite").exists() and site.app(
        "kaffee-co"
    ).state.runs == tmp_path / "kaffee-co/runs"

    again = browser_of(create_apps(home, port=free_port()))  # the app was started again, and the browser is another one
    assert again.get("/projects").url.path == "/sign-in"
    again.post("/sign-in", data={"name": "Ada", "password": PASSWORD})
    assert list(shown(again.get("/projects").text)) == ["feedback", "Tee"]
    assert again.get("/projects/kaffee-co/begin").status_code == 200, "one password opens both"
    again.post("/account/password", data={"old": PASSWORD, "new": PASSWORD[::-1]})
    assert ada.get("/projects/kaffee-co/begin").url.path == "/projects/kaffee-co/sign-in", (
        "the new password is that of all her projects"
    )
    answer = ada.post("/projects/kaffee-co/sign-in", data={"name": "Ada", "password": PASSWORD[::-1], "to": "/begin"})
    assert answer.url.path == "/projects/kaffee-co/begin"


def test_annotators_see_only_the_project_to_which_they_were_invited(site: Projects, home: Engine) -> None:
    lead(site, home).post("/projects", data={"title": "Tee"})
    tea = site.app("tee").state.engine
    add_pairs(tea, 2)
    kim = browser_of(site)
    page = kim.post(
        f"/projects/tee/join/{people.invite_person(tea, 'Kim', 'annotator')}",
        data={"name": "Kim", "password": PASSWORD},
    )
    form, hidden = question(page.text)
    assert "1 judged" in kim.post(form, data={**hidden, "choice": "a"}).text
    assert kim.get("/projects/tee/projects").status_code == 403 and "feedback" not in page.text
    assert (
        kim.get("/").url.path == "/sign-in" and kim.get("/projects/feedback/").url.path == "/projects/feedback/sign-in"
    )
    assert kim.get("/projects/nothing/").status_code == 404


def test_a_project_of_the_terminal_asks_for_its_own_password(site: Projects, home: Engine, tmp_path: Path) -> None:
    """On one's own computer all projects beside the first one are in the list; a server shows those that were made in it."""
    old = open_database(str(tmp_path / "old"))
    people.accept_invitation(old, people.invite_first_admin(old), "admin", "another password")
    open_database(str(tmp_path / "new"))  # nobody administers it yet
    ada = lead(site, home)
    page = ada.get("/projects").text
    assert list(shown(page)) == ["feedback", "new", "old"] and page.count("has its own password") == 1
    assert ada.get("/projects/new/begin").status_code == 200
    assert ada.get("/projects/old/").url.path == "/projects/old/sign-in"
    ada.post("/projects/old/sign-in", data={"name": "admin", "password": "another password"})
    assert "asks for" not in ada.get("/projects").text, "signed in to all three"
    assert site.app("old").state.runs == tmp_path / "runs", "its models are where it always had them"

    server = create_apps(home, runs=tmp_path / "runs")
    there = browser_of(server)
    there.post("/sign-in", data={"name": "Ada", "password": PASSWORD})
    assert (
        list(shown(there.get("/projects").text)) == ["feedback"]
        and there.get("/projects/old/sign-in").status_code == 404
    )
    there.post("/projects", data={"title": "made here"})
    assert list(shown(there.get("/projects").text)) == ["feedback", "made here"]


def test_people_in_the_network_reach_the_projects_that_let_them_in(
    site: Projects, home: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "list_private_addresses", lambda: ["127.0.0.2"])
    ada = TestClient(site, base_url="http://127.0.0.1", headers={"Origin": "http://127.0.0.1"})
    ada.post(f"/join/{people.invite_first_admin(home)}", data={"name": "Ada", "password": PASSWORD})
    ada.post("/projects", data={"title": "Tee"})
    add_pairs(site.app("tee").state.engine, 1)
    try:
        ada.post("/projects/tee/admin/people/network", data={"on": "yes"})
        page = ada.post("/projects/tee/admin/people", data={"name": "Kim", "role": "annotator"}).text
        (link,) = re.findall(r'value="(http://127.0.0.2:\d+/projects/tee/join/[^"]+)"', page)
        with elsewhere(link.partition("/projects")[0]) as phone:
            form, hidden = question(phone.post(link).text)
            assert "1 judged, 0 left" in phone.post(form, data={**hidden, "choice": "a"}).text
            assert phone.get("/").status_code == 404, "the first project lets nobody in"
            ada.post("/admin/people/network", data={"on": "yes"})
            ada.post("/projects/tee/admin/people/network", data={"on": "no"})
            assert phone.get("/").status_code == 401 and phone.get(link).status_code == 404
    finally:
        site.listener.stop()


def test_only_addresses_get_the_beginning_not_what_people_wrote() -> None:
    text = '<a href="/x" data-at="/">x</a><input value="/x"><p>&lt;a href=&#34;/x&#34;></p><a href="//other/y">y</a>'
    seen, sent = dict[str, Any](), list[Any]()

    async def app(scope: Any, receive: Any, send: Any) -> None:
        seen.update(scope)
        await (HTMLResponse(text) if scope["path"] == "/page" else RedirectResponse("/x"))(scope, receive, send)

    async def send(message: Any) -> None:
        sent.append(message)

    headers = [(b"referer", b"http://here/projects/t%C3%A9/judge?n=1")]
    for path in ("/projects/té/page", "/projects/té"):
        scope = {"type": "http", "method": "GET", "path": path, "headers": headers}
        asyncio.run(serve_under_prefix("/projects/té", app, scope, None, send))  # type: ignore[arg-type]
    assert seen["path"] == "/" and seen["headers"] == [(b"referer", b"http://here/judge?n=1")]
    page = sent[1]["body"].decode()
    assert page == text.replace(' href="/x"', ' href="/projects/t%C3%A9/x"').replace(
        'at="/"', 'at="/projects/t%C3%A9/"'
    )
    assert dict(sent[0]["headers"])[b"content-length"] == str(len(page)).encode()
    assert dict(sent[2]["headers"])[b"location"] == b"/projects/t%C3%A9/x"


def test_a_second_project_is_judged_in_the_browser(site: Projects, home: Engine, browser: Any) -> None:
    """The scripts ask for the next question where the project is."""
    from tests.app.test_browser import press_and_wait
    from tests.browser import wait

    lead(site, home).post("/projects", data={"title": "Tee"})
    tea = site.app("tee").state.engine
    add_pairs(tea, 3)
    with serving(site) as address:
        browser.get(f"{address}/projects/tee/join/{people.invite_person(tea, 'Kim', 'annotator')}")
        browser.find_element("name", "password").send_keys(PASSWORD)
        browser.find_element("css selector", "main button.main").click()
        for _ in range(3):
            press_and_wait(browser, "1")
        wait(lambda: "All done" in browser.title)
        assert browser.current_url.startswith(f"{address}/projects/tee/")
    assert json.loads(browser.execute_script("return JSON.stringify(localStorage)")) == {}


def test_a_project_is_deleted_by_who_types_its_name_and_can_be_put_back(
    site: Projects, home: Engine, tmp_path: Path
) -> None:
    ada = lead(site, home)
    ada.post("/projects", data={"title": "Kaffee & Co"})
    coffee = site.app("kaffee-co").state
    add_pairs(coffee.engine, 2)
    kim = browser_of(site)
    kim.post(
        f"/projects/kaffee-co/join/{people.invite_person(coffee.engine, 'Kim', 'annotator')}",
        data={"name": "Kim", "password": PASSWORD},
    )
    typed, address = {"title": "Kaffee & Co"}, "/projects/kaffee-co/project/delete"
    assert kim.post(address, data=typed).status_code == 403
    assert "Write: Kaffee &amp; Co" in ada.post(address, data={"title": "feedback"}).text
    (coffee.runs / "prices.xlsx").touch()
    (coffee.runs.parent / "my letters").touch()
    assert "my letters" in ada.post(address, data=typed).text, "nothing goes that is not the project's own"
    (coffee.runs.parent / "my letters").unlink()
    page = ada.get("/projects/kaffee-co/projects").text
    assert "2 questions" in page and str(tmp_path / "deleted-projects") in page

    page = ada.post(address, data=typed).text
    (aside,) = (tmp_path / "deleted-projects").glob("*/*")
    assert list(shown(page)) == ["feedback"] and f"{aside}</code>" in page and (aside / "runs/prices.xlsx").exists()
    assert ada.get("/projects/kaffee-co/").status_code == 404
    aside.rename(tmp_path / "kaffee-co")
    assert list(shown(ada.get("/projects").text)) == ["feedback", "Kaffee &amp; Co"]
    assert "pairs" in ada.get("/projects/kaffee-co/project").text


def test_an_empty_project_takes_the_place_of_the_one_that_the_app_needs(home: Engine, tmp_path: Path) -> None:
    """Also on a server, which shows only projects that were made in it."""
    site = create_apps(home, runs=tmp_path / "runs")
    ada = lead(site, home)
    ada.post("/projects", data={"title": "Tee"})
    add_pairs(home, 1)
    assert list(shown(ada.post("/project/delete", data={"title": "feedback"}).text)) == ["feedback", "Tee"]
    assert ada.get("/project").url.path == "/begin", "she leads the new one, which is empty"
    (aside,) = (tmp_path / "deleted-projects").glob("*/feedback")
    assert get_task_progress(open_database(str(aside)))[0].items == 1


def test_a_job_ends_before_its_project_is_deleted(site: Projects, home: Engine, tmp_path: Path) -> None:
    ada = lead(site, home)
    make_run(tmp_path / "runs/mine", steps=1, status="running")
    with (tmp_path / "runs/mine/.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "mine is still going on" in ada.get("/projects").text
        assert "mine is still going on" in ada.post("/project/delete", data={"title": "feedback"}).text
    assert "deleted the project" not in ada.get("/admin/log").text
    assert "was moved" in ada.post("/project/delete", data={"title": "feedback"}).text
