"""A run directory and its one owner: `run.json`, `metrics.jsonl`, `checkpoints/`, `final/`. No torch."""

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
from preftune.runs.durable import explained, is_locked, replace_file
from preftune.runs.manifest import RUN_FILE, RunManifest, Status, changes, read_manifest
from preftune.runs.metrics import METRICS_FILE, MetricsLog
from preftune.runs.signals import Stopped

Decision = Literal["fresh", "resume", "finished"]
ResumeMode = Literal["auto", "never", "require"]

LOCK_FILE = ".lock"
CHECKPOINTS = "checkpoints"
FINAL = "final"
RESPONSES_FILE = "responses.json"
"""Responses of the model to some prompts, before and after training."""
HELD_OUT_FILE = "held_out.json"
"""What each held-out prompt adds to the loss of the newest evaluation, so that runs can be compared prompt by prompt."""
ALARM_FILE = "alarm.json"
"""Why an online run was stopped, or warned."""
CHANGE_FILE = "change.json"
"""What each round changed on held-out prompts."""


class RunDirectory:
    """`with RunDirectory(path) as run:` creates the directory and holds it for this process alone, until the process ends, however it ends.

    Raises UserError on entry if the directory cannot be written or another process holds it. At the end of the block `run.json` says how
    the run ended: `finished`, or after an exception `interrupted` (a signal), `stopped` (NonFiniteError) or `failed`.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.checkpoints = path / CHECKPOINTS
        self.final = path / FINAL
        self.metrics = MetricsLog(path / METRICS_FILE)
        self._lock: BinaryIO | None = None
        self._written: RunManifest | None = None

    def __enter__(self) -> Self:
        with explained("opening the output directory", self.path):
            self.path.mkdir(parents=True, exist_ok=True)
            self._lock = _lock(self.path / LOCK_FILE)
            try:
                replace_file(
                    self.path / ".writable", b""
                )  # an old lock file may be writable where the directory no longer is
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
                with suppress(UserError) if error else nullcontext():  # the first error is the one to show
                    self.write_manifest(self._written.ended(_status(error)))
        finally:
            self.metrics.close()
            if self._lock:
                self._lock.close()

    def manifest(self) -> RunManifest | None:
        """`run.json`, or None when there is none."""
        return read_manifest(self.path)

    def write_manifest(self, manifest: RunManifest) -> None:
        """Replace `run.json` atomically."""
        path = self.path / RUN_FILE
        self._written = manifest  # before it is, so that a signal in the midst of writing still finds a run to mark
        with explained("writing the run's manifest", path):
            replace_file(path, manifest.model_dump_json(indent=2).encode() + b"\n")

    def set_aside(self, inputs: Collection[str]) -> Path | None:
        """Move the run that is here to a new folder beside this one, and return that; None if there is no run. Files in `inputs` stay."""
        staying = {(self.path / LOCK_FILE).resolve(), *(Path(name).resolve() for name in inputs)}
        moving = [path for path in self.path.iterdir() if path.resolve() not in staying]
        if not {path.name for path in moving} & {RUN_FILE, METRICS_FILE, CHECKPOINTS, FINAL}:
            return None
        aside = free_name(self.path)
        with explained("setting the old run aside", aside):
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
    ) -> Decision:
        """Whether the run `current` starts here, continues the run that is here, or is finished already.

        `may_change` are dotted config keys (or whole sections) that may have another value when a run continues. `as_today` gives the
        manifest of an earlier release today's settings. Raises UserError if the directory holds a run and `mode` is "never", if it holds
        none and `mode` is "require", or if the config, the data or the model changed, and names each change. Nothing is deleted.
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
            free_name(self.path),
        )
        if mode == "never":
            raise self._refusal("resume=never, but this directory holds a run", move_away)
        previous = self.manifest()
        if previous is None:
            what = t(
                "it holds {files} but no {file}, so it is not known what was trained here", ", ".join(here), RUN_FILE
            )
            raise self._refusal(what, move_away)
        if changed := listed(changes(as_today(previous), current, may_change), "; "):
            what = t("this folder has a run with other settings: {changes}", changed)
            raise self._refusal(what, t("Undo these changes to continue it. {move_away}", move_away))
        return "finished" if previous.status == "finished" else "resume"

    def _refusal(self, what: str, fix: str) -> UserError:
        return UserError(what, where=str(self.path), fix=fix)


def _status(error: BaseException | None) -> Status:
    if isinstance(error, Stopped | KeyboardInterrupt):
        return "interrupted"
    return "finished" if error is None else "stopped" if isinstance(error, NonFiniteError) else "failed"


_held: weakref.WeakSet[BinaryIO] = weakref.WeakSet()


def _lock(path: Path) -> BinaryIO:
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
    _held.add(file)
    return file


def is_held(path: Path) -> bool:
    """Whether a process works in this run directory."""
    return is_locked(path / LOCK_FILE)


def _close_in_child() -> None:
    """A forked worker that outlives its parent must not go on holding the parent's lock."""
    for file in list(_held):
        file.close()


os.register_at_fork(after_in_child=_close_in_child)


def free_name(path: Path) -> Path:
    """A new name beside this one, to set aside what is there."""
    number = 1
    while (candidate := path.with_name(f"{path.name}.old-{number}")).exists():
        number += 1
    return candidate
