"""Thumbs in the app: uploaded with a table or a chat export, given by annotators, and shown in the results."""

from __future__ import annotations

import json
import re
from collections.abc import Callable

from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.inbox import count_inbox
from tests.app.test_app import client, engine, runs
from tests.app.test_upload import only_task, send, table, upload
from tests.feedback.importers.test_chat_exports import webui_feedback

__all__ = ["client", "engine", "runs"]
Client = Callable[..., TestClient]


def test_uploaded_thumbs_become_votes(client: Client, engine: Engine) -> None:
    rows = [(f"Where is stop {n}?", f"At corner {n}.", str(n % 4 > 0), f"person {n % 2}") for n in range(12)]
    admin = client("admin")
    page = upload(admin, table([("prompt", "response", "thumbs_up", "annotator"), *rows]))
    assert "Add 12 votes" in page.text
    send(admin, page, action="add")
    assert (only_task(engine).kind, only_task(engine).judgements) == ("thumbs", 12)
    results = admin.get("/admin").text
    assert "<h2>Thumbs up</h2>" in results and re.search(r"<b>7\d%</b>", results)
    assert "Thumbs down" in admin.get("/items/1").text


def test_annotators_give_thumbs(client: Client, engine: Engine) -> None:
    admin, annotator = client("admin"), client("annotator")
    page = upload(admin, table([("prompt", "response"), ("Is it far?", "Two miles.")]))
    send(admin, page, kind="thumbs", action="add")
    (address,) = re.findall(r'action="(/judge/\d+)"', annotator.get("/judge").text)
    annotator.post(address, data={"choice": "down"})
    assert [vote.value["up"] for vote in load_valid_annotations(engine)[0]] == [False]
    assert "Thumbs down" in annotator.get("/mine").text


def test_a_chat_export_goes_to_the_inbox_once(client: Client, engine: Engine) -> None:
    export = json.dumps([webui_feedback("a2", 20, rating=-1, comment="Which day?")])
    admin = client("admin")
    page = upload(admin, export, "feedback.json")
    assert "These are chats from Open WebUI" in page.text
    assert "Which day?" in send(admin, page, action="add").text
    counts = count_inbox(engine)
    assert "0 answers added" in send(admin, upload(admin, export, "feedback.json"), action="add").text
    assert count_inbox(engine) == counts and counts["down"] == 1
    assert "What your users say" in admin.get("/admin").text
