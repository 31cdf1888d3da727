"""Imports from Open WebUI and LibreChat. The exports are built after the tools' source code."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine

from preftune.cli.main import run
from preftune.data.formats.order import strict_pairs
from preftune.errors import UserError
from preftune.feedback.database import open_database
from preftune.feedback.export import build_training_records
from preftune.feedback.importers.chats import ChatImportResult, import_chat_export, read_chat_export
from preftune.feedback.inbox import list_inbox
from preftune.feedback.retention import delete_end_user
from tests.feedback.test_production_store import log


@pytest.fixture
def project(tmp_path: Path) -> Engine:
    return open_database(str(tmp_path / "project"))


def load(engine: Engine, file: Path, content: Any) -> ChatImportResult:
    file.write_text(content if isinstance(content, str) else json.dumps(content))
    export = read_chat_export([file])
    assert export is not None
    return import_chat_export(engine, export)


def pairs(engine: Engine) -> set[tuple[str, str]]:
    records = build_training_records(engine)[0]
    return {(one.responses[i].text, one.responses[j].text) for one in records for i, j in strict_pairs(one)}


def webui_chat(current: str = "a2", **changes: dict[str, Any]) -> dict[str, Any]:
    def node(parent: str | None, role: str, content: str, time: int, **more: Any) -> dict[str, Any]:
        return {"parentId": parent, "role": role, "content": content, "timestamp": time, "model": "m", **more}

    output = [{"type": "reasoning"}, {"type": "message", "content": [{"type": "output_text", "text": "Ten."}]}]
    nodes = {
        "q": node(None, "user", "Open?", 1),
        "a1": node("q", "assistant", '<details type="reasoning" done="true">Hm</details>\nNine.', 2, modelIdx=0),
        "a2": node("q", "assistant", "", 3, modelIdx=0, output=output),
        "beside": node("q", "assistant", "Noon.", 2, modelIdx=1),
        "failed": node("q", "assistant", "", 4, modelIdx=0, error={"content": "timeout"}),
        "q2": node(None, "user", "Closed?", 5),
        "b": node("q2", "assistant", "At six.", 6, originalContent="Never."),
    }
    nodes = {key: value | changes.get(key, {}) for key, value in nodes.items()}
    history = {"currentId": current, "messages": nodes}
    return {"id": "c1", "user_id": "u1", "chat": {"params": {"system": "Be brief."}, "history": history}}


def webui_feedback(message: str, time: int, **data: Any) -> dict[str, Any]:
    snapshot = {"chat": webui_chat(beside={"annotation": {"rating": 1}})}  # a thumb that was deleted since
    meta = {"chat_id": "c1", "message_id": message}
    return {"user_id": "u1", "type": "rating", "data": data, "meta": meta, "snapshot": snapshot, "updated_at": time}


def test_all_branches_of_an_open_webui_chat_are_imported_once(project: Engine, tmp_path: Path) -> None:
    first = load(project, tmp_path / "chats.json", [webui_chat()])
    assert (first.new, first.left_out.total()) == (4, 1)
    assert pairs(project) == {("Ten.", "Nine.")}, "neither the answer beside it nor the unreviewed edit makes a pair"
    (edited,) = list_inbox(project)[1]
    assert (edited.answer, edited.correction, edited.messages[0]["content"]) == ("Never.", "At six.", "Be brief.")
    again = load(project, tmp_path / "chats.json", [webui_chat()])
    assert (again.new, again.updated, again.known) == (0, 0, 4)
    load(project, tmp_path / "chats.json", [webui_chat(current="a1")])
    assert pairs(project) == {("Nine.", "Ten.")}, "the user went back to the first answer"


def test_the_newest_feedback_entry_counts_and_updates_the_chat(project: Engine, tmp_path: Path) -> None:
    load(project, tmp_path / "chats.json", [webui_chat()])
    entries = [
        webui_feedback("a2", 20, rating="-1", reason="too_short", comment="Which day?"),
        webui_feedback("a2", 10, rating=1),
        {**webui_feedback("a1", 5, rating=1), "snapshot": None},
    ]
    result = load(project, tmp_path / "feedback.json", entries)
    assert (result.new, result.updated, result.left_out["the feedback has no copy of its chat"]) == (0, 1, 1)
    rated = [(one.answer, one.rating, one.comment) for one in list_inbox(project, "all")[1] if one.rating]
    assert rated == [("Ten.", -1, "too_short: Which day?")]
    assert not pairs(project), "an answer with a thumb down wins nothing"


def test_feedback_goes_to_the_answers_that_serve_recorded(project: Engine, tmp_path: Path) -> None:
    log(project, "someone else's", "Open?", answer="Ten.", end_user="u2")
    log(project, "first", "Open?", answer="Nine.", end_user="u1")
    log(project, "second", "Open?", answer="Ten. ", end_user="u1", model="candidate", finished=False)
    entries = [webui_feedback("a2", 1, rating=1)]
    assert load(project, tmp_path / "feedback.json", entries).new == 2
    assert load(project, tmp_path / "feedback.json", entries).known == 4
    (rated,) = [one for one in list_inbox(project, "all")[1] if one.rating]
    assert (rated.completion_id, rated.regenerates, rated.model, rated.finished) == (
        "second",
        "first",
        "candidate",
        False,
    )


def test_a_deleted_user_does_not_come_back_with_an_old_export(project: Engine, tmp_path: Path) -> None:
    load(project, tmp_path / "chats.json", [webui_chat()])
    delete_end_user(project, "u1")
    assert load(project, tmp_path / "chats.json", [webui_chat()]).new == 0


def librechat_messages() -> list[dict[str, Any]]:
    def message(key: str, parent: str, second: int, **more: Any) -> dict[str, Any]:
        time = f"2025-06-01T10:00:0{second}.000Z"
        fields = {"conversationId": "c", "isCreatedByUser": key == "q", "createdAt": time, "user": "u", "text": ""}
        return {"messageId": key, "parentMessageId": parent, **fields, **more}

    thumb = {"rating": "thumbsDown", "tag": {"key": "inaccurate"}, "text": "No."}
    parts = [{"type": "think", "think": "Hm"}, {"type": "text", "text": {"value": "Ten."}}]
    return [
        message("q", "00000000-0000-0000-0000-000000000000", 1, text="Open?"),
        message("a1", "q", 2, text="Nine.", feedback=thumb),
        message("a2", "q", 3, content=parts),
    ]


@pytest.mark.parametrize("layout", ["flat", "nested", "tree", "mongoexport"])
def test_every_layout_of_librechat_gives_the_same_pair(project: Engine, tmp_path: Path, layout: str) -> None:
    question, *answers = messages = librechat_messages()
    head = {"conversationId": "c", "title": "Hours", "options": {"promptPrefix": "Be brief.", "model": "m"}}
    nested = [{**question, "children": answers}]
    content = {
        "flat": {**head, "messages": messages},
        "nested": {**head, "messages": nested},
        "tree": {**head, "messagesTree": nested},
        "mongoexport": "\n".join(json.dumps({**one, "createdAt": {"$date": one["createdAt"]}}) for one in messages),
    }[layout]
    assert load(project, tmp_path / "export.json", content).new == 2
    assert load(project, tmp_path / "export.json", content).known == 2
    assert pairs(project) == {("Ten.", "Nine.")}
    (disliked,) = list_inbox(project)[1]
    assert (disliked.comment, len(disliked.messages)) == ("inaccurate: No.", 1 if layout == "mongoexport" else 2)


def test_the_command_imports_a_chat_export(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "chats.json").write_text(json.dumps([webui_feedback("a1", 1, rating=-1)]))
    assert run(["feedback", "import", str(tmp_path / "chats.json"), "--project", str(tmp_path / "project")]) == 0
    assert "Open WebUI: 4 answers added" in capsys.readouterr().out
    assert run(["feedback", "report", str(tmp_path / "project")]) == 0
    assert "End users gave m 0 thumbs up and 1 down." in capsys.readouterr().out


def test_a_damaged_export_gets_one_line(project: Engine, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="export of Open WebUI"):
        load(project, tmp_path / "feedback.json", [{**webui_feedback("a1", 1, rating=1), "meta": None}])
