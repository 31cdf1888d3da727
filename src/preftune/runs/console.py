"""Consoles for progress and notices: stderr in a terminal, the cell's output in a notebook. Does not import torch."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from rich.console import Console
from rich.table import Table

from preftune.language import Message, spoken


class SpeakingConsole(Console):
    """A console that translates what it prints. In table cells it translates only messages, since cells hold names."""

    def print(self, *objects: Any, **options: Any) -> None:
        super().print(*map(_in_words, objects), **options)

    def status(self, status: Any, **options: Any) -> Any:
        return super().status(_in_words(status), **options)


def _in_words(renderable: Any) -> Any:
    if isinstance(renderable, str):
        return spoken(renderable)
    if isinstance(renderable, Table):
        renderable.title, renderable.caption = _in_words(renderable.title), _in_words(renderable.caption)
        for column in renderable.columns:
            column.header = _in_words(column.header)
            column._cells = [spoken(cell) if isinstance(cell, Message) else cell for cell in column._cells]
    return renderable


def progress_console() -> Console:
    """Return the console for progress and notices."""
    if in_notebook():  # plain lines: a notebook shows stderr in red, and puts every rich line in a separate block
        return SpeakingConsole(file=sys.stdout, force_jupyter=False, force_terminal=False, highlight=False)
    return SpeakingConsole(stderr=True, highlight=False)


def results_console(*, highlight: bool = True, markup: bool = True) -> Console:
    """Return the console for tables and other results. Turn `markup` off to print user-chosen names."""
    return SpeakingConsole(highlight=highlight, markup=markup)


def in_notebook() -> bool:
    """Return whether this runs in a notebook (Jupyter, Colab, VS Code) rather than a terminal."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


def notebook_line() -> Callable[[str], None]:
    """Add a line to the cell's output, and return a function that replaces its text."""
    from IPython.display import display

    handle = display({"text/plain": ""}, raw=True, display_id=True)
    return lambda text: handle.update({"text/plain": text}, raw=True)
