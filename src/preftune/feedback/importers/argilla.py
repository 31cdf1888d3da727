"""Argilla importer: flat records (`to_datasets().to_json`), nested records (`records.to_json`) and server records."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from preftune.data.formats.files import SourceRow
from preftune.data.formats.recognise import is_of_argilla_1, tool_of
from preftune.data.tables.dates import time_of
from preftune.data.tables.people import name_of
from preftune.data.tables.values import structure
from preftune.feedback.importers.answers import (
    OTHER,
    SKIPPED,
    Contents,
    Outcome,
    Told,
    ToolAnswer,
    as_exported,
    in_words,
)
from preftune.feedback.importers.settings import Settings
from preftune.feedback.judgements import UNKNOWN

NAME = "Argilla"
_STATES = {"draft": "drafts", "discarded": "discarded", "pending": "drafts"}
_ABOUT = (
    "id",
    "external_id",
    "status",
    "_server_id",
    "metadata",
    "suggestions",
    "responses",
    "vectors",
    "inserted_at",
    "updated_at",
)
_NO_STATUS = (
    "This export does not say which answers were submitted, so drafts and discarded ones are among them. "
    "Export with dataset.records(with_responses=True).to_datasets().to_json(FILE)."
)


class _Said(NamedTuple):
    """An answer to a question. `status` is None where the export has none."""

    question: str
    value: Any
    user: Any
    status: str | None
    time: Any = None


def read(rows: Sequence[SourceRow], settings: Settings) -> Told:
    """Read the submitted answers in Argilla records."""
    records = []
    for where, row in rows:
        if isinstance(row, Mapping) and tool_of(row) == NAME:
            records.append((where, {name: _cell(value) for name, value in row.items()}))
    contents = Contents([_fields(record) for _, record in records], settings.columns)
    outcomes: list[Outcome] = []
    words: list[ToolAnswer] = []
    statuses: set[str | None] = set()
    for where, record in records:
        with as_exported(NAME, where):
            answers = _list_nonempty_answers(record)
            if not answers:
                outcomes.append("nobody has judged it")
            by_user: dict[str, list[_Said]] = {}
            for answer in answers:
                statuses.add(answer.status)
                if answer.status in (None, "submitted"):
                    by_user.setdefault(name_of(answer.user) or UNKNOWN, []).append(answer)
                else:
                    outcomes.append(_STATES.get(str(answer.status), str(answer.status)))
            for user, submitted in by_user.items():
                content = contents.of(_fields(record), where)
                template = ToolAnswer(where, "", content, user, None, None, time_of(submitted[0].time))
                outcomes += _of_user(submitted, template, words)
    notes = (_NO_STATUS,) if None in statuses else ()
    return Told(outcomes + list(in_words(words)), contents.account(), notes)


def _list_nonempty_answers(record: Mapping[str, Any]) -> list[_Said]:
    """Return a record's answers that have a value or a status, with the status normalized."""
    answers = [answer._replace(status=answer.status and answer.status.strip().lower()) for answer in _answers(record)]
    return [answer for answer in answers if answer.value is not None or answer.status is not None]


def _of_user(answers: Sequence[_Said], template: ToolAnswer, words: list[ToolAnswer]) -> Iterator[Outcome]:
    """Convert one annotator's answers for one record. Answers that are words are appended to `words` instead."""
    content = template.content
    points: dict[tuple[int, str], float] = {}
    for raw in answers:
        answer = template._replace(question=raw.question, said=raw.value)
        if raw.value is None:
            yield SKIPPED
        elif isinstance(raw.value, str) and not content.texts:
            yield answer.judged("write", {"text": raw.value})
        elif isinstance(raw.value, str):
            words.append(answer)
        elif isinstance(raw.value, int | float):
            response = content.about(raw.question)
            if response is None:
                yield OTHER
            else:
                points[response, content.attribute(raw.question)] = float(raw.value)
        else:
            levels = _levels(raw.value)
            yield answer.in_order(levels) if levels else OTHER
    if points:
        yield template.rated(points)


def _levels(value: Any) -> list[list[str]]:
    """Parse a ranking into levels of tied names, best first. Return an empty list if the value is not a ranking."""
    if isinstance(value, Mapping) and {"rank", "value"} <= value.keys():
        value = [{"rank": rank, "value": name} for rank, name in zip(value["rank"], value["value"], strict=True)]
    if not isinstance(value, list) or len(value) < 2:
        return []
    if all(isinstance(item, str) for item in value):
        return [[item] for item in value]
    if not all(isinstance(item, Mapping) and {"rank", "value"} <= item.keys() for item in value):
        return []
    by_rank: dict[float, list[str]] = {}
    for item in value:
        by_rank.setdefault(item["rank"], []).append(str(item["value"]))
    return [by_rank[rank] for rank in sorted(by_rank)]


def _answers(record: Mapping[str, Any]) -> Iterator[_Said]:
    """Yield all answers in a record, in any of Argilla's layouts."""
    responses = record.get("responses")
    if isinstance(responses, Mapping):
        for question, answers in responses.items():
            yield from (
                _Said(question, answer.get("value"), answer.get("user_id"), answer.get("status"))
                for answer in answers or ()
            )
    elif isinstance(responses, list):
        for answer in responses:
            values = answer.get("values") or {}
            yield from (
                _Said(name, entry.get("value"), answer.get("user_id"), answer.get("status"), answer.get("updated_at"))
                for name, entry in values.items()
            )
            if not values:
                yield _Said("", None, answer.get("user_id"), answer.get("status"))
    for name, values in record.items():
        if name.endswith(".responses") and values:
            users = record.get(f"{name}.users") or [None] * len(values)
            states = record.get(f"{name}.status") or [None] * len(values)
            yield from (
                _Said(name.removesuffix(".responses"), *answer) for answer in zip(values, users, states, strict=True)
            )
        elif is_of_argilla_1(values):
            yield from (_Said(name, answer["value"], answer["user_id"], answer["status"]) for answer in values)


def _fields(record: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the annotated content: the record without answers and model suggestions."""
    if isinstance(record.get("fields"), Mapping):
        return record["fields"]
    ends = (
        ".responses",
        ".responses.users",
        ".responses.status",
        ".suggestion",
        ".suggestion.score",
        ".suggestion.agent",
    )
    return {
        name: value
        for name, value in record.items()
        if name not in _ABOUT and not name.endswith(ends) and not is_of_argilla_1(value)
    }


def _cell(value: Any) -> Any:
    """Parse a list or object that a CSV file stores as text."""
    if not isinstance(value, str):
        return value
    parsed = structure(value)
    return value if parsed is None else parsed
