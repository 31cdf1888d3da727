"""Rows from files, directories, the bundled samples and the Hugging Face Hub, each with its file:line."""

from __future__ import annotations

import hashlib
import importlib.resources
import json
import re
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, NamedTuple

from preftune.config.schema import closest
from preftune.data.formats.cells import Heading, Record
from preftune.data.formats.file_rows import SUFFIXES, TEXT, SourceRow, about_encoding, as_row, delimited, delimited_top, jsonable, reader_of
from preftune.data.formats.own import own_row
from preftune.data.formats.workbooks import WORKBOOKS, not_read, sheet_rows, sheet_top
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.language import t
from preftune.runs import modelscope
from preftune.runs.hub import is_offline, is_reachable, way_on

TABLES = (".csv", ".tsv", *WORKBOOKS)
"""Files with a row that has the names of the columns."""
SOURCES = {"feedback": "preftune.feedback.export:read_project"}
"""Records that are in no file: for the word before a colon, as in `feedback:FOLDER`, a function from the rest to the records."""
_PACKED = (".zip", ".tar", ".gz", ".tgz", ".bz2", ".xz", ".zst", ".7z", ".rar")
BUNDLED = "sample:"
_NAMED = 20
"""Names of configs that an error shows at most."""
_HUB_ID = re.compile(r"[\w.-]+/[\w.-]+(/[\w.-]+)?(:[\w.\-+\[\]%:]+)?")
_OF_MODELS = ("config.json", "adapter_config.json")
_SPLITS = {
    "train": ("train", "training"),
    "validation": ("validation", "valid", "val", "dev"),
    "test": ("test", "testing", "eval", "evaluation"),
}
"""The words in a file's path that say which split it is, as the library `datasets` reads them."""
_SHARD = re.compile(r"(\w+)-\d{5}-of-\d{5}")
"""How the Hub names the files of a split: `train_prefs-00000-of-00002.parquet`."""
_NOT_DATA = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json")


class AmbiguousSplit(UserError):
    """A directory has several splits that could be meant."""


class DataSource(NamedTuple):
    """One file or Hub data set: its name for messages, its rows, its bytes in chunks for the hash, and lines about how it is read."""

    name: str
    rows: Callable[[], Iterator[SourceRow]]
    chunks: Callable[[], Iterator[bytes]]
    notices: Callable[[], Sequence[str]] = tuple


def sources(source: str | Path | DataSource | Sequence[str | Path | DataSource], *, merge_splits: bool = False) -> list[DataSource]:
    """All files of the source; those of a directory sorted by name. Raises UserError for missing files.

    `merge_splits` reads splits such as `train_sft` and `train_prefs` as one, for runs of earlier releases that did so.
    """
    parts = [source] if isinstance(source, str | Path | DataSource) else source
    return [file for part in parts for file in ([part] if isinstance(part, DataSource) else _resolve(part, merge_splits))]


def sha256(files: Sequence[DataSource]) -> str:
    """Hash of the bytes of all files in order. Each is followed by its length, so that moving bytes between files changes the hash."""
    digest = hashlib.sha256()
    for file in files:
        size = 0
        for chunk in file.chunks():
            digest.update(chunk)
            size += len(chunk)
        digest.update(f"|{size}|".encode())
    return digest.hexdigest()


def _resolve(source: str | Path, merge_splits: bool) -> Iterator[DataSource]:
    text = str(source)
    if text.startswith(BUNDLED):
        yield _file(bundled(text), text)
        return
    word, colon, place = text.partition(":")
    if colon and word in SOURCES:
        yield _of_records(text, resolve_name(SOURCES[word])(place))
        return
    if text.startswith(modelscope.PREFIX):
        name, _, split = place.partition(":")
        data_files = lambda paths: [path for path in paths if is_data_name(path) and Path(path).name not in _NOT_DATA]
        yield from _directory(modelscope.snapshot(modelscope.PREFIX + name, "datasets", data_files), split or None, merge_splits)
        return
    path = Path(source).expanduser()
    if path.is_dir():
        if any((path / name).is_file() for name in _OF_MODELS):
            what = "this is a model's directory, not data"
            raise UserError(what, where=text, fix="Give files of records; `evaluate --reference` compares two models")
        yield from _directory(path, None, merge_splits)
    elif ":" in text and not path.exists() and (folder := Path(text.rpartition(":")[0]).expanduser()).is_dir():
        yield from _directory(folder, text.rpartition(":")[2], merge_splits)
    elif path.exists():
        if not is_data_name(path.name):
            if path.name.lower().endswith(_PACKED):
                raise UserError("this file is packed", where=text, fix="Unpack it, and give the files that are in it")
            known = t("Save it as .xlsx, .csv or .jsonl. Known endings: {endings}", ", ".join((*SUFFIXES, *WORKBOOKS, *TEXT)))
            raise UserError("unknown file type", where=text, fix=known)
        yield _file(path, text)
    elif ":" in text and (workbook := Path(text.rpartition(":")[0]).expanduser()).is_file() and workbook.name.lower().endswith(WORKBOOKS):
        yield _file(workbook, text, text.rpartition(":")[2])
    elif _HUB_ID.fullmatch(text) and not is_data_name(text) and not path.parent.is_dir():
        yield _hub(text)
    else:
        near = closest(path.name, [other.name for other in path.parent.glob("*")])
        fix = t("Did you mean {near}?", path.with_name(near)) if near else "Check the path"
        raise UserError("no such file or directory", where=text, fix=fix)


def table_of(path: Path, sheet: str | None = None, heading: int | None = None) -> DataSource:
    """A table whose columns have their names in the row `heading`; 0 says that no row has them. Else the row is found."""
    return _file(path, str(path), sheet, heading)


def top_of(path: Path, sheet: str | None = None, heading: int | None = None) -> tuple[list[Record], Heading]:
    """The first rows of a table as they are in the file, and the names that its columns get."""
    if path.name.lower().endswith(WORKBOOKS):
        return sheet_top(path, str(path), sheet, heading)
    return delimited_top(path, str(path), heading)


def is_data_name(name: str, *, alone: bool = True) -> bool:
    """Whether a file of this name can hold records. A folder's .txt files are not read: most say something about it."""
    return name.lower().endswith((*SUFFIXES, *WORKBOOKS, *(TEXT if alone else ())))


def left_out(source: str) -> list[str]:
    """Files of a directory that are not read because they are of another split than the training data."""
    folder = Path(source).expanduser()
    if not folder.is_dir():
        return []
    try:
        used = {file.name for file in _directory(folder, None, merge_splits=False)}
    except AmbiguousSplit:  # only a run of an earlier release reads such a directory
        used = {file.name for file in _directory(folder, None, merge_splits=True)}
    return [str(file.relative_to(folder)) for file in _files(folder) if str(file) not in used]


def _files(folder: Path) -> dict[Path, str | None]:
    """The data files of a directory with their splits."""
    inside = {file: file.relative_to(folder) for file in sorted(folder.rglob("*")) if file.is_file() and file.name not in _NOT_DATA}
    is_hidden = lambda path: any(part.startswith((".", "cache-", "~$")) for part in path.parts)
    return {file: _split_of(path) for file, path in inside.items() if is_data_name(file.name, alone=False) and not is_hidden(path)}


def _directory(folder: Path, split: str | None, merge_splits: bool) -> Iterator[DataSource]:
    """The data files of a directory, or of one split. Files of other splits are left out where there are some to train on."""
    files = _files(folder)
    if not files:
        raise UserError("the directory has no data files", where=str(folder), fix=t("Known endings: {endings}", ", ".join(SUFFIXES)))
    splits = sorted({name for name in files.values() if name})
    declared = {file: _declared_split(file, folder) for file in files}
    kind = next((name for name, words in _SPLITS.items() if split in words), None)
    if split is not None and kind is None:
        selected = [file for file in files if split == (declared[file] or file.name.partition(".")[0])]
    else:
        wanted = {kind} if kind else {"train", None} & {*files.values()} or {*splits}
        selected = [file for file, known in files.items() if known in wanted]
    if not selected:
        names = sorted({name for file, known in files.items() if (name := declared[file] or known)})
        there = t("There are {splits}", ", ".join(names)) if names else "Give the directory alone, or its files"
        raise UserError(t("no file is of the split {split!r}", kind or split), where=str(folder), fix=there)
    if not merge_splits:
        selected = _one_split({file: declared[file] for file in selected}, split or "train", folder)
    yield from (_file(file, str(file)) for file in selected)


def _declared_split(file: Path, folder: Path) -> str | None:
    """The name of a file's split, where the layout is that of the Hub or of `save_to_disk`; None for other files."""
    if (file.parent.parent / "dataset_dict.json").is_file() and file.parent != folder:
        return file.parent.name
    shard = _SHARD.match(file.name)
    return shard[1] if shard and shard[1] != "data" else None  # `save_to_disk` calls the shards of every split `data`


def _one_split(declared: Mapping[Path, str | None], preferred: str, folder: Path) -> list[Path]:
    """The files without those of other declared splits than `preferred`. Raises AmbiguousSplit if several have other names."""
    names = sorted({name for name in declared.values() if name})
    if len(names) > 1 and preferred not in names:
        what = t("the directory has several splits: {splits}", ", ".join(names))
        raise AmbiguousSplit(what, where=str(folder), fix=t("Name one, such as {source}", f"{folder}:{names[0]}"))
    return [file for file, name in declared.items() if len(names) == 1 or name in (None, preferred)]


def _split_of(path: Path) -> str | None:
    """The split that a file's name says, or else the names of its folders."""
    for part in reversed(path.parts):
        words = re.findall("[a-z]+", part.lower())
        if known := next((split for split, names in _SPLITS.items() if any(name in words for name in names)), None):
            return known
    return None


def bundled(text: str) -> Path:
    """The file of a bundled sample."""
    folder = Path(str(importlib.resources.files("preftune") / "data" / "sample"))
    path = folder / f"{text.removeprefix(BUNDLED)}.jsonl"
    if not path.is_file():
        names = ", ".join(f"{BUNDLED}{file.stem}" for file in sorted(folder.glob("*.jsonl")))
        raise UserError("no such sample", where=text, fix=t("Choose one of {names}", names))
    return path


def _file(path: Path, name: str, sheet: str | None = None, heading: int | None = None) -> DataSource:
    """A file with the reader for its ending. `sheet` is one of a workbook's; its first one with rows unless given."""
    is_workbook = path.name.lower().endswith(WORKBOOKS)
    reader: Callable[[Path, str], Iterator[SourceRow]] = reader_of(path)
    if is_workbook:
        reader = partial(sheet_rows, sheet=sheet, heading=heading)
    elif heading is not None:
        reader = partial(delimited, heading=heading)

    def rows() -> Iterator[SourceRow]:
        with _explained(name):
            yield from reader(path, name)

    def chunks() -> Iterator[bytes]:
        with _explained(name), path.open("rb") as file:
            while chunk := file.read(1 << 20):
                yield chunk

    return DataSource(name, rows, chunks, partial(not_read, path, name, sheet) if is_workbook else partial(about_encoding, path, name))


@contextmanager
def _explained(name: str) -> Iterator[None]:
    """What keeps a file from being read, for the user."""
    try:
        yield
    except OSError as error:  # also a broken gzip stream
        what = t("cannot be read: {error}", error.strerror or error)
        raise UserError(what, where=name, fix="Check the file, or download it again") from error
    except (EOFError, zlib.error) as error:
        raise UserError(t("the compressed file is cut off or damaged: {error}", error), where=name, fix="Download it again") from error


def _of_records(text: str, records: Sequence[Example]) -> DataSource:
    """Records that are in no file. Their hash is that of the rows that they would be."""
    rows = lambda: (SourceRow(f"{text}:{record.where}", record) for record in records)
    return DataSource(text, rows, lambda: (json.dumps(own_row(record), sort_keys=True).encode() + b"\n" for record in records))


def _hub(text: str) -> DataSource:
    """A Hugging Face Hub data set, `owner/name`, `owner/name:split` or `owner/name/subset:split`; the default split is train."""
    name, _, split = text.partition(":")
    loaded: list[Any] = []

    def rows() -> Iterator[SourceRow]:
        if not loaded:
            loaded.append(load_split(name, split or "train", text))
        for number, row in enumerate(loaded[0], 1):
            yield SourceRow(f"{text}:row {number}", as_row(jsonable(row)))

    def chunks() -> Iterator[bytes]:
        for _, row in rows():
            yield json.dumps(row, ensure_ascii=True, sort_keys=True, default=str).encode() + b"\n"

    return DataSource(text, rows, chunks)


def load_split(name: str, split: str, text: str) -> Any:
    """The rows of a data set, `owner/name` or `owner/name/config`; `text` is what the user wrote. Raises UserError with the way on."""
    owner, name, *config = name.split("/")
    _ = is_offline() or is_reachable()  # if not, it reads at once what is on this machine
    try:
        import datasets

        return datasets.load_dataset(f"{owner}/{name}", *config, split=split)
    except Exception as error:  # datasets passes on the errors of many libraries
        reason, _, more = str(error).strip().partition("\n")
        names = re.findall(r"'([^']+)'", (re.search(r"\[.*?\]", more or reason) or [""])[0])
        listed = f"{', '.join(names[:_NAMED])}{' ...' if len(names) > _NAMED else ''}"
        if names and "onfig" in reason:
            what = "there is no config {config!r}; choose one of {names}"
            what = what if config else "this data set has several configs; choose one of {names}"
            fix = t("Write {name}.", "/".join([owner, name, names[0]]))
            raise UserError(t(what, *config[:1], listed), where=text, fix=fix) from error
        if names and "split" in reason:
            fix = t("Write {name}.", f"{'/'.join([owner, name, *config])}:{names[0]}")
            raise UserError(t("there is no split {split!r}, only {names}", split, listed), where=text, fix=fix) from error
        fix = way_on(error, f"datasets/{owner}/{name}") or "Check the path, or the name, split and network"
        what = t("no such file, and no Hugging Face Hub data set could be loaded: {reason}", reason)
        raise UserError(what, where=text, fix=fix) from error
