"""The live model's page: the next round, the A/B test, promotion and rollback."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from sqlalchemy import Engine
from starlette.testclient import TestClient

from preftune.app.app import create_app
from preftune.feedback.database import get_project_address
from preftune.feedback.deployments import add_candidate, get_deployment, promote_candidate
from preftune.feedback.round_status import RoundStatus, set_round_status
from preftune.launch import background
from tests.app.test_app import client, engine, runs
from tests.app.test_compare import finished_job, made
from tests.app.test_inbox import record

__all__ = ["client", "engine", "runs"]


@pytest.fixture
def admin(client: Callable[..., TestClient], runs: Path) -> TestClient:
    """An administrator who has made the run `mine` live."""
    made(runs, str)
    shutil.copytree(runs / "mine", runs / "round-1")
    admin = client("admin")
    assert "Make it live" in admin.get("/live").text
    assert admin.post("/live/round").status_code == 400
    admin.post("/live/model", data={"run": "mine"})
    return admin


def live_name(engine: Engine) -> str:
    live = get_deployment(engine).live
    assert live
    return live.name


def test_the_button_starts_the_command_and_the_page_says_why_nothing_was_promoted(
    admin: TestClient, engine: Engine, runs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "start", finished_job)
    admin.post("/live/round")
    (command,) = background.load_job(runs / "next-round").commands
    assert command == ("feedback", "next-round", "--project", get_project_address(engine), "--runs", str(runs))
    set_round_status(engine, RoundStatus("rejected", ["It was not promoted.", "It forgot its sums."], "round-1"))
    assert "It forgot its sums." in admin.get("/live").text
    limited = TestClient(create_app(engine, runs=runs, may_train=False), headers=admin.headers, cookies=admin.cookies)
    assert limited.post("/live/round").status_code == 403 and "Start the next round" not in limited.get("/live").text


def test_a_button_collects_what_the_last_round_advised(
    admin: TestClient, engine: Engine, runs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "start", finished_job)
    live = get_deployment(engine).live
    assert live is not None
    add_candidate(engine, "/new", "new", parent=live.id)
    set_round_status(engine, RoundStatus("waiting", ["It is waiting."], "new", options=["--limit", "300"]))
    assert "Collect what is needed" in admin.get("/live").text
    admin.post("/live/round", data={"advised": "yes"})
    assert background.load_job(runs / "next-round").commands[0][-2:] == ("--limit", "300")
    promote_candidate(engine)
    assert "It is waiting." not in admin.get("/live").text


def test_a_candidate_gets_a_share_goes_live_and_is_rolled_back_once(
    admin: TestClient, engine: Engine, runs: Path
) -> None:
    for number, rating in enumerate((1, 1, 1, -1)):
        record(engine, f"Question {number}", rating=rating)
    candidate = add_candidate(engine, str(runs / "round-1" / "final"), "round-1", parent=1, exchange_ids={1, 2, 3})
    page = admin.post("/live/share", data={"percent": "25"}).text
    assert "<td>75%</td><td>25%</td>" in page and "3 conversations" in page
    assert admin.post("/live/candidate", data={"model": 99, "decision": "promote"}).status_code == 400
    page = admin.post("/live/candidate", data={"model": candidate.id, "decision": "promote"}).text
    assert live_name(engine) == "round-1" and "Roll back to mine" in page
    statuses = [admin.post("/live/rollback", data={"model": candidate.id}).status_code for _ in range(2)]
    assert statuses == [200, 400] and live_name(engine) == "mine"


def test_users_are_never_sent_to_a_deleted_model(admin: TestClient, engine: Engine, runs: Path) -> None:
    assert "is live or a candidate" in admin.post("/runs/delete", data={"run": "mine"}).text
    admin.post("/live/model", data={"run": "round-1"})
    admin.post("/runs/delete", data={"run": "mine"})
    assert admin.post("/live/rollback", data={"model": 2}).status_code == 400
    assert live_name(engine) == "round-1"


@pytest.mark.parametrize(("done", "said"), [(2, "Step 2 of 8"), (8, "The new model is being tested")])
def test_a_running_round_shows_its_progress(
    admin: TestClient, runs: Path, monkeypatch: pytest.MonkeyPatch, done: int, said: str
) -> None:
    finished_job(runs / "next-round", "Next round", [["feedback"]], {"page": "/live"})
    monkeypatch.setattr(background, "is_locked", lambda file: file.parent.name == "next-round")
    monkeypatch.setattr(background.BackgroundJob, "progress", background.JobProgress("steps", done, 8, None))
    page = admin.get("/live").text
    assert said in page and "/live/round/stop" in page and "Start the next round" not in page
