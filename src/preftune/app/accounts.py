"""Authentication and role checks, helpers shared by all routes, and the pages to join, sign in and sign out."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, cast
from urllib.parse import quote, urlsplit

from fastapi import APIRouter, Depends, Form, HTTPException, Path, Request
from fastapi.responses import HTMLResponse, RedirectResponse, Response
from sqlalchemy import Engine

from preftune.app import model_choices
from preftune.app.render import LANGUAGES, build_navigation, render_template
from preftune.errors import UserError
from preftune.feedback import links, people
from preftune.feedback.database import log_event
from preftune.feedback.people import Person, Role

SESSION_COOKIE = "preftune_session"

public_router = APIRouter()
"""Routes that need no password."""
router = APIRouter()

RowId = Annotated[int, Path(ge=1, lt=2**31)]
"""A database row id in a URL path."""
FormText = Annotated[str, Form()]


def require_signed_in(request: Request) -> Person:
    """Return the signed-in user. Raises a 401 if there is none."""
    person = people.authenticate_session(request.app.state.engine, request.cookies.get(SESSION_COOKIE, ""))
    if person is None or (request.app.state.only_judging and person.role not in people.ANNOTATOR_ROLES):
        raise HTTPException(401)
    return person


CurrentUser = Annotated[Person, Depends(require_signed_in)]


def _require_role(roles: Sequence[Role], refusal: HTTPException) -> Any:
    """Return a dependency that gives the signed-in user, or raises `refusal` if they have none of `roles`."""

    def check(person: CurrentUser) -> Person:
        if person.role not in roles:
            raise refusal
        return person

    return Depends(check)


Admin = Annotated[Person, _require_role(("admin",), HTTPException(403, "Only administrators can do this."))]
Annotator = Annotated[
    Person,
    _require_role(("admin", *people.ANNOTATOR_ROLES), HTTPException(403, "Your account can look, but not judge.")),
]
Reader = Annotated[
    Person, _require_role(("admin", "viewer"), HTTPException(403, "Only administrators and viewers see this page."))
]
Adjudicator = Annotated[
    Person,
    _require_role(("admin", "adjudicator"), HTTPException(403, "Only administrators and adjudicators see this page.")),
]


def _require_job_starter(request: Request, person: Admin) -> Person:
    if not request.app.state.training:
        raise HTTPException(403, "Training is turned off on this server.")
    return person


JobStarter = Annotated[Person, Depends(_require_job_starter)]
"""A user who may start training runs and other background jobs."""


def get_engine(request: Request) -> Engine:
    """Return the project's database engine."""
    return cast(Engine, request.app.state.engine)


def record_event(request: Request, person: Person, what: str, details: dict[str, Any]) -> None:
    """Add an entry to the project's audit log."""
    with get_engine(request).begin() as connection:
        log_event(connection, person.id, what, details)


def browser_language(request: Request) -> str:
    """Return the first supported language in the Accept-Language header, or English."""
    for accepted in request.headers.get("accept-language", "").lower().split(","):
        for code in LANGUAGES:
            if accepted.strip().startswith(code):
                return code
    return "en"


def current_page_url(request: Request) -> str:
    """Return the URL of the page that the user is on.

    For a form submission, this is the referring page if it is on this site, and "/" otherwise.
    """
    if request.method == "GET":
        path = quote(request.url.path)
        if request.url.query:
            return f"{path}?{request.url.query}"
        return path
    referrer = urlsplit(request.headers.get("referer", ""))
    if referrer.netloc != request.url.netloc:
        return "/"
    return referrer._replace(scheme="", netloc="").geturl() or "/"


def safe_redirect_target(address: str) -> str:
    """Return `address` if it is a path on this site, otherwise "/". This prevents open redirects."""
    if re.fullmatch(r"/(?![/\\])[!-~]*", address):
        return address
    return "/"


def render_response(
    request: Request, template: str, person: Person | None, status: int = 200, /, **values: Any
) -> HTMLResponse:
    """Render a template in the user's language, with the context that all pages share."""
    state = request.app.state
    language = person.language if person else browser_language(request)
    common: dict[str, Any] = {
        "person": person,
        "pages": build_navigation(request, person),
        "path": request.url.path,
        "here": current_page_url(request),
        "called": partial(model_choices.model_title, state.runs),
        "only_judging": state.only_judging,
        "project_title": "",
    }
    if person is not None and person.role == "admin" and state.projects is not None:
        common["project_title"] = state.projects.headline(state.name)
    return HTMLResponse(render_template(template, language, **common | values), status)


def redirect(address: str) -> RedirectResponse:
    """Redirect with status 303, so that reloading the page does not submit a form twice."""
    return RedirectResponse(address, 303)


def _redirect_with_session(request: Request, token: str, to: str = "/") -> Response:
    response = redirect(to)
    set_session_cookie(
        request,
        response,
        people.update_session_cookie(get_engine(request), request.cookies.get(SESSION_COOKIE, ""), token),
    )
    return response


def set_session_cookie(request: Request, answer: Response, tokens: str) -> None:
    """Store the session tokens in the browser's cookie."""
    answer.set_cookie(
        SESSION_COOKIE,
        tokens,
        max_age=int(people.SESSION_MAX_SECONDS),
        httponly=True,
        samesite="lax",
        secure=request.app.state.secure,
    )


def _check_attempts(request: Request, *limit_keys: str) -> None:
    if not request.app.state.sign_ins.allows(*limit_keys):
        raise HTTPException(429, "Too many attempts. Wait five minutes.")


@router.get("/sign-in")
def show_sign_in(request: Request, to: str = "/") -> Response:
    """Show the sign-in form. `to` is the page that was requested; a signed-in user is redirected there."""
    if people.authenticate_session(request.app.state.engine, request.cookies.get(SESSION_COOKIE, "")) is not None:
        return redirect(safe_redirect_target(to))
    return render_response(
        request, "sign_in.html", None, wrong=False, name="", to=to, left="left" in request.query_params
    )


@router.post("/sign-in")
def sign_in(request: Request, name: FormText = "", password: FormText = "", to: FormText = "/") -> Response:
    """Sign in. Failed attempts are rate-limited by name and by client address."""
    address = request.client.host if request.client else ""
    limit_keys = (f"name {name.lower()}", f"address {address}")
    _check_attempts(request, *limit_keys)
    token = people.sign_in(request.app.state.engine, name, password[:1000])
    if token is None:
        return render_response(request, "sign_in.html", None, 403, wrong=True, name=name, to=to, left=False)
    request.app.state.sign_ins.undo_last_event(*limit_keys)
    return _redirect_with_session(request, token, safe_redirect_target(to))


@router.post("/sign-out")
def sign_out(request: Request) -> Response:
    """End the session in this project. Sessions in other projects stay valid."""
    engine = get_engine(request)
    tokens = request.cookies.get(SESSION_COOKIE, "")
    response = redirect("/sign-in?left=1")
    other_sessions = people.update_session_cookie(engine, tokens)
    if other_sessions:
        set_session_cookie(request, response, other_sessions)
    else:
        response.delete_cookie(SESSION_COOKIE)
    people.sign_out(engine, tokens)
    return response


CROWD_ID_PARAMETERS = ("PROLIFIC_PID", "workerId", "participant")
"""Query parameters in which crowdsourcing platforms pass a worker's id to an open link."""


def _find_crowd_id(request: Request) -> str:
    """Return the worker id that a crowdsourcing platform put in the URL, or an empty string."""
    for parameter in CROWD_ID_PARAMETERS:
        value = request.query_params.get(parameter, "")
        if value and "{{" not in value:  # a platform's preview leaves the placeholder unfilled
            return value
    return ""


@public_router.get("/join/{token}")
def show_join_form(request: Request, token: str) -> Response:
    """Show the form of an invitation or an open link."""
    engine = request.app.state.engine
    person = people.authenticate_session(engine, request.cookies.get(SESSION_COOKIE, ""))
    invitation = people.find_invitation(engine, token)
    if invitation is not None and (invitation.role in people.ANNOTATOR_ROLES or not request.app.state.only_judging):
        return _render_join_form(request, "join.html", token, name=invitation.name)
    link = links.find_join_link(engine, token)
    if link is None:
        return render_response(request, "join_used.html", None, 404, signed_in=person)
    if person is not None and links.get_person_link(engine, person.id) == link.id:
        return redirect("/")
    outside_id = _find_crowd_id(request)
    links.check_can_join(engine, token, outside_id)
    return _render_join_form(request, "join_open.html", token, link=link, outside_id=outside_id, name="")


def _render_join_form(
    request: Request, template: str, token: str, error: UserError | None = None, **values: Any
) -> Response:
    person = people.authenticate_session(request.app.state.engine, request.cookies.get(SESSION_COOKIE, ""))
    common = {"token": token, "shortest": people.MIN_PASSWORD_LENGTH, "signed_in": person, "error": error}
    return render_response(request, template, None, 400 if error else 200, **common | values)


@public_router.post("/join/{token}")
def join_project(
    request: Request, token: str, name: FormText = "", password: FormText = "", outside_id: FormText = ""
) -> Response:
    """Accept an invitation, or join by an open link."""
    engine = request.app.state.engine
    language = browser_language(request)
    link = links.find_join_link(engine, token)
    try:
        if link is not None:
            return _redirect_with_session(request, links.join_by_link(engine, token, name, outside_id, language))
        if request.app.state.only_judging:
            return _redirect_with_session(request, people.sign_in_without_password(engine, token, language))
        return _redirect_with_session(
            request, people.accept_invitation(engine, token, name[: people.MAX_NAME_LENGTH], password[:1000], language)
        )
    except UserError as error:
        if error.where not in ("name", "password"):
            raise
        if link is not None:
            return _render_join_form(
                request, "join_open.html", token, error, link=link, outside_id=outside_id, name=name
            )
        return _render_join_form(request, "join.html", token, error, name=name)


@router.get("/account")
def show_account(request: Request, person: CurrentUser, changed: bool = False) -> Response:
    """Show the user's account page."""
    has_password = people.has_password(request.app.state.engine, person.id)
    return render_response(
        request, "account.html", person, has_password=has_password, shortest=people.MIN_PASSWORD_LENGTH, changed=changed
    )


@router.post("/account/password")
def change_password(request: Request, person: CurrentUser, old: FormText = "", new: FormText = "") -> Response:
    """Change the user's password."""
    limit_key = f"password {person.id}"
    _check_attempts(request, limit_key)
    engine = get_engine(request)
    projects = request.app.state.projects
    others = projects.others(engine) if projects is not None else ()
    people.change_password(engine, person.id, old[:1000], new[:1000], request.cookies.get(SESSION_COOKIE, ""), others)
    request.app.state.sign_ins.undo_last_event(limit_key)
    return redirect("/account?changed=1")


@public_router.post("/language")
def choose_language(request: Request, person: CurrentUser, language: FormText = "", to: FormText = "/") -> Response:
    """Save the user's language and reload the page in it."""
    if language in LANGUAGES:
        people.set_language(request.app.state.engine, person.id, language)
    return redirect(safe_redirect_target(to))
