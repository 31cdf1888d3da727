"""Links that need no account.

By an open link, for crowds, people join without an invitation, give so many judgements, and are shown a completion code. A link to a single
page is signed with what it shows and when it ends, so nothing is stored for it.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import secrets
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from bisect import bisect
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from sqlalchemy import Connection, Engine, Row, insert, select, update

from preftune.errors import UserError
from preftune.feedback import people
from preftune.feedback.database import exclusive, log, random_setting, set_setting
from preftune.feedback.judgements import JUDGED
from preftune.feedback.person_tasks import choose_tasks, tested
from preftune.feedback.schema import assignments, events, links, persons, tasks

CAME = "came by a link"
"""The line of the audit log that says since when somebody judges for a link."""
MOST_PLACES = 100_000


@dataclass(frozen=True, slots=True)
class Visitor:
    """Somebody who joined by a link."""

    id: int
    name: str
    disabled: bool
    done: int


@dataclass(frozen=True, slots=True)
class OpenLink:
    """A link as the administrator sees it."""

    id: int
    name: str
    tasks: tuple[str, ...]
    """Names of its tasks; empty for all."""
    places: int
    wanted: int | None
    code: str
    expires: float | None
    is_open: bool
    visitors: tuple[Visitor, ...]


@dataclass(frozen=True, slots=True)
class Share:
    """What somebody who joined by a link has done of what it asks for."""

    done: int
    wanted: int | None
    """None: everything that there is."""
    complete: bool
    code: str
    """Shown to them once it is complete."""
    address: str
    """Where they return to then; may be empty."""
    failed: bool = False
    """Whether they cannot go on, as they differ from the researcher too often."""

    @property
    def site(self) -> str:
        """The name of the address's site."""
        return urlsplit(self.address).hostname or ""


def open_link(
    engine: Engine,
    name: str,
    by: int | None,
    *,
    places: int,
    wanted: int | None = None,
    of_tasks: Sequence[int] = (),
    code: str = "",
    days: float = people.INVITED_DAYS,
) -> str:
    """Make a link and return its token, which is stored as a hash only.

    `places` people can join by it within `days`. Each gives `wanted` judgements, or all that there are. `code` is the completion code, or
    the `https://` address with it to which they return; one is drawn unless given.
    """
    name, code = name.strip(), code.strip() or secrets.token_hex(4).upper()
    if not 0 < len(name) <= people.LONGEST_NAME:
        raise UserError("a name has 1 to 80 characters", where="name")
    if not 0 < places <= MOST_PLACES or (wanted is not None and wanted < 1) or not 0 < days <= 366:
        raise UserError("a number is too small or too large", where="link")
    if "://" in code and not (code.startswith("https://") and urlsplit(code).hostname):
        raise UserError("the address to return to must begin with https://", where="code")
    if len(code) > 500:
        raise UserError("the completion code is too long", where="code")
    token, now = secrets.token_urlsafe(16), time.time()
    with exclusive(engine) as connection:
        if set(of_tasks) - set(connection.scalars(select(tasks.c.id))):
            raise UserError("there is no such task", where="tasks", fix="Reload the page.")
        row = {
            "name": name,
            "token": people.hashed(token),
            "tasks": list(of_tasks),
            "places": places,
            "wanted": wanted,
            "code": code,
        }
        row |= {"expires": now + 86400 * days, "created": now}
        new = connection.scalar(insert(links).values(row).returning(links.c.id))
        log(connection, by, "made a link", {"link": new})
    return token


def set_closed(engine: Engine, link: int, closed: bool, by: int | None) -> None:
    """Let nobody join by a link any more, or open it again. Who has joined can go on."""
    with exclusive(engine) as connection:
        values = {"closed": time.time() if closed else None}
        if connection.execute(update(links).where(links.c.id == link).values(values)).rowcount:
            log(connection, by, "closed a link" if closed else "opened a link again", {"link": link})


def all_links(engine: Engine) -> list[OpenLink]:
    """Every link with who came by it, the newest first."""
    with engine.connect() as connection:
        names: dict[int, str] = dict(connection.execute(select(tasks.c.id, tasks.c.name)).all())
        done, visitors = _judged(connection), defaultdict(list)
        known = {row.id: row for row in connection.execute(select(persons.c.id, persons.c.name, persons.c.disabled))}
        for person, link in done:
            visitors[link].append(Visitor(person, known[person].name, known[person].disabled, done[person, link]))
        return [
            OpenLink(
                row.id,
                row.name,
                tuple(names[task] for task in row.tasks),
                row.places,
                row.wanted,
                row.code,
                row.expires,
                _closed(row) is None,
                tuple(visitors[row.id]),
            )
            for row in connection.execute(select(links).order_by(links.c.id.desc()))
        ]


def offer(engine: Engine, token: str) -> Row[Any] | None:
    """The link of this token, also where it is closed; None where there is none."""
    with engine.connect() as connection:
        return _link(connection, token)


def check_open(engine: Engine, token: str, outside_id: str) -> None:
    """Raise UserError where this person cannot join by the link, before they fill in a form."""
    with engine.connect() as connection:
        link = _link(connection, token)
        if link is not None:
            _admitted(connection, link, outside_id)


def come(engine: Engine, token: str, name: str, outside_id: str = "", language: str = "en") -> str:
    """Join by a link, or come back by it: the token of a new session.

    `outside_id` is what a crowd platform calls the person: the same one is the same account, whichever link they come by. Others choose a
    name, and come back by their session alone. Raises UserError where the link is closed or full, or the name is taken.
    """
    name, outside_id = name.strip()[: people.LONGEST_NAME], outside_id.strip()[:200]
    with exclusive(engine) as connection:
        link = _link(connection, token)
        if link is None:
            raise UserError("there is no such link", where="link", fix="Ask whoever sent it to you for a new one.")
        known = _admitted(connection, link, outside_id)
        if known is None or known.link != link.id:
            person = None if known is None else known.id
            if person is None:
                values = {
                    "name": _free_name(connection, name, outside_id),
                    "outside_id": outside_id or None,
                    "language": language,
                }
                person = people.create_account(connection, role="annotator", **values)
            connection.execute(update(persons).where(persons.c.id == person).values(link=link.id))
            choose_tasks(connection, person, link.tasks)
            log(connection, person, CAME, {"link": link.id})
            return people.open_session(connection, person)
        return people.open_session(connection, known.id)


def joined_by(engine: Engine, person: int) -> int | None:
    """The link for which somebody judges."""
    with engine.connect() as connection:
        return connection.scalar(select(persons.c.link).where(persons.c.id == person))


def share(engine: Engine, person: int, nothing_left: bool = False) -> Share | None:
    """How far somebody is who joined by a link; None for everybody else.

    It is complete after the wanted number of judgements. Where nothing is left for them, it is also complete if they judged all that they
    were given: skipped none, and passed the test items.
    """
    with engine.connect() as connection:
        link = connection.execute(
            select(links).join(persons, persons.c.link == links.c.id).where(persons.c.id == person)
        ).first()
        if link is None:
            return None
        done = _judged(connection, person)[person, link.id]
        complete = link.wanted is not None and done >= link.wanted
        failed = nothing_left and not complete and bool(tested(connection, person).closed)
        if nothing_left and not complete and done and not failed:
            skipped = select(assignments.c.id).where(assignments.c.person == person, assignments.c.state == "skipped")
            complete = connection.scalar(skipped.limit(1)) is None
    is_address = link.code.startswith("https://")
    in_address = dict(parse_qsl(urlsplit(link.code).query)).get("cc", "") if is_address else ""
    return Share(
        done, link.wanted, complete, in_address if is_address else link.code, link.code if is_address else "", failed
    )


def _link(connection: Connection, token: str) -> Row[Any] | None:
    return connection.execute(select(links).where(links.c.token == people.hashed(token))).first()


def _admitted(connection: Connection, link: Row[Any], outside_id: str) -> Row[Any] | None:
    """The account of who comes by a link, None for a new one. Raises UserError where they cannot join."""
    known = (
        connection.execute(select(persons).where(persons.c.outside_id == outside_id)).first() if outside_id else None
    )
    if known is not None and (known.disabled or known.password is not None or known.role != "annotator"):
        raise UserError(
            "this account is not open to links", where="link", fix="Sign in, or ask whoever sent you the link."
        )
    came = {person for person, visits in _visits(connection).items() if any(number == link.id for _, number in visits)}
    reason = _closed(link) or ("everybody who was needed has joined" if len(came) >= link.places else None)
    if reason and (known is None or known.id not in came):
        raise UserError(reason, where="link", fix="Ask whoever sent it to you for a new one.")
    return known


def _closed(link: Row[Any]) -> str | None:
    """Why nobody can join by a link, whoever comes."""
    if link.closed is not None:
        return "this link is closed"
    return "this link has expired" if link.expires is not None and link.expires < time.time() else None


def _free_name(connection: Connection, name: str, outside_id: str) -> str:
    """The name of a new account. Ids may meet a name that somebody chose; two people who choose the same name must not share an account."""
    wanted = name or outside_id[: people.LONGEST_NAME]
    if not wanted:
        raise UserError("a name has 1 to 80 characters", where="name")
    taken = set(connection.scalars(select(persons.c.name).where(persons.c.name.startswith(wanted, autoescape=True))))
    if wanted in taken and not outside_id:
        raise UserError(
            "somebody else has this name",
            where="name",
            fix="Choose another. To go on with your own work, use the same browser.",
        )
    return next(one for n in range(1, len(taken) + 2) if (one := wanted if n == 1 else f"{wanted} {n}") not in taken)


def _visits(connection: Connection, person: int | None = None) -> dict[int, list[tuple[float, int]]]:
    """By person: when they came by which link, the first visit first."""
    came = (
        select(events.c.person, events.c.created, events.c.details).where(events.c.what == CAME).order_by(events.c.id)
    )
    visits = defaultdict(list)
    for row in connection.execute(came if person is None else came.where(events.c.person == person)):
        visits[row.person].append((row.created, row.details["link"]))
    return dict(visits)


def _judged(connection: Connection, person: int | None = None) -> Counter[tuple[int, int]]:
    """By person and link: how many items they judged after they came by it, and before they came by another one."""
    visits = _visits(connection, person)
    counts = Counter({(one, link): 0 for one, came in visits.items() for _, link in came})
    ended = select(assignments.c.person, assignments.c.expires).where(assignments.c.state.in_((*JUDGED, "withdrawn")))
    for one, time_ended in connection.execute(ended if person is None else ended.where(assignments.c.person == person)):
        at = bisect(visits.get(one, []), time_ended, key=lambda visit: visit[0])
        if at:
            counts[one, visits[one][at - 1][1]] += 1
    return counts


# --- links to single pages ----------------------------------------------------------------------------------------------------------------


PAGES_KEY = "shared"


def share_page(engine: Engine, about: Mapping[str, Any], days: float) -> str:
    """The token of a link to what `about` names, which ends after so many days."""
    content = json.dumps([dict(about), round(time.time() + 86400 * days)], ensure_ascii=False).encode()
    text = urlsafe_b64encode(content).decode().rstrip("=")
    return f"{text}.{_signature(engine, text)}"


def shared_page(engine: Engine, token: str) -> tuple[dict[str, Any], float]:
    """What a link is about, and when it ends. Raises UserError for one that has ended, or that this project did not make."""
    text, _, signature = token.partition(".")
    if not hmac.compare_digest(signature.encode(), _signature(engine, text).encode()):
        raise UserError("this link does not open any more", fix="Ask whoever sent it to you for a new one.")
    about, until = json.loads(urlsafe_b64decode(text + "=" * (-len(text) % 4)))
    if until < time.time():
        raise UserError("this link has expired", fix="Ask whoever sent it to you for a new one.")
    return about, until


def end_shared_pages(engine: Engine) -> None:
    """End every link that was made so far."""
    set_setting(engine, PAGES_KEY, secrets.token_hex(32))


def _signature(engine: Engine, text: str) -> str:
    key = bytes.fromhex(random_setting(engine, PAGES_KEY, 32))
    return hmac.new(key, text.encode(), hashlib.sha256).hexdigest()[:40]
