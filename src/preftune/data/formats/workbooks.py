"""Excel and LibreOffice workbooks, read with calamine: sheets, merged and hidden cells, and embedded images."""

from __future__ import annotations

import datetime
import posixpath
import re
import zipfile
from collections.abc import Iterator, Set
from html import unescape
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple
from xml.etree import ElementTree

from preftune.data.formats import cells
from preftune.data.formats.excel_numbers import read_formatted_numbers
from preftune.data.formats.file_rows import LARGEST_WHOLE, SourceRow, validate_row
from preftune.data.formats.recognise import detect_reading, is_known_column
from preftune.data.reasons import RowError
from preftune.errors import UserError
from preftune.language import plural, t

_ROWS_TO_TRY = 20
_ZEROS = re.compile(r"T00:00:00$|(?<=^\d\d:\d\d):00$")
"""The zero parts of an ISO date or time, which a spreadsheet does not display."""
WORKBOOK_SUFFIXES = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")


def read_sheet_rows(path: Path, name: str, sheet: str | None, heading: int | None = None) -> Iterator[SourceRow]:
    """Yield the visible rows of `sheet`, by default the first with records.

    `heading` is as in `cells.iter_named_rows`.
    """
    book = _open_workbook(path, name)
    if sheet is not None and sheet not in book.sheet_names:
        raise UserError(
            t("there is no sheet {sheet!r}", sheet),
            where=name,
            fix=t("The sheets are: {names}", ", ".join(book.sheet_names)),
        )
    title = sheet or next(iter(_list_filled_sheets(book)), book.sheet_names[0])
    place = name if sheet is not None else f"{name}:{title}"
    hidden = _find_hidden_cells(path, title)
    for number, row in cells.iter_named_rows(
        _as_records(_read_cell_grid(book, title, heading, hidden.columns)), heading
    ):
        if number not in hidden.lines:
            yield SourceRow(f"{place}:{number}", row if isinstance(row, RowError) else validate_row(row))


def read_sheet_cells(path: Path, sheet: str) -> list[list[str]]:
    """Return the visible cells of a sheet as they are displayed: `10%` where the file has 0.1."""
    book = _open_workbook(path, str(path))
    hidden = _find_hidden_cells(path, sheet)
    rows = _read_cell_grid(book, sheet, None)
    for (line, column), text in read_formatted_numbers(path, sheet).items():
        if rows[line - 1]:  # else it is a part of the header, which is joined in the next row
            rows[line - 1][column] = text
    displayed = []
    for line, row in enumerate(rows, 1):
        if line in hidden.lines:
            continue
        visible = [cell for column, cell in enumerate(row) if column not in hidden.columns]
        displayed.append([_ZEROS.sub("", _cell_to_text(cell)) for cell in visible])
    return displayed


def describe_unread_content(path: Path, name: str, sheet: str | None) -> tuple[str, ...]:
    """Return notices about what is not read: hidden cells and, unless a sheet was named, other sheets with rows."""
    used, *others = _list_filled_sheets(_open_workbook(path, name)) or [""]
    hidden = describe_hidden_cells(path, name, sheet)
    if sheet is not None or not others:
        return hidden
    named = ", ".join(map(repr, others[:3])) + (t(" and more") if len(others) > 3 else "")
    line = t("{name}: sheet {used!r} is read, not {others}. Another one: {name}:{other}", name, used, named, others[0])
    return line, *hidden


def describe_hidden_cells(path: Path, name: str, sheet: str | None) -> tuple[str, ...]:
    """Return notices about hidden or filtered rows and hidden columns."""
    book = _open_workbook(path, name)
    title = sheet or next(iter(_list_filled_sheets(book)), "")
    hidden = _find_hidden_cells(path, title)
    if title not in book.sheet_names or not any(hidden):
        return ()
    count = sum(number in hidden.lines for number, _ in _iter_sheet_table(book, title))
    names = cells.find_heading(_as_records(_read_cell_grid(book, title, None))).names
    columns = ", ".join(repr(column) for index, column in enumerate(names) if column and index in hidden.columns)
    notices = []
    if count:
        line = plural("{name}: {n} hidden row is not read.", "{name}: {n:,} hidden rows are not read.", name, count)
        notices.append(line + t(" To use what a filter hides, remove it and save the file."))
    if columns:
        text = "{name}: hidden columns are not read: {columns}. To use them, unhide them and save the file."
        notices.append(t(text, name, columns))
    return tuple(notices)


def list_workbook_sheets(path: Path) -> list[str]:
    """Return the sheets of a workbook that have rows."""
    return _list_filled_sheets(_open_workbook(path, path.name))


def _open_workbook(path: Path, name: str) -> Any:
    import python_calamine

    if zipfile.is_zipfile(path):
        with zipfile.ZipFile(path) as packed:
            if sum(part.file_size for part in packed.infolist()) > LARGEST_WHOLE:
                raise UserError(
                    t("the workbook is larger than {most} GB", LARGEST_WHOLE >> 30),
                    where=name,
                    fix="Save it as CSV UTF-8",
                )
    try:
        return python_calamine.load_workbook(str(path))
    except python_calamine.PasswordError:
        raise UserError("the workbook has a password", where=name, fix="Save it without one, or as CSV UTF-8") from None
    except (python_calamine.CalamineError, python_calamine.XmlError, python_calamine.ZipError) as error:
        raise UserError(
            t("not a readable workbook: {error}", error), where=name, fix="Save it again, or as CSV UTF-8"
        ) from error


def _list_filled_sheets(book: Any) -> list[str]:
    """Return the visible sheets with a header and a row. Explanatory ones, such as `How to rate`, come last."""
    visible = [
        sheet
        for sheet in book.sheets_metadata
        if str(sheet.visible).endswith("Visible") and str(sheet.typ).endswith("WorkSheet")
    ]
    filled = [sheet.name for sheet in visible if book.get_sheet_by_name(sheet.name).height > 1]
    if len(filled) < 2:
        return filled
    return sorted(filled, key=lambda name: not _has_records(book, name))


def _has_records(book: Any, sheet: str) -> bool:
    """Return whether a sheet has known column names or a detectable format."""
    rows = [row for _, row in islice(_iter_sheet_table(book, sheet), _ROWS_TO_TRY) if isinstance(row, dict)]
    if rows and any(map(is_known_column, rows[0])):
        return True
    try:
        return bool(detect_reading(rows, sheet, chosen=None, columns=None, prompts=False))
    except UserError:
        return False


def preview_sheet(
    path: Path, name: str, sheet: str | None, heading: int | None
) -> tuple[list[cells.Record], cells.Heading]:
    """Return the first raw records of a sheet, and its header."""
    book = _open_workbook(path, name)
    title = sheet or next(iter(_list_filled_sheets(book)), book.sheet_names[0])
    raw: list[list[Any]] = book.get_sheet_by_name(title).to_python(skip_empty_area=False)
    rows = _read_cell_grid(book, title, heading, _find_hidden_cells(path, title).columns)
    return cells.take_first_records(_as_records(raw)), cells.find_heading(_as_records(rows), heading)


def _iter_sheet_table(book: Any, sheet: str) -> Iterator[tuple[int, dict[str, Any] | RowError]]:
    return cells.iter_named_rows(_as_records(_read_cell_grid(book, sheet, None)))


def _as_records(rows: list[list[Any]]) -> Iterator[cells.Record]:
    return ((number, [_cell_to_text(cell) for cell in row]) for number, row in enumerate(rows, 1))


def _read_cell_grid(book: Any, sheet: str, heading: int | None, hidden: Set[int] = frozenset()) -> list[list[Any]]:
    """Return a sheet's cells, with `hidden` columns emptied. A cell merged over several rows is repeated in each."""
    worksheet = book.get_sheet_by_name(sheet)
    rows: list[list[Any]] = worksheet.to_python(skip_empty_area=False)
    merged = worksheet.merged_cell_ranges or ()
    for (top, left), (bottom, _) in merged:
        for row in rows[top + 1 : bottom + 1]:
            row[left] = rows[top][left]
    wide = [(top, left, right) for (top, left), (_, right) in merged if right > left]
    if heading is not None:
        wide = [(top, left, right) for top, left, right in wide if top == heading - 1]
    _join_header(rows, wide)
    if not hidden:
        return rows
    return [_blank_columns(row, hidden) for row in rows]


def _blank_columns(row: list[Any], columns: Set[int]) -> list[Any]:
    return ["" if column in columns else cell for column, cell in enumerate(row)]


def _join_header(rows: list[list[Any]], wide: list[tuple[int, int, int]]) -> None:
    """Name the columns under merged header cells, in place: by the subheadings in the next row, else all the same.

    Each item of `wide` is (row, first column, last column).
    """
    header = 0
    for number, row in enumerate(rows[:-1]):
        if sum(cell != "" for cell in row) > 1:
            header = number
            break
    groups = [(left, right) for top, left, right in wide if top == header]
    if not groups:
        return
    names = rows[header]
    joined = cells.join_header_rows(names, rows[header + 1], groups)
    if joined is not None:
        rows[header] = []
        rows[header + 1] = joined
        return
    for left, right in groups:
        names[left : right + 1] = [names[left]] * (right + 1 - left)


def _cell_to_text(cell: Any) -> str:
    """Return a cell as it would be written in a CSV file."""
    if isinstance(cell, bool):
        return str(cell).lower()
    if isinstance(cell, float) and cell.is_integer():
        return str(int(cell))
    if isinstance(cell, datetime.datetime | datetime.date | datetime.time):
        return cell.isoformat()
    return str(cell)


# --- hidden rows and columns, which calamine does not distinguish -----------------------------------------------------

_TAG = r"<(?:\w+:)?{}(?=[\s/>])([^>]*)>"
_ROW, _COLUMN = (re.compile(_TAG.format(name)) for name in ("(?:table-)?row", "(?:col|table-column)"))
_ATTRIBUTE = re.compile(r"""(?:\w+:)?([\w-]+)\s*=\s*["']([^"']*)["']""")


class _HiddenCells(NamedTuple):
    """The hidden lines (1-based) and columns (0-based) of a sheet."""

    lines: Set[int] = frozenset()
    columns: Set[int] = frozenset()


def _find_hidden_cells(path: Path, sheet: str) -> _HiddenCells:
    """Return the hidden lines and columns of a sheet. Nothing is found in the binary formats .xls and .xlsb."""
    if not zipfile.is_zipfile(path):
        return _HiddenCells()
    with zipfile.ZipFile(path) as book:
        parts = set(book.namelist())
        if "content.xml" in parts:
            text = _find_open_document_table(book.read("content.xml").decode(), sheet)
        elif "xl/workbook.xml" in parts:
            part = find_sheet_part(book, sheet)
            if part not in parts:
                return _HiddenCells()
            text = book.read(part).decode()
        else:
            return _HiddenCells()
    return _HiddenCells(
        {*_iter_hidden_numbers(text, _ROW)}, {number - 1 for number in _iter_hidden_numbers(text, _COLUMN)}
    )


def _iter_hidden_numbers(text: str, kind: re.Pattern[str]) -> Iterator[int]:
    """Return the numbers of the hidden rows or columns, from 1."""
    last = 0
    for tag in kind.finditer(text):
        attributes = dict(_ATTRIBUTE.findall(tag[1]))
        first = int(attributes.get("r") or attributes.get("min") or last + 1)
        repeated = attributes.get("number-rows-repeated") or attributes.get("number-columns-repeated") or 1
        last = int(attributes.get("max") or first + int(repeated) - 1)
        if attributes.get("hidden") in ("1", "true") or attributes.get("visibility") in ("filter", "collapse"):
            yield from range(first, last + 1)


def find_sheet_part(book: zipfile.ZipFile, sheet: str) -> str:
    """Return the file of a sheet in an Excel workbook."""
    elements = _parse_xml_part(book, "xl/workbook.xml").iterfind("{*}sheets/{*}sheet")
    link = next((_get_attribute(element, "id") for element in elements if element.get("name") == sheet), "")
    return _read_relationships(book, "xl/workbook.xml").get(link, "")


def _find_open_document_table(text: str, sheet: str) -> str:
    """Return the part of an OpenDocument spreadsheet with this sheet."""
    for table in text.split("<table:table ")[1:]:
        if unescape(dict(_ATTRIBUTE.findall(table.partition(">")[0])).get("name", "")) == sheet:
            return table
    return ""


# --- images: floating above cells, placed in a cell by Excel, or shown by a WPS Office formula ------------------------

CellPosition = tuple[int, int]
"""A 1-based line and a 0-based column."""
_WPS = re.compile(r"""DISPIMG\(\s*["']([^"']+)""")


def read_cell_images(path: Path, sheet: str) -> dict[CellPosition, bytes]:
    """Return the images of a sheet by cell. Empty unless the file is from Excel 2007 or later."""
    if not zipfile.is_zipfile(path):
        return {}
    with zipfile.ZipFile(path) as book:
        parts = set(book.namelist())
        if "xl/workbook.xml" not in parts or not any(part.startswith("xl/media/") for part in parts):
            return {}
        part = find_sheet_part(book, sheet)
        files = dict(_iter_floating_images(book, part)) | dict(_iter_in_cell_images(book, part, parts))
        hidden = _find_hidden_cells(path, sheet).columns
        return {place: book.read(file) for place, file in files.items() if file in parts and place[1] not in hidden}


def _parse_xml_part(book: zipfile.ZipFile, part: str) -> ElementTree.Element:
    return ElementTree.fromstring(book.read(part))


def _read_relationships(book: zipfile.ZipFile, part: str) -> dict[str, str]:
    """Return the files that a part links to, by relationship id."""
    folder, name = posixpath.split(part)
    links = f"{folder}/_rels/{name}.rels"
    if links not in book.namelist():
        return {}
    files = {}
    for link in _parse_xml_part(book, links):
        target = PurePosixPath("/", folder, link.get("Target", ""))
        files[link.get("Id", "")] = posixpath.normpath(str(target))[1:]
    return files


def _get_attribute(element: ElementTree.Element | None, name: str) -> str:
    """Return an attribute regardless of its namespace; "" if it is missing."""
    if element is None:
        return ""
    return next((value for key, value in element.items() if key.rpartition("}")[2] == name), "")


def _iter_floating_images(book: zipfile.ZipFile, part: str) -> Iterator[tuple[CellPosition, str]]:
    for drawing in _read_relationships(book, part).values():
        if "/drawings/drawing" not in drawing:
            continue
        files = _read_relationships(book, drawing)
        for anchor in _parse_xml_part(book, drawing):
            start = anchor.find("{*}from")
            image = anchor.find(".//{*}blip")
            if start is not None and image is not None:
                place = (int(start.findtext("{*}row", "0")) + 1, int(start.findtext("{*}col", "0")))
                yield place, files.get(_get_attribute(image, "embed"), "")


def _iter_in_cell_images(book: zipfile.ZipFile, part: str, parts: set[str]) -> Iterator[tuple[CellPosition, str]]:
    from openpyxl.utils.cell import coordinate_to_tuple  # type: ignore[import-untyped]

    rich = _list_excel_cell_images(book) if "xl/richData/richValueRel.xml" in parts else []
    named = _list_wps_cell_images(book) if "xl/cellimages.xml" in parts else {}
    if not rich and not named:
        return
    for cell in _parse_xml_part(book, part).iterfind(".//{*}c"):
        line, column = coordinate_to_tuple(cell.get("r"))
        number = int(cell.get("vm", "0"))
        formula = _WPS.search(cell.findtext("{*}f", ""))
        if 0 < number <= len(rich):
            yield (line, column - 1), rich[number - 1]
        elif formula and formula[1] in named:
            yield (line, column - 1), named[formula[1]]


def _list_excel_cell_images(book: zipfile.ZipFile) -> list[str]:
    """Return the files of Excel's in-cell images, in the order of the cells' `vm` attribute."""
    links = "xl/richData/richValueRel.xml"
    metadata = _parse_xml_part(book, "xl/metadata.xml")
    ids = [_get_attribute(link, "id") for link in _parse_xml_part(book, links)]
    files = _read_relationships(book, links)
    values = [
        value.findtext("{*}v", "") for value in _parse_xml_part(book, "xl/richData/rdrichvalue.xml").iterfind("{*}rv")
    ]
    value_indices = [int(block.get("i", "0")) for block in metadata.iterfind(".//{*}rvb")]
    images = []
    for record in metadata.iterfind("{*}valueMetadata/{*}bk/{*}rc"):
        value = values[value_indices[int(record.get("v", "0"))]]
        if value.isdigit() and int(value) < len(ids):
            images.append(files.get(ids[int(value)], ""))
        else:
            images.append("")
    return images


def _list_wps_cell_images(book: zipfile.ZipFile) -> dict[str, str]:
    """Return the files of WPS Office's in-cell images, by the names that formulas use."""
    files = _read_relationships(book, "xl/cellimages.xml")
    images = {}
    for element in _parse_xml_part(book, "xl/cellimages.xml").iterfind(".//{*}pic"):
        name = _get_attribute(element.find(".//{*}cNvPr"), "name")
        images[name] = files.get(_get_attribute(element.find(".//{*}blip"), "embed"), "")
    return images
