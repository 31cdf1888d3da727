"""Files with judgements: which tool they are from, and what is in them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

from preftune.data.dataset import Account, ReadAs
from preftune.data.formats.files import SUFFIXES, SourceRow, sources
from preftune.data.formats.recognise import tool_of
from preftune.data.reasons import RowError, meaning
from preftune.data.tables.names import column_names
from preftune.errors import UserError
from preftune.feedback import pictures
from preftune.feedback.importers import argilla, label_studio, potato, published
from preftune.feedback.importers.answers import Outcome, Told, as_exported
from preftune.feedback.importers.settings import ENDINGS, read_settings
from preftune.feedback.importers.table import BY_YES_OR_NO, read_table
from preftune.feedback.judgements import Judgement
from preftune.language import listed, t

_MAIN = re.compile("|".join(column_names("main_question")), re.IGNORECASE)
"""Words in the name of the question that counts most."""
_TOOLS: dict[str, Any] = {tool.NAME: tool for tool in (potato, label_studio, argilla, published)}


@dataclass(frozen=True, slots=True)
class Imported:
    """The judgements in some files, how many answers are left out by reason, and what became of the columns."""

    judged: tuple[Judgement, ...]
    left_out: Counter[str]
    account: Account
    notes: tuple[str, ...]


def read_judgements(
    files: Sequence[str], limit: int | None = None, columns: Mapping[str, str] | None = None, ready: Path | None = None
) -> Imported:
    """Read files and folders of one tool, and the settings of its project. At most `limit` rows of each file are read.

    `columns` are the columns of the data by what they are, such as {"prompt": "question", "annotator": "who"}. The folder `ready` gets the
    pictures that were judged.

    Raises UserError where there is no judgement, or where it is not clear what one says.
    """
    data, settings = _split(files)
    read, unseen = sources(data), dict[str, str]()
    if ready is not None:
        for number, file in enumerate(read):
            read[number], problems = pictures.beside(file, ready)
            unseen |= problems
    imported = judgements_in({file.name: list(islice(file.rows(), limit)) for file in read}, settings, columns, unseen)
    return replace(imported, notes=(*(line for file in read for line in file.notices()), *imported.notes))


def judgements_in(
    by_file: Mapping[str, Sequence[SourceRow]],
    settings: Sequence[Path] = (),
    columns: Mapping[str, str] | None = None,
    unseen: Mapping[str, str] = {},
    read_as: Mapping[str, ReadAs] = {},
) -> Imported:
    """`read_judgements` for the rows of files that are read already, by the files' names. `unseen` are pictures that cannot be shown.

    `read_as` says how `formats.read` has read the files.
    """
    where = next(iter(by_file))
    rows = [row for part in by_file.values() for row in part]
    names = {tool_of(row) for _, row in rows if isinstance(row, Mapping)}
    tool = next((tool for name, tool in _TOOLS.items() if name in names), None)
    if tool is not None:
        with as_exported(tool.NAME, where):
            told = tool.read(rows, read_settings(settings, columns or {}))
        told.outcomes.extend(meaning(row.reason) for _, row in rows if isinstance(row, RowError))
    else:
        parts = [read_table(part, name, columns or {}, read_as.get(name)) for name, part in by_file.items() if part]
        account = sum((part.account for part in parts), Account())
        told = Told(
            [outcome for part in parts for outcome in part.outcomes],
            account,
            tuple(note for part in parts for note in part.notes),
        )
    outcomes = [_checked(outcome, unseen) for outcome in told.outcomes]
    left_out = Counter(outcome for outcome in outcomes if isinstance(outcome, str))
    judged, notes = _by_question([outcome for outcome in outcomes if isinstance(outcome, Judgement)])
    if not judged:
        reasons = listed((t("{n} left out: {reason}", n, t(reason)) for reason, n in left_out.items()), "; ")
        otherwise = "docs/reference/feedback.md names the files that can be read."
        if BY_YES_OR_NO in left_out:
            otherwise = "Training reads it as it is: preftune train kto data=FILE."
        fix = next(iter(told.account.questions), otherwise)
        what = t("there are no votes in it ({reasons})", reasons) if reasons else "there are no votes in it"
        raise UserError(what, where=where, fix=fix)
    return Imported(tuple(judged), left_out, told.account, (*told.notes, *notes))


def _split(files: Sequence[str]) -> tuple[list[str], list[Path]]:
    """The data files and the settings. Of a folder all are read: its files are of annotators, not of splits."""
    data, settings = list[str](), list[Path]()
    for file in files:
        path = Path(file).expanduser()
        inside = sorted(path.rglob("*")) if path.is_dir() else []
        settings += [entry for entry in (inside or [path]) if entry.is_file() and entry.suffix.lower() in ENDINGS]
        if inside:
            data += [str(entry) for entry in inside if entry.is_file() and entry.name.lower().endswith(SUFFIXES)]
        elif path.suffix.lower() not in ENDINGS:
            data.append(file)
    if not data:
        raise UserError("there is no file with votes", where=files[0], fix="Name the tool's export too.")
    return data, settings


def _checked(outcome: Outcome, unseen: Mapping[str, str]) -> Outcome:
    """The judgement, unless its prompt or a response is empty, or a picture that cannot be shown."""
    if isinstance(outcome, Judgement) and (reason := pictures.is_unseen(outcome.item, unseen)):
        return pictures.why(reason)
    if isinstance(outcome, Judgement) and not outcome.item.prompt:
        return "the prompt is empty"
    if isinstance(outcome, Judgement) and not all(text.strip() for text, _ in outcome.item.responses):
        return "a response is empty"
    return outcome


def _by_question(judged: Sequence[Judgement]) -> tuple[list[Judgement], list[str]]:
    """The judgements with a question only where a kind has several, except for the main one; and a note about them."""
    judged = list(_of_same_attributes(judged))
    questions: dict[str, Counter[str]] = {}
    for judgement in judged:
        questions.setdefault(judgement.kind, Counter())[judgement.question] += 1
    main = {kind: min(asked, key=lambda name: (not _MAIN.search(name), name)) for kind, asked in questions.items()}
    notes = [
        t(
            "Several questions about the same responses: {names}. Each is a task of its own; {main} is the main one.",
            ", ".join(asked),
            main[kind],
        )
        for kind, asked in questions.items()
        if len(asked) > 1
    ]
    question = lambda judgement: "" if judgement.question == main[judgement.kind] else judgement.question
    return [judgement._replace(question=question(judgement)) for judgement in judged], notes


def _of_same_attributes(judged: Sequence[Judgement]) -> Iterator[Judgement]:
    """Ratings by attribute, where not everybody rated the same ones: a task has the same attributes in all judgements."""
    rated = [judgement for judgement in judged if judgement.kind == "rate"]
    if len({frozenset(scores) for judgement in rated for scores in judgement.value["scores"]}) < 2:
        yield from judged
        return
    yield from (judgement for judgement in judged if judgement.kind != "rate")
    for judgement in rated:
        for name in dict.fromkeys(name for scores in judgement.value["scores"] for name in scores):
            scored = zip(judgement.item.responses, judgement.value["scores"], strict=True)
            some = [(response, {name: scores[name]}) for response, scores in scored if name in scores]
            item = judgement.item._replace(responses=[response for response, _ in some])
            yield judgement._replace(item=item, value={"scores": [score for _, score in some]}, question=name)
