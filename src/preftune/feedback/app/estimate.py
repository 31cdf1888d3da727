"""What a training will take, before it starts: `preftune plan` and `preftune models` say it in processes of their own, so the server loads
no PyTorch."""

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
from preftune.language import from_json
from preftune.runs.progress import TOLD, told
from preftune.training.suggested import Needs

GIB = 2**30
WITH_EVALUATIONS = 1.25
"""Time of the steps with the evaluations between them."""
BUSY = 3
"""So many times longer a step takes on a computer that is also used for other things."""


@dataclass(frozen=True)
class RunEstimate:
    """Time and memory of a training; `problem` says why there is none."""

    pending: bool = False
    minutes: tuple[int, int] | None = (0, 0)
    """At best, and on a computer that is also used for other things. None where it depends on how long the model's own answers are."""
    needed: float = 0.0
    """GB of memory."""
    available: float = 0.0
    fits: bool = True
    change: str = ""
    """Settings with which it fits."""
    problem: str = ""
    later: bool = False
    """Whether only the first steps show it, as for image models."""


class Estimates:
    """Estimates by command, each made once. One is made at a time."""

    def __init__(self) -> None:
        self._known: dict[str, Path] = {}
        self._running: tuple[str, subprocess.Popen[bytes]] | None = None
        self._lock = threading.Lock()

    @cached_property
    def _folder(self) -> tempfile.TemporaryDirectory[str]:
        """Made at the first estimate: a server that is killed cannot remove it."""
        return tempfile.TemporaryDirectory(prefix="preftune-", ignore_cleanup_errors=True)

    def of(self, words: Sequence[str], records: Sequence[Example]) -> RunEstimate:
        """What `preftune train` with these words takes on these records; `pending` until it is known."""
        key = hashlib.sha256(json.dumps([*words, *(one.id for one in records)]).encode()).hexdigest()[:16]
        answer = self._answer(key, words, records)
        return _read(answer) if answer else RunEstimate(pending=True)

    def models(self) -> list[Needs] | None:
        """What an ordinary training of each suggested model takes; None until it is known, and empty if it cannot be measured."""
        answer = self._answer("models", ["models", "language=en", "--json"], ())
        if answer is None:
            return None
        lines = answer.read_text(errors="replace").splitlines()
        rows: list[dict[str, Any]] = next((json.loads(line) for line in lines if line.startswith("[{")), [])
        return [Needs(*(row[name] for name in ("name", "seconds", "memory", "available"))) for row in rows]

    def _answer(self, key: str, words: Sequence[str], records: Sequence[Example]) -> Path | None:
        """The output of a command; None until it has ended."""
        with self._lock:
            if self._running is not None and self._running[1].poll() is not None:
                self._known[self._running[0]] = Path(self._folder.name, f"{self._running[0]}.txt")
                self._running = None
            if key not in self._known and self._running is None:
                self._running = key, self._start(key, words, records)
            return self._known.get(key)

    def stop(self) -> None:
        """Forget the estimate that is being made: the training that has begun needs the processor."""
        with self._lock:
            if self._running is not None:
                self._running[1].kill()
                self._running[1].wait()
                self._running = None

    def _start(self, key: str, words: Sequence[str], records: Sequence[Example]) -> subprocess.Popen[bytes]:
        data, answer, errors = (Path(self._folder.name, f"{key}.{ending}") for ending in ("jsonl", "txt", "told"))
        if records:
            formats.write(records, data)
            files = [f"{name}={json.dumps(str(data))}" for name in ("data", "eval_data")]
            words = ["plan", *words, *files, "output=plan", "--json"]
        command = [sys.executable, "-P", "-m", "preftune", *words]
        with answer.open("wb") as file:
            environment = {**os.environ, TOLD: str(errors)}
            return subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment, start_new_session=True
            )


def _read(answer: Path) -> RunEstimate:
    found = next(
        (json.loads(line) for line in answer.read_text(errors="replace").splitlines() if line.startswith('{"machine"')),
        None,
    )
    if found is None:
        errors = told(answer.with_suffix(".told"), "error")
        return RunEstimate(problem=from_json(errors[-1]["error"]) if errors else "There is no estimate.")
    change = " ".join(f"{name}={value}" for name, value in (found["change"] or {}).items())
    minutes = None if found["steps"] is None else _minutes(found["steps"] * found["seconds"])
    return RunEstimate(False, minutes, found["needed"] / GIB, found["available"] / GIB, found["fits"], change)


def _minutes(seconds: float) -> tuple[int, int]:
    training = WITH_EVALUATIONS * seconds / 60
    return round(1 + training), round(2 + BUSY * training)  # with loading, report and some answers


def ordinary(needs: Needs, share: float) -> RunEstimate:
    """The estimate for a training with this `share` of the words of an ordinary one."""
    fits = needs.memory <= needs.available
    return RunEstimate(False, _minutes(share * needs.seconds), needs.memory / GIB, needs.available / GIB, fits)


def refused(error: UserError) -> RunEstimate:
    """Settings that are wrong have no estimate."""
    return RunEstimate(problem=error.message)
