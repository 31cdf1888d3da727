"""`preftune compare` and `preftune.compare`: models head to head on the same prompts."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from preftune.cli import options
from preftune.cli.api.data import Data
from preftune.cli.commands import command
from preftune.config.choices import Precision
from preftune.config.missing import must_exist
from preftune.errors import UserError
from preftune.language import listed, t
from preftune.text import read_text

if TYPE_CHECKING:
    from rich.table import Table

    from preftune.cli.api.before_after import BeforeAfter
    from preftune.cli.api.compare import Answers, Comparison
    from preftune.cli.api.models import Model

_JUDGE = (
    "A reward model, a rule or a .yaml file with a judge, which score each answer; or a language model (also https://HOST/v1#MODEL), which "
    "chooses between two answers. Without it you get the answers side by side, and the command that lets people judge them."
)


def compare(
    models: Sequence[Model],
    prompts: Data,
    judge: Any,
    *,
    output: str | Path = "runs/comparison",
    n: int = 1,
    temperature: float = 0.0,
    max_new_tokens: int = 256,
    seed: int = 0,
    question: str | None = None,
    max_length: int = 4096,
    precision: Precision = "auto",
    level: float = 0.95,
    **options: Any,
) -> Comparison:
    """Let models answer the same prompts, and let a judge say whose answers are better, as `preftune compare` does.

    `models` can also be files of answers. `judge` is a reward model, a rule or a reward function, which score each answer; or a language
    model (also "https://HOST/v1#MODEL"), which is asked to choose, in both orders. `question` is its question, with {prompt}, {a} and {b}.
    The same call continues after a stop, and nothing is done twice. `options` are those of `preftune.read`, and `documents`, a folder with
    what is known: what stands nowhere there is marked in the answers.

    output: Folder for answers, verdicts, figures and the page.
    n: Answers of each model to each prompt.
    max_length: Longest prompt and answer that a reward model reads, in tokens.
    """
    from preftune.cli.api.compare import answers, chooses, judged, require_judge
    from preftune.cli.api.errors import explained

    with explained():
        require_judge(judge, question)  # before the models answer
        sampling: dict[str, Any] = {"n": n, "temperature": temperature, "max_new_tokens": max_new_tokens, "seed": seed}
        found = answers(models, prompts, output=output, precision=precision, images=not chooses(judge), level=level, **sampling, **options)
        return judged(found, judge, Path(output), question=question, max_length=max_length, precision=precision, level=level)


@command(
    "preftune compare runs/dpo --prompts held-out --judge runs/reward/final",
    "preftune compare runs/sft/final runs/dpo/final --prompts held-out.jsonl --judge runs/reward/final",
    "preftune compare runs/sft/final runs/dpo/final --prompts held-out.jsonl --judge http://127.0.0.1:8000/v1#MODEL",
)
@options.like(compare)
@options.reads_data
def compare_command(
    models: Annotated[
        list[str],
        typer.Argument(
            metavar="MODEL MODEL...",
            help="Folders, Hub ids, https://HOST/v1#MODEL, or files of answers. Or the folder of one run: its model before and after.",
            show_default=False,
        ),
    ],
    prompts: Annotated[
        list[str],
        typer.Option(help="Files with the prompts; for a run also `held-out`, those that it held out.", show_default=False),
    ],
    judge: Annotated[str | None, typer.Option(help=_JUDGE, show_default=False)] = None,
    documents: Annotated[
        Path | None,
        typer.Option(help="Folder with what is known. What answers state and no text there says is marked.", show_default=False),
    ] = None,
    question: Annotated[
        Path | None, typer.Option(help="Text file with the question to a language model as judge, with {prompt}, {a} and {b}.")
    ] = None,
    language: options.Language = None,
    **given: Any,
) -> None:
    """Let models answer the same prompts, and see whose answers are better. A stopped command continues."""
    from preftune.data.held_out import HELD_OUT

    must_exist(model=models, judge=judge, data=[] if prompts == [HELD_OUT] else prompts)
    if question is not None and not question.is_file():
        raise UserError("no such file", where=str(question))
    from preftune.cli.api.before_after import before_and_after, is_run
    from preftune.cli.api.compare import answers
    from preftune.cli.console import results_console, say
    from preftune.evaluation.ability import ability, cost, remedy
    from preftune.evaluation.reports.versus import write_answers
    from preftune.judges.invented import summary
    from preftune.language import speaking

    given |= {"documents": documents} if documents else {}
    judging: dict[str, Any] = {name: given.pop(name) for name in ("max_length", "level")}
    judging["question"] = None if question is None else read_text(question)
    result, new = None, is_run(models)
    with speaking(language):
        if new:
            asked = None if prompts == [HELD_OUT] else prompts
            of_run = before_and_after(models[0], asked, judge, **judging, **given)
            say(about(of_run))
            if tested := ability(Path(models[0])):
                say(listed(filter(None, (cost(tested), remedy(tested))), " "))
            found, result = of_run.answers, of_run.comparison
        elif judge is None:
            found = answers(models, prompts, level=judging["level"], **given)
        else:
            result = compare(models, prompts, judge, **judging, **given)
            found = result.answers
        if found.invented:
            say(summary(found.invented.values(), found.names))
        for warning in hollow(found, new=new):
            say(warning)
        page = write_answers(given["output"], found.records, found.facts, found.missing) if result is None else result.page
    if result is not None:
        with speaking():
            console = results_console(highlight=False)
            console.print(table(result))
            if len(result.answers.names) > 2:
                console.print(ladder(result))
            for line in (*repr(result).splitlines(), about_judge(result)):
                console.print(line, soft_wrap=True, markup=False)
    say(t("All answers side by side: {page}", page))
    if result is None:
        say(t("Let people judge the answers:\n  preftune feedback add {files}\n  preftune app", " ".join(map(str, found.files))))


def hollow(found: Answers, *, new: bool) -> list[str]:
    """A warning for each model whose answers say nothing. The second may be the first after a training (`new`): do they now begin alike?"""
    from preftune.evaluation.texts import broken, misleading

    said = [[one.responses[side].text for one in found.records] for side in range(len(found.names))]
    if new:
        return [warning] if (warning := misleading(*said)) else []
    text = "{name}: {n} of {all} answers are empty or repeat themselves."
    return [t(text, name=name, n=count, all=len(texts)) for name, texts in zip(found.names, said, strict=True) if (count := broken(texts))]


def about(result: BeforeAfter) -> str:
    """What is known of a run before anybody has judged the new answers."""
    from preftune.evaluation.reports.words import interval, share

    lines = [t("{n} prompts left out: the model was trained on them.", result.left_out)] if result.left_out else []
    if result.leaning is not None:
        rate = result.leaning.agrees
        learned = "it learned more than length" if result.leaning.more_than_length.low > 0 else "it may have learned only length"
        text = (
            "On {n} comparisons by people that it was not trained on, the new model leans to the preferred response in {share} "
            "({interval}). Guessing gives 50%, always the longer response {longer}: {learned}."
        )
        between = interval(rate.low, rate.high, "accuracy")
        lines.append(t(text, rate.n, share(rate.value), between, share(result.leaning.longer), t(learned)))
    return listed(lines or [t("No judgement of people was held out of the training.")], "\n")


def table(result: Comparison) -> Table:
    """Every pair of models in one row."""
    from rich import box
    from rich.table import Table
    from rich.text import Text

    from preftune.evaluation.reports.words import interval, share

    caption = t("Win rates count a tie as half a win. The interval holds however often you look.")
    rows = Table(box=box.SIMPLE, caption=caption, caption_justify="left")
    rows.add_column(t("models"))
    between = t("{level:.0%} interval", result.standings.longer_wins.level)
    for name in (t("better"), t("tie"), t("worse"), t("win rate"), between, t("at equal length")):
        rows.add_column(name, justify="right")
    for duel in result.standings.duels:
        rate = duel.win_rate
        counts = (str(duel.wins), str(duel.ties), str(duel.losses))
        between = interval(rate.low, rate.high, "accuracy")
        pair = Text(t("{first} against {second}", duel.first, duel.second))
        rows.add_row(pair, *counts, share(rate.value), between, share(duel.equal_length.value))
    return rows


def ladder(result: Comparison) -> Table:
    """All models from the best to the worst; those that cannot be told apart share ranks."""
    from rich import box
    from rich.table import Table

    from preftune.evaluation.reports.words import fixed

    rows = Table(box=box.SIMPLE, caption=t("Models that cannot be told apart share ranks."), caption_justify="left")
    rows.add_column(t("model"))
    for name in (t("rank"), t("Elo points"), t("95% interval")):
        rows.add_column(name, justify="right")
    for one in result.standings.ladder.ratings:
        rank = f"{one.best_rank}" if one.best_rank == one.worst_rank else t("{first} to {last}", one.best_rank, one.worst_rank)
        rows.add_row(one.model, rank, fixed(one.points, 0), t("{low} to {high}", fixed(one.low, 0), fixed(one.high, 0)))
    return rows


def about_judge(result: Comparison) -> str:
    """What is known about the judge, as one line."""
    from preftune.evaluation.reports.versus import about_judge as rows_about

    rows = rows_about(result.standings, result.verdicts)
    return t("The judge: {rows}", listed((t("{name:a}: {value}", name, value) for name, _, value in rows), "; "))
