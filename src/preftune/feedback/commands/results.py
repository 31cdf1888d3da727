"""`preftune feedback report`, `export` and `backup`: what the judgements say, and all of them as files."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from preftune.cli.console import results_console, say
from preftune.errors import UserError
from preftune.feedback.commands import PROJECT, Project, require
from preftune.language import listed, plural, t

if TYPE_CHECKING:
    from preftune.feedback.report import ProjectReport


def report(
    project: Annotated[str, typer.Argument(help="Folder of the project, or a postgresql:// URL.")] = PROJECT,
    task: Annotated[str | None, typer.Option(help="Name of one task; all unless given.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """Show who agrees with whom, which model leads, and what is biased."""
    require("sqlalchemy")
    from preftune.feedback.database import open_existing, snapshot
    from preftune.feedback.report import report as report_of

    found = report_of(snapshot(open_existing(project)), task)
    if as_json:
        say(json.dumps(found.to_json(), indent=2, ensure_ascii=False))
    else:
        _show(found)


WIDE = 10
"""An interval of log-odds that is as wide as this says nothing: 5 log-odds are 99.3%."""
MEANS = {"ratings": "Mean ratings", "steps": "Steps that are right", "marked errors": "Marked errors in an answer"}
"""What people say in numbers of single answers."""


def _show(found: ProjectReport) -> None:
    from rich.table import Table

    console = results_console(markup=False)
    unused = listed((t("{n} not counted: {why}", n, t(why)) for why, n in found.unused.items()), "; ")
    console.print(plural("{n} judgement", "{n} judgements", found.judgements) + (t("; ") + unused if unused else ""))
    for ranked in found.rankings:
        doubt = ("Others may think differently: ask more people.",) if ranked.favourite else ()
        title = (f"{ranked.names}:",) if found.groups else ()
        console.print(listed((*title, ranked.sentence, *doubt), " "))
    if found.mostly_by and not found.best:
        name, share = found.mostly_by
        console.print(t("{name} made {share:.0%} of the judgements. Let others judge more to know what they think.", name, share))
    for ladder in (ranked.ladder for ranked in found.rankings if ranked.ladder):
        table = Table("rank", "model", "rating", "95% interval", "judgements", title="Which model people prefer")
        for one in ladder.ratings:
            rank = f"{one.best_rank}" if one.best_rank == one.worst_rank else f"{one.best_rank}-{one.worst_rank}"
            table.add_row(rank, one.model, f"{one.points:.0f}", t("{low:.0f} to {high:.0f}", one.low, one.high), str(one.judgements))
        console.print(table)
        for effect in ladder.effects:
            known = effect.high - effect.low < WIDE
            console.print(
                t("{name}: {value:+.2f} log-odds ({low:+.2f} to {high:+.2f})", t(effect.name), effect.value, effect.low, effect.high)
                if known
                else t("{name}: too few judgements to say", t(effect.name))
            )
    for about, heading in MEANS.items():
        table = Table("answers", "attribute", "mean", "95% interval", "judgements", title=heading)
        for mean in found.means:
            if mean.about == about:
                interval = t("{low:.2f} to {high:.2f}", mean.low, mean.high) if mean.low == mean.low else "-"
                table.add_row(mean.model or t("no name"), t(mean.attribute), f"{mean.value:.2f}", interval, str(mean.judgements))
        if table.row_count:
            console.print(table)
    if found.agreements:
        table = Table("agreement on", "judged twice", "same answer", "Krippendorff's alpha", "95% interval")
        for agreed in found.agreements:
            alpha = f"{agreed.alpha:.2f}" if agreed.has_alpha else "-"
            interval = t("{low:.2f} to {high:.2f}", agreed.low, agreed.high) if agreed.low == agreed.low else "-"
            about = t("{about}: {attribute}", t(agreed.about), agreed.attribute) if agreed.attribute else t(agreed.about)
            table.add_row(about, str(agreed.items), f"{agreed.raw:.0%}", alpha, interval)
        console.print(table)
    if found.disputes and (total := found.disputes.decided + found.disputes.waiting):
        apart = plural("People contradict each other on {n} question.", "People contradict each other on {n} questions.", total)
        decided = plural("{n} of them is decided.", "{n} of them are decided.", found.disputes.decided)
        console.print(listed((apart, decided) if found.disputes.decided else (apart,), " "))
    if found.annotators:
        people = Table("annotator", "judgements", "with others", "reliability", "seconds", "worth a look")
        for who in found.annotators:
            seconds = "-" if who.seconds is None else f"{who.seconds:.0f}"
            same = "-" if who.with_others is None else f"{who.with_others:.0%}"
            people.add_row(who.name, str(who.judgements), same, f"{who.reliability:.2f}", seconds, listed(map(t, who.flags), "; "))
        console.print(people)
    for note in found.notes:
        console.print(note)


def export(
    output: Annotated[
        Path,
        typer.Argument(help="File to write: .jsonl or .json for training, .xlsx or .csv for single judgements.", show_default=False),
    ],
    project: Project = PROJECT,
    task: Annotated[str | None, typer.Option(help="Name of one task; all unless given.")] = None,
    aggregate: Annotated[
        str, typer.Option(help="How votes become one preference: soft, majority, weighted (by reliability) or adjudicated.")
    ] = "soft",
    to: Annotated[str, typer.Option(help="Format: preftune, trl, paddlenlp and others.")] = "preftune",
    own_answers: Annotated[
        bool, typer.Option("--own-answers", help="Also learn from votes on the answers of a model that was trained on this project.")
    ] = False,
    newest_guideline: Annotated[
        bool, typer.Option("--newest-guideline", help="Leave out what people judged before the guideline changed.")
    ] = False,
) -> None:
    """Write the judgements as training records, or as a table for spreadsheets."""
    require("sqlalchemy", *(["xlsxwriter"] if output.suffix.lower() == ".xlsx" else []))
    from preftune.data import formats
    from preftune.feedback import pictures
    from preftune.feedback.database import open_existing, snapshot
    from preftune.feedback.export import aggregate_of, records_of, write_judgements

    way = aggregate_of(aggregate, "--aggregate")
    engine = open_existing(project)
    if output.suffix.lower() in (".csv", ".xlsx"):
        if (way, to, own_answers) != ("soft", "preftune", False):
            say(t("A table has every judgement as it is: --aggregate, --to and --own-answers change nothing in it."))
        count = write_judgements(engine, str(output), task or "", newest_guideline)
        say(plural("{n} judgement in {output}", "{n} judgements in {output}", count, output))
        return
    records, unused = records_of(snapshot(engine), task, way, own_answers, newest_guideline)
    if not records:
        raise UserError("there is nothing to export yet", where=project, fix="Judge some questions first: preftune app.")
    written = formats.write(records, output, to)
    pictures.write(engine, records, output.parent)
    say(plural("{n} record in {output}", "{n} records in {output}", len(records), output))
    for line in (*written.losses(), *written.notices):
        say(line)
    for reason, count in unused.items():
        say(plural("{n} judgement not used: {reason}", "{n} judgements not used: {reason}", count, reason))


def backup(
    output: Annotated[Path, typer.Argument(metavar="FILE", help="File to write, such as feedback-monday.sqlite.", show_default=False)],
    project: Project = PROJECT,
) -> None:
    """Copy the whole project to a file, also while people judge. To restore it, open it: preftune app FILE."""
    require("sqlalchemy")
    from preftune.feedback.database import open_existing
    from preftune.feedback.known import back_up

    documents = back_up(open_existing(project), output)
    say(t("The project is in {output}. To open it: preftune app {output}", output))
    if documents:
        say(t("Its documents are in {folder}: keep both together.", documents))
