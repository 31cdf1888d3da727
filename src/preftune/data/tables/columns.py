"""The columns of a table: heuristics on their names and cells, and the user's column mapping (`--columns`)."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from ruamel.yaml import YAML, YAMLError

from preftune.data.reasons import RowError
from preftune.data.tables.names import ColumnName, cell_words, normalise_name, parse_column_name, without_notes
from preftune.data.tables.values import (
    IMAGE_FILE_NAME,
    are_turns,
    is_boolean,
    is_lower_better,
    is_missing,
    is_project_image,
    number_or_none,
    parse_structured_text,
)
from preftune.errors import UserError
from preftune.language import t

Columns = Mapping[str, str]
"""Maps the fields of a record to the columns of a file. `a.b` and `a.0` name a value inside column `a`."""
PROMPT_FIELDS = frozenset({"prompt", "question", "instruction"})
_WORD = re.compile(r"[^\W\d_]{2}|[^\W\d_\x00-\u2fff]")
_SENTENCE_ENDS = tuple(".!?。！？")
_PERSON = re.compile(r"(?![\u2e80-\uffff]{5})[\w.+@-]*\w\w(?:,? [^\W\d_a-z][\w.'’-]*){0,3}")
"""`Ann Lee`, `ann@shop.com`, `李明`."""
_ADDRESS = re.compile(r"https?://|[\d.,:/ -]+$")


class Table:
    """The flat columns of a table with their parsed names and cells, and the fields assigned to them so far."""

    def __init__(self, rows: Sequence[Mapping[str, Any]], named: Columns) -> None:
        nested: set[str] = set()
        for row in rows:
            nested |= {name for name, value in row.items() if _is_nested(value)}
        self.count = len(rows)
        names = [name for name in _list_names(rows) if name not in nested]
        self.cells: dict[str, list[Any]] = {}
        for name in names:
            self.cells[name] = [row[name] for row in rows if not is_missing(row.get(name))]
        self.names = {name: parse_column_name(name) for name in names}
        self.rows = rows
        self.fields = dict(named)

    @property
    def free(self) -> dict[str, ColumnName]:
        """The columns without a field."""
        return {column: name for column, name in self.names.items() if column not in self.fields.values()}

    @property
    def prompt(self) -> str:
        """The column with the prompt; empty if it is not known."""
        return next((column for field, column in self.fields.items() if field in PROMPT_FIELDS), "")

    def assign(self, columns: Columns) -> None:
        """Assign columns to the fields that have none yet."""
        self.fields |= {field: column for field, column in columns.items() if field not in self.fields}

    def assign_first(self, field: str, candidates: Sequence[str]) -> None:
        """Assign the first of the candidate columns to the field, if there are any."""
        if candidates:
            self.assign({field: candidates[0]})

    def has_texts(self, column: str) -> bool:
        """Return whether the cells are more than numbers, dates and marks such as `x` and `yes`."""
        return any(
            isinstance(value, str) and _WORD.search(value) and not is_boolean(value) for value in self.cells[column]
        )

    def may_be_texts(self, column: str) -> bool:
        """Return whether the cells can be texts, even of one letter."""
        return not self.cells[column] or any(map(_may_be_text, self.cells[column]))

    def most_cells_match(self, column: str, fits: Callable[[Any], object]) -> bool:
        """Return whether more than half of the cells satisfy `fits`."""
        return 2 * sum(bool(fits(cell)) for cell in self.cells[column]) > len(self.cells[column])

    def has_images(self, column: str) -> bool:
        """Return whether most cells are images of a feedback project."""
        return self.most_cells_match(column, is_project_image)

    def names_image_files(self, column: str) -> bool:
        """Return whether most cells name image files, including ones that are not available here."""
        return self.most_cells_match(column, lambda cell: IMAGE_FILE_NAME.fullmatch(str(cell).strip()))

    def has_distinct_cells(self, column: str) -> bool:
        """Return whether the cells are mostly distinct, as opposed to a few categories."""
        return 2 * len({str(value) for value in self.cells[column]}) >= len(self.cells[column])

    def has_sentences(self, column: str) -> bool:
        """Return whether the cells are sentences rather than names or categories. Repeated template sentences count."""
        texts = [str(value).strip() for value in self.cells[column]]
        are_long = sum(map(_weighted_length, texts)) >= 12 * len(texts)
        punctuated = sum(text.endswith(_SENTENCE_ENDS) for text in texts)
        distinct = len(set(texts))
        are_varied = 2 * distinct > len(texts) or (distinct > 1 and 2 * punctuated > len(texts))
        return are_long and are_varied and self.has_texts(column) and not all(map(_ADDRESS.match, texts))

    def is_full_of_texts(self, column: str) -> bool:
        """Return whether most rows have a sentence in it."""
        return 2 * len(self.cells[column]) > self.count and self.has_sentences(column)

    def names_columns(self, column: str) -> bool:
        """Return whether each cell is a column name or a tie, as when annotators name the better model."""
        names = {normalise_name(str(value)) for value in self.cells[column]} - cell_words("tie")
        return bool(names) and names <= {*map(normalise_name, self.names)}

    def has_names(self, column: str) -> bool:
        """Return whether the cells are names of people rather than their messages."""
        return self.most_cells_match(column, lambda cell: _PERSON.fullmatch(str(cell).strip()))

    def annotates_prompt(self, column: str) -> bool:
        """Return whether an annotation is not about the response: `question quality`, or the stars of a review."""
        name = self.names[column]
        return name.has_meaning("elsewhere") or (
            parse_column_name(self.prompt).has_meaning("review") and not name.has_meaning("response")
        )

    def is_lower_better(self, column: str) -> bool:
        """Return whether 1 is the best number in it, also for one of several responses: `School mark A`."""
        return is_lower_better(column) or is_lower_better(" ".join(self.names[column].base))

    def is_serial(self, column: str) -> bool:
        """Return whether the cells are the numbers of the rows."""
        numbers = [number_or_none(value) for value in self.cells[column]]
        return len(numbers) > 2 and all(
            number is not None and number == (numbers[0] or 0) + place for place, number in enumerate(numbers)
        )

    def has_questions(self, column: str) -> bool:
        """Return whether most cells are questions."""
        return self.most_cells_match(column, lambda cell: str(cell).rstrip().endswith(("?", "？")))


def _list_names(rows: Iterable[Mapping[str, Any]]) -> list[str]:
    return list(dict.fromkeys(name for row in rows for name in row))


def _is_nested(value: Any) -> bool:
    return isinstance(value, list | Mapping) and not are_turns(value)


def _may_be_text(value: Any) -> bool:
    return isinstance(value, str | list) and not is_boolean(value) and number_or_none(value) is None


def _weighted_length(text: str) -> int:
    """Return the length of a text, counting each CJK character as three."""
    return len(text) + 2 * sum(character > "\u2e80" for character in text)


def get_value_at(row: Any, column: str) -> Any:
    """Return the value of a column or a path inside one (`a.b`, `a.0`), also through JSON text. Raises KeyError."""
    if isinstance(row, str):
        row = parse_structured_text(row)
    if isinstance(row, Mapping) and column in row:
        return row[column]
    name, _, rest = column.partition(".")
    inner = None
    if isinstance(row, list) and name.isdigit() and int(name) < len(row):
        inner = row[int(name)]
    elif isinstance(row, Mapping) and rest:
        inner = row.get(name)
    if inner is None:
        raise KeyError(column)
    return get_value_at(inner, rest) if rest else inner


def rename_columns(row: Any, columns: Columns, *, given: bool = False) -> Any:
    """Rename a row's columns to fields, keeping the others.

    With `given`, a `system` column counts only if it is mapped.
    """
    if not isinstance(row, Mapping):
        return row
    try:
        named = {field: get_value_at(row, column) for field, column in columns.items()}
    except KeyError as error:
        return RowError("missing_field", error.args[0])
    dropped = {column if column in row else column.partition(".")[0] for column in columns.values()}
    if given:
        dropped |= {"system", "system_prompt"}
    return {name: value for name, value in row.items() if name not in dropped} | named


def match_column_spellings(columns: Columns, rows: Sequence[Any]) -> Columns:
    """Respell the mapping's columns as in the file: users type `customer question` for `Customer Question `.

    They may also add notes: `Preference (1 = a, 5 = b)`.
    """
    names = _list_names(row for row in rows if isinstance(row, Mapping))
    return {field: _match_column(column, names) for field, column in columns.items()}


def _match_column(column: str, names: Sequence[str]) -> str:
    """Return the name that equals `column` under the strictest possible normalisation; else `column` itself."""
    normalisations: tuple[Callable[[str], str], ...] = (
        str,
        normalise_name,
        lambda name: normalise_name(without_notes(name)),
    )
    for normalise in normalisations:
        for name in names:
            if normalise(name) == normalise(column):
                return name
    return column


def format_columns_option(columns: Columns) -> str:
    """Format the mapping as a command-line option: `--columns '{prompt: question}'`."""
    plain = re.compile(r"[^\s\W][\w .-]*(?<! )|COLUMN")
    entries = []
    for field, column in columns.items():
        if not plain.fullmatch(column):
            column = json.dumps(column, ensure_ascii=False)
        entries.append(f"{field}: {column}")
    mapping = "{" + ", ".join(entries) + "}"
    return f"--columns {shlex.quote(mapping)}"


def parse_columns_option(text: str | None) -> Columns | None:
    """Parse a mapping such as `{prompt: question, completion: reply}`; the braces are optional. Raises UserError."""
    if text is None:
        return None
    inner = text.strip().removeprefix("{").removesuffix("}")
    try:
        columns = YAML(typ="safe").load("{" + re.sub(r"(\w)\s*=\s*", r"\1: ", inner) + "}")
    except YAMLError:
        columns = None
    if not isinstance(columns, dict) or not columns or not all(columns.values()):
        raise UserError(
            t("{text!r} names no columns", text),
            where="--columns",
            fix="Write it as '{prompt: question, completion: reply}'",
        )
    return {
        str(field): ", ".join(map(str, column)) if isinstance(column, list) else str(column)
        for field, column in columns.items()
    }
