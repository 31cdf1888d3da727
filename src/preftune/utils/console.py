"""Consoles for progress and notices: stderr in a terminal, the cell's output in a notebook. Does not import torch."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from rich.console import Console
from rich.table import Table

from preftune.language import Message, translate_for_terminal


class TranslatingConsole(Console):
    """A console that translates what it prints. In table cells it translates only messages, since cells hold names."""

    def print(self, *objects: Any, **options: Any) -> None:
        super().print(*map(_translate_renderable, objects), **options)

    def status(self, status: Any, **options: Any) -> Any:
        return super().status(_translate_renderable(status), **options)


def _translate_renderable(renderable: Any) -> Any:
    if isinstance(renderable, str):
        return translate_for_terminal(renderable)
    if isinstance(renderable, Table):
        renderable.title, renderable.caption = (
            _translate_renderable(renderable.title),
            _translate_renderable(renderable.caption),
        )
        for column in renderable.columns:
            column.header = _translate_renderable(column.header)
            column._cells = [
                translate_for_terminal(cell) if isinstance(cell, Message) else cell for cell in column._cells
            ]
    return renderable


def progress_console() -> Console:
    """Return the console for progress and notices."""
    if in_notebook():  # plain lines: a notebook shows stderr in red, and puts every rich line in a separate block
        return TranslatingConsole(file=sys.stdout, force_jupyter=False, force_terminal=False, highlight=False)
    return TranslatingConsole(stderr=True, highlight=False)


def results_console(*, highlight: bool = True, markup: bool = True) -> Console:
    """Return the console for tables and other results. Turn `markup` off to print user-chosen names."""
    return TranslatingConsole(highlight=highlight, markup=markup)


def in_notebook() -> bool:
    """Return whether this runs in a notebook (Jupyter, Colab, VS Code) rather than a terminal."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


def create_notebook_line() -> Callable[[str], None]:
    """Add a line to the cell's output, and return a function that replaces its text."""
    from IPython.display import display

    handle = display({"text/plain": ""}, raw=True, display_id=True)
    return lambda text: handle.update({"text/plain": text}, raw=True)
