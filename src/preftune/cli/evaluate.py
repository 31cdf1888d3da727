"""`preftune evaluate` and `preftune.evaluate`: figures for a model on held-out data, as a table and as JSON."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from preftune.cli import options
from preftune.cli.api.data import Data, dataset, paths_of, rows_of
from preftune.cli.commands import command
from preftune.config.choices import Precision, SystemTurns
from preftune.config.missing import must_exist
from preftune.data import formats
from preftune.errors import UserError
from preftune.evaluation.reports.words import interval, quantity
from preftune.language import speaking, t

if TYPE_CHECKING:
    from rich.table import Table

    from preftune.cli.api.evaluation import Evaluation, PublicEvaluation
    from preftune.cli.api.models import Model
    from preftune.evaluation.held_out import EvaluationReport
    from preftune.evaluation.preferences import Figure


def evaluate(
    model: Model,
    data: Data,
    *,
    reference: Model | None = None,
    as_judge: bool = False,
    gold: str | None = None,
    eval_fraction: float | None = None,
    seed: int = 0,
    max_length: int = 1024,
    tokens_per_microbatch: int = 4096,
    precision: Precision = "fp32",
    level: float = 0.95,
    system: SystemTurns = "keep",
    format: str = "auto",
    columns: formats.Columns | None = None,
    on_error: formats.OnError = "auto",
    limit: int | None = None,
    facts: str | Path | None = None,
    suite: Literal["hhh", "answers", "public"] | None = None,
    n: int = 4,
    temperature: float = 0.7,
    max_new_tokens: int = 512,
    tools: Sequence[str | Callable[..., Any]] = (),
    environment: str | Callable[[], Any] | None = None,
    max_turns: int = 8,
    run_code: bool = False,
    more_than: float | None = None,
    output: str | Path | None = None,
) -> Evaluation | PublicEvaluation:
    """Evaluate a language model, a reward model or another judge on held-out data, as `preftune evaluate` does.

    A language model behind an API ("https://HOST/v1#MODEL") is always asked which response is better.

    reference: Compare the language model with this one, usually the one it was trained from.
    as_judge: Ask the language model which response is better, and compare its choices with people's.
    gold: A second judge: is Best-of-n with the reward model good for it too? DATA has several responses each.
    eval_fraction: DATA was used for training with this eval_fraction: use only the held-out prompts.
    seed: For --suite answers. With --eval-fraction: the seed of a run of release 82972ff or before.
    precision: bf16 is faster, but rounding can change the margin of a pair by 0.5 nats.
    suite: hhh: choose the right answer (files in BIG-bench's format). answers: sample answers to the prompts and measure them.
      public: DATA names tasks of lm-evaluation-harness, such as gsm8k.
    n: With --suite answers: answers to each prompt.
    temperature: With --suite answers: 0 = greedy decoding.
    max_new_tokens: With --suite answers: longest answer, in tokens.
    run_code: With --suite public: run the code that the model writes, as humaneval does, without a sandbox.
    more_than: End with an error unless the accuracy is surely higher; a pipeline then stops.
    output: Write the figures to this JSON file, with hashes of data and models.
    """
    if (tools or environment) and suite != "answers":
        raise UserError("only --suite answers lets the model answer", where="--tools" if tools else "--environment")
    if run_code and suite != "public":
        raise UserError("only --suite public has tasks that run the model's code", where="--run-code")
    if output is not None:
        _writable(Path(output))
    if more_than is not None and not (reference or as_judge or suite):
        _require_accuracy(os.fspath(model))
    from preftune.cli.api.errors import explained
    from preftune.cli.api.evaluation import Evaluation, PublicEvaluation
    from preftune.evaluation.held_out import EvaluationRequest

    rows = rows_of(data)
    names = tuple(paths_of(data)) if rows is None else (f"{len(rows)} rows",)
    reading: dict[str, Any] = {"format": format, "columns": columns, "on_error": on_error, "limit": limit}
    reading["facts"] = None if facts is None else str(facts)
    request = EvaluationRequest(
        model=os.fspath(model),
        data=names,
        reference=None if reference is None else os.fspath(reference),
        eval_fraction=eval_fraction,
        seed=seed,
        max_length=max_length,
        tokens_per_microbatch=tokens_per_microbatch,
        precision=precision,
        level=level,
        gold=gold,
        system=system,
        **reading,
    )
    report: Evaluation | PublicEvaluation
    with explained():
        if suite == "public":
            from preftune.evaluation.public import measure

            report = PublicEvaluation(**vars(measure(request.model, names, limit, level, run_code=run_code)))
        elif suite == "answers":
            from preftune.cli.api.answers import evaluate_answers

            settings: dict[str, Any] = {"n": n, "temperature": temperature, "max_new_tokens": max_new_tokens}
            settings |= {"tools": tools, "environment": environment, "max_turns": max_turns}
            report = Evaluation(**vars(evaluate_answers(request, names if rows is None else rows, **settings)))
        else:
            from preftune.evaluation import judging
            from preftune.runs.console import progress_console

            read = None if rows is None else dataset(rows, images=True, **reading)
            report = Evaluation(**vars(judging.evaluate(request, progress_console(), read, as_judge=as_judge)))
        if output is not None:
            _write(Path(output), report.plain())
    if more_than is not None:
        require(report.figures, more_than, level)
    return report


@command(
    "preftune evaluate runs/reward/final pairs.jsonl --eval-fraction 0.1",
    "preftune evaluate runs/dpo/final held-out.jsonl --reference runs/sft/final --output dpo.json",
)
@options.like(evaluate)
def evaluate_command(
    model: Annotated[
        str,
        typer.Argument(
            metavar="MODEL",
            help="A language model, a reward model, or another judge: a rule or a .yaml file.",
            show_default=False,
        ),
    ],
    data: Annotated[
        list[str],
        typer.Argument(metavar="DATA...", help="Held-out data: files, a directory or a Hub id.", show_default=False),
    ],
    tools: options.Tools = None,
    **given: Any,
) -> None:
    """Evaluate a model on held-out data."""
    from preftune.judges.rules import only_scores

    must_exist(model=None if only_scores(model) else model, data=() if given["suite"] == "public" else data)
    from preftune.cli.console import progress_console, results_console

    more_than = given.pop("more_than")
    if more_than is not None and not (given["reference"] or given["as_judge"] or given["suite"]):
        _require_accuracy(model)
    report, console = (
        evaluate(model, data, tools=tools.split(",") if tools else (), **given),
        results_console(highlight=False),
    )
    from preftune.cli.api.evaluation import Evaluation

    with speaking():
        if isinstance(report, Evaluation):
            for notice in report.notices:
                progress_console().print(notice, style="yellow", soft_wrap=True, markup=False)
            for line in sentences(report):
                console.print(line, soft_wrap=True, markup=False)
            console.print(table(report.figures, given["level"]))
        else:
            console.print(table(report.figures, given["level"], t("Measured by lm-evaluation-harness. n: questions.")))
    if given["output"]:
        console.print(t("Written to {output}", given["output"]), soft_wrap=True, markup=False)
    if more_than is not None:  # after the figures
        require(report.figures, more_than, given["level"])


def require(figures: Sequence[Figure], least: float, level: float) -> None:
    """Raise UserError unless the accuracy is surely above `least`, however often somebody trains and tries again."""
    from preftune.evaluation.verdict import sure_share

    right = next((figure.right for figure in figures if figure.key == "accuracy"), None)
    if right is None:
        raise UserError("this evaluation has no accuracy", where="--more-than")
    outcomes, questions = right
    found = sure_share(outcomes, questions.tolist(), level)
    if not found.low > least:
        ends = interval(found.low, found.high, "accuracy")
        what = t(
            "the accuracy is {value} ({ends}), not surely above {least:.0%}",
            quantity(found.value, "accuracy"),
            ends,
            least,
        )
        raise UserError(what, where="--more-than", fix="Train the model longer or on more pairs, or hold out more.")


def _require_accuracy(model: str) -> None:
    """Raise UserError before the evaluation of a language model by itself: only its change has an accuracy."""
    from preftune.judges.rules import only_scores
    from preftune.models import load

    if "://" not in model and not only_scores(model) and not load.is_reward_model(load.locate(model)):
        fix = "Add --reference, the model from before the training; or --as-judge."
        raise UserError("a language model by itself has no accuracy", where="--more-than", fix=fix)


def _write(output: Path, report: dict[str, Any]) -> None:
    from preftune.runs.durable import explained, replace_file

    with explained("writing the figures", output):
        replace_file(output, json.dumps(report, indent=1, ensure_ascii=False).encode())


def _writable(path: Path) -> None:
    """Check the output path before the evaluation starts."""
    if path.is_dir() or not path.absolute().parent.is_dir():
        what = "the output is a directory" if path.is_dir() else "its folder does not exist"
        raise UserError(what, where=str(path), fix="Give the name of a file in an existing folder.")


def sentences(report: EvaluationReport) -> list[str]:
    """What was evaluated, and how many records were left out and why."""
    from preftune.data.formats.identity import prompt_key
    from preftune.data.reasons import in_words

    data = report.records
    kind = {
        "reward": t("reward model"),
        "policy": t("language model"),
        "judge": t("judge"),
        "answers": t("its own answers"),
    }[report.kind]
    reference = t(", compared with {reference}", report.request.reference) if report.request.reference else ""
    prompts = len(set(map(prompt_key, data.examples)))
    lines = [
        *report.about_training,
        t(
            "{model} ({kind}){reference}, on {data}",
            report.request.model,
            kind,
            reference,
            ", ".join(report.request.data),
        ),
        t(
            "{rows} records ({format}), {n} used, with {prompts} different prompts",
            data.rows,
            data.format,
            len(data.tokenized),
            prompts,
        ),
    ]
    if report.without_pair:
        lines.append(t("  {n} have no preferred response: used only for perplexity and length", report.without_pair))
    for reason, count in data.dropped_by_reason().items():
        places = ", ".join(data.places(reason)[:3])
        lines.append(t("  {n} left out, {reason}{rest}", count, in_words(reason), f" ({places})" if places else ""))
    if data.truncated:
        lines.append(t("  {n} responses cut to --max-length", data.truncated))
    return lines


_CAPTION = t(
    "Intervals resample whole prompts. A tie counts as half right. n: pairs or responses. A dash: not defined for this data."
)


def table(found: Sequence[Figure], level: float, caption: str = _CAPTION) -> Table:
    """Every figure with its interval and a short explanation."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    figures = Table(box=box.SIMPLE, caption=caption, caption_justify="left")
    figures.add_column(t("figure"))
    for name in (t("value"), t("{level:g}% interval", 100 * level), "n"):
        figures.add_column(name, justify="right", no_wrap=True)
    for figure in found:
        estimate, title = figure.estimate, Text.assemble((t(figure.name), "bold"), "\n", (t(figure.about), "dim"))
        ends = interval(estimate.low, estimate.high, figure.unit)
        figures.add_row(title, quantity(estimate.value, figure.unit), ends, f"{estimate.n:,}")
    return figures
