"""Entry point of the importers: detect which tool wrote a set of files, and read their annotations."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

from preftune.data.dataset import ColumnUsage, ReadAs
from preftune.data.formats.files import SUFFIXES, SourceRow, resolve_sources
from preftune.data.formats.recognise import detect_annotation_tool
from preftune.data.reasons import RowError, get_reason_meaning
from preftune.data.tables.names import column_names
from preftune.errors import UserError
from preftune.feedback import images
from preftune.feedback.annotation_rows import Annotation
from preftune.feedback.importers import argilla, label_studio, potato, published
from preftune.feedback.importers.answers import ImporterResult, ImportOutcome, report_malformed_export
from preftune.feedback.importers.settings import SETTINGS_SUFFIXES, read_tool_settings
from preftune.feedback.importers.table import read_annotation_table
from preftune.language import listed, t

_MAIN_QUESTION = re.compile("|".join(column_names("main_question")), re.IGNORECASE)
"""Matches the name of the main question."""
_TOOLS: dict[str, Any] = {tool.NAME: tool for tool in (potato, label_studio, argilla, published)}


@dataclass(frozen=True, slots=True)
class ImportedAnnotations:
    """The annotations in a set of files, the number of dropped answers by reason, and the column mapping."""

    judged: tuple[Annotation, ...]
    left_out: Counter[str]
    account: ColumnUsage
    notes: tuple[str, ...]


def read_annotation_files(
    files: Sequence[str], limit: int | None = None, columns: Mapping[str, str] | None = None, ready: Path | None = None
) -> ImportedAnnotations:
    """Read the files and folders exported by one tool, with its project settings. Read at most `limit` rows per file.

    `columns` maps fields to columns, such as `{"prompt": "question", "annotator": "who"}`. Annotated images are written
    to the folder `ready`.

    Raises UserError if there are no annotations or one is ambiguous.
    """
    data, settings = _split_data_and_settings(files)
    data_sources = resolve_sources(data)
    image_problems: dict[str, str] = {}
    if ready is not None:
        for number, source in enumerate(data_sources):
            data_sources[number], problems = images.resolve_local_images(source, ready)
            image_problems |= problems
    by_file = {source.name: list(islice(source.rows(), limit)) for source in data_sources}
    imported = parse_annotation_rows(by_file, settings, columns, image_problems)
    notices = [line for source in data_sources for line in source.notices()]
    return replace(imported, notes=(*notices, *imported.notes))


def parse_annotation_rows(
    by_file: Mapping[str, Sequence[SourceRow]],
    settings: Sequence[Path] = (),
    columns: Mapping[str, str] | None = None,
    unseen: Mapping[str, str] = {},
    read_as: Mapping[str, ReadAs] = {},
) -> ImportedAnnotations:
    """Run `read_annotation_files` on rows that are already loaded, keyed by file name.

    `unseen` has the images that cannot be displayed. `read_as` is how `formats.read` read the files.
    """
    where = next(iter(by_file))
    rows = [row for part in by_file.values() for row in part]
    names = {detect_annotation_tool(row) for _, row in rows if isinstance(row, Mapping)}
    tool = next((tool for name, tool in _TOOLS.items() if name in names), None)
    if tool is not None:
        with report_malformed_export(tool.NAME, where):
            result = tool.read(rows, read_tool_settings(settings, columns or {}))
        result.outcomes.extend(get_reason_meaning(row.reason) for _, row in rows if isinstance(row, RowError))
    else:
        parts = [
            read_annotation_table(part, name, columns or {}, read_as.get(name))
            for name, part in by_file.items()
            if part
        ]
        account = sum((part.account for part in parts), ColumnUsage())
        result = ImporterResult(
            [outcome for part in parts for outcome in part.outcomes],
            account,
            tuple(note for part in parts for note in part.notes),
        )
    outcomes = [_validate_outcome(outcome, unseen) for outcome in result.outcomes]
    left_out = Counter(outcome for outcome in outcomes if isinstance(outcome, str))
    judged, notes = _assign_questions([outcome for outcome in outcomes if isinstance(outcome, Annotation)])
    if not judged:
        reasons = listed((t("{n} left out: {reason}", n, t(reason)) for reason, n in left_out.items()), "; ")
        otherwise = "docs/reference/feedback.md names the files that can be read."
        fix = next(iter(result.account.questions), otherwise)
        what = t("there are no votes in it ({reasons})", reasons) if reasons else "there are no votes in it"
        raise UserError(what, where=where, fix=fix)
    return ImportedAnnotations(tuple(judged), left_out, result.account, (*result.notes, *notes))


def _split_data_and_settings(files: Sequence[str]) -> tuple[list[str], list[Path]]:
    """Separate data files from settings files. All files in a folder are read: they are per annotator, not splits."""
    data: list[str] = []
    settings: list[Path] = []
    for file in files:
        path = Path(file).expanduser()
        children = sorted(path.rglob("*")) if path.is_dir() else []
        candidates = children or [path]
        settings += [entry for entry in candidates if entry.is_file() and entry.suffix.lower() in SETTINGS_SUFFIXES]
        if children:
            data += [str(entry) for entry in children if entry.is_file() and entry.name.lower().endswith(SUFFIXES)]
        elif path.suffix.lower() not in SETTINGS_SUFFIXES:
            data.append(file)
    if not data:
        raise UserError("there is no file with votes", where=files[0], fix="Name the tool's export too.")
    return data, settings


def _validate_outcome(outcome: ImportOutcome, image_problems: Mapping[str, str]) -> ImportOutcome:
    """Reject an annotation whose prompt or response is empty, or is an image that cannot be displayed."""
    if not isinstance(outcome, Annotation):
        return outcome
    reason = images.find_image_problem(outcome.item, image_problems)
    if reason:
        return images.describe_image_problem(reason)
    if not outcome.item.prompt:
        return "the prompt is empty"
    if not all(text.strip() for text, _ in outcome.item.responses):
        return "a response is empty"
    return outcome


def _assign_questions(votes: Sequence[Annotation]) -> tuple[list[Annotation], list[str]]:
    """Pick the main question of each kind and clear its `question`. Also return a note for kinds that have several."""
    votes = list(_split_mixed_ratings(votes))
    questions: dict[str, Counter[str]] = {}
    for vote in votes:
        questions.setdefault(vote.kind, Counter())[vote.question] += 1
    main = {
        kind: min(asked, key=lambda name: (not _MAIN_QUESTION.search(name), name)) for kind, asked in questions.items()
    }
    notes = [
        t(
            "Several questions about the same responses: {names}. Each is a task of its own; {main} is the main one.",
            ", ".join(asked),
            main[kind],
        )
        for kind, asked in questions.items()
        if len(asked) > 1
    ]
    return [vote._replace(question="") if vote.question == main[vote.kind] else vote for vote in votes], notes


def _split_mixed_ratings(votes: Sequence[Annotation]) -> Iterator[Annotation]:
    """Split ratings into one annotation per attribute if their attributes differ: a task has a fixed set of them."""
    ratings = [vote for vote in votes if vote.kind == "rate"]
    if len({frozenset(scores) for rating in ratings for scores in rating.value["scores"]}) < 2:
        yield from votes
        return
    yield from (vote for vote in votes if vote.kind != "rate")
    for rating in ratings:
        for name in dict.fromkeys(name for scores in rating.value["scores"] for name in scores):
            scored = zip(rating.item.responses, rating.value["scores"], strict=True)
            subset = [(response, {name: scores[name]}) for response, scores in scored if name in scores]
            item = rating.item._replace(responses=[response for response, _ in subset])
            yield rating._replace(item=item, value={"scores": [score for _, score in subset]}, question=name)
