"""Console output of the commands: results go to stdout, progress and errors to stderr."""

from __future__ import annotations

import sys

from preftune.errors import UserError, UserErrors
from preftune.language import Message, message_to_json, translate_for_terminal
from preftune.utils.console import progress_console, results_console
from preftune.utils.progress import emit_event

__all__ = ["print_error", "print_result", "progress_console", "results_console"]


def print_result(text: str) -> None:
    """Print a result to stdout. A `Message` is translated into the terminal's language; other text is unchanged."""
    if isinstance(text, Message):
        text = translate_for_terminal(text)
    sys.stdout.write(text.rstrip("\n") + "\n")
    sys.stdout.flush()  # a closed pipe (`| head`) raises here and not at exit


def print_error(trouble: str | UserError) -> None:
    """Print `preftune: message` to stderr as a single red line, or one such line for each of several errors."""
    from rich.console import Console

    if isinstance(trouble, UserErrors):
        for error in trouble.errors:
            print_error(error)
        return
    message = trouble.message if isinstance(trouble, UserError) else trouble
    emit_event(error=message_to_json(message))
    line = " ".join(translate_for_terminal(message).split())
    Console(stderr=True, highlight=False, soft_wrap=True).print(f"preftune: {line}", style="red", markup=False)
