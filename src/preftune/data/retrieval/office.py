"""Word, PowerPoint, Excel, OpenDocument, RTF and EPUB files, parsed with anydoc."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import anydoc

from preftune.data.formats.workbooks import list_workbook_sheets
from preftune.data.retrieval.blocks import (
    FILE_NAME_HEADING,
    Block,
    Cell,
    Heading,
    Paragraph,
    ParsedDocument,
    Table,
    check_cell_count,
)
from preftune.data.retrieval.tables import linearize_rows
from preftune.data.retrieval.word import prepare_word_file
from preftune.errors import UserError
from preftune.language import t

_BOLD_HEADING_LEVEL = 10
"""Many people write headings as bold lines. These rank below all real headings."""
_BOLD_HEADING = re.compile(r".{0,60}[^.!?。！？]")
_ZERO_SECONDS = re.compile(r"(?<=^\d\d:\d\d):00$")
_DEFAULT_SHEET_NAME = re.compile(r"(?:Sheet|Tabelle|Feuil|Hoja|Foglio|工作表)\s?\d*")


def parse_office_file(path: Path) -> ParsedDocument:
    """Parse a text document or a presentation."""
    content = path.read_bytes()
    # Files are often renamed, such as RTF to .doc.
    kind = anydoc.format_from_bytes(content) or anydoc.format_from_path(path)
    margins: list[str] = []
    if kind == "docx":
        content, margins = prepare_word_file(content)
    return ParsedDocument([*map(Paragraph, margins), *parse_bytes(content, kind)])


def parse_workbook(path: Path) -> ParsedDocument:
    """Parse the visible cells of a workbook as they are displayed, with each sheet's name as a heading."""
    content = path.read_bytes()
    blocks = parse_bytes(content, anydoc.format_from_bytes(content) or anydoc.format_from_path(path))
    if blocks and not isinstance(blocks[0], Heading):  # anydoc does not name an only sheet
        names = list_workbook_sheets(path) or [FILE_NAME_HEADING]
        blocks.insert(0, Heading(names[0], 1))
    for block in blocks:
        if isinstance(block, Heading) and _DEFAULT_SHEET_NAME.fullmatch(block.text):
            block.text = FILE_NAME_HEADING
        elif isinstance(block, Table):
            for cell in chain.from_iterable(block.rows):
                cell.text = _ZERO_SECONDS.sub("", cell.text)
    return ParsedDocument(blocks)


def parse_bytes(content: bytes, kind: anydoc.Format | None) -> list[Block]:
    """Parse a file's content in one of anydoc's formats. Raises UserError if it is encrypted or too large."""
    try:
        document = anydoc.to_document(content, kind)
    except anydoc.EncryptedError:
        raise UserError("this document has a password", fix="Save a copy without one.") from None
    except anydoc.ResourceLimitError as error:
        what = t("this document is too large or too deeply nested ({limit})", error.limit)
        raise UserError(what, fix="Split it into smaller files.") from None
    return list(_Converter(document).convert(document.blocks))


class _Converter:
    """Converts anydoc's document model to ours."""

    def __init__(self, document: anydoc.Document) -> None:
        self._notes = {note.id: note.blocks for note in document.notes}

    def convert(self, blocks: Sequence[Any]) -> Iterator[Block]:
        for block in blocks:
            if block.kind == "heading":
                yield Heading(self._join_inlines(block.content), block.level)
            elif block.kind == "paragraph":
                yield self._convert_paragraph(block.content)
            elif block.kind == "list":
                yield from self._convert_list(block.list)
            elif block.kind == "table":
                yield from self._convert_table(block.table)
            elif block.kind == "block_quote":
                yield from self.convert(block.blocks)
            elif block.text:  # code or a formula
                yield Paragraph(block.text)

    def _convert_paragraph(self, inlines: Sequence[Any]) -> Block:
        text = self._join_inlines(inlines).strip()
        if _is_bold(inlines) and _BOLD_HEADING.fullmatch(text):
            return Heading(text, _BOLD_HEADING_LEVEL)
        return Paragraph(text)

    def _convert_list(self, items: Any) -> Iterator[Block]:
        for number, item in enumerate(items.items, items.start):
            marker = item.marker_label or _format_marker(items.marker, number)
            for position, block in enumerate(self.convert(item.blocks)):
                if isinstance(block, Heading) and block.level == _BOLD_HEADING_LEVEL:
                    block = Paragraph(block.text)
                if position == 0 and isinstance(block, Paragraph) and block.text:
                    block = Paragraph(f"{marker} {block.text}")
                yield block

    def _convert_table(self, table: Any) -> Iterator[Block]:
        grid = table.grid
        check_cell_count(sum(map(len, grid)))
        contents = [slot.cell.blocks for row in grid for slot in row if slot.kind == "origin"]
        has_sections = any(_is_section(blocks) for blocks in contents)
        if table.kind == "layout" or has_sections or sum(map(bool, contents)) == 1:
            for blocks in contents:
                yield from self.convert(blocks)
            return
        rows: list[list[Cell]] = []
        for slots in grid:
            rows.append([])
            for slot in slots:
                if slot.kind == "origin":
                    rows[-1].append(self._convert_cell(slot.cell.blocks))
                else:
                    rows[-1].append(rows[slot.origin_row][slot.origin_col])
        yield Table(rows)  # anydoc's `header_rows` is a guess, which takes the first row of a price list for a header

    def _convert_cell(self, blocks: Sequence[Any]) -> Cell:
        is_bold = bool(blocks) and all(block.content and _is_bold(block.content) for block in blocks)
        return Cell(self._flatten(blocks), is_bold)

    def _flatten(self, blocks: Sequence[Any]) -> str:
        """Return blocks as one line, for a cell or a footnote."""
        parts = []
        for block in self.convert(blocks):
            if isinstance(block, Table):
                parts += [f"({'; '.join(row.cells)})" for row in linearize_rows(block)]
            else:
                parts.append(block.text)
        return " ".join(" ".join(parts).split())

    def _join_inlines(self, inlines: Sequence[Any]) -> str:
        return "".join(map(self._convert_inline, inlines))

    def _convert_inline(self, inline: Any) -> str:
        if inline.kind == "text" and inline.style.strike:
            return " "  # an old price, or a clause that no longer applies
        if inline.kind == "link":
            return self._join_inlines(inline.content)
        if inline.kind == "line_break":
            return "\n"
        if inline.kind == "checkbox":
            return "☑ " if inline.checked else "☐ "
        if inline.kind == "note_ref":
            # In place, a footnote is retrieved with what it qualifies. Removing it meanwhile ends circular references.
            blocks = self._notes.pop(inline.note_id, [])
            note = self._flatten(blocks)
            self._notes[inline.note_id] = blocks
            return f" [{note}]" if note else ""
        return inline.text or ""


def _is_bold(inlines: Sequence[Any]) -> bool:
    runs = [inline for inline in inlines if inline.kind == "text" and inline.text.strip(" :")]
    has_link = any(inline.kind == "link" for inline in inlines)
    return bool(runs) and not has_link and all(run.style.bold for run in runs)


def _is_section(blocks: Sequence[Any]) -> bool:
    """Return whether a cell holds a heading with its text, as in tables that only lay out a page."""
    return len(blocks) > 1 and any(block.kind == "heading" for block in blocks)


def _format_marker(style: str, number: int) -> str:
    if style == "bullet":
        return "-"
    if style.endswith("alpha") and 1 <= number <= 26:
        letter = chr(ord("a") + number - 1)
        return f"{letter.upper() if style == 'upper_alpha' else letter}."
    return f"{number}."
