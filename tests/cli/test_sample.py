"""`preftune sample` end to end: its records, resuming after a kill, and one-line errors."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from pathlib import Path

import pytest

from preftune.cli.main import run
from preftune.data import formats
from tests import tiny
from tests.training import processes
from tests.waiting import wait

pytestmark = pytest.mark.precision_sensitive

COUNT = 5


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tiny.save(tmp_path_factory.mktemp("model") / "tiny", scale=2.0)


@pytest.fixture
def prompts(tmp_path: Path) -> Path:
    path = tmp_path / "prompts.jsonl"
    rows = [{"messages": [{"role": "user", "content": f"Say {i}!"}], "reference_answer": str(i)} for i in range(COUNT)]
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path


def words(model: Path, prompts: Path, output: Path, *more: str) -> list[str]:
    return [
        "sample",
        str(model),
        "--prompts",
        str(prompts),
        "--output",
        str(output),
        "-n",
        "3",
        "--max-new-tokens",
        "12",
        *more,
    ]


def assert_same_records(ours: Path, theirs: Path) -> None:
    """Log-probabilities may differ in their last digits: in a smaller batch, matrix products round differently on some processors."""
    read = lambda path: [json.loads(line) for line in path.read_text().splitlines()]
    rows, expected = read(ours), read(theirs)
    for row, other in zip(rows, expected, strict=True):
        for one, wanted in zip(row["responses"], other["responses"], strict=True):
            for name in ("logp", "drawn_logp"):
                assert one["meta"].pop(name) == pytest.approx(wanted["meta"].pop(name), abs=1e-4)
    assert rows == expected


def test_records_with_responses_in_their_order(model: Path, prompts: Path, tmp_path: Path) -> None:
    out = tmp_path / "out.jsonl"
    assert run(words(model, prompts, out)) == 0
    examples = formats.read(out).examples
    assert len(examples) == COUNT and all(len(e.responses) == 3 for e in examples)
    assert [e.reference_answer for e in examples] == [str(i) for i in range(COUNT)]
    for response in (r for e in examples for r in e.responses):
        assert response.finished == (response.meta["finish"] == "stop") and 1 <= response.meta["tokens"] <= 12
        assert response.meta["logp"] == pytest.approx(response.meta["drawn_logp"], abs=1e-4)
    assert not list(tmp_path.glob("*.partial"))


def test_a_kill_at_any_moment_loses_and_doubles_nothing(model: Path, prompts: Path, tmp_path: Path) -> None:
    expected = tmp_path / "expected.jsonl"
    more = ("--max-new-tokens", "40", "--cache-gb", "0.001")
    assert run(words(model, prompts, expected, *more)) == 0
    out, partial = tmp_path / "out.jsonl", tmp_path / "out.jsonl.partial"
    for lines in (2, 9):
        process = processes.start_command(*words(model, prompts, out, *more))
        while process.is_alive() and (not partial.exists() or partial.read_bytes().count(b"\n") < lines):
            time.sleep(0.002)
        process.kill()
        process.join()
    if not out.exists():
        assert run(words(model, prompts, out, *more)) == 0
    assert_same_records(out, expected)


def test_mistakes_are_one_line_and_nothing_is_left_behind(
    model: Path, prompts: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out.jsonl"
    blank = tmp_path / "blank.jsonl"
    blank.write_text('{"prompt": "a"}\n{"prompt": ""}\n')
    long = tmp_path / "long.jsonl"
    long.write_text(json.dumps({"prompt": "word " * 400}) + "\n")
    cases = [
        (words(model, blank, out), "blank.jsonl:2"),
        (words(model, tmp_path / "none.jsonl", out), "none.jsonl"),
        (words(model, prompts, out, "--top-p", "0"), "top_p is 0.0"),
        (words(model, prompts, tmp_path / "out.txt"), "unknown file type"),
        (words(model, long, out), "can read 256"),
        (words(model, prompts, prompts), "exists already"),
        (words("http://127.0.0.1:1/v1#m", prompts, out, "--top-p", "0.5"), "no other settings than temperature"),
    ]
    for line, told in cases:
        assert run(line) == 2, line
        said = [
            one for one in capfd.readouterr().err.strip().splitlines() if one.startswith("preftune:") or "rror" in one
        ]
        assert len(said) == 1 and told in said[0], (line, said)
    assert not list(tmp_path.glob("*.txt*")), "the ending is judged before anything is drawn"
    assert prompts.read_text().count("\n") == COUNT and not out.exists()


def test_a_second_command_on_the_same_output_is_refused_at_once(
    model: Path, prompts: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out.jsonl"
    slow = words(model, prompts, out, "-n", "5000", "--cache-gb", "0.001")
    first = processes.start_command(*slow)
    try:
        partial = tmp_path / "out.jsonl.partial"
        wait(lambda: partial.exists() and partial.read_bytes())  # the writer holds the lock
        assert first.pid is not None
        os.kill(first.pid, signal.SIGSTOP)  # it must not end before the second has looked
        assert first.is_alive() and run(slow) == 2
        assert "out.jsonl.partial: another process is writing this file" in capfd.readouterr().err
    finally:
        first.kill()
        first.join()


TALK = f"{Path(__file__).parents[1]}/training/online/talk.py"


def test_with_an_environment_a_record_is_a_conversation_that_can_be_learned(
    model: Path, prompts: Path, tmp_path: Path
) -> None:
    """The environment's turns are in the prompts, its rewards are scores, and a killed command ends with the same records."""
    whole, out = tmp_path / "whole.jsonl", tmp_path / "out.jsonl"
    more = ("--environment", f"{TALK}:Greets", "--max-turns", "2")
    assert run(words(model, prompts, whole, *more)) == 0
    examples = formats.read(whole).examples
    assert sum(len(example.responses) for example in examples) == 3 * COUNT and len(
        {example.id for example in examples}
    ) == len(examples)
    several = [example for example in examples if len(example.prompt) > 1]
    for example in examples:
        first, *turns = example.prompt
        assert re.fullmatch(r"Say \d! You are guest \d+\.", first.content) and [turn.role for turn in turns] in (
            [],
            ["assistant", "user"],
        )
        assert all(response.score is not None and 0 <= response.score <= 2 for response in example.responses)
    assert several and all(
        example.prompt[2].content == f" You said: {example.prompt[1].content[:5]}  " for example in several
    )
    process, partial = processes.start_command(*words(model, prompts, out, *more)), Path(f"{out}.partial")
    while process.is_alive() and (not partial.exists() or partial.read_bytes().count(b"\n") < 4):
        time.sleep(0.002)
    process.kill()
    process.join()
    assert out.exists() or run(words(model, prompts, out, *more)) == 0
    assert_same_records(out, whole)


def test_games_that_begin_with_the_same_prompt_are_played_anew(model: Path, tmp_path: Path) -> None:
    rows, out = tmp_path / "games.jsonl", tmp_path / "out.jsonl"
    rows.write_text("".join(json.dumps({"prompt": "Go.", "game": n}) + "\n" for n in range(6)))
    assert run(words(model, rows, out, "--environment", f"{TALK}:Echo", "--max-turns", "1")) == 0
    texts = [response.text for example in formats.read(out).examples for response in example.responses]
    assert len(texts) == 18 and len(set(texts)) > 15
