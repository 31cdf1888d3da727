"""Progress bars with the time remaining: a bar in a terminal, otherwise a plain line every few seconds.

A parent process can read the same progress as JSON lines from a file.
"""

from __future__ import annotations

import json
import os
import resource
import sys
import time
from collections.abc import Iterator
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
    TimeRemainingColumn,
)

from preftune.language import listed, message_from_json, message_to_json, t, translate_for_terminal
from preftune.utils.console import create_notebook_line, in_notebook

PLAIN_LINE_INTERVAL = 10.0
"""Seconds between two plain lines."""
NOTEBOOK_UPDATE_INTERVAL = 0.5
"""Seconds between two changes of the line in a notebook."""


class ProgressMeter:
    """Shows how much of `total` is done."""

    def __init__(self, console: Console, title: str, total: int, progress: Progress | None, done: int = 0) -> None:
        self._console = console
        self._title = t(title)
        self._total = total
        self._progress = progress
        self._task = progress.add_task(translate_for_terminal(title), total=total, note="") if progress else None
        self._start = self._last = time.monotonic()
        self.before = done
        """The number of items that were already done at the start."""
        self._line = create_notebook_line() if in_notebook() and not console.quiet else None

    def at(self, done: int, note: str = "") -> None:
        """Report that `done` items are complete, with an optional note."""
        if self._progress is not None and self._task is not None:
            self._progress.update(self._task, completed=done, note=translate_for_terminal(note))
            return
        now = time.monotonic()
        interval = NOTEBOOK_UPDATE_INTERVAL if self._line else PLAIN_LINE_INTERVAL
        if now - self._last < interval and done != self._total:
            return
        self._last = now
        seconds_per_item = (now - self._start) / max(1, done - self.before)
        seconds_left = seconds_per_item * (self._total - done)
        if done < self._total:
            emit_event(what=self._title, done=done, total=self._total, left=int(seconds_left))
            timing = t("{time} left", format_clock(seconds_left))
        else:
            emit_event(what=self._title, done=done, total=self._total, left=None)
            timing = t("took {time}", format_clock(now - self._start))
        details = listed(filter(None, (timing, note)))
        text = t("{title}: {done}/{all}, {figures}", self._title, done, self._total, details)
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
        TextColumn(translate_for_terminal("left")),
        TimeRemainingColumn(),
        TextColumn("{task.fields[note]}"),
    )
    with Progress(*columns, console=console) as progress:
        bar = ProgressMeter(console, title, total, progress)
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
