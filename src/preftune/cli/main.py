"""The commands of `preftune`: where each is. Its module is imported when it runs or its help is shown."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from typing import Annotated, Any

import typer

from preftune.cli.commands import Commands
from preftune.cli.words import parse, resolve
from preftune.config.foreign import COMMANDS
from preftune.errors import EXIT_NONFINITE, EXIT_SIGINT, EXIT_USER, NonFiniteError, UserError, user_error
from preftune.language import listed, t

__all__ = ["app", "parse", "resolve", "run"]

_PLACES = {
    "train": "preftune.cli.train:train",
    "check": "preftune.cli.train:check",
    "plan": "preftune.cli.train:plan",
    "sweep": "preftune.cli.train:sweep",
    "config": "preftune.cli.train:show_config",
    "convert": "preftune.convert.command:convert",
    "methods": "preftune.cli.methods:methods",
    "models": "preftune.cli.models:models",
    "data": "preftune.cli.data:app",
    "runs": "preftune.feedback.commands.runs:app",
    "recipes": "preftune.cli.recipes:recipes",
    "run": "preftune.cli.pipeline:run_pipeline",
    "quickstart": "preftune.experiments.quickstart.command:quickstart",
    "chat": "preftune.cli.chat:chat",
    "app": "preftune.feedback.commands.app:app",
    "feedback": "preftune.feedback.commands:commands",
    "sample": "preftune.cli.sample:sample_command",
    "questions": "preftune.experiments.know.questions:questions_command",
    "know": "preftune.experiments.know.command:know_command",
    "score": "preftune.cli.score:score_command",
    "revise": "preftune.cli.principles:revise",
    "label": "preftune.cli.principles:label",
    "select": "preftune.cli.select:app",
    "evaluate": "preftune.cli.evaluate:evaluate_command",
    "compare": "preftune.cli.compare:compare_command",
    "overoptimisation": "preftune.experiments.overoptimisation.command:overoptimisation",
    "report": "preftune.cli.report:report",
    "serve": "preftune.feedback.commands.serve:serve",
    "export": "preftune.experiments.export.command:export_command",
    "push": "preftune.cli.push:push",
}
ON_A_CLUSTER = "preftune.experiments.cluster:train"
"""How `train` starts a run with the section `cluster`."""

app = Commands(
    name="preftune",
    places=_PLACES,
    help="Train language models from human feedback.\n\nTo try it with a small model and bundled data:  preftune quickstart\n\n"
    "All commands take options as --key value and as key=value.",
    invoke_without_command=True,
)


@app.callback()
def _root(
    ctx: typer.Context,
    version: Annotated[bool, typer.Option("--version", help="Print the version.")] = False,
) -> None:
    if version:
        from preftune import __version__
        from preftune.cli.console import say

        say(f"preftune {__version__}")
    elif ctx.invoked_subcommand is None:
        typer.echo(ctx.get_help())


def run(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. A user's mistake is printed as one line on stderr."""
    from preftune.cli.console import complain, progress_console
    from preftune.runs.signals import Stopped

    first, *others = list(sys.argv[1:] if arguments is None else arguments) or [""]
    if first == "help":
        arguments = [*others, "--help"]
    elif first in ("version", "-v", "-V"):
        arguments = ["--version"]
    try:
        return int(app(arguments, prog_name="preftune", standalone_mode=False) or 0)
    except Stopped as stopped:
        if os.environ.get("RANK", "0") == "0":
            progress_console().print(stopped.args[0], soft_wrap=True)
        return stopped.exit_code
    except UserError as error:
        complain(error)
        return EXIT_USER
    except NonFiniteError as error:
        complain(error.args[0])
        return EXIT_NONFINITE
    except (KeyboardInterrupt, typer.Abort):
        return EXIT_SIGINT
    except Exception as error:
        line = user_error(error) or _usage_error(error)
        if line is None:
            raise
        if line:
            complain(line)
        return EXIT_USER


def _usage_error(error: Any) -> str | None:
    """The message for a wrong command or option; None for any other error. (typer's classes for these errors are private.)

    It is empty for a group of commands without one of them: its help is on the screen already.
    """
    if not hasattr(error, "format_message"):
        return None
    if not error.format_message().strip():
        return ""
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else "preftune"
    message = _said(error)
    if match := re.match(r"No such command '(.+?)'(?:\. Did you mean (.+)\?)?", message):
        from preftune.methods import METHODS

        if match[1] in METHODS:
            return t("No such command '{name}'. Did you mean `preftune train {name}`?", match[1])
        if os.path.exists(match[1]):
            return t("No such command '{name}'. Did you mean `preftune data show {name}`?", match[1])
        if match[1] in COMMANDS:
            return t("No such command '{name}'. {instead}", match[1], t(COMMANDS[match[1]]))
        near = "No such command '{name}'. Did you mean {near}?"
        message = t(near, match[1], match[2]) if match[2] else t("No such command '{name}'.", match[1])
    return listed((message, t("See `{command}`.", f"{path} --help")), " ")


def _said(error: Any) -> str:
    """What typer says of a wrong option, as a message of ours."""
    if hasattr(error, "possibilities"):
        near = ", ".join(sorted(error.possibilities or ()))
        return t(
            "No such option: {name}. Did you mean {near}?" if near else "No such option: {name}.",
            error.option_name,
            *([near] * bool(near)),
        )
    if hasattr(error, "param_type") and error.param is not None and not error.message:
        missing = "Missing argument {name}." if error.param.param_type_name == "argument" else "Missing option {name}."
        return t(missing, error.param.get_error_hint())
    return f"{error.format_message().rstrip('.')}."
