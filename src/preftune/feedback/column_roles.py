"""What people call the columns of a table on the upload page, and the reading that this makes."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from preftune.data.tables.columns import Columns, Table
from preftune.data.tables.names import LETTERS, read_name
from preftune.data.tables.questions import Note, Question

Roles = Mapping[str, str | None]
"""Each column with its role; an empty one where somebody said that it is not used, None where nobody has said anything."""
ROLES = (
    "prompt",
    "input",
    "response",
    "chosen",
    "rejected",
    "winner",
    "score",
    "rank",
    "label",
    "model",
    "annotator",
    "seconds",
    "time",
    "system",
    "reference_answer",
)
_SAME = {
    **dict.fromkeys(("question", "query", "instruction", "problem", "user"), "prompt"),
    **dict.fromkeys(("completion", "answer", "output", "generation", "reply", "assistant"), "response"),
    **dict.fromkeys(("rating", "reward"), "score"),
    "context": "input",
    "system_prompt": "system",
}
_OF_EACH = ("response", "model", "score", "rank", "label")
"""Roles of columns that say something of one response each."""
_MORE = {
    "input": {"prompt": "instruction", "completion": "output"},
    "conversation": {"prompt": "user", "completion": "assistant"},
}
"""What the prompt and the response are called beside these fields."""


def role_of(field: str) -> str:
    """The role of a field of a record: `response` of `response_a`. A field that people cannot choose, as `score.tone`, is one itself."""
    plain = field if field in (*ROLES, *_SAME) else re.sub(r"_([a-h]|\d|left|right|first|second)$", "", field)
    return _SAME.get(plain, plain if plain in ROLES else field)


def roles_of(used: Mapping[str, str], names: Sequence[str]) -> dict[str, str | None]:
    """The roles of the columns with these names, by what a reader says: {column: field}."""
    return {name: role_of(used[name]) if name in used else None for name in names}


def roles_in(reading: Columns, names: Sequence[str]) -> dict[str, str | None]:
    """The same by a reading, {field: column}. Several people who judged are columns too: `annotator: Ann, Ben`."""
    people = reading.get("annotator", "")
    several = {} if people in names else dict.fromkeys(people.split(", "), "winner")
    return roles_of(several | {column: field for field, column in reading.items()}, names)


def guess(rows: Sequence[Mapping[str, Any]], roles: Roles) -> dict[str, str | None]:
    """The roles of a table whose columns have no names that readers know: by what is in the cells, as a proposal that people can change.

    Texts beside the questions are responses, if there are several.
    """
    table, guessed = Table(rows, {}), dict(roles)
    nameless = lambda column: re.fullmatch(r"[a-h]|\d|column \d+", column.strip().lower()) is not None
    texts = [column for column, role in roles.items() if not role and (nameless(column) or table.has_sentences(column))]
    if "prompt" not in guessed.values() and texts:
        guessed[texts.pop(0)] = "prompt"
    if "response" not in guessed.values() and len(texts) > 1:
        guessed |= dict.fromkeys(texts[: len(LETTERS)], "response")
    return guessed


def fields_of(roles: Roles) -> dict[str, str]:
    """The reading: the columns by the fields of a record, as `--columns` names them: `response_a`, `response_b`, `winner`."""
    columns = {role: [column for column, of in roles.items() if of == role] for role in roles.values() if role}
    responses = columns.get("response", [])[: len(LETTERS)]
    sides = [read_name(column).side for column in responses]
    sides = sides if len({*sides} - {""}) == len(responses) else list(LETTERS[: len(responses)])
    fields: dict[str, str] = {}
    for role, names in columns.items():
        if role in _OF_EACH and len(responses) > 1 and (role == "response" or len(names) == len(responses)):
            fields |= {f"{role}_{side}": name for side, name in zip(sides, names, strict=False)}
        elif role == "response":
            fields["completion"] = names[0]
        elif role in ("score", "winner") and len(names) > 1:
            fields["annotator"] = ", ".join(names)
        else:
            fields[role] = names[0]
    called = next((names for role, names in _MORE.items() if role in fields), {})
    return {called.get(field, field): column for field, column in fields.items()}


_YES_OR_NO = {frozenset({"annotator"}): "people", frozenset({"prompt", "completion"}): "alone"}
"""What an option with these fields says, if it is the only one."""


class Ask(NamedTuple):
    """A question about the columns."""

    about: str
    """`unused`: a column may matter; `better`: one of two may have the better responses; `people`: several may be of people who judged;
    `alone`: rows that were taken for a conversation may stand for themselves."""
    columns: str
    answers: Mapping[str, Roles]
    """Each answer, a role or a column, with the roles that it changes."""


def asks(notes: Iterable[str], roles: Roles) -> list[Ask]:
    """The questions in what a reader says, as far as they are about columns whose role nobody has chosen."""
    found: dict[str, Ask] = {}
    for note in notes:
        options = note.options if isinstance(note, Note) else ()
        changes = [{column: role for column, role in roles_in(option, [*roles]).items() if role} for option in options]
        if isinstance(note, Question) and options and roles.get(note.column, "") is None:
            role = role_of(note.field)
            found[note.column] = Ask("unused", note.column, {role: {**changes[0], note.column: role}})
        elif len(options) > 1 and all("chosen" in option and option["chosen"] in roles for option in options):
            better = {option["chosen"]: change for option, change in zip(options, changes, strict=True)}
            found[str(note)] = Ask("better", ", ".join(better), better)
        elif about := _YES_OR_NO.get(frozenset(options[0])) if len(options) == 1 and len(changes[0]) > 1 else None:
            found[str(note)] = Ask(about, ", ".join(changes[0]), {"yes": changes[0]})
    return [*found.values()]
