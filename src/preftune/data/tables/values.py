"""What people write in a cell or a field: numbers, yes and no, lists as text. All readers of files use these."""

from __future__ import annotations

import ast
import json
import math
import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from preftune.data.reasons import RowError
from preftune.data.tables.names import cell_words, plain_name
from preftune.language import listed, t

_MISSING = {"", *cell_words("missing")}
_NUMPY = re.compile(r"\barray\((\[.*?\])(?:, dtype=\w+)?\)", re.DOTALL)
_LONGEST_LIST = 10_000_000
_STARS = re.compile(r"\s*(?:[★⭐]\uFE0F?)+☆*\s*")
PICTURE = re.compile(r"(?<![\w/.-])pictures/([0-9a-f]{64})\.webp(?![\w/-])")
"""How a text names a picture of a feedback project: a file beside the records."""
PICTURE_FILE = re.compile(r"\S+\.(?:png|jpe?g|jfif|webp|gif|bmp|tiff?|avif|hei[cf])(?:[?#]\S*)?", re.IGNORECASE)
"""The name or the address of any picture."""
_AMOUNT = re.compile(r"\s*[+-]?\d+(?:[.,]\d+)?(\s*(?:%|/\s*\d+|(?:out )?of \d+|[^\W\d_]{2,})?)\s*")


class DecimalComma(str):
    """A cell such as `1,5` or `1.250` in a table with semicolons: text, and for `number` a number with a decimal comma."""

    __slots__ = ()


def name_in(cell: str) -> str:
    """The name of a person, model or source, spelled one way: macOS and spreadsheets write `é` and spaces in several."""
    return " ".join(unicodedata.normalize("NFC", cell).split())


def is_picture(value: Any) -> bool:
    """Whether a cell holds a picture of a feedback project, and nothing else."""
    return isinstance(value, str) and PICTURE.fullmatch(value) is not None


def are_turns(value: Any) -> bool:
    """Whether a value is a list of messages."""
    return isinstance(value, list) and bool(value) and all(isinstance(turn, Mapping) and {"role", "from"} & turn.keys() for turn in value)


def is_missing(value: Any) -> bool:
    """Whether a cell says nothing: null, NaN, or text such as "", "N/A" and "-". Not for text of prompts and responses."""
    if isinstance(value, float):
        return math.isnan(value)
    return value is None or (isinstance(value, str) and value.strip().lower() in _MISSING)


def number(value: Any) -> float | None:
    """A finite number, also as text; None if it is missing. Raises ValueError, also for `1,500`, which has two meanings."""
    if is_missing(value):
        return None
    if isinstance(value, bool):
        raise ValueError(f"{value} is not a number")
    if isinstance(value, str):
        if _STARS.fullmatch(value):
            return float(len(re.findall("[★⭐]", value)))
        plain = unicodedata.normalize("NFKC", value)  # ５ is 5
        value = DecimalComma(plain) if isinstance(value, DecimalComma) else plain
        if isinstance(value, DecimalComma) and (thousands := re.fullmatch(r"\s*([+-]?[1-9]\d{0,2}(?:\.\d{3})+)(,\d+)?\s*", value)):
            if not thousands[2]:
                raise ValueError(f"{value!r} can be {thousands[1]} or {thousands[1].replace('.', '')}")
            value = DecimalComma(thousands[1].replace(".", "") + thousands[2])
        comma = re.fullmatch(r"\s*([+-]?\d+),(\d+)\s*", value)
        if comma and (isinstance(value, DecimalComma) or len(comma[2]) != 3 or comma[1].strip("+-") == "0"):
            value = f"{comma[1]}.{comma[2]}"
        elif comma:
            raise ValueError(f"{value!r} can be {comma[1]}.{comma[2]} or {comma[1]}{comma[2]}")
    try:
        parsed = float(value)
    except (TypeError, ValueError, OverflowError) as error:
        raise ValueError(f"{value!r} is not a number") from error
    if not math.isfinite(parsed):
        raise ValueError(f"{value!r} is not finite")
    return parsed


def number_or_none(value: Any) -> float | None:
    """The value if it is a finite number, also as text."""
    try:
        return number(value)
    except ValueError:
        return None


def unit(values: Iterable[Any]) -> str:
    """What follows the number in all of these cells: `/5` in `4/5`, `%` in `80%`. Empty if it differs: 4/5 is not 4/10."""
    cells = [_AMOUNT.fullmatch(str(value)) for value in values if not is_missing(value)]
    units = {cell[1] if cell else "" for cell in cells}
    return units.pop() if len(units) == 1 else ""


def cardinal(value: Any) -> Any:
    """`1st` and `1.` as 1, in columns with ranks."""
    return re.sub(r"^\s*(\d+)(?:st|nd|rd|th|\.)\s*$", r"\1", value) if isinstance(value, str) else value


def truth(value: Any) -> bool | None:
    """Yes or no, as people and spreadsheets write it in several languages; None if it is missing. Raises ValueError."""
    word = str(value).strip().lower()
    if word in ("-1", "-1.0"):  # a thumb down; below, the minus sign would be stripped as a separator
        return False
    word = word.removeprefix("thumbs").strip(" _-")
    if word in cell_words("yes") or word in cell_words("no"):
        return word in cell_words("yes")
    if is_missing(value):
        return None
    raise ValueError(f"{value!r} is neither yes nor no")


def is_truth(value: Any) -> bool:
    """Whether the value says yes or no."""
    try:
        return truth(value) is not None
    except ValueError:
        return False


def structure(text: str) -> Any:
    """The list or mapping that is written in `text` as JSON, or as Python and NumPy print it; None if it is other text."""
    if not text.lstrip().startswith(("[", "{", "array(")) or len(text) > _LONGEST_LIST:
        return None
    try:
        return json.loads(text, parse_constant=lambda name: None if name == "NaN" else float(name))
    except (ValueError, RecursionError):
        pass
    printed = re.sub(r"\}\s*\n\s*\{", "}, {", _NUMPY.sub(r"\1", text))  # NumPy separates its items by line breaks alone
    try:
        parsed = ast.literal_eval(printed.strip())
    except (ValueError, SyntaxError, RecursionError, MemoryError):
        return None
    return list(parsed) if isinstance(parsed, tuple) else parsed if isinstance(parsed, list | dict) else None


def score(value: Any) -> float | None:
    """A score from a number or text. None for null and "N/A": not annotated."""
    try:
        return number(value)
    except ValueError as error:
        raise RowError("bad_score", str(error)) from None


def label(value: Any) -> bool:
    """A label from true or false, yes or no, 1 or 0, also as text."""
    try:
        said = truth(value)
    except ValueError:
        said = None
    if said is None:
        raise RowError("bad_label", repr(value))
    return said


# --- scales of ratings: numbers with a unit or a word, words alone, and numbers of which 1 is the best -----------------------------------

_DEGREES = {
    plain_name(word): degree
    for degree, meaning in ((2.0, "excellent"), (1.0, "good"), (0.0, "middle"), (-1.0, "bad"), (-2.0, "terrible"))
    for word in cell_words(meaning)
}
_MORE, _LESS, _NOT, _ELSE = (cell_words(meaning) for meaning in ("more", "less", "not", "beside"))
_MIDDLE = 3
"""What `neutral` is, on a scale from 1 to 5."""
_WITH_WORDS = re.compile(r"\s*(\d+(?:[.,]\d+)?)\s*(?:[-–—:=(][^\d]*|stars?|points?|分)\s*", re.IGNORECASE)
"""`5 - Excellent`, `4 (good)`, `1 star`."""
_SCHOOL_MARKS, _MOST = 6, 100
_DOWNWARDS = re.compile(
    r"\b1\s*(?:=|:|is|means|-|–|ist)\s*(?:the\s+)?(?:very\s+|sehr\s+)?(?:best|excellent|good|perfect|great|gut)\b"
    r"|^\W*(?:schul)?note\W*$|(?:lower|less|smaller) (?:is|=) better|1\s*分?\s*(?:=|为|是)?\s*最[好佳]|越低越好",
    re.IGNORECASE,
)


def counts_down(name: str) -> bool:
    """Whether the best number is 1, as a column says: `Rating (1 = best, 5 = worst)`, and German school marks."""
    return _DOWNWARDS.search(name) is not None


class Scale(NamedTuple):
    """How the cells of a column are read as numbers of which the highest is the best."""

    unit: str = ""
    """What follows each number, as in `4/5`."""
    in_words: bool = False
    worst: int | None = None
    """The highest number, where 1 is the best."""

    def read(self, cell: Any) -> float | None:
        """The points in a cell; None if it is missing. Raises ValueError."""
        if is_missing(cell):
            return None
        if self.in_words:
            return _points(str(cell))
        if isinstance(cell, str):
            with_words = _WITH_WORDS.fullmatch(cell)
            cell = with_words[1] if with_words else cell.rstrip().removesuffix(self.unit) if self.unit else cell
        points = number(cell)
        if self.worst is None or points is None:
            return points
        if not 1 <= points <= self.worst:
            raise ValueError(f"{cell!r} is not from 1 to {self.worst}")
        return self.worst + 1 - points

    def reads(self, cell: Any) -> bool:
        """Whether the cell has points."""
        with suppress(ValueError):
            return self.read(cell) is not None
        return False


def about_scales(rated: Mapping[str, Sequence[Any]], scales: Mapping[str, Scale]) -> str:
    """A line for the user where scores are others than the numbers in the file. `rated` has the cells of the columns."""
    text = "In {column!r} 1 is the best, so it counts as {worst}, and {worst} as 1."
    turned = [t(text, column, scale.worst) for column, scale in scales.items() if scale.worst]
    in_words = {column: scale for column, scale in scales.items() if scale.in_words}
    points = {str(cell).strip(): scale.read(cell) or 0 for column, scale in in_words.items() for cell in rated[column] if scale.reads(cell)}
    words = ", ".join(f"{word} {points[word]:g}" for word in sorted(points, key=lambda word: points[word]))
    return listed([*turned, *([t("These words count as points: {words}.", words)] if words else [])], " ")


def scale_of(column: str, cells: Sequence[Any]) -> Scale | None:
    """The scale of a column, if there is one and it is clear which end is the best: most cells are numbers, or all are words of ratings."""
    worst = _worst(column) if counts_down(column) else None
    if counts_down(column) and worst is None:
        return None
    numbers, words = Scale(unit(cells), worst=worst), Scale(in_words=True)
    if 2 * sum(map(numbers.reads, cells)) > len(cells):
        return numbers
    return words if cells and all(map(words.reads, cells)) else None


def _worst(column: str) -> int | None:
    """The highest number of a scale from 1, the best, as the column's name says it."""
    numbers = [int(digits) for digits in re.findall(r"\d+", column) if int(digits) <= _MOST]  # others are years
    if not numbers:
        return _SCHOOL_MARKS if plain_name(column) == "schulnote" else None
    return max(numbers) if max(numbers) > 1 else None


def _points(text: str) -> float:
    """The points of words such as `very good` and `not at all helpful`, from 1 to 5. Raises ValueError for other text."""
    words = plain_name(text).split("_")
    said = next((word for word in words if word in _DEGREES), None)
    if said is None or not {*words} <= {said, *_MORE, *_LESS, *_NOT, *_ELSE}:
        raise ValueError(t("{text!r} is no rating", text))
    degree = _DEGREES[said]
    if not _MORE.isdisjoint(words) or "all" in words:
        degree *= 1.5 if said == "good" else 2  # `excellent` is better than `very good`
    elif not _LESS.isdisjoint(words):
        degree /= 2
    return _MIDDLE + max(-2.0, min(2.0, -(degree or 1) if not _NOT.isdisjoint(words) else degree))
