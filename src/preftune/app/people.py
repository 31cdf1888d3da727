"""Admin pages for accounts, roles, invitations, open links for crowdsourcing, API tokens and the audit log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Literal, NamedTuple

import segno
from fastapi import APIRouter, Form, HTTPException, Request
from fastapi.responses import HTMLResponse, Response
from markupsafe import Markup

from preftune.app.accounts import Admin, FormText, Reader, RowId, get_engine, record_event, redirect, render_response
from preftune.data.lineage import find_affected_runs
from preftune.errors import UserError
from preftune.feedback import links, people, person_tasks
from preftune.feedback.database import get_project_id, list_recent_events
from preftune.feedback.kinds import split_names
from preftune.feedback.people import INVITATION_DAYS, ROLES, Invitation, Person, Role, list_members

router = APIRouter()
Days = Annotated[int, Form(ge=1, le=366)]
Tasks = Annotated[list[int] | None, Form()]
EVENTS_PER_PAGE = 100
LOCAL_HOSTNAMES = ("localhost", "127.0.0.1", "::1")
"""Names that reach only this computer. Any other host name means that a proxy is in front of the app."""


@router.get("/admin/people")
def show_people(request: Request, person: Reader) -> HTMLResponse:
    """List all accounts."""
    return _render_people(request, person)


@router.post("/admin/people")
def invite_people(
    request: Request,
    person: Admin,
    name: FormText = "",
    role: FormText = "annotator",
    days: Days = people.INVITATION_DAYS,
    task: Tasks = None,
) -> HTMLResponse:
    """Invite people, with names separated by newlines or commas, and show their links once."""
    names = list(dict.fromkeys(split_names(name)))
    try:
        invitations = people.invite_people(
            get_engine(request), names, _parse_role(role), person.id, of_tasks=task or (), days=days
        )
    except UserError as error:  # what was typed stays in the form
        return _render_people(request, person, 400, error=error, typed=name, role=role)
    return _render_people(request, person, invitations=invitations, days=days)


@router.post("/admin/people/network")
def set_network_access(
    request: Request, person: Admin, on: FormText, token: Annotated[list[str] | None, Form()] = None
) -> HTMLResponse:
    """Turn network access on or off. `token` lists the links that the page was showing, so that it shows them again."""
    engine = get_engine(request)
    network = request.app.state.network
    if network is None:
        raise HTTPException(404)
    invitations = []
    for link_token in (token or ())[: people.MAX_INVITATIONS]:
        link = links.find_join_link(engine, link_token)
        if link is not None:
            invitations.append(people.Invitation(link.name, link_token))
            continue
        invitation = people.find_invitation(engine, link_token)
        if invitation:
            invitations.append(invitation)
    try:
        network.switch(on == "yes")
        if on == "yes":
            record_event(request, person, "let people in the network judge", {})
        else:
            record_event(request, person, "let nobody in the network judge", {})
    except UserError as error:
        return _render_people(request, person, 400, invitations=invitations, network=NetworkState(False, (), error))
    return _render_people(request, person, invitations=invitations)


@router.get("/admin/people/{other}")
def show_person(request: Request, person: Admin, other: RowId) -> HTMLResponse:
    """Show the form that edits one account."""
    engine = get_engine(request)
    member = next((account for account in list_members(engine) if account.id == other), None)
    if member is None:
        raise HTTPException(404, "There is no such account.")
    page = {
        "tasks": person_tasks.get_task_names(engine),
        "chosen": person_tasks.get_task_restrictions(engine).get(other, set()),
    }
    return render_response(request, "person.html", person, member=member, saved="saved" in request.query_params, **page)


@router.post("/admin/people/{other}/invite")
def invite_again(request: Request, person: Admin, other: RowId) -> HTMLResponse:
    """Show a new invitation link for an existing account."""
    invitation = people.renew_invitation(get_engine(request), other, person.id)
    return _render_people(request, person, invitations=[invitation])


@router.post("/admin/people/{other}")
def update_person(request: Request, person: Admin, other: RowId, role: FormText = "", task: Tasks = None) -> Response:
    """Change a user's role and assigned tasks."""
    people.set_role(get_engine(request), other, _parse_role(role), person.id)
    person_tasks.set_person_tasks(get_engine(request), other, task or (), person.id)
    return redirect(f"/admin/people/{other}?saved=1")


@router.post("/admin/people/{other}/admit")
def admit_person(request: Request, person: Admin, other: RowId, task: Annotated[int, Form()]) -> Response:
    """Let an annotator continue although they failed the task's gold items."""
    person_tasks.admit_annotator(get_engine(request), other, task, person.id)
    return redirect("/admin/people")


@router.post("/admin/people/{other}/{action}")
def withdraw_or_restore(request: Request, person: Admin, other: RowId, action: str) -> Response:
    """Exclude an annotator's annotations, or include them again."""
    if action not in ("withdraw", "restore") or other == person.id:
        raise HTTPException(422, "This account cannot be changed so.")
    people.set_account_disabled(get_engine(request), other, action == "withdraw", person.id)
    return redirect("/admin/people")


@router.get("/admin/log")
def show_log(request: Request, person: Admin, before: RowId | None = None) -> HTMLResponse:
    """Show the audit log, newest first."""
    events = list_recent_events(get_engine(request), before, EVENTS_PER_PAGE)
    return render_response(
        request, "log.html", person, events=events, older=events[-1].id if len(events) == EVENTS_PER_PAGE else None
    )


class NetworkState(NamedTuple):
    """Whether network access is on, its base URLs, and any error."""

    on: bool
    addresses: Sequence[str] = ()
    error: UserError | None = None


def get_network_state(request: Request) -> NetworkState | None:
    """Return the state of network access, or None if others can already reach the whole app."""
    network = request.app.state.network
    if network is None or request.url.hostname not in LOCAL_HOSTNAMES:
        return None
    if not network.wanted:
        return NetworkState(False)
    try:
        return NetworkState(True, network.listen())
    except UserError as error:
        return NetworkState(True, (), error)


class ShownLink(NamedTuple):
    """A link that is shown only once, with a QR code if a phone can open it."""

    name: str
    address: str
    token: str
    judges: bool
    code: Markup | None


def external_url(request: Request, path: str, network: NetworkState | None) -> tuple[str, bool]:
    """Return the URL of a page for other devices, and whether they can reach it."""
    if network is not None and network.addresses:
        return network.addresses[0] + path, True
    return str(request.base_url).rstrip("/") + path, network is None


def build_invitation_link(request: Request, invitation: Invitation, network: NetworkState | None) -> ShownLink:
    """Build the link for an invitation. The second server is for annotators; other roles must use this computer."""
    is_annotator = invitation.role in people.ANNOTATOR_ROLES
    if network is not None and not is_annotator:
        network = NetworkState(False)
    address, is_reachable = external_url(request, f"/join/{invitation.token}", network)
    qr_code = render_qr_code(address) if is_reachable else None
    return ShownLink(invitation.name, address, invitation.token, is_annotator, qr_code)


def render_qr_code(address: str) -> Markup:
    """Render a URL as an inline SVG QR code."""
    return Markup(segno.make(address, micro=False).svg_inline(scale=4, light="#fff"))


def _parse_role(name: str) -> Role:
    if name not in ROLES:
        raise HTTPException(422, "There is no such role.")
    return name


def _render_people(
    request: Request, person: Person, status: int = 200, *, invitations: list[Invitation] | None = None, **values: Any
) -> HTMLResponse:
    engine = get_engine(request)
    accounts = list_members(engine)
    tasks = person_tasks.get_task_names(engine)
    assigned_tasks = {}
    for person_id, task_ids in person_tasks.get_task_restrictions(engine).items():
        assigned_tasks[person_id] = [tasks[task_id] for task_id in task_ids if task_id in tasks]
    page: dict[str, Any] = {
        "members": [account for account in accounts if account.link is None],
        "from_links": sum(account.link is not None for account in accounts),
        "only": assigned_tasks,
        "tasks": tasks,
        "affected": [],
        "network": get_network_state(request),
        "stopped": person_tasks.list_stopped_annotators(engine),
        "days": people.INVITATION_DAYS,
        "role": "annotator",
        "typed": "",
        "error": None,
    }
    withdrawn = [account.id for account in accounts if account.disabled]
    if withdrawn:
        page["affected"] = find_affected_runs(
            request.app.state.runs, get_project_id(engine), people.get_annotation_ids_by(engine, *withdrawn)
        )
    page |= values
    page["links"] = [build_invitation_link(request, invitation, page["network"]) for invitation in invitations or ()]
    return render_response(request, "people.html", person, status, **page)


@router.get("/api")
def show_tokens(request: Request, person: Admin) -> HTMLResponse:
    """List all API tokens."""
    return _render_tokens(request, person)


@router.post("/api/tokens")
def make_token(request: Request, person: Admin, name: FormText = "") -> HTMLResponse:
    """Create an API token and show it once."""
    return _render_tokens(
        request, person, name=name, token=people.create_api_token(get_engine(request), name, person.id)
    )


@router.post("/api/tokens/{token}/revoke")
def revoke_api_token(request: Request, person: Admin, token: RowId) -> Response:
    """Revoke an API token."""
    people.revoke_api_token(get_engine(request), token, person.id)
    return redirect("/api")


def _render_tokens(request: Request, person: Person, **new: Any) -> HTMLResponse:
    page = {
        "tokens": people.list_api_tokens(get_engine(request)),
        "address": str(request.base_url).rstrip("/"),
        "name": "",
        "token": "",
    }
    return render_response(request, "tokens.html", person, **page | new)


@router.get("/links")
def show_links(request: Request, person: Admin) -> HTMLResponse:
    """List all open links and who joined through them."""
    return _render_links(request, person)


@router.post("/links")
def make_link(
    request: Request,
    person: Admin,
    name: FormText = "",
    places: FormText = "",
    wanted: FormText = "",
    code: FormText = "",
    days: Days = INVITATION_DAYS,
    task: Tasks = None,
) -> HTMLResponse:
    """Create an open link and show it once."""
    typed = {"name": name, "places": places, "wanted": wanted, "code": code}
    try:
        place_count = _parse_integer(places)
        quota = _parse_integer(wanted) if wanted.strip() else None
        token = links.create_join_link(
            get_engine(request),
            name,
            person.id,
            of_tasks=task or (),
            code=code,
            days=days,
            places=place_count,
            wanted=quota,
        )
    except UserError as error:  # what was typed stays in the form
        return _render_links(request, person, 400, typed=typed, error=error)
    return _render_links(request, person, invitation=people.Invitation(name, token))


@router.post("/links/{link}/{action}")
def close_link(request: Request, person: Admin, link: RowId, action: Literal["close", "open"]) -> Response:
    """Close an open link to new people, or reopen it."""
    links.set_link_closed(get_engine(request), link, action == "close", person.id)
    return redirect("/links")


def render_completion_page(request: Request, person: Person, nothing_left: bool = False) -> HTMLResponse | None:
    """Render the completion code for a crowd worker who has met their quota. Returns None for everyone else."""
    share = links.get_worker_progress(get_engine(request), person.id, nothing_left)
    if share is None or not (share.complete or nothing_left):
        return None
    return render_response(request, "completed.html", person, share=share)


def _parse_integer(text: str) -> int:
    if not text.strip():
        raise UserError("a value is missing", where="link")
    if not (text.strip().isdigit() and text.isascii() and len(text) < 10):
        raise UserError("a number is too small or too large", where="link")
    return int(text)


def _render_links(
    request: Request, person: Person, status: int = 200, *, invitation: people.Invitation | None = None, **values: Any
) -> HTMLResponse:
    engine = get_engine(request)
    typed = {"name": "", "places": "50", "wanted": "30", "code": ""}
    page = {
        "links": links.list_join_links(engine),
        "tasks": person_tasks.get_task_names(engine),
        "typed": typed,
        "days": INVITATION_DAYS,
    }
    network = get_network_state(request)
    page["network"] = network
    page["link"] = invitation and build_invitation_link(request, invitation, network)
    return render_response(request, "links.html", person, status, **page | {"error": None} | values)
