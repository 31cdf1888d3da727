"""Label Studio's exports: JSON, JSON-MIN and CSV."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from preftune.data.formats.files import SourceRow
from preftune.data.formats.recognise import tool_of
from preftune.data.tables.dates import time_of
from preftune.data.tables.names import plain_name
from preftune.data.tables.people import name_of
from preftune.data.tables.values import number_or_none, structure
from preftune.errors import UserError
from preftune.feedback.importers.answers import (
    OTHER,
    SKIPPED,
    Content,
    Contents,
    Outcome,
    Told,
    ToolAnswer,
    as_exported,
    in_words,
    mark,
    pair,
)
from preftune.feedback.importers.settings import Settings
from preftune.feedback.judgements import UNKNOWN
from preftune.language import t

NAME = "Label Studio"
_ABOUT_MIN = {"annotator", "annotation_id", "lead_time"}
_MIN = {*_ABOUT_MIN, "id", "created_at", "updated_at", "agreement"}
"""Columns of JSON-MIN and CSV that are neither data nor answers."""
_TYPES = {
    "selected": "pairwise",
    "rating": "rating",
    "number": "number",
    "ranker": "ranker",
    "choices": "choices",
    "labels": "labels",
}
_ASK = (
    "Export as JSON, or add the labelling configuration (Settings > Labeling Interface > Code) as a file: "
    "preftune feedback import EXPORT CONFIG.xml"
)


def read(rows: Sequence[SourceRow], settings: Settings) -> Told:
    """The judgements in a project's tasks. Raises UserError where nothing says which response was on the left."""
    tasks = [
        (row.where, _task(row.row, settings))
        for row in rows
        if isinstance(row.row, Mapping) and tool_of(row.row) == NAME
    ]
    compared = next((names for names in settings.controls.values() if len(names) > 1), [])
    shown = [settings.objects[name] for name in compared if name in settings.objects]
    contents = Contents([task["data"] for _, task in tasks], settings.columns, shown)
    reader = _Reader(contents, settings)
    outcomes = list[Outcome]()
    for where, task in tasks:
        with as_exported(NAME, where):
            outcomes += reader.task(task, where)
    outcomes += in_words(reader.words)
    return Told(outcomes, contents.account(), tuple(reader.notes))


class _Reader:
    """Reads one task after the other. Answers that are words wait in `words` until all are known."""

    def __init__(self, contents: Contents, settings: Settings) -> None:
        self._contents, self._settings = contents, settings
        self.words: list[ToolAnswer] = []
        self.notes: dict[str, None] = {}

    def task(self, task: Mapping[str, Any], where: str) -> Iterator[Outcome]:
        """The answers to one task."""
        annotations = task.get("annotations") or task.get("completions") or []
        yield from ["drafts"] * len(task.get("drafts") or [])
        if not annotations and not task.get("drafts"):
            yield "nobody has judged it"
        content = self._contents.of(task["data"], where) if annotations else None
        for said in annotations:
            if said.get("was_cancelled") or said.get("skipped"):
                yield SKIPPED
            elif not said.get("result"):
                yield "annotations without an answer"
            elif content is not None:
                who, seconds = name_of(said.get("completed_by")) or UNKNOWN, number_or_none(said.get("lead_time"))
                time = time_of(said.get("updated_at") or said.get("created_at"))
                yield from self._answers(said["result"], ToolAnswer(where, "", content, who, None, seconds, time))

    def _answers(self, results: Sequence[Mapping[str, Any]], said: ToolAnswer) -> Iterator[Outcome]:
        """What one annotator said of one task."""
        points: dict[tuple[int, str], float] = {}
        marks: dict[int, list[dict[str, Any]]] = {}
        for result in results:
            answer, value = said._replace(question=str(result.get("from_name", ""))), result.get("value") or {}
            content, kind = said.content, result.get("type")
            if kind == "pairwise" and len(content.texts) == 2:
                left, chosen = self._left(result, content, said.where), str(value["selected"]).strip().lower()
                winner = {"left": left, "right": 1 - left}.get(chosen)
                yield SKIPPED if winner is None else answer.judged("pair", pair(winner))
            elif kind == "choices":
                self.words.append(answer._replace(said=", ".join(map(str, value["choices"]))))
            elif kind == "ranker" and (order := _order(value["ranker"])):
                yield answer.in_order([[str(name)] for name in order])
            elif kind in ("rating", "number") and (at := self._which(result, content)) is not None:
                points[at, content.attribute(answer.question)] = float(value[kind])
            elif kind in ("labels", "hypertextlabels") and (at := self._which(result, content)) is not None:
                place = value.get("globalOffsets", value)  # beside an XPath, in pages
                marks.setdefault(at, []).append(
                    {"start": int(place["start"]), "end": int(place["end"]), "category": ", ".join(value[kind])}
                )
            elif kind == "textarea" and not content.texts:
                yield answer.judged("write", {"text": "\n".join(value["text"])})
            else:
                yield OTHER
        if points:
            yield said.rated(points)
        for at, spans in marks.items():
            yield said.judged("spans", {"spans": spans}, at)

    def _about(self, result: Mapping[str, Any]) -> list[str]:
        """The columns, or else the objects on the page, that an answer is about."""
        named = result.get("to_name") or ""
        names = self._settings.controls.get(str(result.get("from_name"))) or (
            named.split(",") if isinstance(named, str) else named
        )
        return [self._settings.objects.get(name.strip(), name.strip()) for name in names if name.strip()]

    def _left(self, result: Mapping[str, Any], content: Content, where: str) -> int:
        """The number of the response on the left: the first in the control's `toName`."""
        columns, about = list(map(plain_name, content.names)), list(map(plain_name, self._about(result)))
        known = next(
            (abs(place - columns.index(name)) for place, name in enumerate(about[:2]) if name in columns), None
        )
        if (
            known is None
            and len(about) == 2
            and all(marks := [mark(name).zfill(3) for name in about])
            and marks[0] != marks[1]
        ):
            known = int(marks[0] > marks[1])
        if known is None:
            raise UserError("Label Studio's export does not say which response was on the left", where=where, fix=_ASK)
        self.notes[
            t("Label Studio's left is {left}, its right {right}.", content.names[known], content.names[1 - known])
        ] = None
        return known

    def _which(self, result: Mapping[str, Any], content: Content) -> int | None:
        """The number of the only response that an answer is about."""
        about = self._about(result)
        return content.about(about[0]) if len(about) == 1 else None


def _order(ranked: Any) -> list[Any]:
    """The list that somebody ordered, which stands under the control's name; none for several buckets, which have no order."""
    lists = list(ranked.values()) if isinstance(ranked, Mapping) else [ranked]
    return lists[0] if len(lists) == 1 and isinstance(lists[0], list) else []


def _task(row: Mapping[str, Any], settings: Settings) -> Mapping[str, Any]:
    """The task as the JSON export has it."""
    if "data" in row and not row.keys() >= _ABOUT_MIN:
        return row
    results, data = [], {}
    for name, value in row.items():
        value = structure(value) or value if isinstance(value, str) else value
        items = value if isinstance(value, list) else [value]
        kinds = [
            next((kind for key, kind in _TYPES.items() if key in item), "") if isinstance(item, Mapping) else ""
            for item in items
        ]
        if all(kinds) and kinds:
            results += [
                {"from_name": name, "type": kind, "value": item} for kind, item in zip(kinds, items, strict=True)
            ]
        elif value in ("left", "right"):
            results.append({"from_name": name, "type": "pairwise", "value": {"selected": value}})
        elif name in settings.controls and value:
            results.append({"from_name": name, "type": "choices", "value": {"choices": [value]}})
        elif name not in _MIN:
            data[name] = value
    about = {
        "completed_by": row["annotator"],
        "lead_time": row["lead_time"],
        "updated_at": row.get("updated_at"),
        "created_at": row.get("created_at"),
    }
    return {"data": data, "annotations": [{**about, "result": results}]}
