"""Several projects in one app: the one that the command names needs no name in its addresses, each other one answers below its own."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from datetime import date
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, urlencode

from fastapi import APIRouter, FastAPI, HTTPException, Request
from fastapi.responses import Response
from sqlalchemy import Engine
from starlette.concurrency import run_in_threadpool
from starlette.responses import PlainTextResponse
from starlette.routing import BaseRoute
from starlette.types import Receive, Scope, Send

from preftune.errors import UserError
from preftune.feedback import known, people
from preftune.feedback.app.accounts import COOKIE, Admin, FormText, engine_of, go, note, remember, show
from preftune.feedback.app.below import PROJECTS, answer_below, project_in
from preftune.feedback.app.choices import new_folder
from preftune.feedback.app.network import Listener
from preftune.feedback.database import FILE, exclusive, log, open_database, set_setting, setting
from preftune.feedback.jobs.listing import entries
from preftune.feedback.progress import task_progress
from preftune.language import t
from preftune.runs.durable import explained

router = APIRouter()
TITLE, MADE = "title", "projects made here"
"""Settings of a project: what people call it, and the folders of those that were made from it in the browser."""
DELETED = "deleted-projects"
"""The folder beside the projects into which those are moved that somebody deletes."""
OWN = (FILE, known.FOLDER, "uploads", "runs")
"""How the names begin of what lies in the folder of a project."""
LONGEST = 60
"""Characters of a project's name."""


class Projects:
    """The projects in one folder, each with an app that is made when somebody opens it.

    On one's own computer they are all that lie there. A server has those that were made in the browser, and no others: who runs it may
    not know that they are there.
    """

    def __init__(self, engine: Engine, make: Callable[[Engine, Path | None, str], FastAPI], port: int | None) -> None:
        file = Path(str(engine.url.database))
        self.alone = engine.url.get_backend_name() != "sqlite" or file.name != FILE
        """Whether the project is no folder but in PostgreSQL, or a backup: then there are no others."""
        folder = file.parent if file.parent.name else file.parent.resolve()
        self.local, self.listener = port is not None, Listener(port or 0)
        self._folder, self._home, self._make = folder.parent, folder.name, make
        self._lock = threading.RLock()
        self._apps: dict[str, FastAPI] = {}
        self._engine = engine

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Hand a request on to its project."""
        name = project_in(scope.get("path", ""))
        try:
            app = self._apps[name] if name in self._apps else await run_in_threadpool(self.app, name)
        except UserError as error:
            await PlainTextResponse(str(error), 404)(scope, receive, send)
            return
        await answer_below(f"{PROJECTS}{name}" if name else "", app, scope, receive, send)

    @property
    def routes(self) -> list[BaseRoute]:
        """Those of the project that needs no name."""
        return self.app("").routes

    def names(self) -> list[str]:
        """The folders of all projects; an empty name first, for the one that needs none."""
        if self.alone:
            return [""]
        made = json.loads(setting(self._engine, MADE) or "[]")
        there = {file.parent.name for file in self._folder.glob(f"*/{FILE}") if self.local or file.parent.name in made}
        return ["", *sorted(name for name in there - {self._home} if not name.startswith("."))]

    def app(self, name: str) -> FastAPI:
        """The app of a project. Raises UserError where there is none of this name, or it cannot be opened."""
        with self._lock:
            name = "" if name == self._home else name
            if name not in self._apps:
                if name not in self.names():
                    raise UserError("there is no such project", where=name)
                folder = self._folder / name
                runs = folder / "runs"  # one that was begun in a terminal shares those of its neighbours
                engine = open_database(str(folder)) if name else self._engine
                self._apps[name] = self._make(engine, runs if name and runs.is_dir() else None, name)
            return self._apps[name]

    def names_of(self, name: str) -> tuple[str, ...]:
        """All names under which a project answers."""
        return (name,) if name or self.alone else ("", self._home)

    def title(self, name: str) -> str:
        """What people call a project."""
        return setting(self.app(name).state.engine, TITLE) or name or self._home

    def headline(self, name: str) -> str:
        """The same where there are several projects; else empty."""
        return self.title(name) if len(self.names()) > 1 else ""

    def create(self, title: str) -> str:
        """A new project with a folder for its runs. Returns its name."""
        folder = new_folder(self._folder, title)
        (folder / "runs").mkdir()
        set_setting(open_database(str(folder)), TITLE, title)
        made = json.loads(setting(self._engine, MADE) or "[]")
        set_setting(self._engine, MADE, json.dumps([*made, folder.name]))
        return folder.name

    def folder(self, name: str) -> Path:
        """Where a project lies."""
        return self._folder / (name or self._home)

    def delete(self, name: str) -> Path:
        """Move a project with all that is its own into the folder DELETED, and return where it is now. Where it was, it is one again.

        The app needs the one that the command names, so an empty one takes its place. Raises UserError where anything else would go, too.
        """
        with self._lock, explained("moving the project", self.folder(name)):
            folder, old = self.folder(name), self.app(name).state
            if active := next((one for one in entries(old.runs) if one.active), None):
                raise UserError(
                    t("{name} is still going on", name=active.title), fix="Stop it on the page Models first."
                )
            if Path.cwd().is_relative_to(folder.absolute()):
                raise UserError(
                    "Preftune was started in the folder of the project", fix="Start it in another folder first."
                )
            if strange := [file.name for file in folder.iterdir() if not file.name.startswith((".", *OWN))]:
                fix = "Move them elsewhere first."
                raise UserError(
                    t("other files are in the folder of the project: {names}", names=", ".join(strange[:5])), fix=fix
                )
            if old.network:
                old.network.switch(False)
            aside = new_folder(self._folder / DELETED, str(date.today())) / folder.name
            made = setting(self._engine, MADE) or "[]"
            with exclusive(old.engine):  # nobody votes meanwhile
                folder.rename(aside)
            old.engine.dispose()
            del self._apps[name]
            if not name:
                self._engine = open_database(str(folder))
                set_setting(self._engine, MADE, made)
            return aside

    def others(self, engine: Engine) -> Iterator[Engine]:
        """The databases of all projects but one. Those that cannot be opened are left out."""
        for name in self.names():
            try:
                other = self.app(name).state.engine
            except UserError:
                continue
            if other is not engine:
                yield other


class Listed(NamedTuple):
    """A project in the list."""

    title: str
    address: str = ""
    done: int = 0
    needed: int = 0
    is_open: bool = False
    """Whether the reader is signed in there."""
    leads: bool = False
    """Whether the reader administers it."""
    is_here: bool = False
    error: UserError | None = None


def _projects(request: Request) -> Projects:
    found: Projects | None = request.app.state.projects
    if found is None:
        raise HTTPException(404, "This app has one project.")
    return found


@router.get("/projects")
def look(request: Request, person: Admin, deleted: str = "") -> Response:
    """The projects of who asks. One password opens all that have the same account."""
    projects, here, before = _projects(request), engine_of(request), request.cookies.get(COOKIE, "")
    found, tokens = list[Listed](), before
    for name in projects.names():
        try:
            engine = projects.app(name).state.engine
        except UserError as error:
            found.append(Listed(name, error=error))
            continue
        if people.signed_in(engine, tokens) is None and (
            new := people.open_as(engine, here, person.id, begin=projects.local)
        ):
            tokens = people.with_session(engine, tokens, new)
        reader, tasks = people.signed_in(engine, tokens), task_progress(engine)
        if reader or projects.local:
            votes = sum(task.done for task in tasks), sum(task.needed for task in tasks)
            leads = reader is not None and reader.role == "admin"
            found.append(
                Listed(projects.title(name), address(request, name), *votes, reader is not None, leads, engine is here)
            )
    state = request.app.state
    folder, models, jobs = projects.folder(state.name).absolute(), state.runs.absolute(), entries(state.runs)
    page = show(
        request,
        "projects.html",
        person,
        projects=found,
        here_title=projects.title(state.name),
        longest=LONGEST,
        tasks=task_progress(here),
        documents=len(known.documents(folder)),
        models=sum(one.model is not None for one in jobs),
        active=next((one for one in jobs if one.active), None),
        runs=None if folder in models.parents else models,
        folder=folder,
        aside=folder.parent / DELETED,
        deleted=deleted,
        is_first=not state.name,
    )
    if tokens != before:
        remember(request, page, tokens)
    return page


@router.post("/projects")
def create(request: Request, person: Admin, title: FormText = "") -> Response:
    """Begin a new project, and open it."""
    projects, engine = _projects(request), engine_of(request)
    name = projects.create(_title(title))
    note(request, person, "began a project", {"project": title.strip()})
    new = projects.app(name).state.engine
    token = people.open_as(new, engine, person.id, begin=True)
    answer = go(address(request, name))
    remember(request, answer, people.with_session(new, request.cookies.get(COOKIE, ""), token or ""))
    return answer


@router.post("/project/title")
def rename(request: Request, person: Admin, title: FormText = "") -> Response:
    """Call this project otherwise. Its folder keeps its name."""
    set_setting(engine_of(request), TITLE, _title(title))
    return go("/projects")


@router.post("/project/delete")
def delete(request: Request, person: Admin, title: FormText = "") -> Response:
    """Move this project aside, for who types its name."""
    projects, name = _projects(request), request.app.state.name
    if title.split() != (known_as := projects.title(name)).split():
        raise UserError(
            "this is not the name of the project, so nothing was deleted", fix=t("Write: {name}", name=known_as)
        )
    aside = projects.delete(name)
    old = open_database(str(aside))
    with old.begin() as connection:
        log(connection, person.id, "deleted the project", {})
    answer = go(f"{address(request, '')}projects?{urlencode({'deleted': f'{aside.parent.name}/{aside.name}'})}")
    if not name:
        new = projects.app("").state.engine
        token = people.open_as(new, old, person.id, begin=True)
        remember(request, answer, people.with_session(new, request.cookies.get(COOKIE, ""), token or ""))
    old.dispose()
    return answer


def address(request: Request, name: str) -> str:
    """Where a project begins, whichever one the page is of."""
    return f"//{request.url.netloc}{quote(PROJECTS + name) if name else ''}/"


def _title(text: str) -> str:
    if not 0 < len(text.strip()) <= LONGEST:
        raise UserError("a project's name has 1 to 60 characters", where="title")
    return text.strip()
