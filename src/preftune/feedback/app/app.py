"""The app of a project: its pages, and what goes for all of them."""

from __future__ import annotations

import errno
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import Response
from sqlalchemy import Engine
from starlette.exceptions import HTTPException

from preftune.errors import UserError
from preftune.feedback import people
from preftune.feedback.app import (
    accounts,
    api,
    chat,
    compare,
    facts,
    generate,
    items,
    judge,
    project,
    questions,
    results,
    take,
    tasks,
    team,
    training,
    try_model,
    upload,
)
from preftune.feedback.app import people as people_pages
from preftune.feedback.app import projects as project_list
from preftune.feedback.app import runs as training_runs
from preftune.feedback.app.accounts import COOKIE, go, here, show
from preftune.feedback.app.estimate import Estimates
from preftune.feedback.app.network import Listener, Network
from preftune.feedback.app.projects import Projects
from preftune.feedback.app.render import Assets
from preftune.feedback.app.security import API, HEADERS, Guard, RateLimit
from preftune.feedback.database import secret_key

if TYPE_CHECKING:
    from preftune.feedback.app.speakers import Speaker

NO_PAGE = "There is no such page."


def create_app(
    engine: Engine,
    *,
    secure: bool = False,
    speakers: Mapping[str, Speaker] | None = None,
    runs: Path = Path("runs"),
    may_train: bool = True,
    command: str = "preftune app",
    port: int | None = None,
    only_judging: bool = False,
    projects: Projects | None = None,
    name: str = "",
) -> FastAPI:
    """The app of a project.

    `secure` is for HTTPS: the session's cookie is then never sent without it. `speakers` are models to chat with, by name.
    `runs` is the folder of trainings and other long jobs. Without `may_train` no page starts any.
    `command` is what starts the app again; pages name it to who wants to start it in another way.
    `port` is for an app that only this machine can reach: the page People can then let others in the network judge, at the same port.
    `only_judging` makes the app that they get: it has the pages to judge, and nothing else.
    `projects` are those among which it is the one of this `name`; see `create_apps`.
    """
    app = FastAPI(title="Preftune", docs_url=None, redoc_url=None, openapi_url=None)
    app.add_middleware(Guard)
    app.mount("/static", Assets(), name="static")
    state: Any = app.state
    state.engine, state.secret, state.secure = engine, secret_key(engine), secure
    state.sign_ins, state.speakers = RateLimit(10, 300), speakers or {}
    state.runs, state.training, state.estimates, state.command = runs, may_train, Estimates(), command
    state.api_requests, state.only_judging, state.queue = RateLimit(600, 60), only_judging, team.Queue()
    state.network, state.projects, state.name = (
        None,
        projects if projects is not None and not projects.alone else None,
        name,
    )
    if port is not None:
        judging = create_app(engine, speakers=speakers, runs=runs, may_train=False, only_judging=True)
        listener = projects.listener if projects is not None else Listener(port)
        state.network = Network(engine, judging, listener, *(projects.names_of(name) if projects is not None else ()))
    parts = [judge, chat]
    if not only_judging:
        parts += [accounts, people_pages, api, project, items, results, training_runs]
        parts += [project_list, compare, take, team, try_model, generate, upload, facts, questions, tasks]
        parts += [training] if may_train else []
    routes = [
        *accounts.joining.routes,
        *results.open_router.routes,
        *team.open_router.routes,
        *(route for part in parts for route in part.router.routes),
    ]
    app.router.routes.extend(routes)  # as they are: `include_router` makes each one anew
    state.addresses = {getattr(route, "path", "") for route in routes}

    def explain(request: Request, status: int, message: str, fix: str = "", where: str = "") -> Response:
        if request.url.path.startswith(API):
            return api.error(status, message, where, fix)
        person = people.signed_in(engine, request.cookies.get(COOKIE, ""))
        back = "/" if request.method == "GET" else here(request)
        return show(request, "message.html", person, status, message=message, fix=fix, back=back)

    @app.exception_handler(UserError)
    def mistaken(request: Request, error: UserError) -> Response:
        return explain(request, 400, error.what, error.fix, error.where)

    @app.exception_handler(HTTPException)
    def refused(request: Request, error: HTTPException) -> Response:
        if error.status_code == 401 and only_judging:
            return show(request, "join_used.html", None, 401, signed_in=None)
        if error.status_code == 401:
            return (
                api.no_token()
                if request.url.path.startswith(API)
                else go(f"/sign-in?{urlencode({'to': here(request)})}")
            )
        return explain(
            request, error.status_code, NO_PAGE if error.detail in ("Not Found", "Method Not Allowed") else error.detail
        )

    @app.exception_handler(Exception)
    def failed(request: Request, error: Exception) -> Response:
        if getattr(error, "errno", None) == errno.ENOSPC or "disk is full" in str(error):
            answer = explain(
                request, 507, "The server's disk is full, so this was not saved.", "Tell whoever runs the project."
            )
        else:
            answer = explain(
                request,
                500,
                "Something broke in the app, so this may not be saved.",
                "Try again, or tell whoever runs the project.",
            )
        answer.headers.update(HEADERS)  # it does not pass the guard
        return answer

    @app.exception_handler(RequestValidationError)
    def misread(request: Request, error: RequestValidationError) -> Response:
        if request.url.path.startswith(API):
            return api.misread(error)
        return explain(request, 404, NO_PAGE)

    return app


def create_apps(engine: Engine, *, runs: Path = Path("runs"), port: int | None = None, **settings: Any) -> Projects:
    """The app of a project together with those of the others in its folder. The settings are those of `create_app`."""

    def make(engine: Engine, own_runs: Path | None, name: str) -> FastAPI:
        return create_app(engine, runs=own_runs or runs, port=port, projects=projects, name=name, **settings)

    projects = Projects(engine, make, port)
    return projects
