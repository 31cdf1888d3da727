"""Accounts of a project: invited by link, signed in by password, with sessions that can be ended."""

from __future__ import annotations

import hashlib
import secrets
import statistics
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import count
from typing import Any, Literal, NamedTuple

from argon2 import PasswordHasher
from argon2.exceptions import VerificationError
from sqlalchemy import Connection, Engine, Select, and_, delete, func, insert, literal, select, update

from preftune.errors import UserError
from preftune.feedback.database import exclusive, log
from preftune.feedback.judgements import IS_NEWEST, JUDGED, SAID
from preftune.feedback.person_tasks import choose_tasks
from preftune.feedback.queue import set_counted
from preftune.feedback.schema import assignments, events, judgements, persons, sessions, tokens
from preftune.language import t

Role = Literal["admin", "adjudicator", "annotator", "viewer"]
IDLE, LONGEST = 7 * 86400.0, 30 * 86400.0
"""Seconds after which a session ends: without a request, and in any case."""
SHORTEST_PASSWORD = 10
LONGEST_NAME = 80
INVITED_DAYS = 14
"""Days for which an invitation can be used."""
MOST_INVITATIONS = 200
"""Invitations that are made at once."""
ADMINISTERS = and_(persons.c.role == "admin", persons.c.password.is_not(None), ~persons.c.disabled)
MOST_SESSIONS = 20
"""Sessions that a browser keeps at once: in one project each."""
LENGTH = len(secrets.token_urlsafe(32))
"""Characters of a session's token."""
MINUTE = 60.0
"""The last use is written down at most once in so many seconds."""
ROLES: tuple[Role, ...] = ("admin", "adjudicator", "annotator", "viewer")
JUDGES: tuple[Role, ...] = ("adjudicator", "annotator")
ENTERED = "judges by the link alone"
"""The line of the audit log for who needed no password."""

_hasher = PasswordHasher()


@cache
def _nobody() -> str:
    """What a password is checked against where there is no such person, so that the answer takes equally long."""
    return _hasher.hash(secrets.token_hex(8))


@dataclass(frozen=True, slots=True)
class Person:
    """Who is signed in."""

    id: int
    name: str
    role: Role
    language: str


def invite(engine: Engine, name: str, role: Role, by: int | None = None) -> str:
    """`invite_all` for one person: the token of the invitation."""
    return invite_all(engine, [name], role, by)[0].token


class Invitation(NamedTuple):
    """Whom it is for, and the token of its link, which is stored as a hash only."""

    name: str
    token: str
    role: Role = "annotator"


def invite_all(
    engine: Engine,
    names: Iterable[str],
    role: Role,
    by: int | None = None,
    *,
    of_tasks: Sequence[int] = (),
    days: float = INVITED_DAYS,
) -> list[Invitation]:
    """Create accounts, and an invitation for each that works once. `of_tasks` are the tasks that they do; all unless given.

    Raises UserError for a blank or overlong name, and for one that somebody has: their account must not go to another person. Nobody is
    invited then.
    """
    names = [name.strip() for name in names]
    if not names or not all(0 < len(name) <= LONGEST_NAME for name in names):
        raise UserError("a name has 1 to 80 characters", where="name")
    if len(names) > MOST_INVITATIONS:
        raise UserError("these are more than 200 names", where="name", fix="Invite them in several steps.")
    with exclusive(engine) as connection:
        if taken := [name for name in names if _is_taken(connection, name)]:
            fix = "Choose another, or make a new link for them in the list."
            raise UserError(t("somebody has this name already: {taken}", ", ".join(taken)), where="name", fix=fix)
        invitations = []
        for name in names:
            person = create_account(connection, name=name, role=role)
            choose_tasks(connection, person, of_tasks)
            invitations.append(Invitation(name, _invitation(connection, person, by, days), role))
    return invitations


def create_account(connection: Connection, **values: Any) -> int:
    """A new account; returns its id."""
    row = {"language": "en", "disabled": False, "created": time.time(), **values}
    return connection.execute(insert(persons).values(row).returning(persons.c.id)).scalar_one()


def invite_again(engine: Engine, person: int, by: int | None = None, *, days: float = INVITED_DAYS) -> Invitation:
    """A new invitation for somebody who has an account, also to choose a new password. The one before works no more.

    They stay signed in until they accept it; but who has no password is signed out, as others may have the old link.
    Raises UserError where there is no such account, or it is withdrawn.
    """
    with exclusive(engine) as connection:
        row = connection.execute(select(persons).where(persons.c.id == person, ~persons.c.disabled)).first()
        if row is None:
            raise UserError("there is no such account, or it is withdrawn", where="people")
        if row.password is None:
            connection.execute(delete(sessions).where(sessions.c.person == person))
        return Invitation(row.name, _invitation(connection, person, by, days), row.role)


def invite_first(engine: Engine) -> str:
    """The invitation of the first administrator. Nobody else's account becomes theirs, also where it is called `admin`."""
    with engine.connect() as connection:
        names = set(connection.scalars(select(persons.c.name)))
        waiting = connection.scalar(
            select(persons.c.id).where(persons.c.role == "admin", ~persons.c.disabled).order_by(persons.c.id)
        )
    if waiting is not None:
        return invite_again(engine, waiting).token
    return invite(
        engine, next(name for n in count(1) if (name := "admin" if n == 1 else f"admin {n}") not in names), "admin"
    )


def _is_taken(connection: Connection, name: str) -> bool:
    return connection.scalar(select(persons.c.id).where(persons.c.name == name)) is not None


def _invitation(connection: Connection, person: int, by: int | None, days: float) -> str:
    token = secrets.token_urlsafe(32)
    values = {"invitation": hashed(token), "invited_until": time.time() + 86400 * days}
    invited = update(persons).where(persons.c.id == person).values(values).returning(persons.c.name, persons.c.role)
    log(connection, by, "invited", dict(connection.execute(invited).one()._mapping))
    return token


def invitation(engine: Engine, token: str) -> Invitation | None:
    """An invitation that can be used; None for any other token. Raises UserError where its time is over."""
    with engine.connect() as connection:
        row = _account_invited(connection, token)
    return None if row is None else Invitation(row.name, token, row.role)


def _account_invited(connection: Connection, token: str) -> Any:
    query = select(persons.c.id, persons.c.name, persons.c.role, persons.c.invited_until).where(
        persons.c.invitation == hashed(token), ~persons.c.disabled
    )
    row = connection.execute(query).first()
    if row is not None and row.invited_until is not None and row.invited_until < time.time():
        raise UserError("this link has expired", where="invitation", fix="Ask whoever sent it to you for a new one.")
    return row


def accept(engine: Engine, token: str, name: str, password: str, language: str | None = None) -> str:
    """Use an invitation: set the name and the password, end all sessions of before, and return the token of a new one."""
    _check_length(password)
    new = (
        _hasher.hash(password) if invitation(engine, token) is not None else None
    )  # slow on purpose, so not while others wait
    with exclusive(engine) as connection:
        row = _account_invited(connection, token)
        if row is None or new is None:
            raise UserError("this invitation was used already", where="invitation", fix="Ask for a new one.")
        name = name.strip() or row.name
        if name != row.name and _is_taken(connection, name):
            raise UserError("somebody else has this name", where="name", fix="Choose another.")
        values = {"name": name, "password": new, "invitation": None, "invited_until": None} | (
            {"language": language} if language else {}
        )
        connection.execute(update(persons).where(persons.c.id == row.id).values(values))
        connection.execute(delete(sessions).where(sessions.c.person == row.id))
        log(connection, row.id, "joined", {})
        return open_session(connection, row.id)


def enter(engine: Engine, token: str, language: str) -> str:
    """Use an invitation without a password, only to judge: the token of a new session.

    The invitation can be used again until its time is over, as it is all that the person has.
    Raises UserError for who may do more than judge.
    """
    with exclusive(engine) as connection:
        row = _account_invited(connection, token)
        if row is None or row.role not in JUDGES:
            raise UserError(
                "this link does not open here", where="invitation", fix="Ask whoever sent it to you for a new one."
            )
        if row.id not in set(connection.scalars(_entered())):
            connection.execute(update(persons).where(persons.c.id == row.id).values(language=language))
            log(connection, row.id, ENTERED, {})
        return open_session(connection, row.id)


def _entered() -> Select[int]:
    """Who judges by the link alone, or did."""
    return select(events.c.person).where(events.c.what == ENTERED)


def _check_length(password: str) -> None:
    if len(password) < SHORTEST_PASSWORD:
        raise UserError(t("a password has at least {least} characters", SHORTEST_PASSWORD), where="password")


def has_password(engine: Engine, person: int) -> bool:
    """Whether somebody signs in with a password. Who came by an open link does not."""
    return _password_of(engine, person) is not None


def change_password(
    engine: Engine, person: int, old: str, new: str, session: str, others: Iterable[Engine] = ()
) -> None:
    """Choose a new password, also in the `others` that have the same account. Everywhere else than in this session the person is signed
    out. Raises UserError where the old one is wrong.
    """
    _check_length(new)
    known = _password_of(engine, person)
    try:
        _hasher.verify(known or _nobody(), old)
    except VerificationError:
        raise UserError(
            "this is not your present password",
            where="password",
            fix="If you forgot it, ask an administrator for a new link.",
        ) from None
    changed = _hasher.hash(new)
    for one in (engine, *others):
        with exclusive(one) as connection:
            same = update(persons).where(persons.c.password == known).values(password=changed).returning(persons.c.id)
            for account in connection.scalars(same).all():
                connection.execute(
                    delete(sessions).where(sessions.c.person == account, sessions.c.token.not_in(_hashes(session)))
                )
                log(connection, account, "changed the password", {})


def _password_of(engine: Engine, person: int) -> str | None:
    """As it is stored. No two accounts have the same one, as it has random parts, but those that `open_as` made of each other."""
    with engine.connect() as connection:
        return connection.scalar(select(persons.c.password).where(persons.c.id == person))


def open_as(engine: Engine, other: Engine, person: int, *, begin: bool = False) -> str | None:
    """The token of a new session for who has this account in an `other` project; None where it is not here.

    With `begin` it becomes that of the administrator, if the project has none.
    """
    with other.connect() as connection:
        row = connection.execute(
            select(persons.c.name, persons.c.password, persons.c.language).where(persons.c.id == person)
        ).one()
    if row.password is None:
        return None
    with exclusive(engine) as connection:
        same = connection.scalar(select(persons.c.id).where(persons.c.password == row.password, ~persons.c.disabled))
        nobody = connection.scalar(select(persons.c.id).where(ADMINISTERS)) is None and not _is_taken(
            connection, row.name
        )
        if same is None and begin and nobody:
            same = create_account(connection, role="admin", **row._mapping)
            log(connection, same, "joined", {})
        return None if same is None else open_session(connection, same)


def sign_in(engine: Engine, name: str, password: str) -> str | None:
    """The token of a new session, or None where name or password is wrong. Phones write `Kim` for `kim`."""
    with engine.connect() as connection:
        alike = select(persons).where(
            func.lower(persons.c.name) == func.lower(literal(name.strip(), persons.c.name.type)), ~persons.c.disabled
        )
        rows = connection.execute(alike).all()
    found = next((row for row in rows if row.name == name.strip()), rows[0] if len(rows) == 1 else None)
    try:
        _hasher.verify(found.password if found is not None and found.password else _nobody(), password)
    except VerificationError:
        found = None
    with engine.begin() as connection:
        if found is None or not found.password:
            log(connection, None, "sign-in refused", {"name": name[:80]})
            return None
        log(connection, found.id, "signed in", {})
        return open_session(connection, found.id)


def _hashes(token: str) -> list[str]:
    """A browser has one cookie for all projects of a machine, at whatever port: it holds a token for each, with dots between them."""
    return [hashed(one) for one in token.split(".")[:MOST_SESSIONS]]


def with_session(engine: Engine, before: str, new: str = "") -> str:
    """The browser's tokens with a `new` one in the place of that of this project; without a new one it is signed out here."""
    with engine.connect() as connection:
        ended = set(connection.scalars(select(sessions.c.token).where(sessions.c.token.in_(_hashes(before)))))
    others = [one for one in before.split(".") if len(one) == LENGTH and hashed(one) not in ended]
    return ".".join([*([new] if new else []), *others][:MOST_SESSIONS])


def signed_in(engine: Engine, token: str, now: float | None = None) -> Person | None:
    """Whose session this is; None where it has ended or the account is disabled."""
    now = time.time() if now is None else now
    with engine.connect() as connection:
        query = select(persons, sessions.c.seen).join(sessions, sessions.c.person == persons.c.id)
        alive = (sessions.c.seen > now - IDLE, sessions.c.created > now - LONGEST, ~persons.c.disabled)
        row = connection.execute(query.where(sessions.c.token.in_(_hashes(token)), *alive)).first()
    if row is None:
        return None
    if row.seen < now - 3600:  # one write an hour, not one a page
        with engine.begin() as connection:
            connection.execute(update(sessions).where(sessions.c.token.in_(_hashes(token))).values(seen=now))
    return Person(row.id, row.name, row.role, row.language)


def sign_out(engine: Engine, token: str) -> None:
    """End a session."""
    with engine.begin() as connection:
        connection.execute(delete(sessions).where(sessions.c.token.in_(_hashes(token))))


def judgements_by(engine: Engine, *people: int) -> set[int]:
    """Ids of all judgements that these people ever made."""
    with engine.connect() as connection:
        query = select(judgements.c.id).join(assignments, assignments.c.id == judgements.c.assignment)
        return set(connection.scalars(query.where(assignments.c.person.in_(people))))


def set_disabled(engine: Engine, person: int, disabled: bool, by: int | None) -> None:
    """Withdraw an annotator, whose judgements then count no more, or take them back in. Their sessions end.

    Raises UserError for the only administrator.
    """
    with exclusive(engine) as connection:
        if disabled and _is_only_admin(connection, person):
            raise UserError(
                "the only administrator cannot be withdrawn", where="people", fix="Invite another administrator first."
            )
        connection.execute(update(persons).where(persons.c.id == person).values(disabled=disabled))
        connection.execute(delete(sessions).where(sessions.c.person == person))
        set_counted(connection, person, not disabled)
        log(connection, by, "withdrew" if disabled else "took back", {"person": person})


def _is_only_admin(connection: Connection, person: int) -> bool:
    return list(connection.scalars(select(persons.c.id).where(ADMINISTERS))) == [person]


def set_role(engine: Engine, person: int, role: Role, by: int | None) -> None:
    """Change what somebody may do. Raises UserError for the only administrator."""
    with exclusive(engine) as connection:
        if role != "admin" and _is_only_admin(connection, person):
            raise UserError(
                "the only administrator keeps this role", where="people", fix="Invite another administrator first."
            )
        changed = update(persons).where(persons.c.id == person, persons.c.role != role).values(role=role)
        if connection.execute(changed).rowcount:
            if role not in JUDGES and person in set(
                connection.scalars(_entered())
            ):  # others in the network may have read the link
                connection.execute(
                    update(persons).where(persons.c.id == person).values(invitation=None, invited_until=None)
                )
                connection.execute(delete(sessions).where(sessions.c.person == person))
            log(connection, by, "changed a role", {"person": person, "role": role})


def set_language(engine: Engine, person: int, language: str) -> None:
    """Remember in which language somebody reads the pages."""
    with engine.begin() as connection:
        connection.execute(update(persons).where(persons.c.id == person).values(language=language))


def open_session(connection: Connection, person: int) -> str:
    """Sign somebody in: the token of a new session."""
    token, now = secrets.token_urlsafe(32), time.time()
    connection.execute(delete(sessions).where((sessions.c.created < now - LONGEST) | (sessions.c.seen < now - IDLE)))
    connection.execute(insert(sessions).values(token=hashed(token), person=person, created=now, seen=now))
    return token


def hashed(token: str) -> str:
    """How the tokens of links, sessions and programs are stored."""
    return hashlib.sha256(token.encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class Token:
    """A token as the administrator sees it: what it is for, who made it, and when it was made, last used and revoked."""

    id: int
    name: str
    person: str
    created: float
    used: float | None
    revoked: float | None


def create_token(engine: Engine, name: str, person: int) -> str:
    """Make a token for a program and return it. Only its hash is stored."""
    name = name.strip()
    if not 0 < len(name) <= LONGEST_NAME:
        raise UserError("a name has 1 to 80 characters", where="name")
    token = f"preftune_{secrets.token_urlsafe(32)}"
    with exclusive(engine) as connection:
        connection.execute(insert(tokens).values(person=person, name=name, token=hashed(token), created=time.time()))
        log(connection, person, "made a token", {"token": name})
    return token


def user_of_token(engine: Engine, token: str) -> Person | None:
    """As whom a program asks; None where the token was revoked, or its maker is no administrator any more."""
    now = time.time()
    query = select(persons, tokens.c.id.label("token"), tokens.c.used).join(tokens, tokens.c.person == persons.c.id)
    valid = (
        tokens.c.token == hashed(token),
        tokens.c.revoked.is_(None),
        persons.c.role == "admin",
        ~persons.c.disabled,
    )
    with engine.connect() as connection:
        row = connection.execute(query.where(*valid)).first()
    if row is None:
        return None
    if row.used is None or row.used < now - MINUTE:
        with engine.begin() as connection:
            connection.execute(update(tokens).where(tokens.c.id == row.token).values(used=now))
    return Person(row.id, row.name, row.role, row.language)


def revoke_token(engine: Engine, token: int, by: int | None) -> None:
    """End a token, by its number."""
    with exclusive(engine) as connection:
        ended = update(tokens).where(tokens.c.id == token, tokens.c.revoked.is_(None)).values(revoked=time.time())
        name = connection.scalar(ended.returning(tokens.c.name))
        if name is not None:
            log(connection, by, "revoked a token", {"token": name})


def all_tokens(engine: Engine) -> list[Token]:
    """Every token, the newest first."""
    query = (
        select(tokens, persons.c.name.label("maker"))
        .join(persons, persons.c.id == tokens.c.person)
        .order_by(tokens.c.id.desc())
    )
    with engine.connect() as connection:
        return [
            Token(row.id, row.name, row.maker, row.created, row.used, row.revoked) for row in connection.execute(query)
        ]


def first_admin(engine: Engine) -> int | None:
    """Who administers the project: in their name a command makes tokens. None where nobody does yet."""
    with engine.connect() as connection:
        return connection.scalar(select(persons.c.id).where(ADMINISTERS).order_by(persons.c.id).limit(1))


@dataclass(frozen=True, slots=True)
class Member:
    """An account as the administrator sees it."""

    id: int
    name: str
    role: str
    disabled: bool
    invited: bool
    done: int
    skipped: int
    seconds: float | None
    """Median time of a judgement."""
    invited_until: float | None
    """When the invitation ends that waits for them."""
    link: int | None
    """The open link by which they joined."""
    entered: bool = False
    """Whether they judge by their invitation alone, without a password."""


def team(engine: Engine) -> tuple[int, int]:
    """How many people judge for the project, besides its administrators: those who joined, and those whose invitation waits."""
    who = (~persons.c.disabled, persons.c.role.in_(JUDGES))
    has_joined = persons.c.password.is_not(None) | persons.c.id.in_(_entered())
    joined, waiting = (
        func.count().filter(has_joined),
        func.count().filter(~has_joined, persons.c.invitation.is_not(None)),
    )
    with engine.connect() as connection:
        found = connection.execute(select(joined, waiting).where(*who)).one()
    return found[0], found[1]


def members(engine: Engine) -> list[Member]:
    """Every account."""
    count = lambda *states: func.count(assignments.c.id).filter(assignments.c.state.in_(states))
    query = (
        select(persons, count(*JUDGED, "withdrawn").label("done"), count("skipped").label("skipped"))
        .outerjoin(assignments, assignments.c.person == persons.c.id)
        .group_by(persons.c.id)
        .order_by(persons.c.id)
    )
    with engine.connect() as connection:
        seconds, entered = defaultdict(list), set(connection.scalars(_entered()))
        timed = select(assignments.c.person, judgements.c.seconds).select_from(SAID)
        for person, taken in connection.execute(timed.where(IS_NEWEST, judgements.c.seconds.is_not(None))):
            seconds[person].append(taken)
        return [
            Member(
                row.id,
                row.name,
                row.role,
                row.disabled,
                row.invitation is not None,
                row.done,
                row.skipped,
                statistics.median(seconds[row.id]) if seconds[row.id] else None,
                row.invited_until,
                row.link,
                row.id in entered and row.password is None,
            )
            for row in connection.execute(query)
        ]
