"""`preftune know` from the questions to the records to learn from."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

import preftune
from preftune.abstention.command import know_command
from preftune.abstention.knowledge import QUESTIONS_FILE, TRAINING_DATA_FILE
from preftune.data.formats import read, read_prompts, write
from preftune.data.held_out import TrainingPrompts, UnseenRecords
from preftune.data.records import Example, Response
from preftune.errors import UserError
from tests import tiny


def test_a_model_s_answers_become_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    questions, model = tmp_path / "questions.jsonl", str(tiny.save(tmp_path / "model"))
    questions.write_text(
        "".join(json.dumps({"prompt": f"What is {n} + 1?", "reference_answer": str(n + 1)}) + "\n" for n in range(3))
    )
    monkeypatch.setattr(
        "preftune.abstention.knowledge.is_correct_answer", lambda text, answer, question: answer != "1"
    )  # a random model is never right
    settings = {
        "output": tmp_path / "know",
        "n": 2,
        "temperature": 1.0,
        "max_new_tokens": 4,
        "seed": 0,
        "precision": "fp32",
    }
    know_command([str(questions)], model, **settings)
    shown = capsys.readouterr().out
    assert "questions known" in shown
    header, *rows = [line.rstrip() for line in shown.splitlines() if line.strip()]
    assert any("questions known" in row and len(row) == len(header) for row in rows), (
        "the model stands above its figures"
    )
    assert "answers right" in shown
    lessons = [json.loads(line) for line in (tmp_path / "know" / TRAINING_DATA_FILE).read_text().splitlines()]
    assert len(lessons) == 3
    assert [one["responses"][0]["text"] for one in lessons].count("I don't know.") == 1
    asked = [json.loads(line) for line in (tmp_path / "know" / QUESTIONS_FILE).read_text().splitlines()]
    assert [one["meta"]["knows"]["model"]["state"] for one in asked] == ["unknown", "known", "known"]
    assert [example.reference_answer for example in read_prompts(str(tmp_path / "know" / QUESTIONS_FILE)).examples] == [
        "1",
        "2",
        "3",
    ]


def test_answers_that_only_think_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def answers(model: str, name: str, asked: Sequence[Example], folder: Path, *_: object) -> Path:
        write(
            [replace(one, responses=(Response("<think>Let me", finished=False), Response("Oslo"))) for one in asked],
            tmp_path / "a.jsonl",
        )
        return tmp_path / "a.jsonl"

    monkeypatch.setattr("preftune.api.compare.sample_answers_to_file", answers)
    (tmp_path / "questions.txt").write_text("Who sings?\n")
    know_command([str(tmp_path / "questions.txt")], "smollm2", output=tmp_path, n=2)
    assert "1 of 2 answers were cut while the model was thinking: raise --max-new-tokens." in " ".join(
        capsys.readouterr().out.split()
    )


def test_a_model_that_only_guesses_teaches_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def answers(model: str, name: str, asked: Sequence[Example], folder: Path, *_: object) -> Path:
        write([replace(one, responses=(Response("Rome"), Response("Oslo"))) for one in asked], tmp_path / "a.jsonl")
        return tmp_path / "a.jsonl"

    monkeypatch.setattr("preftune.api.compare.sample_answers_to_file", answers)
    (tmp_path / "questions.txt").write_text("Who sings?\n")
    know_command([str(tmp_path / "questions.txt")], "smollm2", output=tmp_path, n=2)
    assert "There is nothing to learn from" in " ".join(capsys.readouterr().out.split())


def test_from_python_a_run_is_asked_what_it_was_not_taught(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def answers(model: str, name: str, asked: Sequence[Example], folder: Path, *_: object) -> Path:
        write(
            [replace(one, responses=(Response("Oslo" if model == "after" else "Rome"),) * 2) for one in asked],
            tmp_path / f"{model}.jsonl",
        )
        return tmp_path / f"{model}.jsonl"

    questions = [{"prompt": f"Capital {n}?", "reference_answer": "Oslo"} for n in range(3)]
    learned = preftune.read(questions[:1], prompts=True).examples
    run = UnseenRecords("before", "after", (), learned, TrainingPrompts.of(learned))
    monkeypatch.setattr("preftune.api.compare.sample_answers_to_file", answers)
    monkeypatch.setattr("preftune.data.held_out.find_unseen_records", lambda folder: run)
    (tmp_path / "run.json").touch()
    found = preftune.know(questions, tmp_path, output=tmp_path, n=2)
    assert [row["meta"]["knows"]["after"]["right"] for row in found.rows()] == [1, 1]
    assert [one["right"] for one in found.shares["before"]] == [0, 0] and not found.lessons
    assert found.notes[0].startswith("1 questions left out")


def test_greedy_answers_say_nothing(tmp_path: Path) -> None:
    (tmp_path / "questions.txt").write_text("Who?\n")
    with pytest.raises(UserError, match="temperature 0"):
        know_command([str(tmp_path / "questions.txt")], "smollm2", output=tmp_path, n=2, temperature=0.0)


@pytest.mark.parametrize("option", ["facts", "documents"])
def test_the_facts_stand_before_the_questions_and_teach_to_read(
    option: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answers(model: str, name: str, asked: Sequence[Example], folder: Path, *_: object) -> Path:
        """A model that says 30 days where it reads so."""
        file = tmp_path / f"{name}.jsonl"
        write(
            [
                replace(one, responses=(Response("30 days" if "30 days" in str(one.prompt) else "Yes."),) * 2)
                for one in asked
            ],
            file,
        )
        return file

    monkeypatch.setattr("preftune.api.compare.sample_answers_to_file", answers)
    (tmp_path / "manual.md").write_text(
        "# Returns\nGoods return within 30 days.\n# Delivery\nParcels take five days.\n"
    )
    questions = [{"prompt": "How long can I return it?"}, {"prompt": "Who sings?", "reference_answer": "I don't know."}]
    found = preftune.know(questions, "smollm2", output=tmp_path / "know", n=2, **{option: tmp_path / "manual.md"})
    assert found.shares["smollm2"] == [{"agree": 1.0}, {"invented": 1.0}]
    lessons = read(tmp_path / "know" / TRAINING_DATA_FILE).examples
    ask = "I don't know that. I'll ask a colleague."
    assert [[one.text for one in lesson.responses] for lesson in lessons] == [
        ["30 days", ask],
        [ask, "30 days"],
        [ask, "30 days"],
    ]
    assert ["Goods return within 30 days." in str(lesson.prompt) for lesson in lessons] == [True, True, False]
