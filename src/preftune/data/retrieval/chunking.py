"""Structure-aware chunking: passages end at headings, and split neither sentences nor table rows that fit in one."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

from preftune.data.retrieval.blocks import Block, Heading, Paragraph, Table
from preftune.data.retrieval.tables import linearize_rows

MAX_PASSAGE_TOKENS = 128
"""Maximum tokens of a passage without its heading path."""
_ROW_WEIGHT = 2
"""Table rows count double, because small models confuse the rows of a long table."""
_MAX_HEADING_TOKENS = 64
_BYTES_PER_TOKEN = 4
_SPLIT_POINTS = (
    re.compile(r"(?<=[.!?。！？])(?<!\b\d\.)(?<!\b\d\d\.)(?=\s)|(?<=[。！？])"),
    re.compile(r"(?<=[,;，；、])(?!\d)"),
    re.compile(r"(?=\s)"),
    re.compile(r"(?<=.)"),
)
"""Where long text is split, in order of preference: sentences, clauses, words, characters."""
_DOT_LEADERS = re.compile(r"(?: ?[.…]){4,} ?")


@dataclass(frozen=True)
class Passage:
    """A chunk of a document, with its file name and its heading path, such as `Shops > Mill Lane > Parking`."""

    source: str
    heading: str
    text: str

    def __str__(self) -> str:
        return f"{self.heading}:\n{self.text}" if self.heading else self.text


class _Line(NamedTuple):
    heading: str
    text: str
    weight: int = 1


def estimate_tokens(text: str) -> int:
    """Estimate a text's tokens from its UTF-8 length. No tokenizer is used, so every model gets the same context."""
    return math.ceil(len(text.encode()) / _BYTES_PER_TOKEN)


def split_into_passages(blocks: Sequence[Block], source: str) -> list[Passage]:
    """Split a document into passages of at most `MAX_PASSAGE_TOKENS`."""
    passages = []
    for heading, lines in groupby(_iter_lines(blocks), lambda line: line.heading):
        texts: list[str] = []
        size = 0
        for line in lines:
            tokens = line.weight * estimate_tokens(f"{line.text}\n")
            if texts and size + tokens > MAX_PASSAGE_TOKENS:
                passages.append(Passage(source, heading, "\n".join(texts)))
                texts = []
                size = 0
            texts.append(line.text)
            size += tokens
        passages.append(Passage(source, heading, "\n".join(texts)))
    return passages


def _iter_lines(blocks: Sequence[Block]) -> Iterator[_Line]:
    blocks = [block for block in blocks if isinstance(block, Table) or block.text.strip()]
    path: list[Heading] = []
    for block, following in zip(blocks, [*blocks[1:], None], strict=False):
        if isinstance(block, Heading) and estimate_tokens(block.text) <= _MAX_HEADING_TOKENS:
            path = [parent for parent in path if parent.level < block.level]
            is_empty = following is None or (isinstance(following, Heading) and following.level <= block.level)
            if not is_empty:  # otherwise it is text, such as "Free delivery from $45" in large letters
                path.append(block)
                continue
        names = [" ".join(parent.text.split()).rstrip(":：") for parent in path]
        if isinstance(block, Table):
            yield from _iter_table_lines(block, names)
        else:
            yield from (_Line(" > ".join(names), text) for text in _split_paragraph(block))


def _split_paragraph(block: Heading | Paragraph) -> Iterator[str]:
    for line in block.text.splitlines():
        text = _DOT_LEADERS.sub(" … ", " ".join(line.split()))
        yield from _split_text(text, MAX_PASSAGE_TOKENS)


def _iter_table_lines(table: Table, path: Sequence[str]) -> Iterator[_Line]:
    for group, rows in groupby(linearize_rows(table), lambda row: row.group):
        if estimate_tokens(group) > _MAX_HEADING_TOKENS:  # a note across the table
            yield from (_Line(" > ".join(path), text) for text in _split_paragraph(Paragraph(group)))
            group = ""
        heading = " > ".join(filter(None, [*path, group]))
        for row in rows:
            yield from (_Line(heading, text, _ROW_WEIGHT) for text in _split_row(row.cells))


def _split_row(cells: Sequence[str]) -> Iterator[str]:
    """Yield a row as one line or, if it is too long, as several that each begin with the row header."""
    line = "; ".join(cells)
    if estimate_tokens(line) <= MAX_PASSAGE_TOKENS:
        yield line
        return
    prefix = ""
    if len(cells) > 1 and estimate_tokens(cells[0]) <= MAX_PASSAGE_TOKENS // 2:
        prefix = f"{cells[0]}; "
        cells = cells[1:]
    room = MAX_PASSAGE_TOKENS - estimate_tokens(prefix)
    parts = [f"{part}; " for cell in cells for part in _split_text(cell, room - 1)]
    yield from (prefix + text.removesuffix("; ") for text in _pack(parts, room))


def _split_text(text: str, limit: int, level: int = 0) -> list[str]:
    """Split a text into parts of at most `limit` tokens, at the strongest boundaries that make them fit."""
    if estimate_tokens(text) <= limit:
        return [text.strip()] if text.strip() else []
    packed = _pack(_SPLIT_POINTS[level].split(text), limit)
    return [part for piece in packed for part in _split_text(piece, limit, level + 1)]


def _pack(pieces: Iterable[str], limit: int) -> Iterator[str]:
    """Concatenate consecutive pieces while they fit in `limit` tokens."""
    packed = ""
    for piece in pieces:
        if packed and estimate_tokens(packed + piece) > limit:
            yield packed
            packed = ""
        packed += piece
    yield packed
