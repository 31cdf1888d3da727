"""Progress with rate and time left: a bar in a terminal, otherwise a plain line every few seconds.

The program that started the command reads the same as lines of JSON in a file.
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

from preftune.language import from_json, listed, spoken, t, to_json
from preftune.runs.console import in_notebook, notebook_line

PLAIN_EVERY = 10.0
"""Seconds between two plain lines."""
NOTEBOOK_EVERY = 0.5
"""Seconds between two changes of the line in a notebook."""


class Meter:
    """Shows how much of `total` is done."""

    def __init__(self, console: Console, title: str, total: int, progress: Progress | None, done: int = 0) -> None:
        self._console, self._title, self._total, self._progress = console, t(title), total, progress
        self._task = progress.add_task(spoken(title), total=total, note="") if progress else None
        self._start = self._last = time.monotonic()
        self.before = done
        """What was done when it began."""
        self._line = notebook_line() if in_notebook() and not console.quiet else None

    def at(self, done: int, note: str = "") -> None:
        """Show that `done` are done now, with an optional note."""
        if self._progress is not None and self._task is not None:
            self._progress.update(self._task, completed=done, note=spoken(note))
            return
        now = time.monotonic()
        if now - self._last >= (NOTEBOOK_EVERY if self._line else PLAIN_EVERY) or done == self._total:
            self._last = now
            rate = (now - self._start) / max(1, done - self.before)
            seconds = rate * (self._total - done)
            tell(what=self._title, done=done, total=self._total, left=int(seconds) if done < self._total else None)
            left = (
                t("{time} left", clock(seconds)) if done < self._total else t("took {time}", clock(now - self._start))
            )
            text = t(
                "{title}: {done}/{all}, {figures}", self._title, done, self._total, listed(filter(None, (left, note)))
            )
            self._line(spoken(text)) if self._line else self._console.print(text, soft_wrap=True, markup=False)


@contextmanager
def meter(console: Console, title: str, total: int, done: int = 0) -> Iterator[Meter]:
    """A meter for `total` items, of which `done` are done already."""
    if not console.is_terminal:
        yield Meter(console, title, total, None, done)
        return
    columns = (
        TextColumn("[bold]{task.description}"),
        BarColumn(),
        MofNCompleteColumn(),
        TaskProgressColumn(),
        TimeElapsedColumn(),
        TextColumn(spoken("left")),
        TimeRemainingColumn(),
        TextColumn("{task.fields[note]}"),
    )
    with Progress(*columns, console=console) as progress:
        one = Meter(console, title, total, progress)
        if done:
            one.at(done)
        yield one


def peak_memory() -> int:
    """Largest resident memory of this process so far, in bytes; on a GPU, of its allocations."""
    import torch  # the web app shows progress without it

    if torch.mps.is_available():
        return torch.mps.driver_allocated_memory()  # it gives nothing back, so this is the largest
    for gpu in (torch.cuda, torch.xpu):
        if gpu.is_available():
            return gpu.max_memory_allocated()
    scale = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * scale


def clock(seconds: float) -> str:
    """Hours, minutes and seconds, as 1:02:03."""
    minutes, rest = divmod(int(seconds + 0.5), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


TOLD = "PREFTUNE_TOLD"
"""The environment variable that names the file."""
Text = Annotated[str, PlainValidator(from_json), PlainSerializer(to_json)]
"""A message in a JSON file, which can be said in every language. Earlier releases stored it in English alone."""


def tell(**facts: Any) -> None:
    """Add a line to the file, if somebody asked for one."""
    if file := os.environ.get(TOLD):
        with open(file, "a", encoding="utf-8") as lines:
            lines.write(json.dumps(facts) + "\n")


def told(file: Path, name: str) -> list[dict[str, Any]]:
    """The lines that have this fact."""
    lines = file.read_text(encoding="utf-8").splitlines() if file.exists() else []
    return [facts for facts in map(json.loads, lines) if name in facts]
