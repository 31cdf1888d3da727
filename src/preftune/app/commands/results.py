"""`preftune feedback report`, `export` and `backup`: annotation statistics, training data export and backups."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from preftune.app.commands import PROJECT, Project
from preftune.cli.common.console import print_result, results_console
from preftune.errors import UserError
from preftune.feedback.requirements import require_packages
from preftune.language import listed, plural, t

if TYPE_CHECKING:
    from rich.console import Console

    from preftune.evaluation.ratings import Leaderboard
    from preftune.feedback.report import ProjectReport


def report(
    project: Annotated[str, typer.Argument(help="Folder of the project, or a postgresql:// URL.")] = PROJECT,
    task: Annotated[str | None, typer.Option(help="Name of one task; all unless given.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """Show inter-annotator agreement, the model ranking, and length and position bias."""
    require_packages("sqlalchemy")
    from preftune.feedback.database import open_existing_database, snapshot_database
    from preftune.feedback.deployments import count_thumbs_by_model
    from preftune.feedback.report import build_project_report as report_of

    snapshot = snapshot_database(open_existing_database(project))
    result = report_of(snapshot, task)
    if as_json:
        print_result(json.dumps(result.to_json(), indent=2, ensure_ascii=False))
    else:
        _print_report(result)
        for model, (_, up, down) in ({} if task else count_thumbs_by_model(snapshot)).items():
            if up + down:
                print_result(t("End users gave {model} {up} thumbs up and {down} down.", model, up, down))


MAX_INTERVAL_WIDTH = 10
"""A log-odds interval this wide is uninformative: 5 log-odds are 99.3%."""
MEAN_TITLES = {
    "ratings": "Mean ratings",
    "thumbs": "Share of thumbs up",
    "steps": "Correct steps",
    "marked errors": "Errors marked per answer",
}
"""The table title for each numeric measure of single responses."""


def _print_report(result: ProjectReport) -> None:
    console = results_console(markup=False)
    _print_summary(console, result)
    for ranking in result.rankings:
        if ranking.ladder:
            _print_ladder(console, ranking.ladder)
        for duel in ranking.duels[:3]:  # as on the summary page; the JSON has all pairs
            console.print(duel.verdict.sentence(duel.first, duel.second))
    _print_means(console, result)
    _print_agreements(console, result)
    _print_disputes(console, result)
    _print_annotators(console, result)
    for note in result.notes:
        console.print(note)


def _print_summary(console: Console, result: ProjectReport) -> None:
    line = plural("{n} judgement", "{n} judgements", result.judgements)
    unused = listed((t("{n} not counted: {why}", n, t(why)) for why, n in result.unused.items()), "; ")
    if unused:
        line += t("; ") + unused
    console.print(line)
    for ranking in result.rankings:
        sentences = [ranking.sentence]
        if result.groups:
            sentences.insert(0, f"{ranking.names}:")
        if ranking.favourite:
            sentences.append("Others may think differently: ask more people.")
        console.print(listed(sentences, " "))
    if result.mostly_by and not result.best:
        name, share = result.mostly_by
        console.print(
            t("{name} made {share:.0%} of the judgements. Let others judge more to know what they think.", name, share)
        )


def _print_ladder(console: Console, ladder: Leaderboard) -> None:
    from rich.table import Table

    table = Table("rank", "model", "rating", "95% interval", "judgements", title="Which model people prefer")
    for rating in ladder.ratings:
        rank = f"{rating.best_rank}"
        if rating.best_rank != rating.worst_rank:
            rank += f"-{rating.worst_rank}"
        interval = t("{low:.0f} to {high:.0f}", rating.low, rating.high)
        table.add_row(rank, rating.model, f"{rating.points:.0f}", interval, str(rating.judgements))
    console.print(table)
    for effect in ladder.effects:
        name = t(effect.name)
        if effect.high - effect.low < MAX_INTERVAL_WIDTH:
            console.print(
                t(
                    "{name}: {value:+.2f} log-odds ({low:+.2f} to {high:+.2f})",
                    name,
                    effect.value,
                    effect.low,
                    effect.high,
                )
            )
        else:
            console.print(t("{name}: too few judgements to say", name))


def _format_interval(low: float, high: float) -> str:
    if math.isnan(low):
        return "-"
    return t("{low:.2f} to {high:.2f}", low, high)


def _print_means(console: Console, result: ProjectReport) -> None:
    from rich.table import Table

    for measure, title in MEAN_TITLES.items():
        table = Table("answers", "attribute", "mean", "95% interval", "judgements", title=title)
        for mean in result.means:
            if mean.about == measure:
                interval = _format_interval(mean.low, mean.high)
                table.add_row(
                    mean.model or t("no name"), t(mean.attribute), f"{mean.value:.2f}", interval, str(mean.judgements)
                )
        if table.row_count:
            console.print(table)


def _print_agreements(console: Console, result: ProjectReport) -> None:
    from rich.table import Table

    if not result.agreements:
        return
    table = Table("agreement on", "judged twice", "same answer", "Krippendorff's alpha", "95% interval")
    for agreement in result.agreements:
        alpha = f"{agreement.alpha:.2f}" if agreement.has_alpha else "-"
        measure = t(agreement.about)
        if agreement.attribute:
            measure = t("{about}: {attribute}", measure, agreement.attribute)
        interval = _format_interval(agreement.low, agreement.high)
        table.add_row(measure, str(agreement.items), f"{agreement.raw:.0%}", alpha, interval)
    console.print(table)


def _print_disputes(console: Console, result: ProjectReport) -> None:
    if not result.disputes:
        return
    decided = result.disputes.decided
    total = decided + result.disputes.waiting
    if not total:
        return
    sentences = [
        plural("People contradict each other on {n} question.", "People contradict each other on {n} questions.", total)
    ]
    if decided:
        sentences.append(plural("{n} of them is decided.", "{n} of them are decided.", decided))
    console.print(listed(sentences, " "))


def _print_annotators(console: Console, result: ProjectReport) -> None:
    from rich.table import Table

    if not result.annotators:
        return
    table = Table("annotator", "judgements", "with others", "reliability", "seconds", "worth a look")
    for annotator in result.annotators:
        seconds = "-" if annotator.seconds is None else f"{annotator.seconds:.0f}"
        with_others = "-" if annotator.with_others is None else f"{annotator.with_others:.0%}"
        flags = listed(map(t, annotator.flags), "; ")
        table.add_row(
            annotator.name, str(annotator.judgements), with_others, f"{annotator.reliability:.2f}", seconds, flags
        )
    console.print(table)


def export(
    output: Annotated[
        Path,
        typer.Argument(
            help="File to write: .jsonl or .json for training, .xlsx or .csv for individual annotations.",
            show_default=False,
        ),
    ],
    project: Project = PROJECT,
    task: Annotated[str | None, typer.Option(help="Name of one task; all unless given.")] = None,
    aggregate: Annotated[
        str,
        typer.Option(help="How votes become one preference: soft, majority, weighted (by reliability) or adjudicated."),
    ] = "soft",
    to: Annotated[str, typer.Option(help="Format: preftune, trl, paddlenlp and others.")] = "preftune",
    own_answers: Annotated[
        bool,
        typer.Option(
            "--own-answers", help="Also learn from votes on the answers of a model that was trained on this project."
        ),
    ] = False,
    newest_guideline: Annotated[
        bool, typer.Option("--newest-guideline", help="Exclude annotations made before the guideline last changed.")
    ] = False,
) -> None:
    """Export the annotations as training records, or as a spreadsheet."""
    packages = ["sqlalchemy"]
    if output.suffix.lower() == ".xlsx":
        packages.append("xlsxwriter")
    require_packages(*packages)
    from preftune.data import formats
    from preftune.feedback import images
    from preftune.feedback.copies import remember_export
    from preftune.feedback.database import open_existing_database, snapshot_database
    from preftune.feedback.export import build_training_records, parse_aggregation, write_annotation_table

    aggregation = parse_aggregation(aggregate, "--aggregate")
    engine = open_existing_database(project)
    if output.suffix.lower() in (".csv", ".xlsx"):
        if (aggregation, to, own_answers) != ("soft", "preftune", False):
            print_result(
                t("A table has every judgement as it is: --aggregate, --to and --own-answers change nothing in it.")
            )
        count = write_annotation_table(engine, str(output), task or "", newest_guideline)
        remember_export(engine, output)
        print_result(plural("{n} judgement in {output}", "{n} judgements in {output}", count, output))
        return
    records, unused = build_training_records(
        snapshot_database(engine), task, aggregation, own_answers, newest_guideline
    )
    if not records:
        raise UserError(
            "there is nothing to export yet", where=project, fix="Judge some questions first: preftune app."
        )
    written = formats.write(records, output, to)
    remember_export(engine, output)
    images.export_images(engine, records, output.parent)
    print_result(plural("{n} record in {output}", "{n} records in {output}", len(records), output))
    for line in (*written.losses(), *written.notices):
        print_result(line)
    for reason, count in unused.items():
        print_result(plural("{n} judgement not used: {reason}", "{n} judgements not used: {reason}", count, reason))


def backup(
    output: Annotated[
        Path, typer.Argument(metavar="FILE", help="File to write, such as feedback-monday.sqlite.", show_default=False)
    ],
    project: Project = PROJECT,
) -> None:
    """Back up the whole project to a file, even while it is in use. To restore it, open it: preftune app FILE."""
    require_packages("sqlalchemy")
    from preftune.feedback.copies import BACKUP_EVENT, remember_export
    from preftune.feedback.database import open_existing_database
    from preftune.feedback.documents import back_up_project

    engine = open_existing_database(project)
    documents = back_up_project(engine, output)
    remember_export(engine, output, BACKUP_EVENT)
    print_result(t("The project is in {output}. To open it: preftune app {output}", output))
    if documents:
        print_result(t("Its documents are in {folder}: keep both together.", documents))
