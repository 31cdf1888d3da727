"""Responses on their way to annotators: files sampled from several models become pairs of two models."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import select

from preftune.app.commands.add import build_gold_annotation
from preftune.cli.main import run
from preftune.data.records import Example, Response
from preftune.feedback.database import get_secret_key, open_existing_database
from preftune.feedback.people import invite_person
from preftune.feedback.schema import items, persons
from preftune.feedback.tasks import examples_to_items, merge_by_prompt
from preftune.feedback.work import assign_next_item, submit_annotation
from tests import tiny


def test_models_are_compared_from_their_sampled_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Sample two models, add both files, judge, and read the ladder: no script in between."""
    prompts, project = tmp_path / "prompts.jsonl", str(tmp_path / "project")
    prompts.write_text("".join(json.dumps({"prompt": f"Say {i}!"}) + "\n" for i in range(4)))
    files = []
    for name, seed in (("one", 0), ("two", 1)):
        model, output = str(tiny.save(tmp_path / name, scale=2.0)), str(tmp_path / f"{name}.jsonl")
        words = ["--prompts", str(prompts), "--output", output, "-n", "1", "--max-new-tokens", "8", "--seed", str(seed)]
        assert run(["sample", model, *words]) == 0
        files.append(output)
    assert run(["feedback", "add", *files, "--project", project]) == 0
    engine = open_existing_database(project)
    invite_person(engine, "Kim", "annotator")
    with engine.connect() as connection:
        kim = connection.scalars(select(persons.c.id)).one()
    while (item := assign_next_item(engine, kim, get_secret_key(engine))) is not None:
        submit_annotation(
            engine, kim, item.assignment, {"choice": "a" if item.shown[0] == 0 else "b"}, str(item.assignment)
        )
    capsys.readouterr()
    assert run(["feedback", "report", project, "--json"]) == 0
    ratings = json.loads(capsys.readouterr().out)["ladder"]["ratings"]
    assert [(row["model"], row["judgements"]) for row in ratings] == [
        (str(tmp_path / "one"), 4),
        (str(tmp_path / "two"), 4),
    ]


def test_pairs_are_of_two_models_where_there_are_several() -> None:
    response = lambda model, number: Response(f"{number} of {model}", meta={"model": model})
    examples = [Example("p", tuple(response(model, n) for n in range(2))) for model in ("a", "b")]
    (both,) = merge_by_prompt(examples)
    assert len(both.responses) == 4
    assert [{model for _, model in item.responses} for item in examples_to_items([both], "pair")] == [{"a", "b"}] * 4
    assert len(list(examples_to_items(examples, "pair"))) == 2


def test_equal_answers_are_no_choice_and_whoever_adds_them_is_told(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file, project = tmp_path / "pairs.jsonl", str(tmp_path / "project")
    rows = [{"prompt": f"{n}?", "responses": ["Yes.", answer]} for n, answer in enumerate(["Yes.", "No.", " Yes.\n"])]
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    assert run(["feedback", "add", str(file), "--project", project]) == 0
    printed = capsys.readouterr().out
    assert "1 question added" in printed and "2 left out: all answers are equal" in printed
    with open_existing_database(project).connect() as connection:
        assert connection.scalars(select(items.c.prompt)).all() == ["1?"]


@pytest.mark.parametrize(
    ("scores", "kind", "judged"),
    [
        ((1, 3), "pair", {"winner": 1, "both_bad": False, "strength": None}),
        ((3, 1), "pair", {"winner": 0, "both_bad": False, "strength": None}),
        ((2, 2), "pair", {"winner": None, "both_bad": False, "strength": None}),
        ((1, 3, 3, 0), "rank", {"ranks": [3, 1, 1, 4]}),
    ],
)
def test_what_the_records_prefer_is_how_test_questions_are_judged(
    scores: tuple[int, ...], kind: str, judged: dict[str, Any]
) -> None:
    example = Example("p", tuple(Response(str(n), score=float(score)) for n, score in enumerate(scores)))
    assert build_gold_annotation(example, kind) == judged
