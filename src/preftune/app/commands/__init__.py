"""The commands of the annotation app: `preftune app` and the `preftune feedback` group."""

from __future__ import annotations

from typing import Annotated

import typer

from preftune.cli.common.commands import CommandGroup

commands = CommandGroup(
    places={
        "add": "preftune.app.commands.add:add",
        "generate": "preftune.app.commands.add:generate",
        "import": "preftune.app.commands.add:import_judgements",
        "report": "preftune.app.commands.results:report",
        "withdraw": "preftune.app.commands.people:withdraw",
        "demo": "preftune.app.commands.app:demo",
        "export": "preftune.app.commands.results:export",
        "backup": "preftune.app.commands.results:backup",
        "invite": "preftune.app.commands.people:invite",
        "people": "preftune.app.commands.people:show_people",
        "token": "preftune.app.commands.people:token",
        "next-round": "preftune.app.commands.production:next_round",
        "candidate": "preftune.app.commands.production:add_candidate",
        "deploy": "preftune.app.commands.production:deploy",
        "reject": "preftune.app.commands.production:reject",
        "rollback": "preftune.app.commands.production:rollback",
        "models": "preftune.app.commands.production:show_models",
        "forget": "preftune.app.commands.production:forget",
        "expire": "preftune.app.commands.production:expire",
    },
    no_args_is_help=True,
    help="Collect human feedback (annotations), and analyze and export it.",
)

PROJECT = "feedback"
Project = Annotated[str, typer.Option("--project", help="Folder of the project, or a postgresql:// URL.")]
