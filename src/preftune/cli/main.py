"""The `preftune` command line: the table of lazily imported commands, and the mapping of errors to exit codes."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Sequence
from typing import Annotated, Any

import typer

from preftune.cli.common.arguments import parse_arguments, resolve_arguments
from preftune.cli.common.commands import CommandGroup
from preftune.config.foreign import FOREIGN_COMMAND_HINTS
from preftune.errors import EXIT_NONFINITE, EXIT_SIGINT, EXIT_USER, NonFiniteError, UserError, as_user_error
from preftune.language import listed, t

__all__ = ["app", "parse_arguments", "resolve_arguments", "run"]

_COMMAND_LOCATIONS = {
    "train": "preftune.cli.train:train",
    "check": "preftune.cli.train:check",
    "plan": "preftune.cli.train:plan",
    "sweep": "preftune.cli.train:sweep",
    "config": "preftune.cli.train:show_config",
    "convert": "preftune.convert.command:convert",
    "methods": "preftune.cli.methods:methods",
    "models": "preftune.cli.models:models",
    "data": "preftune.cli.data:app",
    "runs": "preftune.launch.command:app",
    "recipes": "preftune.cli.recipes:recipes",
    "run": "preftune.cli.pipeline:run_pipeline",
    "quickstart": "preftune.quickstart.command:quickstart",
    "chat": "preftune.cli.chat:chat",
    "app": "preftune.app.commands.app:app",
    "feedback": "preftune.app.commands:commands",
    "sample": "preftune.cli.sample:sample_command",
    "questions": "preftune.abstention.questions:questions_command",
    "know": "preftune.abstention.command:know_command",
    "score": "preftune.cli.score:score_command",
    "debias": "preftune.cli.debias:debias_command",
    "revise": "preftune.cli.principles:revise",
    "label": "preftune.cli.principles:label",
    "select": "preftune.cli.select:app",
    "evaluate": "preftune.cli.evaluate:evaluate_command",
    "compare": "preftune.cli.compare:compare_command",
    "scorecard": "preftune.cli.scorecard:scorecard_command",
    "overoptimisation": "preftune.experiments.overoptimisation.command:overoptimisation",
    "report": "preftune.cli.report:report",
    "serve": "preftune.serving.command:serve",
    "export": "preftune.exporting.command:export_command",
    "push": "preftune.cli.push:push",
}
CLUSTER_LAUNCHER = "preftune.launch.cluster:train_with_ray"
"""The function that `train` calls to launch a run whose config has a `cluster` section."""

app = CommandGroup(
    name="preftune",
    places=_COMMAND_LOCATIONS,
    help="Train language models from human feedback.\n\n"
    "To try it with a small model and bundled data:  preftune quickstart\n\n"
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
        from preftune.cli.common.console import print_result

        print_result(f"preftune {__version__}")
    elif ctx.invoked_subcommand is None:
        typer.echo(ctx.get_help())


def run(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code. A user error is printed as one line on stderr."""
    from preftune.cli.common.console import print_error, progress_console
    from preftune.utils.signals import Stopped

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
        print_error(error)
        return EXIT_USER
    except NonFiniteError as error:
        print_error(error.args[0])
        return EXIT_NONFINITE
    except (KeyboardInterrupt, typer.Abort):
        return EXIT_SIGINT
    except Exception as error:
        line = as_user_error(error) or _describe_usage_error(error)
        if line is None:
            raise
        if line:
            print_error(line)
        return EXIT_USER


def _describe_usage_error(error: Any) -> str | None:
    """Return the message for a wrong command or option; None for any other error.

    The message is empty for a command group without a subcommand, whose help has already been printed. Errors are
    recognized by their attributes, because typer's exception classes are private.
    """
    if not hasattr(error, "format_message"):
        return None
    if not error.format_message().strip():
        return ""
    context = getattr(error, "ctx", None)
    path = context.command_path if context is not None else "preftune"
    message = _translate_typer_error(error)
    if match := re.match(r"No such command '(.+?)'(?:\. Did you mean (.+)\?)?", message):
        from preftune.methods import METHODS

        name, suggestion = match.groups()
        if name in METHODS:
            return t("No such command '{name}'. Did you mean `preftune train {name}`?", name)
        if os.path.exists(name):
            return t("No such command '{name}'. Did you mean `preftune data show {name}`?", name)
        if name in FOREIGN_COMMAND_HINTS:
            return t("No such command '{name}'. {instead}", name, t(FOREIGN_COMMAND_HINTS[name]))
        if suggestion:
            message = t("No such command '{name}'. Did you mean {near}?", name, suggestion)
        else:
            message = t("No such command '{name}'.", name)
    return listed((message, t("See `{command}`.", f"{path} --help")), " ")


def _translate_typer_error(error: Any) -> str:
    """Convert typer's error about an option or argument into a translatable message."""
    if hasattr(error, "possibilities"):
        suggestions = ", ".join(sorted(error.possibilities or ()))
        if suggestions:
            return t("No such option: {name}. Did you mean {near}?", error.option_name, suggestions)
        return t("No such option: {name}.", error.option_name)
    if hasattr(error, "param_type") and error.param is not None and not error.message:
        if error.param.param_type_name == "argument":
            return t("Missing argument {name}.", error.param.get_error_hint())
        return t("Missing option {name}.", error.param.get_error_hint())
    return f"{error.format_message().rstrip('.')}."
