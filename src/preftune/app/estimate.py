"""Time and memory estimates for a training run, before it starts.

`preftune plan` and `preftune models` run in subprocesses, so that the web server never imports PyTorch.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from preftune.data import formats
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import message_from_json
from preftune.training.model_suggestions import ModelRequirements
from preftune.utils.progress import EVENTS_FILE_VARIABLE, read_events

GIB = 2**30
EVALUATION_OVERHEAD = 1.25
"""Total time including evaluations, as a multiple of the time for the training steps."""
BUSY_SLOWDOWN = 3
"""How many times longer a step takes on a computer that is also doing other work."""


@dataclass(frozen=True)
class RunEstimate:
    """The time and memory that a run needs. If there is no estimate, `problem` says why."""

    pending: bool = False
    minutes: tuple[int, int] | None = (0, 0)
    """On an idle and on a busy computer. None if the time depends on the length of the model's sampled responses."""
    needed: float = 0.0
    """GB of memory."""
    available: float = 0.0
    fits: bool = True
    change: str = ""
    """Settings that make the run fit in memory."""
    problem: str = ""
    later: bool = False
    """Whether an estimate is available only after the first steps, as for diffusion models."""


class EstimateCache:
    """Compute estimates in subprocesses, one at a time, and cache them by command."""

    def __init__(self) -> None:
        self._known: dict[str, Path] = {}
        self._running: tuple[str, subprocess.Popen[bytes]] | None = None
        self._lock = threading.Lock()

    @cached_property
    def _folder(self) -> tempfile.TemporaryDirectory[str]:
        """The scratch folder. It is created lazily, because a server that is killed cannot remove it."""
        return tempfile.TemporaryDirectory(prefix="preftune-", ignore_cleanup_errors=True)

    def of(self, words: Sequence[str], records: Sequence[Example]) -> RunEstimate:
        """Return the estimate for `preftune train` with these arguments and records. It is `pending` until known."""
        key = hashlib.sha256(json.dumps([*words, *(record.id for record in records)]).encode()).hexdigest()[:16]
        output = self._poll_output(key, words, records)
        if output is None:
            return RunEstimate(pending=True)
        return _read_estimate(output)

    def models(self) -> list[ModelRequirements] | None:
        """Return what a typical run of each suggested model needs: None while pending, empty if measuring failed."""
        output = self._poll_output("models", ["models", "language=en", "--json"], ())
        if output is None:
            return None
        rows = _find_json_line(output, "[{") or []
        return [ModelRequirements(row["name"], row["seconds"], row["memory"], row["available"]) for row in rows]

    def _poll_output(self, key: str, words: Sequence[str], records: Sequence[Example]) -> Path | None:
        """Return the output file of a command, or None until it has finished. Start it if nothing else is running."""
        with self._lock:
            if self._running is not None:
                running_key, process = self._running
                if process.poll() is not None:
                    self._known[running_key] = Path(self._folder.name, f"{running_key}.txt")
                    self._running = None
            if key not in self._known and self._running is None:
                self._running = (key, self._start(key, words, records))
            return self._known.get(key)

    def stop(self) -> None:
        """Cancel the running estimate, to free the CPU for a run that has just started."""
        with self._lock:
            if self._running is not None:
                self._running[1].kill()
                self._running[1].wait()
                self._running = None

    def _start(self, key: str, words: Sequence[str], records: Sequence[Example]) -> subprocess.Popen[bytes]:
        data, output, errors = (Path(self._folder.name, f"{key}.{suffix}") for suffix in ("jsonl", "txt", "told"))
        if records:
            formats.write(records, data)
            files = [f"{name}={json.dumps(str(data))}" for name in ("data", "eval_data")]
            words = ["plan", *words, *files, "output=plan", "--json"]
        command = [sys.executable, "-P", "-m", "preftune", *words]
        with output.open("wb") as file:
            environment = {**os.environ, EVENTS_FILE_VARIABLE: str(errors)}
            return subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment, start_new_session=True
            )


def _find_json_line(output: Path, prefix: str) -> Any:
    """Parse the first line of `output` that starts with `prefix`, or return None."""
    for line in output.read_text(errors="replace").splitlines():
        if line.startswith(prefix):
            return json.loads(line)
    return None


def _read_estimate(output: Path) -> RunEstimate:
    plan = _find_json_line(output, '{"machine"')
    if plan is None:
        errors = read_events(output.with_suffix(".told"), "error")
        if errors:
            return RunEstimate(problem=message_from_json(errors[-1]["error"]))
        return RunEstimate(problem="There is no estimate.")
    change = " ".join(f"{name}={value}" for name, value in (plan["change"] or {}).items())
    minutes = None
    if plan["steps"] is not None:
        minutes = _minutes_range(plan["steps"] * plan["seconds"])
    return RunEstimate(False, minutes, plan["needed"] / GIB, plan["available"] / GIB, plan["fits"], change)


def _minutes_range(seconds: float) -> tuple[int, int]:
    training = EVALUATION_OVERHEAD * seconds / 60
    return round(1 + training), round(2 + BUSY_SLOWDOWN * training)  # plus loading, the report and sample answers


def scale_typical_estimate(needs: ModelRequirements, share: float) -> RunEstimate:
    """Return the estimate for a run with `share` times as many words as the typical run in `needs`."""
    fits = needs.memory <= needs.available
    return RunEstimate(False, _minutes_range(share * needs.seconds), needs.memory / GIB, needs.available / GIB, fits)


def estimate_for_error(error: UserError) -> RunEstimate:
    """Return an empty estimate that reports invalid settings."""
    return RunEstimate(problem=error.message)
