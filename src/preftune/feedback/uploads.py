"""Files that an administrator has uploaded and not used yet. They lie in the project's folder for a day at most."""

from __future__ import annotations

import io
import json
import re
import secrets
import shutil
import time
import zipfile
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from sqlalchemy import Engine

from preftune.data.formats.file_rows import TEXT, WRITTEN
from preftune.data.formats.files import is_data_name
from preftune.errors import UserError
from preftune.feedback.database import project_id
from preftune.feedback.importers.settings import ENDINGS
from preftune.feedback.pictures import ENDINGS as ENDINGS_OF_PICTURES
from preftune.feedback.pictures import FOLDER, as_table
from preftune.home import cache_home
from preftune.language import t
from preftune.text import ENCODINGS, written_in

LARGEST, LARGEST_TABLE = 500 * 2**20, 50 * 2**20
"""Bytes of all files of an upload, and of a single one that is no picture."""
MOST_UNPACKED, MOST_PICTURES = 2 * 2**30, 2000
"""Bytes of what a zip holds, and pictures in an upload."""
KEPT = 86400.0
"""Seconds for which an upload waits to be used."""
_CHOICES, _PICTURES = "choices.json", "pictures.json"
_NOT_IN_NAMES = re.compile(r'[\x00-\x1f/\\:*?"<>|#]+')


@dataclass(frozen=True, slots=True)
class Upload:
    """An upload: its folder has the files as they were sent, and what was chosen for them so far."""

    folder: Path

    @property
    def token(self) -> str:
        """Its name in addresses."""
        return self.folder.name

    @property
    def files(self) -> list[Path]:
        """Its files, by name."""
        return sorted((self.folder / "files").iterdir())

    @property
    def pictures(self) -> dict[str, Path]:
        """Its pictures by the names that they came with."""
        file = self.folder / _PICTURES
        names: list[str] = json.loads(file.read_text(encoding="utf-8")) if file.exists() else []
        return {name: self.folder / FOLDER / str(number) for number, name in enumerate(names)}

    @property
    def ready(self) -> Path:
        """The folder of the pictures that are ready to be shown."""
        return self.folder / "ready"

    @property
    def with_one_answer(self) -> Path:
        """The questions to which a model shall write a second answer, as records."""
        return self.folder / "with-one-answer.jsonl"

    @property
    def choices(self) -> dict[str, Any]:
        """What was chosen."""
        file = self.folder / _CHOICES
        found: dict[str, Any] = json.loads(file.read_text(encoding="utf-8")) if file.exists() else {}
        return found

    def choose(self, choices: Mapping[str, Any]) -> None:
        """Remember what was chosen."""
        new = self.folder / f"{secrets.token_hex(4)}.new"
        new.write_text(json.dumps(dict(choices), ensure_ascii=False), encoding="utf-8")
        new.replace(self.folder / _CHOICES)

    def remove(self) -> None:
        """Delete its files."""
        shutil.rmtree(self.folder, ignore_errors=True)


def folder_of(engine: Engine) -> Path:
    """Where a project's uploads lie: in its folder, or for one in PostgreSQL in the user's own cache."""
    if engine.url.get_backend_name() == "sqlite":
        return Path(str(engine.url.database)).parent / "uploads"
    return cache_home() / "uploads" / project_id(engine)


def keep(engine: Engine, files: Iterable[tuple[str, IO[bytes]]], choices: Mapping[str, Any] | None = None) -> Upload:
    """Store files until they are used. Raises UserError for one that is empty or that nobody can read; nothing is stored then."""
    remove_old(engine)
    root = folder_of(engine)
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    upload = Upload(root / secrets.token_urlsafe(9))
    for folder in ("files", FOLDER):
        (upload.folder / folder).mkdir(parents=True)
    try:
        names = list[str]()
        for name, content in files:
            for inner, unpacked in _unpacked(name, content) if name.lower().endswith(".zip") else [(name, content)]:
                if not inner.lower().endswith(ENDINGS_OF_PICTURES):
                    _store(upload.folder / "files", inner, unpacked)
                    continue
                _copy(unpacked, upload.folder / FOLDER / str(len(names)))
                names.append(inner)
                if len(names) > MOST_PICTURES:
                    fix = "Add the others later, on the page of the task."
                    raise UserError(t("there are more than {n} pictures", MOST_PICTURES), where="upload", fix=fix)
        (upload.folder / _PICTURES).write_text(json.dumps(names, ensure_ascii=False), encoding="utf-8")
        if names and not upload.files and (table := as_table(names)):
            (upload.folder / "files" / "pictures.csv").write_text(table, encoding="utf-8")
        elif names and not upload.files:
            fix = "Add a table with the questions, and the names of the pictures in its columns."
            raise UserError("there are only pictures, and nothing says what belongs together", where="upload", fix=fix)
        if not upload.files:
            raise UserError("choose a file first", where="upload")
    except BaseException:
        upload.remove()
        raise
    upload.choose(choices or {})
    return upload


def _unpacked(name: str, content: IO[bytes]) -> Iterator[tuple[str, IO[bytes]]]:
    """The tables and pictures in a zip, with their folders. Raises UserError where it cannot be read, or is too large."""
    try:
        with zipfile.ZipFile(
            content
        ) as packed:  # names that are marked as Unicode are read so anyway, others as those of MS-DOS
            names = "\n".join(one.filename for one in packed.infolist() if not one.flag_bits & 0x800)
        with zipfile.ZipFile(
            content, metadata_encoding=written_in(io.BytesIO(names.encode("cp437", errors="replace")))
        ) as packed:
            inside = [
                one
                for one in packed.infolist()
                if not one.is_dir() and not re.search(r"(^|/)(__MACOSX/|\.|~\$)", one.filename)
            ]
            if sum(one.file_size for one in inside) > MOST_UNPACKED:
                raise UserError(
                    t("more than {n} GB are in {name}", MOST_UNPACKED >> 30, name),
                    where="upload",
                    fix="Send it in parts.",
                )
            tables = [
                one.filename
                for one in inside
                if is_data_name(one.filename) and not one.filename.lower().endswith(".txt")
            ]
            for entry in inside:
                inner = entry.filename
                if inner in tables or inner.lower().endswith((*ENDINGS_OF_PICTURES, *([] if tables else [".txt"]))):
                    with packed.open(entry) as unpacked:
                        yield inner, unpacked
    except (
        zipfile.BadZipFile,
        zlib.error,
        EOFError,
        NotImplementedError,
        RuntimeError,
    ) as error:  # it may have a password
        raise UserError(
            t("this zip cannot be read: {why}", error), where=name, fix="Pack it again, without a password."
        ) from None


def _copy(content: IO[bytes], path: Path) -> None:
    with path.open("wb") as file:
        shutil.copyfileobj(content, file)


def _store(folder: Path, name: str, content: IO[bytes]) -> None:
    name = _NOT_IN_NAMES.sub(" ", name.replace("\\", "/").rpartition("/")[2]).strip(" .")
    ending = Path(name).suffix.lower()
    if not (is_data_name(name) or ending in ENDINGS) or ending == ".gz":
        fix = "Upload a table (.xlsx, .csv), JSON lines (.jsonl), the export of another tool, or a zip with a table and pictures."
        raise UserError(t("this kind of file cannot be read: {name}", name[-60:] or "?"), where="upload", fix=fix)
    stem = Path(name).stem[:80]
    again = sum(path.stem == stem or path.stem.startswith(f"{stem} (") for path in folder.iterdir())
    path = folder / f"{stem}{f' ({again + 1})' if again else ''}{ending}"
    _copy(content, path)
    if not path.stat().st_size:
        raise UserError(t("the file is empty: {name}", path.name), where="upload")
    if path.stat().st_size > LARGEST_TABLE:
        raise UserError(
            t("the table is larger than {n} MB: {name}", LARGEST_TABLE >> 20, path.name),
            where="upload",
            fix="Send it in parts.",
        )


def open_upload(engine: Engine, token: str) -> Upload | None:
    """An upload by its name; None where it was used or is too old."""
    folder = folder_of(engine) / token
    return Upload(folder) if re.fullmatch(r"[\w-]+", token) and (folder / _CHOICES).is_file() else None


def picture(engine: Engine, name: str) -> bytes | None:
    """A picture of an upload that waits to be used, by its hash."""
    found = folder_of(engine).glob(f"*/ready/{name}.webp") if name.isalnum() else ()
    return next((file.read_bytes() for file in found), None)


def remove_old(engine: Engine) -> None:
    """Delete the uploads that nobody used for a day."""
    for folder in folder_of(engine).glob("*"):
        if folder.stat().st_mtime < time.time() - KEPT:
            Upload(folder).remove()


def readable(path: Path, encoding: str) -> Path:
    """The file, or a copy in UTF-8 where somebody chose how it is written."""
    if encoding not in ENCODINGS or not path.name.lower().endswith((*TEXT, *WRITTEN)):
        return path
    copy = path.parent.parent / encoding / path.name
    if not copy.exists():
        copy.parent.mkdir(exist_ok=True)
        copy.write_bytes(path.read_bytes().decode(encoding, errors="replace").encode())
    return copy
