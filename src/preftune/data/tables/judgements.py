"""What people said of the responses: the columns with verdicts, scores, ranks and labels."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from dataclasses import field as default
from itertools import filterfalse, takewhile
from typing import Any

from preftune.data.reasons import RowError
from preftune.data.tables.columns import Table
from preftune.data.tables.names import ColumnName, cell_words, column_names, counted, meanings, plain_name, read_name, without_notes
from preftune.data.tables.people import may_be_person
from preftune.data.tables.values import Scale, about_scales, cardinal, is_missing, is_truth, label, number_or_none, scale_of, score
from preftune.data.tables.verdicts import compares, legend, names_a_response

_ATTRIBUTE = "score."
_ABOUT = {"score": "score", "rank": "rank", "votes": "votes", "winner": "votes", "label": "label", "model": "model"}
"""What a column says of one of several responses, by the role of its name."""
_VERDICTS = ("winner", "loser", "response", "text", "model", "label", "")
_RANKS = range(1, 101)
_ORDER = ("order", "first_shown", "swapped")
"""Columns that say in which order the responses were shown."""
_OF_FORMS = re.compile(r"\[([^]]+)\]\s*$")
"""How Google Forms writes behind a question what each rating is about: `How was the answer? [Accuracy]`."""


@dataclass(frozen=True, slots=True)
class Judgements:
    """The columns with judgements: {field: column}. `scales` are those of the scores, and `about` a line for the user about them.

    Without a column for the whole score, those by attribute count: `score.accuracy`, `score.tone`.
    """

    columns: Mapping[str, str] = default(default_factory=dict)
    scales: Mapping[str, Scale] = default(default_factory=dict)
    about: str = ""

    @property
    def names(self) -> dict[str, str]:
        """The columns by what they are, for people."""
        return {name.removeprefix(_ATTRIBUTE): column for name, column in self.columns.items()}

    def added_to(self, row: Any) -> Any:
        """The row with its judgements as `label`, `score` and `rank`, or why one cannot be read."""
        if not self.columns or not isinstance(row, Mapping):
            return row
        try:
            said = {name: None if is_missing(row.get(column)) else self._read(name, row[column]) for name, column in self.columns.items()}
        except RowError as error:
            return error
        if (is_bad := said.pop("bad", None)) is not None and said.get("label") is None:
            said["label"] = not is_bad
        ratings = {name.removeprefix(_ATTRIBUTE): said.pop(name) for name in [*said] if name.startswith(_ATTRIBUTE)}
        if known := {name: value for name, value in ratings.items() if value is not None}:
            said["score"] = known
        return {**row, **said}

    def _read(self, name: str, value: Any) -> Any:
        if name in ("label", "bad"):
            return label(value)
        if name not in self.scales:
            return score(cardinal(value))
        try:
            return self.scales[name].read(value)
        except ValueError as error:
            raise RowError("bad_score", str(error)) from None


def of_several(table: Table, responses: Mapping[str, str]) -> None:
    """What people said of several responses, {side: column}."""
    _about_each(table, responses)
    _verdicts(table, responses)


def _about_each(table: Table, responses: Mapping[str, str]) -> None:
    """Columns that say something of one response: `Score A`, `rating of answer 2`, `GPT-4 rating`."""
    bare = lambda words: frozenset(word for word in words if meanings(word).isdisjoint({"response", "text"}))
    called = {bare(read_name(column).words): side for side, column in responses.items()}
    found: dict[str, dict[str, str]] = {}
    for column, name in table.free.items():
        if name.denied or (name.says("against", "fact") and name.role not in ("model",)):
            continue
        sides = [word for word in takewhile(lambda word: word not in cell_words("than"), name.words) if word in responses]
        rest = bare(word for word in name.words if name.role not in meanings(word))
        side = sides[0] if len(sides) == 1 else called.get(rest, "")
        written, number = counted(column)
        if {written, f"{written} ({len(responses)})"} <= table.names.keys() and number <= len(responses):  # one behind each response
            side = [*responses][number - 1]
        attribute = next((word for word in name.words if "attribute" in meanings(word)), "")
        what = attribute if name.role == "attribute" else _ABOUT.get(name.role, "")
        if table.counts_down(column):  # such ratings are ranks
            what = "rank" if what == "score" and all(number_or_none(cell) in _RANKS for cell in table.cells[column]) else ""
        if side and what and not (what == "votes" and (table.has_texts(column) or not (sides or rest))):
            found.setdefault(what, {}).setdefault(side, column)
    if len(found.get("votes", {})) == len(responses):
        ties = [column for column, name in table.free.items() if name.role in ("votes", "") and "tie" in plain_name(column)]
        table.take({"votes_tie": ties[0]} if ties else {})
    asks = lambda column: len(responses) == 2 and table.names[column].role == "winner" and all(map(is_truth, table.cells[column]))
    for what, columns in found.items():
        if len(columns) == len(responses) or all(map(asks, columns.values())) or what in ("score", "rank", "model", "label"):
            table.take({f"{what}_{side}": column for side, column in columns.items()})


def _verdicts(table: Table, responses: Mapping[str, str]) -> None:
    """Columns that say which response is the best or the worst: `winner`, `Which is better?`, `Anna's choice`."""
    sides, called = tuple(responses), tuple(responses.values())
    names_one = lambda column: names_a_response(table.cells[column], sides, called)
    names_any = lambda column: names_a_response(table.cells[column], sides, called, digits=True)
    for field in _ORDER:
        shown = [column for column in table.free if plain_name(column) in column_names(field)]
        table.take({field: shown[0]} if shown else {})
    said = {column: name for column, name in table.free.items() if name.role in _VERDICTS and not name.says("attribute", "against", "fact")}
    worst = [column for column, name in said.items() if name.says("loser") or (name.denied and name.says("winner"))]
    scales = [column for column in table.free if legend(column, sides, called)]
    best = scales or [column for column, name in said.items() if name.says("winner") and column not in worst]
    best = [*filter(names_any, best)] or best  # not `Explain your choice`
    numbers = [column for column in best if all(number_or_none(value) is not None for value in table.cells[column])]
    strength = [column for column in numbers if table.names[column].says("strength", "much")]  # `How much better?`
    if 0 < len(strength) < len(best):
        table.take({"strength": strength[0]})
        best = [column for column in best if column not in strength]
    if len(exact := [column for column in best if len(table.names[column].words) == 1]) == 1:
        best = exact
    elif len(final := [column for column in best if table.names[column].says("final")]) == 1:
        best = final
    in_words = [column for column, name in table.free.items() if name.role in ("label", "text", "score") and column not in worst]
    best = best or [column for column in in_words if any(map(compares, table.cells[column])) and names_one(column)]
    people = [column for column, name in table.free.items() if name.role == "annotator" and name.side]  # `Rater 2`
    if not best and not people:
        people = [column for column in table.free if may_be_person(column) and not column[0].islower() and names_one(column)]
    if len(best) == 1:
        table.take({"winner": best[0]})
    elif len(best + people) > 1:
        table.take({f"winner.{column}": column for column in best + people})
    if worst and (len(responses) > 2 or not best):
        table.take({"loser": worst[0]})


def of_one(table: Table) -> Judgements:
    """What people said of the only response: its `score`, or `score.accuracy` and others, its `rank`, and its `label`, or `bad`."""
    found = {field: column for field, column in table.fields.items() if field.partition(".")[0] in ("rank", "bad", "label", "score")}
    by_attribute = _by_attribute(table)
    for field in ("rank", "bad", "label", "score"):
        if field in found:
            continue
        taken = {*found.values(), *by_attribute.values()}
        fits = [column for column, name in table.free.items() if column not in taken and _judges(table, field, column, name)]
        if fits:
            found[field] = min(fits, key=lambda column: (field not in table.names[column].words, len(table.names[column].words)))
    if "score" not in found:
        found |= {f"score.{name}": column for name, column in by_attribute.items()}
    scored = {field: column for field, column in found.items() if field.startswith("score")}
    scales = {field: scale for field, column in scored.items() if (scale := scale_of(column, table.cells[column]))}
    return Judgements(found, scales, about_scales(table.cells, {found[field]: scale for field, scale in scales.items()}))


def of_each(table: Table) -> Judgements:
    """The ratings of several responses, which are all on one scale."""
    rated = {field: column for field, column in table.fields.items() if field.startswith("score_")}
    scale = scale_of("", [cell for column in rated.values() for cell in table.cells[column]])
    if scale is None or scale == Scale():
        return Judgements()
    return Judgements(rated, dict.fromkeys(rated, scale), about_scales(table.cells, dict.fromkeys(rated.values(), scale)))


def _by_attribute(table: Table) -> dict[str, str]:
    """The columns with the points for each of several attributes, such as `accuracy` and `tone`."""
    rated: dict[str, str] = {}
    for column in filterfalse(table.is_of_prompt, table.free):
        of_form = _OF_FORMS.search(column)
        words = plain_name(of_form[1] if of_form else without_notes(column)).split("_")
        name = "_".join(word for word in words if "response" not in meanings(word))  # `answer relevance`
        if "attribute" in meanings(name) or name in column_names("attribute"):
            scale = scale_of(column, table.cells[column])
            rated |= {name: column} if scale and (not scale.in_words or of_form) else {}  # `tone: neutral` says no points
    return rated if len(rated) > 1 else {}


def _judges(table: Table, field: str, column: str, name: ColumnName) -> bool:
    """Whether most of the cells can be such a judgement. The rows with the others are named and left out."""
    values = table.cells[column]
    if not values or name.denied or name.says("fact") or table.is_of_prompt(column) or name.role in ("prompt", "annotator", "time"):
        return False
    if field == "rank":
        return name.role == "rank" and table.most(column, lambda value: number_or_none(cardinal(value)) is not None)
    if field == "bad":
        return name.says("bad") and table.most(column, is_truth)
    if field == "label":
        if name.says("against") or not name.says("label", "good", "winner", "score"):
            return False
        if "feedback" in name.words and not name.says("score") and {*map(number_or_none, values)} in ({-1}, {-1, 1}):
            return True
        if name.says("score") or "feedback" in name.words:
            return all(map(is_truth, values)) and not table.most(column, lambda value: number_or_none(value) is not None)
        return table.most(column, is_truth)
    return name.says("score", "good") and not name.says("against") and scale_of(column, values) is not None
