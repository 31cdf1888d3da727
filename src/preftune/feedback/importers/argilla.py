"""Argilla importer: flat records (`to_datasets().to_json`), nested records (`records.to_json`) and server records."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from preftune.data.formats.files import SourceRow
from preftune.data.formats.recognise import detect_annotation_tool, is_argilla_v1_answers
from preftune.data.tables.annotators import parse_annotator_name
from preftune.data.tables.dates import parse_timestamp
from preftune.data.tables.values import parse_structured_text
from preftune.feedback.annotation_rows import UNKNOWN_ANNOTATOR
from preftune.feedback.importers.answers import (
    OTHER_QUESTION,
    SKIPPED,
    ContentReader,
    ImporterResult,
    ImportOutcome,
    ToolAnswer,
    parse_word_answers,
    report_malformed_export,
)
from preftune.feedback.importers.settings import ToolSettings

NAME = "Argilla"
_STATUS_REASONS = {"draft": "drafts", "discarded": "discarded", "pending": "drafts"}
_METADATA_COLUMNS = (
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
_NO_STATUS_NOTE = (
    "This export does not say which answers were submitted, so drafts and discarded ones are among them. "
    "Export with dataset.records(with_responses=True).to_datasets().to_json(FILE)."
)


class _RawAnswer(NamedTuple):
    """An answer to a question. `status` is None where the export has none."""

    question: str
    value: Any
    user: Any
    status: str | None
    time: Any = None


def read(rows: Sequence[SourceRow], settings: ToolSettings) -> ImporterResult:
    """Read the submitted answers in Argilla records."""
    records = []
    for where, row in rows:
        if isinstance(row, Mapping) and detect_annotation_tool(row) == NAME:
            records.append((where, {name: _parse_cell(value) for name, value in row.items()}))
    contents = ContentReader([_get_content_fields(record) for _, record in records], settings.columns)
    outcomes: list[ImportOutcome] = []
    words: list[ToolAnswer] = []
    statuses: set[str | None] = set()
    for where, record in records:
        with report_malformed_export(NAME, where):
            answers = _list_nonempty_answers(record)
            if not answers:
                outcomes.append("nobody has judged it")
            by_user: dict[str, list[_RawAnswer]] = {}
            for answer in answers:
                statuses.add(answer.status)
                if answer.status in (None, "submitted"):
                    by_user.setdefault(parse_annotator_name(answer.user) or UNKNOWN_ANNOTATOR, []).append(answer)
                else:
                    outcomes.append(_STATUS_REASONS.get(str(answer.status), str(answer.status)))
            for user, submitted in by_user.items():
                content = contents.of(_get_content_fields(record), where)
                template = ToolAnswer(where, "", content, user, None, None, parse_timestamp(submitted[0].time))
                outcomes += _convert_user_answers(submitted, template, words)
    notes = (_NO_STATUS_NOTE,) if None in statuses else ()
    return ImporterResult(outcomes + list(parse_word_answers(words)), contents.account(), notes)


def _list_nonempty_answers(record: Mapping[str, Any]) -> list[_RawAnswer]:
    """Return a record's answers that have a value or a status, with the status normalized."""
    answers = [
        answer._replace(status=answer.status and answer.status.strip().lower()) for answer in _iter_answers(record)
    ]
    return [answer for answer in answers if answer.value is not None or answer.status is not None]


def _convert_user_answers(
    answers: Sequence[_RawAnswer], template: ToolAnswer, words: list[ToolAnswer]
) -> Iterator[ImportOutcome]:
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
                yield OTHER_QUESTION
            else:
                points[response, content.attribute(raw.question)] = float(raw.value)
        else:
            levels = _parse_ranking(raw.value)
            yield answer.in_order(levels) if levels else OTHER_QUESTION
    if points:
        yield template.rated(points)


def _parse_ranking(value: Any) -> list[list[str]]:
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


def _iter_answers(record: Mapping[str, Any]) -> Iterator[_RawAnswer]:
    """Yield all answers in a record, in any of Argilla's layouts."""
    responses = record.get("responses")
    if isinstance(responses, Mapping):
        for question, answers in responses.items():
            yield from (
                _RawAnswer(question, answer.get("value"), answer.get("user_id"), answer.get("status"))
                for answer in answers or ()
            )
    elif isinstance(responses, list):
        for answer in responses:
            values = answer.get("values") or {}
            yield from (
                _RawAnswer(
                    name, entry.get("value"), answer.get("user_id"), answer.get("status"), answer.get("updated_at")
                )
                for name, entry in values.items()
            )
            if not values:
                yield _RawAnswer("", None, answer.get("user_id"), answer.get("status"))
    for name, values in record.items():
        if name.endswith(".responses") and values:
            users = record.get(f"{name}.users") or [None] * len(values)
            states = record.get(f"{name}.status") or [None] * len(values)
            yield from (
                _RawAnswer(name.removesuffix(".responses"), *answer)
                for answer in zip(values, users, states, strict=True)
            )
        elif is_argilla_v1_answers(values):
            yield from (_RawAnswer(name, answer["value"], answer["user_id"], answer["status"]) for answer in values)


def _get_content_fields(record: Mapping[str, Any]) -> Mapping[str, Any]:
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
        if name not in _METADATA_COLUMNS and not name.endswith(ends) and not is_argilla_v1_answers(value)
    }


def _parse_cell(value: Any) -> Any:
    """Parse a list or object that a CSV file stores as text."""
    if not isinstance(value, str):
        return value
    parsed = parse_structured_text(value)
    return value if parsed is None else parsed
