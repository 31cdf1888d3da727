"""Progress bars with the time remaining: a bar in a terminal, otherwise a plain line every few seconds.

A parent process can read the same progress as JSON lines from a file.
"""

from __future__ import annotations

import json
import os
import resource
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any

from pydantic import PlainSerializer, PlainValidator
from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    TaskProgressColumn,
    TextColumn,
    TimeElapsedColumn,
)

from preftune.language import listed, message_from_json, message_to_json, t, translate_for_terminal
from preftune.utils.console import create_notebook_line, in_notebook

PLAIN_LINE_INTERVAL = 10.0
"""Seconds between two plain lines."""
NOTEBOOK_UPDATE_INTERVAL = 0.5
"""Seconds between two changes of the line in a notebook."""
BAR_ESTIMATE_INTERVAL = 0.5
"""Seconds between two estimates beside a bar."""
MIN_REPORTS = 3
STEADY_RATIO = 2.0
"""The pace is steady once it differs by at most this factor between the two halves of the time so far."""

TimeEstimator = Callable[[], float | None]
"""Returns the seconds left, or None if they cannot be estimated yet."""


class Pace:
    """Extrapolates the time from the number of finished items, but only once they have finished at a steady pace."""

    def __init__(self) -> None:
        self._history = [(0.0, 0)]
        self._is_steady = False

    def record(self, seconds: float, done: int) -> None:
        """Note that `done` items were finished `seconds` after the start."""
        last_seconds, last_done = self._history[-1]
        if self._is_steady or done <= last_done or seconds <= 1.02 * last_seconds:  # keeps the history short
            return
        self._history.append((seconds, done))
        middle, done_by_middle = max(point for point in self._history if point[0] <= seconds / 2)
        if done_by_middle and len(self._history) > MIN_REPORTS:
            ratio = (done - done_by_middle) / (seconds - middle) / (done_by_middle / middle)
            self._is_steady = 1 / STEADY_RATIO <= ratio <= STEADY_RATIO

    def estimate(self, seconds: float, done: int, remaining: int) -> float | None:
        """Return the seconds that the `remaining` items will take, or None while the pace is not steady."""
        return seconds / done * remaining if self._is_steady and done > 0 else None


class ProgressMeter:
    """Shows how much of `total` is done, and the time left once it can be estimated."""

    def __init__(self, console: Console, title: str, total: int, progress: Progress | None, done: int = 0) -> None:
        self._console = console
        self._title = t(title)
        self._total = total
        self._progress = progress
        self._task = None
        if progress is not None:
            self._task = progress.add_task(translate_for_terminal(title), total=total, note="", left="")
        self._start = self._last = time.monotonic()
        self._pace = Pace()
        self.before = done
        """The number of items that were already done at the start."""
        self._line = create_notebook_line() if in_notebook() and not console.quiet else None

    def at(self, done: int, note: str = "", estimator: TimeEstimator | None = None) -> None:
        """Report that `done` items are complete, with an optional note.

        `estimator` replaces the extrapolation from `done`, for work that can be measured more finely.
        """
        now = time.monotonic()
        elapsed = now - self._start
        self._pace.record(elapsed, done - self.before)
        interval = NOTEBOOK_UPDATE_INTERVAL if self._line else PLAIN_LINE_INTERVAL
        if self._progress is not None and self._task is not None:
            self._progress.update(self._task, completed=done, note=translate_for_terminal(note))
            interval = BAR_ESTIMATE_INTERVAL
        if now - self._last < interval and done != self._total:
            return
        self._last = now
        if done >= self._total:
            seconds_left = None
        elif estimator is not None:
            seconds_left = estimator()
        else:
            seconds_left = self._pace.estimate(elapsed, done - self.before, self._total - done)
        timing = "" if seconds_left is None else t("{time} left", format_clock(seconds_left))
        if self._progress is not None and self._task is not None:
            self._progress.update(self._task, left=translate_for_terminal(timing))
            return
        left = None if seconds_left is None else int(seconds_left)
        emit_event(what=self._title, done=done, total=self._total, left=left)
        if done >= self._total:
            timing = t("took {time}", format_clock(elapsed))
        self._show_line(done, listed(filter(None, (timing, note))))

    def _show_line(self, done: int, details: str) -> None:
        if details:
            text = t("{title}: {done}/{all}, {figures}", self._title, done, self._total, details)
        else:
            text = t("{title}: {done}/{all}", self._title, done, self._total)
        if self._line:
            self._line(translate_for_terminal(text))
        else:
            self._console.print(text, soft_wrap=True, markup=False)


@contextmanager
def meter(console: Console, title: str, total: int, done: int = 0) -> Iterator[ProgressMeter]:
    """Open a progress meter for `total` items, of which `done` are already complete."""
    if not console.is_terminal:
        yield ProgressMeter(console, title, total, None, done)
        return
    columns = (
        TextColumn("[bold]{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TaskProgressColumn(),
        TimeElapsedColumn(),
        TextColumn("{task.fields[left]}"),
        TextColumn("{task.fields[note]}"),
    )
    with Progress(*columns, console=console) as progress:
        bar = ProgressMeter(console, title, total, progress, done)
        if done:
            bar.at(done)
        yield bar


def peak_memory() -> int:
    """Return the peak resident memory of this process in bytes or, on a GPU, its peak allocation."""
    import torch  # the web app shows progress without it

    if torch.mps.is_available():
        return torch.mps.driver_allocated_memory()  # MPS never releases memory, so this is the peak
    for gpu in (torch.cuda, torch.xpu):
        if gpu.is_available():
            return gpu.max_memory_allocated()
    scale = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * scale


def format_clock(seconds: float) -> str:
    """Format seconds as hours, minutes and seconds: 1:02:03."""
    minutes, rest = divmod(int(seconds + 0.5), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


EVENTS_FILE_VARIABLE = "PREFTUNE_TOLD"
"""The environment variable that names the file of progress events."""
TranslatableText = Annotated[str, PlainValidator(message_from_json), PlainSerializer(message_to_json)]
"""A translatable message in a JSON file. Earlier releases stored only its English text."""


def emit_event(**facts: Any) -> None:
    """Append an event to the events file, if the environment names one."""
    if file := os.environ.get(EVENTS_FILE_VARIABLE):
        with open(file, "a", encoding="utf-8") as lines:
            lines.write(json.dumps(facts) + "\n")


def read_events(file: Path, name: str) -> list[dict[str, Any]]:
    """Return the events in `file` that have the field `name`."""
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    return [event for event in map(json.loads, lines) if name in event]
