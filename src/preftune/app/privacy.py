"""Who may read end users' text: administrators. Annotators see what is assigned to them, and viewers only numbers."""

from __future__ import annotations

from contextlib import suppress

from fastapi import HTTPException, Request

from preftune.data.lineage import EXCHANGES_SUFFIX
from preftune.errors import UserError
from preftune.feedback.chat_items import has_chats, load_chat_items
from preftune.feedback.people import Person
from preftune.launch.listing import find_run_entry

ADMINISTRATORS_ONLY = "Only administrators see what users wrote in their chats."


def may_read_chats(person: Person | None) -> bool:
    """Return whether this person may read end users' text. None stands for the holder of a shared link."""
    return person is not None and person.role == "admin"


def may_read_item(request: Request, person: Person, item: int) -> bool:
    """Return whether this person may open an annotation item that is not assigned to them."""
    if may_read_chats(person):
        return True
    with request.app.state.engine.connect() as connection:
        return item not in load_chat_items(connection)


def may_read_run(request: Request, person: Person | None, run: str) -> bool:
    """Return whether this person may see a run's prompts, answers and output.

    Chats reach a run in many ways, so the rule covers every run of a project that has them. Projects can share a runs
    folder, so it also covers runs that were trained on another project's chats.
    """
    if may_read_chats(person):
        return True
    if has_chats(request.app.state.engine):
        return False
    with suppress(UserError):
        manifest = find_run_entry(request.app.state.runs, run).run
        return manifest is None or not any(key.endswith(EXCHANGES_SUFFIX) for key in manifest.judgements)
    return True


def refuse_unless(is_allowed: bool) -> None:
    """Raise a 403 that says who may read chats."""
    if not is_allowed:
        raise HTTPException(403, ADMINISTRATORS_ONLY)
