"""Column roles on the upload page (prompt, response, winner and so on), and their conversion to a column mapping."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from preftune.data.tables.columns import Columns, Table
from preftune.data.tables.names import LETTERS, parse_column_name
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
_ROLE_ALIASES = {
    **dict.fromkeys(("question", "query", "instruction", "problem", "user"), "prompt"),
    **dict.fromkeys(("completion", "answer", "output", "generation", "reply", "assistant"), "response"),
    **dict.fromkeys(("rating", "reward"), "score"),
    "context": "input",
    "system_prompt": "system",
}
_PER_RESPONSE_ROLES = ("response", "model", "score", "rank", "label")
"""Roles that have one column per response."""
_FIELD_RENAMES = {
    "input": {"prompt": "instruction", "completion": "output"},
    "conversation": {"prompt": "user", "completion": "assistant"},
}
"""The field names for the prompt and the response when one of these fields is present."""


def get_field_role(field: str) -> str:
    """Return the role of a record field, such as `response` for `response_a`.

    A field that the user cannot choose, such as `score.tone`, is returned unchanged.
    """
    stem = field
    if field not in (*ROLES, *_ROLE_ALIASES):
        stem = re.sub(r"_([a-h]|\d|left|right|first|second)$", "", field)
    if stem in _ROLE_ALIASES:
        return _ROLE_ALIASES[stem]
    return stem if stem in ROLES else field


def roles_from_used_columns(used: Mapping[str, str], names: Sequence[str]) -> dict[str, str | None]:
    """Return the roles of the columns `names`, given the `{column: field}` mapping that a reader reports."""
    return {name: get_field_role(used[name]) if name in used else None for name in names}


def roles_from_column_mapping(reading: Columns, names: Sequence[str]) -> dict[str, str | None]:
    """Return the roles of the columns `names`, given a `{field: column}` mapping.

    `annotator: Ann, Ben` names several columns, one with each annotator's votes.
    """
    annotators = reading.get("annotator", "")
    fields: dict[str, str] = {}
    if annotators not in names:
        fields = dict.fromkeys(annotators.split(", "), "winner")
    return roles_from_used_columns(fields | {column: field for field, column in reading.items()}, names)


def guess_column_roles(rows: Sequence[Mapping[str, Any]], roles: Roles) -> dict[str, str | None]:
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


def roles_to_column_mapping(roles: Roles) -> dict[str, str]:
    """Convert roles to the `{field: column}` mapping of `--columns`, with fields such as `response_a` and `winner`."""
    columns: dict[str, list[str]] = {}
    for column, role in roles.items():
        if role:
            columns.setdefault(role, []).append(column)
    responses = columns.get("response", [])[: len(LETTERS)]
    sides = [parse_column_name(column).side for column in responses]
    if len(set(sides) - {""}) != len(responses):
        sides = list(LETTERS[: len(responses)])
    fields: dict[str, str] = {}
    for role, names in columns.items():
        if role in _PER_RESPONSE_ROLES and len(responses) > 1 and (role == "response" or len(names) == len(responses)):
            fields |= {f"{role}_{side}": name for side, name in zip(sides, names, strict=False)}
        elif role == "response":
            fields["completion"] = names[0]
        elif role in ("score", "winner") and len(names) > 1:
            fields["annotator"] = ", ".join(names)
        else:
            fields[role] = names[0]
    renames = next((names for role, names in _FIELD_RENAMES.items() if role in fields), {})
    return {renames.get(field, field): column for field, column in fields.items()}


_YES_NO_QUESTIONS = {frozenset({"annotator"}): "people", frozenset({"prompt", "completion"}): "alone"}
"""The kind of yes/no question to ask if a note's only option has these fields."""


class ColumnQuestion(NamedTuple):
    """A question to the user about the columns."""

    about: str
    """`unused`: an ignored column may matter; `better`: which of two columns has the preferred responses; `people`:
    several columns may be annotators; `alone`: rows that were read as a conversation may be independent."""
    columns: str
    answers: Mapping[str, Roles]
    """Each possible answer (a role or a column) with the roles that it changes."""


def build_column_questions(notes: Iterable[str], roles: Roles) -> list[ColumnQuestion]:
    """Turn a reader's notes into questions about the columns whose roles are still undecided."""
    questions: dict[str, ColumnQuestion] = {}
    for note in notes:
        if not isinstance(note, Note) or not note.options:
            continue
        options = note.options
        changes = [_get_assigned_roles(option, list(roles)) for option in options]
        if isinstance(note, Question) and roles.get(note.column, "") is None:
            role = get_field_role(note.field)
            questions[note.column] = ColumnQuestion("unused", note.column, {role: {**changes[0], note.column: role}})
        elif len(options) > 1 and all("chosen" in option and option["chosen"] in roles for option in options):
            better = {option["chosen"]: change for option, change in zip(options, changes, strict=True)}
            questions[str(note)] = ColumnQuestion("better", ", ".join(better), better)
        elif len(options) == 1 and len(changes[0]) > 1:
            about = _YES_NO_QUESTIONS.get(frozenset(options[0]))
            if about:
                questions[str(note)] = ColumnQuestion(about, ", ".join(changes[0]), {"yes": changes[0]})
    return list(questions.values())


def _get_assigned_roles(mapping: Columns, names: Sequence[str]) -> dict[str, str]:
    return {column: role for column, role in roles_from_column_mapping(mapping, names).items() if role}
