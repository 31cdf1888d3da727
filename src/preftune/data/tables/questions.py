"""Notices about unused columns that may matter: what each one may be, and the `--columns` option that would use it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Self

from preftune.data.tables.annotators import find_per_annotator_columns
from preftune.data.tables.columns import PROMPT_FIELDS, Columns, Table, format_columns_option
from preftune.data.tables.names import LETTERS, ColumnName, normalise_name, word_meanings
from preftune.data.tables.values import detect_scale, is_boolean, is_lower_better, number_or_none
from preftune.data.tables.verdicts import names_a_response
from preftune.language import Message, t

_MEANINGS = {
    "score": "a rating",
    "rank": "a rank",
    "label": "yes for good responses",
    "winner": "the better response",
    "annotator": "the person who judged",
    "reference_answer": "the right answer",
    "response_b": "a second response",
    "response_c": "a further response",
    "completion": "the answer to another question",
    "input": "a part of the prompt",
    "conversation": "the number of a conversation",
}
_MOST_POINTS = 100
_FEW_POINTS = {points / 2 for points in range(21)}
"""The ratings that one annotator may give: 0 to 10, in steps of a half."""


class Note(Message):
    """A notice about how a table is read. `options` are the column mappings that it suggests."""

    options: tuple[Columns, ...]

    def __new__(cls, text: str, *options: Columns) -> Self:
        """Create a note whose `text` mentions the `options`."""
        message = t(text)
        assert isinstance(message, Message)
        line = super().__new__(cls, message.forms, message.fields)
        line.options = options
        return line


class Unused(Note):
    """A note about columns that are not used and may matter."""


class Question(Unused):
    """A note about a column that may be a certain field. `columns` is the mapping that would use it so."""

    column: str
    field: str
    columns: Columns

    def __new__(cls, column: str, field: str, columns: Columns, first: str = "", more: str = "") -> Question:
        """Create a question. `first` is what to do before the column can be used; `more` is a further condition."""
        to_do = t(first) if first else t("add {option}", format_columns_option(columns))
        text = t(
            "'{column}' is not used. If it is {meaning}{more}, {to_do}.", column, t(_MEANINGS[field]), t(more), to_do
        )
        if first:
            line = super().__new__(cls, text)
            line.columns = {}
        else:
            line = super().__new__(cls, text, columns)
            line.columns = columns
        line.column = column
        line.field = field
        return line


def ask_about_unused_columns(
    fields: Mapping[str, str], unused: Sequence[str], rows: Sequence[Mapping[str, Any]]
) -> Iterator[str]:
    """Yield a notice for each unused column that seems to be about the responses. `fields` is {field: column}."""
    table = Table(rows, fields)
    sides = {
        field.removeprefix("response_"): column for field, column in fields.items() if field.startswith("response_")
    }
    response = next(
        (column for field, column in fields.items() if field in ("completion", "response", "output", "answer")), None
    )
    yield from _ask_about_conversations(table, unused, response)
    people: dict[str, dict[str, str]] = {}
    if sides or response:
        people, is_certain = find_per_annotator_columns(rows, fields)
        if people and not is_certain:
            *others, last = people
            who = t("{names} and {last}", ", ".join(others), last)
            named = {"annotator": ", ".join(people)}
            yield Unused(
                t(
                    "If {who} are people who judged: preftune feedback import FILE {option}.",
                    who,
                    format_columns_option(named),
                ),
                named,
            )
    annotator_columns = {column for columns in people.values() for column in columns.values()}
    for column in unused:
        if column in annotator_columns or column not in table.names or not table.cells[column]:
            continue
        question = _ask_about_column(table, column, table.names[column], sides, response)
        if question is not None:
            yield question


def _ask_about_conversations(table: Table, unused: Sequence[str], response: str | None) -> Iterator[Question]:
    """Yield a question for each column that may be a conversation id, because several prompts share a value."""
    if not table.prompt or response is None:
        return
    for column in unused:
        if (
            column in table.names
            and table.names[column].has_meaning("conversation", "background")
            and "history" not in table.names
        ):
            rows = {(str(row.get(column)), str(row.get(table.prompt))) for row in table.rows}
            if len({number for number, _ in rows}) < len(rows):
                yield Question(column, "conversation", {"user": table.prompt, "assistant": response})


def _ask_about_column(
    table: Table, column: str, name: ColumnName, sides: Mapping[str, str], response: str | None
) -> Question | None:
    """Return the question about one unused column. `sides` are side-by-side responses, `response` is a single one."""
    if table.is_serial(column):
        return None
    is_rating = name.has_meaning("score", "rank", "attribute", "against", "mark")
    if column.startswith(tuple(f"{side}_" for side in sides.values())) and not is_rating:
        return None  # `response_0_sha256` describes one response
    prompt = {field: mapped for field, mapped in table.fields.items() if field in (*PROMPT_FIELDS, "input")}
    if sides:
        question = _ask_about_comparison(table, column, sides, prompt, is_rating=is_rating)
        if question is not None:
            return question
    if response and name.role == "response" and table.has_texts(column):
        has_separate_prompt = any(
            other.role == "prompt" and name.unknown and other.unknown == name.unknown for other in table.free.values()
        )
        if has_separate_prompt:
            to_do = "write both in a row of their own"
            return Question(column, "completion", {}, to_do)
        return Question(column, "response_b", prompt | {"response_a": response, "response_b": column})
    if not sides and not response and name.role in ("response", "reference"):
        return Question(column, "reference_answer", {"reference_answer": column})
    if name.role == "background" and table.has_sentences(column) and response and table.prompt:
        return Question(column, "input", {"instruction": table.prompt, "input": column, "output": response})
    if name.role == "annotator" and not name.side:
        return Question(column, "annotator", {"annotator": column})
    return _ask_about_annotation(table, column) if response else None


def _ask_about_comparison(
    table: Table, column: str, sides: Mapping[str, str], prompt: dict[str, str], *, is_rating: bool
) -> Question | None:
    """Return the question about a column that may be a verdict, a rating or a further side-by-side response."""
    name = table.names[column]
    values = table.cells[column]
    distinct = {str(value) for value in values}
    if names_a_response(values, tuple(sides), tuple(sides.values())) or distinct in ({*sides}, {"1", "2"}):
        return Question(column, "winner", {"winner": column})
    if "winner" not in table.fields and name.role in ("label", "") and len(distinct) > 1 and _are_ratings(values):
        first = "write it as a, b or tie"
        return Question(column, "winner", {}, first)
    if name.side in sides and is_rating and None not in map(number_or_none, values):
        return Question(column, "score", {f"score_{name.side}": column}, more=" in which a higher number is better")
    if name.has_meaning("score", "rank") and name.role not in ("fact", "annotator"):
        return Question(column, "score", {}, t("give each response a column of its own, such as `{column} A`", column))
    if name.role in ("", "response", "text", "model") and table.is_full_of_texts(column) and sides.keys() < {*LETTERS}:
        columns = [*sides.values(), column]
        responses = {f"response_{letter}": text for letter, text in zip(LETTERS, columns, strict=False)}
        return Question(column, "response_c", prompt | responses)
    return None


def _are_ratings(values: Sequence[Any]) -> bool:
    return all((point := number_or_none(value)) is not None and abs(point) <= _MOST_POINTS for value in values)


def _ask_about_annotation(table: Table, column: str) -> Question | None:
    """Return the question about a column that may be a score or a label of the only response."""
    name = table.names[column]
    values = table.cells[column]
    are_ratings = _are_ratings(values)
    if name.has_meaning("score", "attribute", "against", "votes") or is_lower_better(column):
        first = "" if are_ratings else "write it as numbers"
        more = ""
        if table.annotates_prompt(column):
            more = " of the response"
        elif is_lower_better(column) or name.has_meaning("against"):
            more = " in which a higher number is better"
        return Question(column, "score", {"score": column}, first, more)
    points = {number_or_none(value) for value in values}
    has_words = None in points
    # `Status: approved`
    has_quality_words = any(
        not {"good", "bad"}.isdisjoint(word_meanings(normalise_name(str(value)))) for value in values
    )
    are_booleans = all(map(is_boolean, values)) and len(set(map(str, values))) > 1
    if are_booleans and has_words and (has_quality_words or not name.has_meaning("fact")):
        return Question(column, "label", {"label": column})
    is_small_scale = are_ratings and len(points) > 1 and points <= _FEW_POINTS and not points <= {0, 1}
    if name.has_meaning("mark"):
        is_grade = is_small_scale
    else:
        is_verbal_scale = has_words and detect_scale(column, values) is not None
        is_grade = (is_small_scale or is_verbal_scale) and not name.has_meaning("fact")
    if is_grade:
        return Question(column, "score", {"score": column})
    return None
