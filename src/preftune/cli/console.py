"""Console output of the commands: results go to stdout, progress and errors to stderr."""

from __future__ import annotations

import sys

from preftune.errors import UserError, UserErrors
from preftune.language import Message, spoken, to_json
from preftune.runs.console import progress_console, results_console
from preftune.runs.progress import tell

__all__ = ["complain", "progress_console", "results_console", "say"]


def say(text: str) -> None:
    """Print a result to stdout. A `Message` is translated into the terminal's language; other text is unchanged."""
    if isinstance(text, Message):
        text = spoken(text)
    sys.stdout.write(text.rstrip("\n") + "\n")
    sys.stdout.flush()  # a closed pipe (`| head`) raises here and not at exit


def complain(trouble: str | UserError) -> None:
    """Print `preftune: message` to stderr as a single red line, or one such line for each of several errors."""
    from rich.console import Console

    if isinstance(trouble, UserErrors):
        for error in trouble.errors:
            complain(error)
        return
    message = trouble.message if isinstance(trouble, UserError) else trouble
    tell(error=to_json(message))
    line = " ".join(spoken(message).split())
    Console(stderr=True, highlight=False, soft_wrap=True).print(f"preftune: {line}", style="red", markup=False)
