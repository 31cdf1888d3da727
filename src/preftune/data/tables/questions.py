"""Columns that are not used and may matter: what each one may be, and how to say so."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Self

from preftune.data.tables.columns import PROMPTS, Columns, Table, as_option
from preftune.data.tables.names import LETTERS, ColumnName, meanings, plain_name
from preftune.data.tables.people import people_in
from preftune.data.tables.values import counts_down, is_truth, number_or_none, scale_of
from preftune.data.tables.verdicts import names_a_response
from preftune.language import Message, t

_MEANINGS = {
    "score": "a rating", "rank": "a rank", "label": "yes for good responses", "winner": "the better response",
    "annotator": "the person who judged", "reference_answer": "the right answer", "response_b": "a second response",
    "response_c": "a further response", "completion": "the answer to another question",
    "input": "a part of the prompt", "conversation": "the number of a conversation",
}  # fmt: skip
_MOST_POINTS = 100
_FEW_POINTS = {points / 2 for points in range(21)}
"""What one person gives: 0 to 10, also with a half."""


class Note(Message):
    """A line for the user about how a table is read. `options` are the columns of the options in it."""

    options: tuple[Columns, ...]

    def __new__(cls, text: str, *options: Columns) -> Self:
        """`options` are named in the text."""
        message = t(text)
        assert isinstance(message, Message)
        line = super().__new__(cls, message.forms, message.fields)
        line.options = options
        return line


class Unused(Note):
    """A note about columns that are not used and may matter."""


class Question(Unused):
    """A note about a column that may be a certain field; `columns` are the names that use it so."""

    column: str
    field: str
    columns: Columns

    def __new__(cls, column: str, field: str, columns: Columns, first: str = "", more: str = "") -> Question:
        """`first` is what to do before it can be used, `more` is what else must be so."""
        to_do = t(first) if first else t("add {option}", as_option(columns))
        text = t("'{column}' is not used. If it is {meaning}{more}, {to_do}.", column, t(_MEANINGS[field]), t(more), to_do)
        line = super().__new__(cls, text, *([] if first else [columns]))
        line.column, line.field, line.columns = column, field, {} if first else columns
        return line


def questions(fields: Mapping[str, str], unused: Sequence[str], rows: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """A question for each unused column that seems to say something of the responses. `fields` has {field: column}."""
    table = Table(rows, fields)
    sides = {field.removeprefix("response_"): column for field, column in fields.items() if field.startswith("response_")}
    response = next((column for field, column in fields.items() if field in ("completion", "response", "output", "answer")), None)
    yield from _turns(table, unused, response)
    people, sure = people_in(rows, fields) if sides or response else ({}, False)
    if people and not sure:
        *others, last = people
        who, named = t("{names} and {last}", ", ".join(others), last), {"annotator": ", ".join(people)}
        yield Unused(t("If {who} are people who judged: preftune feedback import FILE {option}.", who, as_option(named)), named)
    of_people = {column for columns in people.values() for column in columns.values()}
    for column in unused:
        if column in of_people:
            continue
        if (name := table.names.get(column)) is not None and table.cells[column]:
            yield from _question(table, column, name, sides, response)


def _turns(table: Table, unused: Sequence[str], response: str | None) -> Iterator[Question]:
    """Questions and answers that may follow each other in a conversation: its number stands in several rows."""
    if not table.prompt or response is None:
        return
    for column in unused:
        if column in table.names and table.names[column].says("conversation", "background") and "history" not in table.names:
            rows = {(str(row.get(column)), str(row.get(table.prompt))) for row in table.rows}
            if len({number for number, _ in rows}) < len(rows):
                yield Question(column, "conversation", {"user": table.prompt, "assistant": response})


def _question(table: Table, column: str, name: ColumnName, sides: Mapping[str, str], response: str | None) -> Iterator[Question]:
    values = table.cells[column]
    texts = table.has_sentences(column)
    if table.is_serial(column):
        return
    if column.startswith(tuple(f"{side}_" for side in sides.values())) and not name.says("score", "rank", "attribute", "against", "mark"):
        return  # `response_0_sha256` describes one response
    said, asked = {str(value) for value in values}, {field: own for field, own in table.fields.items() if field in (*PROMPTS, "input")}
    if sides and (names_a_response(values, tuple(sides), tuple(sides.values())) or said == {*sides} or said == {"1", "2"}):
        yield Question(column, "winner", {"winner": column})
    elif sides and "winner" not in table.fields and name.role in ("label", "") and len(said) > 1 and _are_ratings(values):
        first = "write it as a, b or tie"
        yield Question(column, "winner", {}, first)
    elif name.side in sides and name.says("score", "rank", "attribute", "against", "mark") and None not in map(number_or_none, values):
        yield Question(column, "score", {f"score_{name.side}": column}, more=" in which a higher number is better")
    elif sides and name.says("score", "rank") and name.role not in ("fact", "annotator"):
        yield Question(column, "score", {}, t("give each response a column of its own, such as `{column} A`", column))
    elif sides and name.role in ("", "response", "text", "model") and table.is_full_of_texts(column) and sides.keys() < {*LETTERS}:
        several = [*sides.values(), column]
        yield Question(column, "response_c", asked | {f"response_{letter}": text for letter, text in zip(LETTERS, several, strict=False)})
    elif response and name.role == "response" and table.has_texts(column):
        own = any(other.role == "prompt" and name.unknown and other.unknown == name.unknown for other in table.free.values())
        second = asked | {"response_a": response, "response_b": column}
        to_do = "write both in a row of their own"
        yield Question(column, "completion", {}, to_do) if own else Question(column, "response_b", second)
    elif not sides and not response and name.role in ("response", "reference"):
        yield Question(column, "reference_answer", {"reference_answer": column})
    elif name.role == "background" and texts and response and table.prompt:
        yield Question(column, "input", {"instruction": table.prompt, "input": column, "output": response})
    elif name.role == "annotator" and not name.side:
        yield Question(column, "annotator", {"annotator": column})
    elif response and (field := _judgement(table, column)) and not table.is_serial(column):
        yield field


def _are_ratings(values: Sequence[Any]) -> bool:
    return all((point := number_or_none(value)) is not None and abs(point) <= _MOST_POINTS for value in values)


def _judgement(table: Table, column: str) -> Question | None:
    """What a column may say of the only response, by its name or by its cells."""
    name, values = table.names[column], table.cells[column]
    points, ratings = [number_or_none(value) for value in values], _are_ratings(values)
    few = ratings and len(set(points)) > 1 and {*points} <= _FEW_POINTS and not {*points} <= {0, 1}
    if name.says("score", "attribute", "against", "votes") or counts_down(column):
        first = "" if ratings else "write it as numbers"
        more = " in which a higher number is better" if counts_down(column) or name.says("against") else ""
        more = " of the response" if table.is_of_prompt(column) else more
        return Question(column, "score", {"score": column}, first, more)
    praised = any(not {"good", "bad"}.isdisjoint(meanings(plain_name(str(value)))) for value in values)  # `Status: approved`
    if all(map(is_truth, values)) and len(set(map(str, values))) > 1 and None in points and (praised or not name.says("fact")):
        return Question(column, "label", {"label": column})
    in_words = None in points and scale_of(column, values) is not None
    is_grade = few if name.says("mark") else (few or in_words) and not name.says("fact")
    return Question(column, "score", {"score": column}) if is_grade else None
