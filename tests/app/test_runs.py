"""Training runs in the app: listed, shown live, compared and stopped, from their files alone."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from starlette.testclient import TestClient

from preftune.launch import background
from preftune.runs.manifest import RunManifest, RunSession
from tests.app.test_app import client, engine, runs  # noqa: F401  (fixtures)
from tests.waiting import wait

HOLDS = """
import pathlib, signal, sys, time
from preftune.runs.directory import RunDirectory
signal.signal(signal.SIGTERM, lambda *a: sys.exit(7))
with RunDirectory(pathlib.Path(sys.argv[1])):
    print("held", flush=True)
    time.sleep(300)
"""


def make_run(folder: Path, *, steps: int, status: str = "finished", pid: int | None = None, lr: float = 1e-6) -> None:
    session = RunSession.begin(["preftune", "train"], 1)
    session = session.model_copy(update={"status": status, **({"pid": pid} if pid else {})})
    config = {"model": "smollm2", "lr": lr, "data": {"path": ["d"], "template": "auto"}}
    manifest = RunManifest.begin("dpo", config, session=session, data={"d": "0"}, model_hash="0", parents=[])
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "run.json").write_text(manifest.model_copy(update={"status": status}).model_dump_json())
    rows = [{"step": n, "kind": "train", "loss": 1 / n, "accuracy": 0.5, "seconds": 1.0} for n in range(1, steps + 1)]
    (folder / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows) + '{"step": 9')


def test_runs_are_listed_shown_and_compared(client: Callable[..., TestClient], runs: Path) -> None:
    make_run(runs / "one", steps=3)
    make_run(runs / "family/two", steps=5, lr=1e-5)
    make_run(runs / "crashed", steps=2, status="running")
    admin = client("admin")
    page = admin.get("/runs").text
    assert "family/two" in page and ">crashed<" in page, "a run whose process is gone is not shown as running"
    one = admin.get("/runs/view", params={"run": "one"})
    assert (
        one.status_code == 200
        and "<polyline" in one.text
        and "Save and stop" not in one.text
        and "data-active" not in one.text
    )
    report = admin.get("/runs/report", params={"run": "one"})
    assert (
        "script-src" in report.headers["content-security-policy"]
        and "default-src 'none'" in report.headers["content-security-policy"]
    )
    both = admin.get("/runs/view", params={"run": ["one", "family/two"]}).text
    assert "They differ in 1 of" in both
    for outside in ("../secret", "/etc", "nothing"):
        assert admin.get("/runs/view", params={"run": outside}).status_code == 404
        assert admin.post("/runs/delete", data={"run": outside}).status_code == 404
    assert client("annotator").get("/runs").status_code == 403


def test_a_teacher_that_gains_nothing_from_what_it_reads_is_said_at_the_top(
    client: Callable[..., TestClient], runs: Path
) -> None:
    make_run(runs / "one", steps=2)
    said, metrics, admin = (
        "does not clearly move it towards the better answers",
        runs / "one/metrics.jsonl",
        client("admin"),
    )
    for low, warned in ((0.5, False), (-3.0, True)):
        gain = {"hint_gain": 2.0, "hint_gain_low": low, "hint_gain_high": 7.0, "hint_gain_pairs": 24.0}
        metrics.write_text(json.dumps({"step": 1, "kind": "train", "loss": 1.0, "seconds": 1.0, **gain}) + "\n")
        pages = [admin.get(address, params={"run": "one"}).text for address in ("/runs/view", "/runs/report")]
        assert [said in page for page in pages] == [warned, warned]


def test_a_run_of_a_terminal_is_live_and_can_be_stopped(client: Callable[..., TestClient], runs: Path) -> None:
    runs.mkdir(parents=True, exist_ok=True)
    with subprocess.Popen(
        [sys.executable, "-c", HOLDS, str(runs / "now")], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None and process.stdout.readline() == "held\n"
        make_run(runs / "now", steps=2, status="running", pid=process.pid)
        admin = client("admin")
        live = admin.get("/runs/view", params={"run": "now"}).text
        assert (
            "data-active" in live
            and 'http-equiv="refresh"' in live
            and "Save and stop" in live
            and "Delete" not in live
        )
        assert "Save and stop" not in client("viewer").get("/runs/view", params={"run": "now"}).text
        assert client("viewer", "other").post("/runs/stop", data={"run": "now"}).status_code == 403
        assert admin.post("/runs/delete", data={"run": "now"}).status_code == 400 and (runs / "now").exists()
        assert admin.post("/runs/stop", data={"run": "now"}).status_code == 200
        assert process.wait() == 7
    assert admin.post("/runs/stop", data={"run": "now"}).status_code == 400
    assert "started in a terminal" in admin.post("/runs/continue", data={"run": "now"}).text
    assert admin.post("/runs/delete", data={"run": "now"}).status_code == 200 and not any(runs.iterdir())


def test_damaged_files_are_told_and_hide_no_other_run(client: Callable[..., TestClient], runs: Path) -> None:
    make_run(runs / "good", steps=2)
    (runs / "bad").mkdir()
    (runs / "bad" / "run.json").write_text("{}")
    (runs / "worse").mkdir()
    (runs / "worse" / "job.json").write_text("[")
    admin = client("admin")
    assert admin.get("/runs").text.count(">damaged<") == 2
    assert "cannot be read" in admin.get("/runs/view", params={"run": "worse"}).text


@pytest.mark.long
def test_a_job_that_failed_says_why_and_can_be_continued(
    client: Callable[..., TestClient],
    runs: Path,
    tmp_path: Path,
) -> None:
    config = tmp_path / "sft.yaml"
    background.start(runs / "job", "My <job>", [("config", "sft", str(config))], {"page": "/compare?run=x"})
    wait(lambda: not background.load_job(runs / "job").active)
    admin, page = client("admin"), {"run": "job"}
    failed = admin.get("/runs/view", params=page).text
    assert "there is no such file" in failed and "Continue" in failed and "My &lt;job&gt;" in failed
    assert 'href="/compare?run=x"' in admin.get("/runs").text, "a job that has a page of its own leads there"
    config.write_text("model: m\ndata: d\noutput: o\n")
    assert admin.post("/runs/continue", data=page).status_code == 200
    wait(lambda: background.load_job(runs / "job").state == "finished")
    assert "prompts_per_step: 16" in admin.get("/runs/view", params=page).text
