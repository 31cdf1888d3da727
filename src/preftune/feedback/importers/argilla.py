"""Argilla's records: flat ones (`to_datasets().to_json`), nested ones (`records.to_json`) and those of its server."""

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
    """The submitted answers in the records."""
    records = [
        (row.where, {k: _cell(v) for k, v in row.row.items()})
        for row in rows
        if isinstance(row.row, Mapping) and tool_of(row.row) == NAME
    ]
    contents = Contents([_fields(record) for _, record in records], settings.columns)
    outcomes, words, states = list[Outcome](), list[ToolAnswer](), set[str | None]()
    for where, record in records:
        with as_exported(NAME, where):
            said = [one._replace(status=one.status and one.status.strip().lower()) for one in _answers(record)]
            said = [one for one in said if one.value is not None or one.status is not None]
            states |= {one.status for one in said}
            outcomes += [
                _STATES.get(str(one.status), str(one.status)) for one in said if one.status not in (None, "submitted")
            ]
            outcomes += [] if said else ["nobody has judged it"]
            by_user: dict[str, list[_Said]] = {}
            for one in said:
                if one.status in (None, "submitted"):
                    by_user.setdefault(name_of(one.user) or UNKNOWN, []).append(one)
            for user, answers in by_user.items():
                asked = ToolAnswer(
                    where, "", contents.of(_fields(record), where), user, None, None, time_of(answers[0].time)
                )
                outcomes += _of_user(answers, asked, words)
    return Told(outcomes + list(in_words(words)), contents.account(), (_NO_STATUS,) if None in states else ())


def _of_user(answers: Sequence[_Said], asked: ToolAnswer, words: list[ToolAnswer]) -> Iterator[Outcome]:
    """What one annotator said of one record. Answers that are words go to `words`."""
    points: dict[tuple[int, str], float] = {}
    for said in answers:
        answer = asked._replace(question=said.question, said=said.value)
        if said.value is None:
            yield SKIPPED
        elif isinstance(said.value, str) and not asked.content.texts:
            yield answer.judged("write", {"text": said.value})
        elif isinstance(said.value, str):
            words.append(answer)
        elif isinstance(said.value, int | float) and (at := asked.content.about(said.question)) is not None:
            points[at, asked.content.attribute(said.question)] = float(said.value)
        elif levels := _levels(said.value):
            yield answer.in_order(levels)
        else:
            yield OTHER
    if points:
        yield asked.rated(points)


def _levels(value: Any) -> list[list[str]]:
    """The names in a ranking from the best to the worst, with ties where the export has them; none for other lists."""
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
    """All answers in a record, however it is written."""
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
                _Said(name, said.get("value"), answer.get("user_id"), answer.get("status"), answer.get("updated_at"))
                for name, said in values.items()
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
    """What was judged: the record without the answers and a model's suggestions."""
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
    """Lists are texts in a CSV file."""
    return value if not isinstance(value, str) or (parsed := structure(value)) is None else parsed
