"""The commands of the annotation app: `preftune app` and the `preftune feedback` group."""

from __future__ import annotations

from typing import Annotated

import typer

from preftune.cli.commands import CommandGroup

commands = CommandGroup(
    places={
        "add": "preftune.feedback.commands.add:add",
        "generate": "preftune.feedback.commands.add:generate",
        "import": "preftune.feedback.commands.add:import_judgements",
        "report": "preftune.feedback.commands.results:report",
        "withdraw": "preftune.feedback.commands.people:withdraw",
        "demo": "preftune.feedback.commands.app:demo",
        "export": "preftune.feedback.commands.results:export",
        "backup": "preftune.feedback.commands.results:backup",
        "invite": "preftune.feedback.commands.people:invite",
        "people": "preftune.feedback.commands.people:show_people",
        "token": "preftune.feedback.commands.people:token",
    },
    no_args_is_help=True,
    help="Collect human feedback (annotations), and analyze and export it.",
)

PROJECT = "feedback"
Project = Annotated[str, typer.Option("--project", help="Folder of the project, or a postgresql:// URL.")]
