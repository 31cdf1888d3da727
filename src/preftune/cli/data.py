"""The command `preftune data`: inspect a dataset, or convert it to another format."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Group
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from preftune.cli.common import options
from preftune.cli.common.commands import CommandGroup, format_examples
from preftune.cli.common.console import results_console
from preftune.data.dataset import SKIP_HINT
from preftune.data.formats import FORMATS, PROMPT_FORMATS, TARGETS, Dataset, read, read_prompts, write
from preftune.data.formats.grouping import group_scored_rows
from preftune.data.formats.identity import describe_merge
from preftune.data.formats.recognise import OnlyPrompts
from preftune.data.formats.summary import DatasetSummary, LengthStatistics, summarise_dataset
from preftune.data.formats.tools import render_turn_text
from preftune.data.formats.trajectories import render_response_text
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.language import listed, t, translate_for_terminal, use_language

app = CommandGroup(
    no_args_is_help=True,
    help="Show what is in a data file, convert it to another format, or generate prompts.",
    epilog=format_examples("preftune data show pairs.jsonl", "preftune data convert pairs.jsonl out.jsonl --to trl"),
)

_MAX_DROPPED_ROWS_SHOWN = 10
_MAX_CHARACTERS_SHOWN = 600
# Control characters in the data could be escape sequences for the terminal.
_CONTROL_CHARACTERS = {code: "�" for code in (*range(32), *range(127, 160)) if chr(code) not in "\n\t"}

Source = Annotated[
    list[str],
    typer.Argument(metavar="FILE...", help="Files, a directory, a Hub data set owner/name, or sample:hh_pairs."),
]
FormatName = Annotated[str, typer.Option("--format", help=t("auto, or one of: {names}.", ", ".join(FORMATS)))]


@app.command()
def show(
    source: Source,
    format: FormatName = "auto",
    columns: options.Columns = None,
    limit: options.Limit = None,
    records: Annotated[int, typer.Option(min=0, help="Number of records to print.")] = 3,
) -> None:
    """Print the recognised format, counts, unusable rows, text lengths and a few records.

    Example: preftune data show pairs.jsonl
    """
    dataset = _read_records_or_prompts(source, format=format, on_error="skip", limit=limit, columns=columns)
    console = results_console(highlight=False)
    with use_language():
        about = listed((t((FORMATS | PROMPT_FORMATS)[name].about) for name in dataset.format.split(", ")), "; ")
        console.print(
            Text.assemble(
                (_sanitize_for_terminal(", ".join(source)), "bold"), t(": {format}, {about}", dataset.format, about)
            )
        )
        for line in dataset.account.lines():
            console.print(Text(_sanitize_for_terminal(t(line))), soft_wrap=True)
        console.print(_build_summary_table(dataset, summarise_dataset(dataset)))
        if dataset.dropped:
            console.print(_render_dropped_rows(dataset))
        step = max(1, len(dataset.examples) // records) if records else 1
        for example in dataset.examples[::step][:records]:
            console.print(_render_record(example))
    console.print(Text(f"sha256 {dataset.sha256}", style="dim"))


@app.command()
def instructions(
    out: Annotated[Path, typer.Argument(metavar="OUT", help="File to write: .jsonl.")],
    n: Annotated[int, typer.Option("-n", min=1, help="Number of prompts.")] = 2000,
    tasks: Annotated[
        str | None, typer.Option(help="A file of open-ended prompts to add instructions to. Default: bundled tasks.")
    ] = None,
    max_instructions: Annotated[int, typer.Option(min=1, help="Most instructions in one prompt.")] = 2,
    exclude: Annotated[
        str, typer.Option(help="Instruction types or groups to leave out, such as keywords,startend:quotation.")
    ] = "",
    seed: options.Seed = 0,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Replace OUT if it exists.")] = False,
) -> None:
    """Generate training prompts with verifiable instructions, for the reward follows_instructions.

    Example: preftune data instructions prompts.jsonl -n 2000
    """
    from preftune.judges.instructions.prompts import generate_prompts, read_tasks, write_prompts

    if out.exists() and not overwrite:
        raise UserError("the file already exists", where=str(out), fix="Choose another name, or add --overwrite")
    excluded = exclude.replace(",", " ").split()
    rows = generate_prompts(n, read_tasks(tasks), max_instructions=max_instructions, exclude=excluded, seed=seed)
    write_prompts(rows, out)
    types = {name for row in rows for name in row["instruction_id_list"]}
    line = t("{n:,} prompts with {types} instruction types are in {file}.", len(rows), len(types), out)
    results_console(highlight=False).print(translate_for_terminal(line), soft_wrap=True, markup=False)


@app.command()
def convert(
    source: Annotated[
        str, typer.Argument(metavar="FILE", help="A file, a directory, a Hub data set, or sample:hh_pairs.")
    ],
    out: Annotated[Path, typer.Argument(metavar="OUT", help="File to write: .jsonl or .json, or either with .gz.")],
    to: Annotated[str, typer.Option("--to", help=t("One of: {targets}.", ", ".join(TARGETS)))],
    format: FormatName = "auto",
    on_error: options.OnError = "auto",
    columns: options.Columns = None,
    limit: options.Limit = None,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Replace OUT if it exists.")] = False,
    unpaired: Annotated[
        bool, typer.Option("--unpaired", help="Write single responses with their labels (KTO), not pairs.")
    ] = False,
) -> None:
    """Write the records of FILE in another format, and report what is lost.

    Example: preftune data convert pairs.jsonl out.jsonl --to trl
    """
    if out.exists() and not overwrite:
        raise UserError("the file already exists", where=str(out), fix="Choose another name, or add --overwrite")
    dataset = read(source, format=format, on_error=on_error, limit=limit, columns=columns, images=True)
    # For the other formats, `write` groups the rows itself.
    joined = group_scored_rows(dataset.examples) if to == "preftune" else None
    written = write(joined or dataset.examples, out, to, unpaired=unpaired)
    console = results_console(highlight=False)

    def say(line: str) -> None:
        console.print(Text(_sanitize_for_terminal(translate_for_terminal(line))), soft_wrap=True)

    if joined:
        say(describe_merge(dataset.examples, joined))
    say(
        t("{file}: {format}, {rows:,} rows, {n:,} records", source, dataset.format, dataset.rows, len(dataset.examples))
    )
    for line in dataset.account.lines():
        say(t(line))
    say(t("{file}: {format}, {rows:,} rows from {n:,} records", written.path, to, written.rows, written.examples))
    for line in dataset.losses():
        say("  " + line)
    for line in (*written.losses(), *written.notices):
        say(line)


def _read_records_or_prompts(source: list[str], **options: Any) -> Dataset:
    """Read the records, or only the prompts if the file has no responses, as online methods do."""
    try:
        return read(source, images=True, **options)
    except OnlyPrompts:
        return read_prompts(source, images=True, **options)


def _sanitize_for_terminal(text: str) -> str:
    return text.encode("utf-8", "replace").decode("utf-8").translate(_CONTROL_CHARACTERS)


def _build_summary_table(dataset: Dataset, summary: DatasetSummary) -> Table:
    table = Table(show_header=False, box=None, padding=(0, 2, 0, 0))
    table.add_column(style="bold", no_wrap=True)
    table.add_column()
    table.add_row(
        t("rows"),
        t("{all:,} = {used:,} usable + {n:,} unusable", dataset.rows, len(dataset.examples), len(dataset.dropped)),
    )
    table.add_row(t("prompts"), t("{n:,} different, {kinds}", summary.prompts, _describe_prompt_kinds(summary)))
    table.add_row(t("responses"), t("{n} per record", _format_histogram(summary.responses_per_example)))
    if summary.strict_pairs or summary.tied:
        length_bias = ""
        if summary.better_longer is not None:
            length_bias = t("; the better one is longer in {share:.0%}", summary.better_longer)
        table.add_row(t("pairs"), t("{n:,} with a better response{longer}", summary.strict_pairs, length_bias))
        table.add_row(t("ties"), t("{n:,} records with several responses but no better one", summary.tied))
    if summary.labels:
        labels = t("{yes:,} true, {no:,} false", summary.labels.get(True, 0), summary.labels.get(False, 0))
        table.add_row(t("labels"), labels)
    if summary.scored:
        table.add_row(t("scores"), t("{n:,} responses", summary.scored))
    duplicates = t("{n:,} records with the same prompt and responses as an earlier one", summary.repeated_examples)
    table.add_row(t("repeated"), duplicates)
    table.add_row(t("prompt length"), _format_lengths(summary.prompt_lengths))
    if summary.response_lengths:
        table.add_row(t("response length"), _format_lengths(summary.response_lengths))
    return table


def _describe_prompt_kinds(summary: DatasetSummary) -> str:
    kinds = []
    if summary.plain_prompts:
        kinds.append(t("{n:,} plain strings", summary.plain_prompts))
    if summary.turns_per_prompt:
        kinds.append(t("{n} turns", _format_histogram(summary.turns_per_prompt)))
    return listed(kinds)


def _format_histogram(histogram: Mapping[int, int]) -> str:
    """Format a histogram as `2`, or as `1 to 5 (mostly 2)` if it has several values."""
    if len(histogram) == 1:
        return str(next(iter(histogram)))
    mode = max(histogram, key=lambda value: histogram[value])
    return t("{least} to {most} (mostly {usual})", min(histogram), max(histogram), mode)


def _format_lengths(lengths: LengthStatistics) -> str:
    template = "{least:,} to {most:,} characters, median {median:,}, mean {mean:,.0f}, 95% within {p95:,}"
    return t(template, lengths.least, lengths.most, lengths.median, lengths.mean, lengths.p95)


def _render_dropped_rows(dataset: Dataset) -> Group:
    lines = [
        Text(t("{n:,} rows cannot be used. Correct them, or {skip}", len(dataset.dropped), SKIP_HINT), style="yellow")
    ]
    lines += [Text(_sanitize_for_terminal(f"  {line}")) for line in dataset.losses()]
    lines += [
        Text(_sanitize_for_terminal(f"  {row}"), style="dim") for row in dataset.dropped[:_MAX_DROPPED_ROWS_SHOWN]
    ]
    if len(dataset.dropped) > _MAX_DROPPED_ROWS_SHOWN:
        lines.append(Text(t("  and {n:,} more", len(dataset.dropped) - _MAX_DROPPED_ROWS_SHOWN), style="dim"))
    return Group(*lines)


def _render_record(example: Example) -> Panel:
    parts = []
    if example.tools:
        parts.append(_render_text_block(t("tools"), ", ".join(str(tool["function"]["name"]) for tool in example.tools)))
    if isinstance(example.prompt, str):
        parts.append(_render_text_block(t("prompt"), example.prompt))
    else:
        parts += [_render_text_block(t(turn.role), render_turn_text(turn)) for turn in example.prompt]
    for index, response in enumerate(example.responses, 1):
        parts.append(_render_text_block(_format_response_title(index, response), render_response_text(response)))
    if example.reference_answer is not None:
        parts.append(_render_text_block(t("reference answer"), example.reference_answer))
    return Panel(
        Group(*parts),
        title=Text(_sanitize_for_terminal(example.where)),
        subtitle=Text(example.id),
        title_align="left",
        subtitle_align="right",
    )


def _format_response_title(index: int, response: Response) -> str:
    scores: Mapping[str, float | None]
    if isinstance(response.score, Mapping):
        scores = response.score
    else:
        scores = {t("score"): response.score}
    annotations = {t("rank"): response.rank, **scores, t("label"): response.label}
    details = listed(t("{name} {value}", name, value) for name, value in annotations.items() if value is not None)
    if not details:
        return t("response {index}", index)
    return t("response {index} ({known})", index, details)


def _render_text_block(title: str, text: str) -> Text:
    if len(text) > _MAX_CHARACTERS_SHOWN:
        text = t("{text} ... ({n:,} characters more)", text[:_MAX_CHARACTERS_SHOWN], len(text) - _MAX_CHARACTERS_SHOWN)
    return Text.assemble((_sanitize_for_terminal(t("{title}: ", title)), "bold cyan"), _sanitize_for_terminal(text))
