"""Temporary storage for uploaded files that have not been imported yet. They are kept for at most a day."""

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

from preftune.data.formats.file_rows import PROMPT_FILE_SUFFIXES, TEXT_DATA_SUFFIXES
from preftune.data.formats.files import is_data_name
from preftune.errors import UserError
from preftune.feedback.database import get_project_id
from preftune.feedback.images import IMAGE_SUFFIXES as ENDINGS_OF_PICTURES
from preftune.feedback.images import IMAGES_FOLDER, build_table_from_image_names
from preftune.feedback.importers.settings import SETTINGS_SUFFIXES
from preftune.home import cache_home
from preftune.language import t
from preftune.text import ENCODINGS, detect_file_encoding

MAX_UPLOAD_BYTES = 500 * 2**20
"""Maximum total size of an upload in bytes."""
MAX_TABLE_BYTES = 50 * 2**20
"""Maximum size in bytes of a file that is not an image."""
MAX_UNPACKED_BYTES = 2 * 2**30
"""Maximum unpacked size of a zip archive in bytes."""
MAX_IMAGES = 2000
"""Maximum number of images in an upload."""
UPLOAD_TTL_SECONDS = 86400.0
"""Seconds for which an unused upload is kept."""
_CHOICES_FILE = "choices.json"
_IMAGE_NAMES_FILE = "pictures.json"
_UNSAFE_NAME_CHARACTERS = re.compile(r'[\x00-\x1f/\\:*?"<>|#]+')


@dataclass(frozen=True, slots=True)
class Upload:
    """A pending upload. Its folder has the files as they were sent, and the import settings chosen so far."""

    folder: Path

    @property
    def token(self) -> str:
        """Its id in URLs."""
        return self.folder.name

    @property
    def files(self) -> list[Path]:
        """Its data and configuration files, sorted by name."""
        return sorted((self.folder / "files").iterdir())

    @property
    def pictures(self) -> dict[str, Path]:
        """Its images, keyed by their original names."""
        file = self.folder / _IMAGE_NAMES_FILE
        if not file.exists():
            return {}
        names: list[str] = json.loads(file.read_text(encoding="utf-8"))
        return {name: self.folder / IMAGES_FOLDER / str(number) for number, name in enumerate(names)}

    @property
    def ready(self) -> Path:
        """The folder of its converted images."""
        return self.folder / "ready"

    @property
    def with_one_answer(self) -> Path:
        """The records file with the prompts for which a model should generate a second response."""
        return self.folder / "with-one-answer.jsonl"

    @property
    def choices(self) -> dict[str, Any]:
        """The import settings chosen so far."""
        file = self.folder / _CHOICES_FILE
        if not file.exists():
            return {}
        choices: dict[str, Any] = json.loads(file.read_text(encoding="utf-8"))
        return choices

    def choose(self, choices: Mapping[str, Any]) -> None:
        """Save the import settings."""
        new = self.folder / f"{secrets.token_hex(4)}.new"
        new.write_text(json.dumps(dict(choices), ensure_ascii=False), encoding="utf-8")
        new.replace(self.folder / _CHOICES_FILE)

    def remove(self) -> None:
        """Delete its files."""
        shutil.rmtree(self.folder, ignore_errors=True)


def get_uploads_folder(engine: Engine) -> Path:
    """Return the folder for a project's uploads: inside its folder, or in the user's cache for PostgreSQL."""
    if engine.url.get_backend_name() == "sqlite":
        return Path(str(engine.url.database)).parent / "uploads"
    return cache_home() / "uploads" / get_project_id(engine)


def save_upload(
    engine: Engine, files: Iterable[tuple[str, IO[bytes]]], choices: Mapping[str, Any] | None = None
) -> Upload:
    """Store uploaded files. Raises UserError, and stores nothing, if a file is empty or of an unsupported type."""
    remove_expired_uploads(engine)
    root = get_uploads_folder(engine)
    root.mkdir(mode=0o700, parents=True, exist_ok=True)
    upload = Upload(root / secrets.token_urlsafe(9))
    for folder in ("files", IMAGES_FOLDER):
        (upload.folder / folder).mkdir(parents=True)
    try:
        names = list[str]()
        for name, content in files:
            members = _iter_zip_members(name, content) if name.lower().endswith(".zip") else [(name, content)]
            for inner, unpacked in members:
                if not inner.lower().endswith(ENDINGS_OF_PICTURES):
                    _store_data_file(upload.folder / "files", inner, unpacked)
                    continue
                _copy_to_file(unpacked, upload.folder / IMAGES_FOLDER / str(len(names)))
                names.append(inner)
                if len(names) > MAX_IMAGES:
                    fix = "Add the others later, on the page of the task."
                    raise UserError(t("there are more than {n} pictures", MAX_IMAGES), where="upload", fix=fix)
        (upload.folder / _IMAGE_NAMES_FILE).write_text(json.dumps(names, ensure_ascii=False), encoding="utf-8")
        if names and not upload.files:
            table = build_table_from_image_names(names)
            if not table:
                fix = "Add a table with the questions, and the names of the pictures in its columns."
                raise UserError(
                    "there are only pictures, and nothing says what belongs together", where="upload", fix=fix
                )
            (upload.folder / "files" / "pictures.csv").write_text(table, encoding="utf-8")
        if not upload.files:
            raise UserError("choose a file first", where="upload")
    except BaseException:
        upload.remove()
        raise
    upload.choose(choices or {})
    return upload


def _iter_zip_members(name: str, content: IO[bytes]) -> Iterator[tuple[str, IO[bytes]]]:
    """Yield a zip archive's tables and images with their paths. Raises UserError if it is unreadable or too large."""
    try:
        # Names with the UTF-8 flag are always decoded correctly. The others are read as cp437, so guess their encoding.
        with zipfile.ZipFile(content) as archive:
            names = "\n".join(entry.filename for entry in archive.infolist() if not entry.flag_bits & 0x800)
        encoding = detect_file_encoding(io.BytesIO(names.encode("cp437", errors="replace")))
        with zipfile.ZipFile(content, metadata_encoding=encoding) as archive:
            entries = [
                entry
                for entry in archive.infolist()
                if not entry.is_dir() and not re.search(r"(^|/)(__MACOSX/|\.|~\$)", entry.filename)
            ]
            if sum(entry.file_size for entry in entries) > MAX_UNPACKED_BYTES:
                raise UserError(
                    t("more than {n} GB are in {name}", MAX_UNPACKED_BYTES >> 30, name),
                    where="upload",
                    fix="Send it in parts.",
                )
            tables = [
                entry.filename
                for entry in entries
                if is_data_name(entry.filename) and not entry.filename.lower().endswith(".txt")
            ]
            other_suffixes: tuple[str, ...] = ENDINGS_OF_PICTURES
            if not tables:
                other_suffixes += (".txt",)
            for entry in entries:
                if entry.filename in tables or entry.filename.lower().endswith(other_suffixes):
                    with archive.open(entry) as unpacked:
                        yield entry.filename, unpacked
    except (zipfile.BadZipFile, zlib.error, EOFError, NotImplementedError, RuntimeError) as error:
        # RuntimeError means that it is password-protected.
        raise UserError(
            t("this zip cannot be read: {why}", error), where=name, fix="Pack it again, without a password."
        ) from None


def _copy_to_file(content: IO[bytes], path: Path) -> None:
    with path.open("wb") as file:
        shutil.copyfileobj(content, file)


def _store_data_file(folder: Path, name: str, content: IO[bytes]) -> None:
    name = _UNSAFE_NAME_CHARACTERS.sub(" ", name.replace("\\", "/").rpartition("/")[2]).strip(" .")
    ending = Path(name).suffix.lower()
    if not (is_data_name(name) or ending in SETTINGS_SUFFIXES) or ending == ".gz":
        fix = (
            "Upload a table (.xlsx, .csv), JSON lines (.jsonl), the export of another tool, "
            "or a zip with a table and pictures."
        )
        raise UserError(t("this kind of file cannot be read: {name}", name[-60:] or "?"), where="upload", fix=fix)
    stem = Path(name).stem[:80]
    duplicates = sum(path.stem == stem or path.stem.startswith(f"{stem} (") for path in folder.iterdir())
    if duplicates:
        stem = f"{stem} ({duplicates + 1})"
    path = folder / f"{stem}{ending}"
    _copy_to_file(content, path)
    if not path.stat().st_size:
        raise UserError(t("the file is empty: {name}", path.name), where="upload")
    if path.stat().st_size > MAX_TABLE_BYTES:
        raise UserError(
            t("the table is larger than {n} MB: {name}", MAX_TABLE_BYTES >> 20, path.name),
            where="upload",
            fix="Send it in parts.",
        )


def open_upload(engine: Engine, token: str) -> Upload | None:
    """Return the upload with this token, or None if it has been used or has expired."""
    folder = get_uploads_folder(engine) / token
    if re.fullmatch(r"[\w-]+", token) and (folder / _CHOICES_FILE).is_file():
        return Upload(folder)
    return None


def load_pending_image(engine: Engine, name: str) -> bytes | None:
    """Return the image with this hash from any pending upload, or None."""
    if not name.isalnum():
        return None
    return next((file.read_bytes() for file in get_uploads_folder(engine).glob(f"*/ready/{name}.webp")), None)


def remove_expired_uploads(engine: Engine) -> None:
    """Delete the uploads that have not been used for a day."""
    for folder in get_uploads_folder(engine).glob("*"):
        if folder.stat().st_mtime < time.time() - UPLOAD_TTL_SECONDS:
            Upload(folder).remove()


def transcode_to_utf8(path: Path, encoding: str) -> Path:
    """Return a UTF-8 copy of a text file if the user has chosen its encoding, otherwise the file itself."""
    if encoding not in ENCODINGS or not path.name.lower().endswith((*PROMPT_FILE_SUFFIXES, *TEXT_DATA_SUFFIXES)):
        return path
    copy = path.parent.parent / encoding / path.name
    if not copy.exists():
        copy.parent.mkdir(exist_ok=True)
        copy.write_bytes(path.read_bytes().decode(encoding, errors="replace").encode())
    return copy
