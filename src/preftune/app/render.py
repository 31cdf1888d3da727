"""Page rendering: the Jinja environment with translation, static assets, and the navigation bar."""

from __future__ import annotations

import hashlib
import os
import re
import time
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from fastapi import Request
from jinja2 import Environment, FileSystemLoader, StrictUndefined, pass_context
from jinja2.runtime import Context
from markupsafe import Markup, escape
from starlette.responses import Response
from starlette.staticfiles import StaticFiles
from starlette.types import Scope

from preftune.app.evidence import preview_evidence
from preftune.app.markdown import render_formulas, render_markdown
from preftune.app.passages import find_copied_phrases, passages_in_prompt
from preftune.app.text_diff import highlight_new_lines
from preftune.data.tables.values import is_project_image
from preftune.errors import UserError
from preftune.feedback.demo import EXAMPLE_TASK
from preftune.feedback.kinds import format_marked_passages, format_span
from preftune.feedback.new_items import IMAGE_COMPARISON_PREFIX, MODEL_COMPARISON_PREFIX
from preftune.feedback.people import ANNOTATOR_ROLES, Person
from preftune.feedback.work import CHAT_TASK
from preftune.language import LANGUAGES, Message, current_language, plural, t, use_language

APP_FOLDER = Path(__file__).parent
DISPLAY_WORDING = {
    "added items": "added questions",
    "took items back": "took questions back",
    "brought items back": "brought questions back",
    "deleted an item": "deleted a question",
    "took an item back": "took a question back",
    "gave an item out again": "gave a question out again",
    "test item": "test question",
    "items": "questions",
    "the item was deleted": "the question was deleted",
    "the annotator was withdrawn": "the person was withdrawn",
    "gold items check annotators only": "test questions only check people",
    "often differs from the researcher": "often wrong on test questions",
    "the prompt is empty": "the question is empty",
    "a response is empty": "an answer is empty",
    "imported judgements": "imported votes",
    "the item had enough judgements": "the question had enough votes",
}
"""Stored wording, mapped to the wording that pages show."""

TASK_TITLE_TEMPLATES = {
    MODEL_COMPARISON_PREFIX: "Which answer is better? ({model})",
    IMAGE_COMPARISON_PREFIX: "Which picture is better? ({model})",
}
"""Name prefixes of the tasks that compare a run's outputs, mapped to their display titles."""

STATIC_FOLDER = APP_FOLDER / "static"


@cache
def static_url(name: str) -> str:
    """Return the URL of a static file, with a content hash for cache busting."""
    return f"/static/{name}?{hashlib.sha256((STATIC_FOLDER / name).read_bytes()).hexdigest()[:12]}"


class StaticAssets(StaticFiles):
    """Serve the `static` folder. URLs with the current hash are cached forever; all others are revalidated."""

    def __init__(self) -> None:
        super().__init__(directory=STATIC_FOLDER)

    async def get_response(self, path: str, scope: Scope) -> Response:
        """Return the file, or a 304 if it has not changed."""
        response = await super().get_response(path, scope)
        is_current = static_url(path).partition("?")[2] == scope["query_string"].decode("latin-1")
        response.headers["Cache-Control"] = "max-age=31536000, immutable" if is_current else "no-cache"
        return response


def format_as_sentences(said: UserError | str) -> Markup:
    """Format a message, or an error with its fix, as complete sentences. Text in backticks becomes code."""
    if isinstance(said, UserError):
        text = UserError(said.what, fix=said.fix).message
    else:
        text = t(said)
    end = ""
    if not text.endswith(tuple(".。!！?？")):
        end = "。" if current_language() == "zh" else "."
    return Markup(re.sub("`([^`]+)`", r"<code>\1</code>", f"{escape(text)}{end}"))


@pass_context
def display_task_name(context: Context, name: str) -> str:
    """Return a task's display name. Names that the app generates are stored in English, with a run's folder name."""
    for prefix, text in TASK_TITLE_TEMPLATES.items():
        if name.startswith(prefix):
            return t(text, model=context["called"](name.removeprefix(prefix).removesuffix(")")))
    if name in (EXAMPLE_TASK, CHAT_TASK):
        return t(name)
    return name


def is_busy() -> bool:
    """Return whether the system load is so high that everything is slow."""
    return os.getloadavg()[0] > 1.5 * (os.cpu_count() or 1)


def _translate_output(value: Any) -> Any:
    """Translate a `Message` again when it is output, because it may have been created in another language."""
    if isinstance(value, Message):
        return t(value)
    return value


def _translate(text: str, /, *values: Any, **fields: Any) -> str:
    return t(DISPLAY_WORDING.get(text) or text, *values, **fields)


def _escape_exactly(text: str) -> Markup:
    """Escape text and preserve its carriage returns, which browsers would turn into newlines."""
    return Markup(str(escape(text)).replace("\r", "&#13;"))


def _format_day(seconds: float) -> str:
    return time.strftime("%Y-%m-%d", time.localtime(seconds))


def _format_minute(seconds: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))


def _with_technical_term(words: str, field: str) -> Markup:
    """Render everyday words with the field's technical term as a tooltip."""
    return Markup('<abbr title="{}">{}</abbr>').format(field, words)


_environment = Environment(
    loader=FileSystemLoader(APP_FOLDER / "templates"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    finalize=_translate_output,
)
_environment.globals |= {
    "static": static_url,
    "letters": "ABCDEFGHI",
    "plural": plural,
    "t": _translate,
    "is_busy": is_busy,
    "term": _with_technical_term,
}
_environment.tests["picture"] = is_project_image
_environment.filters |= {
    "markdown": render_markdown,
    "formulas": render_formulas,
    "passages": format_marked_passages,
    "marked": format_span,
    "changed": highlight_new_lines,
    "told": passages_in_prompt,
    "evidence": preview_evidence,
    "taken": find_copied_phrases,
    "sentences": format_as_sentences,
    "titled": display_task_name,
    "exact": _escape_exactly,
    "day": _format_day,
    "minute": _format_minute,
}


def render_template(template: str, language: str, /, **values: Any) -> str:
    """Render a template in the given language."""
    gap = " " if language == "en" else ""  # between sentences
    with use_language(language):
        return _environment.get_template(template).render(gap=gap, language=language, languages=LANGUAGES, **values)


OVERVIEW_ROLES = ("admin", "viewer")


class NavigationEntry(NamedTuple):
    """An entry in the navigation bar."""

    address: str
    name: str
    roles: tuple[str, ...]
    parts: tuple[str, ...] = ()
    """Further URL prefixes that belong to this entry."""


NAVIGATION = (
    NavigationEntry("/project", "Project", OVERVIEW_ROLES),
    NavigationEntry("/begin", "Data", ("admin",), ("/upload", "/facts", "/generate", "/tasks", "/items")),
    NavigationEntry("/items", "Data", ("viewer",), ("/tasks",)),
    NavigationEntry("/admin/people", "People", OVERVIEW_ROLES, ("/links", "/api", "/admin/log")),
    NavigationEntry("/judge", "Judge", ("admin",), ("/mine", "/disputes")),
    NavigationEntry("/judge", "Judge", ANNOTATOR_ROLES, ("/disputes",)),
    NavigationEntry("/chat", "Chat", ("admin", *ANNOTATOR_ROLES)),
    NavigationEntry("/mine", "My votes", ANNOTATOR_ROLES),
    NavigationEntry("/admin", "Results", OVERVIEW_ROLES, ("/summary",)),
    NavigationEntry("/runs", "Models", OVERVIEW_ROLES, ("/train", "/compare", "/try", "/take")),
    NavigationEntry("/live", "Live", ("admin",)),
    NavigationEntry("/inbox", "Inbox", ("admin",)),
)
"""In workflow order."""
NAVIGATION_GROUPS = {
    "Annotation": ("/begin", "/items", "/admin/people", "/judge", "/chat", "/admin"),
    "Production": ("/live", "/inbox"),
}
"""The workflows into which the entries are grouped for those who see the whole project."""

NavigationLink = tuple[str, str, bool]


def group_navigation(pages: Sequence[NavigationLink], role: str) -> list[tuple[str, list[NavigationLink]]]:
    """Return the name and the links of each group. A link outside any workflow is a group without a name."""
    names = {address: name for name, addresses in NAVIGATION_GROUPS.items() for address in addresses}
    groups: list[tuple[str, list[NavigationLink]]] = []
    for page in pages:
        name = names.get(page[0], "") if role in OVERVIEW_ROLES else ""
        if name and groups and groups[-1][0] == name:
            groups[-1][1].append(page)
        else:
            groups.append((name, [page]))
    return groups


_environment.globals["group_navigation"] = group_navigation


def build_navigation(request: Request, person: Person | None) -> list[tuple[str, str, bool]]:
    """Return the navigation entries that the user can open, as (URL, name, whether it is the current one)."""
    if person is None:
        return []
    available = request.app.state.addresses
    if len(request.app.state.speakers) < 2:
        available = available - {"/chat"}
    entries = [entry for entry in NAVIGATION if person.role in entry.roles and entry.address in available]
    path = "/judge" if request.url.path == "/" else request.url.path
    by_prefix = {}
    for entry in entries:
        for prefix in (entry.address, *entry.parts):
            if f"{path}/".startswith(f"{prefix}/"):
                by_prefix[prefix] = entry
    current = by_prefix[max(by_prefix, key=len)] if by_prefix else None
    return [(entry.address, entry.name, entry is current) for entry in entries]
