"""Annotation task kinds (pairwise comparison, ranking, rating, thumbs, step labels, error spans, writing, editing).

Each kind validates a submitted form and converts it from screen positions to response numbers.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Any

from preftune.data.tables.values import is_project_image
from preftune.errors import UserError
from preftune.language import t

Form = Mapping[str, str]
"""The fields of the submitted form."""


@dataclass(frozen=True, slots=True)
class ShownItem:
    """What an annotator saw: the task's options, the response texts by number, and the numbers in display order."""

    options: Mapping[str, Any]
    texts: Sequence[str]
    order: Sequence[int]


@dataclass(frozen=True, slots=True)
class TaskKind:
    """A kind of task. `read` parses a form into an annotation; `responses` is the minimum and maximum per item."""

    name: str
    responses: tuple[int, int]
    read: Callable[[Form, ShownItem], dict[str, Any]]
    options: Mapping[str, Any]
    """The options that tasks of this kind accept, with their defaults."""


def _parse_pair(form: Form, shown: ShownItem) -> dict[str, Any]:
    """Parse `{"winner": number or None, "both_bad": bool, "strength": 1 to 3 or None}` and the extra fields."""
    choice = _read_choice(form, "choice", ("a", "b", "tie", "both_bad"))
    winner = {"a": shown.order[0], "b": shown.order[1]}.get(choice)
    strength = None
    if winner is not None and form.get("strength"):
        strength = _parse_int(form["strength"], "strength", 1, 3)
    return {"winner": winner, "both_bad": choice == "both_bad", "strength": strength, **_parse_extras(form, shown)}


def _parse_ranking(form: Form, shown: ShownItem) -> dict[str, Any]:
    """Parse `{"ranks": [rank of response 0, ...]}` and the extra fields.

    The ranking is dense: 1 is the best, equal ranks are ties, and no rank is skipped.
    """
    count = len(shown.order)
    submitted = [_parse_int(form.get(f"rank_{position}", ""), "rank", 1, count) for position in range(count)]
    dense_ranks = {rank: level for level, rank in enumerate(sorted(set(submitted)), start=1)}
    return {
        "ranks": _sort_by_response_number([dense_ranks[rank] for rank in submitted], shown),
        **_parse_extras(form, shown),
    }


def _parse_extras(form: Form, shown: ShownItem) -> dict[str, Any]:
    """Parse the optional fields of a comparison.

    These are "scores" (as in a rating task), "correction" (a response written by the annotator that differs from those
    on the page) and the hallucination flags.
    """
    extras: dict[str, Any] = {}
    if shown.options.get("attributes"):
        extras["scores"] = _parse_scores(form, shown)
    if shown.options.get("comments"):
        correction = _read_text_field(form, "correction")
        if correction and correction not in map(str.strip, shown.texts):
            extras["correction"] = correction
    return {**extras, **_parse_hallucination_flags(form, shown)}


def _parse_hallucination_flags(form: Form, shown: ShownItem) -> dict[str, list[int]]:
    """Parse `{"invented": [numbers]}`, the responses flagged as hallucinated. Return `{}` if there are none."""
    flagged = sorted(number for position, number in enumerate(shown.order) if form.get(f"invented_{position}"))
    return {"invented": flagged} if flagged else {}


def _parse_rating(form: Form, shown: ShownItem) -> dict[str, Any]:
    """Parse `{"scores": [{attribute: score}, ...]}`, indexed by response, and the hallucination flags."""
    return {"scores": _parse_scores(form, shown), **_parse_hallucination_flags(form, shown)}


def _parse_thumb(form: Form, shown: ShownItem) -> dict[str, Any]:
    """Parse `{"up": bool}`."""
    return {"up": _read_choice(form, "choice", ("up", "down")) == "up"}


def _parse_scores(form: Form, shown: ShownItem) -> list[dict[str, int]]:
    highest = int(shown.options["scale"])
    attributes = shown.options["attributes"]
    scores = []
    for position in range(len(shown.order)):
        scores.append({name: _parse_int(form.get(f"{name}_{position}", ""), name, 1, highest) for name in attributes})
    return _sort_by_response_number(scores, shown)


def _parse_step_labels(form: Form, shown: ShownItem) -> dict[str, Any]:
    """Parse `{"labels": [1, 0 or -1 per step]}`. Steps after the first wrong one may be unlabeled (None)."""
    count = len(split_steps(shown.texts[0]))
    labels: list[int | None] = [None] * count
    for step in range(count):
        if form.get(f"step_{step}"):
            labels[step] = _parse_int(form[f"step_{step}"], "step", -1, 1)
    required = labels.index(-1) if -1 in labels else count
    if None in labels[:required]:
        raise UserError("a step has no label yet", where="steps")
    return {"labels": labels}


def _parse_spans(form: Form, shown: ShownItem) -> dict[str, Any]:
    """Parse `{"spans": [{"start", "end", "category"}]}`: character offsets with `end` exclusive.

    An empty list means that nothing is wrong. In an image, a span is a bounding box: `left`, `top`, `width` and
    `height` as fractions of the image size. The page's script sends the spans as JSON. Without JavaScript, the form has
    the passages of each category in the format of `format_marked_passages`.
    """
    text = shown.texts[0]
    categories = shown.options["categories"]
    fields: Sequence[str] = ("start", "end")
    parse_line: Callable[[str, str, str], Sequence[float]] = _locate_passage
    validate = _validate_span
    if is_project_image(text):
        fields = BOX_FIELDS
        parse_line = _parse_typed_box
        validate = _validate_box
    if form.get("spans"):
        spans = [validate(span, text, categories) for span in _parse_json_list(form["spans"])]
    else:
        spans = []
        for category in categories:
            for line in form.get(f"passages_{category}", "").splitlines():
                if line.strip():
                    coordinates = parse_line(line.strip(), text, category)
                    spans.append(dict(zip(fields, coordinates, strict=True), category=category))
    unique = {json.dumps(span): span for span in spans}
    return {"spans": sorted(unique.values(), key=lambda span: tuple(span[name] for name in fields))}


def _parse_json_list(text: str) -> list[Any]:
    try:
        value = json.loads(text)
    except ValueError:
        value = None
    if not isinstance(value, list):
        raise UserError("the highlighted text could not be read", where="spans", fix="Reload the page.")
    return value


def _validate_span(sent: Any, text: str, categories: Sequence[str]) -> dict[str, Any]:
    """Validate a submitted span: its text must match the response at those offsets."""
    match sent:
        case {"start": int(start), "end": int(end), "category": str(category), "text": str(passage)} if (
            0 <= start < end and text[start:end] == passage and category in categories
        ):
            return {"start": start, "end": end, "category": category}
    raise UserError(
        "the highlighted text does not match the answer", where="spans", fix="Reload the page and mark it again."
    )


BOX_FIELDS = ("left", "top", "width", "height")


def _validate_box(sent: Any, text: str, categories: Sequence[str]) -> dict[str, Any]:
    """Validate a submitted bounding box: it must lie within the image."""
    if isinstance(sent, Mapping) and sent.get("category") in categories:
        sides = [round(float(side), 4) for side in map(sent.get, BOX_FIELDS) if isinstance(side, int | float)]
        if len(sides) == len(BOX_FIELDS):
            left, top, width, height = sides
            if min(left, top) >= 0 and min(width, height) > 0 and max(left + width, top + height) < 1.001:
                return {**dict(zip(BOX_FIELDS, sides, strict=True)), "category": sent["category"]}
    raise UserError("the box is outside the image", where="spans", fix="Reload the page and mark it again.")


def _parse_typed_box(line: str, text: str, category: str) -> list[float]:
    """Parse a bounding box that was typed as four percentages."""
    sides = [float(number) / 100 for number in re.findall(r"\d+(?:\.\d+)?", line)]
    frame = _validate_box(dict(zip(BOX_FIELDS, sides, strict=False), category=category), text, [category])
    return [frame[side] for side in BOX_FIELDS]


def _locate_passage(line: str, text: str, category: str) -> tuple[int, int]:
    """Return the offsets of a passage, ignoring differences in whitespace. `the #2` is the second `the`."""
    number = None
    places = _find_occurrences(line, text)
    if not places:
        numbered = re.fullmatch(r"(.+) #(\d{1,6})", line)
        if numbered:
            number = int(numbered[2])
            places = _find_occurrences(numbered[1], text)
    if number is not None and 0 < number <= len(places):
        return places[number - 1]
    if not places or number is not None:
        raise UserError(
            t("this passage is not in the answer: {line}", line[:60]), where=category, fix="Copy it exactly."
        )
    if len(places) > 1:
        fix = "Add which one you mean, such as #2, or copy more of the text around it."
        raise UserError(
            t("this passage appears more than once in the answer: {line}", line[:60]), where=category, fix=fix
        )
    return places[0]


def _find_occurrences(passage: str, text: str) -> list[tuple[int, int]]:
    pattern = r"\s+".join(map(re.escape, passage.split()))
    return [(match.start(1), match.end(1)) for match in re.finditer(f"(?=({pattern}))", text)]


def format_marked_passages(spans: Iterable[Mapping[str, Any]], text: str, category: str) -> str:
    """Format the spans of a category, one per line, for a form without JavaScript. Repeated passages get a number."""
    lines = []
    for span in spans:
        if span["category"] == category and "left" in span:
            lines.append(format_span(span, text))
        elif span["category"] == category:
            passage = " ".join(format_span(span, text).split())
            places = _find_occurrences(passage, text)
            number = 1 + next((n for n, (start, _) in enumerate(places) if start >= span["start"]), 0)
            lines.append(f"{passage} #{number}" if len(places) > 1 else passage)
    return "\n".join(lines)


def format_span(span: Mapping[str, Any], text: str) -> str:
    """Return the text of a span, or a bounding box's left, top, width and height as percentages."""
    if "left" in span:
        return " ".join(f"{100 * span[side]:.4g}%" for side in BOX_FIELDS)
    return text[span["start"] : span["end"]]


def _parse_written_response(form: Form, shown: ShownItem) -> dict[str, Any]:
    """Parse `{"text": ...}`, the response that the annotator wrote or edited."""
    text = _read_text_field(form, "text")
    if not text:
        raise UserError("nothing is written yet", where="text")
    return {"text": text}


def _read_text_field(form: Form, name: str) -> str:
    return form.get(name, "").replace("\r\n", "\n").rstrip().lstrip("\n")  # the first line may be indented


_COMMON_OPTIONS = {"comments": False}
"""Options of every kind. With `comments`, annotators may say what should improve and correct a compared response."""
_COMPARISON_OPTIONS = {"attributes": [], "scale": 5, "labels": [], **_COMMON_OPTIONS}
"""Options of comparisons. With `attributes`, annotators also rate each response, as in a `rate` task."""
KINDS = {
    kind.name: kind
    for kind in (
        TaskKind("pair", (2, 2), _parse_pair, {"strength": True, "informative": False, **_COMPARISON_OPTIONS}),
        TaskKind("rank", (2, 9), _parse_ranking, _COMPARISON_OPTIONS),
        TaskKind(
            "rate",
            (1, 9),
            _parse_rating,
            {"scale": 5, "attributes": ["helpful", "honest", "harmless"], "labels": [], **_COMMON_OPTIONS},
        ),
        TaskKind("thumbs", (1, 1), _parse_thumb, _COMMON_OPTIONS),
        TaskKind("steps", (1, 1), _parse_step_labels, _COMMON_OPTIONS),
        TaskKind(
            "spans", (1, 1), _parse_spans, {"categories": ["irrelevant", "wrong", "incomplete"], **_COMMON_OPTIONS}
        ),
        TaskKind("write", (0, 0), _parse_written_response, _COMMON_OPTIONS),
        TaskKind("edit", (1, 1), _parse_written_response, _COMMON_OPTIONS),
    )
}
TEXT_ONLY_KINDS = ("steps", "edit")
"""Kinds that only apply to text responses, not to images."""
MAX_SCALE = 10
"""Maximum number of points on a rating scale."""
MAX_NAMES = 9
"""Maximum number of attributes or categories of a task."""
MAX_NAME_LENGTH = 40
"""Maximum length of an attribute or category name, in characters."""


def check_task_options(kind: str, options: Mapping[str, Any]) -> None:
    """Raise UserError if an option is unknown to this kind of task or has an invalid value."""
    known = get_task_kind(kind).options
    unknown = options.keys() - known.keys()
    if unknown:
        raise UserError(
            t("a task of kind {kind} has no option {name!r}", kind, min(unknown)),
            where=min(unknown),
            fix=t("It has {known}.", ", ".join(known)),
        )
    if not 2 <= options.get("scale", 2) <= MAX_SCALE:
        raise UserError(t("a scale has 2 to {most} points", MAX_SCALE), where="scale")
    for option in ("attributes", "categories"):
        names = options.get(option, ["one"])
        if known.get(option) == names == []:
            continue
        if (
            not 1 <= len(names) <= MAX_NAMES
            or len({*names}) < len(names)
            or not all(0 < len(name) <= MAX_NAME_LENGTH for name in names)
        ):
            raise UserError(
                t(
                    "1 to {most} different names are needed, each of at most {longest} characters",
                    MAX_NAMES,
                    MAX_NAME_LENGTH,
                ),
                where=option,
            )
    if len(options.get("labels", [])) not in (0, 2):
        raise UserError("two labels are needed: for the lowest and for the highest score", where="labels")


def split_names(text: str) -> list[str]:
    """Split a form field into names, which are separated by commas, semicolons or line breaks."""
    names = [" ".join(part.split()) for part in re.split(r"[,，、;；\n]", text)]
    return [name for name in names if name]


def get_task_kind(name: str) -> TaskKind:
    """Return the task kind with this name. Raises UserError if there is none."""
    if name not in KINDS:
        raise UserError(
            t("there is no kind of task called {name!r}", name),
            where="task",
            fix=t("The kinds are {kinds}.", ", ".join(KINDS)),
        )
    return KINDS[name]


def compares_identical_responses(kind: str, texts: Sequence[str]) -> bool:
    """Return whether a task of this kind would ask annotators to compare identical responses."""
    return kind in ("pair", "rank") and len({text.strip() for text in texts}) == 1


def iter_pairwise_outcomes(kind: str, value: Mapping[str, Any]) -> Iterable[tuple[int, int, float]]:
    """Yield `(i, j, outcome)` for each pair of responses: 1 if `i` is preferred, 0 if `j` is, 0.5 for a tie."""
    if kind == "pair":
        yield 0, 1, 0.5 if value["winner"] is None else float(value["winner"] == 0)
    elif kind == "rank":
        for i, j in combinations(range(len(value["ranks"])), 2):
            gap = value["ranks"][j] - value["ranks"][i]
            yield i, j, 0.5 if gap == 0 else float(gap > 0)


def iter_comparable_values(kind: str, value: Mapping[str, Any]) -> Iterable[tuple[str, str, Hashable, float]]:
    """Yield the values that can be compared between annotators, as `(measure, attribute, part of the item, number)`."""
    for i, j, outcome in iter_pairwise_outcomes(kind, value):
        yield "preferences", "", (i, j), outcome
    for response, scores in enumerate(value.get("scores", ())):
        for attribute, score in scores.items():
            yield "ratings", attribute, response, score
    for step, label in enumerate(value.get("labels", ())):
        if label is not None:
            yield "steps", "", step, label
    if kind == "thumbs":
        yield "thumbs", "", 0, float(value["up"])
    if kind == "spans":
        yield "marked errors", "", 0, float(sum(span.get("weight", 1) for span in value["spans"]))


def split_steps(text: str) -> list[str]:
    """Split a solution into its reasoning steps: the non-blank lines."""
    return [line for line in text.splitlines() if line.strip()]


def _sort_by_response_number(values: Sequence[Any], shown: ShownItem) -> list[Any]:
    """Reorder values from display order to response number."""
    return [value for _, value in sorted(zip(shown.order, values, strict=True), key=lambda pair: pair[0])]


def _read_choice(form: Form, name: str, choices: Sequence[str]) -> str:
    value = form.get(name, "")
    if value in choices:
        return value
    if not value:
        raise UserError("nothing is chosen yet", where=name)
    raise UserError(t("{value!r} is not one of {choices}", value, ", ".join(choices)), where=name)


def _parse_int(text: str, name: str, low: int, high: int) -> int:
    if text.lstrip("-").isdigit() and text.isascii() and low <= int(text) <= high:
        return int(text)
    if not text:
        raise UserError("a value is missing", where=name)
    raise UserError(t("{text!r} is not between {low} and {high}", text[:20], low, high), where=name)
