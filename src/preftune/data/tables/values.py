"""Cell parsing shared by all readers: numbers, booleans, missing values, lists written as text, and rating scales."""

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
from preftune.data.tables.names import cell_words, normalise_name
from preftune.language import listed, t

_MISSING = {"", *cell_words("missing")}
_NUMPY = re.compile(r"\barray\((\[.*?\])(?:, dtype=\w+)?\)", re.DOTALL)
_LONGEST_LIST = 10_000_000
_STARS = re.compile(r"\s*(?:[★⭐]\uFE0F?)+☆*\s*")
PROJECT_IMAGE = re.compile(r"(?<![\w/.-])pictures/([0-9a-f]{64})\.webp(?![\w/-])")
"""The path of an image in a feedback project, relative to the records."""
IMAGE_FILE_NAME = re.compile(r"\S+\.(?:png|jpe?g|jfif|webp|gif|bmp|tiff?|avif|hei[cf])(?:[?#]\S*)?", re.IGNORECASE)
"""The file name or URL of any image."""
_AMOUNT = re.compile(r"\s*[+-]?\d+(?:[.,]\d+)?(\s*(?:%|/\s*\d+|(?:out )?of \d+|[^\W\d_]{2,})?)\s*")


class DecimalComma(str):
    """A cell such as `1,5` or `1.250` in a semicolon-separated table.

    `parse_number` reads its comma as the decimal mark.
    """

    __slots__ = ()


def clean_name(cell: str) -> str:
    """Normalise the name of a person, model or source: macOS and spreadsheets encode `é` and spaces in several ways."""
    return " ".join(unicodedata.normalize("NFC", cell).split())


def is_project_image(value: Any) -> bool:
    """Return whether a cell holds an image of a feedback project, and nothing else."""
    return isinstance(value, str) and PROJECT_IMAGE.fullmatch(value) is not None


def are_turns(value: Any) -> bool:
    """Return whether a value is a list of messages."""
    return (
        isinstance(value, list)
        and bool(value)
        and all(isinstance(turn, Mapping) and {"role", "from"} & turn.keys() for turn in value)
    )


def is_missing(value: Any) -> bool:
    """Return whether a cell is null, NaN, or text such as "", "N/A" and "-". Not for prompts and responses."""
    if isinstance(value, float):
        return math.isnan(value)
    return value is None or (isinstance(value, str) and value.strip().lower() in _MISSING)


def parse_number(value: Any) -> float | None:
    """Parse a finite number, also from text; None if it is missing.

    Raises ValueError, also for the ambiguous `1,500`.
    """
    if is_missing(value):
        return None
    if isinstance(value, bool):
        raise ValueError(f"{value} is not a number")
    if isinstance(value, str):
        if _STARS.fullmatch(value):
            return float(len(re.findall("[★⭐]", value)))
        value = _normalise_number_text(value)
    try:
        parsed = float(value)
    except (TypeError, ValueError, OverflowError) as error:
        raise ValueError(f"{value!r} is not a number") from error
    if not math.isfinite(parsed):
        raise ValueError(f"{value!r} is not finite")
    return parsed


def _normalise_number_text(cell: str) -> str:
    """Return a number's text with a decimal point and no thousands separators. Raises ValueError if it is ambiguous."""
    text = unicodedata.normalize("NFKC", cell)  # ５ is 5
    has_decimal_comma = isinstance(cell, DecimalComma)
    if has_decimal_comma:
        thousands = re.fullmatch(r"\s*([+-]?[1-9]\d{0,2}(?:\.\d{3})+)(,\d+)?\s*", text)
        if thousands and not thousands[2]:
            raise ValueError(f"{text!r} can be {thousands[1]} or {thousands[1].replace('.', '')}")
        if thousands:
            text = thousands[1].replace(".", "") + thousands[2]
    comma = re.fullmatch(r"\s*([+-]?\d+),(\d+)\s*", text)
    if not comma:
        return text
    if has_decimal_comma or len(comma[2]) != 3 or comma[1].strip("+-") == "0":
        return f"{comma[1]}.{comma[2]}"
    raise ValueError(f"{text!r} can be {comma[1]}.{comma[2]} or {comma[1]}{comma[2]}")


def number_or_none(value: Any) -> float | None:
    """Return the value if it is a finite number, also as text."""
    try:
        return parse_number(value)
    except ValueError:
        return None


def find_common_unit(values: Iterable[Any]) -> str:
    """Return the unit that all cells share: `/5` in `4/5`, `%` in `80%`. Empty if it differs: 4/5 is not 4/10."""
    cells = [_AMOUNT.fullmatch(str(value)) for value in values if not is_missing(value)]
    units = {cell[1] if cell else "" for cell in cells}
    return units.pop() if len(units) == 1 else ""


def strip_ordinal_suffix(value: Any) -> Any:
    """Turn ranks such as `1st` and `1.` into `1`. Other values are unchanged."""
    if not isinstance(value, str):
        return value
    return re.sub(r"^\s*(\d+)(?:st|nd|rd|th|\.)\s*$", r"\1", value)


def parse_boolean(value: Any) -> bool | None:
    """Parse yes or no in several languages and spellings; None if it is missing. Raises ValueError."""
    word = str(value).strip().lower()
    if word in ("-1", "-1.0"):  # a thumb down; below, the minus sign would be stripped as a separator
        return False
    word = word.removeprefix("thumbs").strip(" _-")
    if word in cell_words("yes") or word in cell_words("no"):
        return word in cell_words("yes")
    if is_missing(value):
        return None
    raise ValueError(f"{value!r} is neither yes nor no")


def is_boolean(value: Any) -> bool:
    """Return whether the value says yes or no."""
    try:
        return parse_boolean(value) is not None
    except ValueError:
        return False


def parse_structured_text(text: str) -> Any:
    """Parse a list or mapping written as JSON, or as Python and NumPy print it; return None for other text."""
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
    if isinstance(parsed, tuple):
        return list(parsed)
    return parsed if isinstance(parsed, list | dict) else None


def parse_score(value: Any) -> float | None:
    """Parse a score from a number or text; None (not annotated) for null and "N/A". Raises RowError."""
    try:
        return parse_number(value)
    except ValueError as error:
        raise RowError("bad_score", str(error)) from None


def parse_label(value: Any) -> bool:
    """Parse a label from true or false, yes or no, 1 or 0, also as text. Raises RowError."""
    try:
        parsed = parse_boolean(value)
    except ValueError:
        parsed = None
    if parsed is None:
        raise RowError("bad_label", repr(value))
    return parsed


# --- rating (Likert) scales: numbers with a unit or a word, words alone, and numbers where 1 is the best --------------

_DEGREES = {
    normalise_name(word): degree
    for degree, meaning in ((2.0, "excellent"), (1.0, "good"), (0.0, "middle"), (-1.0, "bad"), (-2.0, "terrible"))
    for word in cell_words(meaning)
}
_MORE, _LESS, _NOT, _ELSE = (cell_words(meaning) for meaning in ("more", "less", "not", "beside"))
_MIDDLE = 3
"""The points of `neutral` on a scale from 1 to 5."""
_WITH_WORDS = re.compile(r"\s*(\d+(?:[.,]\d+)?)\s*(?:[-–—:=(][^\d]*|stars?|points?|分)\s*", re.IGNORECASE)
"""`5 - Excellent`, `4 (good)`, `1 star`."""
_SCHOOL_MARKS = 6
_MOST = 100
_DOWNWARDS = re.compile(
    r"\b1\s*(?:=|:|is|means|-|–|ist)\s*(?:the\s+)?(?:very\s+|sehr\s+)?(?:best|excellent|good|perfect|great|gut)\b"
    r"|^\W*(?:schul)?note\W*$|(?:lower|less|smaller) (?:is|=) better|1\s*分?\s*(?:=|为|是)?\s*最[好佳]|越低越好",
    re.IGNORECASE,
)


def is_lower_better(name: str) -> bool:
    """Return whether a column name says that 1 is best: `Rating (1 = best, 5 = worst)`, or German school marks."""
    return _DOWNWARDS.search(name) is not None


class RatingScale(NamedTuple):
    """How the cells of a column are converted to numbers where higher is better."""

    unit: str = ""
    """What follows each number, as in `4/5`."""
    in_words: bool = False
    worst: int | None = None
    """The highest number, where 1 is the best."""

    def read(self, cell: Any) -> float | None:
        """Return the points in a cell; None if it is missing. Raises ValueError."""
        if is_missing(cell):
            return None
        if self.in_words:
            return _words_to_points(str(cell))
        if isinstance(cell, str):
            with_words = _WITH_WORDS.fullmatch(cell)
            if with_words:
                cell = with_words[1]
            elif self.unit:
                cell = cell.rstrip().removesuffix(self.unit)
        points = parse_number(cell)
        if self.worst is None or points is None:
            return points
        if not 1 <= points <= self.worst:
            raise ValueError(f"{cell!r} is not from 1 to {self.worst}")
        return self.worst + 1 - points

    def can_read(self, cell: Any) -> bool:
        """Return whether the cell has points."""
        with suppress(ValueError):
            return self.read(cell) is not None
        return False


def describe_scales(rated: Mapping[str, Sequence[Any]], scales: Mapping[str, RatingScale]) -> str:
    """Return a notice if the scores differ from the numbers in the file. `rated` has the cells of each column."""
    text = "In {column!r} 1 is the best, so it counts as {worst}, and {worst} as 1."
    lines = [t(text, column, scale.worst) for column, scale in scales.items() if scale.worst]
    in_words = {column: scale for column, scale in scales.items() if scale.in_words}
    points = {}
    for column, scale in in_words.items():
        for cell in filter(scale.can_read, rated[column]):
            points[str(cell).strip()] = scale.read(cell) or 0
    words = ", ".join(f"{word} {points[word]:g}" for word in sorted(points, key=lambda word: points[word]))
    if words:
        lines.append(t("These words count as points: {words}.", words))
    return listed(lines, " ")


def detect_scale(column: str, cells: Sequence[Any]) -> RatingScale | None:
    """Detect a column's scale: most cells are numbers, or all are rating words. None if there is no clear scale."""
    worst = None
    if is_lower_better(column):
        worst = _find_worst_rating(column)
        if worst is None:
            return None
    numeric = RatingScale(find_common_unit(cells), worst=worst)
    if 2 * sum(map(numeric.can_read, cells)) > len(cells):
        return numeric
    verbal = RatingScale(in_words=True)
    if cells and all(map(verbal.can_read, cells)):
        return verbal
    return None


def _find_worst_rating(column: str) -> int | None:
    """Return the highest number of a scale where 1 is the best, from the column's name."""
    numbers = [int(digits) for digits in re.findall(r"\d+", column) if int(digits) <= _MOST]  # others are years
    if not numbers:
        return _SCHOOL_MARKS if normalise_name(column) == "schulnote" else None
    return max(numbers) if max(numbers) > 1 else None


def _words_to_points(text: str) -> float:
    """Convert words such as `very good` and `not at all helpful` to 1 to 5 points. Raises ValueError for other text."""
    words = normalise_name(text).split("_")
    adjective = next((word for word in words if word in _DEGREES), None)
    if adjective is None or not {*words} <= {adjective, *_MORE, *_LESS, *_NOT, *_ELSE}:
        raise ValueError(t("{text!r} is no rating", text))
    degree = _DEGREES[adjective]
    if not _MORE.isdisjoint(words) or "all" in words:
        degree *= 1.5 if adjective == "good" else 2  # `excellent` is better than `very good`
    elif not _LESS.isdisjoint(words):
        degree /= 2
    if not _NOT.isdisjoint(words):
        degree = -(degree or 1)
    return _MIDDLE + max(-2.0, min(2.0, degree))
