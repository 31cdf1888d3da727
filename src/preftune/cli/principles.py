"""The commands `preftune revise` and `preftune label`: constitutional AI and RLAIF, from a file of principles."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from preftune.cli.common import options
from preftune.cli.common.commands import command
from preftune.language import t

if TYPE_CHECKING:
    from preftune.data.formats import Dataset

_MODEL_OPTION = typer.Option(
    help="A folder, a Hub id, smollm2, or https://HOST/v1#MODEL for an OpenAI-compatible API.", show_default=False
)
_PRINCIPLES_OPTION = typer.Option(
    "--principles", help="File of principles, such as recipes/principles.yml.", show_default=False
)


@command("preftune revise prompts.jsonl --model smollm2 --principles recipes/principles.yml --output revised.jsonl")
@options.add_read_options
def revise(
    files: Annotated[
        list[str],
        typer.Argument(metavar="FILE...", help="Prompts; responses in these files are ignored.", show_default=False),
    ],
    model: Annotated[str, _MODEL_OPTION],
    principles: Annotated[Path, _PRINCIPLES_OPTION],
    output: options.Output,
    rounds: Annotated[int, typer.Option(min=1, help="Rounds of critique and revision.")] = 2,
    temperature: options.Temperature = 0.7,
    max_new_tokens: options.MaxNewTokens = 256,
    seed: options.Seed = 0,
    precision: options.Precision = "auto",
    **reading: Any,
) -> None:
    """Have a model critique and revise responses by principles (constitutional AI). A stopped command continues."""
    from preftune.cli.common.console import progress_console
    from preftune.config.principles import load_principles
    from preftune.data import formats
    from preftune.errors import UserError
    from preftune.judges.completion import summarize_incomplete_replies
    from preftune.judges.principles.chat import open_chat
    from preftune.judges.principles.revise import critique_and_revise as run
    from preftune.sampling.journal import open_partial_journal, reject_existing_file, work_through
    from preftune.sampling.sampling import SamplingParams

    constitution = load_principles(principles)
    sampling = SamplingParams(max_new_tokens, temperature)
    reject_existing_file(formats.require_writable_path(output))
    data = _read_in_one_process(formats.read_prompts, files, **reading)
    header = {"revisions": rounds, "seed": seed, "temperature": temperature, "max_new_tokens": max_new_tokens}
    header |= _describe_inputs(data, model, principles)
    console = progress_console()
    with (
        open_partial_journal(output, header) as journal,
        open_chat(model, sampling, precision=precision, console=console) as chat,
    ):
        revise_all = functools.partial(run, data.examples, chat, constitution, rounds, journal, seed=seed)
        records = work_through(revise_all, console, "answers", len(data.examples) * (2 * rounds + 1))
        revised = [record for record in records if len(record.responses) > 1]
        reasons = summarize_incomplete_replies(line.get("why", "") for line in journal.samples())
        if not revised:
            raise UserError(
                t("no record has a whole revision: of the model's answers {reasons}", reasons),
                where=_get_annotator_name(model),
                fix="Raise --max-new-tokens, or choose another model.",
            )
        formats.write(revised, output)
    dropped = ""
    if len(revised) < len(records):
        dropped = t("; left out: {n}", len(records) - len(revised))
    incomplete = ""
    if reasons:
        incomplete = t("; answers that are not whole: {reasons}", reasons)
    template = "[bold]{output}[/bold]: {n} records, the last revision ranked first{dropped}{answers}"
    console.print(t(template, output, len(revised), dropped, incomplete), soft_wrap=True)


@command("preftune label samples.jsonl --model smollm2 --principles recipes/principles.yml --output labelled.jsonl")
@options.add_read_options
def label(
    files: Annotated[
        list[str],
        typer.Argument(metavar="FILE...", help="Records with two or more responses each.", show_default=False),
    ],
    output: options.Output,
    model: Annotated[str | None, _MODEL_OPTION] = None,
    principles: Annotated[Path | None, _PRINCIPLES_OPTION] = None,
    by_people: Annotated[
        bool,
        typer.Option(
            "--by-people",
            help="Write the questions with the answers that people gave: data that teaches a model to judge.",
        ),
    ] = False,
    eval_fraction: Annotated[
        float | None,
        typer.Option(
            min=0,
            max=1,
            help="With --by-people: leave out the prompts that `preftune evaluate` uses with this --eval-fraction.",
        ),
    ] = None,
    clamp: Annotated[
        float, typer.Option(min=0, max=0.5, help="Keep probabilities this far from 0 and 1; 0.4 after reasoning.")
    ] = 0.0,
    one_order: Annotated[
        bool,
        typer.Option(
            "--one-order", help="Ask about each pair once, in a random order: half the questions, noisier labels."
        ),
    ] = False,
    seed: options.Seed = 0,
    precision: options.Precision = "auto",
    **reading: Any,
) -> None:
    """Have a model choose between responses by written principles (RLAIF). A stopped command continues.

    Every pair is asked in both orders, and the mean probability becomes a soft label for reward models and DPO.
    """
    from preftune.errors import UserError

    if by_people:
        _write_judge_training_data(files, output, eval_fraction, reading)
        return
    if eval_fraction is not None:
        raise UserError("only --by-people leaves prompts out", where="--eval-fraction")
    if model is None or principles is None:
        what = "--model is missing" if model is None else "--principles is missing"
        raise UserError(what, fix="Or write --by-people: then no model is asked.")
    from preftune.cli.common.console import progress_console
    from preftune.config.principles import load_principles
    from preftune.data import formats
    from preftune.judges.principles.chat import open_chat
    from preftune.judges.principles.label import label_preferences as run
    from preftune.sampling.journal import open_partial_journal, reject_existing_file, work_through
    from preftune.sampling.sampling import SamplingParams

    constitution = load_principles(principles)
    reject_existing_file(formats.require_writable_path(output))
    data = _read_in_one_process(formats.read, files, **reading)
    pair_count = sum(math.comb(len(example.responses), 2) for example in data.examples)
    if not pair_count:
        raise UserError(
            "no record has two responses to compare",
            where=files[0],
            fix="Sample several with `preftune sample MODEL -n 4`.",
        )
    console = progress_console()
    header = {"labels": 1, "seed": seed, "one_order": one_order, **_describe_inputs(data, model, principles)}
    with (
        open_partial_journal(output, header) as journal,
        open_chat(model, SamplingParams(512, 0.0), precision=precision, console=console) as chat,
    ):
        settings: dict[str, Any] = {
            "name": _get_annotator_name(model),
            "clamp": clamp,
            "both_orders": not one_order,
            "seed": seed,
        }
        label_all = functools.partial(run, data.examples, chat, constitution, journal, **settings)
        result = work_through(label_all, console, "questions", pair_count if one_order else 2 * pair_count)
        if not result.examples:
            raise UserError(
                "the model answered none of the questions with (A) or (B)", where=model, fix="Change `comparison`."
            )
        formats.write(result.examples, output)
    unclear = ""
    if result.unclear:
        unclear = t(", {n} without a clear answer", result.unclear)
    orders = t("each pair was asked in one order only" if one_order else "both orders are averaged")
    bias = t("(A) was preferred in {share:.0%} of the answers; {orders}", result.prefers_first, orders)
    template = "[bold]{output}[/bold]: {pairs} pairs labelled{unclear}; {bias}"
    console.print(t(template, output, result.pairs - result.unclear, unclear, bias), soft_wrap=True)


def _write_judge_training_data(
    files: list[str], output: Path, eval_fraction: float | None, reading: dict[str, Any]
) -> None:
    """Write the judge's questions with the annotators' choices as answers: training data for an LLM judge."""
    from preftune.cli.common.console import progress_console
    from preftune.data import formats
    from preftune.data.held_out import split_examples
    from preftune.errors import UserError
    from preftune.evaluation.outcomes import build_judge_training_examples

    examples = _read_in_one_process(formats.read, files, **reading).examples
    records = build_judge_training_examples(split_examples(examples, eval_fraction)[0] if eval_fraction else examples)
    if not records:
        raise UserError("no record has two responses of which people prefer one", where=files[0])
    formats.write(records, output)
    advice = t("Learn them with `preftune train sft`, or with `preftune train grpo ... judge=final_answer`.")
    progress_console().print(
        t("[bold]{output}[/bold]: {n} questions, each pair in both orders. {how}", output, len(records), advice),
        soft_wrap=True,
    )


def _read_in_one_process(read: Callable[..., Dataset], files: list[str], **options: Any) -> Dataset:
    from preftune.distributed.world import require_one_process

    require_one_process("this command")
    return read(files, **options)


def _get_annotator_name(model: str) -> str:
    """Return the model's name as an annotator, without the API's address and the variable that holds its key."""
    return model.partition("#")[2].partition(",")[0] if "://" in model else model


def _describe_inputs(data: Dataset, model: str, principles: Path) -> dict[str, Any]:
    """Return the inputs that the answers depend on. Partial results are resumed only if these match."""
    from preftune.runs.manifest import without_secrets
    from preftune.utils.durable import file_sha256

    address = without_secrets(model.partition(",")[0])
    return {"data": data.sha256, "model": address, "records": len(data.examples), "principles": file_sha256(principles)}
