"""What a stranger, a curious annotator or a broken client may try: no endpoint is open by mistake, no request makes the app fail."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any

import pytest
from fastapi.routing import APIRoute
from sqlalchemy import Engine, func, select
from starlette.testclient import TestClient

from preftune.app.accounts import SESSION_COOKIE
from preftune.app.app import create_app
from preftune.app.security import API_PREFIX
from preftune.feedback import people
from preftune.feedback.new_items import Item, add_items, add_task
from preftune.feedback.schema import assignments, judgements
from tests.app.test_app import PASSWORD, SECRET_MODELS, add_pairs, client, engine, fields, runs

__all__ = ["client", "engine", "runs"]
OPEN = {
    "/sign-in",
    "/sign-out",
    "/join/{token}",
    "/shared/{token}",
    "/shared/{token}/chart.csv",
    "/team/{token}",
    "/team/{token}/words",
    "/team/{token}/feedback",
    "/team/{token}/forget",
}
"""What people reach who are not signed in."""
RESPONSES = {"pair": 2, "rank": 3, "rate": 2, "steps": 1, "spans": 1, "write": 0, "edit": 1}


def endpoints(app: Any) -> list[tuple[str, str]]:
    """Method and path of everything that the app answers, with 1 for each number."""
    routes = [
        route for part in app.routes for route in getattr(getattr(part, "original_router", None), "routes", [part])
    ]
    return [(method, route.path) for route in routes if isinstance(route, APIRoute) for method in sorted(route.methods)]


def test_every_endpoint_asks_who_is_there(client: Callable[..., TestClient]) -> None:
    """Also the endpoints of next year: the list is the app's own."""
    stranger = client()
    paths = endpoints(stranger.app)
    assert len(paths) > 15
    for method, path in paths:
        if path.startswith(API_PREFIX):
            assert stranger.request(method, re.sub(r"{\w+}", "1", path)).status_code == 401, (method, path)
            continue
        answer = stranger.request(method, re.sub(r"{\w+}", "1", path), follow_redirects=False)
        assert (answer.headers.get("location", "").partition("?")[0] == "/sign-in") == (
            path not in OPEN or path == "/sign-out"
        ), (
            method,
            path,
        )


def test_annotators_and_viewers_reach_nothing_of_the_administrators(client: Callable[..., TestClient]) -> None:
    annotator, viewer = client("annotator"), client("viewer")
    for method, path in endpoints(annotator.app):
        address = re.sub(r"{\w+}", "1", path)
        if path.startswith("/admin"):
            assert annotator.request(method, address).status_code == 403, (method, path)
        if (
            method == "POST"
            and not path.startswith(API_PREFIX)
            and path not in OPEN | {"/language", "/account/password"}
        ):
            assert viewer.request(method, address).status_code == 403, (method, path)


def test_a_session_is_new_after_signing_in_and_its_cookie_is_for_this_site_alone(
    client: Callable[..., TestClient], engine: Engine
) -> None:
    client("annotator", "Kim")
    browser = client()
    browser.cookies.set(SESSION_COOKIE, "chosen-by-somebody-else")
    answer = browser.post("/sign-in", data={"name": "Kim", "password": PASSWORD}, follow_redirects=False)
    cookie = answer.headers["set-cookie"]
    assert "chosen-by" not in cookie and "HttpOnly" in cookie and "SameSite=lax" in cookie and "Secure" not in cookie
    assert people.authenticate_session(engine, "chosen-by-somebody-else") is None
    safe = TestClient(
        create_app(engine, secure=True), base_url="https://testserver", headers={"Origin": "https://testserver"}
    )
    answer = safe.post("/sign-in", data={"name": "Kim", "password": PASSWORD}, follow_redirects=False)
    assert "Secure" in answer.headers["set-cookie"]


def test_sessions_end_without_use_and_in_any_case(engine: Engine) -> None:
    begun = people.time.time()
    accept = lambda name: people.accept_invitation(
        engine, people.invite_person(engine, name, "annotator"), name, PASSWORD
    )
    idle, busy = accept("idle"), accept("busy")
    assert people.authenticate_session(engine, idle, begun + people.SESSION_IDLE_SECONDS - 60) is not None
    assert people.authenticate_session(engine, idle, begun + 2 * people.SESSION_IDLE_SECONDS) is None
    for day in range(30):
        assert people.authenticate_session(engine, busy, begun + 86400 * day) is not None
    assert people.authenticate_session(engine, busy, begun + people.SESSION_MAX_SECONDS + 60) is None


def test_a_whole_office_can_sign_in_from_one_address(client: Callable[..., TestClient]) -> None:
    """Attempts are limited, successes are not."""
    for n in range(12):
        client("annotator", f"person {n}")
    for n in range(12):
        assert client().post("/sign-in", data={"name": f"person {n}", "password": PASSWORD}).status_code == 200, n


@pytest.mark.parametrize("choice", ["{x}", "{0.__class__}", "{", "%s", "a\x00", "\ud83d\ude00" * 500])
def test_odd_answers_are_refused_politely(engine: Engine, client: Callable[..., TestClient], choice: str) -> None:
    add_pairs(engine)
    browser = client("annotator")
    address, hidden = fields(browser.get("/").text)
    body = {**hidden, "choice": choice.encode("utf-16", "surrogatepass").decode("utf-16")}
    answer = browser.post(address, data=body)
    assert answer.status_code == 400 and "is not one of" in answer.text


@pytest.mark.parametrize(
    ("method", "address"),
    [
        ("GET", "/mine/99999999999999999999999"),
        ("GET", "/mine/x"),
        ("GET", "/mine/-1"),
        ("GET", "/nowhere"),
        ("DELETE", "/mine"),
        ("GET", "/undo"),
        ("POST", "/judge/99999999999999999999999"),
        ("POST", "/skip/9223372036854775808"),
        ("GET", "/chat?after=99999999999999999999999"),
        ("POST", "/admin/people/99999999999999999999999/withdraw"),
        ("GET", "/judge?saved=perhaps"),
        ("GET", "/static/../app.py"),
        ("GET", "/runs/view?run=%00"),
        ("GET", "/runs/view?run=../secret"),
    ],
)
def test_wrong_addresses_show_a_page_that_leads_back(
    client: Callable[..., TestClient], method: str, address: str
) -> None:
    browser = client("admin")
    browser.post("/language", data={"language": "zh"})
    answer = browser.request(method, address)
    assert 400 <= answer.status_code < 500
    assert 'lang="zh"' in answer.text and 'href="/admin"' in answer.text, "in the reader's language, with the menu"


@pytest.mark.parametrize("kind", RESPONSES)
def test_no_kind_of_task_names_a_model_before_the_vote(
    engine: Engine, client: Callable[..., TestClient], kind: str
) -> None:
    texts = [(f"answer {n}", SECRET_MODELS[n % 2]) for n in range(RESPONSES[kind])]
    add_items(engine, add_task(engine, kind, kind), [Item("question", texts, {"model": SECRET_MODELS[0]})])
    browser = client("annotator")
    for address in ("/", "/mine", "/mine/1"):
        answer = browser.get(address)
        assert answer.status_code == 200 and not any(
            name in answer.text + str(answer.headers) for name in SECRET_MODELS
        ), address


def test_each_side_is_chosen_as_often_over_2000_assignments(engine: Engine) -> None:
    from preftune.feedback.new_items import insert_items
    from preftune.feedback.work import choose_display_order, locked_transaction

    task, left = add_task(engine, "pairs", "pair", overlap=2), 0
    with locked_transaction(engine) as connection:
        insert_items(connection, task, [Item(f"question {n}", [("one", None), ("two", None)]) for n in range(2000)])
        for item in range(1, 2001):
            left += choose_display_order(connection, item, 1, b"any secret")[0] == 0
    assert 940 <= left <= 1060


def test_a_key_that_another_used_hides_no_judgement(engine: Engine, client: Callable[..., TestClient]) -> None:
    """The key makes a repeated request harmless; it must not swallow a judgement of another item."""
    add_pairs(engine, 2)
    browser = client("annotator")
    for _ in range(2):
        address, _ = fields(browser.get("/").text)
        browser.post(address, data={"key": "always the same", "choice": "a"})
    with engine.connect() as connection:
        assert connection.scalar(select(func.count()).select_from(judgements)) == 2
        assert set(connection.scalars(select(assignments.c.state))) == {"done"}
