"""The command `preftune report`: write the HTML report of one run, or a comparison of several."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from preftune.cli.common import options
from preftune.cli.common.commands import command


@command("preftune report runs/dpo", "preftune report runs/dpo runs/ipo runs/simpo --output dpo-family.html")
def report(
    runs: Annotated[list[Path], typer.Argument(metavar="RUN...", help="Folders of runs.", show_default=False)],
    output: Annotated[
        Path | None,
        typer.Option(
            help="File for the comparison of several runs. Default: comparison.html beside them.", show_default=False
        ),
    ] = None,
    language: options.Language = None,
) -> None:
    """Write the report.html of a run again, or compare several runs on one page."""
    from preftune.cli.common.console import print_result
    from preftune.language import use_language

    with use_language(language):
        if len(runs) == 1 and output is None:
            from preftune.evaluation.reports.page import write_run_report

            print_result(str(write_run_report(runs[0])))
        else:
            from preftune.evaluation.reports.compare import write_comparison

            print_result(str(write_comparison(runs, output)))
