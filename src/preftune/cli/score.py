"""The command `preftune score`: score responses with a reward model, a rule or another judge."""

from __future__ import annotations

from typing import Any

from preftune.api.scoring import score
from preftune.cli.common import options
from preftune.cli.common.commands import command
from preftune.config.missing import check_paths_exist


@command("preftune score samples.jsonl --judge runs/reward/final --output scored.jsonl")
@options.add_options_from(score)
def score_command(data: options.Files, output: options.Output, **given: Any) -> None:
    """Add a judge's score to every response. A stopped command continues."""
    check_paths_exist(judge=given["judge"], data=data)
    from preftune.cli.common.console import progress_console

    score(data, output=output, **given)
    progress_console().print(f"[bold]{output}[/bold]", soft_wrap=True)
