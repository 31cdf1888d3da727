"""Tables of judgements as people save them, and the names that published data sets have for the person."""

from __future__ import annotations

import json
import shlex
from pathlib import Path
from typing import Any

import pytest

from preftune.data.formats import read
from preftune.data.tables.columns import parse_columns_option
from preftune.data.tables.dates import parse_timestamp
from preftune.errors import UserError
from preftune.feedback.column_roles import roles_to_column_mapping
from preftune.feedback.importers.read import ImportedAnnotations, read_annotation_files


def table(folder: Path, header: str, *rows: str, **options: Any) -> ImportedAnnotations:
    (folder / "table.csv").write_text("\n".join([header, *rows]) + "\n", encoding="utf-8")
    return read_annotation_files([str(folder / "table.csv")], **options)


def said(found: ImportedAnnotations) -> list[str]:
    """`Ann: b`, `Ann: tie` or `Ann: bad` of a pair, else the ratings of each response."""
    told = []
    for one in found.judged:
        if one.kind == "rate":
            value = " ".join(f"{score:g}" for scores in one.value["scores"] for score in scores.values())
        else:
            value = (
                "bad" if one.value["both_bad"] else "tie" if one.value["winner"] is None else "ab"[one.value["winner"]]
            )
        told.append(f"{one.annotator}: {value}")
    return told


def test_names_of_columns_in_any_spelling(tmp_path: Path) -> None:
    header = "Prompt ,Response A, response-b,Model A,Model B,Rater,Which is better?,Strength,Seconds,Updated At,Mood"
    found = table(tmp_path, header, "Hi,Hello!,Go away.,sft,dpo,Bob ,Response B ,3,4.5,2024-03-01T12:00:00Z,fine")
    (one,) = found.judged
    assert one.item == ("Hi", [("Hello!", "sft"), ("Go away.", "dpo")], {}, None)
    assert (one.annotator, one.value, one.seconds, one.time) == (
        "Bob",
        {"winner": 1, "both_bad": False, "strength": 3.0},
        4.5,
        1709294400.0,
    )
    assert found.account.unused == ("Mood",) and not found.account.questions


PAIRS, SINGLE = "prompt,response_a,response_b", "prompt,response"


@pytest.mark.parametrize(
    ("header", "rows", "expected"),
    [
        *((f"{PAIRS},annotator,choice", [f"Hi,Hello!,Go away.,Ann,{choice}"], [f"Ann: {meant}"]) for choice, meant in (
            *(("A ", "a"), ("response_b", "b"), ("Response A", "a"), ("2", "b"), ("Go away.", "b"), ("second response", "b")),
            *(("TIE", "tie"), ("tie (bothbad)", "bad"), ("Both bad", "bad"), ("both_bad", "bad"), ("Both are terrible", "bad"),
                ("ambas son malas", "bad")),
        )),
        *((f"{PAIRS},{name},choice", ["Hi,x,y,1,a", "Hi,x,y,2,b"], ["1: a", "2: b"]) for name in (
            "judge", "annotator_index", "rater", "worker_id", "user", "labeler", "annotator_id", "evaluator",
        )),
        (f"{PAIRS},choice", ["Hi,x,y,a", "Hi,x,y,b", "Who?,x,y,b"],
            ["unknown annotator: a", "unknown annotator 2: b", "unknown annotator: b"]),
        (f"{PAIRS},Accuracy A,Accuracy B,Speed A,Speed B", ["Hi,x,y,5,1,4,2"], ["unknown annotator: 5 1"]),
        (f"{SINGLE},Rater 1,Rater 2", ["Hi,x,5,4", "Who?,y,,2"], ["Rater 1: 5", "Rater 2: 4", "Rater 2: 2"]),
        (f"{SINGLE},Anna's rating,Ben's rating", ["Hi?,Hello!,5,4"], ["Anna: 5", "Ben: 4"]),
        (f"{PAIRS},Rater 1 A,Rater 1 B,Rater 2 A,Rater 2 B", ["Hi?,Hello!,Go.,5,1,4,2"], ["Rater 1: 5 1", "Rater 2: 4 2"]),
        (f"{PAIRS},Anna,Ben", ["Hi,x,y,A,B", "Who?,x,y,B,tie"], ["Anna: a", "Ben: b", "Anna: b", "Ben: tie"]),
        (f"{PAIRS},Rater 1,Rater 2", ["Hi,x,y,a,b", "Who?,x,y,tie,"], ["Rater 1: a", "Rater 2: b", "Rater 1: tie"]),
        (f"{PAIRS},thumbs_a,thumbs_b,annotator", ["Hi?,Hello!,Go.,up,down,ann", "Who?,You.,Me.,down,down,ann", "When?,x,y,up,up,ben"],
         ["ann: a", "ann: bad", "ben: tie"]),
        ("Email,Question,Answer A,Answer B,Which is better?", ["anonymous,Hi,Hello!,Go away.,A", "anonymous,Hi,Hello!,Go away.,B"],
         ["unknown annotator: a", "unknown annotator 2: b"]),
        *((f"{status},WorkerId,Input.prompt,Input.response_a,Input.response_b,Answer.choice",
            ["Approved,w1,Hi?,x,y,a", "Rejected,w2,Hi?,x,y,b"], ["w1: a"])
          for status in ("AssignmentStatus", "ASSIGNMENT:status")),  # Mechanical Turk and Toloka
        *(("WorkerId,Input.prompt,Input.response_a,Input.response_b,Answer.taskAnswers", [f'w1,Hi?,Hello!,Go.,"[{answer}]"'], ["w1: b"])
          for answer in ('{""better"": {""a"": false, ""b"": true}}', '{""better"": {""label"": ""B""}}', '{""better"": ""b""}')),
    ],
)  # fmt: skip
def test_what_people_said(tmp_path: Path, header: str, rows: list[str], expected: list[str]) -> None:
    assert said(table(tmp_path, header, *rows)) == expected


@pytest.mark.parametrize(
    ("header", "rows", "expected"),
    [
        (f"{SINGLE},Anna,Ben,Chen", ["Hi?,Hello!,5,4,4", "Who?,You.,1,2,"], ["Anna: 5", "Ben: 4", "Chen: 4", "Anna: 1", "Ben: 2"]),
        (f"{PAIRS},Anna,Ben,Chen", ["Hi?,x,y,1,1,2", "Who?,x,y,2,2,"], ["Anna: a", "Ben: a", "Chen: b", "Anna: b", "Ben: b"]),
        *((header, ["Hi?,Hello!,Go.,5,1,4,2", "Who?,You.,A model.,1,2,,"], ["Anna: 5 1", "Ben: 4 2", "Anna: 1 2"]) for header in (
            f"{PAIRS},Anna A,Anna B,Ben A,Ben B", "prompt,A,B,Anna (A),Anna (B),Ben (A),Ben (B)",
            "question,answer 1,answer 2,anna_1,anna_2,ben_1,ben_2",
        )),
    ],
)  # fmt: skip
def test_numbers_of_people_may_be_ratings_or_votes_and_the_refusal_has_the_option_that_reads_them(
    tmp_path: Path, header: str, rows: list[str], expected: list[str]
) -> None:
    with pytest.raises(UserError, match=r"(?i)If Anna(, Ben and Chen| and Ben) are people who judged") as refused:
        table(tmp_path, header, *rows)
    option = shlex.split(str(refused.value).removesuffix("."))[-1]
    assert [
        one.capitalize() for one in said(table(tmp_path, header, *rows, columns=parse_columns_option(option)))
    ] == expected
    (line,) = (line for line in read(tmp_path / "table.csv").account.questions if "people who judged" in line)
    assert option in line


def test_what_is_left_out_or_guessed_is_said(tmp_path: Path) -> None:
    header, rows = (
        f"{PAIRS},annotator,choice",
        ["Hi,x,y,Ann,a", "Why?,x,y,Ann,", "Who?,x,y,Ann,n/a", "How?,x,y,Ann,skip"],
    )
    found = table(tmp_path, header, *rows)
    assert said(found) == ["Ann: a"] and found.left_out == {"skipped": 3}
    for unclear in ("maybe", "left"):
        with pytest.raises(UserError, match=f"table.csv:6: the choice is '{unclear}'. Write a, b, tie or both_bad"):
            table(tmp_path, header, *rows, f"What?,x,y,Ann,{unclear}")
    rejected = table(
        tmp_path, f"AssignmentStatus,WorkerId,{PAIRS},choice", "Approved,w1,Hi?,x,y,a", "Rejected,w2,Hi?,x,y,b"
    )
    assert rejected.left_out == {"work that the requester rejected": 1}
    assert "--columns '{annotator: COLUMN}'" in table(tmp_path, f"{PAIRS},choice", "Hi,x,y,a").notes[0]
    ranked = table(tmp_path, "prompt,response,rank,rater", "Hi,x,1,Ann", "Hi,y,2,Ann", "Hi,y,1,Bo", "Hi,x,2,Bo")
    assert [(one.annotator, one.item.responses[one.value["winner"]][0]) for one in ranked.judged] == [
        ("Ann", "x"),
        ("Bo", "y"),
    ]
    assert ranked.notes == ("4 rows with ranks are 2 rankings.",)


def test_columns_with_names_of_their_own_can_be_named(tmp_path: Path) -> None:
    text = ("topic,response_a,response_b,nick,choice", "Hi,x,y,Ann,b")
    with pytest.raises(UserError, match=r"--columns '\{prompt: COLUMN"):
        table(tmp_path, *text)
    assert said(table(tmp_path, *text, columns={"prompt": "topic", "annotator": "nick"})) == ["Ann: b"]
    roles = {
        "prompt": "prompt",
        "response": "response",
        "Anna": "score",
        "Ben": "score",
    }  # as people call them in the app
    assert roles_to_column_mapping(roles) == {"prompt": "prompt", "completion": "response", "annotator": "Anna, Ben"}


def test_letters_under_names_are_votes_in_training_too_unless_they_are_called_like_sides(tmp_path: Path) -> None:
    table(tmp_path, f"{PAIRS},Anna,Ben", "Hi?,Hello!,Go.,A,B", "Who?,You.,A model.,B,tie")
    outcomes = [
        sorted(comparison.outcome for comparison in example.comparisons)
        for example in read(tmp_path / "table.csv").examples
    ]
    assert outcomes == [[0.0, 1.0], [0.0, 0.5]]
    (tmp_path / "numbers.csv").write_text(f"{PAIRS},Anna\n1+0?,one,two,A\n2+0?,one,three,B\n")
    assert not any(example.comparisons for example in read(tmp_path / "numbers.csv").examples)
    (tmp_path / "measured.csv").write_text(f"{PAIRS},Length A,Length B,Cost A,Cost B\nHi?,Hello!,Go.,6,3,4,2\n")
    assert not any("people" in line for line in read(tmp_path / "measured.csv").account.questions)


@pytest.mark.parametrize(
    ("written", "seconds"),
    [
        ("2024-03-01T12:00:00Z", 1709294400.0), ("2024-03-01 13:00:00+01:00", 1709294400.0), ("2024-03-01 12:00:00", 1709294400.0),
        (1709294400, 1709294400.0), ("1709294400000", 1709294400.0), ("2024/3/1 12:00", 1709294400.0),
        ("1.3.2024 12:00", 1709294400.0), ("01/02/2024", None), ("yesterday", None), (7, None),
    ],
)  # fmt: skip
def test_times_that_have_one_meaning(written: Any, seconds: float | None) -> None:
    assert parse_timestamp(written) == seconds


def test_the_judges_and_turns_of_mt_bench_stay_apart(tmp_path: Path) -> None:
    """Its rows have the whole conversations, whichever answer was judged, and the two models in either order."""
    conversation = lambda *answers: [
        {"role": role, "content": text}
        for answer in answers
        for role, text in (("user", "Go on."), ("assistant", answer))
    ]
    plum, brick = conversation("Plum.", "Pear."), conversation("Brick.", "Stone.")
    vote = {
        "question_id": 81,
        "model_a": "m1",
        "model_b": "m2",
        "conversation_a": plum,
        "conversation_b": brick,
        "turn": 1,
    }
    turned = {**vote, "model_a": "m2", "model_b": "m1", "conversation_a": brick, "conversation_b": plum}
    rows = [
        {**vote, "winner": "model_a", "judge": "expert_1"},
        {**vote, "winner": "tie (inconsistent)", "judge": ["gpt-4", "pair-v2"]},
        {**turned, "winner": "model_b", "judge": "author_2"},
        {**vote, "winner": "model_b", "judge": "expert_1", "turn": 2},
    ]
    (tmp_path / "votes.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    found = read_annotation_files([str(tmp_path / "votes.jsonl")])
    better = [None if one.value["winner"] is None else one.item.responses[one.value["winner"]] for one in found.judged]
    assert [one.annotator for one in found.judged] == ["expert_1", "gpt-4 pair-v2", "author_2"]
    assert better == [("Plum.", "m1"), None, ("Plum.", "m1")] and found.left_out.total() == 1, (
        "the second turn has two different prompts"
    )


@pytest.mark.parametrize(
    ("header", "rows"),
    [
        ("conversation_id,user,assistant,rater,rating", ["1,Hi?,Hello!,Ann,4", "1,Who?,A model.,Ann,2"]),
        (
            "chat,role,message,rater,rating",
            ["1,user,Hi?,,", "1,assistant,Hello!,Ann,4", "1,user,Who?,,", "1,assistant,A model.,Ann,2"],
        ),
        ("chat,user,assistant,Rater 1", ["1,Hi?,Hello!,4", "1,Who?,A model.,2"]),
    ],
    ids=["an exchange a row", "a turn a row", "a column for each person"],
)
def test_answers_of_a_conversation_follow_its_earlier_turns(tmp_path: Path, header: str, rows: list[str]) -> None:
    first, second = table(tmp_path, header, *rows).judged
    assert (first.item.responses[0][0], first.value) == ("Hello!", {"scores": [{"score": 4}]})
    assert [turn["content"] for turn in second.item.prompt] == ["Hi?", "Hello!", "Who?"]
    assert (second.item.responses[0][0], second.value) == ("A model.", {"scores": [{"score": 2}]})
