"""`preftune feedback add`, `generate` and `import`: add responses to annotate, sample new ones, import annotations."""

from __future__ import annotations

import shutil
import tempfile
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from preftune.app.commands import PROJECT, Project
from preftune.cli.common import options
from preftune.cli.common.console import print_result
from preftune.errors import UserError
from preftune.feedback.requirements import require_packages
from preftune.language import listed, plural, t
from preftune.text import read_text

if TYPE_CHECKING:
    from preftune.data.records import Example


@options.add_read_options
def add(
    context: typer.Context,
    files: Annotated[
        list[str], typer.Argument(metavar="FILE", help="Records with the responses to annotate.", show_default=False)
    ],
    project: Project = PROJECT,
    task: Annotated[
        str, typer.Option(help="Kind of task: pair, rank, rate, thumbs, steps, spans, write or edit.")
    ] = "pair",
    name: Annotated[str | None, typer.Option(help="Name of the task; the kind unless given.")] = None,
    overlap: Annotated[int, typer.Option(min=1, help="How many different annotators label each item.")] = 1,
    gold: Annotated[
        bool, typer.Option(help="The records hold your own preferences: annotators are checked against them.")
    ] = False,
    guideline: Annotated[
        Path | None, typer.Option(help="Markdown file with the annotation guideline that annotators see.")
    ] = None,
    informative: Annotated[
        bool, typer.Option(help="Assign the pairs in random order instead of the order of the files.")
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
    """Add responses to annotate: from `preftune sample`, or in any format that Preftune reads.

    Responses to the same prompt in different files are compared. If the task exists, the options you give update it.
    """
    require_packages("sqlalchemy")
    from preftune.data import formats
    from preftune.data.formats.files import resolve_sources
    from preftune.data.formats.recognise import OnlyPrompts
    from preftune.feedback import images
    from preftune.feedback.database import open_database
    from preftune.feedback.kinds import get_task_kind, split_names
    from preftune.feedback.tasks import examples_to_items, extend_task, group_for_comparison, merge_by_prompt

    get_task_kind(task)
    text = None if guideline is None else read_text(guideline)
    read = formats.read_prompts if task == "write" else formats.read
    ready = Path(tempfile.mkdtemp(prefix="preftune-"))
    image_problems: dict[str, str] = {}
    context.call_on_close(lambda: shutil.rmtree(ready, ignore_errors=True))
    tables = []
    for file in resolve_sources(files):
        table, problems = images.resolve_local_images(file, ready)
        tables.append(table)
        image_problems |= problems
    try:
        dataset = images.drop_records_with_broken_images(read(tables, images="named", **reading), image_problems)
    except OnlyPrompts as error:
        fix = (
            "Let a model answer them: preftune feedback generate FILE --model MODEL. "
            "Or let people write answers: --task write"
        )
        raise UserError(error.what, where=error.where, fix=fix) from None
    for line in dataset.account.lines():
        print_result(line)
    for line in dataset.losses():
        print_result(line)
    if gold:
        examples = list(dataset.examples)
    elif len(files) > 1:
        examples = merge_by_prompt(dataset.examples)
    else:
        examples = group_for_comparison(dataset.examples, task)
    rows = list(examples_to_items(examples, task))
    if gold:
        rows = [
            item._replace(gold=build_gold_annotation(example, task))
            for item, example in zip(rows, examples, strict=True)
        ]
    all_options: dict[str, Any] = {
        "informative": informative,
        "strength": strength,
        "scale": scale,
        "comments": comments,
        "attributes": split_names(attributes),
        "labels": split_names(labels),
        "categories": split_names(categories),
    }
    # An existing task keeps the settings that are not on the command line.
    options = {option: value for option, value in all_options.items() if _is_given(context, option)}
    engine = open_database(project)
    images.store_images(engine, ready)
    added = extend_task(
        engine,
        name or task,
        task,
        rows,
        overlap=overlap if _is_given(context, "overlap") else None,
        options=options,
        guideline=text,
        source=", ".join(Path(file).name for file in files),
    )
    per_item = plural("{n} annotator judges each", "{n} annotators judge each", added.overlap)
    line = plural("{n} question added to {project}", "{n} questions added to {project}", added.new, project)
    if added.known:
        line += t(", {n} were there already", added.known)
    print_result(line + t("; {judges}.", per_item))
    if added.equal:
        print_result(t("{n} left out: all answers are equal, so there is nothing to choose.", added.equal))
    labelled = sum(len(example.responses) == 1 and example.responses[0].label is not None for example in examples)
    if labelled:
        print_result(t("The {n} thumbs in the files were not added. To keep them: preftune feedback import", labelled))
    if added.changed:
        print_result(t("Changed for the whole task: {changed}.", ", ".join(added.changed)))


def _is_given(context: typer.Context, option: str) -> bool:
    """Return whether the user set an option, rather than leaving it at its default."""
    return getattr(context.get_parameter_source(option), "name", "") != "DEFAULT"


def import_judgements(
    files: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE",
            help="Annotations with annotator names, and the tool's settings: "
            "Label Studio's CONFIG.xml or Potato's config.yaml.",
            show_default=False,
        ),
    ],
    project: Project = PROJECT,
    name: Annotated[str | None, typer.Option(help="Name of the task; that of the first file unless given.")] = None,
    limit: Annotated[int | None, typer.Option(min=1, help="Read at most so many rows of each file.")] = None,
    columns: options.Columns = None,
) -> None:
    """Import existing feedback: a table, Label Studio, Argilla, Potato, Open WebUI, LibreChat and other formats."""
    require_packages("sqlalchemy")
    from preftune.feedback import images
    from preftune.feedback.database import open_database
    from preftune.feedback.importers.chats import import_chat_export, read_chat_export
    from preftune.feedback.importers.read import read_annotation_files
    from preftune.feedback.imports import import_annotations

    chats = read_chat_export(files, limit)
    if chats is not None:
        result = import_chat_export(open_database(project), chats)
        print_result(t("{source}: {text}", chats.tool, result.sentence))
        return
    with tempfile.TemporaryDirectory(prefix="preftune-") as ready:
        imported = read_annotation_files(files, limit, columns, Path(ready))
        engine = open_database(project)
        images.store_images(engine, Path(ready))
    for line in (*imported.account.lines(), *imported.notes):
        print_result(line)
    new, known = import_annotations(
        engine,
        name or Path(files[0]).resolve().name.partition(".")[0],
        imported.judged,
        ", ".join(Path(file).name for file in files),
    )
    people = len({annotation.annotator.casefold() for annotation in imported.judged})
    parts = [t("{new} judgements of {people} annotators added to {project}", new, people, project)]
    if known:
        parts.append(t("{n} were there already", known))
    dropped = imported.left_out
    if dropped:
        reasons = listed(t(reason) + f": {n}" for reason, n in dropped.most_common())
        parts.append(t("{n} left out ({reasons})", dropped.total(), reasons))
    print_result(listed(parts) + t("; {n} read", len(imported.judged) + dropped.total()))


def build_gold_annotation(example: Example, kind: str) -> dict[str, Any]:
    """Convert a record's ranks, scores or comparisons to the gold annotation of its item."""
    from preftune.data.formats.order import response_quality_values

    scores = [score for score in response_quality_values(example) if score is not None]
    max_responses = 2 if kind == "pair" else 9
    if kind not in ("pair", "rank") or len(example.responses) > max_responses or len(scores) < len(example.responses):
        fix = "Give records with two ranked responses for --task pair, or up to nine for --task rank."
        raise UserError("no preference of your own to check annotators against", where=example.where, fix=fix)
    best = max(scores)
    if kind == "pair":
        return {"winner": None if scores[0] == scores[1] else scores.index(best), "both_bad": False, "strength": None}
    return {"ranks": [1 + sum(other > score for other in scores) for score in scores]}


@options.add_read_options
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
    overlap: Annotated[int, typer.Option(min=1, help="How many different annotators label each pair.")] = 1,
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
    """Sample answers to your questions from one or two models, for people to compare. An interrupted run resumes."""
    require_packages("sqlalchemy")
    from preftune.api.compare import shorten_model_names
    from preftune.api.data import read_dataset
    from preftune.api.grounded import sample_grounded_answers_to_file
    from preftune.data import formats
    from preftune.evaluation.reports import side_by_side
    from preftune.feedback.database import open_database
    from preftune.feedback.tasks import drop_identical_comparisons, examples_to_items, extend_task, merge_by_prompt

    count = n
    if not count:
        count = 2 if len(model) == 1 and not second else 1
    existing_answers = 1 if second else 0
    if len(model) * count + existing_answers < 2:
        raise UserError("a pair needs two answers", where="-n", fix="Leave -n out, or give a second --model.")
    if count > 1 and temperature == 0:
        raise UserError(
            "several answers to a question are all the same at temperature 0", where="--temperature", fix="Give 0.8."
        )
    names = shorten_model_names(model)
    prompts = read_dataset(questions, prompts=not second, **reading).examples
    examples: list[Example] = []
    if second:
        examples += prompts
        prompts = tuple(replace(example, responses=()) for example in prompts)
    engine = open_database(project)
    side_by_side.write_side_by_side(output, names, prompts, finished=False)
    settings = {"n": count, "temperature": temperature, "max_new_tokens": max_new_tokens, "seed": seed}
    folder = output / side_by_side.ANSWERS_FOLDER
    facts = reading.get("facts")
    files = [
        str(sample_grounded_answers_to_file(location, label, prompts, folder, settings, precision, facts))
        for location, label in zip(model, names, strict=True)
    ]
    examples += formats.read(files, on_error="skip").examples
    pairs, equal = drop_identical_comparisons(examples_to_items(merge_by_prompt(examples), "pair"), "pair")
    if not pairs:
        fix = "Raise --temperature."
        if facts:
            fix = (
                "Raise --temperature, or choose a larger model: "
                "answers that the documents do not support all become the fallback reply."
            )
        raise UserError("all answers to the same question are equal, so there is nothing to judge", fix=fix)
    added = extend_task(engine, name, "pair", pairs, overlap=overlap)
    left_out = t(", {n} left out, as both answers were equal", equal) if equal else ""
    line = plural(
        "{n} pair of answers added to {project}", "{n} pairs of answers added to {project}", added.new, project
    )
    print_result(line + left_out + t(". Judge them: preftune app"))
