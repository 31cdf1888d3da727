"""Potato: the order on the screen, the middle of a scale, and every kind of answer that Preftune has a task for."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from preftune.errors import UserError
from preftune.feedback.importers.read import ImportedAnnotations, read_annotation_files

ITEMS = [
    {"id": "1", "prompt": "What is rain?", "responses": ["Water.", "No idea."]},
    {"id": "2", "prompt": "Name a fruit.", "responses": ["Brick.", "Plum."]},
]


def project(
    folder: Path, answers: dict[str, Any], *, config: str = "", items: list[Any] = ITEMS, **more: Any
) -> ImportedAnnotations:
    """A project's folder with one annotator, `ann`, whose name also is that of a split."""
    state = {"user_id": "ann", "instance_id_to_label_to_value": answers, **more}
    (folder / "annotation_output" / "test_ann").mkdir(parents=True, exist_ok=True)
    (folder / "annotation_output" / "test_ann" / "user_state.json").write_text(json.dumps(state), encoding="utf-8")
    (folder / "data").mkdir(exist_ok=True)
    (folder / "data" / "items.jsonl").write_text("".join(json.dumps(item) + "\n" for item in items), encoding="utf-8")
    if config:
        (folder / "config.yaml").write_text(config, encoding="utf-8")
    return read_annotation_files([str(folder)])


def label(schema: str, name: str, value: Any) -> list[Any]:
    return [{"schema": schema, "name": name}, value]


def texts(found: ImportedAnnotations) -> list[str | None]:
    return [None if one.value["winner"] is None else one.item.responses[one.value["winner"]][0] for one in found.judged]


def test_a_shuffled_pair_is_read_in_the_order_of_the_screen(tmp_path: Path) -> None:
    answers = {"1": [label("better", "selection", "B")], "2": [label("better", "selection", "B")]}
    orders = {"1": {"better": [1, 0]}, "2": {"better": [0, 1]}}
    assert texts(project(tmp_path, answers, instance_id_to_presentation_order=orders)) == ["Water.", "Plum."]
    scale = {"1": [label("better", "scale_value", "-2")], "2": [label("better", "scale_value", "0")]}
    assert texts(project(tmp_path, scale, instance_id_to_presentation_order=orders)) == ["No idea.", None]


def test_a_shuffled_pair_without_its_order_is_left_out(tmp_path: Path) -> None:
    config = "annotation_schemes:\n  - {annotation_type: pairwise, name: better, items_key: responses, randomize_order: true}\n"
    answers = {"1": [label("better", "selection", "B")], "2": [label("better", "selection", "B")]}
    for orders in ({"2": {"better": [0, 1]}}, {"1": {"better": [None, 0]}, "2": {"better": [0, 1]}}):
        found = project(tmp_path, answers, config=config, instance_id_to_presentation_order=orders)
        assert texts(found) == ["Plum."] and found.left_out == {"the order on the screen is not recorded": 1}


def test_a_scale_is_read_through_its_middle(tmp_path: Path) -> None:
    answers = {"1": [label("better", "scale_value", "1")], "2": [label("better", "scale_value", "6")]}
    with pytest.raises(UserError, match=r"the middle of the scale 'better' is not known.*config.yaml"):
        project(tmp_path, answers)
    config = "annotation_schemes:\n  - {annotation_type: pairwise, name: better, mode: scale, items_key: responses, scale: {min: 1, max: 6}}\n"
    found = project(tmp_path, answers, config=config)
    assert texts(found) == ["Water.", "Plum."] and [one.value["strength"] for one in found.judged] == [2.5, 2.5]


def test_several_questions_are_several_tasks(tmp_path: Path) -> None:
    """As in Potato's own example for preferences."""
    said = [
        label("accuracy", "selection", "tie"),
        label("helpfulness", "selection", "B"),
        label("overall_preference", "scale_value", "-3"),
    ]
    found = project(tmp_path, {"1": [*said, label("justification", "text_box", "Why not.")]})
    assert {one.question: one.value["winner"] for one in found.judged} == {"": 0, "helpfulness": 1, "accuracy": None}
    assert "overall_preference is the main one" in found.notes[0] and found.left_out == {
        "answers to other questions": 1
    }


def test_a_pair_is_compared_in_several_dimensions(tmp_path: Path) -> None:
    config = "annotation_schemes:\n  - {annotation_type: pairwise, name: better, items_key: responses}\n"
    said = [
        label("better", "clear", "A"),
        label("better", "polite", "B"),
        label("better", "justification", "It greets."),
    ]
    found = project(tmp_path, {"1": said}, config=config)
    assert {one.question: one.value["winner"] for one in found.judged} == {"": 0, "better: polite": 1}, (
        "the first is the main one"
    )


def test_all_kinds_of_answers(tmp_path: Path) -> None:
    items = [
        {"id": "rank", "prompt": "Hi", "responses": ["One, two.", "Three.", "Four."]},
        {"id": "rate", "prompt": "Hi", "response": "Hello."},
        {"id": "span", "prompt": "Hi", "response": "Good mourning."},
        {"id": "steps", "prompt": "2+2*2?", "steps": ["2*2 = 4", "2+4 = 7"]},
        {"id": "write", "prompt": "Hi"},
    ]
    errors = {
        "errors": [
            {"start": 5, "end": 13, "text": "mourning", "type": "Fluency", "subtype": "Spelling", "severity": "Major"}
        ],
        "score": 95,
    }
    rewards = {"steps": [{"index": 0, "reward": 1}, {"index": 1, "reward": -1}], "mode": "per_step"}
    edited = {"edited_text": "Good morning.", "original_text": "Good mourning.", "edit_distance_chars": 1}
    found = project(
        tmp_path,
        {
            "rank": [label("order", "rank_order", "Three.,One, two.=Four.")],
            "rate": [label("quality", "4", "4"), label("rubric", "clear", "5"), label("rubric", "safe", "3")],
            "span": [label("mqm", "mqm", json.dumps(errors)), label("fix", "fix", json.dumps(edited))],
            "steps": [label("prm", "prm", json.dumps(rewards))],
            "write": [label("answer", "text_box", "Hello!")],
        },
        items=items,
        instance_id_to_span_to_value={
            "span": [[{"schema": "marks", "name": "odd", "start": 0, "end": 4, "title": "Odd"}, "true"]]
        },
        instance_id_to_behavioral_data={"write": {"total_time_ms": 1500}},
    )
    assert {(one.kind, json.dumps(one.value)) for one in found.judged} == {
        ("rank", '{"ranks": [2, 1, 2]}'),
        ("rate", '{"scores": [{"quality": 4.0, "clear": 5.0, "safe": 3.0}]}'),
        ("spans", '{"spans": [{"start": 5, "end": 13, "category": "Fluency/Spelling", "weight": 5.0}]}'),
        ("spans", '{"spans": [{"start": 0, "end": 4, "category": "odd"}]}'),
        ("edit", '{"text": "Good morning."}'),
        ("steps", '{"labels": [1, -1]}'),
        ("write", '{"text": "Hello!"}'),
    }
    assert not found.left_out and [one.seconds for one in found.judged if one.kind == "write"] == [1.5]


def test_items_that_are_missing_are_counted(tmp_path: Path) -> None:
    answers = {"1": [label("better", "selection", "A")], "practice": [label("better", "selection", "A")]}
    found = project(tmp_path, answers)
    assert len(found.judged) == 1 and found.left_out == {"its item is in none of the files": 1}
    with pytest.raises(UserError, match="Name the project's data file too"):
        read_annotation_files([str(tmp_path / "annotation_output" / "test_ann" / "user_state.json")])
