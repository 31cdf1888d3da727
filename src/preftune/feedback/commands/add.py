"""`preftune feedback add`, `generate` and `import`: responses to be judged, also new ones of models, and judgements made elsewhere."""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from preftune.cli import options
from preftune.cli.console import say
from preftune.errors import UserError
from preftune.feedback.commands import PROJECT, Project, require
from preftune.language import listed, plural, t
from preftune.text import read_text

if TYPE_CHECKING:
    from preftune.data.records import Example


@options.reads_data
def add(
    context: typer.Context,
    files: Annotated[
        list[str], typer.Argument(metavar="FILE", help="Records with the responses to be judged.", show_default=False)
    ],
    project: Project = PROJECT,
    task: Annotated[str, typer.Option(help="Kind of task: pair, rank, rate, steps, spans, write or edit.")] = "pair",
    name: Annotated[str | None, typer.Option(help="Name of the task; the kind unless given.")] = None,
    overlap: Annotated[int, typer.Option(min=1, help="How many different annotators judge each question.")] = 1,
    gold: Annotated[
        bool, typer.Option(help="The records hold your own preferences: annotators are checked against them.")
    ] = False,
    guideline: Annotated[
        Path | None, typer.Option(help="Markdown file that annotators can read while they judge.")
    ] = None,
    informative: Annotated[
        bool, typer.Option(help="Give out the pairs in a random order, not in that of the files.")
    ] = False,
    strength: Annotated[bool, typer.Option(help="Ask how much better a response is (pair).")] = True,
    attributes: Annotated[
        str, typer.Option(help="What is rated, such as 'polite, correct' (rate; pair and rank too).")
    ] = "helpful, honest, harmless",
    scale: Annotated[int, typer.Option(help="The highest score; 1 is the lowest (rate).")] = 5,
    labels: Annotated[
        str, typer.Option(help="What the lowest and the highest score mean, such as 'poor, excellent' (rate).")
    ] = "",
    categories: Annotated[
        str, typer.Option(help="What can be marked in a text (spans).")
    ] = "irrelevant, wrong, incomplete",
    comments: Annotated[
        bool, typer.Option(help="Annotators may say what should be better, and correct an answer.")
    ] = False,
    **reading: Any,
) -> None:
    """Add responses to be judged: from `preftune sample`, or any format that Preftune reads.

    Responses of several files to the same prompt are compared with each other. For a task that exists, the options that you give change it.
    """
    require("sqlalchemy")
    from preftune.data import formats
    from preftune.data.formats.files import sources
    from preftune.data.formats.recognise import OnlyPrompts
    from preftune.feedback import pictures
    from preftune.feedback.database import open_database
    from preftune.feedback.kinds import kind_of, names_in
    from preftune.feedback.tasks import extend, items_of, merged, together

    kind_of(task)
    text = None if guideline is None else read_text(guideline)
    read = formats.read_prompts if task == "write" else formats.read
    ready, unseen = Path(tempfile.mkdtemp(prefix="preftune-")), dict[str, str]()
    context.call_on_close(lambda: shutil.rmtree(ready, ignore_errors=True))
    tables = []
    for file in sources(files):
        table, problems = pictures.beside(file, ready)
        tables.append(table)
        unseen |= problems
    try:
        found = pictures.without_unseen(read(tables, images="named", **reading), unseen)
    except OnlyPrompts as error:
        fix = "Let a model answer them: preftune feedback generate FILE --model MODEL. Or let people write answers: --task write"
        raise UserError(error.what, where=error.where, fix=fix) from None
    for line in found.account.lines():
        say(line)
    for line in found.losses():
        say(line)
    examples = found.examples if gold else merged(found.examples) if len(files) > 1 else together(found.examples, task)
    rows = list(items_of(examples, task))
    if gold:
        rows = [one._replace(gold=own_judgement(example, task)) for one, example in zip(rows, examples, strict=True)]
    given = lambda option: (
        getattr(context.get_parameter_source(option), "name", "") != "DEFAULT"
    )  # a task keeps its other settings
    asked: dict[str, Any] = {"informative": informative, "strength": strength, "scale": scale, "comments": comments}
    asked |= {"attributes": names_in(attributes), "labels": names_in(labels), "categories": names_in(categories)}
    options = {option: value for option, value in asked.items() if given(option)}
    engine = open_database(project)
    pictures.store(engine, ready)
    added = extend(
        engine,
        name or task,
        task,
        rows,
        overlap=overlap if given("overlap") else None,
        options=options,
        guideline=text,
        source=", ".join(Path(file).name for file in files),
    )
    judges = plural("{n} annotator judges each", "{n} annotators judge each", added.overlap)
    line = plural("{n} question added to {project}", "{n} questions added to {project}", added.new, project)
    say(line + (t(", {n} were there already", added.known) if added.known else "") + t("; {judges}.", judges))
    if added.equal:
        say(t("{n} left out: all answers are equal, so there is nothing to choose.", added.equal))
    if added.changed:
        say(t("Changed for the whole task: {changed}.", ", ".join(added.changed)))


def import_judgements(
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE",
            help="Judgements of people with their names, and the settings of the tool: CONFIG.xml of Label Studio, config.yaml of Potato.",
            show_default=False,
        ),
    ],
    project: Project = PROJECT,
    name: Annotated[str | None, typer.Option(help="Name of the task; that of the first file unless given.")] = None,
    limit: Annotated[int | None, typer.Option(min=1, help="Read at most so many rows of each file.")] = None,
    columns: options.Columns = None,
) -> None:
    """Add judgements that people made elsewhere: a table, Label Studio, Argilla, Potato, or any format that Preftune reads."""
    require("sqlalchemy")
    from preftune.feedback import pictures
    from preftune.feedback.database import open_database
    from preftune.feedback.importers.read import read_judgements
    from preftune.feedback.imports import add_judged

    with tempfile.TemporaryDirectory(prefix="preftune-") as ready:
        found = read_judgements(files, limit, columns, Path(ready))
        engine = open_database(project)
        pictures.store(engine, Path(ready))
    for line in (*found.account.lines(), *found.notes):
        say(line)
    new, known = add_judged(
        engine,
        name or Path(files[0]).resolve().name.partition(".")[0],
        found.judged,
        ", ".join(Path(file).name for file in files),
    )
    people = len({one.annotator.casefold() for one in found.judged})
    parts = [t("{new} judgements of {people} annotators added to {project}", new, people, project)]
    parts += [t("{n} were there already", known)] if known else []
    if reasons := found.left_out:
        parts.append(
            t(
                "{n} left out ({reasons})",
                reasons.total(),
                listed(t(reason) + f": {n}" for reason, n in reasons.most_common()),
            )
        )
    say(listed(parts) + t("; {n} read", len(found.judged) + reasons.total()))


def own_judgement(example: Example, kind: str) -> dict[str, Any]:
    """What the record's own ranks, scores or comparisons say, as a judgement."""
    from preftune.data.formats.order import ordering

    scores = [one for one in ordering(example) if one is not None]
    if (
        kind not in ("pair", "rank")
        or len(example.responses) > (2 if kind == "pair" else 9)
        or len(scores) < len(example.responses)
    ):
        fix = "Give records with two ranked responses for --task pair, or up to nine for --task rank."
        raise UserError("no preference of your own to check annotators against", where=example.where, fix=fix)
    best = max(scores)
    if kind == "pair":
        return {"winner": None if scores[0] == scores[1] else scores.index(best), "both_bad": False, "strength": None}
    return {"ranks": [1 + sum(other > one for other in scores) for one in scores]}


@options.reads_data
def generate(
    questions: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE", help="Questions: a text file with one on each line, or any table.", show_default=False
        ),
    ],
    model: Annotated[
        list[str],
        typer.Option(
            help="One or two models: a folder, a Hub id, smollm2, or https://HOST/v1#MODEL.", show_default=False
        ),
    ],
    project: Project = PROJECT,
    name: Annotated[str, typer.Option(help="Name of the task.")] = "answers",
    overlap: Annotated[int, typer.Option(min=1, help="How many different annotators judge each pair.")] = 1,
    n: Annotated[
        int | None,
        typer.Option(
            "-n", min=1, help="Answers of each model. Default: two of one model, else one.", show_default=False
        ),
    ] = None,
    second: Annotated[bool, typer.Option("--second", help="Each question has an answer: write one more.")] = False,
    temperature: options.Temperature = 0.8,
    max_new_tokens: options.MaxNewTokens = 512,
    seed: options.Seed = 0,
    precision: options.Precision = "auto",
    output: Annotated[Path, typer.Option(help="Folder that keeps the answers.")] = Path("runs/answers"),
    **reading: Any,
) -> None:
    """Let one or two models answer your questions, and let people judge the answers. A stopped command continues."""
    require("sqlalchemy")
    from preftune.cli.api.compare import names_of, sampled
    from preftune.cli.api.data import dataset
    from preftune.data import formats
    from preftune.evaluation.reports import side_by_side
    from preftune.feedback.database import open_database
    from preftune.feedback.tasks import extend, items_of, merged, without_equal

    count = n or (2 if len(model) == 1 and not second else 1)
    if len(model) * count + second < 2:
        raise UserError("a pair needs two answers", where="-n", fix="Leave -n out, or give a second --model.")
    if count > 1 and temperature == 0:
        raise UserError(
            "several answers to a question are all the same at temperature 0", where="--temperature", fix="Give 0.8."
        )
    names, given = names_of(model), dataset(questions, prompts=not second, **reading).examples
    asked = [replace(one, responses=()) for one in given] if second else given
    engine = open_database(project)
    side_by_side.write(output, names, asked, finished=False)
    settings = {"n": count, "temperature": temperature, "max_new_tokens": max_new_tokens, "seed": seed}
    files = [
        str(sampled(word, short, asked, output / side_by_side.FOLDER, settings, precision))
        for word, short in zip(model, names, strict=True)
    ]
    written = [*(given if second else ()), *formats.read(files, on_error="skip").examples]
    pairs, equal = without_equal(items_of(merged(written), "pair"), "pair")
    if not pairs:
        raise UserError(
            "all answers to the same question are equal, so there is nothing to judge", fix="Raise --temperature."
        )
    added = extend(engine, name, "pair", pairs, overlap=overlap)
    left_out = t(", {n} left out, as both answers were equal", equal) if equal else ""
    line = plural(
        "{n} pair of answers added to {project}", "{n} pairs of answers added to {project}", added.new, project
    )
    say(line + left_out + t(". Judge them: preftune app"))
