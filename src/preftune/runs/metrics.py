"""The metrics log `metrics.jsonl`: one JSON line per step and evaluation. Does not import torch.

After a crash, only the last line can be incomplete.
"""

import json
import math
import os
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO, Literal

from preftune.errors import UserError
from preftune.utils.durable import explain_io_errors, failpoint, write_atomically

METRICS_FILE = "metrics.jsonl"

RowKind = Literal["train", "eval"]


class MetricsLog:
    """The writer of a run's metrics log.

    Order at a checkpoint: append every row of the step (evaluation included), `sync()`, then save the checkpoint. On
    resuming from step k, `truncate(k)`: then no row is missing or repeated.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._file: BinaryIO | None = None

    def append(self, step: int, kind: RowKind, values: Mapping[str, Any]) -> None:
        """Add one row. It is not lost if this process dies.

        A NaN or infinity is written as null, and the row's `nonfinite` maps its key to "nan", "inf" or "-inf".
        """
        row = {"step": step, "kind": kind, **values}
        nonfinite = {
            key: str(float(value))
            for key, value in values.items()
            if isinstance(value, float) and not math.isfinite(value)
        }
        if nonfinite:
            row |= {**dict.fromkeys(nonfinite), "nonfinite": nonfinite}
        line = json.dumps(row, ensure_ascii=False, allow_nan=False).encode() + b"\n"
        with explain_io_errors("writing the metrics", self.path):
            file = self._open()
            start = file.seek(0, os.SEEK_END)
            try:
                _write_all(file, line)
            except OSError:
                file.truncate(start)
                raise

    def sync(self) -> None:
        """Force all rows to the disk, so that they survive a power cut."""
        with explain_io_errors("writing the metrics", self.path):
            os.fsync(self._open().fileno())

    def truncate(self, step: int, *, evaluated: bool = True) -> None:
        """Keep only the rows up to `step`; -1 keeps none, for a run without a checkpoint.

        With `evaluated` False the evaluation after `step` will be repeated, so its row is removed too.
        """
        self.close()
        if not self.path.exists():
            return
        with explain_io_errors("writing the metrics", self.path):
            last_step = {"train": step, "eval": step if evaluated else step - 1}
            rows = _parse_rows(self.path.read_bytes(), self.path)
            kept = [line for line, row in rows if row["step"] <= last_step[row["kind"]]]
            write_atomically(self.path, b"".join(kept))

    def close(self) -> None:
        """Close the file; a later append opens it again."""
        if self._file:
            self._file.close()
            self._file = None

    def _open(self) -> BinaryIO:
        if self._file is None:
            self._file = open(self.path, "a+b", buffering=0)  # noqa: SIM115  (kept open from step to step)
            self._file.seek(0)
            self._file.truncate(self._file.read().rfind(b"\n") + 1)  # remove an incomplete last line
        return self._file


def read_metrics(path: Path) -> list[dict[str, Any]]:
    """Read the rows of a `metrics.jsonl`, each with at least `step` and `kind`. An incomplete last line is ignored.

    Raises UserError naming the line for any other line that is not a row.
    """
    with explain_io_errors("reading the metrics", path):
        return [row for _, row in _parse_rows(path.read_bytes(), path)]


class MetricsReader:
    """A thread-safe incremental reader of a growing `metrics.jsonl`: each call reads only the new lines."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock = threading.Lock()
        self._reset()

    def _reset(self) -> None:
        self._rows: list[dict[str, Any]] = []
        self._offset = 0
        self._last_line = b""
        self._inode = 0

    def rows(self) -> list[dict[str, Any]]:
        """Return all rows, like `read_metrics`."""
        with self._lock, explain_io_errors("reading the metrics", self.path), self.path.open("rb") as file:
            inode = os.fstat(file.fileno()).st_ino
            file.seek(self._offset - len(self._last_line))
            if inode != self._inode or file.read(len(self._last_line)) != self._last_line:
                # A resumed run has replaced the file.
                self._reset()
                self._inode = inode
                file.seek(0)
            for line, row in _parse_rows(file.read(), self.path, len(self._rows)):
                self._rows.append(row)
                self._offset += len(line)
                self._last_line = line
            return [*self._rows]


def read_last_row(path: Path) -> dict[str, Any] | None:
    """Return the last complete row, reading only the end of the file, or None if there is none."""
    if not path.exists():
        return None
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - 2**16))
        lines = file.read().splitlines(keepends=True)
    for line in reversed(lines):
        try:
            row = json.loads(line) if line.endswith(b"\n") else None
        except ValueError:
            row = None
        if isinstance(row, dict):
            return row
    return None


def _parse_rows(content: bytes, path: Path, lines_before: int = 0) -> Iterator[tuple[bytes, dict[str, Any]]]:
    """Yield each complete line with its parsed row. `lines_before` offsets the line numbers in errors."""
    *lines, _torn = content.split(b"\n")
    for number, line in enumerate(lines, start=lines_before + 1):
        try:
            row = json.loads(line)
            valid = isinstance(row["step"], int) and row["kind"] in ("train", "eval")
        except (ValueError, TypeError, KeyError):
            valid = False
        if not valid:
            raise UserError(
                "this line is not a row of metrics",
                where=f"{path}:{number}",
                fix="Restore the file, or remove the line if you can spare it.",
            )
        yield line + b"\n", row


def _write_all(file: BinaryIO, line: bytes) -> None:
    failpoint("metrics.before")
    rest = memoryview(line)
    while rest:
        written = file.write(rest)
        failpoint("metrics.written")
        rest = rest[written:]


def estimate_response_kl(row: Mapping[str, Any]) -> float | None:
    """Return a row's KL from the reference in nats per response, or None if it has none.

    This is the larger of the two logged estimates. k3 has less noise near the reference, but it depends on tokens that
    a collapsed policy no longer samples, and then falls while the true KL rises.
    """
    estimates = [row.get(key) for key in ("kl_response", "kl_response_k3")]
    return max((float(value) for value in estimates if isinstance(value, int | float)), default=None)
