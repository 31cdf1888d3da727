"""The kinds of tasks: an annotator's answer, checked, in terms of the responses' own numbers instead of their places on the screen."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Any

from preftune.data.tables.values import is_picture
from preftune.errors import UserError
from preftune.language import t

Form = Mapping[str, str]
"""The fields of the page's form."""


@dataclass(frozen=True, slots=True)
class ShownItem:
    """What an annotator saw: the task's options, the responses' texts by number, and their numbers in the order of the screen."""

    options: Mapping[str, Any]
    texts: Sequence[str]
    order: Sequence[int]


@dataclass(frozen=True, slots=True)
class Kind:
    """A kind of task. `read` makes a judgement of the form's fields; `responses` is the least and the largest number of them."""

    name: str
    responses: tuple[int, int]
    read: Callable[[Form, ShownItem], dict[str, Any]]
    options: Mapping[str, Any]
    """The options of a task of this kind, with their defaults."""


def _pair(form: Form, shown: ShownItem) -> dict[str, Any]:
    """{"winner": number or None, "both_bad": bool, "strength": 1 to 3 or None}, and what `_besides` gives."""
    choice = _one_of(form, "choice", ("a", "b", "tie", "both_bad"))
    winner = {"a": shown.order[0], "b": shown.order[1]}.get(choice)
    strength = _whole(form["strength"], "strength", 1, 3) if winner is not None and form.get("strength") else None
    return {"winner": winner, "both_bad": choice == "both_bad", "strength": strength, **_besides(form, shown)}


def _rank(form: Form, shown: ShownItem) -> dict[str, Any]:
    """{"ranks": [rank of response 0, ...]}, and what `_besides` gives. 1 is the best, equal ranks are ties, and no rank is left out."""
    given = [_whole(form.get(f"rank_{place}", ""), "rank", 1, len(shown.order)) for place in range(len(shown.order))]
    levels = {rank: level for level, rank in enumerate(sorted(set(given)), start=1)}
    return {"ranks": _by_number([levels[rank] for rank in given], shown), **_besides(form, shown)}


def _besides(form: Form, shown: ShownItem) -> dict[str, Any]:
    """What is asked beside the comparison: "scores" as of ratings, "correction" where the annotator also wrote an answer that is not on the
    page, and what `_invented` gives.
    """
    text = _text(form, "correction") if shown.options.get("comments") else ""
    corrected = {"correction": text} if text and text not in map(str.strip, shown.texts) else {}
    scores = {"scores": _scores(form, shown)} if shown.options.get("attributes") else {}
    return {**scores, **corrected, **_invented(form, shown)}


def _invented(form: Form, shown: ShownItem) -> dict[str, list[int]]:
    """{"invented": [numbers]} of the responses that say something that is not there, where the annotator marked any."""
    found = sorted(number for place, number in enumerate(shown.order) if form.get(f"invented_{place}"))
    return {"invented": found} if found else {}


def _rate(form: Form, shown: ShownItem) -> dict[str, Any]:
    """{"scores": [{attribute: score}, ...]} by response, and what `_invented` gives."""
    return {"scores": _scores(form, shown), **_invented(form, shown)}


def _scores(form: Form, shown: ShownItem) -> list[dict[str, int]]:
    highest, attributes = int(shown.options["scale"]), shown.options["attributes"]
    score = lambda place, name: _whole(form.get(f"{name}_{place}", ""), name, 1, highest)
    return _by_number([{name: score(place, name) for name in attributes} for place in range(len(shown.order))], shown)


def _steps(form: Form, shown: ShownItem) -> dict[str, Any]:
    """{"labels": [1, 0 or -1 for each step]}. Steps after the first wrong one may be left open: they are None."""
    count = len(steps_of(shown.texts[0]))
    labels = [None if not form.get(f"step_{n}") else _whole(form[f"step_{n}"], "step", -1, 1) for n in range(count)]
    if any(label is None for label in labels[: labels.index(-1) if -1 in labels else count]):
        raise UserError("a step has no label yet", where="steps")
    return {"labels": labels}


def _spans(form: Form, shown: ShownItem) -> dict[str, Any]:
    """{"spans": [{"start", "end", "category"}]}: characters of the response, `end` exclusive. No span says that nothing is wrong.

    In a picture a span is a frame: `left`, `top`, `width` and `height` as shares of the picture's. The page's script sends the places as
    JSON. Without it the form has the passages of each category, as `passages` writes them.
    """
    text, categories = shown.texts[0], shown.options["categories"]
    places, read, check = (FRAME, _typed_frame, _frame) if is_picture(text) else (("start", "end"), _place, _span)
    if form.get("spans"):
        spans = [check(one, text, categories) for one in _json_list(form["spans"])]
    else:
        lines = [
            (name, line.strip())
            for name in categories
            for line in form.get(f"passages_{name}", "").splitlines()
            if line.strip()
        ]
        spans = [dict(zip(places, read(line, text, name), strict=True), category=name) for name, line in lines]
    return {
        "spans": sorted(
            {json.dumps(one): one for one in spans}.values(), key=lambda one: tuple(one[name] for name in places)
        )
    }


def _json_list(text: str) -> list[Any]:
    try:
        value = json.loads(text)
    except ValueError:
        value = None
    if not isinstance(value, list):
        raise UserError("the marked places cannot be read", where="spans", fix="Reload the page.")
    return value


def _span(sent: Any, text: str, categories: Sequence[str]) -> dict[str, Any]:
    """A marked place, checked: the same text must stand there as on the page."""
    match sent:
        case {"start": int(start), "end": int(end), "category": str(category), "text": str(passage)} if (
            0 <= start < end and text[start:end] == passage and category in categories
        ):
            return {"start": start, "end": end, "category": category}
    raise UserError(
        "what is marked does not stand there in the answer", where="spans", fix="Reload the page and mark it again."
    )


FRAME = ("left", "top", "width", "height")


def _frame(sent: Any, text: str, categories: Sequence[str]) -> dict[str, Any]:
    """A marked frame, checked: it lies in the picture."""
    known = sent if isinstance(sent, Mapping) and sent.get("category") in categories else {}
    sides = [round(float(side), 4) for side in map(known.get, FRAME) if isinstance(side, int | float)]
    if len(sides) == len(FRAME):
        left, top, width, height = sides
        if min(left, top) >= 0 < min(width, height) and max(left + width, top + height) < 1.001:
            return {**dict(zip(FRAME, sides, strict=True)), "category": known["category"]}
    raise UserError(
        "what is marked does not lie in the picture", where="spans", fix="Reload the page and mark it again."
    )


def _typed_frame(line: str, text: str, category: str) -> list[float]:
    """A frame that somebody typed, in percent."""
    sides = [float(number) / 100 for number in re.findall(r"\d+(?:\.\d+)?", line)]
    frame = _frame(dict(zip(FRAME, sides, strict=False), category=category), text, [category])
    return [frame[side] for side in FRAME]


def _place(line: str, text: str, category: str) -> tuple[int, int]:
    """Where a passage stands; `the #2` is the second place of `the`. White space may differ."""
    passage, number = line, None
    if not (places := _places(passage, text)) and (numbered := re.fullmatch(r"(.+) #(\d{1,6})", line)):
        passage, number = numbered[1], int(numbered[2])
        places = _places(passage, text)
    if number is not None and 0 < number <= len(places):
        return places[number - 1]
    if not places or number is not None:
        raise UserError(
            t("this passage does not stand in the answer: {line}", line[:60]), where=category, fix="Copy it as it is."
        )
    if len(places) > 1:
        fix = "Add which one you mean, such as #2, or copy more of the text around it."
        raise UserError(
            t("this passage stands in the answer more than once: {line}", line[:60]), where=category, fix=fix
        )
    return places[0]


def _places(passage: str, text: str) -> list[tuple[int, int]]:
    pattern = r"\s+".join(map(re.escape, passage.split()))
    return [(match.start(1), match.end(1)) for match in re.finditer(f"(?=({pattern}))", text)]


def passages(spans: Iterable[Mapping[str, Any]], text: str, category: str) -> str:
    """Marked places of a category as lines for a form without script; a passage that stands there more than once has its number."""
    lines = []
    for span in spans:
        if span["category"] == category and "left" in span:
            lines.append(marked(span, text))
        elif span["category"] == category:
            passage = " ".join(marked(span, text).split())
            places = _places(passage, text)
            number = 1 + next((n for n, (start, _) in enumerate(places) if start >= span["start"]), 0)
            lines.append(f"{passage} #{number}" if len(places) > 1 else passage)
    return "\n".join(lines)


def marked(span: Mapping[str, Any], text: str) -> str:
    """What somebody marked: a part of the text, or left, top, width and height of a frame in percent."""
    if "left" in span:
        return " ".join(f"{100 * span[side]:.4g}%" for side in FRAME)
    return text[span["start"] : span["end"]]


def _write(form: Form, shown: ShownItem) -> dict[str, Any]:
    """{"text": the response that the annotator wrote, or what they made of the given one}."""
    if not (text := _text(form, "text")):
        raise UserError("nothing is written yet", where="text")
    return {"text": text}


def _text(form: Form, name: str) -> str:
    return form.get(name, "").replace("\r\n", "\n").rstrip().lstrip("\n")  # the first line may be indented


_ANY = {"comments": False}
"""The options of every kind. `comments`: annotators may say what should be better, and correct an answer that they compare."""
_BESIDES = {"attributes": [], "scale": 5, "labels": [], **_ANY}
"""The same of comparisons: with `attributes`, people also rate each answer, as in a task of the kind `rate`."""
KINDS = {
    kind.name: kind
    for kind in (
        Kind("pair", (2, 2), _pair, {"strength": True, "informative": False, **_BESIDES}),
        Kind("rank", (2, 9), _rank, _BESIDES),
        Kind(
            "rate", (1, 9), _rate, {"scale": 5, "attributes": ["helpful", "honest", "harmless"], "labels": [], **_ANY}
        ),
        Kind("steps", (1, 1), _steps, _ANY),
        Kind("spans", (1, 1), _spans, {"categories": ["irrelevant", "wrong", "incomplete"], **_ANY}),
        Kind("write", (0, 0), _write, _ANY),
        Kind("edit", (1, 1), _write, _ANY),
    )
}
OF_TEXT = ("steps", "edit")
"""Kinds for answers that are text, and no pictures."""
LARGEST_SCALE, MOST_NAMES, LONGEST_NAME = 10, 9, 40
"""Limits of what a task asks: points, attributes or categories, and characters of each."""


def check_options(kind: str, options: Mapping[str, Any]) -> None:
    """Raise UserError where a task of this kind has no such option, or cannot ask what it says."""
    known = kind_of(kind).options
    if odd := options.keys() - known.keys():
        raise UserError(
            t("a task of kind {kind} has no option {name!r}", kind, min(odd)),
            where=min(odd),
            fix=t("It has {known}.", ", ".join(known)),
        )
    if not 2 <= options.get("scale", 2) <= LARGEST_SCALE:
        raise UserError(t("a scale has 2 to {most} points", LARGEST_SCALE), where="scale")
    for option in ("attributes", "categories"):
        names = options.get(option, ["one"])
        if known.get(option) == names == []:
            continue
        if (
            not 1 <= len(names) <= MOST_NAMES
            or len({*names}) < len(names)
            or not all(0 < len(name) <= LONGEST_NAME for name in names)
        ):
            raise UserError(
                t(
                    "1 to {most} different names are needed, each of at most {longest} characters",
                    MOST_NAMES,
                    LONGEST_NAME,
                ),
                where=option,
            )
    if len(options.get("labels", [])) not in (0, 2):
        raise UserError("two labels are needed: for the lowest and for the highest score", where="labels")


def names_in(text: str) -> list[str]:
    """Names as people write them in one field: separated by commas or line breaks."""
    return [name for part in re.split(r"[,，、;；\n]", text) if (name := " ".join(part.split()))]


def kind_of(name: str) -> Kind:
    """The kind of task with this name. Raises UserError where there is none."""
    if name not in KINDS:
        raise UserError(
            t("there is no kind of task called {name!r}", name),
            where="task",
            fix=t("The kinds are {kinds}.", ", ".join(KINDS)),
        )
    return KINDS[name]


def are_equal(kind: str, texts: Sequence[str]) -> bool:
    """Whether a task of this kind would ask people to choose between equal responses."""
    return kind in ("pair", "rank") and len({text.strip() for text in texts}) == 1


def preferences(kind: str, value: Mapping[str, Any]) -> Iterable[tuple[int, int, float]]:
    """What a judgement says of each pair of responses: 1 where the first is better, 0 where the second is, 0.5 for a tie."""
    if kind == "pair":
        yield 0, 1, 0.5 if value["winner"] is None else float(value["winner"] == 0)
    elif kind == "rank":
        for i, j in combinations(range(len(value["ranks"])), 2):
            gap = value["ranks"][j] - value["ranks"][i]
            yield i, j, 0.5 if gap == 0 else float(gap > 0)


def measures(kind: str, value: Mapping[str, Any]) -> Iterable[tuple[str, str, Hashable, float]]:
    """What of a judgement can be compared with another annotator's: what it is about, the attribute, the part of the item, and a number."""
    yield from (("preferences", "", (i, j), outcome) for i, j, outcome in preferences(kind, value))
    yield from (
        ("ratings", name, n, score)
        for n, scores in enumerate(value.get("scores", ()))
        for name, score in scores.items()
    )
    yield from (("steps", "", n, label) for n, label in enumerate(value.get("labels", ())) if label is not None)
    if kind == "spans":
        yield "marked errors", "", 0, float(sum(span.get("weight", 1) for span in value["spans"]))


def steps_of(text: str) -> list[str]:
    """The steps of a solution: its lines that hold anything."""
    return [line for line in text.splitlines() if line.strip()]


def _by_number(values: Sequence[Any], shown: ShownItem) -> list[Any]:
    """Values by place on the screen as values by the responses' own numbers."""
    return [value for _, value in sorted(zip(shown.order, values, strict=True), key=lambda pair: pair[0])]


def _one_of(form: Form, name: str, choices: Sequence[str]) -> str:
    value = form.get(name, "")
    if value not in choices:
        raise UserError(
            "nothing is chosen yet" if not value else t("{value!r} is none of {choices}", value, ", ".join(choices)),
            where=name,
        )
    return value


def _whole(text: str, name: str, low: int, high: int) -> int:
    if text.lstrip("-").isdigit() and text.isascii() and low <= int(text) <= high:
        return int(text)
    raise UserError(
        "a value is missing" if not text else t("{text!r} is not within {low} and {high}", text[:20], low, high),
        where=name,
    )
