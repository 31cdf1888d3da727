"""The inbox is cleared without losing thumbs, and narrowed by model, date and topic."""

from __future__ import annotations

import time

import numpy as np
import pytest
from sqlalchemy import Engine

from preftune.feedback import topics
from preftune.feedback.exchange_records import build_exchange_records
from preftune.feedback.inbox import count_inbox
from tests.app.test_app import client, engine, runs
from tests.app.test_inbox import Client, fill, questions, record

__all__ = ["client", "engine", "runs"]


def test_kept_thumbs_are_trained_on_and_are_not_new(client: Client, engine: Engine) -> None:
    fill(engine)
    admin = client("admin")
    before, now = build_exchange_records(engine)[0], time.time()
    page = admin.post("/inbox", data={"action": "keep:1"}).text
    assert questions(page) == ["Cash?", "Ferry?"] and "Undo" in page
    record(engine, "Unseen?", unanswered=True)
    admin.post("/inbox", data={"action": "keep", "id": 2, "everything": now})
    assert (count_inbox(engine)["kept"], questions(admin.get("/inbox").text)) == (3, ["Unseen?"])
    assert build_exchange_records(engine)[0] == before and build_exchange_records(engine, now)[0] == []


def test_filters_and_topics(client: Client, engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(7):
        record(
            engine, f"{'aaabbbc'[number]}{number}", rating=-1, created=time.mktime((2026, 3, number + 1, 12, *[0] * 5))
        )
    admin = client("admin")
    assert questions(admin.get("/inbox?since=2026-03-02&until=2026-03-03&model=mine").text) == ["a2", "a1"]
    assert questions(admin.get("/inbox?model=other").text) == [] and admin.get("/inbox?since=x").status_code == 400
    topics.group_inbox(engine)
    assert "could not be grouped" in admin.get("/inbox").text
    monkeypatch.setattr(topics, "_embed", lambda texts: np.eye(3)[["abc".index(text[0]) for text in texts]])
    topics.group_inbox(engine)
    assert questions(admin.get("/inbox?topic=3").text) == ["a2", "a1", "a0"]
    assert questions(admin.get("/inbox?topic=-1").text) == ["c6"]
