"""Who takes part: accounts with their roles and tasks, open links for crowds, tokens for programs, and the log of what was done."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal, NamedTuple

import segno
from fastapi import APIRouter, Form, HTTPException, Request
from fastapi.responses import HTMLResponse, Response
from markupsafe import Markup

from preftune.data.lineage import affected_runs
from preftune.errors import UserError
from preftune.feedback import links, people, person_tasks
from preftune.feedback.app.accounts import Admin, FormText, Id, Reader, engine_of, go, note, show
from preftune.feedback.database import newest_events, project_id
from preftune.feedback.kinds import names_in
from preftune.feedback.people import INVITED_DAYS, ROLES, Invitation, Person, Role, members

router = APIRouter()
Days = Annotated[int, Form(ge=1, le=366)]
Tasks = Annotated[list[int] | None, Form()]
EVENTS_A_PAGE = 100
HERE = ("localhost", "127.0.0.1", "::1")
"""What only this computer calls itself. Under another name a proxy leads to the app."""


@router.get("/admin/people")
def show_people(request: Request, person: Reader) -> HTMLResponse:
    """Every account."""
    return _people(request, person)


@router.post("/admin/people")
def invite(
    request: Request,
    person: Admin,
    name: FormText = "",
    role: FormText = "annotator",
    days: Days = people.INVITED_DAYS,
    task: Tasks = None,
) -> HTMLResponse:
    """Invite people, whose names stand on lines or between commas, and show their links once."""
    names = list(dict.fromkeys(names_in(name)))
    try:
        invitations = people.invite_all(
            engine_of(request), names, _role(role), person.id, of_tasks=task or (), days=days
        )
    except UserError as error:  # what was typed stays in the form
        return _people(request, person, 400, error=error, typed=name, role=role)
    return _people(request, person, invitations=invitations, days=days)


@router.post("/admin/people/network")
def let_in(
    request: Request, person: Admin, on: FormText, token: Annotated[list[str] | None, Form()] = None
) -> HTMLResponse:
    """Let people in the network judge, or no longer. `token` are those of the links that the page shows: it shows them again."""
    engine, network = engine_of(request), request.app.state.network
    if network is None:
        raise HTTPException(404)
    again = []
    for one in (token or ())[: people.MOST_INVITATIONS]:
        link = links.offer(engine, one)
        again += [people.Invitation(link.name, one) if link is not None else people.invitation(engine, one)]
    try:
        network.switch(on == "yes")
        note(
            request, person, "let people in the network judge" if on == "yes" else "let nobody in the network judge", {}
        )
    except UserError as error:
        return _people(
            request, person, 400, invitations=[one for one in again if one], network=NetworkState(False, (), error)
        )
    return _people(request, person, invitations=[one for one in again if one])


@router.get("/admin/people/{other}")
def show_person(request: Request, person: Admin, other: Id) -> HTMLResponse:
    """One account, to change it."""
    engine = engine_of(request)
    member = next((one for one in members(engine) if one.id == other), None)
    if member is None:
        raise HTTPException(404, "There is no such account.")
    page = {"tasks": person_tasks.task_names(engine), "chosen": person_tasks.tasks_by_person(engine).get(other, set())}
    return show(request, "person.html", person, member=member, saved="saved" in request.query_params, **page)


@router.post("/admin/people/{other}/invite")
def invite_again(request: Request, person: Admin, other: Id) -> HTMLResponse:
    """Show a new link for somebody who has an account."""
    invitation = people.invite_again(engine_of(request), other, person.id)
    return _people(request, person, invitations=[invitation])


@router.post("/admin/people/{other}")
def change(request: Request, person: Admin, other: Id, role: FormText = "", task: Tasks = None) -> Response:
    """Change what somebody may do, and which tasks are theirs."""
    people.set_role(engine_of(request), other, _role(role), person.id)
    person_tasks.set_tasks(engine_of(request), other, task or (), person.id)
    return go(f"/admin/people/{other}?saved=1")


@router.post("/admin/people/{other}/admit")
def admit(request: Request, person: Admin, other: Id, task: Annotated[int, Form()]) -> Response:
    """Let somebody go on who did not pass the test items of a task."""
    person_tasks.admit(engine_of(request), other, task, person.id)
    return go("/admin/people")


@router.post("/admin/people/{other}/{action}")
def withdraw(request: Request, person: Admin, other: Id, action: str) -> Response:
    """Leave an annotator's judgements out, or count them again."""
    if action not in ("withdraw", "restore") or other == person.id:
        raise HTTPException(422, "This account cannot be changed so.")
    people.set_disabled(engine_of(request), other, action == "withdraw", person.id)
    return go("/admin/people")


@router.get("/admin/log")
def show_log(request: Request, person: Admin, before: Id | None = None) -> HTMLResponse:
    """What was done, the newest first."""
    events = newest_events(engine_of(request), before, EVENTS_A_PAGE)
    return show(
        request, "log.html", person, events=events, older=events[-1].id if len(events) == EVENTS_A_PAGE else None
    )


class NetworkState(NamedTuple):
    """Whether people in the network can judge, where links for them begin, and what is wrong."""

    on: bool
    addresses: Sequence[str] = ()
    error: UserError | None = None


def network_state(request: Request) -> NetworkState | None:
    """None where others can open every page already."""
    network = request.app.state.network
    if network is None or request.url.hostname not in HERE:
        return None
    if not network.wanted:
        return NetworkState(False)
    try:
        return NetworkState(True, network.listen())
    except UserError as error:
        return NetworkState(True, (), error)


class ShownLink(NamedTuple):
    """A link that a page shows once, with its QR code where a phone can open it."""

    name: str
    address: str
    token: str
    judges: bool
    code: Markup | None


def outside(request: Request, path: str, network: NetworkState | None) -> tuple[str, bool]:
    """The address of a page as others open it, and whether they can."""
    if network is not None and network.addresses:
        return network.addresses[0] + path, True
    return str(request.base_url).rstrip("/") + path, network is None


def shown(request: Request, invitation: Invitation, network: NetworkState | None) -> ShownLink:
    """The link of an invitation. Who does more than judge can open it at this computer only."""
    judges = invitation.role in people.JUDGES
    address, opens = outside(
        request, f"/join/{invitation.token}", network if judges or network is None else NetworkState(False)
    )
    return ShownLink(invitation.name, address, invitation.token, judges, code_of(address) if opens else None)


def code_of(address: str) -> Markup:
    """An address as a QR code."""
    return Markup(segno.make(address, micro=False).svg_inline(scale=4, light="#fff"))


def _role(name: str) -> Role:
    if name not in ROLES:
        raise HTTPException(422, "There is no such role.")
    return name


def _people(
    request: Request, person: Person, status: int = 200, *, invitations: list[Invitation] | None = None, **values: Any
) -> HTMLResponse:
    engine = engine_of(request)
    found, tasks = members(engine), person_tasks.task_names(engine)
    off = [one.id for one in found if one.disabled]
    page: dict[str, Any] = {
        "members": [one for one in found if one.link is None],
        "from_links": sum(one.link is not None for one in found),
        "only": {
            one: [tasks[task] for task in mine if task in tasks]
            for one, mine in person_tasks.tasks_by_person(engine).items()
        },
        "tasks": tasks,
        "affected": affected_runs(request.app.state.runs, project_id(engine), people.judgements_by(engine, *off))
        if off
        else [],
        "network": network_state(request),
        "stopped": person_tasks.stopped(engine),
        "days": people.INVITED_DAYS,
        "role": "annotator",
        "typed": "",
        "error": None,
    }
    page |= values
    page["links"] = [shown(request, one, page["network"]) for one in invitations or ()]
    return show(request, "people.html", person, status, **page)


@router.get("/api")
def show_tokens(request: Request, person: Admin) -> HTMLResponse:
    """Every token."""
    return _tokens(request, person)


@router.post("/api/tokens")
def make_token(request: Request, person: Admin, name: FormText = "") -> HTMLResponse:
    """Make a token, and show it once."""
    return _tokens(request, person, name=name, token=people.create_token(engine_of(request), name, person.id))


@router.post("/api/tokens/{token}/revoke")
def revoke(request: Request, person: Admin, token: Id) -> Response:
    """End a token."""
    people.revoke_token(engine_of(request), token, person.id)
    return go("/api")


def _tokens(request: Request, person: Person, **new: Any) -> HTMLResponse:
    page = {
        "tokens": people.all_tokens(engine_of(request)),
        "address": str(request.base_url).rstrip("/"),
        "name": "",
        "token": "",
    }
    return show(request, "tokens.html", person, **page | new)


@router.get("/links")
def show_links(request: Request, person: Admin) -> HTMLResponse:
    """Every open link, and who came by it."""
    return _links(request, person)


@router.post("/links")
def make_link(
    request: Request,
    person: Admin,
    name: FormText = "",
    places: FormText = "",
    wanted: FormText = "",
    code: FormText = "",
    days: Days = INVITED_DAYS,
    task: Tasks = None,
) -> HTMLResponse:
    """Make a link, and show it once."""
    typed = {"name": name, "places": places, "wanted": wanted, "code": code}
    try:
        numbers = {"places": _whole(places), "wanted": _whole(wanted) if wanted.strip() else None}
        token = links.open_link(
            engine_of(request), name, person.id, of_tasks=task or (), code=code, days=days, **numbers
        )  # type: ignore[arg-type]
    except UserError as error:  # what was typed stays in the form
        return _links(request, person, 400, typed=typed, error=error)
    return _links(request, person, invitation=people.Invitation(name, token))


@router.post("/links/{link}/{action}")
def close_link(request: Request, person: Admin, link: Id, action: Literal["close", "open"]) -> Response:
    """Let nobody join by a link any more, or open it again."""
    links.set_closed(engine_of(request), link, action == "close", person.id)
    return go("/links")


def completed(request: Request, person: Person, nothing_left: bool = False) -> HTMLResponse | None:
    """The page with the completion code, for who came by an open link and has judged enough; None for everybody else."""
    share = links.share(engine_of(request), person.id, nothing_left)
    if share is None or not (share.complete or nothing_left):
        return None
    return show(request, "completed.html", person, share=share)


def _whole(text: str) -> int:
    if not (text.strip().isdigit() and text.isascii() and len(text) < 10):
        raise UserError(
            "a value is missing" if not text.strip() else "a number is too small or too large", where="link"
        )
    return int(text)


def _links(
    request: Request, person: Person, status: int = 200, *, invitation: people.Invitation | None = None, **values: Any
) -> HTMLResponse:
    engine = engine_of(request)
    typed = {"name": "", "places": "50", "wanted": "30", "code": ""}
    page = {
        "links": links.all_links(engine),
        "tasks": person_tasks.task_names(engine),
        "typed": typed,
        "days": INVITED_DAYS,
    }
    page["network"] = network = network_state(request)
    page["link"] = invitation and shown(request, invitation, network)
    return show(request, "links.html", person, status, **page | {"error": None} | values)
