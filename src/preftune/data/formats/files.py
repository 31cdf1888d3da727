"""Resolve data sources: files, directories and their splits, bundled samples, the Hugging Face Hub and ModelScope."""

from __future__ import annotations

import hashlib
import importlib.resources
import json
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, NamedTuple

from preftune.config.schema import find_closest
from preftune.data.formats.cells import Heading, Record
from preftune.data.formats.file_rows import (
    PROMPT_FILE_SUFFIXES,
    SUFFIXES,
    SourceRow,
    describe_encoding,
    get_file_reader,
    preview_delimited_file,
    read_delimited_file,
    to_jsonable,
    value_to_row,
)
from preftune.data.formats.native import to_native_row
from preftune.data.formats.workbooks import WORKBOOK_SUFFIXES, describe_unread_content, preview_sheet, read_sheet_rows
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.hub import modelscope
from preftune.hub.huggingface import is_offline, is_reachable, suggest_hub_fix
from preftune.language import t

TABLE_SUFFIXES = (".csv", ".tsv", *WORKBOOK_SUFFIXES)
"""Files with a header row."""
SOURCES = {"feedback": "preftune.feedback.export:read_project"}
"""Sources other than files: maps the prefix in `feedback:FOLDER` to a function from the rest to records."""
LEGACY_SOURCES = {"feedback": "preftune.feedback.export:read_unmasked_project"}
"""The same for sources that gave other records in earlier releases."""
_ARCHIVE_SUFFIXES = (".zip", ".tar", ".gz", ".tgz", ".bz2", ".xz", ".zst", ".7z", ".rar")
BUNDLED_PREFIX = "sample:"
_MAX_NAMES_SHOWN = 20
"""The maximum number of configs or splits listed in an error."""
_HUB_ID = re.compile(r"[\w.-]+/[\w.-]+(/[\w.-]+)?(:[\w.\-+\[\]%:]+)?")
_MODEL_CONFIG_FILES = ("config.json", "adapter_config.json")
_SPLITS = {
    "train": ("train", "training"),
    "validation": ("validation", "valid", "val", "dev"),
    "test": ("test", "testing", "eval", "evaluation"),
}
"""The words in a file's path that identify its split, as in the `datasets` library."""
_SHARD = re.compile(r"(\w+)-\d{5}-of-\d{5}")
"""How the Hub names the files of a split: `train_prefs-00000-of-00002.parquet`."""
_NOT_DATA = ("dataset_info.json", "dataset_infos.json", "dataset_dict.json", "state.json")


class AmbiguousSplit(UserError):
    """A directory has several splits that could be meant."""


class DataSource(NamedTuple):
    """One file or Hub dataset: its name for messages, its rows, its bytes in chunks for hashing, and notices."""

    name: str
    rows: Callable[[], Iterator[SourceRow]]
    chunks: Callable[[], Iterator[bytes]]
    notices: Callable[[], Sequence[str]] = tuple


def resolve_sources(
    source: str | Path | DataSource | Sequence[str | Path | DataSource], *, merge_splits: bool = False
) -> list[DataSource]:
    """Return all files of a source; those of a directory are sorted by name. Raises UserError for missing files.

    `merge_splits` reads splits such as `train_sft` and `train_prefs` as one, for runs of earlier releases that did so.
    """
    parts = [source] if isinstance(source, str | Path | DataSource) else source
    resolved = []
    for part in parts:
        if isinstance(part, DataSource):
            resolved.append(part)
        else:
            resolved.extend(_resolve_source(part, merge_splits))
    return resolved


def hash_sources(files: Sequence[DataSource]) -> str:
    """Return the SHA-256 of all files in order.

    Their lengths are included, so moving bytes between files changes it.
    """
    digest = hashlib.sha256()
    for file in files:
        size = 0
        for chunk in file.chunks():
            digest.update(chunk)
            size += len(chunk)
        digest.update(f"|{size}|".encode())
    return digest.hexdigest()


def restore_legacy_sources(files: list[DataSource], recorded_hash: str) -> list[DataSource]:
    """Return the sources as an earlier release read them if a resumed run began with exactly that, or else `files`."""
    has_legacy_form = any(_split_legacy_source(file.name) for file in files)
    if not has_legacy_form or hash_sources(files) == recorded_hash:
        return files
    legacy = list(map(_to_legacy_source, files))
    return legacy if hash_sources(legacy) == recorded_hash else files


def _split_legacy_source(name: str) -> tuple[str, str] | None:
    """Return the name of a source's legacy reader and its argument, or None if it has none."""
    word, colon, place = name.partition(":")
    return (LEGACY_SOURCES[word], place) if colon and word in LEGACY_SOURCES else None


def _to_legacy_source(file: DataSource) -> DataSource:
    found = _split_legacy_source(file.name)
    if found is None:
        return file
    reader, place = found
    return _records_source(file.name, resolve_name(reader)(place))


def _resolve_source(source: str | Path, merge_splits: bool) -> Iterator[DataSource]:
    text = str(source)
    if text.startswith(BUNDLED_PREFIX):
        yield _file_source(find_bundled_sample(text), text)
        return
    word, colon, place = text.partition(":")
    if colon and word in SOURCES:
        yield _records_source(text, resolve_name(SOURCES[word])(place))
        return
    if text.startswith(modelscope.MODELSCOPE_PREFIX):
        name, _, split = place.partition(":")
        snapshot = modelscope.download_snapshot(modelscope.MODELSCOPE_PREFIX + name, "datasets", _filter_data_paths)
        yield from _resolve_directory(snapshot, split or None, merge_splits)
        return
    yield from _resolve_path_or_hub_id(source, merge_splits)


def _filter_data_paths(paths: Iterable[str]) -> list[str]:
    return [path for path in paths if is_data_name(path) and Path(path).name not in _NOT_DATA]


def _resolve_path_or_hub_id(source: str | Path, merge_splits: bool) -> Iterator[DataSource]:
    """Resolve a file, a directory, `DIRECTORY:SPLIT`, `WORKBOOK:SHEET` or a Hub dataset."""
    text = str(source)
    path = Path(source).expanduser()
    if path.is_dir():
        if any((path / name).is_file() for name in _MODEL_CONFIG_FILES):
            what = "this is a model's directory, not data"
            raise UserError(what, where=text, fix="Give files of records; `evaluate --reference` compares two models")
        yield from _resolve_directory(path, None, merge_splits)
        return
    if path.exists():
        _require_data_name(path, text)
        yield _file_source(path, text)
        return
    if ":" in text:
        before_colon, _, selector = text.rpartition(":")
        container = Path(before_colon).expanduser()
        if container.is_dir():
            yield from _resolve_directory(container, selector, merge_splits)
            return
        if container.is_file() and container.name.lower().endswith(WORKBOOK_SUFFIXES):
            yield _file_source(container, text, selector)
            return
    if _HUB_ID.fullmatch(text) and not is_data_name(text) and not path.parent.is_dir():
        yield _hub_source(text)
        return
    near = find_closest(path.name, [other.name for other in path.parent.glob("*")])
    fix = "Check the path"
    if near:
        fix = t("Did you mean {near}?", path.with_name(near))
    raise UserError("no such file or directory", where=text, fix=fix)


def _require_data_name(path: Path, where: str) -> None:
    """Raise UserError if no reader supports the file's suffix."""
    if is_data_name(path.name):
        return
    if path.name.lower().endswith(_ARCHIVE_SUFFIXES):
        raise UserError("this file is packed", where=where, fix="Unpack it, and give the files that are in it")
    fix = t(
        "Save it as .xlsx, .csv or .jsonl. Known endings: {endings}",
        ", ".join((*SUFFIXES, *WORKBOOK_SUFFIXES, *PROMPT_FILE_SUFFIXES)),
    )
    raise UserError("unknown file type", where=where, fix=fix)


def open_table_source(path: Path, sheet: str | None = None, heading: int | None = None) -> DataSource:
    """Return the source of a table whose header is on line `heading`: 0 for no header, None to detect it."""
    return _file_source(path, str(path), sheet, heading)


def preview_table(path: Path, sheet: str | None = None, heading: int | None = None) -> tuple[list[Record], Heading]:
    """Return the first raw records of a table, and its header."""
    if path.name.lower().endswith(WORKBOOK_SUFFIXES):
        return preview_sheet(path, str(path), sheet, heading)
    return preview_delimited_file(path, str(path), heading)


def is_data_name(name: str, *, alone: bool = True) -> bool:
    """Return whether a file of this name can hold records.

    A .txt file counts only `alone`: in a folder most are notes.
    """
    lowered = name.lower()
    return lowered.endswith((*SUFFIXES, *WORKBOOK_SUFFIXES)) or (alone and lowered.endswith(PROMPT_FILE_SUFFIXES))


def list_unread_files(source: str) -> list[str]:
    """Return the files of a directory that are not read because they are not in the training split."""
    folder = Path(source).expanduser()
    if not folder.is_dir():
        return []
    try:
        used = {file.name for file in _resolve_directory(folder, None, merge_splits=False)}
    except AmbiguousSplit:  # only a run of an earlier release reads such a directory
        used = {file.name for file in _resolve_directory(folder, None, merge_splits=True)}
    return [str(file.relative_to(folder)) for file in _list_data_files(folder) if str(file) not in used]


def _list_data_files(folder: Path) -> dict[Path, str | None]:
    """Return the data files of a directory with their splits."""
    splits = {}
    for file in sorted(folder.rglob("*")):
        if not file.is_file() or file.name in _NOT_DATA:
            continue
        relative = file.relative_to(folder)
        is_hidden = any(part.startswith((".", "cache-", "~$")) for part in relative.parts)
        if is_data_name(file.name, alone=False) and not is_hidden:
            splits[file] = _guess_split(relative)
    return splits


def _resolve_directory(folder: Path, split: str | None, merge_splits: bool) -> Iterator[DataSource]:
    """Yield the data files of one split of a directory: by default the training split, or all files if it has none."""
    files = _list_data_files(folder)
    if not files:
        raise UserError(
            "the directory has no data files", where=str(folder), fix=t("Known endings: {endings}", ", ".join(SUFFIXES))
        )
    declared = {file: _declared_split(file, folder) for file in files}
    kind = next((name for name, words in _SPLITS.items() if split in words), None)
    if kind:
        selected = [file for file, guessed in files.items() if guessed == kind]
    elif split is not None:
        selected = [file for file in files if split == (declared[file] or file.name.partition(".")[0])]
    else:
        selected = [file for file, guessed in files.items() if guessed in ("train", None)] or list(files)
    if not selected:
        all_splits = (declared[file] or guessed for file, guessed in files.items())
        names = sorted({name for name in all_splits if name})
        there = "Give the directory alone, or its files"
        if names:
            there = t("There are {splits}", ", ".join(names))
        raise UserError(t("no file is of the split {split!r}", kind or split), where=str(folder), fix=there)
    if not merge_splits:
        selected = _select_one_split({file: declared[file] for file in selected}, split or "train", folder)
    yield from (_file_source(file, str(file)) for file in selected)


def _declared_split(file: Path, folder: Path) -> str | None:
    """Return a file's split if the layout is that of the Hub or of `save_to_disk`; otherwise None."""
    if (file.parent.parent / "dataset_dict.json").is_file() and file.parent != folder:
        return file.parent.name
    shard = _SHARD.match(file.name)
    if shard and shard[1] != "data":  # `save_to_disk` calls the shards of every split `data`
        return shard[1]
    return None


def _select_one_split(declared: Mapping[Path, str | None], preferred: str, folder: Path) -> list[Path]:
    """Drop the files of declared splits other than `preferred`. Raises AmbiguousSplit if it is not among several."""
    names = sorted({name for name in declared.values() if name})
    if len(names) > 1 and preferred not in names:
        what = t("the directory has several splits: {splits}", ", ".join(names))
        raise AmbiguousSplit(what, where=str(folder), fix=t("Name one, such as {source}", f"{folder}:{names[0]}"))
    return [file for file, name in declared.items() if len(names) == 1 or name in (None, preferred)]


def _guess_split(path: Path) -> str | None:
    """Guess the split from a file's name, or else from the names of its folders."""
    for part in reversed(path.parts):
        words = re.findall("[a-z]+", part.lower())
        for split, names in _SPLITS.items():
            if any(name in words for name in names):
                return split
    return None


def find_bundled_sample(text: str) -> Path:
    """Return the file of a bundled sample."""
    folder = Path(str(importlib.resources.files("preftune") / "data" / "sample"))
    path = folder / f"{text.removeprefix(BUNDLED_PREFIX)}.jsonl"
    if not path.is_file():
        names = ", ".join(f"{BUNDLED_PREFIX}{file.stem}" for file in sorted(folder.glob("*.jsonl")))
        raise UserError("no such sample", where=text, fix=t("Choose one of {names}", names))
    return path


def _file_source(path: Path, name: str, sheet: str | None = None, heading: int | None = None) -> DataSource:
    """Return the source of one file. `sheet` selects a workbook's sheet; the default is the first one with rows."""
    is_workbook = path.name.lower().endswith(WORKBOOK_SUFFIXES)
    reader: Callable[[Path, str], Iterator[SourceRow]] = get_file_reader(path)
    if is_workbook:
        reader = partial(read_sheet_rows, sheet=sheet, heading=heading)
    elif heading is not None:
        reader = partial(read_delimited_file, heading=heading)

    def rows() -> Iterator[SourceRow]:
        with _explain_read_errors(name):
            yield from reader(path, name)

    def chunks() -> Iterator[bytes]:
        with _explain_read_errors(name), path.open("rb") as file:
            while chunk := file.read(1 << 20):
                yield chunk

    if is_workbook:
        return DataSource(name, rows, chunks, partial(describe_unread_content, path, name, sheet))
    return DataSource(name, rows, chunks, partial(describe_encoding, path, name))


@contextmanager
def _explain_read_errors(name: str) -> Iterator[None]:
    """Turn I/O and decompression errors into UserError."""
    try:
        yield
    except OSError as error:  # also a broken gzip stream
        what = t("cannot be read: {error}", error.strerror or error)
        raise UserError(what, where=name, fix="Check the file, or download it again") from error
    except (EOFError, zlib.error) as error:
        raise UserError(
            t("the compressed file is cut off or damaged: {error}", error), where=name, fix="Download it again"
        ) from error


def _records_source(text: str, records: Sequence[Example]) -> DataSource:
    """Return a source of in-memory records. They are hashed as rows of the native format."""

    def rows() -> Iterator[SourceRow]:
        return (SourceRow(f"{text}:{record.where}", record) for record in records)

    def chunks() -> Iterator[bytes]:
        return (json.dumps(to_native_row(record), sort_keys=True).encode() + b"\n" for record in records)

    return DataSource(text, rows, chunks)


def _hub_source(text: str) -> DataSource:
    """Return the source of a Hugging Face Hub dataset, `owner/name[/subset][:split]`. The default split is train."""
    name, _, split = text.partition(":")
    loaded: list[Any] = []

    def rows() -> Iterator[SourceRow]:
        if not loaded:
            loaded.append(load_split(name, split or "train", text))
        for number, row in enumerate(loaded[0], 1):
            yield SourceRow(f"{text}:row {number}", value_to_row(to_jsonable(row)))

    def chunks() -> Iterator[bytes]:
        for _, row in rows():
            yield json.dumps(row, ensure_ascii=True, sort_keys=True, default=str).encode() + b"\n"

    return DataSource(text, rows, chunks)


def load_split(name: str, split: str, text: str) -> Any:
    """Load a split of the Hub dataset `owner/name[/config]`. Raises UserError, located at the user's `text`."""
    owner, name, *config = name.split("/")
    if not is_offline():
        is_reachable()  # if the Hub is unreachable, the local cache is then read without delay
    try:
        import datasets

        return datasets.load_dataset(f"{owner}/{name}", *config, split=split)
    except Exception as error:  # datasets passes on the errors of many libraries
        reason, _, more = str(error).strip().partition("\n")
        names = re.findall(r"'([^']+)'", (re.search(r"\[.*?\]", more or reason) or [""])[0])
        listed = ", ".join(names[:_MAX_NAMES_SHOWN])
        if len(names) > _MAX_NAMES_SHOWN:
            listed += " ..."
        if names and "onfig" in reason:
            what = "there is no config {config!r}; choose one of {names}"
            if not config:
                what = "this data set has several configs; choose one of {names}"
            fix = t("Write {name}.", "/".join([owner, name, names[0]]))
            raise UserError(t(what, *config[:1], listed), where=text, fix=fix) from error
        if names and "split" in reason:
            fix = t("Write {name}.", f"{'/'.join([owner, name, *config])}:{names[0]}")
            raise UserError(
                t("there is no split {split!r}, only {names}", split, listed), where=text, fix=fix
            ) from error
        fix = suggest_hub_fix(error, f"datasets/{owner}/{name}") or "Check the path, or the name, split and network"
        what = t("no such file, and no Hugging Face Hub data set could be loaded: {reason}", reason)
        raise UserError(what, where=text, fix=fix) from error
