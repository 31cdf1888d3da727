"""What a team knows: the documents in the folder of its project. They stand before each question."""

from __future__ import annotations

import os
import re
import secrets
import shutil
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from sqlalchemy import Engine

from preftune.data.facts import NOT_KNOWN, Facts, files_in, open_facts
from preftune.data.facts.documents import as_now
from preftune.data.formats.turns import as_turns
from preftune.data.records import Example
from preftune.data.tables.values import is_picture
from preftune.errors import UserError
from preftune.feedback.database import FILE, backup, project_id
from preftune.feedback.new_items import Item
from preftune.feedback.pictures import as_prompt, shown
from preftune.language import listed, t
from preftune.text import read_text

FOLDER = "facts"
LARGEST = 50 * 2**20
"""Bytes of a document."""
LONGEST = 500
"""Characters of the sentence that is said where the facts have no answer."""
_NOT_IN_NAMES = re.compile(r'[\x00-\x1f\x7f/\\:*?"<>|]+')


@dataclass(frozen=True, slots=True)
class Document:
    """A document of a project: how many passages were read, or why there are none."""

    name: str
    passages: int
    problem: str = ""


def project_folder(engine: Engine, runs: Path) -> Path:
    """The folder of a project; for one in PostgreSQL a folder beside its runs, for a backup one beside its file."""
    if engine.url.get_backend_name() == "sqlite":
        file = Path(str(engine.url.database))
        return file.parent if file.name == FILE else _beside(file)
    return runs.parent / f"project-{project_id(engine)}"


def _beside(backup: Path) -> Path:
    return backup.with_name(f"{backup.name}-files")


def back_up(engine: Engine, file: Path) -> Path | None:
    """Write the project to a new file, and its documents to a new folder beside it, which is returned if there are any."""
    documents, copy = folder_of(project_folder(engine, Path())), _beside(file)
    if copy.exists():
        raise UserError("this folder exists", where=str(copy), fix="Choose another name, or remove the folder.")
    try:
        backup(engine, file)
    except UserError as error:
        if engine.dialect.name == "sqlite" or not documents.is_dir():
            raise
        also = t("Copy this folder as well, it has the documents: {folder}", documents.parent)
        raise UserError(error.what, where=error.where, fix=listed((error.fix, also), ". ")) from None
    if not documents.is_dir():
        return None
    shutil.copytree(documents, folder_of(copy), ignore=shutil.ignore_patterns(".*"))  # a hidden one is being written
    return copy


def folder_of(project: Path) -> Path:
    """Where the documents of a project are."""
    return project / FOLDER


def facts_of(project: Path) -> Facts | None:
    """The facts of a project; None where it has no documents that can be read."""
    if not folder_of(project).is_dir():
        return None
    try:
        facts = open_facts(folder_of(project))
        facts.passages()  # what it had may be gone
    except UserError:
        return None
    return facts


def told(item: Item, facts: Facts | None) -> Item:
    """The item with what the facts say about its question. Texts without a question and pictures stay as they are."""
    if facts is None or not item.prompt or any(is_picture(text) for text, _ in item.responses):
        return item
    return item._replace(prompt=tell(item.prompt, facts))


def tell(prompt: Any, facts: Facts) -> Any:
    """A stored prompt with what the facts say now, instead of what they said."""
    return shown(Example(facts.tell(as_turns(as_prompt(prompt))), ()))


def documents(project: Path) -> list[Document]:
    """The documents of a project, by name."""
    facts, folder = facts_of(project), folder_of(project)
    count = Counter(passage.source for passage in facts.passages()) if facts else Counter[str]()
    found = list[Document]()
    for file in files_in(folder):
        read = as_now(file, file.stat().st_mtime_ns, file.stat().st_size) if not count[file.name] else None
        problem = (
            UserError(read.what, fix=read.fix).message if isinstance(read, UserError) else ""
        )  # its place is nobody's business
        found.append(Document(str(file.relative_to(folder)), count[file.name], problem))
    return found


def keep(project: Path, name: str, content: IO[bytes], instead: str = "") -> None:
    """Store a document, in the place of the one with its name. It also takes the place of another one, `instead`.

    Raises UserError for one that is empty or too large, and for a name that is none.
    """
    name = _NOT_IN_NAMES.sub(" ", name.replace("\\", "/").rpartition("/")[2]).strip(" .~")
    stem, ending = os.path.splitext(name)
    name = f"{stem[:80].strip()}{ending[:20]}"
    if not stem:
        raise UserError("this file has no name", fix="Give it one, and upload it again.")
    folder = folder_of(project)
    folder.mkdir(parents=True, exist_ok=True)
    new = folder / f".{secrets.token_hex(8)}"  # who reads the folder meanwhile sees the old one or the new one
    try:
        with new.open("wb") as file:
            shutil.copyfileobj(content, file)
        if not new.stat().st_size:
            raise UserError(t("the file is empty: {name}", name))
        if new.stat().st_size > LARGEST:
            raise UserError(
                t("the document is larger than {n} MB: {name}", LARGEST >> 20, name), fix="Upload it in parts."
            )
        if name == NOT_KNOWN:
            say_where_not_known(project, read_text(new))
        else:
            new.replace(folder / name)
    finally:
        new.unlink(missing_ok=True)
    if instead != name:
        remove(project, instead)


def remove(project: Path, name: str) -> None:
    """Delete the document of this name, if there is one."""
    folder = folder_of(project)
    for file in files_in(folder):
        if str(file.relative_to(folder)) == name:
            file.unlink(missing_ok=True)


def say_where_not_known(project: Path, sentence: str) -> None:
    """Keep what is said where the facts have no answer; an empty sentence is that of Preftune."""
    folder = folder_of(project)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / NOT_KNOWN).write_text(" ".join(sentence.split())[:LONGEST], encoding="utf-8")


def sentence_of(project: Path) -> str:
    """The sentence that the team wrote for this; empty where it wrote none."""
    file = folder_of(project) / NOT_KNOWN
    return read_text(file).strip() if file.is_file() else ""
