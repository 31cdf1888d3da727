"""A label in the input is used or reported, by readers, writers and SFT; runs of earlier releases keep their records."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import preftune
from preftune import methods
from preftune.cli.data import app
from preftune.data.formats import TARGETS, read, strict_pairs, write
from preftune.data.formats.files import list_unread_files
from preftune.data.packing.chat import split_turns
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.training.data_validation import _placeholder_record
from tests.data.formats.shown import records, shown


def save(path: Path, rows: list[dict[str, Any]]) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    return path


def load(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]


def user(text: str, **fields: Any) -> dict[str, Any]:
    return {"role": "user", "content": text, **fields}


def assistant(text: str, **fields: Any) -> dict[str, Any]:
    return {"role": "assistant", "content": text, **fields}


def sft_targets(path: Path, **options: Any) -> list[str]:
    """The texts that SFT trains on, with earlier turns."""
    turns = [turn for example in read(path, **options).examples for turn in split_turns(example)]
    return [response.text for turn in turns for response in turn.responses if response.label is not False]


def notices(path: Path, **options: Any) -> str:
    return "\n".join(read(path, **options).account.questions)


# --- Open WebUI

TREE = {
    "q1": user("Capital of Peru?", parentId=None),
    "a1": assistant("Cusco.", parentId="q1", model="small", annotation={"rating": -1, "details": {"rating": 2}}),
    "a2": assistant("Lima.", parentId="q1", model="large", annotation={"rating": 1, "details": {"rating": 9}}),
    "a3": assistant("Quito.", parentId="q1"),
    "q2": user("Of Chile?", parentId="a1"),
    "a4": assistant("Santiago.", parentId="q2"),
    "q3": user("Of Mali?", parentId="a4"),
    "a5": assistant("Timeout", parentId="q3", error=True),
}
CHAT = {"history": {"currentId": "a5", "messages": TREE}, "messages": [TREE[key] for key in ("q1", "a1", "q2", "a4")]}


@pytest.mark.parametrize("row", [{"id": "c", "chat": CHAT, "pinned": False}, CHAT], ids=["export", "old export"])
def test_open_webui_thumbs_are_labels_and_siblings_are_pairs(tmp_path: Path, row: dict[str, Any]) -> None:
    path = save(tmp_path / "chats.jsonl", [row])
    first, second = read(path).examples
    assert shown(first) == "Capital of Peru?: Cusco. =2 @small - | Lima. =9 @large +"
    assert strict_pairs(first) == [(1, 0)]
    assert shown(second) == "Capital of Peru? / Cusco. / Of Chile?: Santiago."
    assert sft_targets(path) == ["Lima.", "Santiago."]


def test_an_unrated_open_webui_chat_is_one_conversation(tmp_path: Path) -> None:
    tree = {key: {name: value for name, value in node.items() if name != "annotation"} for key, node in TREE.items()}
    chat = {"params": {"system": "Be brief."}, "history": {"currentId": "a5", "messages": tree}}
    assert records(tmp_path, [{"chat": chat}]) == ["Be brief. / Capital of Peru? / Cusco. / Of Chile?: Santiago."]


def test_open_webui_feedback_has_the_thumb_outside_of_the_snapshot(tmp_path: Path) -> None:
    row = {"type": "rating", "data": {"rating": -1}, "meta": {"message_id": "a4"}, "snapshot": {"chat": {"chat": CHAT}}}
    path = save(tmp_path / "feedback.jsonl", [row])
    assert [*map(shown, read(path).examples)] == ["Capital of Peru? / Cusco. / Of Chile?: Santiago. -"]
    assert sft_targets(path) == []


def test_points_that_contradict_the_thumb_are_ignored(tmp_path: Path) -> None:
    tree = {"q": user("Hi?"), "a": assistant("Go.", parentId="q", annotation={"rating": -1, "details": {"rating": 9}})}
    assert records(tmp_path, [{"chat": {"history": {"currentId": "a", "messages": tree}}}]) == ["Hi?: Go. -"]


# --- labels in messages and columns


@pytest.mark.parametrize(
    "fields",
    [
        {"label": False}, {"feedback": "thumbs_down"}, {"feedback": {"rating": "thumbsDown"}}, {"rating": -1}, {"vote": -1},
        {"annotation": {"rating": -1}}, {"thumbs_up": False, "thumbs_down": True}, {"metadata": {"liked": False}},
    ],
    ids=str,
)  # fmt: skip
@pytest.mark.parametrize("options", [{}, {"format": "messages"}], ids=["auto", "named"])
def test_a_bad_turn_is_never_imitated(tmp_path: Path, fields: dict[str, Any], options: dict[str, Any]) -> None:
    plain = [{"messages": [user(f"Hi {n}?"), assistant("Hello.")]} for n in range(25)]
    turns = [user("1?"), assistant("One."), user("2?"), assistant("Five.", **fields), user("3?"), assistant("Three.")]
    path = save(tmp_path / "log.jsonl", [*plain, {"messages": turns}])
    assert sft_targets(path, **options)[25:] == ["One.", "Three."]
    assert "Conversations with rated answers: 1." in notices(path, **options) and "not used" not in notices(
        path, **options
    )


def test_a_turn_without_either_thumb_is_unrated(tmp_path: Path) -> None:
    assert records(
        tmp_path, [{"messages": [user("Hi?"), assistant("Hello.", thumbs_up=False, thumbs_down=False)]}]
    ) == ["Hi?: Hello."]


def test_a_positive_label_of_the_row_does_not_hide_that_of_a_turn(tmp_path: Path) -> None:
    turns = [user("1?"), assistant("Two.", label=False), user("2?"), assistant("Two.", rating=4)]
    assert records(tmp_path, [{"messages": turns, "thumbs_up": True}]) == ["1?: Two. -", "1? / Two. / 2?: Two. =4 +"]


def test_a_limit_holds_where_a_row_gives_several_records(tmp_path: Path) -> None:
    for name in "ab":
        save(tmp_path / f"{name}.jsonl", [{"chat": CHAT}])
    assert {example.where for example in read(tmp_path, limit=1).examples} == {f"{tmp_path / 'a.jsonl'}:1"}


@pytest.mark.parametrize(
    ("row", "name"),
    [
        ({"messages": [user("Hi?"), assistant("Go."), user("Rude!", feedback="down")]}, "messages.feedback"),
        ({"messages": [user("Hi?"), assistant("Go.", toxic=True)]}, "messages.toxic"),
        (
            {"messages": [user("Hi?"), assistant("Go.", label=False), user("And?")], "response": "Bye."},
            "messages.label",
        ),
        ({"prompt": "Hi?", "completion": "Go.", "faithfulness": [1, 2, 1]}, "faithfulness"),
        (
            {"prompt": {"text": "Hi?", "replies": [{"text": "Go.", "replies": [{"replies": [{"rank": 0}]}]}]}},
            "prompt.replies.replies.rank",
        ),
    ],
)
def test_labels_that_are_not_read_are_named(tmp_path: Path, row: dict[str, Any], name: str) -> None:
    assert f"are not used: {name}." in notices(save(tmp_path / "rows.jsonl", [row]))


def test_the_option_for_a_nested_label_works(tmp_path: Path) -> None:
    rows = [
        {"prompt": "Hi?", "completion": "Go.", "meta": {"thumbs": "down"}},
        {"prompt": "Hi?", "completion": "Hello."},
    ]
    assert "--columns '{label: meta.thumbs}'" in notices(save(tmp_path / "rows.jsonl", rows))
    assert records(tmp_path, rows, columns={"label": "meta.thumbs"}) == ["Hi?: Go. -", "Hi?: Hello."]
    assert "not used" not in notices(tmp_path / "rows.jsonl", columns={"label": "meta.thumbs"})


@pytest.mark.parametrize("column", ["label", "thumbs", "feedback"])
def test_minus_one_is_a_negative_label(tmp_path: Path, column: str) -> None:
    assert records(tmp_path, f"prompt,response,{column}\nHi?,Hello.,1\nBye?,Go.,-1\n") == [
        "Hi?: Hello. +",
        "Bye?: Go. -",
    ]


def test_a_column_that_is_filled_late_is_read(tmp_path: Path) -> None:
    rows = [{"prompt": f"Hi {n}?", "response": "Hello."} for n in range(30)]
    rows.append({"prompt": "Bye?", "response": "Go.", "thumbs_up": False, "stars": 1})
    assert records(tmp_path, rows)[-2:] == ["Hi 29?: Hello.", "Bye?: Go. =1 -"]


@pytest.mark.parametrize(
    "fields",
    [
        {"responses": ["Go.", "Hello."], "labels": [False, True], "models": ["a", "b"]},
        {
            "answers": [
                {"text": "Go.", "model": "a", "correct": False},
                {"text": "Hello.", "model": "b", "correct": True},
            ]
        },
    ],
)
def test_responses_in_a_list_keep_their_labels(tmp_path: Path, fields: dict[str, Any]) -> None:
    assert records(tmp_path, [{"query": "Hi?", **fields}]) == ["Hi?: Go. @a - | Hello. @b +"]


def test_one_unranked_row_does_not_dissolve_the_rankings(tmp_path: Path) -> None:
    table = "prompt,response,rank\nHi?,Go.,2\nHi?,Hello.,1\nBye?,See you.,\n"
    assert records(tmp_path, table) == ["Hi?: Go. #2 | Hello. #1", "Bye?: See you."]


def test_the_reference_answer_is_the_response_with_the_highest_score(tmp_path: Path) -> None:
    path = save(
        tmp_path / "rows.jsonl", [{"prompt": "2+2?", "response": text, "rating": n} for text, n in (("5", 1), ("4", 5))]
    )
    assert [example.reference_answer for example in read(path, prompts=True).examples] == ["4"]


def test_columns_that_describe_a_response_are_no_responses(tmp_path: Path) -> None:
    row = {
        "prompt": "Hi?",
        "response_0": "Go.",
        "response_1": "Hello.",
        "response_0_source": "alpaca",
        "response_1_tags": {"rude": False},
    }
    row |= {"better_response_id": 0, "safer_response_id": 1}
    assert records(tmp_path, [row], columns={"winner": "safer_response_id"}) == ["Hi?: Go. | Hello. (b>a)"]


def test_numbers_are_answers(tmp_path: Path) -> None:
    assert records(tmp_path, [{"prompt": "1/4?", "completion": 0.25, "correct": True}]) == ["1/4?: 0.25 +"]
    with pytest.raises(UserError, match="wrong_type"):
        records(tmp_path, [{"instruction": "Is it?", "output": True}])


# --- splits


def save_splits(folder: Path, *names: str) -> Path:
    for name in names:
        save(folder / name, [{"prompt": "Hi?", "completion": name}])
    return folder


def texts(source: str | Path, **options: Any) -> list[str]:
    return [example.responses[0].text for example in read(source, **options).examples]


def test_declared_splits_are_kept_apart(tmp_path: Path) -> None:
    raw, first, second = "raw-00000-of-00001.jsonl", "clean-00000-of-00002.jsonl", "clean-00001-of-00002.jsonl"
    save_splits(tmp_path, raw, first, second)
    assert (texts(f"{tmp_path}:clean"), texts(f"{tmp_path}:raw")) == ([first, second], [raw])
    with pytest.raises(UserError, match="several splits: clean, raw"):
        read(tmp_path)
    with pytest.raises(UserError, match="There are clean, raw"):
        read(f"{tmp_path}:dirty")
    save_splits(tmp_path, "train-00000-of-00001.jsonl")
    assert texts(tmp_path) == ["train-00000-of-00001.jsonl"] and list_unread_files(str(tmp_path)) == [
        first,
        second,
        raw,
    ]


def test_splits_that_datasets_saved_are_kept_apart(tmp_path: Path) -> None:
    save_splits(tmp_path, "train_a/data-00000-of-00001.jsonl", "train_b/data-00000-of-00001.jsonl", "dataset_dict.json")
    assert texts(f"{tmp_path}:train_b") == ["train_b/data-00000-of-00001.jsonl"]
    with pytest.raises(UserError, match="several splits: train_a, train_b"):
        read(f"{tmp_path}:train")


def test_other_files_are_read_together_or_by_name(tmp_path: Path) -> None:
    save_splits(tmp_path, "train_code.jsonl", "train_math.jsonl")
    assert (texts(tmp_path), texts(f"{tmp_path}:train_math")) == (
        ["train_code.jsonl", "train_math.jsonl"],
        ["train_math.jsonl"],
    )


# --- writers


def scored(*rows: tuple[str, str, float | None]) -> list[Example]:
    return [Example(prompt, (Response(text, score=score),)) for prompt, text, score in rows]


def test_unrated_and_lone_rows_do_not_turn_pairs_into_completions(tmp_path: Path) -> None:
    rows = scored(
        ("a?", "Bad.", 1), ("b?", "New.", None), ("a?", "Good.", 4), ("a?", "Other.", None), ("c?", "Alone.", 2)
    )
    written = write(rows, tmp_path / "out.jsonl", "trl")
    assert [(row["chosen"], row["rejected"]) for row in load(tmp_path / "out.jsonl")] == [("Good.", "Bad.")]
    assert written.left_out == {"without a better and a worse response": 3}


def test_sft_data_with_a_repeated_prompt_stays_completions_without_the_worse_one(tmp_path: Path) -> None:
    rows = scored(("a?", "Bad.", 1), ("a?", "Good.", 5), ("b?", "B.", 2), ("c?", "C.", 5), ("d?", "D.", 4))
    written = write(rows, tmp_path / "out.jsonl", "trl")
    assert [row["completion"] for row in load(tmp_path / "out.jsonl")] == ["Good.", "B.", "C.", "D."]
    assert sum(written.left_out.values()) == 1 and "scores from 2 to 5" in written.notices[0]


@pytest.mark.parametrize("target", [name for name, target in TARGETS.items() if target.takes == "all"])
def test_every_target_writes_a_negative_label(tmp_path: Path, target: str) -> None:
    record = Example("Hi?", (Response("Go.", label=False), Response("Hello.", label=True), Response("Hm.")))
    written = write([record], tmp_path / "out.jsonl", target, unpaired=True)
    assert [*map(shown, read(tmp_path / "out.jsonl").examples)] == ["Hi?: Go. -", "Hi?: Hello. +"]
    assert written.lost["response without a label"] == 1


def test_convert_names_unused_columns_and_unpaired_labels(tmp_path: Path) -> None:
    rows = [
        {"query": "Hi?", "responses": ["Go.", "Hello."], "labels": labels, "clarity": [1, 2]}
        for labels in ([0, 1], [0, 0])
    ]
    arguments = ["convert", str(save(tmp_path / "in.jsonl", rows)), str(tmp_path / "out.jsonl"), "--to", "trl"]
    output = CliRunner().invoke(app, arguments).output
    assert "not used: clarity" in output and "in no pair: 2. Use --unpaired" in output
    assert CliRunner().invoke(app, [*arguments, "--unpaired", "--overwrite"]).exit_code == 0
    assert [row["label"] for row in load(tmp_path / "out.jsonl")] == [False, True, False, False]


def test_saving_from_python_warns_about_what_is_lost(tmp_path: Path) -> None:
    with pytest.warns(UserWarning, match="lost in trl") as caught:
        preftune.read([{"prompt": "Hi?", "completion": "Go.", "score": 1}]).save(tmp_path / "out.jsonl", "trl")
    assert "lost in trl: score (1 rows)" in [str(warning.message) for warning in caught]


# --- SFT


def sft_advice(examples: list[Example], **settings: Any) -> str | None:
    method = methods.METHODS["sft"]
    options = method.options(**settings)
    return method.loss.advise(
        [method.loss.select_responses(_placeholder_record(example), options) for example in examples], options
    )


def test_sft_warns_if_it_ignores_scores() -> None:
    rows = scored(("a?", "Bad.", 1), ("b?", "Good.", 5), ("c?", "New.", None))
    assert "all 2 rated responses equally, although 'score' ranges from 1 to 5" in sft_advice(rows)
    assert sft_advice(rows[:2], weights="score") is None and sft_advice(rows[1:]) is None
    pairs = [Example(f"{n}?", (Response("Good.", score=n + 1), Response("Bad.", score=0))) for n in range(2)]
    assert sft_advice(pairs) is None and sft_advice(pairs, responses="all") is not None


# --- runs of earlier releases

LEGACY_ROWS = {
    "messages": [{"chat": CHAT}],
    "trl-unpaired": [{"prompt": "Hi?", "completion": text, "label": -1} for text in ("Go.", 7)],
    "kwise": [{"query": "Hi?", "responses": ["Go.", "Hello."], "labels": [False, True]}],
    "trl-completion": [
        {"prompt": "Hi?", "completion": text, "rank": rank} for text, rank in (("Go.", 2), ("Hello.", 1), ("Hm.", None))
    ],
}
LEGACY_RECORDS = {
    "messages": ["Capital of Peru? / Cusco. / Of Chile?: Santiago."],
    "trl-unpaired": ["Hi?: Go. +"],
    "kwise": ["Hi?: Go. | Hello."],
    "trl-completion": ["Hi?: Go. #2", "Hi?: Hello. #1", "Hi?: Hm."],
}


def legacy_reading(path: Path, form: str, **changes: Any) -> dict[str, Any]:
    """`read_as` as a release without revisions stored it."""
    reading = {
        "format": form,
        "columns": {},
        "given": False,
        "lists": [],
        "judgements": {},
        "scales": {},
        "models": {},
        "joined": False,
    }
    return {str(path): {"reading": reading | changes, "records": ""}}


@pytest.mark.parametrize("form", LEGACY_ROWS)
def test_a_run_of_an_earlier_release_keeps_its_records(tmp_path: Path, form: str) -> None:
    path = save(tmp_path / "rows.jsonl", LEGACY_ROWS[form])
    changes = {
        "messages": {"columns": {"messages": "chat.messages"}},
        "trl-unpaired": {"judgements": {"label": "label"}},
    }.get(form, {})
    resumed = read(path, on_error="skip", read_as=legacy_reading(path, form, **changes))
    assert [*map(shown, resumed.examples)] == LEGACY_RECORDS[form]
    assert read(path, on_error="skip", read_as=resumed.read_as).examples == resumed.examples, (
        "also when it resumes a second time"
    )
    assert [*map(shown, read(path).examples)] != LEGACY_RECORDS[form]
    assert form == "trl-completion" or "restart=true" in "".join(resumed.account.questions)


def test_a_run_of_an_earlier_release_keeps_its_mixed_splits(tmp_path: Path) -> None:
    names = ["train_a-00000-of-00001.jsonl", "train_b-00000-of-00001.jsonl"]
    save_splits(tmp_path, *names)
    assert (
        texts(tmp_path, read_as=legacy_reading(tmp_path / names[0], "trl-completion"))
        == names
        == texts(tmp_path, revision=1)
    )
    assert list_unread_files(str(tmp_path)) == []
