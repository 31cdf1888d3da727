"""Potato importer: each annotator's `user_state.json`, the project's data and, where needed, its `config.yaml`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from preftune.data.formats.files import SourceRow
from preftune.data.formats.recognise import detect_annotation_tool
from preftune.data.tables.annotators import parse_annotator_name
from preftune.data.tables.names import normalise_name
from preftune.data.tables.values import number_or_none, parse_number, parse_structured_text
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
    is_skip,
    make_pair_value,
    parse_word_answers,
    report_malformed_export,
)
from preftune.feedback.importers.settings import ToolSettings
from preftune.language import t

Row = Mapping[str, Any]
NAME = "Potato"
_LABELS_KEY = "instance_id_to_label_to_value"
_ANSWER_COLUMNS = {_LABELS_KEY, "label_annotations", "user_id"}
"""Columns that identify files with answers, which can have an id column too."""
_CONFIG_FIX = "Add the project's configuration: preftune feedback import user_state.json DATA config.yaml"
_SEVERITIES = {"minor": 1.0, "major": 5.0, "critical": 10.0}
"""Potato's default error weights."""
_RATING_TYPES = ("likert", "slider", "number", "vas", "rubric_eval", "multirate")


def read(rows: Sequence[SourceRow], settings: ToolSettings) -> ImporterResult:
    """Read all annotators' annotations. Raises UserError if the item data or the range of a scale is unknown."""
    properties = settings.potato.get("item_properties") or {}
    data = _index_data_rows(rows, str(properties.get("id_key", "id")))
    states = [(where, row) for where, row in rows if isinstance(row, Mapping) and detect_annotation_tool(row) == NAME]
    schemes = {
        str(scheme.get("name")): scheme
        for scheme in settings.potato.get("annotation_schemes") or ()
        if isinstance(scheme, Mapping)
    }
    response_columns = []
    for scheme in schemes.values():
        response_columns += [scheme[key] for key in ("items_key", "steps_key") if key in scheme]
    if "context_key" in properties and "text_key" in properties:
        response_columns.append(properties["text_key"])
    contents = ContentReader([row for _, row in data.values()], settings.columns, response_columns[:1])
    reader = _ItemReader(schemes, _find_scale_midpoints(states, schemes))
    outcomes = list[ImportOutcome]()
    for where, state in states:
        spans = state.get("instance_id_to_span_to_value") or {}
        for key in dict.fromkeys((*state[_LABELS_KEY], *spans)):
            if not data:
                raise UserError(
                    t("item {key} is in none of the files", key), where=where, fix="Name the project's data file too."
                )
            if key not in data:
                outcomes.append("its item is in none of the files")
                continue
            with report_malformed_export(NAME, where):
                data_where, data_row = data[key]
                content = contents.of(data_row, data_where)
                milliseconds = _get_item_state(state, "instance_id_to_behavioral_data", key).get("total_time_ms")
                seconds = milliseconds / 1000 if milliseconds else None
                template = ToolAnswer(
                    where, "", content, parse_annotator_name(state.get("user_id")) or UNKNOWN_ANNOTATOR, None, seconds
                )
                orders = _get_item_state(state, "instance_id_to_presentation_order", key)
                outcomes += reader.read_item(_group_by_scheme(state[_LABELS_KEY].get(key)), orders, template)
                outcomes += reader.read_spans(spans.get(key) or [], template)
    return ImporterResult(
        [*outcomes, *parse_word_answers(reader.compared, compare=True), *parse_word_answers(reader.words)],
        contents.account(),
    )


def _index_data_rows(rows: Sequence[SourceRow], id_key: str) -> dict[str | None, tuple[str, Row]]:
    """Return the location and the content of each data row, keyed by its id."""
    data: dict[str | None, tuple[str, Row]] = {}
    for where, row in rows:
        if not isinstance(row, Mapping) or _ANSWER_COLUMNS & row.keys():
            continue
        id_column = next((name for name in row if normalise_name(name) == normalise_name(id_key)), None)
        if id_column is not None:
            data[parse_annotator_name(row[id_column])] = (
                where,
                {name: value for name, value in row.items() if name != id_column},
            )
    return data


def _get_item_state(state: Row, section: str, key: str) -> Row:
    return (state.get(section) or {}).get(key) or {}


def _group_by_scheme(answers: Any) -> dict[str, dict[str, Any]]:
    """Group the answers for one item by scheme (question), in either of the file's layouts."""
    if isinstance(answers, Mapping):
        return {name: dict(labels) if isinstance(labels, Mapping) else {"": labels} for name, labels in answers.items()}
    by_scheme: dict[str, dict[str, Any]] = {}
    for label, value in answers or ():
        by_scheme.setdefault(str(label["schema"]), {})[str(label["name"])] = value
    return by_scheme


def _find_scale_midpoints(states: Sequence[tuple[str, Row]], schemes: Mapping[str, Row]) -> dict[str, float]:
    """Return the midpoint of each pairwise scale: from the configuration, or 0 if any answer is negative."""
    lowest: dict[str, float] = {}
    for _, state in states:
        for answers in state[_LABELS_KEY].values():
            for name, labels in _group_by_scheme(answers).items():
                if not is_skip(labels.get("scale_value")):
                    lowest[name] = min(lowest.get(name, 0.0), parse_number(labels["scale_value"]) or 0.0)
    midpoints = {}
    for name, low in lowest.items():
        if name in schemes:
            scale = schemes[name].get("scale") or {}
            midpoints[name] = (float(scale.get("min", -3)) + float(scale.get("max", 3))) / 2
        elif low < 0:
            midpoints[name] = 0.0
    return midpoints


class _ItemReader:
    """Reads items one at a time. Answers that are words are collected in `compared` and `words` until all are known."""

    def __init__(self, schemes: Mapping[str, Row], middles: Mapping[str, float]) -> None:
        self._schemes = schemes
        self._midpoints = middles
        self.compared: list[ToolAnswer] = []
        self.words: list[ToolAnswer] = []

    def read_item(
        self, answers: Mapping[str, Mapping[str, Any]], orders: Mapping[str, Any], template: ToolAnswer
    ) -> Iterator[ImportOutcome]:
        """Convert one annotator's answers for one item."""
        content = template.content
        points: dict[tuple[int, str], float] = {}
        for name, labels in answers.items():
            scheme = self._schemes.get(name, {})
            order = orders.get(name)
            answer = template._replace(question=name, content=_apply_display_order(content, order))
            is_pairwise = scheme.get("annotation_type") == "pairwise"
            is_comparison = is_pairwise or "selection" in labels or "scale_value" in labels
            if is_comparison and _is_order_unknown(order, scheme, len(content.texts)):
                yield "the order on the screen is not recorded"
            elif "scale_value" in labels:
                yield self._read_scale(answer, labels["scale_value"])
            elif "selection" in labels:
                self.compared.append(answer._replace(said=labels["selection"]))
            elif is_pairwise:
                self.compared += [
                    answer._replace(question=f"{name}: {dimension}", said=value)
                    for dimension, value in labels.items()
                    if dimension != "justification"
                ]
            elif "rank_order" in labels:
                yield answer.in_order(_parse_ranking(str(labels["rank_order"]), content, scheme))
            else:
                ratings = _parse_ratings(name, labels, scheme, content)
                points |= ratings
                if not ratings:
                    yield from self._read_other(answer, labels, scheme)
        if points:
            yield template.rated(points)

    def _read_scale(self, answer: ToolAnswer, value: Any) -> ImportOutcome:
        if is_skip(value):
            return SKIPPED
        if answer.question not in self._midpoints:
            raise UserError(
                t("the middle of the scale {question!r} is not known", answer.question),
                where=answer.where,
                fix=_CONFIG_FIX,
            )
        offset = (parse_number(value) or 0.0) - self._midpoints[answer.question]
        if not offset:
            return answer.judged("pair", make_pair_value(None))
        return answer.judged("pair", make_pair_value(int(offset > 0), abs(offset)))

    def _read_other(self, answer: ToolAnswer, labels: Mapping[str, Any], scheme: Row) -> Iterator[ImportOutcome]:
        """Convert answers that are neither comparisons nor ratings."""
        texts = answer.content.texts
        kind = scheme.get("annotation_type")
        value = next(iter(labels.values())) if len(labels) == 1 else None
        payload = parse_structured_text(value) if isinstance(value, str) else value
        if not isinstance(payload, Mapping):
            payload = {}
        if "edited_text" in payload and texts:
            edited = texts.index(payload["original_text"]) if payload.get("original_text") in texts else 0
            yield answer.judged("edit", {"text": payload["edited_text"]}, edited)
        elif "steps" in payload:
            yield _convert_step_rewards(answer, payload["steps"], scheme)
        elif "errors" in payload and len(texts) == 1:
            errors = [
                {**error, "category": "/".join(filter(None, (error["type"], error.get("subtype"))))}
                for error in payload["errors"]
            ]
            yield _convert_spans(answer, errors, scheme)
        elif isinstance(value, str) and not texts and kind in (None, "text", "textbox"):
            yield answer.judged("write", {"text": value}) if value.strip() else SKIPPED
        elif len(labels) == 1 and kind in (None, "radio", "select"):
            (label,) = labels
            self.words.append(answer._replace(said=value if kind == "select" else label))
        else:
            yield OTHER_QUESTION

    def read_spans(self, marked: Sequence[Any], template: ToolAnswer) -> Iterator[ImportOutcome]:
        """Convert the spans that an annotator marked in an item's only response."""
        by_scheme: dict[str, list[Row]] = {}
        for span in marked:
            if isinstance(span, list | tuple):
                span = span[0]
            by_scheme.setdefault(str(span.get("schema", "")), []).append(
                {**span, "category": span.get("name") or span.get("label")}
            )
        for name, spans in by_scheme.items():
            if len(template.content.texts) == 1:
                yield _convert_spans(template._replace(question=name), spans, self._schemes.get(name, {}))
            else:
                yield OTHER_QUESTION


def _is_permutation(order: Any, count: int) -> bool:
    """Return whether `order` is a permutation of `count` responses. For other questions, Potato lists the labels."""
    return isinstance(order, list) and sorted(map(str, order)) == [str(number) for number in range(count)]


def _is_order_unknown(order: Any, scheme: Row, count: int) -> bool:
    """Return whether the responses may have been shuffled without a usable record of their display order."""
    if order is None:
        return bool(scheme.get("randomize_order"))
    return not _is_permutation(order, count)


def _apply_display_order(content: AnnotatedContent, order: Any) -> AnnotatedContent:
    """Put the responses into the annotator's display order, which is what pairwise answers refer to."""
    if not _is_permutation(order, len(content.texts)):
        return content
    numbers = [int(n) for n in order]
    return content._replace(
        texts=tuple(content.texts[n] for n in numbers), models=tuple(content.models[n] for n in numbers)
    )


def _parse_ranking(order: str, content: AnnotatedContent, scheme: Row) -> list[list[str]]:
    """Parse a ranking such as `B,D=A,C` into levels, best first. Names and responses may contain commas."""
    labels = [str(label["name"] if isinstance(label, Mapping) else label) for label in scheme.get("labels") or ()]
    known = sorted({*labels, *content.texts, *content.names}, key=len, reverse=True)
    levels: list[list[str]] = [[]]
    order = order.strip()
    while order:
        name = _read_leading_name(order, known)
        levels[-1].append(name.strip())
        rest = order[len(name) :].lstrip()
        if rest.startswith(","):
            levels.append([])
        order = rest[1:].strip()
    return [level for level in levels if level]


def _read_leading_name(order: str, known: Sequence[str]) -> str:
    """Return the first known name that starts a ranking, or else the text up to the first separator."""
    for name in known:
        if order.startswith(name) and order[len(name) :].lstrip()[:1] in ("", ",", "="):
            return name
    return order.replace("=", ",").partition(",")[0]


def _parse_ratings(
    name: str, labels: Mapping[str, Any], scheme: Row, content: AnnotatedContent
) -> dict[tuple[int, str], float]:
    """Return the ratings in an answer, if any. A Likert scale stores the chosen point as the label's name."""
    kind = scheme.get("annotation_type")
    if not content.texts or kind not in (None, *_RATING_TYPES):
        return {}
    all_numeric = all(number_or_none(value) is not None for value in labels.values())
    if kind is None and not all_numeric:
        return {}
    if len(labels) == 1 and next(iter(labels)).isdigit():
        response = content.about(name)
        if response is None:
            return {}
        return {(response, content.attribute(name)): float(next(iter(labels)))}
    if not all_numeric:
        return {}
    labels_are_responses = len(content.texts) > 1 and kind == "multirate"
    points: dict[tuple[int, str], float] = {}
    for label, value in labels.items():
        response = content.about(label if labels_are_responses else name)
        if response is None:
            return {}
        attribute = label
        if labels_are_responses or len(labels) == 1:
            attribute = content.attribute(name)
        points[response, attribute] = parse_number(value) or 0.0
    return points


def _convert_step_rewards(answer: ToolAnswer, steps: Sequence[Row], scheme: Row) -> ImportOutcome:
    """Convert the step rewards of a solution. Without `allow_neutral`, Potato writes 0 for an unlabeled step."""
    texts = answer.content.texts
    if len(texts) != len(steps):
        return "labels that do not fit the steps"
    rewards = [step.get("reward") for step in steps]
    zero_is_neutral = scheme.get("allow_neutral") or None in rewards
    if 0 in rewards and not scheme and not zero_is_neutral:
        raise UserError(
            "it is not known whether a reward of 0 is a neutral step or one without a label",
            where=answer.where,
            fix=_CONFIG_FIX,
        )
    labels: list[int | None] = []
    for reward in rewards:
        if reward is None or (reward == 0 and not zero_is_neutral):
            labels.append(None)
        else:
            labels.append(int(reward))
    solution = "\n".join(" ".join(text.split()) for text in texts)
    content = answer.content._replace(names=("steps",), texts=(solution,), models=(None,))
    return answer._replace(content=content).judged("steps", {"labels": labels})


def _convert_spans(answer: ToolAnswer, marked: Sequence[Row], scheme: Row) -> ImportOutcome:
    """Convert spans in the only response. Potato's offsets refer to the displayed text, which may be another one."""
    response = answer.content.texts[0]
    weights = {
        str(severity["name"]).lower(): abs(float(severity["weight"])) for severity in scheme.get("severities") or ()
    } or _SEVERITIES
    spans = []
    for span in marked:
        start = int(span["start"])
        end = int(span["end"])
        text_differs = "text" in span and response[start:end].split() != str(span["text"]).split()
        if not 0 <= start < end <= len(response) or text_differs:
            return "marked passages that are not in the response"
        converted = {"start": start, "end": end, "category": str(span["category"])}
        if span.get("severity"):
            converted["weight"] = weights.get(str(span["severity"]).lower(), 1.0)
        spans.append(converted)
    return answer.judged("spans", {"spans": spans})
