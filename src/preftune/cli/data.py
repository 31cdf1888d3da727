"""`preftune data`: show the records of a file, or convert them to another format."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Group
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from preftune.cli import options
from preftune.cli.commands import Commands, examples
from preftune.cli.console import results_console
from preftune.data.dataset import SKIP
from preftune.data.formats import FORMATS, PROMPT_FORMATS, TARGETS, Dataset, read, read_prompts, write
from preftune.data.formats.grouping import group_scored_rows
from preftune.data.formats.identity import about_joined
from preftune.data.formats.recognise import OnlyPrompts
from preftune.data.formats.summary import Lengths, Summary, summarise
from preftune.data.formats.tools import readable
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.language import listed, speaking, spoken, t

app = Commands(
    no_args_is_help=True,
    help="Show what is in a data file, or convert it to another format.",
    epilog=examples("preftune data show pairs.jsonl", "preftune data convert pairs.jsonl out.jsonl --to trl"),
)

_ROWS_LISTED = 10
_TEXT_SHOWN = 600
# Control characters in data could be commands for the terminal.
_CONTROL = {code: "�" for code in (*range(32), *range(127, 160)) if chr(code) not in "\n\t"}

Source = Annotated[list[str], typer.Argument(metavar="FILE...", help="Files, a directory, a Hub data set owner/name, or sample:hh_pairs.")]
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
    dataset = _read(source, format=format, on_error="skip", limit=limit, columns=columns)
    console = results_console(highlight=False)
    with speaking():
        about = listed((t((FORMATS | PROMPT_FORMATS)[name].about) for name in dataset.format.split(", ")), "; ")
        console.print(Text.assemble((_clean(", ".join(source)), "bold"), t(": {format}, {about}", dataset.format, about)))
        for line in dataset.account.lines():
            console.print(Text(_clean(t(line))), soft_wrap=True)
        console.print(_counts(dataset, summarise(dataset)))
        if dataset.dropped:
            console.print(_dropped(dataset))
        step = max(1, len(dataset.examples) // records) if records else 1
        for example in dataset.examples[::step][:records]:
            console.print(_record(example))
    console.print(Text(f"sha256 {dataset.sha256}", style="dim"))


@app.command()
def convert(
    source: Annotated[str, typer.Argument(metavar="FILE", help="A file, a directory, a Hub data set, or sample:hh_pairs.")],
    out: Annotated[Path, typer.Argument(metavar="OUT", help="File to write: .jsonl or .json, or either with .gz.")],
    to: Annotated[str, typer.Option("--to", help=t("One of: {targets}.", ", ".join(TARGETS)))],
    format: FormatName = "auto",
    on_error: options.OnError = "auto",
    columns: options.Columns = None,
    limit: options.Limit = None,
    overwrite: Annotated[bool, typer.Option("--overwrite", help="Replace OUT if it exists.")] = False,
    unpaired: Annotated[bool, typer.Option("--unpaired", help="Write single responses with their labels (KTO), not pairs.")] = False,
) -> None:
    """Write the records of FILE in another format, and report what is lost.

    Example: preftune data convert pairs.jsonl out.jsonl --to trl
    """
    if out.exists() and not overwrite:
        raise UserError("the file already exists", where=str(out), fix="Choose another name, or add --overwrite")
    dataset = read(source, format=format, on_error=on_error, limit=limit, columns=columns, images=True)
    joined = group_scored_rows(dataset.examples) if to == "preftune" else None  # `write` does this for the other formats
    written = write(joined or dataset.examples, out, to, unpaired=unpaired)
    console = results_console(highlight=False)
    say = lambda line: console.print(Text(_clean(spoken(line))), soft_wrap=True)
    if joined:
        say(about_joined(dataset.examples, joined))
    say(t("{file}: {format}, {rows:,} rows, {n:,} records", source, dataset.format, dataset.rows, len(dataset.examples)))
    for line in dataset.account.lines():
        say(t(line))
    say(t("{file}: {format}, {rows:,} rows from {n:,} records", written.path, to, written.rows, written.examples))
    for line in dataset.losses():
        say("  " + line)
    for line in (*written.losses(), *written.notices):
        say(line)


def _read(source: list[str], **options: Any) -> Dataset:
    """Records, or prompts if the file has no responses: what online methods read."""
    try:
        return read(source, images=True, **options)
    except OnlyPrompts:
        return read_prompts(source, images=True, **options)


def _clean(text: str) -> str:
    return text.encode("utf-8", "replace").decode("utf-8").translate(_CONTROL)


def _counts(dataset: Dataset, found: Summary) -> Table:
    table = Table(show_header=False, box=None, padding=(0, 2, 0, 0))
    table.add_column(style="bold", no_wrap=True)
    table.add_column()
    table.add_row(t("rows"), t("{all:,} = {used:,} usable + {n:,} unusable", dataset.rows, len(dataset.examples), len(dataset.dropped)))
    table.add_row(t("prompts"), t("{n:,} different, {kinds}", found.prompts, _turns(found)))
    table.add_row(t("responses"), t("{n} per record", _numbers(found.responses_per_example)))
    if found.strict_pairs or found.tied:
        longer = "" if found.better_longer is None else t("; the better one is longer in {share:.0%}", found.better_longer)
        table.add_row(t("pairs"), t("{n:,} with a better response{longer}", found.strict_pairs, longer))
        table.add_row(t("ties"), t("{n:,} records with several responses but no better one", found.tied))
    if found.labels:
        table.add_row(t("labels"), t("{yes:,} true, {no:,} false", found.labels.get(True, 0), found.labels.get(False, 0)))
    if found.scored:
        table.add_row(t("scores"), t("{n:,} responses", found.scored))
    table.add_row(t("repeated"), t("{n:,} records with the same prompt and responses as an earlier one", found.repeated_examples))
    table.add_row(t("prompt length"), _lengths(found.prompt_lengths))
    if found.response_lengths:
        table.add_row(t("response length"), _lengths(found.response_lengths))
    return table


def _turns(found: Summary) -> str:
    kinds = [t("{n:,} plain strings", found.plain_prompts)] if found.plain_prompts else []
    if found.turns_per_prompt:
        kinds.append(t("{n} turns", _numbers(found.turns_per_prompt)))
    return listed(kinds)


def _numbers(histogram: Mapping[int, int]) -> str:
    """`2`, or for different values `1 to 5 (mostly 2)`."""
    if len(histogram) == 1:
        return str(next(iter(histogram)))
    return t("{least} to {most} (mostly {usual})", min(histogram), max(histogram), max(histogram, key=lambda value: histogram[value]))


def _lengths(found: Lengths) -> str:
    text = "{least:,} to {most:,} characters, median {median:,}, mean {mean:,.0f}, 95% within {p95:,}"
    return t(text, found.least, found.most, found.median, found.mean, found.p95)


def _dropped(dataset: Dataset) -> Group:
    lines = [Text(t("{n:,} rows cannot be used. Correct them, or {skip}", len(dataset.dropped), SKIP), style="yellow")]
    lines += [Text(_clean(f"  {line}")) for line in dataset.losses()]
    lines += [Text(_clean(f"  {row}"), style="dim") for row in dataset.dropped[:_ROWS_LISTED]]
    if len(dataset.dropped) > _ROWS_LISTED:
        lines.append(Text(t("  and {n:,} more", len(dataset.dropped) - _ROWS_LISTED), style="dim"))
    return Group(*lines)


def _record(example: Example) -> Panel:
    prompt = example.prompt
    parts = [_block(t("prompt"), prompt)] if isinstance(prompt, str) else [_block(t(turn.role), readable(turn)) for turn in prompt]
    parts += [_block(_title(index, response), readable(response)) for index, response in enumerate(example.responses, 1)]
    if example.tools:
        parts.insert(0, _block(t("tools"), ", ".join(str(tool["function"]["name"]) for tool in example.tools)))
    if example.reference_answer is not None:
        parts.append(_block(t("reference answer"), example.reference_answer))
    return Panel(Group(*parts), title=Text(_clean(example.where)), subtitle=Text(example.id), title_align="left", subtitle_align="right")


def _title(index: int, response: Response) -> str:
    score = response.score if isinstance(response.score, Mapping) else {t("score"): response.score}
    facts = {t("rank"): response.rank, **score, t("label"): response.label}
    known = listed(t("{name} {value}", name, value) for name, value in facts.items() if value is not None)
    return t("response {index} ({known})", index, known) if known else t("response {index}", index)


def _block(title: str, text: str) -> Text:
    shown = text if len(text) <= _TEXT_SHOWN else t("{text} ... ({n:,} characters more)", text[:_TEXT_SHOWN], len(text) - _TEXT_SHOWN)
    return Text.assemble((_clean(t("{title}: ", title)), "bold cyan"), _clean(shown))
