"""The document model that every parser produces: headings, paragraphs and tables in reading order."""

from __future__ import annotations

from dataclasses import dataclass, field

from preftune.errors import UserError
from preftune.language import t

MAX_FILE_BYTES = 200 * 2**20
MAX_PAGES = 5_000
MAX_CELLS = 1_000_000
MAX_CHARACTERS = 20_000_000
FILE_NAME_HEADING = "\0"
"""A heading that is later replaced by the file's name. Parsed documents are cached by content, under any name."""
_SUPERSCRIPTS = str.maketrans("0123456789", "⁰¹²³⁴⁵⁶⁷⁸⁹")
_SUBSCRIPTS = str.maketrans("0123456789", "₀₁₂₃₄₅₆₇₈₉")


@dataclass
class Heading:
    """A heading. A lower level is further out."""

    text: str
    level: int


@dataclass
class Paragraph:
    """A paragraph or a list item."""

    text: str


@dataclass(eq=False)
class Cell:
    """A table cell. A merged cell is the same object at every position that it covers."""

    text: str
    is_bold: bool = False


@dataclass
class Table:
    """A grid of cells. `header_rows` is 0 if the file marks no header."""

    rows: list[list[Cell]]
    header_rows: int = 0


Block = Heading | Paragraph | Table


@dataclass
class ParsedDocument:
    """A document's blocks, with notices about what was guessed or left out."""

    blocks: list[Block]
    notices: list[str] = field(default_factory=list)


def to_superscript(text: str) -> str:
    """Write digits as Unicode superscripts, so that a footnote mark does not join the number before it."""
    return text.translate(_SUPERSCRIPTS)


def to_subscript(text: str) -> str:
    """Write digits as Unicode subscripts."""
    return text.translate(_SUBSCRIPTS)


def check_cell_count(count: int) -> None:
    """Raise UserError if a table has too many cells."""
    if count > MAX_CELLS:
        raise UserError(t("a table has more than {n:,} cells", MAX_CELLS), fix="Split it into smaller files.")
