"""Records of Argilla: only submitted answers count, in every form in which they are exported."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from preftune.feedback.importers.argilla import _parse_ranking
from preftune.feedback.importers.read import ImportedAnnotations, read_annotation_files

FIELDS = {"prompt": "Name a fruit.", "response1": "Plum.", "response2": "Brick."}
FLAT = {"id": "r1", "status": "completed", "_server_id": "s1", **FIELDS}


def records(folder: Path, *rows: Any) -> ImportedAnnotations:
    (folder / "records.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return read_annotation_files([str(folder / "records.jsonl")])


def answers(question: str, **by_user: tuple[Any, str]) -> dict[str, Any]:
    """The columns of a question as `to_datasets()` has them."""
    name = f"{question}.responses"
    return {
        name: [v for v, _ in by_user.values()],
        f"{name}.users": [*by_user],
        f"{name}.status": [s for _, s in by_user.values()],
    }


def server(user: str, status: str, **values: Any) -> dict[str, Any]:
    return {"user_id": user, "status": status, "values": {name: {"value": value} for name, value in values.items()}}


SAID = {"u1": ("response1", "submitted"), "u2": ("response2", "draft"), "u3": ("response2", "discarded")}


@pytest.mark.parametrize(
    "record",
    [
        {**FLAT, **answers("better", **SAID)},
        {
            "id": "r1",
            "fields": FIELDS,
            "responses": [server(user, status, better=said) for user, (said, status) in SAID.items()],
        },
        {
            "id": "r1",
            "fields": FIELDS,
            "responses": {"better": [{"user_id": u, "value": v, "status": s} for u, (v, s) in SAID.items()]},
        },
        {
            **FIELDS,
            "better": [{"user_id": user, "value": said, "status": status} for user, (said, status) in SAID.items()],
        },
    ],
    ids=["flat", "server", "nested", "version-1"],
)
def test_only_submitted_answers_count(tmp_path: Path, record: dict[str, Any]) -> None:
    found = records(tmp_path, record)
    assert [(one.annotator, one.value["winner"]) for one in found.judged] == [("u1", 0)]
    assert found.left_out == {"drafts": 1, "discarded": 1} and not found.notes


def test_an_export_without_status_is_read_and_said(tmp_path: Path) -> None:
    nested = {
        "id": "r1",
        "_server_id": "s1",
        "fields": FIELDS,
        "suggestions": {},
        "responses": {"better": [{"value": "response1", "user_id": "u1"}]},
    }
    found = records(
        tmp_path,
        nested,
        {**nested, "responses": {}, "suggestions": {"better": {"value": "response2", "agent": "model"}}},
    )
    assert len(found.judged) == 1 and found.left_out == {"nobody has judged it": 1}
    assert "to_datasets().to_json" in found.notes[0]


def test_rankings_ratings_and_texts(tmp_path: Path) -> None:
    three = {"prompt": "Hi", "reply-1": "One.", "reply-2": "Two.", "reply-3": "Three."}
    ties = [{"value": "reply-3", "rank": 1}, {"value": "reply-1", "rank": 2}, {"value": "reply-2", "rank": 2}]
    single = {"prompt": "Hi", "response": "Hello."}
    found = records(
        tmp_path,
        {
            "id": "1",
            "_server_id": "s",
            **three,
            **answers("rank", u1=(["reply-2", "reply-3", "reply-1"], "submitted"), u2=(ties, "submitted")),
        },
        {
            "id": "2",
            "_server_id": "s",
            **single,
            **answers("helpful", u1=(4, "submitted")),
            **answers("honest", u1=(5, "submitted")),
        },
        {"id": "3", "_server_id": "s", "prompt": "Hi", **answers("answer", u1=("Hello!", "submitted"))},
        {
            **FLAT,
            **answers("better", u1=("response1", "submitted")),
            **answers("why", u1=("It is a fruit.", "submitted")),
        },
    )
    assert [(one.kind, one.value) for one in found.judged] == [
        ("rank", {"ranks": [3, 1, 2]}),
        ("rank", {"ranks": [2, 2, 1]}),
        ("rate", {"scores": [{"helpful": 4.0, "honest": 5.0}]}),
        ("write", {"text": "Hello!"}),
        ("pair", {"winner": 0, "both_bad": False, "strength": None}),
    ]
    assert found.left_out == {"answers to other questions": 1}


def test_a_record_that_cannot_be_used_is_counted(tmp_path: Path) -> None:
    said = answers("better", u1=("response1", "submitted"))
    (tmp_path / "records.jsonl").write_text(
        "\n".join(
            [json.dumps({**FLAT, **said}), json.dumps({**FLAT, **said, "prompt": ""}), '{"id": "r2", "_server_id"']
        )
    )
    found = read_annotation_files([str(tmp_path / "records.jsonl")])
    assert len(found.judged) == 1
    assert found.left_out == {"the prompt is empty": 1, "the line is not valid JSON, or it was cut off": 1}


def test_one_chosen_label_is_no_ranking() -> None:
    assert _parse_ranking(["good"]) == _parse_ranking("good") == _parse_ranking([{"label": "a"}, {"label": "b"}]) == []
    assert _parse_ranking({"rank": [2, 1], "value": ["a", "b"]}) == [["b"], ["a"]]
