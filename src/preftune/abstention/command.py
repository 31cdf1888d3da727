"""The `preftune know` command and the `preftune.know` function: measure knowledge and write abstention data."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from preftune.api.data import Data, Records, encode_json_lines, read_dataset
from preftune.cli.common import options
from preftune.cli.common.commands import command
from preftune.config.choices import Precision
from preftune.config.missing import check_paths_exist
from preftune.data import formats
from preftune.errors import UserError
from preftune.language import t

if TYPE_CHECKING:
    from rich.table import Table

    from preftune.abstention.knowledge import Knowledge
    from preftune.api.models import Model


def know(
    questions: Data,
    model: Model,
    *,
    facts: str | Path | None = None,
    documents: str | Path | None = None,
    output: str | Path = "runs/know",
    n: int = 8,
    temperature: float = 1.0,
    max_new_tokens: int = 48,
    seed: int = 0,
    precision: Precision = "auto",
    **options: Any,
) -> Knowledge:
    """Find out what a model knows, as `preftune know` does: it answers each question `n` times.

    With `facts`, a folder of documents, retrieved passages precede each question (RAG), and the records teach the model
    to ground its answers in them. `documents` is a legacy name for it. `options` are those of `preftune.read`.

    output: Folder for the answers and the records to learn from.
    """
    if temperature == 0:
        raise UserError("all answers to a question are the same at temperature 0", where="temperature", fix="Give 1.")
    import os
    from dataclasses import replace

    from preftune.abstention import knowledge
    from preftune.abstention.knowledge import QUESTIONS_FILE, TRAINING_DATA_FILE, Knowledge, QuestionProbe
    from preftune.api.compare import read_answers, sample_answers_to_file, shorten_model_names
    from preftune.api.errors import translate_errors
    from preftune.data.held_out import describe_contamination, find_unseen_records
    from preftune.data.retrieval import open_retriever
    from preftune.utils.durable import write_atomically

    with translate_errors():
        location = os.fspath(model)
        folder = Path(output)
        source = facts or documents
        retriever = open_retriever(source) if source else None
        examples = list(read_dataset(questions, prompts=True, facts=source, **options).examples)
        models = [location]
        notes: list[str] = []
        if retriever:
            notes += retriever.notices
        if (Path(location) / "run.json").is_file():
            run = find_unseen_records(Path(location))
            models = [run.before, run.after]
            untrained = run.questions(examples)
            if not untrained:
                raise UserError(
                    "the model was trained on all of these questions", where="questions", fix="Give others."
                )
            if len(untrained) < len(examples):
                notes.append(
                    t("{n} questions left out: the model was trained on them.", len(examples) - len(untrained))
                )
            examples = untrained
        notes += describe_contamination(examples, location)
        settings = {"n": n, "temperature": temperature, "max_new_tokens": max_new_tokens, "seed": seed}
        names = shorten_model_names(models)

        def probe(model_location: str, name: str) -> list[QuestionProbe]:
            responses = read_answers(
                sample_answers_to_file(model_location, name, examples, folder / "answers", settings, precision), n
            )
            probes = []
            for example in examples:
                key = formats.prompt_key(example)
                if key in responses:
                    probes.append(QuestionProbe(replace(example, responses=responses[key]), retriever))
            knowledge.check_groundedness(probes)
            return probes

        recalled = {name: probe(model_location, name) for model_location, name in zip(models, names, strict=True)}
        notes += knowledge.iter_warnings(recalled)
        records = knowledge.build_abstention_data(recalled[names[0]]) if len(models) == 1 else []
        if records:
            file = folder / TRAINING_DATA_FILE
            formats.write(records, file)
            notes.append(
                t("{n} records to learn from, for {methods}: {output}", len(records), "sft, dpo, knowpat", file)
            )
        elif len(models) == 1:
            notes.append(t("There is nothing to learn from: the model knows none of these questions."))
        shares = {}
        for name, probes in recalled.items():
            shares[name] = [question.shares for question in probes]
        result = Knowledge(recalled, shares, Records(tuple(records)), notes)
        write_atomically(folder / QUESTIONS_FILE, b"".join(encode_json_lines(result.rows())))
        notes.append(t("What it knows of each question: {output}", folder / QUESTIONS_FILE))
        return result


@command(
    "preftune know questions.jsonl --model smollm2 --output runs/know",
    "preftune train dpo model=smollm2 data=runs/know/lessons.jsonl output=runs/honest",
    "preftune know questions.jsonl --model runs/honest --output runs/know",
    "preftune know questions.jsonl --model smollm2 --facts documents --output runs/reading",
)
@options.add_options_from(know)
@options.add_read_options
def know_command(
    questions: Annotated[
        list[str],
        typer.Argument(
            metavar="QUESTIONS",
            help="Questions, best with a `reference_answer`: a text file or any table.",
            show_default=False,
        ),
    ],
    model: Annotated[
        str, typer.Option(help="A model; or the folder of a run, for its model before and after.", show_default=False)
    ],
    n: Annotated[int, typer.Option("-n", min=2, help="Answers to each question.")],
    **given: Any,
) -> None:
    """Find out what a model knows, and write records that teach it to say "I don't know" where it does not.

    With --facts it can read the answers in your documents, and the records teach it to do so.
    """
    check_paths_exist(model=model, data=questions)
    from preftune.cli.common.console import print_result, results_console

    result = know(questions, model, n=n, **given)
    results_console().print(build_results_table(result))
    for line in result.notes:
        print_result(line)


def build_results_table(found: Knowledge) -> Table:
    """Tabulate each model's accuracy, abstention and groundedness. For two models, add the paired change's interval."""
    import numpy as np
    from rich import box
    from rich.table import Table

    from preftune.abstention.knowledge import compute_calibration_error
    from preftune.evaluation.reports.formatting import format_interval, format_percent
    from preftune.statistics import paired_difference_ci

    rows = Table(box=box.SIMPLE)
    rows.add_column("")
    for name in found.recalled:
        rows.add_column(name, justify="right")
    if len(found.recalled) == 2:
        rows.add_column("change, 95% interval", justify="right")
    state_counts = []
    for probes in found.recalled.values():
        state_counts.append(Counter[str](probe.state for probe in probes))
    titles = {"known": "questions known", "unsure": "questions unsure", "unknown": "questions unknown"}
    for state, title in titles.items():
        rows.add_row(t(title), *(str(counts[state]) for counts in state_counts))
    titles = {
        "right": "answers right",
        "wrong": "answers wrong",
        "refused": "answers refused",
        "invented": "answers where there is none",
        "agree": "answers as in the documents",
    }
    for name, title in titles.items():
        values = [np.array(_collect_rates(per_question, name)) for per_question in found.shares.values()]
        if not values[0].size:
            continue
        cells = [format_percent(float(rates.mean())) for rates in values]
        if len(values) == 2:
            change = paired_difference_ci(values[1], values[0])
            cells.append(format_interval(change.low, change.high, "accuracy"))
        rows.add_row(t(title), *cells)
    if any(_collect_rates(per_question, "right") for per_question in found.shares.values()):
        rows.add_row(
            t("confidence misses by"),
            *(format_percent(compute_calibration_error(probes)) for probes in found.recalled.values()),
        )
    return rows


def _collect_rates(per_question: Sequence[Mapping[str, float]], name: str) -> list[float]:
    """Return the rate `name` of every question that has it."""
    return [rates[name] for rates in per_question if name in rates]
