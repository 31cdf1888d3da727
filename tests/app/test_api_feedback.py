"""Votes and end users' feedback through the HTTP API."""

from __future__ import annotations

import json

from starlette.testclient import TestClient

from tests.app.test_api import program
from tests.app.test_app import client, engine, runs
from tests.feedback.importers.test_chat_exports import webui_chat

__all__ = ["client", "engine", "program", "runs"]
THUMBS = "prompt,response,thumbs_up,annotator\nOpen?,At nine.,yes,ann\nClosed?,Never.,no,ann\n"


def test_an_exchange_is_logged_rated_exported_and_deleted(program: TestClient) -> None:
    messages = [{"role": "user", "content": "Open?"}]
    exchange = {"id": "c1", "messages": messages, "answer": "Never.", "model": "m", "user": "team/u1"}
    assert [program.post("/api/v1/exchanges", json=exchange).status_code for _ in range(2)] == [201, 200]
    thumb = {"id": "c1", "rating": "down"}
    assert [program.post("/api/v1/feedback", json=thumb).json()["changed"] for _ in range(2)] == [True, False]
    assert program.post("/api/v1/feedback", json={"id": "c2", "rating": 1}).status_code == 404
    assert program.post("/api/v1/feedback", json={"id": "c1", "rating": 5}).status_code == 422
    assert program.post("/api/v1/feedback", json=thumb, headers={"Authorization": ""}).status_code == 401
    assert json.loads(program.get("/api/v1/records?to=trl").text)["label"] is False
    assert program.delete("/api/v1/users/team/u1").json()["deleted"] == 1
    assert not program.get("/api/v1/records").text


def test_votes_are_imported_once(program: TestClient) -> None:
    assert [program.post("/api/v1/judgements?name=web", content=THUMBS).json()["added"] for _ in range(2)] == [2, 0]
    lines = program.get("/api/v1/judgements").text.splitlines()
    assert [json.loads(line)["value"] for line in lines] == [{"up": True}, {"up": False}]
    assert program.post("/api/v1/judgements", json=[webui_chat()]).json()["added"] == 4


def test_thumbs_sent_as_items_are_not_dropped_silently(program: TestClient) -> None:
    task = program.post("/api/v1/tasks", json={"name": "rate", "kind": "rate"}).json()["id"]
    answer = program.post(f"/api/v1/tasks/{task}/items", content=THUMBS).json()
    assert answer["left_out"] == {"thumbs are votes: send them to POST /judgements": 2}
