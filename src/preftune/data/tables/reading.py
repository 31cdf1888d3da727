"""Infer which columns of a table are the prompt and the responses, from the column names and the cells."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

from preftune.data.tables import judgements
from preftune.data.tables.columns import PROMPT_FIELDS, Columns, Table, format_columns_option
from preftune.data.tables.models import is_model_column, may_be_model_column
from preftune.data.tables.names import LETTERS, SIDES, ColumnName, normalise_name, parse_column_name, word_meanings
from preftune.data.tables.questions import Note, Question, ask_about_unused_columns
from preftune.data.tables.values import are_turns, parse_structured_text
from preftune.data.tables.verdicts import parse_scale_legend
from preftune.language import t

_QUALITY_PAIRS = (
    ("good", "bad"),
    ("good", "earlier"),
    ("good", "other"),
    ("good", "newer"),
    ("improved", "bad"),
    ("improved", "earlier"),
    ("improved", ""),
    ("newer", "bad"),
    ("", "bad"),
)
"""The qualities of the better and the worse of two columns; "" is a plain `answer`."""


@dataclass(frozen=True, slots=True)
class TableReading:
    """The inferred mapping {field: column}. This is also what `--columns` takes, and what runs and tasks store."""

    columns: Columns = field(default_factory=dict)
    unclear: tuple[str, ...] = ()
    """Unidentified text columns that may be further responses."""
    verdict: str = ""
    """The user's name for the verdict column, including any legend: `Preference (1 = a, 5 = b)`."""

    @property
    def texts(self) -> list[str]:
        """The columns with the prompt and the responses."""
        return [
            column
            for field, column in self.columns.items()
            if field in PROMPT_FIELDS or field == "images" or is_response_field(field)
        ]

    @property
    def format(self) -> str:
        """The format that has these fields."""
        responses = [field for field in self.columns if is_response_field(field)]
        if not responses:
            return "prompts"
        alpaca = "instruction" in self.columns
        if "chosen" in responses:
            return "alpaca-preference" if alpaca else "trl-preference"
        if len(responses) > 1:
            return "two-responses"
        return "alpaca" if alpaca else "trl-completion"

    @property
    def values_from_names(self) -> Mapping[str, str]:
        """Values for every row that come from column names: the models of responses, and the legend of a verdict."""
        responses = _response_columns_by_side(self.columns)
        verdict = self.verdict or self.columns.get("winner", "")
        values = {}
        if parse_scale_legend(verdict, tuple(responses), tuple(responses.values())):
            values["winner_column"] = verdict
        for side, column in responses.items():
            if f"model_{side}" not in self.columns and (
                may_be_model_column(column) or not parse_column_name(column).side
            ):
                values[f"model_{side}"] = column
        return values

    @property
    def about(self) -> str:
        """A notice if a yes/no column covers only one of two responses, or if nothing says which column is better."""
        vote_columns = [column for field, column in self.columns.items() if field.startswith("votes_")]
        if len(vote_columns) == 1:
            return t("A no in {column!r} says that the other response is better.", vote_columns[0])
        first = self.columns.get("response_a", "")
        second = self.columns.get("response_b", "")
        if not first or _compares_responses(self.columns) or "response_c" in self.columns:
            return ""
        # `friendly answer` and `dry answer`
        in_words = not any(parse_column_name(column).side or is_model_column(column) for column in (first, second))
        if not (in_words or parse_column_name(first).qualities or parse_column_name(second).qualities):
            return ""
        prompt = {field: column for field, column in self.columns.items() if field in PROMPT_FIELDS}
        options = _both_orders(prompt, first, second)
        better, other = map(format_columns_option, options)
        text = (
            "Nothing says whether {first!r} or {second!r} is better. "
            "If it is {first!r}, add {better}; if it is {second!r}, add {other}."
        )
        return Note(t(text, first, second, better, other), *options)

    def is_complete(self, *, prompts: bool) -> bool:
        """Return whether it has a prompt and, unless only `prompts` are needed, a response and no unclear columns."""
        if PROMPT_FIELDS.isdisjoint(self.columns):
            return False
        return prompts or (not self.unclear and any(map(is_response_field, self.columns)))


_ANNOTATION_KINDS = frozenset({"winner", "loser", "score", "rank", "votes", "label"})


def _compares_responses(columns: Columns) -> bool:
    """Return whether the mapping has a verdict, or annotations of several responses. A single rating compares none."""
    counts = Counter(field.partition("_")[0].partition(".")[0] for field in columns)
    for kind in _ANNOTATION_KINDS:
        needed = 2 if kind in ("score", "rank", "label") else 1
        if counts[kind] >= needed:
            return True
    return False


def _response_columns_by_side(columns: Columns) -> dict[str, str]:
    return {
        field.removeprefix("response_"): column for field, column in columns.items() if field.startswith("response_")
    }


def _both_orders(columns: Columns, first: str, second: str) -> list[Columns]:
    """Return the mapping with `first` as chosen and `second` as rejected, and the other way round."""
    return [{**columns, "chosen": first, "rejected": second}, {**columns, "chosen": second, "rejected": first}]


def read_table(rows: Sequence[Mapping[str, Any]], named: Columns) -> TableReading:
    """Infer the fields of a table's columns from its first rows. `named` is the user's mapping, which is kept."""
    table = Table(rows, named)
    if not named:
        system = [column for column, name in table.free.items() if name.words in (("system",), ("system", "prompt"))]
        table.assign_first("system", system)
    find_responses(table)
    find_prompt(table)
    if not any(map(is_response_field, table.fields)):
        _find_the_only_response(table)
    images = [column for column in table.free if table.has_images(column)]
    if len(images) == 1 and any(map(is_response_field, table.fields)):
        table.assign({"images": images[0]})  # an image next to a question and its answers belongs to the question
    sides = _response_columns_by_side(table.fields)
    if sides:
        judgements.assign_comparison_columns(table, sides)
    if named or sides:
        return TableReading(table.fields)
    unclear = [
        column for column, name in table.free.items() if name.role in ("", "text") and table.is_full_of_texts(column)
    ]
    return TableReading(table.fields, tuple(unclear))


def is_response_field(field: str) -> bool:
    """Return whether a field holds the text of a response."""
    return field in ("completion", "output", "chosen", "rejected") or field.startswith("response_")


@lru_cache
def find_side_by_side_columns(columns: tuple[str, ...]) -> tuple[Columns, Columns]:
    """Return the side-by-side response columns and their model columns as {side: column}, from the names alone."""
    table = Table([dict.fromkeys(columns, "a text")], {})
    responses = _find_responses_by_side(table) or {}
    table.assign({f"response_{side}": column for side, column in responses.items()})
    if responses:
        judgements.assign_comparison_columns(table, responses)
    models = {side: table.fields.get(f"model_{side}") for side in responses}
    return responses, {side: column for side, column in models.items() if column}


def looks_like_a_row(columns: Sequence[str]) -> bool:
    """Return whether the column names look like a data row: a question, or whole sentences."""
    # `No.` and `Cust. no.` are names.
    has_sentence = any(re.search(r"[?!。？！]\s*$|\s\S+\s\S+\.\s*$", name) for name in columns[:2])
    return (has_sentence or any(len(name) > 60 for name in columns)) and not find_side_by_side_columns(tuple(columns))[
        0
    ]


# --- responses --------------------------------------------------------------------------------------------------------


def find_responses(table: Table) -> None:
    """Assign several response columns: by side, by the names in a verdict, by model, or as better and worse."""
    if any(map(is_response_field, table.fields)):
        return
    in_verdicts: set[str] = set()
    for column in filter(table.names_columns, table.free):
        in_verdicts |= {normalise_name(str(cell)) for cell in table.cells[column]}
    several = [
        column for column in table.free if normalise_name(column) in in_verdicts or _has_model_responses(table, column)
    ]
    if by_side := _find_responses_by_side(table):
        table.assign({f"response_{side}": column for side, column in by_side.items()})
    elif 1 < len(several) <= len(LETTERS):
        table.assign({f"response_{letter}": column for letter, column in zip(LETTERS, several, strict=False)})
    else:
        _assign_chosen_and_rejected(table)


def _has_model_responses(table: Table, column: str) -> bool:
    role = table.names[column].role
    return role in ("", "response", "text", "model") and is_model_column(column) and table.has_texts(column)


def _find_responses_by_side(table: Table) -> dict[str, str] | None:
    """Find columns that differ only in a letter or a number: `Answer A` and `Answer B`, `Draft 1` and `Draft 2`."""
    groups: dict[tuple[str, ...], dict[str, str]] = {}
    for column, name in table.free.items():
        if name.side:
            groups.setdefault(name.base, {}).setdefault(name.side, column)
    ranked = []
    for group in groups.values():
        priority = _response_group_priority(table, group)
        if priority is not None:
            ranked.append((priority, group))
    if not ranked:
        return None
    _, group = min(ranked, key=lambda entry: entry[0])
    order = next(order for order in SIDES if set(order[: len(group)]) == set(group))
    return {side: group[side] for side in order[: len(group)]}


def _response_group_priority(table: Table, group: Mapping[str, str]) -> int | None:
    """Return how clearly a group of columns holds responses, with 0 as the clearest; None if it does not."""
    if len(group) < 2 or not any(set(order[: len(group)]) == set(group) for order in SIDES):
        return None
    name = table.names[next(iter(group.values()))]
    texts = all(map(table.may_be_texts, group.values()))
    if name.role == "response" and not name.qualities:
        return 0
    if (name.role == "text" and texts) or (not name.role and all(map(table.names_image_files, group.values()))):
        return 1
    if any(
        name.role == "response" and not name.side and table.has_texts(column) for column, name in table.free.items()
    ):
        return None  # letters beside an answer are something else
    some_texts = any(map(table.may_be_texts, group.values()))
    if name.role == "model":
        is_model_output = all(map(table.has_distinct_cells, group.values()))
    else:
        is_model_output = name.has_meaning("assistant")
    if some_texts and is_model_output:
        return 2
    if some_texts and not name.base:
        return 3
    if not name.role and name.qualities.isdisjoint({"good", "bad"}) and all(map(table.has_sentences, group.values())):
        return 4
    return None


def _assign_chosen_and_rejected(table: Table) -> None:
    """Assign two response columns: as chosen and rejected if their names say which is better, else side by side."""
    qualities = {}
    for column in table.free:
        quality = _response_quality(table, column)
        if quality is not None:
            qualities[column] = quality
    if len(qualities) != 2 or not _find_prompt_candidates(table, qualities):
        return
    if {*qualities.values()} == {"good", ""}:
        return  # a `correct answer` next to an `answer` may be the solution
    first, second = qualities
    if (qualities[first], qualities[second]) in _QUALITY_PAIRS:
        table.assign({"chosen": first, "rejected": second})
    elif (qualities[second], qualities[first]) in _QUALITY_PAIRS:
        table.assign({"chosen": second, "rejected": first})
    else:
        table.assign({"response_a": first, "response_b": second})


def _response_quality(table: Table, column: str) -> str | None:
    """Return the quality that a column's name gives its responses ("" for none); None if it holds no responses."""
    name = table.names[column]
    if name.role not in ("response", "text", "winner", "loser", "label", "") or (
        name.qualities and name.has_meaning("model")
    ):
        return None
    if not table.has_texts(column) or table.names_columns(column) or not (name.qualities or name.role == "response"):
        return None
    if name.has_meaning("reference", "which"):
        return None  # the right answer, to compare with, or a verdict
    if name.role in ("winner", "label") and not table.has_distinct_cells(column):
        return None  # a few words that say which response is better
    qualities = name.qualities & {"good", "bad"} or name.qualities  # a `new good answer` is good
    if name.denied:
        return "bad" if qualities == {"good"} else None
    if len(qualities) > 1:
        return None
    return next(iter(qualities), "")


def _find_the_only_response(table: Table) -> None:
    """Assign the response column of a table with one response per row, by the first heuristic that matches."""
    asked = parse_column_name(table.fields.get("prompt", "")).words
    is_chat = bool(asked) and all("user" in word_meanings(word) for word in asked)
    heuristics: tuple[Callable[[str, ColumnName], bool], ...] = (
        lambda column, name: (
            name.role == "response" and bool(table.cells[column]) and not name.has_meaning("reference")
        ),
        lambda column, name: name.words == ("a",) and asked == ("q",),
        lambda column, name: (
            name.role in ("text", "")
            and _has_assistant_text(table, column)
            and (is_chat or table.has_sentences(column))
        ),
        lambda column, name: name.role == "text" and table.has_texts(column),
        lambda column, name: name.role == "winner" and table.has_sentences(column),
        lambda column, name: is_model_column(column) and table.has_sentences(column),
        lambda column, name: table.has_images(column),
    )
    candidates: list[str] = []
    for fits in heuristics:
        candidates = [column for column, name in table.free.items() if fits(column, name)]
        if candidates:
            break
    if len(candidates) > 1:  # then only a single plainly named one is clear
        names = table.names
        candidates = [column for column in candidates if not names[column].unknown and not names[column].qualities]
    if len(candidates) == 1:
        field = "output" if "instruction" in table.fields else "completion"
        table.assign({field: candidates[0]})


def _has_assistant_text(table: Table, column: str) -> bool:
    """Return whether a column holds an assistant's messages. A column `Agent` may hold staff names instead."""
    return table.names[column].has_meaning("assistant") and not (
        table.names[column].has_meaning("staff") and table.has_names(column)
    )


# --- the prompt -------------------------------------------------------------------------------------------------------


def find_prompt(table: Table) -> None:
    """Assign the prompt column, or Alpaca's `instruction` and `input`, if it is unambiguous."""
    if not {"prompt", "question", "instruction", "messages", "conversations"}.isdisjoint(table.fields):
        return
    parts = {
        name.words[0]: column for column, name in table.free.items() if name.words in (("instruction",), ("input",))
    }
    if len(parts) == 2:
        table.assign(parts)
        return
    candidates = _find_prompt_candidates(table, ())
    if len(candidates) == 1:
        table.assign({"prompt": candidates[0]})


def _find_prompt_candidates(table: Table, without: Iterable[str]) -> list[str]:
    """Return the likeliest prompt columns: by name, or else by their cells."""
    free = {column: name for column, name in table.free.items() if column not in without and table.may_be_texts(column)}
    spoken = ["text"]
    if any(_has_assistant_text(table, column) for column in table.names):
        spoken.append("")
    by_name = [
        column
        for column, name in free.items()
        if name.role == "prompt" or (name.role in spoken and name.has_meaning("user"))
    ]
    plain = [column for column, name in free.items() if name.role == "text" and not name.has_meaning("assistant")]
    asking = [
        column
        for column, name in free.items()
        if name.role in ("", "text") and len(table.cells[column]) > 2 and table.has_questions(column)
    ]
    images = [column for column in free if table.has_images(column)]
    background = [column for column, name in free.items() if name.role == "background" and table.has_sentences(column)]
    alone = [
        column
        for column in table.names
        if len(table.names) == 1 and table.has_texts(column) and not looks_like_a_row([column])
    ]
    candidates = by_name or asking or plain or background or images or alone
    with_questions = [column for column in candidates if table.has_questions(column)]
    if len(with_questions) == 1:
        return with_questions
    return candidates


# --- suggestions for unclear tables -----------------------------------------------------------------------------------


def suggest_column_options(rows: Sequence[Mapping[str, Any]]) -> str:
    """Suggest `--columns` options, the likeliest first. `COLUMN` is a placeholder for the user to fill in."""
    flat_rows = [_flatten_row(row) for row in rows]
    table = Table(flat_rows, {})
    find_responses(table)
    find_prompt(table)
    free = {column: name for column, name in table.free.items() if name.role not in ("fact", "time", "system")}
    free = {
        column: name
        for column, name in free.items()
        if not (name.has_meaning("user", "assistant") and table.has_names(column))
    }
    top_level = {column: name for column, name in free.items() if "." not in column}
    long_texts = [column for column in top_level if table.is_full_of_texts(column)]
    short_texts = [column for column, name in top_level.items() if not name.role and table.has_texts(column)]
    if table.fields.keys().isdisjoint(PROMPT_FIELDS):
        likely = _guess_prompt_columns(table, long_texts, short_texts)
        table.assign_first("prompt", [*likely, _first_with_role(free, "background")])
    with_prompt = [row for row, flat in zip(rows, flat_rows, strict=True) if table.prompt in flat]
    if 0 < len(with_prompt) < len(rows):  # the others are events of another kind
        return f"{suggest_column_options(with_prompt)} --on-error skip"
    if any(map(is_response_field, table.fields)):
        return _option_with_annotation(table, rows)
    texts = [column for column in long_texts if column not in table.fields.values()]
    texts = texts or [column for column in short_texts if column not in table.fields.values()]
    if not 1 < len(texts) <= len(LETTERS):
        likely = [column for column, name in top_level.items() if name.role == "response"]
        likely += texts
        likely += [
            column
            for column, name in free.items()
            if name.has_meaning("response") and column.endswith((".text", ".content"))
        ]
        table.assign_first("completion", [*likely, _first_with_role(free, "response", "reference", "label")])
        return _option_with_annotation(table, rows)
    first, second = texts[:2]
    better, other = map(format_columns_option, _both_orders(table.fields, first, second))
    table.assign({f"response_{letter}": column for letter, column in zip(LETTERS, texts, strict=False)})
    option = _option_with_annotation(table, rows)
    if len(texts) > 2:
        return option
    more = ", or if {first!r} has the better responses {option}, or if it is {second!r} {other}"
    return option + t(more, first, better, second, other)


def _flatten_row(row: Mapping[str, Any]) -> dict[str, Any]:
    """Return the row's numbers, and all its nested texts by their paths."""
    numbers = {name: value for name, value in row.items() if isinstance(value, int | float)}
    return numbers | dict(_iter_nested_texts(row))


def _first_with_role(names: Mapping[str, ColumnName], *roles: str) -> str:
    return next((column for column, name in names.items() if name.role in roles), "COLUMN")


def _guess_prompt_columns(table: Table, long_texts: list[str], short_texts: list[str]) -> list[str]:
    """Return the text columns that may be the prompt, preferring those with questions."""
    candidates = long_texts
    if not candidates and not table.fields:
        candidates = short_texts
    with_questions = [column for column in candidates if table.has_questions(column)]
    if with_questions:
        return with_questions
    if len(candidates) > 1 or table.fields:
        return candidates
    return []  # the only text is more likely the response


def _option_with_annotation(table: Table, rows: Sequence[Mapping[str, Any]]) -> str:
    """Format the table's mapping as an option, adding an annotation column if exactly one is plausible."""
    prompt = {field: column for field, column in table.fields.items() if field in PROMPT_FIELDS}
    columns = {**prompt, **table.fields}
    if "COLUMN" in table.fields.values():
        return format_columns_option(columns)
    annotations = [
        line
        for line in ask_about_unused_columns(table.fields, list(table.free), rows)
        if isinstance(line, Question)
        and line.columns
        and line.field in ("winner", "score", "label")
        and not table.annotates_prompt(line.column)
    ]
    if len(annotations) == 1:
        columns.update(annotations[0].columns)
    return format_columns_option(columns)


def _iter_nested_texts(value: Any, path: str = "", depth: int = 0) -> Iterator[tuple[str, str]]:
    """Yield (path, text) for all texts of a row, also inside JSON text.

    Only the first item of a list is visited. A conversation counts as one text, that of its last turn.
    """
    if path and isinstance(value, str):
        parsed = parse_structured_text(value)
        if isinstance(parsed, Mapping):
            value = parsed
    if are_turns(value) and path:
        yield path, str(value[-1].get("content"))
    elif isinstance(value, str) and path:
        yield path, value
    elif isinstance(value, Mapping) and depth < 4:
        for name, inner in value.items():
            if name not in ("role", "from"):
                yield from _iter_nested_texts(inner, f"{path}.{name}" if path else str(name), depth + 1)
    elif isinstance(value, list) and value and depth < 4:
        yield from _iter_nested_texts(value[0], f"{path}.0", depth + 1)


# --- forms with a question in each column: Hi? A: Hello! B: Go. -------------------------------------------------------

_OPTION = re.compile(r"(?:\A|\s)(?:(?:Response|Answer|Option|Antwort)\s+)?\(?([A-H])\s?[:.)]\s+")
_NUMBER = re.compile(r"\A\s*(?:(?:Question|Prompt|Frage|Q)\s*\d*\s*[:.)]|\d+\s*[.)])\s*")


class FormQuestion(NamedTuple):
    """A prompt and its responses, written together in the name of a column."""

    prompt: str
    responses: tuple[str, ...]

    @property
    def row(self) -> dict[str, str]:
        """The question as a row of a table."""
        return {
            "prompt": self.prompt,
            **{f"response_{letter}": text for letter, text in zip(LETTERS, self.responses, strict=False)},
        }


def find_form_questions(columns: Iterable[str]) -> Mapping[str, FormQuestion]:
    """Return the columns whose names are questions with responses to choose from."""
    parsed = {name: _parse_form_question(name) for name in columns}
    return {name: question for name, question in parsed.items() if question is not None}


def _parse_form_question(name: str) -> FormQuestion | None:
    options = list(_OPTION.finditer(name))
    if len(options) < 2:
        return None
    prompt = _NUMBER.sub("", name[: options[0].start()]).strip()
    if not prompt or [option[1].lower() for option in options] != [*LETTERS[: len(options)]]:
        return None
    ends = [option.start() for option in options[1:]] + [len(name)]
    return FormQuestion(
        prompt, tuple(name[option.end() : end].strip() for option, end in zip(options, ends, strict=True))
    )


def form_row_to_votes(row: Mapping[str, Any], questions: Mapping[str, FormQuestion]) -> list[dict[str, Any]]:
    """Split one respondent's row into one vote per question."""
    others = {name: value for name, value in row.items() if name not in questions}
    return [{**others, **question.row, "choice": row.get(name)} for name, question in questions.items()]
