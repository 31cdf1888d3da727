"""Every route is requested with every role, in a project that has a user's text wherever the app can put it."""

from __future__ import annotations

import io
import json
import re
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest
from fastapi.routing import APIRoute
from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.app.security import API_PREFIX
from preftune.data.records import Example, Response
from preftune.evaluation.reports import side_by_side
from preftune.feedback import inbox, links, people
from preftune.feedback.database import get_secret_key
from preftune.feedback.work import assign_next_item, submit_annotation
from tests.app.test_app import add_pairs, client, engine, runs
from tests.app.test_compare import made
from tests.feedback.projects import people as add_annotators
from tests.feedback.test_production_store import log

__all__ = ["client", "engine", "runs"]
Client = Callable[..., TestClient]

MARK = "zqxj"
ADDRESS = "jo@example.org"
ASSIGNED = {"/", "/judge", "/disputes", "/mine", "/judge/after/{assignment}", "/mine/{assignment}"}
"""Annotators read the conversations that an administrator gave them, masked."""
EXPORTS = {"/admin/export.jsonl", "/admin/votes.csv", "/admin/votes.xlsx", "/tasks/{number}/judgements.jsonl"}
RUN_PAGES = {"/compare", "/summary", "/runs/report", "/runs/view"}
READERS = {
    "nobody": set(),
    "viewer": set(),
    "annotator": set(),
    "adjudicator": set(),
    "admin": EXPORTS | RUN_PAGES | {"/inbox", "/items", "/items/{item}"},
    "token": {f"{API_PREFIX}records", f"{API_PREFIX}judgements"},
}
"""The routes that return end users' text to each role, besides `ASSIGNED`. A route that is not listed must return none."""
OPEN_POSTS = {"/join/{token}", "/sign-in", "/sign-out", "/language", "/account/password"}
"""Besides the team's chat and annotating, these are all that anyone but an administrator may post to."""
ANNOTATING = {"/judge/{assignment}", "/skip/{assignment}", "/later/{assignment}", "/undo", "/chat"}
QUERIES = [{}, {"run": "mine"}, {"run": ["mine", "mine"]}, {"task": 1}, {"view": "all", "own_answers": 1, "ready": 1}]


def fill_project(engine: Engine, runs: Path, admin: TestClient) -> None:
    for number in range(8):
        texts = {name: f"{MARK} {name} {ADDRESS}" for name in ("answer", "comment", "correction")}
        log(engine, f"c{number}", f"{MARK} {number} {ADDRESS}", rating=-1, end_user=f"{MARK}-user", **texts)
    inbox.send_to_annotators(engine, range(1, 7), None)
    made(runs, str, count=1)
    records = [
        Example(f"{MARK} {n}?", (Response(f"{MARK} old"), Response(f"{MARK} new")), id=f"r{n}") for n in range(6)
    ]
    side_by_side.write_side_by_side(runs / "compared-mine", ["base", "mine"], records, finished=True, held_out=True)
    responses = [{"prompt": MARK, "before": MARK, "after": MARK}]
    (runs / "mine" / "responses.json").write_text(json.dumps({"held_out": True, "responses": responses}))
    (runs / "mine" / "job.json").write_bytes((runs / "compared-mine" / "job.json").read_bytes())
    (runs / "mine" / "job.txt").write_text(MARK)
    admin.post("/compare/people", data={"run": "mine"})
    add_pairs(engine)
    (person,) = add_annotators(engine, 1)
    done: set[int] = set()
    while len(done) < 3:  # one vote in each task, so that the rest is left for the roles
        item = assign_next_item(engine, person, get_secret_key(engine))
        assert item is not None
        form = {"text": f"{item.texts[0]}!", "choice": "a", "comment": item.texts[0]}
        submit_annotation(engine, person, item.assignment, form, str(item.assignment))
        done.add(item.task)
    for item_id in range(1, 13):
        admin.post(f"/items/{item_id}/again")


def iter_addresses(route: APIRoute, token: str) -> Iterator[str]:
    """Fill in the route's parameters with everything that exists in the project."""
    ids = {"assignment": range(1, 20), "item": (1, 7, 13), "number": (1, 2, 3), "token": (token,)}
    names = re.findall(r"{(\w+)", route.path)
    for values in product(*(ids.get(name, (1,)) for name in names)):
        yield route.path_format.format(**dict(zip(names, values, strict=True)))


def read_body(response: Any) -> str:
    if not response.content.startswith(b"PK"):
        return str(response.text)
    with ZipFile(io.BytesIO(response.content)) as archive:
        return "".join(archive.read(name).decode(errors="replace") for name in archive.namelist())


@pytest.mark.long
@pytest.mark.parametrize("role", READERS)
def test_only_these_routes_return_what_users_wrote(role: Any, client: Client, engine: Engine, runs: Path) -> None:
    admin = client("admin", "lead")
    fill_project(engine, runs, admin)
    browser = client() if role in ("nobody", "token") else client(role)
    if role == "token":
        browser.headers["Authorization"] = f"Bearer {people.create_api_token(engine, 'script', 1)}"
    shared = links.create_page_token(engine, {"run": "mine"}, 1)
    routes = [route for route in admin.app.routes if isinstance(route, APIRoute)]
    routes.sort(key=lambda route: "{" in route.path)  # an assignment exists once /judge was opened
    with_text, unmasked = set(), set()
    for route in (route for route in routes if "GET" in route.methods):
        queries = QUERIES if route.dependant.query_params or route.path == "/inbox" else [{}]
        for address, query in product(iter_addresses(route, shared), queries):
            body = read_body(browser.get(address, params=query, follow_redirects=False))
            if MARK in body:
                with_text.add(route.path)
            if ADDRESS in body:
                unmasked.add(route.path)
    if role in ("admin", *people.ANNOTATOR_ROLES):
        assert role == "adjudicator" or "/judge" in with_text
        with_text -= ASSIGNED
    assert with_text == READERS[role]
    assert unmasked == ({"/inbox"} if role == "admin" else set())
    if role in ("admin", "token"):
        return
    allowed = OPEN_POSTS | (ANNOTATING if role in people.ANNOTATOR_ROLES else set())
    for route in (route for route in routes if "GET" not in route.methods and route.path not in allowed):
        address = next(iter_addresses(route, shared))
        response = browser.request(min(route.methods), address, follow_redirects=False)
        is_refused = response.status_code in (401, 403) or response.headers.get("location", "").startswith("/sign-in")
        assert is_refused or (route.path.startswith("/team/") and response.status_code == 404), route.path


def test_a_viewer_still_gets_the_annotators_votes_and_the_verdict(client: Client, engine: Engine, runs: Path) -> None:
    fill_project(engine, runs, client("admin"))
    viewer = client("viewer")
    assert [json.loads(line)["prompt"] for line in viewer.get("/admin/export.jsonl").text.splitlines()] == [
        "question 0"
    ]
    assert "question 0" in viewer.get("/admin/votes.csv").text and "question 0" in viewer.get("/items").text
    page = viewer.get("/compare?run=mine").text
    assert "People compared the answers" in page and "Only administrators see what users wrote" in page
