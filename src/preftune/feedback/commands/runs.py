"""`preftune runs`: trainings and other long jobs, also those that the web app started."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer
from rich.table import Table

from preftune.cli.commands import Commands, examples
from preftune.cli.console import results_console, say
from preftune.feedback.jobs import listing
from preftune.language import t

app = Commands(
    no_args_is_help=True,
    help="List trainings and other long jobs, also those that the web app started; stop or continue one.",
    epilog=examples("preftune runs list", "preftune runs stop model-1", "preftune runs continue model-1"),
)

Name = Annotated[
    str, typer.Argument(metavar="NAME", help="Name of the run, as `preftune runs list` shows it.", show_default=False)
]
Folder = Annotated[Path, typer.Option("--runs", help="Folder of the runs.")]


@app.command("list")
def show(runs: Folder = Path("runs")) -> None:
    """List all runs, the one that changed last first."""
    found = listing.entries(runs)
    if not found:
        return say(t("There are no runs in {runs}.", runs))
    table = Table("name", "state", "started", "progress")
    for one in found:
        progress = one.job.progress if one.job else None
        step = t("step {step}", one.newest["step"]) if one.newest else ""
        step = t("{what} {done}/{all}", t(progress.what), progress.done, progress.total) if progress else step
        table.add_row(one.name, t(one.state), one.when, one.error or step)
    results_console(highlight=False, markup=False).print(table)


@app.command()
def stop(name: Name, runs: Folder = Path("runs")) -> None:
    """Ask a run to save and end, as Ctrl-C does. The second time it ends at once."""
    listing.stop(listing.entry(runs, name))
    say(t("{name} saves and ends.", name))


@app.command("continue")
def go_on(name: Name, runs: Folder = Path("runs")) -> None:
    """Continue a job that was stopped, failed or crashed, in the background."""
    listing.go_on(listing.entry(runs, name))
    say(t("{name} goes on.", name))
