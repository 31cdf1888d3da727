"""The FastAPI application factory: shared state, routes and error pages."""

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

from preftune.app import (
    accounts,
    annotate,
    api,
    chat,
    compare,
    documents,
    download,
    generate,
    inbox,
    items,
    live,
    project,
    questions,
    results,
    tasks,
    team,
    training,
    try_model,
    upload,
)
from preftune.app import people as people_pages
from preftune.app import projects as project_list
from preftune.app import runs as training_runs
from preftune.app.accounts import SESSION_COOKIE, current_page_url, redirect, render_response
from preftune.app.estimate import EstimateCache
from preftune.app.network import NetworkAccess, NetworkListener
from preftune.app.projects import Projects
from preftune.app.render import StaticAssets
from preftune.app.security import API_PREFIX, SECURITY_HEADERS, RateLimiter, SecurityMiddleware
from preftune.errors import UserError
from preftune.feedback import people
from preftune.feedback.copies import remember_runs_folder
from preftune.feedback.database import get_secret_key
from preftune.serving.limits import RateLimited

if TYPE_CHECKING:
    from preftune.serving.backends import ChatBackend

NO_PAGE = "There is no such page."


def create_app(
    engine: Engine,
    *,
    secure: bool = False,
    speakers: Mapping[str, ChatBackend] | None = None,
    runs: Path = Path("runs"),
    may_train: bool = True,
    command: str = "preftune app",
    port: int | None = None,
    only_judging: bool = False,
    projects: Projects | None = None,
    name: str = "",
) -> FastAPI:
    """Create the web app of one project.

    Args:
        engine: The project's database.
        secure: Whether the app is served over HTTPS. The session cookie is then never sent without it.
        speakers: Models to chat with, by name.
        runs: The folder of training runs and other background jobs.
        may_train: Whether pages can start jobs.
        command: The command that starts the app. Pages show it when they suggest other options.
        port: Set for an app that listens on localhost only. The People page can then let others on the local network
            annotate, on the same port.
        only_judging: Create the restricted app for the local network, which has only the annotation pages.
        projects: All projects of the server; see `create_apps`.
        name: This project's name in `projects`.
    """
    app = FastAPI(title="Preftune", docs_url=None, redoc_url=None, openapi_url=None)
    app.add_middleware(SecurityMiddleware)
    app.mount("/static", StaticAssets(), name="static")
    state: Any = app.state
    state.engine = engine
    state.secret = get_secret_key(engine)
    state.secure = secure
    state.sign_ins = RateLimiter(10, 300)
    state.speakers = speakers or {}
    state.runs = runs
    remember_runs_folder(engine, runs)
    state.training = may_train
    state.estimates = EstimateCache()
    state.command = command
    state.api_requests = RateLimiter(600, 60)
    state.only_judging = only_judging
    state.team_limits = team.TeamLimits()
    state.last_expiry = 0.0
    state.name = name
    state.projects = None
    if projects is not None and not projects.alone:
        state.projects = projects
    state.network = None
    if port is not None:
        judging = create_app(engine, speakers=speakers, runs=runs, may_train=False, only_judging=True)
        if projects is None:
            state.network = NetworkAccess(engine, judging, NetworkListener(port))
        else:
            state.network = NetworkAccess(engine, judging, projects.listener, *projects.names_of(name))
    _add_routes(app, only_judging, may_train)
    _add_error_handlers(app, engine, only_judging)
    return app


def _add_routes(app: FastAPI, only_judging: bool, may_train: bool) -> None:
    parts = [annotate, chat]
    if not only_judging:
        parts += [accounts, people_pages, api, project, items, results, training_runs]
        parts += [project_list, compare, download, team, try_model, generate, upload, documents, questions, tasks]
        parts += [inbox, live]
        if may_train:
            parts.append(training)
    routes = [*accounts.public_router.routes, *results.public_router.routes, *team.public_router.routes]
    for part in parts:
        routes.extend(part.router.routes)
    app.router.routes.extend(routes)  # `include_router` would rebuild every route
    app.state.addresses = {getattr(route, "path", "") for route in routes}


def _add_error_handlers(app: FastAPI, engine: Engine, only_judging: bool) -> None:
    """Answer errors with a message page, or with JSON on API routes."""

    def explain(request: Request, status: int, message: str, fix: str = "", where: str = "") -> Response:
        if request.url.path.startswith(API_PREFIX):
            return api.error_response(status, message, where, fix)
        person = people.authenticate_session(engine, request.cookies.get(SESSION_COOKIE, ""))
        back = "/" if request.method == "GET" else current_page_url(request)
        return render_response(request, "message.html", person, status, message=message, fix=fix, back=back)

    @app.exception_handler(UserError)
    def handle_user_error(request: Request, error: UserError) -> Response:
        return explain(request, 400, error.what, error.fix, error.where)

    @app.exception_handler(RateLimited)
    def handle_rate_limit(request: Request, error: RateLimited) -> Response:
        response = explain(request, 429, error.what, error.fix)
        response.headers["Retry-After"] = str(error.retry_after)
        return response

    @app.exception_handler(HTTPException)
    def handle_http_error(request: Request, error: HTTPException) -> Response:
        if error.status_code == 401:
            return _ask_for_authentication(request, only_judging)
        if error.detail in ("Not Found", "Method Not Allowed"):
            return explain(request, error.status_code, NO_PAGE)
        return explain(request, error.status_code, error.detail)

    @app.exception_handler(Exception)
    def handle_unexpected_error(request: Request, error: Exception) -> Response:
        if getattr(error, "errno", None) == errno.ENOSPC or "disk is full" in str(error):
            response = explain(
                request, 507, "The server's disk is full, so this was not saved.", "Tell whoever runs the project."
            )
        else:
            response = explain(
                request,
                500,
                "Something broke in the app, so this may not be saved.",
                "Try again, or tell whoever runs the project.",
            )
        response.headers.update(SECURITY_HEADERS)  # this handler runs outside the security middleware
        return response

    @app.exception_handler(RequestValidationError)
    def handle_validation_error(request: Request, error: RequestValidationError) -> Response:
        if request.url.path.startswith(API_PREFIX):
            return api.validation_error_response(error)
        return explain(request, 404, NO_PAGE)


def _ask_for_authentication(request: Request, only_judging: bool) -> Response:
    if only_judging:
        return render_response(request, "join_used.html", None, 401, signed_in=None)
    if request.url.path.startswith(API_PREFIX):
        return api.unauthorized_response()
    return redirect(f"/sign-in?{urlencode({'to': current_page_url(request)})}")


def create_apps(engine: Engine, *, runs: Path = Path("runs"), port: int | None = None, **settings: Any) -> Projects:
    """Create an app that serves a project and the others in its folder. `settings` are passed to `create_app`."""

    def create_project_app(engine: Engine, project_runs: Path | None, name: str) -> FastAPI:
        return create_app(engine, runs=project_runs or runs, port=port, projects=projects, name=name, **settings)

    projects = Projects(engine, create_project_app, port)
    return projects
