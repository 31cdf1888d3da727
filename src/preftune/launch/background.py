"""Background jobs: Preftune commands in detached processes, which outlive the program that started them.

One job runs on a machine at a time, and the others queue. A job's folder holds:

- `job.json`: its commands and state. Once the job has started, only its process writes this file.
- `job.lock`: held by the job's processes. No lock means no job, so the state is correct after a crash, kill or reboot.
- `job.stop`: exists if a stop was requested.
- `job.txt`: the commands' output.
- `job.told`: progress and errors that the current command reports to this module.

API keys in the environment are passed on to the commands and never written to disk.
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
from preftune.language import message_from_json, t
from preftune.runs.job_files import JOB_LOCK_FILE, JOB_OUTPUT_FILE
from preftune.utils.durable import is_locked, write_atomically
from preftune.utils.progress import EVENTS_FILE_VARIABLE, TranslatableText, read_events
from preftune.utils.signals import block_sigint, unblock_sigint

JOB_FILE = "job.json"
LOCK_FILE = JOB_LOCK_FILE
STOP_FILE = "job.stop"
OUTPUT_FILE = JOB_OUTPUT_FILE
PROGRESS_FILE = "job.told"
OUTPUT_TAIL_BYTES = 2**15
"""Number of bytes at the end of the output that are shown."""
CRASHED_MESSAGE = "The job's process is gone: it was killed, or the machine was restarted."
KILLED_MESSAGE = (
    "The process was killed. Most likely the memory ran out: close other programs, or choose a smaller model."
)

JobState = Literal["waiting", "running", "finished", "failed", "stopped", "crashed"]


class _JobRecord(BaseModel):
    """The content of `job.json`."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    format: Literal[1] = 1
    title: str
    commands: tuple[tuple[str, ...], ...]
    details: dict[str, Any] = {}
    directory: str
    """The commands' working directory; their paths may be relative."""
    created: float
    state: JobState = "waiting"
    finished: int = 0
    """Number of finished commands."""
    started: float | None = None
    """When it first left the queue."""
    ended: float | None = None
    error: TranslatableText = ""
    """What went wrong, in one line."""


@dataclass(frozen=True)
class JobProgress:
    """A command's current activity, how much of it is done, and the estimated seconds left."""

    what: str
    done: int
    total: int
    left: int | None


class BackgroundJob(_JobRecord):
    """The current status of a job."""

    folder: Path
    stopping: bool
    """Whether a stop was requested and the job is still saving."""

    @property
    def step(self) -> int:
        """The 1-based index of the current command."""
        return min(self.finished + 1, self.steps)

    @property
    def steps(self) -> int:
        """The number of commands."""
        return len(self.commands)

    @property
    def active(self) -> bool:
        """Whether the job is running or queued."""
        return self.state in ("waiting", "running")

    @property
    def seconds(self) -> float:
        """How long the current command has been running."""
        if self.state != "running":
            return 0.0
        return time.time() - (self.folder / JOB_FILE).stat().st_mtime

    @property
    def output(self) -> str:
        """The last lines that its commands printed."""
        return _read_output(self.folder / OUTPUT_FILE)

    @property
    def progress(self) -> JobProgress | None:
        """The progress that the current command last reported."""
        if not self.active:
            return None
        reports = read_events(self.folder / PROGRESS_FILE, "done")
        if not reports:
            return None
        # Evaluations between training steps report progress too. Show the steps until they are finished.
        steps = [report for report in reports if report["what"] == "steps"]
        if steps and steps[-1]["done"] != steps[-1]["total"]:
            return JobProgress(**steps[-1])
        return JobProgress(**reports[-1])


def start(folder: Path, title: str, commands: Sequence[Sequence[str]], details: Mapping[str, Any] = {}) -> None:
    """Start a job and return immediately. Each command is the arguments after `preftune`; they run in sequence.

    `details` is plain data for whatever displays the job. Raises UserError if a job is already active in this folder.
    """
    folder.mkdir(parents=True, exist_ok=True)
    words = tuple(tuple(command) for command in commands)
    record = _JobRecord(title=title, commands=words, details=dict(details), directory=os.getcwd(), created=time.time())
    _launch(folder, record)


def resume_job(folder: Path) -> None:
    """Resume a stopped, failed or crashed job. Finished commands are skipped, and training resumes."""
    _launch(folder, _read_record(folder).model_copy(update={"state": "waiting", "ended": None, "error": ""}))


def stop_job(folder: Path) -> None:
    """Interrupt a job as Ctrl-C does, so that training saves first. A second request ends it immediately."""
    if not load_job(folder).active:
        raise UserError("this job is not running", where=folder.name)
    holder, _, host = (folder / LOCK_FILE).read_text().partition(" ")
    if holder and host != socket.gethostname():
        raise UserError(t("this job is on another machine: {host}", host), where=folder.name, fix="Stop it there.")
    (folder / STOP_FILE).touch()
    if holder:  # otherwise it is just starting, and will see the stop file
        with suppress(ProcessLookupError):
            os.killpg(int(holder), signal.SIGINT)  # the id is not reused while any process of the group is alive


def load_job(folder: Path) -> BackgroundJob:
    """Load the job in a folder. Raises UserError if there is none."""
    active = is_locked(folder / LOCK_FILE)  # checked first: a job writes its final state before releasing the lock
    record = _read_record(folder)
    stop_requested = (folder / STOP_FILE).exists()
    state = record.state
    error = record.error
    if active and state not in ("waiting", "running"):
        # Its process is still exiting, and the job cannot be restarted until it has.
        state = "running"
        error = ""
    elif state in ("waiting", "running") and not active:
        state, error = ("stopped", "") if stop_requested else ("crashed", CRASHED_MESSAGE)
    stopping = stop_requested and state in ("waiting", "running")
    current = {"state": state, "error": error, "folder": folder, "stopping": stopping}
    return BackgroundJob.model_construct(**dict(record) | current)


def is_machine_busy() -> bool:
    """Return whether a job is running on this machine."""
    return is_locked(_machine_lock_path())


def _machine_lock_path() -> Path:
    return cache_home() / f"{socket.gethostname()}.lock"


def _launch(folder: Path, record: _JobRecord) -> None:
    """Spawn the process that runs the commands. It inherits the lock, so the lock is held without a gap."""
    with open(folder / LOCK_FILE, "a+") as lock, open(folder / OUTPUT_FILE, "ab") as output:
        _acquire_lock(lock, folder)
        lock.truncate(0)
        (folder / STOP_FILE).unlink(missing_ok=True)
        _write_record(folder, record)
        with block_sigint():
            process = subprocess.Popen(
                [
                    sys.executable,
                    "-P",
                    "-m",
                    "preftune.launch.background",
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
    threading.Thread(target=process.wait, daemon=True).start()  # reap it, or it would stay a zombie


def _acquire_lock(lock: IO[str], folder: Path) -> None:
    for _ in range(50):
        try:
            return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:  # held by a job, or briefly by a status check
            time.sleep(0.01)
    raise UserError("this job is running already", where=folder.name)


def _read_record(folder: Path) -> _JobRecord:
    file = folder / JOB_FILE
    try:
        return _JobRecord.model_validate_json(file.read_bytes())
    except FileNotFoundError:
        raise UserError("there is no job here", where=str(folder)) from None
    except ValidationError:
        raise UserError("this file is damaged, or of a newer version of Preftune", where=str(file)) from None


def _write_record(folder: Path, record: _JobRecord) -> None:
    write_atomically(folder / JOB_FILE, record.model_dump_json(indent=1).encode())


def _read_output(file: Path, start: int = 0) -> str:
    """Return the tail of the output after byte `start`. Overwritten lines (progress bars) keep their last state."""
    if not file.exists():
        return ""
    with file.open("rb") as content:
        content.seek(max(start, file.stat().st_size - OUTPUT_TAIL_BYTES))
        text = content.read().decode(errors="replace")
    return "\n".join(line.rstrip("\r").rpartition("\r")[2] for line in text.split("\n")).strip("\n")


# --- Code that runs in the job's process ---


def _run_job(folder: Path, lock: int) -> None:
    """Wait for the machine lock, then run the unfinished commands."""
    record = _read_record(folder)
    stop_requested = (folder / STOP_FILE).exists

    def end(state: JobState, error: str = "") -> None:
        _write_record(folder, record.model_copy(update={"state": state, "error": error, "ended": time.time()}))

    def interrupted(number: int, _: object) -> None:
        (folder / STOP_FILE).touch()  # so that a shutdown of the machine does not count as a crash
        if record.state == "waiting":
            end("stopped")
            os._exit(0)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, interrupted)
    unblock_sigint()
    if stop_requested():
        return end("stopped")
    cache_home().mkdir(parents=True, exist_ok=True)
    with open(_machine_lock_path(), "a") as machine:
        fcntl.flock(machine, fcntl.LOCK_EX)  # one job at a time
        record = record.model_copy(update={"state": "running", "started": record.started or time.time()})
        _write_record(folder, record)
        for command in record.commands[record.finished :]:
            if stop_requested():
                return end("stopped")
            output_start = (folder / OUTPUT_FILE).stat().st_size
            arguments = [sys.executable, "-P", "-m", "preftune", *command]
            file = folder / PROGRESS_FILE
            file.unlink(missing_ok=True)
            with block_sigint():
                environment = {**os.environ, EVENTS_FILE_VARIABLE: str(file.resolve())}
                process = subprocess.Popen(
                    arguments, stdin=subprocess.DEVNULL, env=environment, pass_fds=[lock, machine.fileno()]
                )
            if stop_requested():  # while the command was being started
                process.send_signal(signal.SIGINT)
            code = process.wait()
            if code:
                return (
                    end("stopped") if stop_requested() else end("failed", _describe_failure(code, folder, output_start))
                )
            record = record.model_copy(update={"finished": record.finished + 1})
            _write_record(folder, record)
        end("finished")


def _describe_failure(code: int, folder: Path, start: int) -> str:
    """Return a one-line error message for a failed command whose output begins at byte `start`."""
    if code == -signal.SIGKILL:
        return KILLED_MESSAGE
    errors = read_events(folder / PROGRESS_FILE, "error")
    if errors:
        return message_from_json(errors[-1]["error"])
    lines = _read_output(folder / OUTPUT_FILE, start).split("\n")
    last = next((" ".join(line.split())[:500] for line in reversed(lines) if line.strip()), "")
    return last or t("The command ended with exit code {code}.", code)


if __name__ == "__main__":
    _run_job(Path(sys.argv[1]), int(sys.argv[2]))
