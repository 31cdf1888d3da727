"""Column roles on the upload page (prompt, response, winner and so on), and their conversion to a column mapping."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from preftune.data.tables.columns import Columns, Table
from preftune.data.tables.names import LETTERS, read_name
from preftune.data.tables.questions import Note, Question

Roles = Mapping[str, str | None]
"""The role of each column: an empty string if the user marked it as unused, None if it is undecided."""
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
"""Roles that have one column per response."""
_MORE = {
    "input": {"prompt": "instruction", "completion": "output"},
    "conversation": {"prompt": "user", "completion": "assistant"},
}
"""The field names for the prompt and the response when one of these fields is present."""


def role_of(field: str) -> str:
    """Return the role of a record field, such as `response` for `response_a`.

    A field that the user cannot choose, such as `score.tone`, is returned unchanged.
    """
    stem = field
    if field not in (*ROLES, *_SAME):
        stem = re.sub(r"_([a-h]|\d|left|right|first|second)$", "", field)
    if stem in _SAME:
        return _SAME[stem]
    return stem if stem in ROLES else field


def roles_of(used: Mapping[str, str], names: Sequence[str]) -> dict[str, str | None]:
    """Return the roles of the columns `names`, given the `{column: field}` mapping that a reader reports."""
    return {name: role_of(used[name]) if name in used else None for name in names}


def roles_in(reading: Columns, names: Sequence[str]) -> dict[str, str | None]:
    """Return the roles of the columns `names`, given a `{field: column}` mapping.

    `annotator: Ann, Ben` names several columns, one with each annotator's votes.
    """
    annotators = reading.get("annotator", "")
    fields: dict[str, str] = {}
    if annotators not in names:
        fields = dict.fromkeys(annotators.split(", "), "winner")
    return roles_of(fields | {column: field for field, column in reading.items()}, names)


def guess(rows: Sequence[Mapping[str, Any]], roles: Roles) -> dict[str, str | None]:
    """Suggest roles from the cell contents, for a table whose column names are not recognized.

    The first text column is the prompt. The other text columns are responses if there are several.
    """
    table = Table(rows, {})
    guessed = dict(roles)
    unassigned = [column for column, role in roles.items() if not role]
    texts = [column for column in unassigned if _is_placeholder_name(column) or table.has_sentences(column)]
    if "prompt" not in guessed.values() and texts:
        guessed[texts.pop(0)] = "prompt"
    if "response" not in guessed.values() and len(texts) > 1:
        guessed |= dict.fromkeys(texts[: len(LETTERS)], "response")
    return guessed


def _is_placeholder_name(column: str) -> bool:
    return re.fullmatch(r"[a-h]|\d|column \d+", column.strip().lower()) is not None


def fields_of(roles: Roles) -> dict[str, str]:
    """Convert roles to the `{field: column}` mapping of `--columns`, with fields such as `response_a` and `winner`."""
    columns: dict[str, list[str]] = {}
    for column, role in roles.items():
        if role:
            columns.setdefault(role, []).append(column)
    responses = columns.get("response", [])[: len(LETTERS)]
    sides = [read_name(column).side for column in responses]
    if len(set(sides) - {""}) != len(responses):
        sides = list(LETTERS[: len(responses)])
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
    renames = next((names for role, names in _MORE.items() if role in fields), {})
    return {renames.get(field, field): column for field, column in fields.items()}


_YES_OR_NO = {frozenset({"annotator"}): "people", frozenset({"prompt", "completion"}): "alone"}
"""The kind of yes/no question to ask if a note's only option has these fields."""


class Ask(NamedTuple):
    """A question to the user about the columns."""

    about: str
    """`unused`: an ignored column may matter; `better`: which of two columns has the preferred responses; `people`:
    several columns may be annotators; `alone`: rows that were read as a conversation may be independent."""
    columns: str
    answers: Mapping[str, Roles]
    """Each possible answer (a role or a column) with the roles that it changes."""


def asks(notes: Iterable[str], roles: Roles) -> list[Ask]:
    """Turn a reader's notes into questions about the columns whose roles are still undecided."""
    questions: dict[str, Ask] = {}
    for note in notes:
        if not isinstance(note, Note) or not note.options:
            continue
        options = note.options
        changes = [_get_assigned_roles(option, list(roles)) for option in options]
        if isinstance(note, Question) and roles.get(note.column, "") is None:
            role = role_of(note.field)
            questions[note.column] = Ask("unused", note.column, {role: {**changes[0], note.column: role}})
        elif len(options) > 1 and all("chosen" in option and option["chosen"] in roles for option in options):
            better = {option["chosen"]: change for option, change in zip(options, changes, strict=True)}
            questions[str(note)] = Ask("better", ", ".join(better), better)
        elif len(options) == 1 and len(changes[0]) > 1:
            about = _YES_OR_NO.get(frozenset(options[0]))
            if about:
                questions[str(note)] = Ask(about, ", ".join(changes[0]), {"yes": changes[0]})
    return list(questions.values())


def _get_assigned_roles(mapping: Columns, names: Sequence[str]) -> dict[str, str]:
    return {column: role for column, role in roles_in(mapping, names).items() if role}
