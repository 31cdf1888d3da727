"""Potato's `user_state.json` of each annotator, with the project's data and, where an answer needs it, its `config.yaml`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from preftune.data.formats.files import SourceRow
from preftune.data.formats.recognise import tool_of
from preftune.data.tables.names import plain_name
from preftune.data.tables.people import name_of
from preftune.data.tables.values import number, number_or_none, structure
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
    is_skip,
    pair,
)
from preftune.feedback.importers.settings import Settings
from preftune.feedback.judgements import UNKNOWN
from preftune.language import t

Row = Mapping[str, Any]
NAME = "Potato"
_LABELS = "instance_id_to_label_to_value"
_ANSWERS = {_LABELS, "label_annotations", "user_id"}
"""Columns of files with answers, which can have ids too."""
_ASK = "Add the project's configuration: preftune feedback import user_state.json DATA config.yaml"
_SEVERITIES = {"minor": 1.0, "major": 5.0, "critical": 10.0}
"""Potato's own weights of errors."""
_POINTS = ("likert", "slider", "number", "vas", "rubric_eval", "multirate")


def read(rows: Sequence[SourceRow], settings: Settings) -> Told:
    """The judgements of all annotators. Raises UserError where the data of an item, or the ends of a scale are not known."""
    about = settings.potato.get("item_properties") or {}
    is_id = lambda name: plain_name(name) == plain_name(str(about.get("id_key", "id")))
    data = {
        name_of(row[key]): (where, {name: value for name, value in row.items() if name != key})
        for where, row in rows
        if isinstance(row, Mapping)
        and not _ANSWERS & row.keys()
        and (key := next(filter(is_id, row), None)) is not None
    }
    states = [(where, row) for where, row in rows if isinstance(row, Mapping) and tool_of(row) == NAME]
    schemes = {
        str(scheme.get("name")): scheme
        for scheme in settings.potato.get("annotation_schemes") or ()
        if isinstance(scheme, Mapping)
    }
    shown = [scheme[key] for scheme in schemes.values() for key in ("items_key", "steps_key") if key in scheme]
    shown += [about["text_key"]] if "context_key" in about and "text_key" in about else []
    contents = Contents([row for _, row in data.values()], settings.columns, shown[:1])
    reader = _Reader(schemes, _scales(states, schemes))
    outcomes = list[Outcome]()
    for where, state in states:
        for key in dict.fromkeys((*state[_LABELS], *(state.get("instance_id_to_span_to_value") or {}))):
            if not data:
                raise UserError(
                    t("item {key} is in none of the files", key), where=where, fix="Name the project's data file too."
                )
            if key not in data:
                outcomes.append("its item is in none of the files")
                continue
            with as_exported(NAME, where):
                content = contents.of(data[key][1], data[key][0])
                spent = ((state.get("instance_id_to_behavioral_data") or {}).get(key) or {}).get("total_time_ms")
                asked = ToolAnswer(
                    where, "", content, name_of(state.get("user_id")) or UNKNOWN, None, spent / 1000 if spent else None
                )
                orders = (state.get("instance_id_to_presentation_order") or {}).get(key) or {}
                outcomes += reader.item(_by_scheme(state[_LABELS].get(key)), orders, asked)
                outcomes += reader.spans((state.get("instance_id_to_span_to_value") or {}).get(key) or [], asked)
    return Told([*outcomes, *in_words(reader.compared, compare=True), *in_words(reader.words)], contents.account())


def _by_scheme(answers: Any) -> dict[str, dict[str, Any]]:
    """The answers to one item by question, whichever way the file has them."""
    if isinstance(answers, Mapping):
        return {name: dict(said) if isinstance(said, Mapping) else {"": said} for name, said in answers.items()}
    by_scheme: dict[str, dict[str, Any]] = {}
    for label, value in answers or ():
        by_scheme.setdefault(str(label["schema"]), {})[str(label["name"])] = value
    return by_scheme


def _scales(states: Sequence[tuple[str, Row]], schemes: Mapping[str, Row]) -> dict[str, float]:
    """The middle of each scale between two responses: from the configuration, or 0 where an answer is below 0."""
    middles, lowest = dict[str, float](), dict[str, float]()
    for _, state in states:
        for answers in state[_LABELS].values():
            for name, said in _by_scheme(answers).items():
                if not is_skip(said.get("scale_value")):
                    lowest[name] = min(lowest.get(name, 0.0), number(said["scale_value"]) or 0.0)
    for name, low in lowest.items():
        if name in schemes:
            scale = schemes[name].get("scale") or {}
            middles[name] = (float(scale.get("min", -3)) + float(scale.get("max", 3))) / 2
        elif low < 0:
            middles[name] = 0.0
    return middles


class _Reader:
    """Reads one item after the other. Answers that are words wait in `compared` and `words` until all are known."""

    def __init__(self, schemes: Mapping[str, Row], middles: Mapping[str, float]) -> None:
        self._schemes, self._middles = schemes, middles
        self.compared: list[ToolAnswer] = []
        self.words: list[ToolAnswer] = []

    def item(
        self, answers: Mapping[str, Mapping[str, Any]], orders: Mapping[str, Any], asked: ToolAnswer
    ) -> Iterator[Outcome]:
        """What one annotator said of one item."""
        points: dict[tuple[int, str], float] = {}
        for name, said in answers.items():
            scheme, order = self._schemes.get(name, {}), orders.get(name)
            answer = asked._replace(question=name, content=_as_shown(asked.content, order))
            compared = scheme.get("annotation_type") == "pairwise" or not {"selection", "scale_value"}.isdisjoint(said)
            if compared and (
                scheme.get("randomize_order") if order is None else not _is_order(order, len(asked.content.texts))
            ):
                yield "the order on the screen is not recorded"
            elif "scale_value" in said:
                yield self._on_scale(answer, said["scale_value"])
            elif "selection" in said:
                self.compared.append(answer._replace(said=said["selection"]))
            elif scheme.get("annotation_type") == "pairwise":
                dimensions = {key: value for key, value in said.items() if key != "justification"}
                self.compared += [
                    answer._replace(question=f"{name}: {key}", said=value) for key, value in dimensions.items()
                ]
            elif "rank_order" in said:
                yield answer.in_order(_levels(str(said["rank_order"]), asked.content, scheme))
            elif rated_points := _points(name, said, scheme, asked.content):
                points |= rated_points
            else:
                yield from self._other(answer, said, scheme)
        if points:
            yield asked.rated(points)

    def _on_scale(self, answer: ToolAnswer, said: Any) -> Outcome:
        if is_skip(said):
            return SKIPPED
        if answer.question not in self._middles:
            raise UserError(
                t("the middle of the scale {question!r} is not known", answer.question), where=answer.where, fix=_ASK
            )
        off = (number(said) or 0.0) - self._middles[answer.question]
        return answer.judged("pair", pair(int(off > 0) if off else None, abs(off) or None))

    def _other(self, answer: ToolAnswer, said: Mapping[str, Any], scheme: Row) -> Iterator[Outcome]:
        """Answers that are neither comparisons nor points."""
        texts = answer.content.texts
        value = next(iter(said.values())) if len(said) == 1 else None
        blob = structure(value) if isinstance(value, str) else value
        blob = blob if isinstance(blob, Mapping) else {}
        if "edited_text" in blob and texts:
            edited = answer.content.texts.index(blob["original_text"]) if blob.get("original_text") in texts else 0
            yield answer.judged("edit", {"text": blob["edited_text"]}, edited)
        elif "steps" in blob:
            yield _steps(answer, blob["steps"], scheme)
        elif "errors" in blob and len(texts) == 1:
            yield _spans(
                answer,
                [
                    {**error, "category": "/".join(filter(None, (error["type"], error.get("subtype"))))}
                    for error in blob["errors"]
                ],
                scheme,
            )
        elif isinstance(value, str) and not texts and scheme.get("annotation_type") in (None, "text", "textbox"):
            yield answer.judged("write", {"text": value}) if value.strip() else SKIPPED
        elif len(said) == 1 and scheme.get("annotation_type") in (None, "radio", "select"):
            (label,) = said
            self.words.append(answer._replace(said=value if scheme.get("annotation_type") == "select" else label))
        else:
            yield OTHER

    def spans(self, marked: Sequence[Any], asked: ToolAnswer) -> Iterator[Outcome]:
        """Passages that the annotator marked in the only response."""
        by_scheme: dict[str, list[Row]] = {}
        for span in marked:
            span = span[0] if isinstance(span, list | tuple) else span
            by_scheme.setdefault(str(span.get("schema", "")), []).append(
                {**span, "category": span.get("name") or span.get("label")}
            )
        for name, spans in by_scheme.items():
            answer = asked._replace(question=name)
            yield _spans(answer, spans, self._schemes.get(name, {})) if len(asked.content.texts) == 1 else OTHER


def _is_order(order: Any, count: int) -> bool:
    """Whether this lists the numbers of so many responses; of other questions Potato lists the labels."""
    return isinstance(order, list) and sorted(map(str, order)) == [str(number) for number in range(count)]


def _as_shown(content: Content, order: Any) -> Content:
    """The responses in the order of the annotator's screen, in whose terms two of them are compared."""
    if not _is_order(order, len(content.texts)):
        return content
    numbers = [int(n) for n in order]
    return content._replace(
        texts=tuple(content.texts[n] for n in numbers), models=tuple(content.models[n] for n in numbers)
    )


def _levels(order: str, content: Content, scheme: Row) -> list[list[str]]:
    """The names in a ranking such as `B,D=A,C`, the best first. Names and responses may have commas themselves."""
    labels = [str(label["name"] if isinstance(label, Mapping) else label) for label in scheme.get("labels") or ()]
    known = sorted({*labels, *content.texts, *content.names}, key=len, reverse=True)
    levels: list[list[str]] = [[]]
    while order := order.strip():
        name = next(
            (
                label
                for label in known
                if order.startswith(label) and order[len(label) :].lstrip()[:1] in ("", ",", "=")
            ),
            None,
        )
        name = order.replace("=", ",").partition(",")[0] if name is None else name
        levels[-1].append(name.strip())
        rest = order[len(name) :].lstrip()
        levels += [[]] if rest.startswith(",") else []
        order = rest[1:]
    return [level for level in levels if level]


def _points(name: str, said: Mapping[str, Any], scheme: Row, content: Content) -> dict[tuple[int, str], float]:
    """The points in an answer; none where it has none. Likert scales have the point chosen as the label's name."""
    kind = scheme.get("annotation_type")
    if not content.texts or (
        kind not in _POINTS and (kind is not None or any(number_or_none(value) is None for value in said.values()))
    ):
        return {}
    if len(said) == 1 and next(iter(said)).isdigit():
        at = content.about(name)
        return {} if at is None else {(at, content.attribute(name)): float(next(iter(said)))}
    if not all(number_or_none(value) is not None for value in said.values()):
        return {}
    points: dict[tuple[int, str], float] = {}
    for label, value in said.items():
        of_response = len(content.texts) > 1 and kind == "multirate"
        at = content.about(label if of_response else name)
        if at is None:
            return {}
        points[at, content.attribute(name) if of_response or len(said) == 1 else label] = number(value) or 0.0
    return points


def _steps(answer: ToolAnswer, steps: Sequence[Row], scheme: Row) -> Outcome:
    """Rewards of the steps of a solution. Without `allow_neutral` Potato writes 0 for a step that nobody labelled."""
    texts = answer.content.texts
    if len(texts) != len(steps):
        return "labels that do not fit the steps"
    rewards = [step.get("reward") for step in steps]
    neutral = scheme.get("allow_neutral") or None in rewards
    if 0 in rewards and not scheme and not neutral:
        raise UserError(
            "it is not known whether a reward of 0 is a neutral step or one without a label",
            where=answer.where,
            fix=_ASK,
        )
    labels = [None if reward is None or (reward == 0 and not neutral) else int(reward) for reward in rewards]
    whole = answer.content._replace(
        names=("steps",), texts=("\n".join(" ".join(text.split()) for text in texts),), models=(None,)
    )
    return answer._replace(content=whole).judged("steps", {"labels": labels})


def _spans(answer: ToolAnswer, marked: Sequence[Row], scheme: Row) -> Outcome:
    """Marked passages of the only response; Potato counts them in the text on the page, which may be another one."""
    response = answer.content.texts[0]
    weights = {
        str(severity["name"]).lower(): abs(float(severity["weight"])) for severity in scheme.get("severities") or ()
    } or _SEVERITIES
    spans = []
    for span in marked:
        start, end = int(span["start"]), int(span["end"])
        if not 0 <= start < end <= len(response) or (
            "text" in span and response[start:end].split() != str(span["text"]).split()
        ):
            return "marked passages that are not in the response"
        weight = {"weight": weights.get(str(span["severity"]).lower(), 1.0)} if span.get("severity") else {}
        spans.append({"start": start, "end": end, "category": str(span["category"]), **weight})
    return answer.judged("spans", {"spans": spans})
