"""A run's output directory (`run.json`, `metrics.jsonl`, `checkpoints/`, `final/`) and its lock. Imports no torch."""

import fcntl
import os
import socket
import weakref
from collections.abc import Callable, Collection
from contextlib import nullcontext, suppress
from pathlib import Path
from types import TracebackType
from typing import BinaryIO, Literal, Self

from preftune.errors import NonFiniteError, UserError
from preftune.language import listed, t
from preftune.runs.manifest import RUN_FILE, RunManifest, RunStatus, find_resume_conflicts, read_manifest
from preftune.runs.metrics import METRICS_FILE, MetricsLog
from preftune.utils.durable import explain_io_errors, is_locked, write_atomically
from preftune.utils.signals import Stopped

ResumeDecision = Literal["fresh", "resume", "finished"]
ResumeMode = Literal["auto", "never", "require"]

LOCK_FILE = ".lock"
CHECKPOINTS = "checkpoints"
FINAL = "final"
RESPONSES_FILE = "responses.json"
"""Example responses of the model before, during and after training."""
HELD_OUT_FILE = "held_out.json"
"""Each held-out prompt's contribution to the latest evaluation loss, for paired comparisons between runs."""
ALARM_FILE = "alarm.json"
"""The reward hacking alarm that stopped an online run or caused a warning."""
CHANGE_FILE = "change.json"
"""The change in held-out score over the rounds of an iterated run."""


class RunDirectory:
    """Context manager that creates a run's directory and locks it. The lock is also released if the process is killed.

    Raises UserError on entry if the directory is not writable or another process holds it. On exit, `run.json` records
    the status: `finished`, or after an exception `interrupted` (a signal), `stopped` (NonFiniteError) or `failed`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.checkpoints = path / CHECKPOINTS
        self.final = path / FINAL
        self.metrics = MetricsLog(path / METRICS_FILE)
        self._lock: BinaryIO | None = None
        self._written: RunManifest | None = None

    def __enter__(self) -> Self:
        with explain_io_errors("opening the output directory", self.path):
            self.path.mkdir(parents=True, exist_ok=True)
            self._lock = _acquire_lock(self.path / LOCK_FILE)
            try:
                # An existing lock file can be writable even if the directory no longer is.
                write_atomically(self.path / ".writable", b"")
                (self.path / ".writable").unlink()
            except BaseException:
                self._lock.close()
                raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if self._written and self._written.status == "running":
                with suppress(UserError) if error else nullcontext():  # do not mask the original error
                    self.write_manifest(self._written.ended(_status_after(error)))
        finally:
            self.metrics.close()
            if self._lock:
                self._lock.close()

    def manifest(self) -> RunManifest | None:
        """Read `run.json`, or return None if it does not exist."""
        return read_manifest(self.path)

    def write_manifest(self, manifest: RunManifest) -> None:
        """Replace `run.json` atomically."""
        path = self.path / RUN_FILE
        self._written = manifest  # set first, so that a signal during the write still updates the run's status
        with explain_io_errors("writing the run's manifest", path):
            write_atomically(path, manifest.model_dump_json(indent=2).encode() + b"\n")

    def set_aside(self, inputs: Collection[str]) -> Path | None:
        """Move the existing run, except `inputs`, to a new sibling folder. Return it, or None if there is no run."""
        staying = {(self.path / LOCK_FILE).resolve(), *(Path(name).resolve() for name in inputs)}
        moving = [path for path in self.path.iterdir() if path.resolve() not in staying]
        if not {path.name for path in moving} & {RUN_FILE, METRICS_FILE, CHECKPOINTS, FINAL}:
            return None
        aside = find_backup_path(self.path)
        with explain_io_errors("setting the old run aside", aside):
            aside.mkdir()
            for path in moving:
                path.rename(aside / path.name)
        return aside

    def decide_resume(
        self,
        current: RunManifest,
        mode: ResumeMode,
        *,
        may_change: Collection[str] = (),
        as_today: Callable[[RunManifest], RunManifest] = lambda run: run,
        previous: RunManifest | None = None,
    ) -> ResumeDecision:
        """Decide whether the run `current` starts fresh, resumes the run in this directory, or is already finished.

        `may_change` lists the dotted config keys (or whole sections) that may differ on resume. `as_today` migrates the
        manifest of an earlier release. `previous` is this directory's manifest, if the caller has already read it under
        the lock. Nothing is deleted.

        Raises UserError if the directory holds a run and `mode` is "never", if it holds none and `mode` is "require",
        or if the config, the data or the model changed. The error names each change.
        """
        here = [name for name in (RUN_FILE, METRICS_FILE, CHECKPOINTS, FINAL) if (self.path / name).exists()]
        if not here:
            if mode == "require":
                raise self._refusal(
                    "resume=require, but this directory holds no run", "Correct the output, or leave resume out."
                )
            return "fresh"
        move_away = t(
            "Choose another output, or begin anew with restart=true, which keeps the old run in {path}",
            find_backup_path(self.path),
        )
        if mode == "never":
            raise self._refusal("resume=never, but this directory holds a run", move_away)
        previous = previous or self.manifest()
        if previous is None:
            what = t(
                "it holds {files} but no {file}, so it is not known what was trained here", ", ".join(here), RUN_FILE
            )
            raise self._refusal(what, move_away)
        if changed := listed(find_resume_conflicts(as_today(previous), current, may_change), "; "):
            what = t("this folder has a run with other settings: {changes}", changed)
            raise self._refusal(what, t("Undo these changes to continue it. {move_away}", move_away))
        return "finished" if previous.status == "finished" else "resume"

    def _refusal(self, what: str, fix: str) -> UserError:
        return UserError(what, where=str(self.path), fix=fix)


def _status_after(error: BaseException | None) -> RunStatus:
    if isinstance(error, Stopped | KeyboardInterrupt):
        return "interrupted"
    if error is None:
        return "finished"
    if isinstance(error, NonFiniteError):
        return "stopped"
    return "failed"


_open_locks: weakref.WeakSet[BinaryIO] = weakref.WeakSet()


def _acquire_lock(path: Path) -> BinaryIO:
    file = open(path, "a+b", buffering=0)  # noqa: SIM115  (the lock lives as long as the file is open)
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        file.seek(0)
        holder = file.read().decode(errors="replace").strip() or t("another process")
        file.close()
        if isinstance(error, BlockingIOError):
            what = t("this output is in use by {holder}", holder)
            raise UserError(what, where=str(path.parent), fix="Wait for it to end, or choose another output.") from None
        raise
    file.truncate(0)
    file.write(f"process {os.getpid()} on {socket.gethostname()}\n".encode())
    _open_locks.add(file)
    return file


def is_run_locked(path: Path) -> bool:
    """Return whether a process holds the lock of this run directory."""
    return is_locked(path / LOCK_FILE)


def _close_locks_in_child() -> None:
    """Close inherited lock files, so that a forked worker that outlives its parent does not keep the lock."""
    for file in list(_open_locks):
        file.close()


os.register_at_fork(after_in_child=_close_locks_in_child)


def find_backup_path(path: Path) -> Path:
    """Return the first unused sibling path of the form `NAME.old-N`."""
    number = 1
    while (candidate := path.with_name(f"{path.name}.old-{number}")).exists():
        number += 1
    return candidate
