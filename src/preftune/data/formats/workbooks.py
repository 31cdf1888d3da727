"""Tables in workbooks of Excel and LibreOffice, read by the library calamine."""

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
from preftune.data.formats.file_rows import LARGEST_WHOLE, SourceRow, sound
from preftune.data.formats.recognise import is_known, reading
from preftune.data.formats.shown import shown_numbers
from preftune.data.reasons import RowError
from preftune.errors import UserError
from preftune.language import plural, t

_ROWS_TO_TRY = 20
_ZEROS = re.compile(r"T00:00:00$|(?<=^\d\d:\d\d):00$")
"""What a day and a time of day have more than people see."""
WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")


def sheet_rows(path: Path, name: str, sheet: str | None, heading: int | None = None) -> Iterator[SourceRow]:
    """What people see in a sheet: the one of this name, or the first one with records. `heading` is as in `cells.table`."""
    book = _open(path, name)
    if sheet is not None and sheet not in book.sheet_names:
        raise UserError(
            t("there is no sheet {sheet!r}", sheet),
            where=name,
            fix=t("The sheets are: {names}", ", ".join(book.sheet_names)),
        )
    title = sheet or next(iter(_filled(book)), book.sheet_names[0])
    place = name if sheet is not None else f"{name}:{title}"
    hidden = _hidden_in(path, title)
    for number, row in cells.table(_as_records(_rows(book, title, heading, hidden.columns)), heading):
        if number not in hidden.lines:
            yield SourceRow(f"{place}:{number}", row if isinstance(row, RowError) else sound(row))


def sheet_cells(path: Path, sheet: str) -> list[list[str]]:
    """The cells of a sheet as people see them, without hidden ones: `10%` where the file has 0.1."""
    book, hidden = _open(path, str(path)), _hidden_in(path, sheet)
    rows = _rows(book, sheet, None)
    for (line, column), text in shown_numbers(path, sheet).items():
        if rows[line - 1]:  # else it is a part of the header, which is joined in the next row
            rows[line - 1][column] = text
    seen = (row for line, row in enumerate(rows, 1) if line not in hidden.lines)
    return [
        [_ZEROS.sub("", _text(cell)) for column, cell in enumerate(row) if column not in hidden.columns] for row in seen
    ]


def not_read(path: Path, name: str, sheet: str | None) -> tuple[str, ...]:
    """Lines about what is not read: other sheets that have rows, unless this one was named, and what is hidden."""
    used, *others = _filled(_open(path, name)) or [""]
    hidden = about_hidden_rows(path, name, sheet)
    if sheet is not None or not others:
        return hidden
    named = ", ".join(map(repr, others[:3])) + (t(" and more") if len(others) > 3 else "")
    return t(
        "{name}: sheet {used!r} is read, not {others}. Another one: {name}:{other}", name, used, named, others[0]
    ), *hidden


def about_hidden_rows(path: Path, name: str, sheet: str | None) -> tuple[str, ...]:
    """Lines about the rows that a filter hides, and about hidden columns, if there are some."""
    book = _open(path, name)
    title = sheet or next(iter(_filled(book)), "")
    hidden = _hidden_in(path, title)
    if title not in book.sheet_names or not any(hidden):
        return ()
    count = sum(number in hidden.lines for number, _ in _table(book, title))
    names = cells.heading_of(_as_records(_rows(book, title, None))).names
    columns = ", ".join(repr(column) for at, column in enumerate(names) if column and at in hidden.columns)
    line = plural("{name}: {n} hidden row is not read.", "{name}: {n:,} hidden rows are not read.", name, count)
    of_rows = (line + t(" To use what a filter hides, remove it and save the file."),) if count else ()
    text = "{name}: hidden columns are not read: {columns}. To use them, unhide them and save the file."
    return (*of_rows, t(text, name, columns)) if columns else of_rows


def sheets(path: Path) -> list[str]:
    """The sheets of a workbook that have rows."""
    return _filled(_open(path, path.name))


def _open(path: Path, name: str) -> Any:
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


def _filled(book: Any) -> list[str]:
    """The visible sheets with a header and a row; those that only explain the others, as `How to rate` does, are the last."""
    visible = [
        sheet
        for sheet in book.sheets_metadata
        if str(sheet.visible).endswith("Visible") and str(sheet.typ).endswith("WorkSheet")
    ]
    filled = [sheet.name for sheet in visible if book.get_sheet_by_name(sheet.name).height > 1]
    return filled if len(filled) < 2 else sorted(filled, key=lambda name: not _has_records(book, name))


def _has_records(book: Any, sheet: str) -> bool:
    """Whether the columns have usual names, or names that say what they are."""
    rows = [row for _, row in islice(_table(book, sheet), _ROWS_TO_TRY) if isinstance(row, dict)]
    if any(map(is_known, rows[0] if rows else ())):
        return True
    try:
        return bool(reading(rows, sheet, chosen=None, columns=None, prompts=False))
    except UserError:
        return False


def sheet_top(
    path: Path, name: str, sheet: str | None, heading: int | None
) -> tuple[list[cells.Record], cells.Heading]:
    """The first rows as they are in a sheet, and the names of its columns."""
    book = _open(path, name)
    title = sheet or next(iter(_filled(book)), book.sheet_names[0])
    raw: list[list[Any]] = book.get_sheet_by_name(title).to_python(skip_empty_area=False)
    rows = _rows(book, title, heading, _hidden_in(path, title).columns)
    return cells.beginning(_as_records(raw)), cells.heading_of(_as_records(rows), heading)


def _table(book: Any, sheet: str) -> Iterator[tuple[int, dict[str, Any] | RowError]]:
    return cells.table(_as_records(_rows(book, sheet, None)))


def _as_records(rows: list[list[Any]]) -> Iterator[cells.Record]:
    return ((number, [_text(cell) for cell in row]) for number, row in enumerate(rows, 1))


def _rows(book: Any, sheet: str, heading: int | None, hidden: Set[int] = frozenset()) -> list[list[Any]]:
    """The cells of a sheet, with empty ones in `hidden` columns. What is merged over several rows stands in each of them."""
    found = book.get_sheet_by_name(sheet)
    rows: list[list[Any]] = found.to_python(skip_empty_area=False)
    merged = found.merged_cell_ranges or ()
    for (top, left), (bottom, _) in merged:
        for row in rows[top + 1 : bottom + 1]:
            row[left] = rows[top][left]
    wide = [(top, left, right) for (top, left), (_, right) in merged if right > left]
    _join_header(rows, wide if heading is None else [one for one in wide if one[0] == heading - 1])
    return [["" if column in hidden else cell for column, cell in enumerate(row)] for row in rows] if hidden else rows


def _join_header(rows: list[list[Any]], wide: list[tuple[int, int, int]]) -> None:
    """Name the columns below each `wide` cell (row, first, last column) of the header: by their own names in the next row, else alike."""
    header = next((number for number, row in enumerate(rows[:-1]) if sum(cell != "" for cell in row) > 1), 0)
    groups = [(left, right) for top, left, right in wide if top == header]
    if not groups:
        return
    names = rows[header]
    if (joined := cells.joined(names, rows[header + 1], groups)) is not None:
        rows[header], rows[header + 1] = [], joined
        return
    for left, right in groups:
        names[left : right + 1] = [names[left]] * (right + 1 - left)


def _text(cell: Any) -> str:
    """A cell as a CSV file has it."""
    if isinstance(cell, bool):
        return str(cell).lower()
    if isinstance(cell, float) and cell.is_integer():
        return str(int(cell))
    if isinstance(cell, datetime.datetime | datetime.date | datetime.time):
        return cell.isoformat()
    return str(cell)


# --- hidden rows and columns: the library gives them like all others ---------------------------------------------------------------------

_TAG = r"<(?:\w+:)?{}(?=[\s/>])([^>]*)>"
_ROW, _COLUMN = (re.compile(_TAG.format(name)) for name in ("(?:table-)?row", "(?:col|table-column)"))
_ATTRIBUTE = re.compile(r"""(?:\w+:)?([\w-]+)\s*=\s*["']([^"']*)["']""")


class _Hidden(NamedTuple):
    """What people do not see in a sheet: lines from 1, and columns from 0."""

    lines: Set[int] = frozenset()
    columns: Set[int] = frozenset()


def _hidden_in(path: Path, sheet: str) -> _Hidden:
    """What is hidden in a sheet. Nothing in the old files .xls and .xlsb."""
    if not zipfile.is_zipfile(path):
        return _Hidden()
    with zipfile.ZipFile(path) as book:
        parts = set(book.namelist())
        if "content.xml" in parts:
            text = _of_open_document(book.read("content.xml").decode(), sheet)
        elif "xl/workbook.xml" in parts and (part := sheet_part(book, sheet)) in parts:
            text = book.read(part).decode()
        else:
            return _Hidden()
    return _Hidden({*_hidden(text, _ROW)}, {number - 1 for number in _hidden(text, _COLUMN)})


def _hidden(text: str, kind: re.Pattern[str]) -> Iterator[int]:
    """The numbers of the hidden rows or columns, from 1."""
    last = 0
    for tag in kind.finditer(text):
        about = dict(_ATTRIBUTE.findall(tag[1]))
        first = int(about.get("r") or about.get("min") or last + 1)
        repeated = about.get("number-rows-repeated") or about.get("number-columns-repeated") or 1
        last = int(about.get("max") or first + int(repeated) - 1)
        if about.get("hidden") in ("1", "true") or about.get("visibility") in ("filter", "collapse"):
            yield from range(first, last + 1)


def sheet_part(book: zipfile.ZipFile, sheet: str) -> str:
    """The file of a sheet in an Excel workbook."""
    sheets = _xml(book, "xl/workbook.xml").iterfind("{*}sheets/{*}sheet")
    return _linked(book, "xl/workbook.xml").get(
        next((_id(one, "id") for one in sheets if one.get("name") == sheet), ""), ""
    )


def _of_open_document(text: str, sheet: str) -> str:
    """The part of an OpenDocument spreadsheet with this sheet."""
    for table in text.split("<table:table ")[1:]:
        if unescape(dict(_ATTRIBUTE.findall(table.partition(">")[0])).get("name", "")) == sheet:
            return table
    return ""


# --- pictures: those that float above cells, those that Excel places in a cell, and those of WPS Office, which a formula shows -----------

Place = tuple[int, int]
"""Line from 1 and column from 0."""
_WPS = re.compile(r"""DISPIMG\(\s*["']([^"']+)""")


def cell_pictures(path: Path, sheet: str) -> dict[Place, bytes]:
    """The pictures of a sheet by their cells. Empty for other files than those of Excel since 2007."""
    if not zipfile.is_zipfile(path):
        return {}
    with zipfile.ZipFile(path) as book:
        parts = set(book.namelist())
        if "xl/workbook.xml" not in parts or not any(part.startswith("xl/media/") for part in parts):
            return {}
        part = sheet_part(book, sheet)
        found, hidden = (
            dict(_floating(book, part)) | dict(_in_cells(book, part, parts)),
            _hidden_in(path, sheet).columns,
        )
        return {place: book.read(file) for place, file in found.items() if file in parts and place[1] not in hidden}


def _xml(book: zipfile.ZipFile, part: str) -> ElementTree.Element:
    return ElementTree.fromstring(book.read(part))


def _linked(book: zipfile.ZipFile, part: str) -> dict[str, str]:
    """The files that a part names, by the ids that it has for them."""
    folder, name = posixpath.split(part)
    links = f"{folder}/_rels/{name}.rels"
    if links not in book.namelist():
        return {}
    return {
        one.get("Id", ""): posixpath.normpath(str(PurePosixPath("/", folder, one.get("Target", ""))))[1:]
        for one in _xml(book, links)
    }


def _id(element: ElementTree.Element | None, name: str) -> str:
    """An attribute, whatever its namespace."""
    return (
        next((value for key, value in element.items() if key.rpartition("}")[2] == name), "")
        if element is not None
        else ""
    )


def _floating(book: zipfile.ZipFile, part: str) -> Iterator[tuple[Place, str]]:
    for drawing in _linked(book, part).values():
        if "/drawings/drawing" not in drawing:
            continue
        files = _linked(book, drawing)
        for anchor in _xml(book, drawing):
            start, picture = anchor.find("{*}from"), anchor.find(".//{*}blip")
            if start is not None and picture is not None:
                place = (int(start.findtext("{*}row", "0")) + 1, int(start.findtext("{*}col", "0")))
                yield place, files.get(_id(picture, "embed"), "")


def _in_cells(book: zipfile.ZipFile, part: str, parts: set[str]) -> Iterator[tuple[Place, str]]:
    from openpyxl.utils.cell import coordinate_to_tuple  # type: ignore[import-untyped]

    rich = _of_excel(book) if "xl/richData/richValueRel.xml" in parts else []
    named = _of_wps(book) if "xl/cellimages.xml" in parts else {}
    for cell in _xml(book, part).iterfind(".//{*}c") if rich or named else ():
        line, column = coordinate_to_tuple(cell.get("r"))
        number, formula = int(cell.get("vm", "0")), _WPS.search(cell.findtext("{*}f", ""))
        if 0 < number <= len(rich):
            yield (line, column - 1), rich[number - 1]
        elif formula and formula[1] in named:
            yield (line, column - 1), named[formula[1]]


def _of_excel(book: zipfile.ZipFile) -> list[str]:
    """The files of the values that are pictures, in the order in which cells count them."""
    links, kept = "xl/richData/richValueRel.xml", _xml(book, "xl/metadata.xml")
    ids, files = [_id(one, "id") for one in _xml(book, links)], _linked(book, links)
    values = [value.findtext("{*}v", "") for value in _xml(book, "xl/richData/rdrichvalue.xml").iterfind("{*}rv")]
    places = [int(one.get("i", "0")) for one in kept.iterfind(".//{*}rvb")]
    found = []
    for one in kept.iterfind("{*}valueMetadata/{*}bk/{*}rc"):
        value = values[places[int(one.get("v", "0"))]]
        found.append(files.get(ids[int(value)], "") if value.isdigit() and int(value) < len(ids) else "")
    return found


def _of_wps(book: zipfile.ZipFile) -> dict[str, str]:
    """Files by the names that formulas have for them."""
    files = _linked(book, "xl/cellimages.xml")
    pictures = _xml(book, "xl/cellimages.xml").iterfind(".//{*}pic")
    return {
        _id(one.find(".//{*}cNvPr"), "name"): files.get(_id(one.find(".//{*}blip"), "embed"), "") for one in pictures
    }
