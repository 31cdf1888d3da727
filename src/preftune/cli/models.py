"""The command `preftune models`: suggest base models that fit a language, a time budget and this hardware."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict
from typing import Annotated

import typer

from preftune.cli.common.commands import command
from preftune.language import detect_terminal_language, t, translate_for_terminal

GIB = 2**30


@command("preftune models", "preftune models --language zh --minutes 30")
def models(
    language: Annotated[str, typer.Option(help="The language that the model should speak: en, zh, de and so on.")] = "",
    minutes: Annotated[int, typer.Option(min=0, help="How long training may take on this computer.")] = 0,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print JSON, for programs; all models if no time is given.")
    ] = False,
) -> None:
    """Suggest three models, by your language, your time and this computer."""
    from rich.table import Column, Table

    from preftune.cli.common.console import print_result, progress_console, results_console
    from preftune.training import model_suggestions

    list_all = as_json and not minutes
    interactive = sys.stdin.isatty() and not as_json
    if interactive and not language:
        language = typer.prompt(
            translate_for_terminal(t("Which language shall the model speak? (en, zh, de, ...)")),
            default=detect_terminal_language(),
        )
    if interactive and not minutes:
        minutes = typer.prompt(
            translate_for_terminal(t("How many minutes may a training take here?")), default=30, type=int
        )
    language = (language or detect_terminal_language()).strip().lower()[:2]
    minutes = minutes or 30
    candidates = model_suggestions.list_models_for_language(language)
    with progress_console().status("Measuring this computer"):
        needs = model_suggestions.estimate_requirements(candidates)
    if list_all:
        rows = [*zip(candidates, needs, strict=True)]
    else:
        rows = model_suggestions.suggest_models(language, minutes, needs)
    if as_json:
        print_result(json.dumps([asdict(model) | asdict(need) for model, need in rows]))
        return
    table = Table(Column("model", no_wrap=True), "download", "licence", "memory", "time here")
    for model, need in rows:
        memory = f"{need.memory / GIB:.1f} GB"
        if need.memory > need.available:
            memory = t("{what}, too much", memory)
        time = _format_training_time(need.seconds / 60, minutes)
        table.add_row(model.name, f"{model.download / 1e9:.1f} GB", model.licence, memory, time)
    console = results_console()
    console.print(table)
    about = "Time and memory are for {n} comparisons of about {words} words, by DPO with LoRA."
    console.print(t(about, model_suggestions.COMPARISONS, model_suggestions.WORDS), soft_wrap=True, highlight=False)
    console.print(t("Next:"), highlight=False)
    line = [
        "preftune train dpo",
        f"model={rows[0][0].name}",
        "data=YOUR_DATA",
        "output=runs/mine",
        *model_suggestions.SETTINGS,
    ]
    console.print(f"  {' '.join(line)}", soft_wrap=True, markup=False, highlight=False)
    encoder = model_suggestions.suggest_reward_encoder(language, minutes, rows)
    console.print(t("For a reward model, an encoder is much faster to train:"), highlight=False)
    reward_command = f"  preftune train reward model={encoder} data=YOUR_DATA eval_fraction=0.1 output=runs/reward"
    console.print(reward_command, soft_wrap=True, markup=False, highlight=False)


def _format_training_time(minutes: float, budget: int) -> str:
    if minutes < 120:
        time = t("{n} min", round(minutes))
    else:
        time = t("{n} h", round(minutes / 60))
    return time if minutes <= budget else t("{what}, too long", time)
