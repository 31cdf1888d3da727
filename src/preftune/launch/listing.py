"""List, stop, resume and delete the training runs and background jobs in a folder.

Everything is read from their files, whoever started them. This module does not import torch.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import time
from dataclasses import dataclass
from datetime import date, datetime
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any

from preftune.errors import UserError
from preftune.feedback.dates import format_date
from preftune.language import t
from preftune.launch import background
from preftune.launch.background import JOB_FILE, BackgroundJob
from preftune.runs.directory import FINAL, RESPONSES_FILE, is_run_locked
from preftune.runs.manifest import RUN_FILE, RunManifest, read_manifest
from preftune.runs.metrics import METRICS_FILE, MetricsReader, read_last_row

SEARCH_DEPTH = 4
"""How many folder levels are searched for runs."""
DELETED_PREFIX = ".deleted-"
"""Name prefix of folders that are being deleted."""
_STATE_OF_STATUS = {"interrupted": "stopped", "stopped": "failed"}
"""Display states for the `run.json` statuses of a run stopped by the user, and one stopped by non-finite values."""
NOT_FINITE_MESSAGE = "Training became unstable: the loss was no finite number. Start again with a lower learning rate."


@dataclass(frozen=True)
class RunEntry:
    """A training run, a background job, or both: a training that runs as a job."""

    name: str
    """Its folder, relative to the runs folder."""
    folder: Path
    run: RunManifest | None
    job: BackgroundJob | None
    damaged: bool = False

    @property
    def title(self) -> str:
        """The job's title, or else the folder name. A name that is just the method (as for recipes) gets the date."""
        if self.job:
            return self.job.title
        if self.run is None:
            return self.name
        method = self.run.method
        number = re.fullmatch(rf"{re.escape(method)}[-_]?(\d*)", self.name)
        if number is None:
            return self.name
        label = method.upper() if len(method) < 6 else method.capitalize()
        name = f"{label} {number[1]}".strip()
        return t("{name}, {day}", name=name, day=format_date(date.fromtimestamp(self.began)))

    @cached_property
    def state(self) -> str:
        """One of waiting, running, finished, stopped, failed or crashed; damaged if its files cannot be read."""
        if self.damaged or (self.run is None and self.job is None):
            return "damaged"
        if self.job and self.job.active:
            return self.job.state
        held = self.run is not None and is_run_locked(self.folder)
        run = read_manifest(self.folder) if self.run else None  # read again: it may have ended in the meantime
        if run is None or (self.job and not held and run.status != "finished"):
            assert self.job
            return self.job.state
        if run.status == "running":
            return "running" if held else "crashed"
        return _STATE_OF_STATUS.get(run.status, run.status)

    @property
    def active(self) -> bool:
        """Whether it is running or queued."""
        return self.state in ("waiting", "running")

    @property
    def error(self) -> str:
        """What went wrong, in one line."""
        if self.run and self.run.status == "stopped":
            return NOT_FINITE_MESSAGE
        if self.state == "crashed":
            return background.CRASHED_MESSAGE
        if self.job and self.state == "failed":
            return self.job.error
        return ""

    @property
    def began(self) -> float:
        """The Unix time at which it was first started."""
        if self.job:
            return self.job.created
        if self.run:
            return datetime.fromisoformat(self.run.sessions[0].started).timestamp()
        return 0.0

    @property
    def when(self) -> str:
        """The start time, formatted for display."""
        return f"{datetime.fromtimestamp(self.began):%Y-%m-%d %H:%M}"

    @property
    def changed(self) -> float:
        """The Unix time of its last activity."""
        files = [self.folder / name for name in (JOB_FILE, RUN_FILE, METRICS_FILE)]
        return max((file.stat().st_mtime for file in files if file.exists()), default=0.0)

    @cached_property
    def newest(self) -> dict[str, Any]:
        """The newest row of its metrics."""
        return read_last_row(self.folder / METRICS_FILE) or {}

    @cached_property
    def metrics(self) -> list[dict[str, Any]]:
        """All rows of its metrics."""
        file = self.folder / METRICS_FILE
        return _get_metrics_reader(file).rows() if file.exists() else []

    @property
    def held_out(self) -> dict[str, Any]:
        """The newest evaluation on held-out records; empty if there is none."""
        return next((row for row in reversed(self.metrics) if row["kind"] == "eval"), {})

    @property
    def preparing(self) -> int:
        """The setup phase before the first step, or 0 afterwards.

        Phase 1 loads the data and the model, 2 samples the baseline responses, and 3 is the initial evaluation.
        """
        if self.metrics:
            return 0
        if self.run is None:
            return 1
        return 3 if (self.folder / RESPONSES_FILE).exists() else 2

    @property
    def model(self) -> Path | None:
        """The folder of the trained model, if there is one."""
        return self.folder / FINAL if (self.folder / FINAL / "config.json").exists() else None


@lru_cache(maxsize=16)
def _get_metrics_reader(file: Path) -> MetricsReader:
    """Return the reader of a run's metrics. It is cached because the run's page polls every few seconds."""
    return MetricsReader(file)


def list_run_entries(root: Path) -> list[RunEntry]:
    """List all runs and jobs below a folder, most recently active first."""
    files = [path for depth in range(1, SEARCH_DEPTH + 1) for path in root.glob("/".join(["*"] * depth + [RUN_FILE]))]
    folders = {path.parent for path in (*files, *root.glob(f"*/{JOB_FILE}"))}
    visible = [folder for folder in folders if not folder.name.startswith(DELETED_PREFIX)]
    return sorted((_load_entry(root, folder) for folder in visible), key=lambda run: (-run.changed, run.name))


def find_run_entry(root: Path, name: str) -> RunEntry:
    """Return the run or job with this name, which must be inside `root`. Raises UserError if there is none."""
    root = root.resolve()
    folder = (root / name.replace("\0", "")).resolve()
    if root not in folder.parents or not any((folder / file).is_file() for file in (RUN_FILE, JOB_FILE)):
        raise UserError("there is no such run", where=name)
    return _load_entry(root, folder)


def stop_entry(one: RunEntry) -> None:
    """Ask a run or job to save and stop, as Ctrl-C does. A second request ends it immediately."""
    if one.job and one.job.active:
        return background.stop_job(one.folder)
    if one.run is None or one.state != "running":
        raise UserError("this run is not running", where=one.name)
    session = one.run.sessions[-1]
    if session.host != socket.gethostname():
        raise UserError(t("this run is on another machine: {host}", session.host), where=one.name, fix="Stop it there.")
    os.kill(session.pid, signal.SIGTERM)


def resume_entry(one: RunEntry) -> None:
    """Resume a stopped, failed or crashed job."""
    if one.job is None:
        fix = "Give the command again with which it was started: it continues."
        raise UserError("this run was started in a terminal", where=one.name, fix=fix)
    if not one.active:
        background.resume_job(one.folder)


def delete_entry(one: RunEntry) -> None:
    """Delete a run or job, including its model."""
    if one.active:
        raise UserError("this run is still going on", where=one.name, fix="Stop it first.")
    hidden = one.folder.with_name(f"{DELETED_PREFIX}{one.folder.name}-{time.time_ns()}")
    one.folder.rename(hidden)  # hide it immediately, because deleting a model of many gigabytes takes time
    shutil.rmtree(hidden, ignore_errors=True)


def _load_entry(root: Path, folder: Path) -> RunEntry:
    damaged = False
    run = None
    job = None
    try:
        run = read_manifest(folder)
    except UserError:
        damaged = True
    try:
        if (folder / JOB_FILE).exists():
            job = background.load_job(folder)
    except UserError:
        damaged = True
    return RunEntry(str(folder.relative_to(root)), folder, run, job, damaged)
