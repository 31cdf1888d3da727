"""The command `preftune debias`: copy a reward model with a fitted correction for its length bias."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from preftune.api.debias import debias
from preftune.cli.common import options
from preftune.cli.common.commands import command
from preftune.config.missing import check_paths_exist
from preftune.language import t


@command("preftune debias runs/reward/final samples.jsonl --output runs/reward-debiased")
@options.add_options_from(debias)
def debias_command(
    model: Annotated[
        str, typer.Argument(metavar="MODEL", help="A reward model: a folder or a Hub id.", show_default=False)
    ],
    data: Annotated[
        list[str],
        typer.Argument(
            metavar="DATA...",
            help="Records with responses, ideally several of the policy's for each prompt. They need no labels.",
            show_default=False,
        ),
    ],
    output: Annotated[Path, typer.Option(help="A new folder for the debiased model.", show_default=False)],
    **given: Any,
) -> None:
    """Correct a reward model's length bias."""
    check_paths_exist(judge=model, data=data)
    from preftune.cli.common.console import print_result

    print_result(str(debias(model, data, output=output, **given)))
    print_result(t("Written to {output}", output))
