"""Annotation columns: find the columns with verdicts, scores, ranks and labels of the responses."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from dataclasses import field as default
from itertools import filterfalse, takewhile
from typing import Any

from preftune.data.reasons import RowError
from preftune.data.tables.annotators import may_be_person
from preftune.data.tables.columns import Table
from preftune.data.tables.names import (
    ColumnName,
    cell_words,
    column_names,
    normalise_name,
    parse_column_name,
    split_duplicate_suffix,
    without_notes,
    word_meanings,
)
from preftune.data.tables.values import (
    RatingScale,
    describe_scales,
    detect_scale,
    is_boolean,
    is_missing,
    number_or_none,
    parse_label,
    parse_score,
    strip_ordinal_suffix,
)
from preftune.data.tables.verdicts import is_comparative, names_a_response, parse_scale_legend

_ATTRIBUTE = "score."
_FIELD_BY_ROLE = {
    "score": "score",
    "rank": "rank",
    "votes": "votes",
    "winner": "votes",
    "label": "label",
    "model": "model",
}
"""The field of a per-response column, by the role of its name."""
_VERDICT_ROLES = ("winner", "loser", "response", "text", "model", "label", "")
_RANKS = range(1, 101)
_ORDER = ("order", "first_shown", "swapped")
"""Columns that say in which order the responses were shown."""
_GOOGLE_FORMS_ATTRIBUTE = re.compile(r"\[([^]]+)\]\s*$")
"""The attribute that Google Forms appends to a question: `How was the answer? [Accuracy]`."""


@dataclass(frozen=True, slots=True)
class AnnotationColumns:
    """The annotation columns as {field: column}, the `scales` of their scores, and a notice `about` these.

    If there is no column with an overall score, those by attribute count: `score.accuracy`, `score.tone`.
    """

    columns: Mapping[str, str] = default(default_factory=dict)
    scales: Mapping[str, RatingScale] = default(default_factory=dict)
    about: str = ""

    @property
    def names(self) -> dict[str, str]:
        """The columns by the names shown to users."""
        return {name.removeprefix(_ATTRIBUTE): column for name, column in self.columns.items()}

    def add_to_row(self, row: Any) -> Any:
        """Return the row with its annotations as `label`, `score` and `rank`, or a RowError if one cannot be read."""
        if not self.columns or not isinstance(row, Mapping):
            return row
        try:
            values = {name: self._read(name, row.get(column)) for name, column in self.columns.items()}
        except RowError as error:
            return error
        is_bad = values.pop("bad", None)
        if is_bad is not None and values.get("label") is None:
            values["label"] = not is_bad
        ratings = {}
        for name in self.columns:
            if name.startswith(_ATTRIBUTE):
                rating = values.pop(name)
                if rating is not None:
                    ratings[name.removeprefix(_ATTRIBUTE)] = rating
        if ratings:
            values["score"] = ratings
        return {**row, **values}

    def _read(self, name: str, value: Any) -> Any:
        if is_missing(value):
            return None
        if name in ("label", "bad"):
            return parse_label(value)
        if name not in self.scales:
            return parse_score(strip_ordinal_suffix(value))
        try:
            return self.scales[name].read(value)
        except ValueError as error:
            raise RowError("bad_score", str(error)) from None


def assign_comparison_columns(table: Table, responses: Mapping[str, str]) -> None:
    """Assign the columns that annotate or compare several responses, given as {side: column}."""
    _assign_per_response_columns(table, responses)
    _assign_verdict_columns(table, responses)


def _assign_per_response_columns(table: Table, responses: Mapping[str, str]) -> None:
    """Assign the columns about one response each: `Score A`, `rating of answer 2`, `GPT-4 rating`."""
    by_field = _group_per_response_columns(table, responses)
    if len(by_field.get("votes", {})) == len(responses):
        ties = [
            column
            for column, name in table.free.items()
            if name.role in ("votes", "") and "tie" in normalise_name(column)
        ]
        table.assign_first("votes_tie", ties)

    def is_yes_no_verdict(column: str) -> bool:  # `Is A better?`
        return (
            len(responses) == 2 and table.names[column].role == "winner" and all(map(is_boolean, table.cells[column]))
        )

    for field, columns in by_field.items():
        if (
            len(columns) == len(responses)
            or all(map(is_yes_no_verdict, columns.values()))
            or field in ("score", "rank", "model", "label")
        ):
            table.assign({f"{field}_{side}": column for side, column in columns.items()})


def _group_per_response_columns(table: Table, responses: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return {field: {side: column}} for the free columns that refer to one of the responses."""
    side_by_words = {_distinctive_words(parse_column_name(column).words): side for side, column in responses.items()}
    by_field: dict[str, dict[str, str]] = {}
    for column, name in table.free.items():
        if name.denied or (name.has_meaning("against", "fact") and name.role != "model"):
            continue
        before_than = takewhile(lambda word: word not in cell_words("than"), name.words)
        sides = [word for word in before_than if word in responses]
        other_words = _distinctive_words(word for word in name.words if name.role not in word_meanings(word))
        side = sides[0] if len(sides) == 1 else side_by_words.get(other_words, "")
        base_name, number = split_duplicate_suffix(column)
        repeats_per_response = {base_name, f"{base_name} ({len(responses)})"} <= table.names.keys()
        if repeats_per_response and number <= len(responses):
            side = [*responses][number - 1]
        field = _per_response_field(table, column)
        if not side or not field:
            continue
        if field == "votes" and (table.has_texts(column) or not (sides or other_words)):
            continue
        by_field.setdefault(field, {}).setdefault(side, column)
    return by_field


def _distinctive_words(words: Iterable[str]) -> frozenset[str]:
    """Return the words other than those for "response" and "text"."""
    return frozenset(word for word in words if word_meanings(word).isdisjoint({"response", "text"}))


def _per_response_field(table: Table, column: str) -> str:
    """Return what a column would say about one response, such as `score` or an attribute; "" if nothing."""
    name = table.names[column]
    if name.role == "attribute":
        field = next((word for word in name.words if "attribute" in word_meanings(word)), "")
    else:
        field = _FIELD_BY_ROLE.get(name.role, "")
    if not table.is_lower_better(column):
        return field
    if field == "score" and all(number_or_none(cell) in _RANKS for cell in table.cells[column]):
        return "rank"  # ratings where 1 is the best are ranks
    return ""


def _assign_verdict_columns(table: Table, responses: Mapping[str, str]) -> None:
    """Assign the columns that name the best or the worst response: `winner`, `Which is better?`, `Anna's choice`."""
    sides = tuple(responses)
    response_columns = tuple(responses.values())

    def names_response(column: str, *, digits: bool = False) -> bool:
        return names_a_response(table.cells[column], sides, response_columns, digits=digits)

    for field in _ORDER:
        table.assign_first(field, [column for column in table.free if normalise_name(column) in column_names(field)])
    candidates = {
        column: name
        for column, name in table.free.items()
        if name.role in _VERDICT_ROLES and not name.has_meaning("attribute", "against", "fact")
    }
    losers = [
        column
        for column, name in candidates.items()
        if name.has_meaning("loser") or (name.denied and name.has_meaning("winner"))
    ]
    winners = [column for column in table.free if parse_scale_legend(column, sides, response_columns)]
    if not winners:
        winners = [column for column, name in candidates.items() if name.has_meaning("winner") and column not in losers]
    winners = [
        column for column in winners if names_response(column, digits=True)
    ] or winners  # not `Explain your choice`
    winners = _prefer_main_verdict(table, _take_strength(table, winners))
    if not winners:
        in_words = [column for column, name in table.free.items() if name.role in ("label", "text", "score")]
        winners = [
            column
            for column in in_words
            if column not in losers and any(map(is_comparative, table.cells[column])) and names_response(column)
        ]
    people = [column for column, name in table.free.items() if name.role == "annotator" and name.side]  # `Rater 2`
    if not winners and not people:
        people = [
            column
            for column in table.free
            if may_be_person(column) and not column[0].islower() and names_response(column)
        ]
    if len(winners) == 1:
        table.assign({"winner": winners[0]})
    elif len(winners + people) > 1:
        table.assign({f"winner.{column}": column for column in winners + people})
    if len(responses) > 2 or not winners:
        table.assign_first("loser", losers)


def _take_strength(table: Table, winners: list[str]) -> list[str]:
    """Assign a numeric column such as `How much better?` as the strength, and return the remaining verdict columns."""
    numeric = [column for column in winners if None not in map(number_or_none, table.cells[column])]
    strengths = [column for column in numeric if table.names[column].has_meaning("strength", "much")]
    if not 0 < len(strengths) < len(winners):
        return winners
    table.assign({"strength": strengths[0]})
    return [column for column in winners if column not in strengths]


def _prefer_main_verdict(table: Table, winners: list[str]) -> list[str]:
    """Return the only verdict column with a one-word name, else the only "final" one, else all of them."""
    one_word = [column for column in winners if len(table.names[column].words) == 1]
    if len(one_word) == 1:
        return one_word
    final = [column for column in winners if table.names[column].has_meaning("final")]
    if len(final) == 1:
        return final
    return winners


def find_response_annotations(table: Table) -> AnnotationColumns:
    """Find the annotations of a single response: `score` (or `score.accuracy` ...), `rank`, and `label` or `bad`."""
    columns = {
        field: column
        for field, column in table.fields.items()
        if field.partition(".")[0] in ("rank", "bad", "label", "score")
    }
    by_attribute = _find_attribute_columns(table)
    for field in ("rank", "bad", "label", "score"):
        if field in columns:
            continue
        taken = {*columns.values(), *by_attribute.values()}
        candidates = [
            column
            for column, name in table.free.items()
            if column not in taken and _can_be_annotation(table, field, column, name)
        ]
        if candidates:
            columns[field] = min(
                candidates, key=lambda column: (field not in table.names[column].words, len(table.names[column].words))
            )
    if "score" not in columns:
        columns |= {f"score.{name}": column for name, column in by_attribute.items()}
    scales = {}
    for field, column in columns.items():
        if field.startswith("score"):
            scale = detect_scale(column, table.cells[column])
            if scale:
                scales[field] = scale
    about = describe_scales(table.cells, {columns[field]: scale for field, scale in scales.items()})
    return AnnotationColumns(columns, scales, about)


def find_shared_rating_scale(table: Table) -> AnnotationColumns:
    """Return the rating columns of several responses with their common scale; none if they are plain numbers."""
    rated = {field: column for field, column in table.fields.items() if field.startswith("score_")}
    scale = detect_scale("", [cell for column in rated.values() for cell in table.cells[column]])
    if scale is None or scale == RatingScale():
        return AnnotationColumns()
    about = describe_scales(table.cells, dict.fromkeys(rated.values(), scale))
    return AnnotationColumns(rated, dict.fromkeys(rated, scale), about)


def _find_attribute_columns(table: Table) -> dict[str, str]:
    """Return the columns with ratings by attribute, such as `accuracy` and `tone`, if there are several."""
    rated: dict[str, str] = {}
    for column in filterfalse(table.annotates_prompt, table.free):
        in_brackets = _GOOGLE_FORMS_ATTRIBUTE.search(column)
        title = in_brackets[1] if in_brackets else without_notes(column)
        words = normalise_name(title).split("_")
        name = "_".join(word for word in words if "response" not in word_meanings(word))  # `answer relevance`
        if "attribute" in word_meanings(name) or name in column_names("attribute"):
            scale = detect_scale(column, table.cells[column])
            if scale and (not scale.in_words or in_brackets):  # `tone: neutral` is not a rating
                rated[name] = column
    return rated if len(rated) > 1 else {}


def _can_be_annotation(table: Table, field: str, column: str, name: ColumnName) -> bool:
    """Return whether most cells can be read as `field`. Rows with other cells are later reported and dropped."""
    values = table.cells[column]
    if (
        not values
        or name.denied
        or name.has_meaning("fact")
        or table.annotates_prompt(column)
        or name.role in ("prompt", "annotator", "time")
    ):
        return False
    if field == "rank":
        return name.role == "rank" and table.most_cells_match(
            column, lambda value: number_or_none(strip_ordinal_suffix(value)) is not None
        )
    if field == "bad":
        return name.has_meaning("bad") and table.most_cells_match(column, is_boolean)
    if field == "label":
        return _can_be_label(table, column, name, values)
    return (
        name.has_meaning("score", "good")
        and not name.has_meaning("against")
        and detect_scale(column, values) is not None
    )


def _can_be_label(table: Table, column: str, name: ColumnName, values: Sequence[Any]) -> bool:
    if name.has_meaning("against") or not name.has_meaning("label", "good", "winner", "score"):
        return False
    if "feedback" in name.words and not name.has_meaning("score") and {*map(number_or_none, values)} in ({-1}, {-1, 1}):
        return True
    if name.has_meaning("score") or "feedback" in name.words:
        return all(map(is_boolean, values)) and not table.most_cells_match(
            column, lambda value: number_or_none(value) is not None
        )
    return table.most_cells_match(column, is_boolean)
