"""Several projects in one server.

The default project, which the command line names, is served at the root. The others are under `/projects/NAME`.
"""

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

from preftune.app.accounts import (
    SESSION_COOKIE,
    Admin,
    FormText,
    get_engine,
    record_event,
    redirect,
    render_response,
    set_session_cookie,
)
from preftune.app.model_choices import create_unique_folder
from preftune.app.network import NetworkListener
from preftune.app.path_prefix import PROJECTS_PREFIX, project_name_from_path, serve_under_prefix
from preftune.errors import UserError
from preftune.feedback import documents, people
from preftune.feedback.database import (
    DATABASE_FILE,
    get_setting,
    locked_transaction,
    log_event,
    open_database,
    set_setting,
)
from preftune.feedback.progress import get_task_progress
from preftune.language import t
from preftune.launch.listing import list_run_entries
from preftune.utils.durable import explain_io_errors

router = APIRouter()
TITLE_SETTING = "title"
CREATED_PROJECTS_SETTING = "projects made here"
"""The project setting that lists the folders of the projects created from it in the browser."""
TRASH_FOLDER = "deleted-projects"
"""The folder, next to the projects, into which deleted projects are moved."""
PROJECT_FILE_PREFIXES = (DATABASE_FILE, documents.DOCUMENTS_FOLDER, "uploads", "runs")
"""Name prefixes of the files that belong in a project's folder."""
MAX_TITLE_LENGTH = 60
"""Maximum length of a project's title, in characters."""


class Projects:
    """An ASGI app for the projects in one folder. Each project's app is created when it is first opened.

    On a personal computer, all projects in the folder are served. A shared server serves only those created in the
    browser, because its operator may not know that the others are there.
    """

    def __init__(self, engine: Engine, make: Callable[[Engine, Path | None, str], FastAPI], port: int | None) -> None:
        file = Path(str(engine.url.database))
        self.alone = engine.url.get_backend_name() != "sqlite" or file.name != DATABASE_FILE
        """Whether this is the only project, because it is in PostgreSQL or a backup file rather than a folder."""
        folder = file.parent if file.parent.name else file.parent.resolve()
        self.local = port is not None
        self.listener = NetworkListener(port or 0)
        self._folder = folder.parent
        self._home = folder.name
        self._make = make
        self._lock = threading.RLock()
        self._apps: dict[str, FastAPI] = {}
        self._engine = engine

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Dispatch a request to its project."""
        name = project_name_from_path(scope.get("path", ""))
        try:
            if name in self._apps:
                app = self._apps[name]
            else:
                app = await run_in_threadpool(self.app, name)
        except UserError as error:
            await PlainTextResponse(str(error), 404)(scope, receive, send)
            return
        await serve_under_prefix(f"{PROJECTS_PREFIX}{name}" if name else "", app, scope, receive, send)

    @property
    def routes(self) -> list[BaseRoute]:
        """The routes of the default project."""
        return self.app("").routes

    def names(self) -> list[str]:
        """Return the folder names of all projects, starting with an empty name for the default project."""
        if self.alone:
            return [""]
        created = json.loads(get_setting(self._engine, CREATED_PROJECTS_SETTING) or "[]")
        on_disk = (file.parent.name for file in self._folder.glob(f"*/{DATABASE_FILE}"))
        served = {name for name in on_disk if self.local or name in created}
        return ["", *sorted(name for name in served - {self._home} if not name.startswith("."))]

    def app(self, name: str) -> FastAPI:
        """Return a project's app. Raises UserError if the project does not exist or cannot be opened."""
        with self._lock:
            if name == self._home:
                name = ""
            if name not in self._apps:
                if name not in self.names():
                    raise UserError("there is no such project", where=name)
                folder = self._folder / name
                runs = folder / "runs"  # a project created on the command line has none, and uses the shared one
                engine = open_database(str(folder)) if name else self._engine
                self._apps[name] = self._make(engine, runs if name and runs.is_dir() else None, name)
            return self._apps[name]

    def names_of(self, name: str) -> tuple[str, ...]:
        """Return all names under which a project is served."""
        if name or self.alone:
            return (name,)
        return ("", self._home)

    def title(self, name: str) -> str:
        """Return a project's display name."""
        return get_setting(self.app(name).state.engine, TITLE_SETTING) or name or self._home

    def headline(self, name: str) -> str:
        """Return a project's title if there are several projects, otherwise an empty string."""
        return self.title(name) if len(self.names()) > 1 else ""

    def create(self, title: str) -> str:
        """Create a project with a folder for its runs, and return its name."""
        folder = create_unique_folder(self._folder, title)
        (folder / "runs").mkdir()
        set_setting(open_database(str(folder)), TITLE_SETTING, title)
        created = json.loads(get_setting(self._engine, CREATED_PROJECTS_SETTING) or "[]")
        set_setting(self._engine, CREATED_PROJECTS_SETTING, json.dumps([*created, folder.name]))
        return folder.name

    def folder(self, name: str) -> Path:
        """Return a project's folder."""
        return self._folder / (name or self._home)

    def delete(self, name: str) -> Path:
        """Move a project's folder into `TRASH_FOLDER` and return its new path. Moving it back restores the project.

        The server needs a default project, so an empty one replaces it. Raises UserError if the folder also contains
        files that do not belong to the project.
        """
        with self._lock, explain_io_errors("moving the project", self.folder(name)):
            folder = self.folder(name)
            old = self.app(name).state
            active = next((job for job in list_run_entries(old.runs) if job.active), None)
            if active:
                raise UserError(
                    t("{name} is still going on", name=active.title), fix="Stop it on the page Models first."
                )
            if Path.cwd().is_relative_to(folder.absolute()):
                raise UserError(
                    "Preftune was started in the folder of the project", fix="Start it in another folder first."
                )
            foreign = [
                file.name for file in folder.iterdir() if not file.name.startswith((".", *PROJECT_FILE_PREFIXES))
            ]
            if foreign:
                fix = "Move them elsewhere first."
                raise UserError(
                    t("other files are in the folder of the project: {names}", names=", ".join(foreign[:5])), fix=fix
                )
            if old.network:
                old.network.switch(False)
            destination = create_unique_folder(self._folder / TRASH_FOLDER, str(date.today())) / folder.name
            created = get_setting(self._engine, CREATED_PROJECTS_SETTING) or "[]"
            with locked_transaction(old.engine):  # block votes during the move
                folder.rename(destination)
            old.engine.dispose()
            del self._apps[name]
            if not name:
                self._engine = open_database(str(folder))
                set_setting(self._engine, CREATED_PROJECTS_SETTING, created)
            return destination

    def others(self, engine: Engine) -> Iterator[Engine]:
        """Yield the databases of all other projects, skipping those that cannot be opened."""
        for name in self.names():
            try:
                other = self.app(name).state.engine
            except UserError:
                continue
            if other is not engine:
                yield other


class ProjectListing(NamedTuple):
    """A row in the list of projects."""

    title: str
    address: str = ""
    done: int = 0
    needed: int = 0
    is_open: bool = False
    """Whether the user is signed in to it."""
    leads: bool = False
    """Whether the user is its administrator."""
    is_here: bool = False
    error: UserError | None = None


def _require_projects(request: Request) -> Projects:
    projects: Projects | None = request.app.state.projects
    if projects is None:
        raise HTTPException(404, "This app has one project.")
    return projects


@router.get("/projects")
def list_projects(request: Request, person: Admin, deleted: str = "") -> Response:
    """List the user's projects. One password signs them in to every project that has the same account."""
    projects = _require_projects(request)
    current_engine = get_engine(request)
    original_tokens = request.cookies.get(SESSION_COOKIE, "")
    tokens = original_tokens
    listings: list[ProjectListing] = []
    for name in projects.names():
        try:
            engine = projects.app(name).state.engine
        except UserError as error:
            listings.append(ProjectListing(name, error=error))
            continue
        if people.authenticate_session(engine, tokens) is None:
            new_token = people.open_linked_session(engine, current_engine, person.id, begin=projects.local)
            if new_token:
                tokens = people.update_session_cookie(engine, tokens, new_token)
        user = people.authenticate_session(engine, tokens)
        tasks = get_task_progress(engine)
        if user or projects.local:
            listing = ProjectListing(
                projects.title(name),
                project_url(request, name),
                done=sum(task.done for task in tasks),
                needed=sum(task.needed for task in tasks),
                is_open=user is not None,
                leads=user is not None and user.role == "admin",
                is_here=engine is current_engine,
            )
            listings.append(listing)
    state = request.app.state
    folder = projects.folder(state.name).absolute()
    runs = state.runs.absolute()
    jobs = list_run_entries(state.runs)
    page = render_response(
        request,
        "projects.html",
        person,
        projects=listings,
        here_title=projects.title(state.name),
        longest=MAX_TITLE_LENGTH,
        tasks=get_task_progress(current_engine),
        documents=len(documents.list_documents(folder)),
        models=sum(job.model is not None for job in jobs),
        active=next((job for job in jobs if job.active), None),
        runs=None if folder in runs.parents else runs,
        folder=folder,
        aside=folder.parent / TRASH_FOLDER,
        deleted=deleted,
        is_first=not state.name,
    )
    if tokens != original_tokens:
        set_session_cookie(request, page, tokens)
    return page


@router.post("/projects")
def create_project(request: Request, person: Admin, title: FormText = "") -> Response:
    """Create a project and open it."""
    projects = _require_projects(request)
    engine = get_engine(request)
    name = projects.create(_validate_title(title))
    record_event(request, person, "began a project", {"project": title.strip()})
    new_engine = projects.app(name).state.engine
    token = people.open_linked_session(new_engine, engine, person.id, begin=True)
    response = redirect(project_url(request, name))
    set_session_cookie(
        request,
        response,
        people.update_session_cookie(new_engine, request.cookies.get(SESSION_COOKIE, ""), token or ""),
    )
    return response


@router.post("/project/title")
def rename_project(request: Request, person: Admin, title: FormText = "") -> Response:
    """Change the project's title. Its folder keeps its name."""
    set_setting(get_engine(request), TITLE_SETTING, _validate_title(title))
    return redirect("/projects")


@router.post("/project/delete")
def delete_project(request: Request, person: Admin, title: FormText = "") -> Response:
    """Move the project to the trash folder. The user confirms by typing its title."""
    projects = _require_projects(request)
    name = request.app.state.name
    known_as = projects.title(name)
    if title.split() != known_as.split():
        raise UserError(
            "this is not the name of the project, so nothing was deleted", fix=t("Write: {name}", name=known_as)
        )
    moved_to = projects.delete(name)
    old_engine = open_database(str(moved_to))
    with old_engine.begin() as connection:
        log_event(connection, person.id, "deleted the project", {})
    query = urlencode({"deleted": f"{moved_to.parent.name}/{moved_to.name}"})
    response = redirect(f"{project_url(request, '')}projects?{query}")
    if not name:
        new_engine = projects.app("").state.engine
        token = people.open_linked_session(new_engine, old_engine, person.id, begin=True)
        set_session_cookie(
            request,
            response,
            people.update_session_cookie(new_engine, request.cookies.get(SESSION_COOKIE, ""), token or ""),
        )
    old_engine.dispose()
    return response


def project_url(request: Request, name: str) -> str:
    """Return a project's root URL. It includes the host, so that the current project's prefix is not added to it."""
    prefix = quote(PROJECTS_PREFIX + name) if name else ""
    return f"//{request.url.netloc}{prefix}/"


def _validate_title(text: str) -> str:
    if not 0 < len(text.strip()) <= MAX_TITLE_LENGTH:
        raise UserError("a project's name has 1 to 60 characters", where="title")
    return text.strip()
