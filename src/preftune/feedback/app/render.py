"""What all pages share: templates with every word in the reader's language, styles and scripts, and the pages that stand in the head."""

from __future__ import annotations

import hashlib
import os
import re
import time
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

from preftune.data.tables.values import is_picture
from preftune.errors import UserError
from preftune.feedback.app.changed import changed
from preftune.feedback.app.markdown import formulas, markdown
from preftune.feedback.app.told import taken, told
from preftune.feedback.demo import EXAMPLE
from preftune.feedback.kinds import marked, passages
from preftune.feedback.new_items import COMPARED, DRAWN
from preftune.feedback.people import JUDGES, Person
from preftune.feedback.work import CHAT
from preftune.language import LANGUAGES, Message, language, plural, speaking, t

HERE = Path(__file__).parent
EARLIER = {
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
"""Words that projects store and that pages call otherwise."""

ASKED = {COMPARED: "Which answer is better? ({model})", DRAWN: "Which picture is better? ({model})"}
"""How the names of tasks begin that are about a run, and how people read them."""

STATIC = HERE / "static"


@cache
def static(name: str) -> str:
    """The address of a file in the folder `static`."""
    return f"/static/{name}?{hashlib.sha256((STATIC / name).read_bytes()).hexdigest()[:12]}"


class Assets(StaticFiles):
    """The folder `static`. Browsers keep a file of the address that `static` gives, and ask whether another one has changed."""

    def __init__(self) -> None:
        super().__init__(directory=STATIC)

    async def get_response(self, path: str, scope: Scope) -> Response:
        """A file, or that it has not changed."""
        answer = await super().get_response(path, scope)
        newest = static(path).partition("?")[2] == scope["query_string"].decode("latin-1")
        answer.headers["Cache-Control"] = "max-age=31536000, immutable" if newest else "no-cache"
        return answer


def sentences(said: UserError | str) -> Markup:
    """A text of the app, such as what went wrong and how to mend it, as whole sentences. Settings and commands stand as code."""
    text = UserError(said.what, fix=said.fix).message if isinstance(said, UserError) else t(said)
    end = "" if text.endswith(tuple(".。!！?？")) else "。" if language() == "zh" else "."
    return Markup(re.sub("`([^`]+)`", r"<code>\1</code>", f"{escape(text)}{end}"))


@pass_context
def titled(context: Context, name: str) -> str:
    """The name of a task as people read it: the app gives some of them a name itself, in English, with the folder of a run."""
    for begin, text in ASKED.items():
        if name.startswith(begin):
            return t(text, model=context["called"](name.removeprefix(begin).removesuffix(")")))
    return t(name) if name in (EXAMPLE, CHAT) else name


_environment = Environment(
    loader=FileSystemLoader(HERE / "templates"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    finalize=lambda value: (
        t(value) if isinstance(value, Message) else value
    ),  # it may have been made in another language
)
_environment.globals |= {"static": static, "letters": "ABCDEFGHI", "plural": plural}
_environment.globals["t"] = lambda text, /, *values, **fields: t(EARLIER.get(text) or text, *values, **fields)
_environment.tests["picture"] = is_picture
_environment.filters |= {
    "markdown": markdown,
    "formulas": formulas,
    "passages": passages,
    "marked": marked,
    "changed": changed,
    "told": told,
    "taken": taken,
    "sentences": sentences,
    "titled": titled,
}
_environment.filters["exact"] = lambda text: Markup(
    str(escape(text)).replace("\r", "&#13;")
)  # browsers read a plain one as a new line
_environment.filters["day"] = lambda seconds: time.strftime("%Y-%m-%d", time.localtime(seconds))
_environment.filters["minute"] = lambda seconds: time.strftime("%Y-%m-%d %H:%M", time.localtime(seconds))


def is_busy() -> bool:
    """Whether other programs take so much of this computer that everything here is slow."""
    return os.getloadavg()[0] > 1.5 * (os.cpu_count() or 1)


_environment.globals["is_busy"] = is_busy
_environment.globals["term"] = lambda words, field: Markup('<abbr title="{}">{}</abbr>').format(
    field, words
)  # the word of the field


def page(template: str, language: str, /, **values: Any) -> str:
    """A template in a language."""
    gap = " " if language == "en" else ""  # between sentences
    with speaking(language):
        return _environment.get_template(template).render(gap=gap, language=language, languages=LANGUAGES, **values)


LOOKS = ("admin", "viewer")


class Page(NamedTuple):
    """An entry of the navigation."""

    address: str
    name: str
    roles: tuple[str, ...]
    parts: tuple[str, ...] = ()
    """Where the addresses of pages begin that belong to it, besides its own."""


PAGES = (
    Page("/project", "Project", LOOKS),
    Page("/begin", "Data", ("admin",), ("/upload", "/facts", "/generate", "/tasks", "/items")),
    Page("/items", "Data", ("viewer",), ("/tasks",)),
    Page("/admin/people", "People", LOOKS, ("/links", "/api", "/admin/log")),
    Page("/judge", "Judge", ("admin",), ("/mine", "/disputes")),
    Page("/judge", "Judge", JUDGES, ("/disputes",)),
    Page("/chat", "Chat", ("admin", *JUDGES)),
    Page("/mine", "My votes", JUDGES),
    Page("/admin", "Results", LOOKS, ("/summary",)),
    Page("/runs", "Models", LOOKS, ("/train", "/compare", "/try", "/take")),
)
"""In the order of the work."""


def pages_for(request: Request, person: Person | None) -> list[tuple[str, str, bool]]:
    """The pages that somebody can open: address, name, and whether the page that is shown belongs to it."""
    there = request.app.state.addresses - ({"/chat"} if len(request.app.state.speakers) < 2 else set())
    pages = [page for page in PAGES if person is not None and person.role in page.roles and page.address in there]
    path = "/judge" if request.url.path == "/" else request.url.path
    begins = {part: page for page in pages for part in (page.address, *page.parts) if f"{path}/".startswith(f"{part}/")}
    now = begins[max(begins, key=len)] if begins else None
    return [(page.address, page.name, page is now) for page in pages]
