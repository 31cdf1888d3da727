"""After `forget` or expiry, no byte of a conversation is left in the project or its runs, and the runs still work."""

from __future__ import annotations

import fcntl
import io
import json
import random
import time
from pathlib import Path

import pytest
from sqlalchemy import Engine, delete

from preftune.cli.main import run
from preftune.data import formats
from preftune.data.records import Example, Message, Response
from preftune.evaluation.reports import side_by_side
from preftune.feedback import copies, inbox, work
from preftune.feedback.database import get_project_id, log_event, open_database
from preftune.feedback.exchanges import Exchange, insert_exchange, record_exchange, record_feedback
from preftune.feedback.export import build_training_records
from preftune.feedback.retention import (
    SECONDS_PER_DAY,
    USER_DELETED_EVENT,
    delete_end_user,
    expire_exchanges,
    hash_end_user,
)
from preftune.feedback.schema import exchanges
from preftune.feedback.uploads import save_upload
from tests import tiny
from tests.feedback.projects import people
from tests.feedback.test_production_store import log

MARK = "zqxj"
"""Every text of the user who is deleted has it."""


def find(folder: Path, mark: str = MARK) -> list[str]:
    """Return the files that hold the text, as it is or as JSON escapes it."""
    forms = (mark.encode(), json.dumps(mark)[1:-1].encode())
    files = sorted(file for file in folder.rglob("*") if file.is_file())
    return [str(file.relative_to(folder)) for file in files if any(form in file.read_bytes() for form in forms)]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Engine:
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    engine = open_database(str(tmp_path / "feedback"))
    log(engine, "a", f"My {MARK} fern wilts, write to jo@example.org", rating=1, end_user="jo")
    log(engine, "b", "Hi", rating=1, end_user="jo")
    log(engine, "c", "Do you deliver?", rating=-1, end_user="kim")
    log(engine, "d", "Hi", end_user="kim")
    return engine


def write_run(engine: Engine, runs: Path) -> Path:
    """Write what the app's *Train* and *Did it get better?* leave behind, apart from the model."""
    copies.remember_runs_folder(engine, runs)
    records = build_training_records(engine)[0]
    (runs / "mine").mkdir(parents=True)
    formats.write(records, runs / "mine" / "training.jsonl")
    answered = [Example(one.prompt, (Response(f"Re: {one.question}"),) * 2, id=one.id) for one in records]
    invented = {one.id: [[one.question], []] for one in records}
    side_by_side.write_side_by_side(runs / "compared-mine", ["a", "b"], answered, finished=True, invented=invented)
    (runs / "mine" / "job.txt").write_text(f"One record as the model reads it: {records[0].question}")
    (runs / "compared-mine" / "a.jsonl.partial").write_text(json.dumps({"prompt": "1f", "text": f"Re: {MARK}"}))
    return runs / "mine"


def test_runs_lose_only_that_users_conversations(project: Engine, tmp_path: Path) -> None:
    folder = write_run(project, tmp_path / "elsewhere")
    save_upload(project, [("chats.json", io.BytesIO(json.dumps([{"user_id": "jo", "text": MARK}]).encode()))])
    deleted = delete_end_user(project, "jo")
    assert find(tmp_path) == [] and len(deleted.cleaned) == 4 and not deleted.remaining
    assert [one.question for one in formats.read(folder / "training.jsonl").examples] == ["Do you deliver?"]
    answers = side_by_side.read_side_by_side(folder.with_name("compared-mine"))
    assert answers is not None and [row.question for row in answers.asked] == ["Do you deliver?"]


def test_expiry_cleans_runs_too(project: Engine, tmp_path: Path) -> None:
    write_run(project, tmp_path / "runs")
    assert expire_exchanges(project) == 0 and len(find(tmp_path / "runs")) == 4
    assert expire_exchanges(project, time.time() + 91 * SECONDS_PER_DAY) == 4
    assert find(tmp_path) == []


def test_a_folder_in_use_is_named_and_cleaned_later(project: Engine, tmp_path: Path) -> None:
    folder = write_run(project, tmp_path / "runs")
    with (folder / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert delete_end_user(project, "jo").waiting == (folder,)
    assert find(tmp_path / "feedback") == [] != find(folder)
    expire_exchanges(project)
    assert find(tmp_path) == []


def test_an_interrupted_round_starts_over(project: Engine, tmp_path: Path) -> None:
    folder = write_run(project, tmp_path / "runs")
    (folder / "round.json").write_text(json.dumps({"project": get_project_id(project)}))
    delete_end_user(project, "jo")
    assert not folder.exists() and find(tmp_path) == []


def test_what_an_earlier_release_left_of_a_deleted_user_is_cleaned(project: Engine, tmp_path: Path) -> None:
    write_run(project, tmp_path / "runs")
    with project.begin() as connection:
        connection.execute(delete(exchanges).where(exchanges.c.end_user == "jo"))
        log_event(connection, None, USER_DELETED_EVENT, {"key": hash_end_user("jo"), "answers": 2})
    assert delete_end_user(project, "jo").exchanges == 0 and find(tmp_path / "runs") == []


def test_files_that_are_not_the_projects_are_named_and_left_alone(project: Engine, tmp_path: Path) -> None:
    folder = ["--project", str(tmp_path / "feedback")]
    assert run(["feedback", "export", "--output", str(tmp_path / "votes.csv"), *folder]) == 0
    assert run(["feedback", "backup", str(tmp_path / "monday.sqlite"), *folder]) == 0
    (tmp_path / "runs" / "other").mkdir(parents=True)
    formats.write(
        [Example(f"My {MARK} fern wilts, write to", (Response("No."),))], tmp_path / "runs" / "other" / "training.jsonl"
    )
    named = [str(file.relative_to(tmp_path.resolve())) for file in delete_end_user(project, "jo").copies]
    assert named == find(tmp_path) == ["monday.sqlite", "runs/other/training.jsonl", "votes.csv"]


@pytest.mark.long
@pytest.mark.parametrize("min_wal_version", [(0,), (99,)], ids=["write-ahead log", "journal"])
def test_a_database_whose_rows_have_moved_keeps_no_copy(
    min_wal_version: tuple[int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("preftune.feedback.database.MIN_WAL_VERSION", min_wal_version)
    engine = open_database(str(tmp_path))
    generator = random.Random(0)
    users = [f"u{generator.randrange(40)}" for _ in range(1000)]
    with engine.begin() as connection:
        for number, user in enumerate(users):
            turns = [{"role": "user", "content": f"{MARK}{user}. " * generator.randrange(1, 30)}]
            insert_exchange(connection, Exchange(str(number), turns, "Yes.", "base", end_user=user))
    for number in generator.sample(range(1000), 400):
        record_feedback(engine, str(number), rating=-1, comment=f"{MARK}{users[number]}. " * generator.randrange(60))
    inbox.send_to_annotators(engine, range(1, 200), None)
    (person,) = people(engine, 1)
    for _ in range(20):
        item = work.assign_next_item(engine, person, b"secret")
        assert item is not None
        work.skip_item(engine, person, item.assignment, item.prompt[0]["content"][:40], report=True)
    for number in range(30):
        delete_end_user(engine, f"u{number}")
        assert find(tmp_path, f"{MARK}u{number}.") == []
    assert find(tmp_path, f"{MARK}u39.")


@pytest.mark.long
def test_a_real_round_is_cleaned_and_can_still_be_decided(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    one_each = {one.meta["part"]: one for one in formats.read("sample:ability").examples}
    formats.write(list(one_each.values()), tmp_path / "few.jsonl")
    monkeypatch.setattr("preftune.evaluation.forgetting_questions.QUESTIONS_DATASET", tmp_path / "few.jsonl")
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    assert run(["feedback", "deploy", str(tiny.save(tmp_path / "base"))]) == 0
    engine = open_database("feedback")
    for number in range(60):
        user, mark = (f"jo{number % 5}", MARK) if number % 3 else (f"u{number}", "kept")
        turns = [Message("system", "Be brief."), Message("user", f"{mark} <{number}> a{number}@example.org 蕨")]
        if number % 2:
            turns += [Message("assistant", "Yes?"), Message("user", "Go on")]
        feedback = {"rating": (1, -1)[number // 2 % 2], "comment": mark} if number < 50 else {}
        messages = [{"role": turn.role, "content": turn.content} for turn in turns]
        record_exchange(engine, Exchange(str(number), messages, f"Re: {mark}", "base", user, **feedback))
    words = ["feedback", "next-round", "--runs", "rounds", "--min-feedback", "5", "--max-new-tokens", "4"]
    training = ["--set", "max_steps=1", "--set", "lr=0.1"]
    assert run([*words, *training, "--share", "0.2"]) == 0
    rounds = tmp_path / "rounds" / "round-1"
    compared = ["--prompts", "held-out", "--max-new-tokens", "4", "--judge", "length"]
    assert run(["compare", str(rounds), *compared, "--output", "rounds/compared-round-1"]) == 0
    held = {Path(name).name for name in find(tmp_path)}
    assert held >= {"training.jsonl", "responses.json", "report.html", "comparison.html", "side_by_side.json"}
    assert find(tmp_path / "rounds", "@example.org") == []
    kept = find(tmp_path, "kept <") + find(tmp_path, "kept &lt;")
    monkeypatch.chdir(tmp_path / "base")
    for number in range(5):
        assert run(["feedback", "forget", f"jo{number}", "--project", "../feedback"]) == 0
    assert find(tmp_path) == []
    assert find(tmp_path, "kept <") + find(tmp_path, "kept &lt;") == kept
    monkeypatch.chdir(tmp_path)
    assert run(["compare", str(rounds), *compared, "--output", "again"]) == 0
    assert run([*words, "--judge", "length"]) == run(["report", "rounds/round-1"]) == 0
    assert run(["feedback", "deploy", "round-1"]) == 0 and find(tmp_path) == []
