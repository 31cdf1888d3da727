"""`preftune know` and `preftune.know`: what a model can answer, and records that teach it to say so where it cannot."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from preftune.cli import options
from preftune.cli.api.data import Data, Records, dataset, lines_of
from preftune.cli.commands import command
from preftune.config.choices import Precision
from preftune.config.missing import must_exist
from preftune.data import formats
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import t

if TYPE_CHECKING:
    from rich.table import Table

    from preftune.cli.api.models import Model
    from preftune.experiments.know.knowledge import Knowledge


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

    With `facts`, a folder with documents, what they say stands before each question, and the records teach the model to read it.
    `documents` is an earlier name. `options` are those of `preftune.read`.

    output: Folder for the answers and the records to learn from.
    """
    if temperature == 0:
        raise UserError("all answers to a question are the same at temperature 0", where="temperature", fix="Give 1.")
    import os
    from dataclasses import replace

    from preftune.cli.api.compare import answers_in, names_of, sampled
    from preftune.cli.api.errors import explained
    from preftune.data.facts import open_facts
    from preftune.data.held_out import about_training, unseen
    from preftune.experiments.know import knowledge
    from preftune.experiments.know.knowledge import LESSONS, QUESTIONS, Knowledge, Recalled
    from preftune.runs.durable import replace_file

    with explained():
        word, folder = os.fspath(model), Path(output)
        told = open_facts(facts or documents) if facts or documents else None
        asked = list(dataset(questions, prompts=True, facts=facts or documents, **options).examples)
        models, notes = [word], list(told.notices if told else ())
        if (Path(word) / "run.json").is_file():
            run = unseen(Path(word))
            models, fresh = [run.before, run.after], run.questions(asked)
            if not fresh:
                raise UserError(
                    "the model was trained on all of these questions", where="questions", fix="Give others."
                )
            if len(fresh) < len(asked):
                notes.append(t("{n} questions left out: the model was trained on them.", len(asked) - len(fresh)))
            asked = fresh
        notes += about_training(asked, word)
        settings = {"n": n, "temperature": temperature, "max_new_tokens": max_new_tokens, "seed": seed}
        names = names_of(models)

        def ask(word: str, name: str, questions: Sequence[Example]) -> list[Recalled]:
            given = answers_in(sampled(word, name, questions, folder / "answers", settings, precision), n)
            return [
                Recalled(replace(one, responses=given[key]), told)
                for one in questions
                if (key := formats.prompt_key(one)) in given
            ]

        recalled = {name: ask(word, name, asked) for word, name in zip(models, names, strict=True)}
        notes += knowledge.doubts(recalled)
        records = knowledge.lessons(recalled[names[0]]) if len(models) == 1 else []
        if records:
            formats.write(records, folder / LESSONS)
            notes.append(
                t(
                    "{n} records to learn from, for {methods}: {output}",
                    len(records),
                    "sft, dpo, knowpat",
                    folder / LESSONS,
                )
            )
        elif len(models) == 1:
            notes.append(t("There is nothing to learn from: the model knows none of these questions."))
        shares = {name: [one.shares for one in every] for name, every in recalled.items()}
        result = Knowledge(recalled, shares, Records(tuple(records)), notes)
        replace_file(folder / QUESTIONS, b"".join(lines_of(result.rows())))
        notes.append(t("What it knows of each question: {output}", folder / QUESTIONS))
        return result


@command(
    "preftune know questions.jsonl --model smollm2 --output runs/know",
    "preftune train dpo model=smollm2 data=runs/know/lessons.jsonl output=runs/honest",
    "preftune know questions.jsonl --model runs/honest --output runs/know",
    "preftune know questions.jsonl --model smollm2 --facts documents --output runs/reading",
)
@options.like(know)
@options.reads_data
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
    must_exist(model=model, data=questions)
    from preftune.cli.console import results_console, say

    found = know(questions, model, n=n, **given)
    results_console().print(table(found))
    for line in found.notes:
        say(line)


def table(found: Knowledge) -> Table:
    """What each model knows, and says as the documents do. For two models also the change with its interval, over the same questions."""
    import numpy as np
    from rich import box
    from rich.table import Table

    from preftune.evaluation.reports.words import interval, share
    from preftune.experiments.know.knowledge import misfit
    from preftune.statistics import paired_difference_ci

    rows = Table(box=box.SIMPLE)
    rows.add_column("")
    for name in (*found.recalled, *(["change, 95% interval"] if len(found.recalled) == 2 else [])):
        rows.add_column(name, justify="right")
    states = [Counter[str](one.state for one in every) for every in found.recalled.values()]
    titles = {"known": "questions known", "unsure": "questions unsure", "unknown": "questions unknown"}
    for state, title in titles.items():
        rows.add_row(t(title), *(str(count[state]) for count in states))
    titles = {
        "right": "answers right",
        "wrong": "answers wrong",
        "refused": "answers refused",
        "invented": "answers where there is none",
        "agree": "answers as in the documents",
    }
    for name, title in titles.items():
        values = [np.array([one[name] for one in every if name in one]) for every in found.shares.values()]
        if not values[0].size:
            continue
        cells = [share(float(one.mean())) for one in values]
        if len(values) == 2:
            change = paired_difference_ci(values[1], values[0])
            cells.append(interval(change.low, change.high, "accuracy"))
        rows.add_row(t(title), *cells)
    if any("right" in one for every in found.shares.values() for one in every):
        rows.add_row(t("confidence misses by"), *(share(misfit(every)) for every in found.recalled.values()))
    return rows
