"""The command `preftune select`: turn scored samples into training data by rejection sampling, voting or pairing."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import typer

from preftune.cli.common import options
from preftune.cli.common.commands import CommandGroup, format_examples
from preftune.cli.common.console import progress_console
from preftune.data import formats
from preftune.data.formats.identity import describe_merge, merge_records_by_prompt
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.judges import selection
from preftune.judges.answers import final_answer
from preftune.judges.selection import PAIRINGS, SelectionResult, best_of_n_curve, format_best_of_n_curve
from preftune.language import listed, t

app = CommandGroup(
    no_args_is_help=True,
    help="Make training data from scored responses: best, top, threshold, raft, rso or pairs.",
    epilog=format_examples(
        "preftune select best scored.jsonl --output sft.jsonl",
        "preftune select rso scored.jsonl --count 8 --beta 0.5 --output accepted.jsonl",
        "preftune select pairs accepted.jsonl --how first_round --output pairs.jsonl",
    ),
)

Samples = Annotated[
    list[str], typer.Argument(metavar="FILE...", help="Records with scored responses.", show_default=False)
]
By = Annotated[str | None, typer.Option(help="Attribute to use, if responses have scores for several.")]


@app.command()
@options.add_read_options
def best(files: Samples, output: options.Output, by: By = None, **reading: Any) -> None:
    """Keep the best response of each prompt (Best-of-N, or RAFT per prompt), for SFT."""
    examples = _read_samples(files, output, reading)
    _write_selection(selection.select_responses(examples, selection.choose_best, by), output)
    scored, _ = selection.drop_unscored(examples, by)
    scores = [selection.get_response_scores(example, by).tolist() for example in scored if example.responses]
    progress_console().print(format_best_of_n_curve(best_of_n_curve(scores)), soft_wrap=True)


@app.command()
@options.add_read_options
def top(
    files: Samples,
    output: options.Output,
    k: Annotated[int, typer.Option("-k", min=1, help="Number of responses to keep.")] = 2,
    by: By = None,
    **reading: Any,
) -> None:
    """Keep the k best responses of each prompt."""
    _write_selection(
        selection.select_responses(_read_samples(files, output, reading), selection.make_top_k_chooser(k), by), output
    )


@app.command()
@options.add_read_options
def vote(
    files: Samples,
    output: options.Output,
    weighted: Annotated[
        bool, typer.Option("--weighted", help="Weigh each vote by the response's score, from 0 to 1.")
    ] = False,
    by: By = None,
    **reading: Any,
) -> None:
    """Keep a response with the most frequent final answer of each prompt (majority vote, self-consistency)."""
    advice = (
        "No response has a clear final answer: a number, or what follows `####` or `answer is`. "
        "Others: `select best`, by score."
    )
    _write_selection(
        selection.select_by_majority_vote(_read_samples(files, output, reading), weighted=weighted, by=by),
        output,
        advice,
    )


@app.command()
@options.add_read_options
def threshold(
    files: Samples,
    output: options.Output,
    least: Annotated[float, typer.Option("--at-least", help="Lowest score to keep.", show_default=False)],
    by: By = None,
    **reading: Any,
) -> None:
    """Keep every response with at least this score."""
    examples = _read_samples(files, output, reading, merge_by_prompt=False)
    _write_selection(
        selection.select_responses(examples, selection.make_threshold_chooser(least), by),
        output,
        "Choose a lower --at-least.",
    )


@app.command()
@options.add_read_options
def raft(
    files: Samples,
    output: options.Output,
    share: Annotated[float, typer.Option(min=0, max=1, help="Share of all responses to keep.")] = 0.2,
    by: By = None,
    **reading: Any,
) -> None:
    """Keep the best responses of the whole file (RAFT over all prompts)."""
    _write_selection(
        selection.select_by_raft(_read_samples(files, output, reading, merge_by_prompt=False), share, by), output
    )


@app.command()
@options.add_read_options
def rso(
    files: Samples,
    output: options.Output,
    count: Annotated[int, typer.Option(min=1, help="Number of responses to accept for each prompt.")] = 8,
    beta: Annotated[float, typer.Option(min=0, help="0 accepts the highest scores; a large value accepts any.")] = 0.5,
    seed: options.Seed = 0,
    by: By = None,
    **reading: Any,
) -> None:
    """Statistical rejection sampling (RSO): accept samples of policy * exp(score / beta)."""
    examples = _read_samples(files, output, reading)
    if max(len(example.responses) for example in examples) <= count:
        notice = t("All responses are accepted: no prompt has more than {n}. Give a smaller --count.", count)
        progress_console().print(notice, style="yellow", soft_wrap=True)
    _write_selection(selection.select_responses(examples, selection.make_rso_chooser(count, beta, seed), by), output)


@app.command()
@options.add_read_options
def pairs(
    files: Samples,
    output: options.Output,
    how: Annotated[
        str, typer.Option(help=t("Which responses to pair: {pairings}.", ", ".join(PAIRINGS)))
    ] = "first_round",
    seed: options.Seed = 0,
    by: By = None,
    **reading: Any,
) -> None:
    """Make pairs of a better and a worse response, for DPO and reward models. Ties are left out."""
    if how not in PAIRINGS:
        raise UserError(
            t("unknown pairing {how!r}", how), where="--how", fix=t("Known: {pairings}.", ", ".join(PAIRINGS))
        )
    examples = _read_samples(files, output, reading)
    advice = "The responses to each prompt have equal scores: sample more of them, or score them with a finer judge."
    if all(len(example.responses) < 2 for example in examples):
        advice = "Each prompt has one response: sample several, or give a file in which the same prompts have more."
    _write_selection(selection.build_preference_pairs(examples, how, seed, by), output, advice)


def _read_samples(
    files: Sequence[str], output: Path, reading: dict[str, Any], *, merge_by_prompt: bool = True
) -> Sequence[Example]:
    """Read the records. With `merge_by_prompt`, rows with the same prompt (from several models, say) are merged."""
    from preftune.distributed.world import require_one_process

    require_one_process("preftune select")
    if formats.require_writable_path(output).exists():
        raise UserError("the file already exists", where=str(output), fix="Remove it, or choose another --output.")
    examples = formats.read(list(files), **reading).examples
    if not merge_by_prompt:
        return examples
    merged = merge_records_by_prompt(examples)
    if merged is None:
        return examples
    progress_console().print(describe_merge(examples, merged), soft_wrap=True)
    return merged


def _write_selection(
    selected: SelectionResult,
    output: Path,
    advice: str = "The file has no responses: sample some with `preftune sample`.",
) -> None:
    """Write the records and print statistics of the selection. If nothing was kept, raise UserError with `advice`."""
    total = len(selected.before)
    kept = len(selected.after)
    if not selected.examples:
        raise UserError(t("none of {total} responses was kept", total + selected.unscored), fix=advice)
    formats.write(selected.examples, output)
    checkable = [
        example for example in selected.examples if example.reference_answer is not None and len(example.responses) == 1
    ]
    template = "kept {n} of {all} responses ({share:.0%}) in {records} records"
    lines = [t(template, kept, total, kept / total, len(selected.examples))]
    for line, scores in (("scores before: {figures}", selected.before), ("scores after: {figures}", selected.after)):
        statistics = {"mean": scores.mean(), "min": scores.min(), "median": np.median(scores), "max": scores.max()}
        lines.append(t(line, listed(t(key) + f" {value:.4g}" for key, value in statistics.items())))
    if checkable:
        correct = sum(final_answer(example, example.responses[0]) for example in checkable)
        accuracy = correct / len(checkable)
        lines.append(t("final answers: {n:.0f} of {all} are right ({share:.1%})", correct, len(checkable), accuracy))
    if selected.unscored:
        lines.append(t("ignored {n} responses without a score", selected.unscored))
    if selected.prompts_without:
        lines.append(t("{n} prompts have no response left", selected.prompts_without))
    progress_console().print(listed([*lines, f"[bold]{output}[/bold]"], "\n"), soft_wrap=True)
