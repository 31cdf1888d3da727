"""Jobs in the background. A command that reads a named pipe runs until the test writes into it."""

from __future__ import annotations

import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from preftune.cli.main import run
from preftune.errors import UserError
from preftune.launch import background
from preftune.launch.background import (
    CRASHED_MESSAGE,
    JOB_FILE,
    KILLED_MESSAGE,
    BackgroundJob,
    JobProgress,
    load_job,
    resume_job,
    start,
    stop_job,
)
from tests.app.test_runs import make_run
from tests.waiting import wait

QUICK = ("--version",)
CONFIG = "model: m\ndata: d\noutput: o\nlr: 0.25\n"


def jobs(root: Path) -> list[BackgroundJob]:
    """The jobs below this folder, the newest first."""
    return sorted((load_job(file.parent) for file in root.glob(f"*/{JOB_FILE}")), key=lambda one: -one.created)


@pytest.fixture(autouse=True)
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A machine of its own for every test: other jobs do not make it wait, and none is left."""
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    yield
    for left in jobs(tmp_path):
        if left.active:
            with suppress(ProcessLookupError):  # it has just ended
                os.killpg(process_of(left.folder), signal.SIGKILL)


def process_of(folder: Path) -> int:
    """The process that runs a job's commands."""
    return int((folder / "job.lock").read_text().split()[0])


def pipe(folder: Path) -> Path:
    os.mkfifo(folder / "pipe.yaml")
    return folder / "pipe.yaml"


def until_it_reads(file: Path) -> int:
    """The pipe's end to write into, once a command reads it."""
    descriptors: list[int] = []

    def opened() -> bool:
        try:
            descriptors.append(os.open(file, os.O_WRONLY | os.O_NONBLOCK))
        except OSError:
            return False
        return True

    wait(opened)
    return descriptors[0]


def let_it_read(file: Path, end: int) -> None:
    """A config file stands in the pipe's place, and the command that waits goes on."""
    file.unlink()
    file.write_text(CONFIG)
    with suppress(BrokenPipeError):  # it was stopped
        os.write(end, CONFIG.encode())
    os.close(end)


def test_commands_run_one_after_the_other(tmp_path: Path) -> None:
    start(tmp_path / "a", "Two commands", [QUICK, ("config", "sft")], {"tasks": ["pair"]})
    wait(lambda: not load_job(tmp_path / "a").active)
    done = load_job(tmp_path / "a")
    assert (done.state, done.title, done.details, done.error) == ("finished", "Two commands", {"tasks": ["pair"]}, "")
    assert done.output.startswith("preftune ") and "prompts_per_step: 16" in done.output
    assert done.started and done.ended and done.created <= done.started <= done.ended


def test_an_error_ends_the_job_and_is_told_in_one_line(tmp_path: Path) -> None:
    start(tmp_path / "a", "Wrong", [("config", "sft", "model=m", "data=d", "output=o", "lr=much"), QUICK])
    wait(lambda: not load_job(tmp_path / "a").active)
    failed = load_job(tmp_path / "a")
    assert failed.state == "failed" and failed.error.startswith("override 'lr=much'") and failed.step == 1


def test_one_job_at_a_time_and_the_next_one_waits(tmp_path: Path) -> None:
    file = pipe(tmp_path)
    start(tmp_path / "first", "First", [("config", "sft", str(file))])
    end = until_it_reads(file)
    start(tmp_path / "second", "Second", [QUICK])
    assert [(one.title, one.state) for one in jobs(tmp_path)] == [("Second", "waiting"), ("First", "running")]
    let_it_read(file, end)
    wait(lambda: load_job(tmp_path / "second").state == "finished")
    first, second = load_job(tmp_path / "first"), load_job(tmp_path / "second")
    assert first.ended and second.started and first.ended <= second.started and "lr: 0.25" in first.output


@pytest.mark.long
def test_stop_is_ctrl_c_and_going_on_skips_what_is_finished(tmp_path: Path) -> None:
    file = pipe(tmp_path)
    start(tmp_path / "b", "Stopped", [QUICK, ("config", "sft", str(file))])
    end = until_it_reads(file)
    with pytest.raises(UserError, match="running already"):
        resume_job(tmp_path / "b")
    stop_job(tmp_path / "b")
    wait(lambda: not load_job(tmp_path / "b").active)
    stopped = load_job(tmp_path / "b")
    assert (stopped.state, stopped.error, stopped.step) == ("stopped", "", 2)
    with pytest.raises(UserError, match="not running"):
        stop_job(tmp_path / "b")
    let_it_read(file, end)
    resume_job(tmp_path / "b")
    wait(lambda: not load_job(tmp_path / "b").active)
    assert load_job(tmp_path / "b").state == "finished" and load_job(tmp_path / "b").output.count("preftune ") == 1


def test_a_job_has_ended_only_when_it_can_be_started_again(tmp_path: Path) -> None:
    start(tmp_path / "a", "Ended", [QUICK])
    wait(lambda: load_job(tmp_path / "a").state == "finished")
    with open(
        tmp_path / "a" / "job.lock"
    ) as lock:  # as Python holds it for a moment after its last line, on a busy machine longer
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert load_job(tmp_path / "a").active
    assert load_job(tmp_path / "a").state == "finished"


def test_a_job_that_waits_can_be_stopped(tmp_path: Path) -> None:
    file = pipe(tmp_path)
    start(tmp_path / "first", "First", [("config", "sft", str(file))])
    end = until_it_reads(file)
    start(tmp_path / "second", "Second", [QUICK])
    stop_job(tmp_path / "second")
    wait(lambda: load_job(tmp_path / "second").state == "stopped")
    assert load_job(tmp_path / "first").state == "running" and load_job(tmp_path / "second").output == ""
    os.close(end)


@pytest.mark.parametrize("milliseconds", range(0, 60, 10))
def test_a_stop_while_python_starts_leaves_no_traceback(tmp_path: Path, milliseconds: int) -> None:
    start(tmp_path / "a", "Stopped at once", [("config", "sft", str(pipe(tmp_path)))])
    time.sleep(milliseconds / 1000)
    stop_job(tmp_path / "a")
    wait(lambda: not load_job(tmp_path / "a").active)
    assert load_job(tmp_path / "a").state == "stopped" and "Error" not in load_job(tmp_path / "a").output


def test_a_job_survives_the_program_that_started_it_and_knows_its_keys(tmp_path: Path) -> None:
    file = pipe(tmp_path)
    code = "import sys, pathlib, time; from preftune.launch.background import start\n"
    code += "start(pathlib.Path(sys.argv[1]), 'Survives', [('config', 'sft', sys.argv[2])]); print('started', flush=True); time.sleep(300)"
    arguments = [sys.executable, "-c", code, str(tmp_path / "a"), str(file)]
    with subprocess.Popen(
        arguments, stdout=subprocess.PIPE, text=True, env={**os.environ, "SOME_API_KEY": "sesame"}
    ) as server:
        assert server.stdout is not None and server.stdout.readline() == "started\n"
        server.kill()
    end = until_it_reads(file)
    group = process_of(tmp_path / "a")
    assert b"SOME_API_KEY=sesame" in Path(f"/proc/{group}/environ").read_bytes()
    assert not any("sesame" in one.read_text() for one in (tmp_path / "a").iterdir())
    assert load_job(tmp_path / "a").state == "running"
    let_it_read(file, end)
    wait(lambda: load_job(tmp_path / "a").state == "finished")


def test_a_killed_job_is_a_crash_and_a_killed_command_an_error(tmp_path: Path) -> None:
    file = pipe(tmp_path)
    start(tmp_path / "b", "Killed", [("config", "sft", str(file))])
    end = until_it_reads(file)
    group = process_of(tmp_path / "b")
    os.killpg(group, signal.SIGKILL)  # as a power cut
    wait(lambda: not load_job(tmp_path / "b").active)
    assert (load_job(tmp_path / "b").state, load_job(tmp_path / "b").error) == ("crashed", CRASHED_MESSAGE)
    os.close(end)
    resume_job(tmp_path / "b")
    end = until_it_reads(file)
    group = process_of(tmp_path / "b")
    (child,) = Path(f"/proc/{group}/task/{group}/children").read_text().split()
    os.kill(int(child), signal.SIGKILL)  # as the system does where memory runs out
    wait(lambda: not load_job(tmp_path / "b").active)
    assert (load_job(tmp_path / "b").state, load_job(tmp_path / "b").error) == ("failed", KILLED_MESSAGE)
    os.close(end)


def test_a_folder_without_a_job_is_told(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="no job here"):
        load_job(tmp_path)
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / JOB_FILE).write_text("{}")
    with pytest.raises(UserError):
        load_job(tmp_path / "a")
    (tmp_path / "a" / JOB_FILE).unlink()


@pytest.mark.parametrize(
    ("lines", "progress"),
    [
        ([("steps", 8, 13, 235), ("evaluation at step 8", 4, 11, 20)], JobProgress("steps", 8, 13, 235)),
        (
            [("steps", 12, 13, 60), ("steps", 13, 13, None), ("evaluation at step 13", 4, 11, 20)],
            JobProgress("evaluation at step 13", 4, 11, 20),
        ),
    ],
)
def test_what_comes_after_the_last_step_is_no_step(
    tmp_path: Path, lines: list[tuple[str, int, int, int | None]], progress: JobProgress
) -> None:
    told = [dict(zip(("what", "done", "total", "left"), line, strict=True)) for line in lines]
    (tmp_path / "job.told").write_text("".join(f"{json.dumps(facts)}\n" for facts in told))
    job = BackgroundJob(
        title="m", commands=(), directory="", created=0.0, state="running", folder=tmp_path, stopping=False
    )
    assert job.progress == progress


# ---- `preftune runs`: what the terminal and the web app have started, in one list


def test_runs_are_listed_stopped_and_continued(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("COLUMNS", "200")
    runs = tmp_path / "runs"
    assert run(["runs", "list", f"--runs={runs}"]) == 0 and "no runs" in capsys.readouterr().out
    make_run(runs / "by-hand", steps=3)
    file = pipe(tmp_path)
    background.start(runs / "job", "A job", [("config", "sft", str(file))])
    end = until_it_reads(file)
    assert run(["runs", "list", f"--runs={runs}"]) == 0
    listed = [line.split() for line in capsys.readouterr().out.splitlines() if "20" in line]
    assert [(line[1], line[3]) for line in listed] == [("job", "running"), ("by-hand", "finished")]
    assert run(["runs", "stop", "job", f"--runs={runs}"]) == 0
    wait(lambda: background.load_job(runs / "job").state == "stopped")
    let_it_read(file, end)
    assert run(["runs", "continue", "job", f"--runs={runs}"]) == 0
    wait(lambda: background.load_job(runs / "job").state == "finished")
    capsys.readouterr()
    assert run(["runs", "stop", "job", f"--runs={runs}"]) == 2 and "not running" in capsys.readouterr().err
    assert run(["runs", "stop", "nothing", f"--runs={runs}"]) == 2 and "no such run" in capsys.readouterr().err
