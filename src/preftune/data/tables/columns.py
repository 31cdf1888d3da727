"""The columns of a table: their names and what is in them."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ruamel.yaml import YAML, YAMLError

from preftune.data.reasons import RowError
from preftune.data.tables.names import ColumnName, cell_words, plain_name, read_name, without_notes
from preftune.data.tables.values import (
    PICTURE_FILE,
    are_turns,
    counts_down,
    is_missing,
    is_picture,
    is_truth,
    number_or_none,
    structure,
)
from preftune.errors import UserError
from preftune.language import t

Columns = Mapping[str, str]
"""Field of a record to column of the file. `a.b` and `a.0` name a value inside of column `a`."""
PROMPTS = frozenset({"prompt", "question", "instruction"})
_WORD = re.compile(r"[^\W\d_]{2}|[^\W\d_\x00-\u2fff]")
_ENDS = tuple(".!?。！？")
_PERSON = re.compile(r"(?![\u2e80-\uffff]{5})[\w.+@-]*\w\w(?:,? [^\W\d_a-z][\w.'’-]*){0,3}")
"""`Ann Lee`, `ann@shop.com`, `李明`."""
_ADDRESS = re.compile(r"https?://|[\d.,:/ -]+$")


class Table:
    """The columns that are not decided yet, with their names and cells."""

    def __init__(self, rows: Sequence[Mapping[str, Any]], named: Columns) -> None:
        nested = {
            name
            for row in rows
            for name, value in row.items()
            if isinstance(value, list | Mapping) and not are_turns(value)
        }
        self.count = len(rows)
        names = [name for name in dict.fromkeys(name for row in rows for name in row) if name not in nested]
        self.cells = {name: [row[name] for row in rows if not is_missing(row.get(name))] for name in names}
        self.names = {name: read_name(name) for name in names}
        self.rows = rows
        self.fields = dict(named)

    @property
    def free(self) -> dict[str, ColumnName]:
        """The columns without a field."""
        return {column: name for column, name in self.names.items() if column not in self.fields.values()}

    @property
    def prompt(self) -> str:
        """The column with the prompt; empty if it is not known."""
        return next((column for field, column in self.fields.items() if field in PROMPTS), "")

    def take(self, columns: Columns) -> None:
        self.fields |= {field: column for field, column in columns.items() if field not in self.fields}

    def has_texts(self, column: str) -> bool:
        """Whether the cells are more than numbers, dates and marks such as `x` and `yes`."""
        return any(
            isinstance(value, str) and _WORD.search(value) and not is_truth(value) for value in self.cells[column]
        )

    def may_be_texts(self, column: str) -> bool:
        """Whether the cells can be texts, also of one letter."""
        is_text = lambda value: isinstance(value, str | list) and not is_truth(value) and number_or_none(value) is None
        return not self.cells[column] or any(map(is_text, self.cells[column]))

    def most(self, column: str, fits: Callable[[Any], object]) -> bool:
        """Whether most of the cells are so."""
        return 2 * sum(bool(fits(cell)) for cell in self.cells[column]) > len(self.cells[column])

    def has_pictures(self, column: str) -> bool:
        """Whether people see pictures in the cells."""
        return self.most(column, is_picture)

    def names_pictures(self, column: str) -> bool:
        """Whether the cells are pictures, also such as nobody can see here."""
        return self.most(column, lambda cell: PICTURE_FILE.fullmatch(str(cell).strip()))

    def differ(self, column: str) -> bool:
        """Whether the cells are no few categories."""
        return 2 * len({str(value) for value in self.cells[column]}) >= len(self.cells[column])

    def has_sentences(self, column: str) -> bool:
        """Whether the cells are rather sentences than names or a few categories. Templates are sentences that come again and again."""
        texts = [str(value).strip() for value in self.cells[column]]
        wide = sum(len(text) + 2 * sum(character > "\u2e80" for character in text) for text in texts) >= 12 * len(texts)
        ended, different = sum(text.endswith(_ENDS) for text in texts), len(set(texts))
        differ = 2 * different > len(texts) or (different > 1 and 2 * ended > len(texts))
        return wide and differ and self.has_texts(column) and not all(map(_ADDRESS.match, texts))

    def is_full_of_texts(self, column: str) -> bool:
        """Whether most rows have a sentence in it."""
        return 2 * len(self.cells[column]) > self.count and self.has_sentences(column)

    def names_columns(self, column: str) -> bool:
        """Whether each cell is the name of a column or says that none is better, as where people say which model was."""
        said = {plain_name(str(value)) for value in self.cells[column]} - cell_words("tie")
        return bool(said) and said <= {*map(plain_name, self.names)}

    def has_names(self, column: str) -> bool:
        """Whether the cells are rather names of people than what they said."""
        return self.most(column, lambda cell: _PERSON.fullmatch(str(cell).strip()))

    def is_of_prompt(self, column: str) -> bool:
        """Whether a judgement is of something else than the response: `question quality`, or the stars that a customer's review has."""
        name = self.names[column]
        return name.says("elsewhere") or (read_name(self.prompt).says("review") and not name.says("response"))

    def counts_down(self, column: str) -> bool:
        """Whether 1 is the best number in it, also for one of several responses: `School mark A`."""
        return counts_down(column) or counts_down(" ".join(self.names[column].base))

    def is_serial(self, column: str) -> bool:
        """Whether the cells are the numbers of the rows."""
        numbers = [number_or_none(value) for value in self.cells[column]]
        return len(numbers) > 2 and all(
            number is not None and number == (numbers[0] or 0) + place for place, number in enumerate(numbers)
        )

    def asks(self, column: str) -> bool:
        """Whether most cells are questions."""
        return self.most(column, lambda cell: str(cell).rstrip().endswith(("?", "？")))


def value_at(row: Any, column: str) -> Any:
    """The value of a column, or inside of one (`a.b`, `a.0`), also where text writes it as JSON. Raises KeyError."""
    row = structure(row) if isinstance(row, str) else row
    if isinstance(row, Mapping) and column in row:
        return row[column]
    name, _, rest = column.partition(".")
    inner = row[int(name)] if isinstance(row, list) and name.isdigit() and int(name) < len(row) else None
    if isinstance(row, Mapping) and rest:
        inner = row.get(name)
    if inner is None:
        raise KeyError(column)
    return value_at(inner, rest) if rest else inner


def renamed(row: Any, columns: Columns, *, given: bool = False) -> Any:
    """The row with renamed columns; all others keep their names. With `given` a column `system` counts only if it is named."""
    if not isinstance(row, Mapping):
        return row
    try:
        named = {field: value_at(row, column) for field, column in columns.items()}
    except KeyError as error:
        return RowError("missing_field", error.args[0])
    used = {column.partition(".")[0] if column not in row else column for column in columns.values()}
    unused = used | ({"system", "system_prompt"} if given else set())
    return {name: value for name, value in row.items() if name not in unused} | named


def as_typed(columns: Columns, rows: Sequence[Any]) -> Columns:
    """The mapping with the columns' names as the file has them: people type `customer question` for `Customer Question `.

    They may add notes of their own: `Preference (1 = a, 5 = b)`.
    """
    there = list(dict.fromkeys(name for row in rows if isinstance(row, Mapping) for name in row))
    spellings = (str, plain_name, lambda name: plain_name(without_notes(name)))
    same = lambda column: (name for spelled in spellings for name in there if spelled(name) == spelled(column))
    return {field: next(same(column), column) for field, column in columns.items()}


def as_option(columns: Columns) -> str:
    """The mapping as people type it, for every command: `--columns '{prompt: question}'`."""
    plain = re.compile(r"[^\s\W][\w .-]*(?<! )|COLUMN")
    quoted = {
        field: column if plain.fullmatch(column) else json.dumps(column, ensure_ascii=False)
        for field, column in columns.items()
    }
    return f"--columns {shlex.quote('{' + ', '.join(f'{field}: {column}' for field, column in quoted.items()) + '}')}"


def parse(text: str | None) -> Columns | None:
    """The mapping in an option such as `{prompt: question, completion: reply}`; the braces may be left out. Raises UserError."""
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
