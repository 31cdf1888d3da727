"""Jobs in the background: commands of Preftune in processes of their own, which go on when the program that started them ends.

One job at a time works on a machine; another one waits for its turn. A job's folder holds:

- `job.json`: what it does and how far it is. Only the job's own process writes it once it has started.
- `job.lock`: held by the job's processes. No lock, no job: so the state is true after a crash, a kill or a reboot.
- `job.stop`: somebody asked it to stop.
- `job.txt`: what the commands print.
- `job.told`: what the present command tells this program: its progress and its mistakes.

Keys in the environment reach the commands and are never written.
"""

from __future__ import annotations

import fcntl
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Literal

from pydantic import BaseModel, ConfigDict, ValidationError

from preftune.errors import UserError
from preftune.home import cache_home
from preftune.language import from_json, t
from preftune.runs.durable import is_locked, replace_file
from preftune.runs.progress import TOLD, Text, told
from preftune.runs.signals import interrupts_wait, let_interrupts_in

JOB_FILE, LOCK_FILE, STOP_FILE, OUTPUT_FILE, TOLD_FILE = "job.json", "job.lock", "job.stop", "job.txt", "job.told"
SHOWN = 2**15
"""Bytes of the output that are shown, from its end."""
CRASHED = "The job's process is gone: it was killed, or the machine was restarted."
KILLED = "The process was killed. Most likely the memory ran out: close other programs, or choose a smaller model."

State = Literal["waiting", "running", "finished", "failed", "stopped", "crashed"]


class _Record(BaseModel):
    """`job.json`."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    format: Literal[1] = 1
    title: str
    commands: tuple[tuple[str, ...], ...]
    details: dict[str, Any] = {}
    directory: str
    """Where the commands run: paths in them may be relative."""
    created: float
    state: State = "waiting"
    finished: int = 0
    """Commands that are finished."""
    started: float | None = None
    """When it first had its turn."""
    ended: float | None = None
    error: Text = ""
    """What went wrong, in one line."""


@dataclass(frozen=True)
class JobProgress:
    """What a command is doing, how much of it is done, and the seconds that it still takes."""

    what: str
    done: int
    total: int
    left: int | None


class BackgroundJob(_Record):
    """A job as it is now."""

    folder: Path
    stopping: bool
    """Whether it was asked to stop and still saves."""

    @property
    def step(self) -> int:
        """The number of the command that runs, from 1."""
        return min(self.finished + 1, self.steps)

    @property
    def steps(self) -> int:
        """How many commands it has."""
        return len(self.commands)

    @property
    def active(self) -> bool:
        """Whether a process works on it or waits for its turn."""
        return self.state in ("waiting", "running")

    @property
    def seconds(self) -> float:
        """How long it works on its present command."""
        return time.time() - (self.folder / JOB_FILE).stat().st_mtime if self.state == "running" else 0.0

    @property
    def output(self) -> str:
        """The last lines that its commands printed."""
        return _read_output(self.folder / OUTPUT_FILE)

    @property
    def progress(self) -> JobProgress | None:
        """How far the command is, as it told last."""
        lines = told(self.folder / TOLD_FILE, "done") if self.active else []
        steps = [one for one in lines if one["what"] == "steps"]
        last = (
            steps[-1:] if steps and steps[-1]["done"] != steps[-1]["total"] else lines[-1:]
        )  # evaluations between the steps have lines too
        return JobProgress(**last[0]) if last else None


def start(folder: Path, title: str, commands: Sequence[Sequence[str]], details: Mapping[str, Any] = {}) -> None:
    """Start a job: each command is the words after `preftune`, and they run one after the other. Returns at once.

    `details` are plain data for who shows the job. Raises UserError if a job works in this folder.
    """
    folder.mkdir(parents=True, exist_ok=True)
    words = tuple(tuple(command) for command in commands)
    record = _Record(title=title, commands=words, details=dict(details), directory=os.getcwd(), created=time.time())
    _launch(folder, record)


def go_on(folder: Path) -> None:
    """Start a job again that was stopped, failed or crashed. Its finished commands are skipped, a training resumes."""
    _launch(folder, _read(folder).model_copy(update={"state": "waiting", "ended": None, "error": ""}))


def stop(folder: Path) -> None:
    """Ask a job to end, as Ctrl-C does: a training saves first. Asked a second time, it ends at once."""
    if not job(folder).active:
        raise UserError("this job is not running", where=folder.name)
    holder, _, host = (folder / LOCK_FILE).read_text().partition(" ")
    if holder and host != socket.gethostname():
        raise UserError(t("this job is on another machine: {host}", host), where=folder.name, fix="Stop it there.")
    (folder / STOP_FILE).touch()
    if holder:  # else it is just starting, and sees the file
        with suppress(ProcessLookupError):
            os.killpg(int(holder), signal.SIGINT)  # while a process of the group lives, nobody else has its number


def job(folder: Path) -> BackgroundJob:
    """The job in a folder. Raises UserError where there is none."""
    active = is_locked(folder / LOCK_FILE)  # first: a job writes its end before it lets go
    record, asked = _read(folder), (folder / STOP_FILE).exists()
    state, error = record.state, record.error
    if active and state not in ("waiting", "running"):
        state, error = "running", ""  # its process still ends; only then it can be started again
    elif state in ("waiting", "running") and not active:
        state, error = ("stopped", "") if asked else ("crashed", CRASHED)
    now = {"state": state, "error": error, "folder": folder, "stopping": asked and state in ("waiting", "running")}
    return BackgroundJob.model_construct(**dict(record) | now)


def is_busy() -> bool:
    """Whether a job works on this machine."""
    return is_locked(_machine_lock())


def _machine_lock() -> Path:
    return cache_home() / f"{socket.gethostname()}.lock"


def _launch(folder: Path, record: _Record) -> None:
    """Start the process that runs the commands. It inherits the lock, so there is no moment in which nobody holds it."""
    with open(folder / LOCK_FILE, "a+") as lock, open(folder / OUTPUT_FILE, "ab") as output:
        _take(lock, folder)
        lock.truncate(0)
        (folder / STOP_FILE).unlink(missing_ok=True)
        _write(folder, record)
        with interrupts_wait():
            process = subprocess.Popen(
                [
                    sys.executable,
                    "-P",
                    "-m",
                    "preftune.feedback.jobs.background",
                    str(folder.resolve()),
                    str(lock.fileno()),
                ],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=record.directory,
                start_new_session=True,
                pass_fds=[lock.fileno()],
            )
        lock.write(f"{process.pid} {socket.gethostname()}")
    threading.Thread(target=process.wait, daemon=True).start()  # else it would stay as a zombie


def _take(lock: IO[str], folder: Path) -> None:
    for _ in range(50):
        try:
            return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:  # a job, or somebody who looks whether there is one
            time.sleep(0.01)
    raise UserError("this job is running already", where=folder.name)


def _read(folder: Path) -> _Record:
    file = folder / JOB_FILE
    try:
        return _Record.model_validate_json(file.read_bytes())
    except FileNotFoundError:
        raise UserError("there is no job here", where=str(folder)) from None
    except ValidationError:
        raise UserError("this file is damaged, or of a newer version of Preftune", where=str(file)) from None


def _write(folder: Path, record: _Record) -> None:
    replace_file(folder / JOB_FILE, record.model_dump_json(indent=1).encode())


def _read_output(file: Path, start: int = 0) -> str:
    """The end of what was printed after `start`. Of a line that was written over and over, as progress bars are, its last state."""
    if not file.exists():
        return ""
    with file.open("rb") as content:
        content.seek(max(start, file.stat().st_size - SHOWN))
        text = content.read().decode(errors="replace")
    return "\n".join(line.rstrip("\r").rpartition("\r")[2] for line in text.split("\n")).strip("\n")


# --- in the job's own process -----------------------------------------------------------------------------------------------


def _work(folder: Path, lock: int) -> None:
    """Wait for the machine, then run the commands that are not finished."""
    record = _read(folder)
    asked = (folder / STOP_FILE).exists

    def end(state: State, error: str = "") -> None:
        _write(folder, record.model_copy(update={"state": state, "error": error, "ended": time.time()}))

    def interrupted(number: int, _: object) -> None:
        (folder / STOP_FILE).touch()  # a shutdown of the machine is no crash either
        if record.state == "waiting":
            end("stopped")
            os._exit(0)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, interrupted)
    let_interrupts_in()
    if asked():
        return end("stopped")
    cache_home().mkdir(parents=True, exist_ok=True)
    with open(_machine_lock(), "a") as machine:
        fcntl.flock(machine, fcntl.LOCK_EX)  # one job at a time
        record = record.model_copy(update={"state": "running", "started": record.started or time.time()})
        _write(folder, record)
        for command in record.commands[record.finished :]:
            if asked():
                return end("stopped")
            before = (folder / OUTPUT_FILE).stat().st_size
            arguments, file = [sys.executable, "-P", "-m", "preftune", *command], folder / TOLD_FILE
            file.unlink(missing_ok=True)
            with interrupts_wait():
                environment = {**os.environ, TOLD: str(file.resolve())}
                process = subprocess.Popen(
                    arguments, stdin=subprocess.DEVNULL, env=environment, pass_fds=[lock, machine.fileno()]
                )
            if asked():  # while it was being started
                process.send_signal(signal.SIGINT)
            if code := process.wait():
                return end("stopped") if asked() else end("failed", _mistake(code, folder, before))
            record = record.model_copy(update={"finished": record.finished + 1})
            _write(folder, record)
        end("finished")


def _mistake(code: int, folder: Path, start: int) -> str:
    """What went wrong in a command, whose output begins at `start`."""
    if code == -signal.SIGKILL:
        return KILLED
    if errors := told(folder / TOLD_FILE, "error"):
        return from_json(errors[-1]["error"])
    lines = _read_output(folder / OUTPUT_FILE, start).split("\n")
    last = next((" ".join(line.split())[:500] for line in reversed(lines) if line.strip()), "")
    return last or t("The command ended with exit code {code}.", code)


if __name__ == "__main__":
    _work(Path(sys.argv[1]), int(sys.argv[2]))
