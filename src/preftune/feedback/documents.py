"""A project's documents (knowledge base) for retrieval (RAG): storage, backup, and adding passages to prompts."""

from __future__ import annotations

import os
import re
import secrets
import shutil
import threading
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from sqlalchemy import Engine

from preftune.data.formats.turns import as_turns
from preftune.data.records import Example
from preftune.data.retrieval import FALLBACK_REPLY_FILE, Retriever, list_document_files, open_retriever
from preftune.data.retrieval.loading import evict_document, load_documents
from preftune.data.tables.values import is_project_image
from preftune.errors import UserError
from preftune.feedback.database import DATABASE_FILE, back_up_database, get_project_id
from preftune.feedback.images import from_stored_prompt, to_stored_prompt
from preftune.feedback.new_items import Item
from preftune.language import listed, t
from preftune.text import read_text

DOCUMENTS_FOLDER = "facts"
MAX_DOCUMENT_BYTES = 50 * 2**20
"""Maximum size of a document in bytes."""
MAX_FALLBACK_LENGTH = 500
"""Maximum length of the fallback reply, which is given when the documents contain no answer."""
_UNSAFE_NAME_CHARACTERS = re.compile(r'[\x00-\x1f\x7f/\\:*?"<>|]+')


@dataclass(frozen=True, slots=True)
class Document:
    """A project document, with its number of passages or the reason why it has none."""

    name: str
    passages: int
    problem: str = ""
    notices: tuple[str, ...] = ()
    """What was guessed or left out."""


def get_project_folder(engine: Engine, runs: Path) -> Path:
    """Return a project's folder. For PostgreSQL it is next to the runs, and for a backup next to its file."""
    if engine.url.get_backend_name() == "sqlite":
        file = Path(str(engine.url.database))
        return file.parent if file.name == DATABASE_FILE else _backup_files_folder(file)
    return runs.parent / f"project-{get_project_id(engine)}"


def _backup_files_folder(backup: Path) -> Path:
    return backup.with_name(f"{backup.name}-files")


def back_up_project(engine: Engine, file: Path) -> Path | None:
    """Back up a project to a new file, and its documents to a new folder next to it. Return that folder, or None."""
    documents = get_documents_folder(get_project_folder(engine, Path()))
    copy = _backup_files_folder(file)
    if copy.exists():
        raise UserError("this folder exists", where=str(copy), fix="Choose another name, or remove the folder.")
    try:
        back_up_database(engine, file)
    except UserError as error:
        if engine.dialect.name == "sqlite" or not documents.is_dir():
            raise
        also = t("Copy this folder as well, it has the documents: {folder}", documents.parent)
        raise UserError(error.what, where=error.where, fix=listed((error.fix, also), ". ")) from None
    if not documents.is_dir():
        return None
    # Hidden files are uploads in progress.
    shutil.copytree(documents, get_documents_folder(copy), ignore=shutil.ignore_patterns(".*"))
    return copy


def get_documents_folder(project: Path) -> Path:
    """Return the folder that holds a project's documents."""
    return project / DOCUMENTS_FOLDER


def open_project_retriever(project: Path) -> Retriever | None:
    """Return the retriever over a project's documents, or None if it has no readable documents."""
    if not get_documents_folder(project).is_dir():
        return None
    try:
        facts = open_retriever(get_documents_folder(project))
        facts.passages()  # the cached documents may have been deleted
    except UserError:
        return None
    return facts


def add_context_to_item(item: Item, facts: Retriever | None) -> Item:
    """Add retrieved passages to an item's prompt. Items without a prompt, and image items, are unchanged."""
    if facts is None or not item.prompt or any(is_project_image(text) for text, _ in item.responses):
        return item
    return item._replace(prompt=add_context_to_prompt(item.prompt, facts))


def add_context_to_prompt(prompt: Any, facts: Retriever) -> Any:
    """Return a stored prompt with freshly retrieved passages in place of any previous ones."""
    return to_stored_prompt(Example(facts.add_context(as_turns(from_stored_prompt(prompt))), ()))


def list_documents(project: Path) -> list[Document]:
    """List a project's documents by name."""
    folder = get_documents_folder(project)
    files = list_document_files(folder)
    listing = []
    for file, loaded in zip(files, load_documents(files), strict=True):
        problem = ""
        if loaded.error:
            problem = UserError(loaded.error.what, fix=loaded.error.fix).message  # without the path on the server
        listing.append(Document(str(file.relative_to(folder)), len(loaded.passages), problem, tuple(loaded.notices)))
    return listing


def index_in_background(project: Path) -> None:
    """Index a project's documents in a thread, so that the first question need not wait for all of it."""

    def build_index() -> None:
        retriever = open_project_retriever(project)
        with suppress(UserError):  # the first question reports it
            if retriever:
                retriever.build_index()

    threading.Thread(target=build_index, name="document-index", daemon=True).start()


def save_document(project: Path, name: str, content: IO[bytes], instead: str = "") -> None:
    """Store a document, replacing any document with the same name and the one named `instead`.

    Raises UserError if it is empty or too large, or has no usable name.
    """
    name = _UNSAFE_NAME_CHARACTERS.sub(" ", name.replace("\\", "/").rpartition("/")[2]).strip(" .~")
    stem, ending = os.path.splitext(name)
    name = f"{stem[:80].strip()}{ending[:20]}"
    if not stem:
        raise UserError("this file has no name", fix="Give it one, and upload it again.")
    folder = get_documents_folder(project)
    folder.mkdir(parents=True, exist_ok=True)
    new = folder / f".{secrets.token_hex(8)}{ending[:20]}"  # renamed atomically: readers never see a partial file
    try:
        with new.open("wb") as file:
            shutil.copyfileobj(content, file)
        if not new.stat().st_size:
            raise UserError(t("the file is empty: {name}", name))
        if new.stat().st_size > MAX_DOCUMENT_BYTES:
            raise UserError(
                t("the document is larger than {n} MB: {name}", MAX_DOCUMENT_BYTES >> 20, name),
                fix="Upload it in parts.",
            )
        if name == FALLBACK_REPLY_FILE:
            set_fallback_reply(project, read_text(new))
        else:
            evict_document(folder / name)
            load_documents([new])  # fills the cache, so that no other request waits for the parser
            new.replace(folder / name)
    finally:
        new.unlink(missing_ok=True)
    if instead != name:
        delete_document(project, instead)


def delete_document(project: Path, name: str) -> None:
    """Delete the document with this name, if it exists."""
    folder = get_documents_folder(project)
    for file in list_document_files(folder):
        if str(file.relative_to(folder)) == name:
            evict_document(file)
            file.unlink(missing_ok=True)


def set_fallback_reply(project: Path, sentence: str) -> None:
    """Store the reply for questions that the documents do not answer. An empty one selects Preftune's default."""
    folder = get_documents_folder(project)
    folder.mkdir(parents=True, exist_ok=True)
    (folder / FALLBACK_REPLY_FILE).write_text(" ".join(sentence.split())[:MAX_FALLBACK_LENGTH], encoding="utf-8")


def get_fallback_reply(project: Path) -> str:
    """Return the project's custom fallback reply, or an empty string."""
    file = get_documents_folder(project) / FALLBACK_REPLY_FILE
    return read_text(file).strip() if file.is_file() else ""
