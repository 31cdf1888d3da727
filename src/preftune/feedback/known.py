"""A project's documents (knowledge base) for retrieval (RAG): storage, backup, and adding passages to prompts."""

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
"""Maximum size of a document in bytes."""
LONGEST = 500
"""Maximum length of the fallback reply, which is given when the documents contain no answer."""
_NOT_IN_NAMES = re.compile(r'[\x00-\x1f\x7f/\\:*?"<>|]+')


@dataclass(frozen=True, slots=True)
class Document:
    """A project document, with its number of passages or the reason why it has none."""

    name: str
    passages: int
    problem: str = ""


def project_folder(engine: Engine, runs: Path) -> Path:
    """Return a project's folder. For PostgreSQL it is next to the runs, and for a backup next to its file."""
    if engine.url.get_backend_name() == "sqlite":
        file = Path(str(engine.url.database))
        return file.parent if file.name == FILE else _beside(file)
    return runs.parent / f"project-{project_id(engine)}"


def _beside(backup: Path) -> Path:
    return backup.with_name(f"{backup.name}-files")


def back_up(engine: Engine, file: Path) -> Path | None:
    """Back up a project to a new file, and its documents to a new folder next to it. Return that folder, or None."""
    documents = folder_of(project_folder(engine, Path()))
    copy = _beside(file)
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
    # Hidden files are uploads in progress.
    shutil.copytree(documents, folder_of(copy), ignore=shutil.ignore_patterns(".*"))
    return copy


def folder_of(project: Path) -> Path:
    """Return the folder that holds a project's documents."""
    return project / FOLDER


def facts_of(project: Path) -> Facts | None:
    """Return the retriever over a project's documents, or None if it has no readable documents."""
    if not folder_of(project).is_dir():
        return None
    try:
        facts = open_facts(folder_of(project))
        facts.passages()  # the cached documents may have been deleted
    except UserError:
        return None
    return facts


def told(item: Item, facts: Facts | None) -> Item:
    """Add retrieved passages to an item's prompt. Items without a prompt, and image items, are unchanged."""
    if facts is None or not item.prompt or any(is_picture(text) for text, _ in item.responses):
        return item
    return item._replace(prompt=tell(item.prompt, facts))


def tell(prompt: Any, facts: Facts) -> Any:
    """Return a stored prompt with freshly retrieved passages in place of any previous ones."""
    return shown(Example(facts.tell(as_turns(as_prompt(prompt))), ()))


def documents(project: Path) -> list[Document]:
    """List a project's documents by name."""
    retriever = facts_of(project)
    folder = folder_of(project)
    passage_counts = Counter[str]()
    if retriever:
        passage_counts.update(passage.source for passage in retriever.passages())
    listing = []
    for file in files_in(folder):
        problem = ""
        if not passage_counts[file.name]:
            result = as_now(file, file.stat().st_mtime_ns, file.stat().st_size)
            if isinstance(result, UserError):
                problem = UserError(result.what, fix=result.fix).message  # without the file's path on the server
        listing.append(Document(str(file.relative_to(folder)), passage_counts[file.name], problem))
    return listing


def keep(project: Path, name: str, content: IO[bytes], instead: str = "") -> None:
    """Store a document, replacing any document with the same name and the one named `instead`.

    Raises UserError if it is empty or too large, or has no usable name.
    """
    name = _NOT_IN_NAMES.sub(" ", name.replace("\\", "/").rpartition("/")[2]).strip(" .~")
    stem, ending = os.path.splitext(name)
    name = f"{stem[:80].strip()}{ending[:20]}"
    if not stem:
        raise UserError("this file has no name", fix="Give it one, and upload it again.")
    folder = folder_of(project)
    folder.mkdir(parents=True, exist_ok=True)
    new = folder / f".{secrets.token_hex(8)}"  # renamed atomically, so that readers never see a partial file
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
    """Delete the document with this name, if it exists."""
    folder = folder_of(project)
    for file in files_in(folder):
        if str(file.relative_to(folder)) == name:
            file.unlink(missing_ok=True)


def say_where_not_known(project: Path, sentence: str) -> None:
    """Store the reply for questions that the documents do not answer. An empty one selects Preftune's default."""
    folder = folder_of(project)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / NOT_KNOWN).write_text(" ".join(sentence.split())[:LONGEST], encoding="utf-8")


def sentence_of(project: Path) -> str:
    """Return the project's custom fallback reply, or an empty string."""
    file = folder_of(project) / NOT_KNOWN
    return read_text(file).strip() if file.is_file() else ""
