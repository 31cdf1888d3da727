"""Append-only JSONL journal of results, so that a killed command resumes without losing or repeating any."""

from __future__ import annotations

import fcntl
import json
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any, Self, TypeVar

from rich.console import Console

from preftune.data.formats import require_writable_path
from preftune.errors import UserError
from preftune.language import t
from preftune.utils.progress import TimeEstimator, meter
from preftune.utils.signals import GracefulStop, Stopped

ResultT = TypeVar("ResultT")
FSYNC_INTERVAL_SECONDS = 2.0
"""Seconds between `fsync` calls."""


class Journal:
    """An append-only file that one process writes: a header line with the settings, then one line for each result.

    `done[id][number]` is the result for one response to the prompt with that id. A damaged line counts as missing, and
    the last line for a response wins. Results must survive a JSON round trip unchanged, so that an uninterrupted
    command sees the same values as a resumed one.
    """

    def __init__(self, path: Path, header: dict[str, Any], *, replace: bool = False) -> None:
        """With `replace`, overwrite a file with other settings. Use it inside a run, which checks them on resume."""
        self.path = path
        self.header = header
        self._replace = replace
        self.done: dict[str, dict[int, dict[str, Any]]] = {}
        self.notes: list[dict[str, Any]] = []
        self._synced = 0.0

    def __enter__(self) -> Self:
        """Open the file and drop a half-written last line. Raises UserError if it is locked or has other settings."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self._file = self.path.open("a+b")
        try:
            self._lock()
            self._file.seek(0)
            content = self._file.read()
            end = content.rfind(b"\n") + 1
            self._file.truncate(end)
            lines = content[:end].splitlines()
            if self._replace and lines and _parse_line(lines[0]) != self.header:
                lines = []
            if len(lines) > 1 or (lines and _parse_line(lines[0]) is None):
                self._check_header(lines[0])
            else:  # no result would be lost, so start over even if the settings differ
                self._file.truncate(0)
                self._append(self.header)
        except BaseException:
            self._file.close()
            raise
        for value in filter(None, map(_parse_line, lines[1:])):
            if value.keys() >= {"prompt", "number"}:
                self.done.setdefault(value["prompt"], {})[value["number"]] = value
            elif "question" in value:
                self.notes.append(value)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._file.flush()
        os.fsync(self._file.fileno())
        self._file.close()

    def add(self, result: dict[str, Any]) -> None:
        """Append one result; it has at least `prompt` (the prompt's id) and `number`."""
        self._append(result)
        self.done.setdefault(result["prompt"], {})[result["number"]] = result

    def note(self, reply: dict[str, Any]) -> None:
        """Append an intermediate result, such as one reply of a judge; it has at least `question`."""
        self._append(reply)
        self.notes.append(reply)

    def samples(self) -> Iterator[dict[str, Any]]:
        """Iterate over all results, prompt by prompt."""
        return (result for by_number in self.done.values() for result in by_number.values())

    def _append(self, value: dict[str, Any]) -> None:
        self._file.write(json.dumps(value, ensure_ascii=True, separators=(",", ":")).encode() + b"\n")
        self._file.flush()
        now = time.monotonic()
        if now - self._synced > FSYNC_INTERVAL_SECONDS:
            self._synced = now
            os.fsync(self._file.fileno())

    def _lock(self) -> None:
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            fix = "Wait for it to end, or choose another output."
            raise UserError("another process is writing this file", where=str(self.path), fix=fix) from None
        except OSError:  # a file system without locks
            pass

    def _check_header(self, line: bytes) -> None:
        stored = _parse_line(line)
        if stored is None:
            fix = t("Remove {name}, or choose another output.", self.path.name)
            raise UserError(
                "this file holds no unfinished samples, or its first line is damaged", where=str(self.path), fix=fix
            )
        names = self.header.keys() | stored.keys()
        changed = sorted(name for name in names if self.header.get(name) != stored.get(name))
        if changed:
            changes = "; ".join(
                f"{name} was {stored.get(name)!r} and is now {self.header.get(name)!r}" for name in changed
            )
            fix = t("Use the same settings, remove {name}, or choose another output.", self.path.name)
            raise UserError(
                t("the unfinished samples were made with other settings: {changes}", changes),
                where=str(self.path),
                fix=fix,
            )


def _parse_line(line: bytes) -> dict[str, Any] | None:
    try:
        value = json.loads(line)
    except ValueError:
        return None
    return value if isinstance(value, dict) else None


def work_through(
    do: Callable[..., ResultT | None], console: Console, title: str, total: int, stop: GracefulStop | None = None
) -> ResultT:
    """Run `do(on_done=..., should_stop=...)` with a progress bar over `total` results, and return its value.

    `do` first calls `on_done` with the number of results already in the journal, and returns None if a signal
    interrupts it. This function then raises Stopped, and the same command resumes from there.
    """
    stop_context = nullcontext(stop) if stop else GracefulStop()
    with stop_context as signals, meter(console, title, total) as progress:
        last_done: int | None = None

        def on_done(done: int, note: str = "", estimator: TimeEstimator | None = None) -> None:
            nonlocal last_done
            if done and last_done is None:
                console.print(
                    t("continuing: {done} of {total} {title} are done", done, total, t(title)), soft_wrap=True
                )
                progress.before = done
            last_done = done
            progress.at(done, note, estimator)

        result = do(on_done=on_done, should_stop=signals.is_requested)
    if result is None:
        raise signals.stopped(t("{done} of {total} {title} are kept", last_done or 0, total, t(title)))
    return result


@contextmanager
def open_partial_journal(output: Path, header: dict[str, Any]) -> Iterator[Journal]:
    """Open a journal next to `output`, and delete it if the block ends without an error.

    Raises UserError if another process is writing this output, or has finished it in the meantime.
    """
    with Journal(output.with_name(f"{output.name}.partial"), header) as journal:
        reject_existing_file(output)
        yield journal
        journal.path.unlink()


def reject_existing_file(output: Path) -> None:
    """Raise UserError if the file exists."""
    if output.exists():
        raise UserError("this file exists already", where=str(output), fix="Remove it, or give another --output.")


@contextmanager
def prepare_results_path(output: str | Path | None) -> Iterator[Path]:
    """Yield the path for the results: `output`, or a temporary file if that is None."""
    if output is not None:
        reject_existing_file(require_writable_path(output))
        yield Path(output)
        return
    with TemporaryDirectory(prefix="preftune-") as folder:
        try:
            yield Path(folder) / "results.jsonl"
        except Stopped:
            raise KeyboardInterrupt("Stopped. Give `output` to keep what is done, and to continue it.") from None
