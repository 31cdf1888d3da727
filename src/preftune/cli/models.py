"""`preftune models`: which model to take."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from typing import Annotated

import typer

from preftune.cli.commands import command
from preftune.language import of_environment, spoken, t

GIB = 2**30


@command("preftune models", "preftune models --language zh --minutes 30")
def models(
    language: Annotated[str, typer.Option(help="The language that the model shall speak: en, zh, de and so on.")] = "",
    minutes: Annotated[int, typer.Option(min=0, help="How long a training may take on this computer.")] = 0,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print JSON, for programs; all models if no time is given.")
    ] = False,
) -> None:
    """Suggest three models, by your language, your time and this computer."""
    from rich.table import Column, Table

    from preftune.cli.console import progress_console, results_console, say
    from preftune.training import suggested

    everything, asks = as_json and not minutes, sys.stdin.isatty() and not as_json
    if asks and not language:
        language = typer.prompt(
            spoken(t("Which language shall the model speak? (en, zh, de, ...)")), default=of_environment()
        )
    if asks and not minutes:
        minutes = typer.prompt(spoken(t("How many minutes may a training take here?")), default=30, type=int)
    language, minutes = (language or of_environment()).strip().lower()[:2], minutes or 30
    known = suggested.speaking(language)
    with progress_console().status("Measuring this computer"):
        needs = suggested.measured(known)
    rows = [*zip(known, needs, strict=True)] if everything else suggested.suggest(language, minutes, needs)
    if as_json:
        say(json.dumps([asdict(model) | asdict(need) for model, need in rows]))
        return
    table = Table(Column("model", no_wrap=True), "download", "licence", "memory", "time here")
    for model, need in rows:
        memory, took = f"{need.memory / GIB:.1f} GB", need.seconds / 60
        time = t("{n} min", round(took)) if took < 120 else t("{n} h", round(took / 60))
        table.add_row(
            model.name,
            f"{model.download / 1e9:.1f} GB",
            model.licence,
            memory if need.memory <= need.available else t("{what}, too much", memory),
            time if took <= minutes else t("{what}, too long", time),
        )
    console = results_console()
    console.print(table)
    about = "Time and memory are for {n} comparisons of about {words} words, by DPO with LoRA."
    console.print(t(about, suggested.COMPARISONS, suggested.WORDS), soft_wrap=True, highlight=False)
    console.print(t("Go on with:"), highlight=False)
    line = ["preftune train dpo", f"model={rows[0][0].name}", "data=YOUR_DATA", "output=runs/mine", *suggested.SETTINGS]
    console.print(f"  {' '.join(line)}", soft_wrap=True, markup=False, highlight=False)
