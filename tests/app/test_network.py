"""Others in the network judge by their link alone, once the switch is on, and reach nothing else. Loopback stands for the network."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.app import network
from preftune.app.accounts import SESSION_COOKIE
from preftune.app.app import create_app
from preftune.app.render import NAVIGATION
from preftune.feedback import people
from tests.app.test_app import PASSWORD, add_pairs, engine, fields
from tests.app.test_people import of_name
from tests.servers import free_port

__all__ = ["engine"]


@pytest.fixture
def port() -> int:
    return free_port()


@pytest.fixture
def admin(engine: Engine, port: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    """The administrator at the computer of the app, which is at 127.0.0.2 and 127.0.0.3 for others."""
    monkeypatch.setattr(network, "list_private_addresses", lambda: ["127.0.0.2", "127.0.0.3"])
    app = create_app(engine, runs=tmp_path / "runs", port=port)
    browser = TestClient(app, base_url="http://127.0.0.1", headers={"Origin": "http://127.0.0.1"})
    browser.post(f"/join/{people.invite_person(engine, 'Ada', 'admin')}", data={"name": "Ada", "password": PASSWORD})
    yield browser
    app.state.network.switch(False)


def elsewhere(address: str) -> httpx.Client:
    """A browser at another computer."""
    return httpx.Client(base_url=address, headers={"Origin": address}, follow_redirects=True, trust_env=False)


def links_in(page: str) -> list[str]:
    return re.findall(r'value="(http://[^"]+/join/[^"]+)"', page)


def test_a_switch_lets_others_judge_by_their_link_alone(engine: Engine, admin: TestClient, port: int) -> None:
    add_pairs(engine, 2)
    address = f"http://127.0.0.2:{port}"
    page = admin.post("/admin/people", data={"name": "Kim", "role": "annotator"}).text
    assert "open on this computer only" in page and links_in(page)[0].startswith("http://127.0.0.1/")
    with pytest.raises(httpx.ConnectError):
        elsewhere(address).get("/")
    tokens = re.findall(r'name="token" value="([^"]+)"', page)
    page = admin.post("/admin/people/network", data={"on": "yes", "token": tokens}).text
    assert links_in(page) == [f"{address}/join/{tokens[0]}"] and "<svg" in page and "127.0.0.3" in page
    with elsewhere(address) as phone:
        page = phone.get(f"/join/{tokens[0]}").text
        assert "You judge as Kim." in page and "password" not in page.partition("<main")[2].replace("no password", "")
        page = phone.post(f"/join/{tokens[0]}").text
        form, hidden = fields(page)
        assert phone.post(form, data={**hidden, "choice": "a"}).status_code == 200
    with elsewhere(f"http://127.0.0.3:{port}") as laptop:
        assert "1 judged, 1 left" in laptop.post(f"/join/{tokens[0]}").text, "the same link goes on elsewhere"
        assert "by link, until" in admin.get("/admin/people").text and people.count_annotators(engine) == (1, 0)
        admin.post("/admin/people/network", data={"on": "no"})
        with pytest.raises(httpx.ConnectError):
            elsewhere(address).get("/")


def test_nothing_but_judging_is_behind_it(engine: Engine, admin: TestClient, port: int) -> None:
    admin.post("/admin/people/network", data={"on": "yes"})
    with elsewhere(f"http://127.0.0.2:{port}") as other:
        other.cookies.set(SESSION_COOKIE, admin.cookies[SESSION_COOKIE])  # even with the session of an administrator
        assert other.get("/").status_code == 401
        for address in {page.address for page in NAVIGATION} - {"/judge", "/mine", "/chat"} | {
            "/sign-in",
            "/account",
            "/api/v1/tasks",
        }:
            assert other.get(address).status_code == 404, address
        assert other.post("/admin/people", data={"name": "Eve"}).status_code == 404
        other.cookies.clear()
        assert other.get("/").status_code == 401
        viewer, token = people.invite_person(engine, "Vi", "viewer"), people.invite_person(engine, "Kim", "annotator")
        assert other.get(f"/join/{viewer}").status_code == 404 and other.post(f"/join/{viewer}").status_code == 400
        other.post(f"/join/{token}")
        kim = of_name(engine, "Kim")
        assert kim is not None and other.get("/").status_code == 200
        people.set_role(engine, kim.id, "admin", None)
        assert other.get("/").status_code == 401 and people.find_invitation(engine, token) is None, (
            "who read the link gets no more rights"
        )


def test_the_switch_stays_as_it_was_and_says_what_is_missing(
    engine: Engine, admin: TestClient, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "list_private_addresses", list)
    page = admin.post("/admin/people/network", data={"on": "yes"})
    assert page.status_code == 400 and "This computer is in no local network" in page.text.replace(
        "this computer", "This computer"
    )
    monkeypatch.setattr(network, "list_private_addresses", lambda: ["127.0.0.2"])
    admin.post("/admin/people/network", data={"on": "yes"})
    again = create_app(engine, port=free_port())
    assert again.state.network.wanted
    monkeypatch.setattr(
        network, "list_private_addresses", lambda: ["127.0.0.4"]
    )  # the computer is in another network now
    assert f"http://127.0.0.4:{port}" in admin.get("/admin/people").text
    with elsewhere(f"http://127.0.0.4:{port}") as phone:
        assert phone.get("/").status_code == 401


def test_behind_a_proxy_every_link_opens_elsewhere(admin: TestClient) -> None:
    link = {"name": "crowd", "places": "3", "wanted": "2"}
    for host, here_only in (("127.0.0.1", True), ("shop.example", False)):
        headers = {
            "Host": host,
            "Origin": f"http://{host}",
            "Cookie": f"{SESSION_COOKIE}={admin.cookies[SESSION_COOKIE]}",
        }
        for path, form in (("/admin/people", {"name": f"Kim {host}"}), ("/links", link)):
            page = admin.post(path, data=form, headers=headers).text
            assert f"http://{host}/join/" in page and ("open on this computer only" in page) == here_only
