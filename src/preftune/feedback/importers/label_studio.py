"""Label Studio importer: the JSON, JSON-MIN and CSV exports."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from preftune.data.formats.files import SourceRow
from preftune.data.formats.recognise import detect_annotation_tool
from preftune.data.tables.annotators import parse_annotator_name
from preftune.data.tables.dates import parse_timestamp
from preftune.data.tables.names import normalise_name
from preftune.data.tables.values import number_or_none, parse_structured_text
from preftune.errors import UserError
from preftune.feedback.annotation_rows import UNKNOWN_ANNOTATOR
from preftune.feedback.importers.answers import (
    OTHER_QUESTION,
    SKIPPED,
    AnnotatedContent,
    ContentReader,
    ImporterResult,
    ImportOutcome,
    ToolAnswer,
    get_response_suffix,
    make_pair_value,
    parse_word_answers,
    report_malformed_export,
)
from preftune.feedback.importers.settings import ToolSettings
from preftune.language import t

NAME = "Label Studio"
_ANNOTATION_COLUMNS = {"annotator", "annotation_id", "lead_time"}
_METADATA_COLUMNS = {*_ANNOTATION_COLUMNS, "id", "created_at", "updated_at", "agreement"}
"""Columns of JSON-MIN and CSV that are neither data nor answers."""
_RESULT_TYPES = {
    "selected": "pairwise",
    "rating": "rating",
    "number": "number",
    "ranker": "ranker",
    "choices": "choices",
    "labels": "labels",
}
_CONFIG_FIX = (
    "Export as JSON, or add the labelling configuration (Settings > Labeling Interface > Code) as a file: "
    "preftune feedback import EXPORT CONFIG.xml"
)


def read(rows: Sequence[SourceRow], settings: ToolSettings) -> ImporterResult:
    """Read the annotations in a project's tasks. Raises UserError if it is unknown which response was on the left."""
    tasks = [
        (row.where, _to_full_task(row.row, settings))
        for row in rows
        if isinstance(row.row, Mapping) and detect_annotation_tool(row.row) == NAME
    ]
    compared = next((names for names in settings.controls.values() if len(names) > 1), [])
    shown = [settings.objects[name] for name in compared if name in settings.objects]
    contents = ContentReader([task["data"] for _, task in tasks], settings.columns, shown)
    reader = _TaskReader(contents, settings)
    outcomes = list[ImportOutcome]()
    for where, task in tasks:
        with report_malformed_export(NAME, where):
            outcomes += reader.read_task(task, where)
    outcomes += parse_word_answers(reader.words)
    return ImporterResult(outcomes, contents.account(), tuple(reader.notes))


class _TaskReader:
    """Reads tasks one at a time. Answers that are words are collected in `words` until all of them are known."""

    def __init__(self, contents: ContentReader, settings: ToolSettings) -> None:
        self._contents = contents
        self._settings = settings
        self.words: list[ToolAnswer] = []
        self.notes: dict[str, None] = {}

    def read_task(self, task: Mapping[str, Any], where: str) -> Iterator[ImportOutcome]:
        """Yield the outcomes of one task."""
        annotations = task.get("annotations") or task.get("completions") or []
        yield from ["drafts"] * len(task.get("drafts") or [])
        if not annotations:
            if not task.get("drafts"):
                yield "nobody has judged it"
            return
        content = self._contents.of(task["data"], where)
        for annotation in annotations:
            if annotation.get("was_cancelled") or annotation.get("skipped"):
                yield SKIPPED
            elif not annotation.get("result"):
                yield "annotations without an answer"
            else:
                annotator = parse_annotator_name(annotation.get("completed_by")) or UNKNOWN_ANNOTATOR
                seconds = number_or_none(annotation.get("lead_time"))
                time = parse_timestamp(annotation.get("updated_at") or annotation.get("created_at"))
                template = ToolAnswer(where, "", content, annotator, None, seconds, time)
                yield from self._read_results(annotation["result"], template)

    def _read_results(self, results: Sequence[Mapping[str, Any]], template: ToolAnswer) -> Iterator[ImportOutcome]:
        """Convert one annotator's results for one task."""
        content = template.content
        points: dict[tuple[int, str], float] = {}
        spans_by_response: dict[int, list[dict[str, Any]]] = {}
        for result in results:
            answer = template._replace(question=str(result.get("from_name", "")))
            value = result.get("value") or {}
            kind = result.get("type")
            response = None
            if kind in ("rating", "number", "labels", "hypertextlabels"):
                response = self._find_target_response(result, content)
            if response is not None and kind in ("rating", "number"):
                points[response, content.attribute(answer.question)] = float(value[kind])
            elif response is not None:
                offsets = value.get("globalOffsets", value)  # in HTML, the plain offsets are relative to an XPath
                span = {"start": int(offsets["start"]), "end": int(offsets["end"]), "category": ", ".join(value[kind])}
                spans_by_response.setdefault(response, []).append(span)
            elif kind == "choices":
                self.words.append(answer._replace(said=", ".join(map(str, value["choices"]))))
            else:
                yield self._read_single_result(result, value, answer)
        if points:
            yield template.rated(points)
        for number, spans in spans_by_response.items():
            yield template.judged("spans", {"spans": spans}, number)

    def _read_single_result(
        self, result: Mapping[str, Any], value: Mapping[str, Any], answer: ToolAnswer
    ) -> ImportOutcome:
        """Convert a result that is a complete annotation by itself: a comparison, a ranking or a written response."""
        kind = result.get("type")
        if kind == "pairwise" and len(answer.content.texts) == 2:
            left = self._find_left_response(result, answer.content, answer.where)
            winner = {"left": left, "right": 1 - left}.get(str(value["selected"]).strip().lower())
            if winner is None:
                return SKIPPED
            return answer.judged("pair", make_pair_value(winner))
        if kind == "ranker":
            order = _get_ranker_order(value["ranker"])
            if order:
                return answer.in_order([[str(name)] for name in order])
        if kind == "textarea" and not answer.content.texts:
            return answer.judged("write", {"text": "\n".join(value["text"])})
        return OTHER_QUESTION

    def _list_targets(self, result: Mapping[str, Any]) -> list[str]:
        """Return the columns that a result refers to, or the page's objects where their columns are unknown."""
        names: Any = self._settings.controls.get(str(result.get("from_name"))) or result.get("to_name") or ""
        if isinstance(names, str):
            names = names.split(",")
        return [self._settings.objects.get(name.strip(), name.strip()) for name in names if name.strip()]

    def _find_left_response(self, result: Mapping[str, Any], content: AnnotatedContent, where: str) -> int:
        """Return the number of the response on the left, which is the first in the control's `toName`."""
        columns = list(map(normalise_name, content.names))
        targets = list(map(normalise_name, self._list_targets(result)))
        left = None
        for position, name in enumerate(targets[:2]):
            if name in columns:
                left = abs(position - columns.index(name))
                break
        if left is None and len(targets) == 2:
            first, second = (get_response_suffix(name).zfill(3) for name in targets)
            if first != second:
                left = int(first > second)
        if left is None:
            raise UserError(
                "Label Studio's export does not say which response was on the left", where=where, fix=_CONFIG_FIX
            )
        note = t("Label Studio's left is {left}, its right {right}.", content.names[left], content.names[1 - left])
        self.notes[note] = None
        return left

    def _find_target_response(self, result: Mapping[str, Any], content: AnnotatedContent) -> int | None:
        """Return the number of the single response that a result refers to, or None."""
        targets = self._list_targets(result)
        if len(targets) != 1:
            return None
        return content.about(targets[0])


def _get_ranker_order(ranked: Any) -> list[Any]:
    """Return the ordered list, stored under the control's name. Several buckets have no order and give `[]`."""
    lists = list(ranked.values()) if isinstance(ranked, Mapping) else [ranked]
    if len(lists) == 1 and isinstance(lists[0], list):
        return lists[0]
    return []


def _to_full_task(row: Mapping[str, Any], settings: ToolSettings) -> Mapping[str, Any]:
    """Convert a JSON-MIN or CSV row to a task of the full JSON export."""
    if "data" in row and not row.keys() >= _ANNOTATION_COLUMNS:
        return row
    results = []
    data = {}
    for name, value in row.items():
        if isinstance(value, str):
            value = parse_structured_text(value) or value
        items = value if isinstance(value, list) else [value]
        kinds = [_infer_result_type(item) for item in items]
        if all(kinds) and kinds:
            results += [
                {"from_name": name, "type": kind, "value": item} for kind, item in zip(kinds, items, strict=True)
            ]
        elif value in ("left", "right"):
            results.append({"from_name": name, "type": "pairwise", "value": {"selected": value}})
        elif name in settings.controls and value:
            results.append({"from_name": name, "type": "choices", "value": {"choices": [value]}})
        elif name not in _METADATA_COLUMNS:
            data[name] = value
    annotation = {
        "completed_by": row["annotator"],
        "lead_time": row["lead_time"],
        "updated_at": row.get("updated_at"),
        "created_at": row.get("created_at"),
        "result": results,
    }
    return {"data": data, "annotations": [annotation]}


def _infer_result_type(item: Any) -> str:
    """Return the type of control that produced a value, or an empty string if the value is not a result."""
    if not isinstance(item, Mapping):
        return ""
    return next((kind for key, kind in _RESULT_TYPES.items() if key in item), "")
