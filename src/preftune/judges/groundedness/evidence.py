"""Find the sentences and table cells of the passages that a claim is about, and check its numbers against them."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache

from preftune.judges.answers.quantities import Quantity, find_quantities
from preftune.judges.answers.words import find_content_words
from preftune.judges.groundedness.claims import split_sentences
from preftune.text import count_words

MAX_EVIDENCE_LINES = 3
"""Lines in the premise of one claim. Entailment models are trained on short premises, and their cost grows with it."""
MAX_UNMATCHED_WORDS = 250
"""Words in the premise of a claim that shares no word with the passages, such as one in another language."""
_QUESTION_WEIGHT = 0.3
"""Weight of the question's words in the choice of evidence, relative to the claim's."""
_STEM_LENGTH = 5
_DAYS = {"time", "workdays"}
_DURATIONS = {*_DAYS, "months"}


@dataclass(frozen=True)
class Cell:
    """A table cell with numbers, and the words of its column header and of its row's text cells."""

    quantities: tuple[Quantity, ...]
    column: frozenset[str]
    row: frozenset[str]
    name: frozenset[str]
    """The words of the row's first cell."""


@dataclass(frozen=True)
class Line:
    """A sentence or a table row of a passage."""

    passage: str
    heading: str
    text: str
    stems: frozenset[str]
    quantities: tuple[Quantity, ...]
    cells: tuple[Cell, ...]


def find_stems(text: str) -> frozenset[str]:
    """Return the content words of a text, truncated so that inflected forms match."""
    return frozenset(word if word[0].isdigit() else word[:_STEM_LENGTH] for word in find_content_words(text))


def _find_header_stems(text: str) -> frozenset[str]:
    """Like `find_stems`, plus the words of durations, so that "for a week" names the column "Week"."""
    durations = [text[found.start : found.end] for found in find_quantities(text) if found.unit in _DURATIONS]
    return find_stems(text).union(*(find_stems(duration.split()[-1]) for duration in durations))


@lru_cache(maxsize=4096)
def split_passage(passage: str) -> tuple[Line, ...]:
    """Split a passage into sentences and table rows. A first line that ends with a colon is its heading."""
    rows = passage.splitlines()
    heading = rows.pop(0) if len(rows) > 1 and rows[0].endswith(":") else ""
    lines = []
    for row in rows:
        cells = _parse_cells(row)
        for text in [row] if cells else _split_prose(row):
            stems = find_stems(f"{heading}\n{text}")
            quantities = tuple(find_quantities(f"{heading}\n{text}"))
            lines.append(Line(passage, heading, text, stems, quantities, cells))
    return tuple(lines)


def _split_prose(text: str) -> list[str]:
    """Split into sentences, but keep a question with its answer."""
    sentences: list[str] = []
    for sentence in split_sentences(text):
        if sentences and sentences[-1].endswith(("?", "？")):
            sentences[-1] += f" {sentence}"
        else:
            sentences.append(sentence)
    return sentences


def _parse_cells(row: str) -> tuple[Cell, ...]:
    """Return the numeric cells of a row written as `column: value; column: value`, and none for other text."""
    parts = [part.rpartition(": ") for part in row.split("; ")]
    if len(parts) < 2 or not all(column for column, _, _ in parts[1:]):
        return ()
    # The first cell names the row, even if it has a number: "Paper filters, 100 pieces".
    labels = [parts[0][2]]
    numeric = []
    for column, _, value in parts[1:]:
        if quantities := tuple(quantity for quantity in find_quantities(value) if quantity.in_digits):
            numeric.append((quantities, _find_header_stems(column)))
        else:
            labels.append(value)
    row_stems = _find_header_stems("\n".join(labels))
    return tuple(Cell(quantities, column, row_stems, find_stems(labels[0])) for quantities, column in numeric)


class Evidence:
    """The lines of the passages that one answer is checked against."""

    def __init__(self, passages: Sequence[str]) -> None:
        self.lines = [line for passage in dict.fromkeys(passages) for line in split_passage(passage)]
        self._digits = {digits for passage in passages for digits in re.findall(r"\d+", passage)}
        frequency = Counter(stem for line in self.lines for stem in line.stems)
        self._idf = {stem: math.log(1 + len(self.lines) / count) for stem, count in frequency.items()}

    def select_lines(self, claim: str, question: str) -> list[Line]:
        """Return the lines that together cover most of a claim's words, best first."""
        weights = {stem: _QUESTION_WEIGHT * self._idf.get(stem, 0.0) for stem in find_stems(question)}
        weights |= {stem: self._idf.get(stem, 0.0) for stem in find_stems(claim)}
        remaining = list(self.lines)
        chosen: list[Line] = []
        while remaining and len(chosen) < MAX_EVIDENCE_LINES:
            gains = [math.fsum(weights.get(stem, 0.0) for stem in line.stems) for line in remaining]
            if max(gains) == 0:
                break
            best = remaining.pop(gains.index(max(gains)))
            chosen.append(best)
            # Words that are covered count less, so that the next line adds something.
            weights |= {stem: weights[stem] / 4 for stem in best.stems & weights.keys()}
        return chosen or self._take_first_lines()

    def _take_first_lines(self) -> list[Line]:
        words = 0
        for index, line in enumerate(self.lines):
            words += count_words(line.text)
            if words > MAX_UNMATCHED_WORDS:
                return self.lines[: index + 1]
        return self.lines

    def format_premise(self, lines: Sequence[Line]) -> str:
        """Join lines in the order of the passages, each heading once."""
        parts = []
        heading = ""
        for line in sorted(lines, key=self.lines.index):
            if line.heading and line.heading != heading:
                parts.append(line.heading)
            heading = line.heading
            parts.append(line.text if line.text.endswith((*".!?。！？",)) else f"{line.text}.")
        return " ".join(parts)

    def compute_overlap(self, claim: str, question: str = "") -> float:
        """Return the share of a claim's words that are in the passages. Words of the question are left out."""
        stems = find_stems(claim) - (find_stems(question) & self._idf.keys())
        stems = stems or find_stems(claim)
        return len(stems & self._idf.keys()) / len(stems) if stems else 0.0

    def supports_numbers(self, claim: str, question: str) -> bool:
        """Return whether each number of a claim is in the question or the passages, and from the right table cell."""
        asked = list(find_quantities(question))
        stated = [
            quantity
            for quantity in find_quantities(claim, question)
            if quantity.in_digits or (quantity.unit and quantity.value > 1)  # "a day" often means "per day"
        ]
        for quantity in stated:
            if _contains(asked, quantity):
                continue
            lines = [line for line in self.lines if _contains(line.quantities, quantity)]
            if lines and self._is_from_wrong_cell(quantity, lines, stated, claim, question):
                return False
            # Digits without a unit can be a name that is written in another way: "401(k)" for "401k".
            digits = set(re.findall(r"\d+", claim[quantity.start : quantity.end]))
            if not lines and (quantity.unit or not digits <= self._digits):
                return False
        return True

    def _is_from_wrong_cell(
        self, quantity: Quantity, lines: Sequence[Line], stated: Sequence[Quantity], claim: str, question: str
    ) -> bool:
        """Return whether a number is only in cells whose headers fit the claim worse than a neighbouring cell's."""
        holders = []
        for line in lines:
            cells = [cell for cell in line.cells if _contains(cell.quantities, quantity)]
            if not cells:  # it is in prose or in a header
                return False
            holders += cells
        unstated = [
            cell
            for line in self.lines
            for cell in line.cells
            if not any(_contains(cell.quantities, other) for other in stated)
        ]
        texts = (_find_header_stems(claim), _find_header_stems(question))
        return all(any(_fits_better(rival, holder, texts) for rival in unstated) for holder in holders)


def _fits_better(rival: Cell, holder: Cell, texts: Sequence[frozenset[str]]) -> bool:
    """Return whether a cell with the same unit, in the same row or column, has the headers that the texts name."""
    if rival.quantities[0].unit != holder.quantities[0].unit:
        return False
    if rival.row == holder.row:
        return _rank_header(rival.column, texts) > _rank_header(holder.column, texts)
    if rival.column != holder.column:
        return False
    rival_rank = _rank_header(rival.row, texts)
    holder_rank = _rank_header(holder.row, texts)
    if rival_rank == holder_rank:  # "the Pico" is not the "Pico Duo"
        return any(_rank_header(rival.name, texts)) and rival.name < holder.name
    return rival_rank > holder_rank


def _rank_header(header: frozenset[str], texts: Sequence[frozenset[str]]) -> list[int]:
    """Count the words of a header in each text, so that the question decides only where the claim does not."""
    return [len(header & stems) for stems in texts]


def _contains(quantities: Sequence[Quantity], wanted: Quantity) -> bool:
    return any(_are_equivalent(quantity, wanted) for quantity in quantities)


def _are_equivalent(one: Quantity, other: Quantity) -> bool:
    if {one.unit, other.unit} == _DAYS:  # "two days" for "two working days"
        return one.value == other.value
    if {one.unit, other.unit} == {"clock", ""} and one.size == other.size:  # "5 pm" for "from 9 to 17"
        return True
    return one.equals(other)
