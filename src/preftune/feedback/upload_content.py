"""What is in the files of an upload: columns, records and judgements, as `preftune feedback add` and `import` read them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from preftune.data import formats
from preftune.data.dataset import ReadAs
from preftune.data.formats.cells import Record, unnamed
from preftune.data.formats.files import TABLES, DataSource, SourceRow, sources, table_of, top_of
from preftune.data.formats.recognise import is_known
from preftune.data.formats.workbooks import WORKBOOKS, about_hidden_rows, sheets
from preftune.data.records import Example
from preftune.data.tables import models
from preftune.data.tables.columns import Columns
from preftune.data.tables.questions import questions
from preftune.data.tables.reading import looks_like_a_row
from preftune.data.tables.values import is_picture
from preftune.errors import UserError
from preftune.feedback import pictures
from preftune.feedback.column_roles import Ask, Roles, asks, fields_of, guess, roles_in, roles_of
from preftune.feedback.importers.answers import Unclear
from preftune.feedback.importers.read import judgements_in
from preftune.feedback.importers.settings import ENDINGS
from preftune.feedback.judgements import Judgement
from preftune.feedback.kinds import KINDS, OF_TEXT
from preftune.feedback.new_items import Item
from preftune.feedback.tasks import items_of, together
from preftune.feedback.uploads import Upload, readable

IMPORT = "import"
"""Beside the kinds of tasks: take the judgements that are in the files."""
_PLACES = 5
_SHOWN, _FROM_MIDDLE = 5, 2
"""Rows that people see: the first ones with the heading, and those from the middle."""
_WITH_SETTINGS = "Correct it, or for another tool's export upload its settings too (config.xml, config.yaml)."


class LeftOut(NamedTuple):
    """Rows that cannot be used: why, how many, and where the first ones stand."""

    reason: str
    rows: int
    places: tuple[str, ...] = ()


class ShownRow(NamedTuple):
    """A row as it is in the file."""

    line: str
    cells: Sequence[Any]
    place: str
    """`above` the names of the columns, the `heading` itself, one of the `first` rows below it, or from the `middle`."""


@dataclass(frozen=True)
class RowsRead:
    """What the rows are: records, and judgements where there are some."""

    examples: tuple[Example, ...]
    judged: tuple[Judgement, ...]
    left_out: tuple[LeftOut, ...]
    used: Mapping[str, str]
    """The columns with the fields that they were taken for."""
    notes: tuple[str, ...]
    read_as: Mapping[str, ReadAs]
    """How each file was read, for the next time."""


@dataclass(frozen=True, kw_only=True)
class UploadContent(RowsRead):
    """The same of an upload, with what people see of it to check and change how it was read."""

    rows: tuple[ShownRow, ...]
    """Some rows: the first ones, and from the middle."""
    count: int
    """All rows that were looked at."""
    more: int
    """Rows behind them, where only the first ones were looked at."""
    roles: Roles
    is_table: bool
    """Whether the roles can be changed: data with lists and objects say themselves what they are."""
    asks: tuple[Ask, ...]
    heading: int | None
    """The line with the names of the columns, 0 where no line has them; None for files in which each value has its name."""

    @property
    def reading(self) -> dict[str, Any]:
        """How a table was read, as a task remembers it: `columns` are those that `--columns` takes."""
        unused = [column for column, role in self.roles.items() if not role]
        return {"heading": self.heading, "columns": fields_of(self.roles), "unused": unused} if self.is_table else {}

    @property
    def kinds(self) -> list[str]:
        """What can be done with it, the likeliest first."""
        sizes = Counter(len(one.responses) for one in together(self.examples, "pair"))
        usual = sizes.most_common(1)[0][0] if sizes else -1
        likely = [IMPORT] * bool(self.judged) + [{-1: "", 0: "write", 1: "rate", 2: "pair"}.get(usual, "rank")]
        shows = any(is_picture(response.text) for one in self.examples for response in one.responses)
        possible = [
            name for name, kind in KINDS.items() if kind.responses[0] <= usual and not (shows and name in OF_TEXT)
        ]
        return [name for name in dict.fromkeys((*likely, *possible)) if name]

    def items(self, kind: str) -> tuple[list[Item], int]:
        """The items of a task of this kind, and how many records have too few responses for it."""
        least = KINDS[kind].responses[0]
        examples = together(self.examples, kind)
        enough = [one for one in examples if len(one.responses) >= least]
        return list(items_of(enough, kind)), len(examples) - len(enough)


def read(
    upload: Upload, most: int | None = None, kind: str = "", read_as: Mapping[str, ReadAs] | None = None
) -> UploadContent:
    """Read an upload as its choices say: `sheet`, `encoding`, and for each of `tables` its `heading` and the `roles` of its columns.

    At most `most` rows of each file are looked at. For a kind of task no judgements are read, and for IMPORT nothing else. With `read_as`
    nothing is decided anew. Raises UserError for a file that cannot be read at all.
    """
    choices = upload.choices
    said = choices.get("tables", {}).get(choices.get("sheet", ""), {})
    all_rows, top, problems = _rows(_files(upload), choices.get("sheet", ""), said.get("heading"), upload)
    by_file = {name: list(rows[:most]) for name, rows in all_rows.items()}
    columns = _columns(by_file) or [*top.columns]
    settings = [path for path in upload.files if path.suffix.lower() in ENDINGS]
    first = [row for _, row in chain(*by_file.values()) if isinstance(row, Mapping)]
    is_table = all(not isinstance(value, list | Mapping) for row in first[:20] for value in row.values())
    chosen = _placed(said.get("roles", {}), columns) if is_table else {}
    rows = _with_roles(by_file, chosen) if chosen else by_file
    found = _read(rows, settings, kind, problems, fields_of(chosen) if chosen else None, read_as or {})
    roles = chosen or roles_of(found.used, columns)
    if first and not chosen and is_table and not found.judged and not any(one.responses for one in found.examples):
        guessed = guess(first[:100], roles)
        if guessed != roles:
            roles, found = (
                guessed,
                _read(_with_roles(by_file, guessed), settings, kind, problems, fields_of(guessed), {}),
            )
    unused = [column for column, role in roles.items() if role is None]
    still_open = (
        questions(fields_of(roles), unused, first[:100]) if chosen else ()
    )  # the reader sees the used columns alone
    count, whole = sum(map(len, by_file.values())), [*chain(*all_rows.values())]
    books = [path for path in upload.files if path.name.lower().endswith(WORKBOOKS)]
    hidden = [line for path in books for line in about_hidden_rows(path, path.name, choices.get("sheet"))]
    notes = (*hidden, *(note for note in found.notes if not getattr(note, "options", ())))
    still_asked = () if said.get("settled") else tuple(asks((*found.notes, *still_open), roles))
    return UploadContent(
        **vars(found) | {"notes": notes},
        rows=top.shown(columns, whole),
        count=count,
        more=len(whole) - count,
        roles=roles,
        is_table=is_table and bool(columns),
        asks=still_asked,
        heading=top.heading,
    )


def with_one_answer(upload: Upload, content: UploadContent, most: int | None = None) -> list[Example]:
    """The questions to which there is one answer, so that nobody can choose. A model can write the second."""
    if not content.is_table:
        return [one for one in content.examples if len(one.responses) == 1]
    choices = upload.choices
    heading = choices.get("tables", {}).get(choices.get("sheet", ""), {}).get("heading")
    rows, found = _rows(_files(upload), choices.get("sheet", ""), heading, upload)[0], list[Example]()
    answers = [column for column, role in content.roles.items() if role == "response"]
    filled = lambda row: (
        [column for column in answers if str(row.get(column) or "").strip()] if isinstance(row, Mapping) else []
    )
    for column in answers:
        roles = {
            name: role
            for name, role in content.roles.items()
            if role in ("prompt", "input", "system") or name == column
        }
        alone = {
            name: mine
            for name, every in rows.items()
            if (mine := [one for one in every[:most] if filled(one.row) == [column]])
        }
        for one in _read(_with_roles(alone, roles), [], "rate", {}, fields_of(roles), {}).examples:
            named = [
                models.by_model(answer, column if models.may_be_model(column) else None) for answer in one.responses
            ]
            found.append(replace(one, responses=tuple(named)))
    return found


def as_before(upload: Upload, reading: Mapping[str, Any]) -> dict[str, Any]:
    """The choices for a file that has the same columns as an earlier one of its task; nothing where they differ."""
    for heading in dict.fromkeys((None, reading.get("heading"))) if reading else ():
        columns = _columns(_rows(_files(upload), "", heading, upload)[0])
        roles = {column: role or "" for column, role in roles_in(reading["columns"], columns).items()}
        if {column for column, role in roles.items() if not role} == {*reading["unused"]} and fields_of(
            roles
        ) == reading["columns"]:
            table = {"roles": roles, "settled": True} | ({} if heading is None else {"heading": heading})
            return {"kind": reading.get("kind", ""), "tables": {"": table}}
    return {}


def _placed(roles: Roles, columns: Sequence[str]) -> Roles:
    """What was chosen for the columns of a table, by name; by place if they are called otherwise since. Nothing if it fits neither way."""
    if {column for column, role in roles.items() if role} <= {*columns}:
        return {column: roles.get(column) for column in columns} if any(roles.values()) else {}
    return dict(zip(columns, roles.values(), strict=True)) if len(roles) == len(columns) else {}


def _files(upload: Upload) -> tuple[Path, ...]:
    return tuple(readable(path, upload.choices.get("encoding", "")) for path in upload.files)


def sheets_of(upload: Upload) -> list[str]:
    """The sheets among which one can choose; none where there is only one."""
    files = upload.files
    found = sheets(files[0]) if len(files) == 1 and files[0].suffix.lower() in WORKBOOKS else []
    return found if len(found) > 1 else []


class _Top(NamedTuple):
    """How the first table of an upload begins; other files have no `heading`."""

    heading: int | None = None
    names: Sequence[str] = ()
    rows: Sequence[Record] = ()

    @property
    def columns(self) -> dict[str, int]:
        """The place of each column."""
        return {name or unnamed(place): place - 1 for place, name in enumerate(self.names, 1)}

    def shown(self, columns: Sequence[str], rows: Sequence[SourceRow]) -> tuple[ShownRow, ...]:
        """Rows for people who check what the columns are."""
        places, shown = [self.columns.get(column, -1) for column in columns], list[ShownRow]()
        resolved = {
            where.rpartition(":")[2]: row
            for where, row in rows
            if isinstance(row, Mapping) and any(map(is_picture, row.values()))
        }
        for line, cells in self.rows:
            place = "heading" if line == self.heading else "above" if line < (self.heading or 0) else "first"
            filled = [cell for cell in cells if cell.strip()]
            title = place == "above" and len(filled) == 1
            if place == "first" and (row := resolved.get(str(line))):
                shown.append(ShownRow(str(line), [row.get(column) for column in columns], place))
                continue
            shown.append(
                ShownRow(
                    str(line), filled if title else [cells[at] if 0 <= at < len(cells) else "" for at in places], place
                )
            )
        sound = [(where.rpartition(":")[2], row) for where, row in rows if isinstance(row, Mapping)]
        middle = len(sound) // 2
        others = [("middle", one) for one in sound[middle : middle + _FROM_MIDDLE] if middle > _SHOWN]
        others = others if self.rows else [("first", one) for one in sound[:_SHOWN]] + others
        return (
            *shown,
            *(ShownRow(line, [row.get(column) for column in columns], place) for place, (line, row) in others),
        )


@lru_cache(maxsize=1)
def _rows(
    files: tuple[Path, ...], sheet: str, heading: int | None, upload: Upload
) -> tuple[dict[str, list[SourceRow]], _Top, Mapping[str, str]]:
    """The rows of each file by its name, and the pictures in them that cannot be shown. People look at the same files several times while
    they choose.
    """
    found: dict[str, list[SourceRow]] = {}
    problems: dict[str, str] = {}
    shown = pictures.among(upload.pictures)
    tables = [path for path in files if path.suffix.lower() not in ENDINGS]
    are_tables = all(path.suffix.lower() in TABLES for path in tables)
    top = _Top()
    for path in tables:
        short: Callable[[str], str] = lambda text, folder=f"{path.parent}/": text.replace(folder, "")  # type: ignore[misc]
        try:
            line = None
            if are_tables:
                line, begins = _beginning(path, sheet, heading if not found else heading or None)
                if found and line and begins.names != top.names:  # the line was chosen for the first file
                    line, begins = _beginning(path, sheet, None)
                top = top if found else begins
            (source,) = [table_of(path, sheet or None, line)] if are_tables else sources(path)
            rows = pictures.from_cells(source.rows(), path, sheet or None, line)
            found[path.name], missing = pictures.read(
                (SourceRow(short(where), row) for where, row in rows), shown, upload.ready
            )
            problems |= missing
        except UserError as error:
            raise UserError(short(error.what), where=short(error.where), fix=error.fix) from None
    if not any(found.values()) and not heading:
        raise UserError(
            "there are no rows",
            where=", ".join(path.name for path in files),
            fix="The first row needs the names of the columns.",
        )
    return found, top, problems


def _beginning(path: Path, sheet: str, heading: int | None) -> tuple[int | None, _Top]:
    """How a table begins, and the line that its reader is given: None where it finds the names of the columns itself."""
    raw, names = top_of(path, sheet or None, heading)
    if heading is None and looks_like_a_row(names.names) and not any(map(is_known, names.names)):
        heading = 0
        raw, names = top_of(path, sheet or None, heading)
    return heading, _Top(names.line, names.names, raw[: _SHOWN + sum(line < names.line for line, _ in raw)])


def _columns(by_file: Mapping[str, Sequence[SourceRow]]) -> list[str]:
    return list(dict.fromkeys(name for _, row in chain(*by_file.values()) if isinstance(row, Mapping) for name in row))


def _with_roles(by_file: Mapping[str, Sequence[SourceRow]], roles: Roles) -> dict[str, list[SourceRow]]:
    """The rows without the columns that people do not use."""
    kept = lambda row: (
        {name: value for name, value in row.items() if roles.get(name)} if isinstance(row, Mapping) else row
    )
    return {name: [SourceRow(where, kept(row)) for where, row in rows] for name, rows in by_file.items()}


def _read(
    by_file: Mapping[str, Sequence[SourceRow]],
    settings: Sequence[Path],
    kind: str,
    unseen: Mapping[str, str],
    columns: Columns | None,
    read_as: Mapping[str, ReadAs],
) -> RowsRead:
    """Records, and judgements where there are some; only what the kind needs, if it is known. `columns` are those that people chose, and
    `unseen` are pictures that cannot be shown.
    """
    data, problems = dict[str, formats.Dataset](), dict[str, str]()
    for name, rows in by_file.items() if kind != IMPORT else ():
        try:
            source = DataSource(name, lambda rows=rows: iter(rows), lambda: iter(()))  # type: ignore[misc]
            data[name] = pictures.without_unseen(_records(source, columns, read_as), unseen)
        except UserError as error:
            problems.setdefault(error.what, _problem(error))
    known = {**read_as, **{name: how for one in data.values() for name, how in one.read_as.items()}}
    judgements, unclear = None, list[str]()
    try:
        judgements = judgements_in(by_file, settings, columns, unseen, known) if kind in ("", IMPORT) else None
    except UserError as error:
        problems = {error.what: _problem(error, _WITH_SETTINGS), **problems}
        unclear += [problems[error.what]] if isinstance(error, Unclear) else []
    examples = tuple(models.by_file([(name, one.examples) for name, one in data.items()]))
    if judgements is not None:
        left_out = [LeftOut(reason, count) for reason, count in judgements.left_out.most_common()]
        lines = (*judgements.account.questions, *judgements.notes)
        return RowsRead(
            examples, judgements.judged, tuple(left_out), judgements.account.used, tuple(dict.fromkeys(lines)), known
        )
    lines = (
        *unclear,
        *(line for one in data.values() for line in one.account.questions),
        *(() if data else problems.values()),
    )
    if not any(one.responses for one in examples):  # people may wonder where their pictures are
        lines += tuple(pictures.why(reason) for reason in unseen.values())
    used = {column: field for one in data.values() for column, field in one.account.used.items()}
    return RowsRead(
        examples,
        (),
        tuple(part for one in data.values() for part in _left_out(one)),
        used,
        tuple(dict.fromkeys(lines)),
        known,
    )


def _problem(error: UserError, fix: str = "") -> str:
    """The error with what can be done here: its own way out is for the command line."""
    return str(UserError(error.what, where=error.where, fix=fix))


def _records(source: DataSource, columns: Columns | None, read_as: Mapping[str, ReadAs]) -> formats.Dataset:
    """The records of a file; prompts where it has no responses. When and how long people judged is no part of them."""
    columns = columns and {field: column for field, column in columns.items() if field not in ("time", "seconds")}
    options: dict[str, Any] = {"on_error": "skip", "columns": columns, "images": "named", "read_as": read_as}
    try:
        return formats.read(source, **options)
    except UserError:
        return formats.read_prompts(source, **options)


def _left_out(data: formats.Dataset) -> Iterator[LeftOut]:
    for reason, count in data.dropped_by_reason().items():
        places = tuple(row.where for row in data.dropped if row.reason == reason)[:_PLACES]
        shows = reason.endswith("_picture")  # the way out is on the same page
        yield LeftOut(pictures.why(reason) if shows else formats.REASONS[reason].meaning, count, places)
