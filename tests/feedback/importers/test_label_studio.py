"""Exports of Label Studio: who was on which side, what was skipped, and the other kinds of answers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from preftune.errors import UserError
from preftune.feedback.annotation_rows import Annotation
from preftune.feedback.importers.read import ImportedAnnotations, read_annotation_files

CONFIG = """<View>
  <Pairwise name="better" toName="txt-1,txt-2" leftClass="x" />
  <View style="display: flex"><Text name="txt-1" value="$baseline" /><Text name="txt-2" value="$tuned"></Text></View>
  <Rating name="quality" toName="txt-2"/>
</View>"""


def export(folder: Path, tasks: Any, config: str = "") -> ImportedAnnotations:
    (folder / "export.json").write_text(json.dumps(tasks), encoding="utf-8")
    files = [str(folder / "export.json")]
    if config:
        (folder / "config.xml").write_text(config, encoding="utf-8")
        files.append(str(folder / "config.xml"))
    return read_annotation_files(files)


def task(data: dict[str, Any], *results: dict[str, Any], **about: Any) -> dict[str, Any]:
    return {
        "id": 1,
        "data": data,
        "annotations": [{"completed_by": {"id": 1, "email": "ann@example.org"}, "result": list(results), **about}],
    }


def pairwise(selected: str, to_name: Any) -> dict[str, Any]:
    return {"type": "pairwise", "from_name": "better", "to_name": to_name, "value": {"selected": selected}}


def better(one: Annotation) -> str | None:
    """The text that was preferred."""
    return None if one.value["winner"] is None else one.item.responses[one.value["winner"]][0]


PAIR = {"prompt": "Name a fruit.", "answer1": "Plum.", "answer2": "Brick."}


@pytest.mark.parametrize(
    ("to_name", "left"),
    [
        ("a,b", "Plum."),
        (["txt-1", "txt-2"], "Plum."),
        ("txt-2,txt-1", "Brick."),
        ("answer2,answer1", "Brick."),
        ("answer1,answer2", "Plum."),
    ],
)
def test_left_is_the_first_object_of_the_control(tmp_path: Path, to_name: Any, left: str) -> None:
    found = export(tmp_path, [task(PAIR, pairwise(side, to_name)) for side in ("left", "right")]).judged
    assert [better(one) for one in found] == [left, *({"Plum.", "Brick."} - {left})]


def test_the_labelling_configuration_says_what_the_sides_show(tmp_path: Path) -> None:
    """The columns have the names of models, and the second one in the file was on the left."""
    data = {"prompt": "Name a fruit.", "tuned": "Plum.", "baseline": "Brick."}
    tasks = [task(data, pairwise("left", ["txt-1", "txt-2"]))]
    (one,) = export(tmp_path, tasks, CONFIG).judged
    assert better(one) == "Brick." and one.item.prompt == "Name a fruit."


def test_sides_that_nobody_knows_are_asked_for(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"which response was on the left.*CONFIG.xml"):
        export(tmp_path, [task(PAIR, pairwise("left", "one-text,other-text"))])


def test_names_of_models_are_no_responses(tmp_path: Path) -> None:
    data = {"prompt": "Hi", "model_a": "sft", "model_b": "dpo", "response_a": "Hello!", "response_b": "Go away."}
    found = export(tmp_path, [task(data, pairwise("left", ["a", "b"]))])
    assert found.judged[0].item.responses == [("Hello!", "sft"), ("Go away.", "dpo")]
    assert not found.account.unused and found.judged[0].annotator == "ann@example.org"


def test_skipped_and_unfinished_tasks_are_counted(tmp_path: Path) -> None:
    left = pairwise("left", "a,b")
    open_task = {"id": 2, "data": PAIR, "annotations": []}
    found = export(
        tmp_path,
        [task(PAIR, left), task(PAIR, left, was_cancelled=True), task(PAIR), open_task, {**open_task, "drafts": [{}]}],
    )
    assert len(found.judged) == 1
    assert found.left_out == {"skipped": 1, "annotations without an answer": 1, "nobody has judged it": 1, "drafts": 1}


@pytest.mark.parametrize("selected", ["left", [{"selected": "left"}]])
def test_json_min_needs_the_configuration_for_its_sides(tmp_path: Path, selected: Any) -> None:
    about = {
        "annotator": 2,
        "annotation_id": 6,
        "lead_time": 37.4,
        "created_at": "2024-03-29T05:39:54Z",
        "updated_at": "2024-03-29T05:52:32Z",
    }
    row = {"id": 1, "prompt": "Name a fruit.", "tuned": "Plum.", "baseline": "Brick.", "better": selected, **about}
    with pytest.raises(UserError, match="Export as JSON"):
        export(tmp_path, [{**row, "answer1": "x", "answer2": "y"}])
    (one,) = export(tmp_path, [row], CONFIG).judged
    assert better(one) == "Brick." and (one.annotator, one.seconds) == ("2", 37.4)


def test_the_csv_export_is_read_too(tmp_path: Path) -> None:
    header = "annotation_id,annotator,baseline,better,created_at,id,lead_time,prompt,tuned,updated_at"
    cells = '6,ann,Brick.,"[{""selected"": ""right""}]",,1,3.5,Hi,Plum.,'
    (tmp_path / "export.csv").write_text(f"{header}\n{cells}\n", encoding="utf-8")
    (tmp_path / "config.xml").write_text(CONFIG, encoding="utf-8")
    (one,) = read_annotation_files([str(tmp_path / "export.csv"), str(tmp_path / "config.xml")]).judged
    assert better(one) == "Plum." and one.seconds == 3.5


def test_ratings_rankings_choices_and_marked_text(tmp_path: Path) -> None:
    result = lambda kind, name, to, **value: {"type": kind, "from_name": name, "to_name": to, "value": value}
    three = {"prompt": "Hi", "items": [{"id": name, "body": f"{name}!"} for name in ("x", "y", "z")]}
    single = {"prompt": "Hi", "response": "Good mourning."}
    found = export(
        tmp_path,
        [
            task(PAIR, result("rating", "quality_a", "a", rating=5), result("rating", "quality_b", "b", rating=1)),
            task(
                PAIR,
                result("choices", "which", "a", choices=["Answer 2"]),
                result("choices", "topic", "a", choices=["food"]),
            ),
            task(
                PAIR,
                result("choices", "which", "a", choices=["Both are bad"]),
                result("choices", "topic", "a", choices=["both"]),
            ),
            task(three, result("ranker", "rank", "list", ranker=["z", "x", "y"])),
            task(single, result("labels", "error", "txt", start=5, end=13, text="mourning", labels=["Spelling"])),
            task({"prompt": "Hi"}, result("textarea", "answer", "txt", text=["Hello!"])),
        ],
    )
    assert [(one.kind, one.value) for one in found.judged] == [
        ("rate", {"scores": [{"quality": 5.0}, {"quality": 1.0}]}),
        ("rank", {"ranks": [2, 3, 1]}),
        ("spans", {"spans": [{"start": 5, "end": 13, "category": "Spelling"}]}),
        ("write", {"text": "Hello!"}),
        ("pair", {"winner": 1, "both_bad": False, "strength": None}),
        ("pair", {"winner": None, "both_bad": True, "strength": None}),
    ]
    assert found.left_out == {"answers to other questions": 2}


def test_columns_can_be_named(tmp_path: Path) -> None:
    tasks = [task({"topic": "Hi", "plum": "Plum.", "brick": "Brick."}, pairwise("left", "brick,plum"))]
    with pytest.raises(UserError, match=r"no prompt among the columns topic, plum, brick.*--columns"):
        export(tmp_path, tasks)
    found = read_annotation_files(
        [str(tmp_path / "export.json")], columns={"prompt": "topic", "response_a": "plum", "response_b": "brick"}
    )
    assert [better(one) for one in found.judged] == ["Brick."]


def test_models_stay_with_their_responses(tmp_path: Path) -> None:
    data = {"prompt": "Hi", "response_a": "Hello!", "response_b": "Bye.", "model_a": "one", "model_b": "two"}
    config = (
        '<Pairwise name="better" toName="b,a"/><Text name="a" value="$response_a"/><Text name="b" value="$response_b"/>'
    )
    (one,) = export(tmp_path, [task(data, pairwise("left", "b,a"))], config).judged
    assert one.item.responses[one.value["winner"]] == ("Bye.", "two")


def test_a_ranking_is_read_as_the_ranker_saves_it(tmp_path: Path) -> None:
    items = {"prompt": "Hi", "items": [{"id": name, "body": f"{name}!"} for name in ("x", "y", "z")]}
    order = {"type": "ranker", "from_name": "rank", "to_name": "list", "value": {"ranker": {"rank": ["z", "x", "y"]}}}
    buckets = {**order, "value": {"ranker": {"good": ["z"], "odd": ["x", "y"]}}}
    found = export(tmp_path, [task(items, order), task(items, buckets)])
    assert [one.value for one in found.judged] == [{"ranks": [2, 3, 1]}]
    assert found.left_out == {"answers to other questions": 1}


def test_marks_in_pages_are_places_in_the_text(tmp_path: Path) -> None:
    value = {
        "start": "/p[1]/text()[1]",
        "end": "/p[1]/text()[1]",
        "globalOffsets": {"start": 3, "end": 8},
        "hypertextlabels": ["Wrong"],
    }
    result = {"from_name": "error", "to_name": "response", "type": "hypertextlabels", "value": value}
    (judged,) = export(tmp_path, [task({"prompt": "Hi?", "response": "Go away."}, result)]).judged
    assert judged.value == {"spans": [{"start": 3, "end": 8, "category": "Wrong"}]}
