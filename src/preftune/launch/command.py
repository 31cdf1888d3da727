"""`preftune runs`: list, stop and resume training runs and other long jobs, including those started in the web app."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from preftune.cli.common.commands import CommandGroup, format_examples
from preftune.cli.common.console import print_result, results_console
from preftune.language import t
from preftune.launch import listing

app = CommandGroup(
    no_args_is_help=True,
    help="List, stop or resume training runs and other long jobs, including those started in the web app.",
    epilog=format_examples("preftune runs list", "preftune runs stop model-1", "preftune runs continue model-1"),
)

Name = Annotated[
    str, typer.Argument(metavar="NAME", help="Name of the run, as `preftune runs list` shows it.", show_default=False)
]
Folder = Annotated[Path, typer.Option("--runs", help="Folder of the runs.")]


@app.command("list")
def show(runs: Folder = Path("runs")) -> None:
    """List all runs, most recently active first."""
    entries = listing.list_run_entries(runs)
    if not entries:
        return print_result(t("There are no runs in {runs}.", runs))
    table = Table("name", "state", "started", "progress")
    for entry in entries:
        progress = entry.job.progress if entry.job else None
        step = ""
        if progress:
            step = t("{what} {done}/{all}", t(progress.what), progress.done, progress.total)
        elif entry.newest:
            step = t("step {step}", entry.newest["step"])
        table.add_row(entry.name, t(entry.state), entry.when, entry.error or step)
    results_console(highlight=False, markup=False).print(table)


@app.command()
def stop(name: Name, runs: Folder = Path("runs")) -> None:
    """Ask a run to save and stop, as Ctrl-C does. A second request ends it immediately."""
    listing.stop_entry(listing.find_run_entry(runs, name))
    print_result(t("{name} saves and ends.", name))


@app.command("continue")
def go_on(name: Name, runs: Folder = Path("runs")) -> None:
    """Resume a stopped, failed or crashed job in the background."""
    listing.resume_entry(listing.find_run_entry(runs, name))
    print_result(t("{name} goes on.", name))
