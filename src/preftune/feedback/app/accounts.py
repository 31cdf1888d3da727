"""Who is signed in, and the pages by which people join, sign in and leave."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, cast
from urllib.parse import quote, urlsplit

from fastapi import APIRouter, Depends, Form, HTTPException, Path, Request
from fastapi.responses import HTMLResponse, RedirectResponse, Response
from sqlalchemy import Engine

from preftune.errors import UserError
from preftune.feedback import links, people
from preftune.feedback.app import choices
from preftune.feedback.app.render import LANGUAGES, page, pages_for
from preftune.feedback.database import log
from preftune.feedback.people import Person, Role

COOKIE = "preftune_session"

joining = APIRouter()
"""The pages that need no password."""
router = APIRouter()

Id = Annotated[int, Path(ge=1, lt=2**31)]
"""The number of a row in an address."""
FormText = Annotated[str, Form()]


def signed_in(request: Request) -> Person:
    """Who asks. Raises a 401 where nobody is signed in."""
    person = people.signed_in(request.app.state.engine, request.cookies.get(COOKIE, ""))
    if person is None or (request.app.state.only_judging and person.role not in people.JUDGES):
        raise HTTPException(401)
    return person


Me = Annotated[Person, Depends(signed_in)]


def _only(roles: Sequence[Role], refusal: HTTPException) -> Any:
    """Who asks, if they have one of these roles."""

    def check(person: Me) -> Person:
        if person.role not in roles:
            raise refusal
        return person

    return Depends(check)


Admin = Annotated[Person, _only(("admin",), HTTPException(403, "Only administrators can do this."))]
Judge = Annotated[Person, _only(("admin", *people.JUDGES), HTTPException(403, "Your account can look, but not judge."))]
Reader = Annotated[
    Person, _only(("admin", "viewer"), HTTPException(403, "Only administrators and viewers see this page."))
]
Adjudicator = Annotated[
    Person, _only(("admin", "adjudicator"), HTTPException(403, "Only administrators and adjudicators see this page."))
]


def _starter(request: Request, person: Admin) -> Person:
    if not request.app.state.training:
        raise HTTPException(403, "This server starts no trainings.")
    return person


Starter = Annotated[Person, Depends(_starter)]
"""Who may start trainings and other long jobs."""


def engine_of(request: Request) -> Engine:
    """The project's database."""
    return cast(Engine, request.app.state.engine)


def note(request: Request, person: Person, what: str, details: dict[str, Any]) -> None:
    """Add a line to the log of what was done."""
    with engine_of(request).begin() as connection:
        log(connection, person.id, what, details)


def browser_language(request: Request) -> str:
    """The first language that the browser asks for and that the pages have."""
    asked = request.headers.get("accept-language", "").lower().split(",")
    return next((code for word in asked for code in LANGUAGES if word.strip().startswith(code)), "en")


def here(request: Request) -> str:
    """The address of the page that somebody looks at; "/" if it cannot be opened again, as it answers a form."""
    if request.method == "GET":
        return quote(request.url.path) + (f"?{request.url.query}" if request.url.query else "")
    came_from = urlsplit(request.headers.get("referer", ""))
    return came_from._replace(scheme="", netloc="").geturl() or "/" if came_from.netloc == request.url.netloc else "/"


def on_this_site(address: str) -> str:
    """The address, if it is one of this site; else "/": nobody is led elsewhere."""
    return address if re.fullmatch(r"/(?![/\\])[!-~]*", address) else "/"


def show(request: Request, template: str, person: Person | None, status: int = 200, /, **values: Any) -> HTMLResponse:
    """A page in the reader's language."""
    language = person.language if person else browser_language(request)
    common: dict[str, Any] = {
        "person": person,
        "pages": pages_for(request, person),
        "path": request.url.path,
        "here": here(request),
    }
    common["called"] = partial(choices.title, request.app.state.runs)
    common["only_judging"] = request.app.state.only_judging
    leads = person is not None and person.role == "admin" and request.app.state.projects is not None
    common["project_title"] = request.app.state.projects.headline(request.app.state.name) if leads else ""
    return HTMLResponse(page(template, language, **common | values), status)


def go(address: str) -> RedirectResponse:
    """After a form: a new page, so that reloading it sends nothing twice."""
    return RedirectResponse(address, 303)


def _welcome(request: Request, token: str, to: str = "/") -> Response:
    answer = go(to)
    remember(request, answer, people.with_session(engine_of(request), request.cookies.get(COOKIE, ""), token))
    return answer


def remember(request: Request, answer: Response, tokens: str) -> None:
    """Let the browser keep its sessions."""
    answer.set_cookie(
        COOKIE, tokens, max_age=int(people.LONGEST), httponly=True, samesite="lax", secure=request.app.state.secure
    )


def _check_attempts(request: Request, *who: str) -> None:
    if not request.app.state.sign_ins.allows(*who):
        raise HTTPException(429, "Too many attempts. Wait five minutes.")


@router.get("/sign-in")
def ask_password(request: Request, to: str = "/") -> Response:
    """The form to sign in. `to` is the page that somebody wanted to see; who is signed in already is led there."""
    if people.signed_in(request.app.state.engine, request.cookies.get(COOKIE, "")) is not None:
        return go(on_this_site(to))
    return show(request, "sign_in.html", None, wrong=False, name="", to=to, left="left" in request.query_params)


@router.post("/sign-in")
def sign_in(request: Request, name: FormText = "", password: FormText = "", to: FormText = "/") -> Response:
    """Sign in, with few wrong attempts for a name and for an address."""
    address = request.client.host if request.client else ""
    who = f"name {name.lower()}", f"address {address}"
    _check_attempts(request, *who)
    token = people.sign_in(request.app.state.engine, name, password[:1000])
    if token is None:
        return show(request, "sign_in.html", None, 403, wrong=True, name=name, to=to, left=False)
    request.app.state.sign_ins.forgive(*who)
    return _welcome(request, token, on_this_site(to))


@router.post("/sign-out")
def sign_out(request: Request) -> Response:
    """End the session. Those in other projects go on."""
    engine, tokens = engine_of(request), request.cookies.get(COOKIE, "")
    answer = go("/sign-in?left=1")
    if others := people.with_session(engine, tokens):
        remember(request, answer, others)
    else:
        answer.delete_cookie(COOKIE)
    people.sign_out(engine, tokens)
    return answer


OUTSIDE_IDS = ("PROLIFIC_PID", "workerId", "participant")
"""What crowd platforms call a person in the address of an open link."""


@joining.get("/join/{token}")
def ask_name(request: Request, token: str) -> Response:
    """The form behind an invitation or an open link."""
    engine = request.app.state.engine
    person = people.signed_in(engine, request.cookies.get(COOKIE, ""))
    invitation = people.invitation(engine, token)
    if invitation is not None and (invitation.role in people.JUDGES or not request.app.state.only_judging):
        return _ask_name(request, "join.html", token, name=invitation.name)
    link = links.offer(engine, token)
    if link is None:
        return show(request, "join_used.html", None, 404, signed_in=person)
    if person is not None and links.joined_by(engine, person.id) == link.id:
        return go("/")
    ids = (request.query_params.get(one, "") for one in OUTSIDE_IDS)
    outside_id = next(
        (one for one in ids if one and "{{" not in one), ""
    )  # a platform's preview leaves its own mark for the id
    links.check_open(engine, token, outside_id)
    return _ask_name(request, "join_open.html", token, link=link, outside_id=outside_id, name="")


def _ask_name(request: Request, template: str, token: str, error: UserError | None = None, **values: Any) -> Response:
    person = people.signed_in(request.app.state.engine, request.cookies.get(COOKIE, ""))
    common = {"token": token, "shortest": people.SHORTEST_PASSWORD, "signed_in": person, "error": error}
    return show(request, template, None, 400 if error else 200, **common | values)


@joining.post("/join/{token}")
def join(
    request: Request, token: str, name: FormText = "", password: FormText = "", outside_id: FormText = ""
) -> Response:
    """Accept an invitation, or join by an open link."""
    engine, language = request.app.state.engine, browser_language(request)
    link = links.offer(engine, token)
    try:
        if link is not None:
            return _welcome(request, links.come(engine, token, name, outside_id, language))
        if request.app.state.only_judging:
            return _welcome(request, people.enter(engine, token, language))
        return _welcome(request, people.accept(engine, token, name[: people.LONGEST_NAME], password[:1000], language))
    except UserError as error:
        if error.where not in ("name", "password"):
            raise
        if link is not None:
            return _ask_name(request, "join_open.html", token, error, link=link, outside_id=outside_id, name=name)
        return _ask_name(request, "join.html", token, error, name=name)


@router.get("/account")
def account(request: Request, person: Me, changed: bool = False) -> Response:
    """One's own account."""
    has_password = people.has_password(request.app.state.engine, person.id)
    return show(
        request, "account.html", person, has_password=has_password, shortest=people.SHORTEST_PASSWORD, changed=changed
    )


@router.post("/account/password")
def change_password(request: Request, person: Me, old: FormText = "", new: FormText = "") -> Response:
    """Choose a new password."""
    _check_attempts(request, who := f"password {person.id}")
    engine, projects = engine_of(request), request.app.state.projects
    others = projects.others(engine) if projects is not None else ()
    people.change_password(engine, person.id, old[:1000], new[:1000], request.cookies.get(COOKIE, ""), others)
    request.app.state.sign_ins.forgive(who)
    return go("/account?changed=1")


@joining.post("/language")
def choose_language(request: Request, person: Me, language: FormText = "", to: FormText = "/") -> Response:
    """Remember a language, and show the same page in it."""
    if language in LANGUAGES:
        people.set_language(request.app.state.engine, person.id, language)
    return go(on_this_site(to))
