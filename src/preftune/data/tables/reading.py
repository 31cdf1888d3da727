"""What each column of a table is: decided once, by the names of the columns and by what is in them."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any, NamedTuple

from preftune.data.tables import judgements
from preftune.data.tables.columns import PROMPTS, Columns, Table, as_option
from preftune.data.tables.models import is_model, may_be_model
from preftune.data.tables.names import LETTERS, SIDES, ColumnName, meanings, plain_name, read_name
from preftune.data.tables.questions import Note, Question, questions
from preftune.data.tables.values import are_turns, structure
from preftune.data.tables.verdicts import legend
from preftune.language import t

_PAIRS = (
    ("good", "bad"), ("good", "earlier"), ("good", "other"), ("good", "newer"),
    ("improved", "bad"), ("improved", "earlier"), ("improved", ""), ("newer", "bad"), ("", "bad"),
)  # fmt: skip
"""Qualities of the better and of the worse one of two columns; "" is a plain `answer`."""


@dataclass(frozen=True, slots=True)
class TableReading:
    """What the columns are: {field: column}. This is also what `--columns` takes, and what runs and tasks remember."""

    columns: Columns = field(default_factory=dict)
    unclear: tuple[str, ...] = ()
    """Columns with texts that may be further responses: nothing says what they are."""
    verdict: str = ""
    """What the user called the column with the verdict, also with what its numbers mean: `Preference (1 = a, 5 = b)`."""

    @property
    def texts(self) -> list[str]:
        """The columns with the prompt and the responses."""
        return [column for field, column in self.columns.items() if field in PROMPTS or field == "images" or is_response(field)]

    @property
    def format(self) -> str:
        """The format that has these fields."""
        responses = [field for field in self.columns if is_response(field)]
        if not responses:
            return "prompts"
        alpaca = "instruction" in self.columns
        if "chosen" in responses:
            return "alpaca-preference" if alpaca else "trl-preference"
        return "two-responses" if len(responses) > 1 else "alpaca" if alpaca else "trl-completion"

    @property
    def in_names(self) -> Mapping[str, str]:
        """What the names of columns say of all rows: the models of responses, and what the numbers of a verdict mean."""
        named = {field.removeprefix("response_"): column for field, column in self.columns.items() if field.startswith("response_")}
        verdict = self.verdict or self.columns.get("winner", "")
        return ({"winner_column": verdict} if legend(verdict, tuple(named), tuple(named.values())) else {}) | {
            f"model_{side}": column
            for side, column in named.items()
            if f"model_{side}" not in self.columns and (may_be_model(column) or not read_name(column).side)
        }

    @property
    def about(self) -> str:
        """What a no means where only one of two responses was asked about, or a question where nothing says which column is better."""
        if len(asked := [column for field, column in self.columns.items() if field.startswith("votes_")]) == 1:
            return t("A no in {column!r} says that the other response is better.", asked[0])
        first, second = self.columns.get("response_a", ""), self.columns.get("response_b", "")
        said = Counter(field.partition("_")[0].partition(".")[0] for field in self.columns)
        judged = any(said[what] > (what in ("score", "rank", "label")) for what in _JUDGED)  # a rating of one response compares none
        if not first or judged or "response_c" in self.columns:
            return ""
        in_words = not any(read_name(column).side or is_model(column) for column in (first, second))  # `friendly answer` and `dry answer`
        if not (in_words or read_name(first).qualities or read_name(second).qualities):
            return ""
        prompt = {field: column for field, column in self.columns.items() if field in PROMPTS}
        options = [{**prompt, "chosen": one, "rejected": two} for one, two in ((first, second), (second, first))]
        better, other = map(as_option, options)
        text = "Nothing says whether {first!r} or {second!r} is better. If it is {first!r}, add {better}; if it is {second!r}, add {other}."
        return Note(t(text, first, second, better, other), *options)

    def is_complete(self, *, prompts: bool) -> bool:
        """Whether it has a prompt, and a response unless only `prompts` are needed."""
        return not PROMPTS.isdisjoint(self.columns) and (prompts or not self.unclear) and (prompts or any(map(is_response, self.columns)))


_JUDGED = frozenset({"winner", "loser", "score", "rank", "votes", "label"})


def read_table(rows: Sequence[Mapping[str, Any]], named: Columns) -> TableReading:
    """What the columns are, for a table that begins with these rows. `named` are those that the user named: they stay what they are."""
    table = Table(rows, named)
    if not named:
        system = [column for column, name in table.free.items() if name.words in (("system",), ("system", "prompt"))]
        table.take({"system": system[0]} if system else {})
    find_responses(table)
    find_prompt(table)
    if not any(map(is_response, table.fields)):
        _find_the_only_response(table)
    shown = [column for column in table.free if table.has_pictures(column)]
    if len(shown) == 1 and any(map(is_response, table.fields)):  # a picture beside a question and its answers belongs to the question
        table.take({"images": shown[0]})
    if sides := {field.removeprefix("response_"): column for field, column in table.fields.items() if field.startswith("response_")}:
        judgements.of_several(table, sides)
    texts = [column for column, name in table.free.items() if name.role in ("", "text") and table.is_full_of_texts(column)]
    return TableReading(table.fields, () if named or sides else tuple(texts))


def is_response(field: str) -> bool:
    return field in ("completion", "output", "chosen", "rejected") or field.startswith("response_")


@lru_cache
def side_by_side(columns: tuple[str, ...]) -> tuple[Columns, Columns]:
    """The columns with several responses, and those with their models, by their names alone: {side: column}."""
    table = Table([dict.fromkeys(columns, "a text")], {})
    responses = _by_side(table) or {}
    table.take({f"response_{side}": column for side, column in responses.items()})
    if responses:
        judgements.of_several(table, responses)
    return responses, {side: column for side in responses if (column := table.fields.get(f"model_{side}"))}


def looks_like_a_row(columns: Sequence[str]) -> bool:
    """Whether the names of the columns are rather the first row: a question, or whole sentences."""
    asks = any(re.search(r"[?!。？！]\s*$|\s\S+\s\S+\.\s*$", name) for name in columns[:2])  # `No.` and `Cust. no.` are names
    return (asks or any(len(name) > 60 for name in columns)) and not side_by_side(tuple(columns))[0]


# --- responses ---------------------------------------------------------------------------------------------------------------------------


def find_responses(table: Table) -> None:
    """Several responses in a row: by side, as a verdict calls them, by model, or a better and a worse one."""
    if any(map(is_response, table.fields)):
        return
    in_verdicts = {plain_name(str(cell)) for column in table.free if table.names_columns(column) for cell in table.cells[column]}
    of_model = lambda column, name: name.role in ("", "response", "text", "model") and is_model(column) and table.has_texts(column)
    several = [column for column, name in table.free.items() if plain_name(column) in in_verdicts or of_model(column, name)]
    if by_side := _by_side(table):
        table.take({f"response_{side}": column for side, column in by_side.items()})
    elif 1 < len(several) <= len(LETTERS):
        table.take({f"response_{letter}": column for letter, column in zip(LETTERS, several, strict=False)})
    else:
        _better_and_worse(table)


def _by_side(table: Table) -> dict[str, str] | None:
    """Columns that differ in a letter or a number alone: `Answer A` and `Answer B`, `Draft 1` and `Draft 2`."""
    groups: dict[tuple[str, ...], dict[str, str]] = {}
    for column, name in table.free.items():
        if name.side:
            groups.setdefault(name.base, {}).setdefault(name.side, column)
    ranked = [(rank, group) for group in groups.values() if (rank := _are_responses(table, group)) is not None]
    if not ranked:
        return None
    _, group = min(ranked, key=lambda found: found[0])
    order = next(order for order in SIDES if set(order[: len(group)]) == set(group))
    return {side: group[side] for side in order[: len(group)]}


def _are_responses(table: Table, group: Mapping[str, str]) -> int | None:
    """How clearly columns of this kind are responses, the clearest first; None if they are none."""
    if len(group) < 2 or not any(set(order[: len(group)]) == set(group) for order in SIDES):
        return None
    name = table.names[next(iter(group.values()))]
    texts = all(map(table.may_be_texts, group.values()))
    if name.role == "response" and not name.qualities:
        return 0
    if (name.role == "text" and texts) or (not name.role and all(map(table.names_pictures, group.values()))):
        return 1
    if any(name.role == "response" and not name.side and table.has_texts(column) for column, name in table.free.items()):
        return None  # letters beside an answer are something else
    some_texts = any(map(table.may_be_texts, group.values()))
    if some_texts and (all(map(table.differ, group.values())) if name.role == "model" else name.says("assistant")):
        return 2
    if some_texts and not name.base:
        return 3
    if not name.role and name.qualities.isdisjoint({"good", "bad"}) and all(map(table.has_sentences, group.values())):
        return 4
    return None


def _better_and_worse(table: Table) -> None:
    """Two columns whose names say which one has the better responses; two others are responses that nobody has compared."""
    said = {column: quality for column in table.free if (quality := _quality(table, column)) is not None}
    if len(said) != 2 or not _prompts(table, said):
        return
    first, second = said
    if {*said.values()} == {"good", ""}:
        return  # a `correct answer` beside an `answer` may be the solution
    known = [pair for pair in ((first, second), (second, first)) if (said[pair[0]], said[pair[1]]) in _PAIRS]
    table.take(dict(zip(("chosen", "rejected"), known[0], strict=True)) if known else {"response_a": first, "response_b": second})


def _quality(table: Table, column: str) -> str | None:
    """What the name says of the responses in a column; None if it has none."""
    name = table.names[column]
    if name.role not in ("response", "text", "winner", "loser", "label", "") or (name.qualities and name.says("model")):
        return None
    if not table.has_texts(column) or table.names_columns(column) or not (name.qualities or name.role == "response"):
        return None
    if name.says("reference", "which"):
        return None  # the right answer, to compare with, or a verdict
    if name.role in ("winner", "label") and not table.differ(column):
        return None  # a few words that say which response is better
    sure = name.qualities & {"good", "bad"} or name.qualities  # a `new good answer` is good
    if name.denied:
        return "bad" if sure == {"good"} else None
    return next(iter(sure), "") if len(sure) < 2 else None


def _find_the_only_response(table: Table) -> None:
    """The column with a response of each row."""
    asked = read_name(table.fields.get("prompt", "")).words
    is_chat = bool(asked) and all("user" in meanings(word) for word in asked)
    ways: tuple[Callable[[str, ColumnName], bool], ...] = (
        lambda column, name: name.role == "response" and bool(table.cells[column]) and not name.says("reference"),
        lambda column, name: name.words == ("a",) and asked == ("q",),
        lambda column, name: name.role in ("text", "") and _speaks(table, column) and (is_chat or table.has_sentences(column)),
        lambda column, name: name.role == "text" and table.has_texts(column),
        lambda column, name: name.role == "winner" and table.has_sentences(column),
        lambda column, name: is_model(column) and table.has_sentences(column),
        lambda column, name: table.has_pictures(column),
    )
    known = next(filter(None, ([column for column, name in table.free.items() if fits(column, name)] for fits in ways)), [])
    if len(known) > 1:
        plain = [column for column in known if not table.names[column].unknown and not table.names[column].qualities]
        known = plain if len(plain) == 1 else known
    if len(known) == 1:
        table.take({"output" if "instruction" in table.fields else "completion": known[0]})


def _speaks(table: Table, column: str) -> bool:
    """Whether a column has what an assistant said; others called `Agent` have names."""
    return table.names[column].says("assistant") and not (table.names[column].says("staff") and table.has_names(column))


# --- the prompt --------------------------------------------------------------------------------------------------------------------------


def find_prompt(table: Table) -> None:
    if not {"prompt", "question", "instruction", "messages", "conversations"}.isdisjoint(table.fields):
        return
    parts = {name.words[0]: column for column, name in table.free.items() if name.words in (("instruction",), ("input",))}
    if len(parts) == 2:
        table.take(parts)
    elif len(found := _prompts(table, ())) == 1:
        table.take({"prompt": found[0]})


def _prompts(table: Table, without: Iterable[str]) -> list[str]:
    """The columns that may be the prompt, as sure as any is: by name, else by what is in them."""
    free = {column: name for column, name in table.free.items() if column not in without and table.may_be_texts(column)}
    spoken = ("text", "") if any(_speaks(table, column) for column in table.names) else ("text",)
    by_name = [column for column, name in free.items() if name.role == "prompt" or (name.role in spoken and name.says("user"))]
    plain = [column for column, name in free.items() if name.role == "text" and not name.says("assistant")]
    asking = [column for column, name in free.items() if name.role in ("", "text") and len(table.cells[column]) > 2 and table.asks(column)]
    pictures = [column for column in free if table.has_pictures(column)]
    background = [column for column, name in free.items() if name.role == "background" and table.has_sentences(column)]
    alone = [column for column in table.names if len(table.names) == 1 and table.has_texts(column) and not looks_like_a_row([column])]
    found = next(filter(None, (by_name, asking, plain, background, pictures, alone)), [])
    asking = [column for column in found if table.asks(column)]
    return asking if len(found) > 1 and len(asking) == 1 else found


# --- what to say where it is not clear ---------------------------------------------------------------------------------------------------


def proposals(rows: Sequence[Mapping[str, Any]]) -> str:
    """The options that say what the columns are, the likeliest first. `COLUMN` is to be filled in."""
    plain = [{name: value for name, value in row.items() if isinstance(value, int | float)} | dict(_texts(row)) for row in rows]
    table = Table(plain, {})
    find_responses(table)
    find_prompt(table)
    free = {column: name for column, name in table.free.items() if name.role not in ("fact", "time", "system")}
    free = {column: name for column, name in free.items() if not (name.says("user", "assistant") and table.has_names(column))}
    near = lambda *roles: next((column for column, name in free.items() if name.role in roles), "COLUMN")
    whole = [column for column in free if table.is_full_of_texts(column) and "." not in column]
    short = [column for column, name in free.items() if not name.role and table.has_texts(column) and "." not in column]
    if table.fields.keys().isdisjoint(PROMPTS):
        may_ask = whole or ([] if table.fields else short)
        asking = [column for column in may_ask if table.asks(column)] or (may_ask if len(may_ask) > 1 or table.fields else [])
        table.take({"prompt": asking[0] if asking else near("background")})
    having = [row for row, texts in zip(rows, plain, strict=True) if table.prompt in texts]
    if 0 < len(having) < len(rows):  # the others are events of another kind
        return f"{proposals(having)} --on-error skip"
    if any(map(is_response, table.fields)):
        return _with_judgements(table, rows)
    said = [column for column in whole if column not in table.fields.values()]
    said = said or [column for column in short if column not in table.fields.values()]
    if not 1 < len(said) <= len(LETTERS):
        likely = [*(column for column, name in free.items() if name.role == "response" and "." not in column), *said]
        likely += [column for column, name in free.items() if name.says("response") and column.endswith((".text", ".content"))]
        table.take({"completion": likely[0] if likely else near("response", "reference", "label")})
        return _with_judgements(table, rows)
    first, second = said[:2]
    better = [as_option({**table.fields, "chosen": one, "rejected": two}) for one, two in ((first, second), (second, first))]
    table.take({f"response_{letter}": column for letter, column in zip(LETTERS, said, strict=False)})
    more = ", or if {first!r} has the better responses {option}, or if it is {second!r} {other}"
    return _with_judgements(table, rows) + (t(more, first, better[0], second, better[1]) if len(said) == 2 else "")


def _with_judgements(table: Table, rows: Sequence[Mapping[str, Any]]) -> str:
    """The option with the columns of a table, and with the only one that may say how good the responses are."""
    asked = questions(table.fields, list(table.free), rows) if "COLUMN" not in table.fields.values() else ()
    judging = (line for line in asked if isinstance(line, Question) and line.columns and line.field in ("winner", "score", "label"))
    said = [line for line in judging if not table.is_of_prompt(line.column)]
    prompt = {field: column for field, column in table.fields.items() if field in PROMPTS}
    return as_option({**prompt, **table.fields, **(said[0].columns if len(said) == 1 else {})})


def _texts(value: Any, path: str = "", depth: int = 0) -> Iterator[tuple[str, str]]:
    """All texts of a row with their paths, also inside of JSON as text; of lists only the first item, but whole conversations."""
    value = inner if path and isinstance(value, str) and isinstance(inner := structure(value), Mapping) else value
    if are_turns(value) and path:
        yield path, str(value[-1].get("content"))
    elif isinstance(value, str) and path:
        yield path, value
    elif isinstance(value, Mapping) and depth < 4:
        for name, inner in value.items():
            if name not in ("role", "from"):
                yield from _texts(inner, f"{path}.{name}" if path else str(name), depth + 1)
    elif isinstance(value, list) and value and depth < 4:
        yield from _texts(value[0], f"{path}.0", depth + 1)


# --- forms with a question in each column: Hi? A: Hello! B: Go. --------------------------------------------------------------------------

_OPTION = re.compile(r"(?:\A|\s)(?:(?:Response|Answer|Option|Antwort)\s+)?\(?([A-H])\s?[:.)]\s+")
_NUMBER = re.compile(r"\A\s*(?:(?:Question|Prompt|Frage|Q)\s*\d*\s*[:.)]|\d+\s*[.)])\s*")


class FormQuestion(NamedTuple):
    """A prompt and its responses, which stand together in the name of a column."""

    prompt: str
    responses: tuple[str, ...]

    @property
    def row(self) -> dict[str, str]:
        """The question as a row of a table."""
        return {"prompt": self.prompt, **{f"response_{letter}": text for letter, text in zip(LETTERS, self.responses, strict=False)}}


def questions_in(columns: Iterable[str]) -> Mapping[str, FormQuestion]:
    """The columns whose names are questions with responses to choose from."""
    return {name: question for name in columns if (question := _question(name)) is not None}


def _question(name: str) -> FormQuestion | None:
    options = list(_OPTION.finditer(name))
    prompt = _NUMBER.sub("", name[: options[0].start()] if options else "").strip()
    if not prompt or len(options) < 2 or [option[1].lower() for option in options] != [*LETTERS[: len(options)]]:
        return None
    ends = [option.start() for option in options[1:]] + [len(name)]
    return FormQuestion(prompt, tuple(name[option.end() : end].strip() for option, end in zip(options, ends, strict=True)))


def as_votes(row: Mapping[str, Any], questions: Mapping[str, FormQuestion]) -> list[dict[str, Any]]:
    """What one person chose, with a row for each question."""
    others = {name: value for name, value in row.items() if name not in questions}
    return [{**others, **question.row, "choice": row.get(name)} for name, question in questions.items()]
