"""User accounts and authentication: invitations, passwords, sessions, roles and API tokens."""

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
from sqlalchemy import ColumnElement, Connection, Engine, Select, and_, delete, func, insert, literal, select, update

from preftune.errors import UserError
from preftune.feedback.annotation_rows import ANNOTATED_STATES, ANNOTATION_JOIN, IS_NEWEST
from preftune.feedback.database import locked_transaction, log_event
from preftune.feedback.person_tasks import replace_person_tasks
from preftune.feedback.queue import set_annotator_counted
from preftune.feedback.schema import assignments, events, judgements, persons, sessions, tokens
from preftune.language import t

Role = Literal["admin", "adjudicator", "annotator", "viewer"]
SESSION_IDLE_SECONDS = 7 * 86400.0
"""Seconds without a request after which a session expires."""
SESSION_MAX_SECONDS = 30 * 86400.0
"""Seconds after which a session expires in any case."""
MIN_PASSWORD_LENGTH = 10
MAX_NAME_LENGTH = 80
INVITATION_DAYS = 14
"""Days for which an invitation is valid."""
MAX_INVITATIONS = 200
"""Maximum number of invitations created at once."""
IS_ACTIVE_ADMIN = and_(persons.c.role == "admin", persons.c.password.is_not(None), ~persons.c.disabled)
MAX_SESSIONS = 20
"""Maximum number of sessions that a browser keeps, one per project."""
SESSION_TOKEN_LENGTH = len(secrets.token_urlsafe(32))
"""Length of a session token in characters."""
TOKEN_USE_INTERVAL = 60.0
"""An API token's last use is recorded at most once per this many seconds."""
ROLES: tuple[Role, ...] = ("admin", "adjudicator", "annotator", "viewer")
ANNOTATOR_ROLES: tuple[Role, ...] = ("adjudicator", "annotator")
PASSWORDLESS_EVENT = "judges by the link alone"
"""The audit log event for a person who signs in by invitation link, without a password."""

_hasher = PasswordHasher()


@cache
def _dummy_password_hash() -> str:
    """Return a hash to verify against when the account does not exist, so that timing does not reveal that."""
    return _hasher.hash(secrets.token_hex(8))


@dataclass(frozen=True, slots=True)
class Person:
    """A signed-in user."""

    id: int
    name: str
    role: Role
    language: str


def invite_person(engine: Engine, name: str, role: Role, by: int | None = None) -> str:
    """Invite one person (see `invite_people`) and return the invitation token."""
    return invite_people(engine, [name], role, by)[0].token


class Invitation(NamedTuple):
    """An invitee and the token of their link. Only the token's hash is stored."""

    name: str
    token: str
    role: Role = "annotator"


def invite_people(
    engine: Engine,
    names: Iterable[str],
    role: Role,
    by: int | None = None,
    *,
    of_tasks: Sequence[int] = (),
    days: float = INVITATION_DAYS,
) -> list[Invitation]:
    """Create accounts, each with a single-use invitation. `of_tasks` limits them to these tasks (default: all).

    Raises UserError, and invites nobody, if a name is blank, too long or already in use: an existing account must not
    be handed to another person.
    """
    names = [name.strip() for name in names]
    if not names or not all(0 < len(name) <= MAX_NAME_LENGTH for name in names):
        raise UserError("a name has 1 to 80 characters", where="name")
    if len(names) > MAX_INVITATIONS:
        raise UserError("these are more than 200 names", where="name", fix="Invite them in several steps.")
    with locked_transaction(engine) as connection:
        taken = [name for name in names if _is_name_taken(connection, name)]
        if taken:
            fix = "Choose another, or make a new link for them in the list."
            raise UserError(t("somebody has this name already: {taken}", ", ".join(taken)), where="name", fix=fix)
        invitations = []
        for name in names:
            person = create_account(connection, name=name, role=role)
            replace_person_tasks(connection, person, of_tasks)
            invitations.append(Invitation(name, _issue_invitation(connection, person, by, days), role))
    return invitations


def create_account(connection: Connection, **values: Any) -> int:
    """Create an account and return its id."""
    row = {"language": "en", "disabled": False, "created": time.time(), **values}
    return connection.execute(insert(persons).values(row).returning(persons.c.id)).scalar_one()


def renew_invitation(
    engine: Engine, person: int, by: int | None = None, *, days: float = INVITATION_DAYS
) -> Invitation:
    """Create a new invitation for an existing account, which also serves as a password reset. It replaces the old one.

    The person stays signed in until they accept it, unless they have no password: others may have the old link.

    Raises UserError if the account does not exist or has been withdrawn.
    """
    with locked_transaction(engine) as connection:
        row = connection.execute(select(persons).where(persons.c.id == person, ~persons.c.disabled)).first()
        if row is None:
            raise UserError("there is no such account, or it is withdrawn", where="people")
        if row.password is None:
            connection.execute(delete(sessions).where(sessions.c.person == person))
        return Invitation(row.name, _issue_invitation(connection, person, by, days), row.role)


def invite_first_admin(engine: Engine) -> str:
    """Return the invitation token of the first administrator. Never reuses another role's account named `admin`."""
    with engine.connect() as connection:
        names = set(connection.scalars(select(persons.c.name)))
        waiting = connection.scalar(
            select(persons.c.id).where(persons.c.role == "admin", ~persons.c.disabled).order_by(persons.c.id)
        )
    if waiting is not None:
        return renew_invitation(engine, waiting).token
    name = "admin"
    suffixes = count(2)
    while name in names:
        name = f"admin {next(suffixes)}"
    return invite_person(engine, name, "admin")


def _is_name_taken(connection: Connection, name: str) -> bool:
    return connection.scalar(select(persons.c.id).where(persons.c.name == name)) is not None


def _issue_invitation(connection: Connection, person: int, by: int | None, days: float) -> str:
    token = secrets.token_urlsafe(32)
    values = {"invitation": hash_token(token), "invited_until": time.time() + 86400 * days}
    invited = update(persons).where(persons.c.id == person).values(values).returning(persons.c.name, persons.c.role)
    log_event(connection, by, "invited", dict(connection.execute(invited).one()._mapping))
    return token


def find_invitation(engine: Engine, token: str) -> Invitation | None:
    """Return the invitation with this token, or None if there is none. Raises UserError if it has expired."""
    with engine.connect() as connection:
        row = _find_invited_account(connection, token)
    if row is None:
        return None
    return Invitation(row.name, token, row.role)


def _find_invited_account(connection: Connection, token: str) -> Any:
    query = select(persons.c.id, persons.c.name, persons.c.role, persons.c.invited_until).where(
        persons.c.invitation == hash_token(token), ~persons.c.disabled
    )
    row = connection.execute(query).first()
    if row is not None and row.invited_until is not None and row.invited_until < time.time():
        raise UserError("this link has expired", where="invitation", fix="Ask whoever sent it to you for a new one.")
    return row


def accept_invitation(engine: Engine, token: str, name: str, password: str, language: str | None = None) -> str:
    """Accept an invitation: set the name and password, end all existing sessions, and return a new session token."""
    _check_password_length(password)
    password_hash = None
    if find_invitation(engine, token) is not None:
        password_hash = _hasher.hash(password)  # deliberately slow, so it runs outside the lock
    with locked_transaction(engine) as connection:
        row = _find_invited_account(connection, token)
        if row is None or password_hash is None:
            raise UserError("this invitation was used already", where="invitation", fix="Ask for a new one.")
        name = name.strip() or row.name
        if name != row.name and _is_name_taken(connection, name):
            raise UserError("somebody else has this name", where="name", fix="Choose another.")
        values = {"name": name, "password": password_hash, "invitation": None, "invited_until": None}
        if language:
            values["language"] = language
        connection.execute(update(persons).where(persons.c.id == row.id).values(values))
        connection.execute(delete(sessions).where(sessions.c.person == row.id))
        log_event(connection, row.id, "joined", {})
        return open_session(connection, row.id)


def sign_in_without_password(engine: Engine, token: str, language: str) -> str:
    """Sign in with an invitation link and no password, for annotating only. Return a new session token.

    The invitation stays valid until it expires, because it is the person's only credential.

    Raises UserError for roles that may do more than annotate.
    """
    with locked_transaction(engine) as connection:
        row = _find_invited_account(connection, token)
        if row is None or row.role not in ANNOTATOR_ROLES:
            raise UserError(
                "this link does not open here", where="invitation", fix="Ask whoever sent it to you for a new one."
            )
        if row.id not in set(connection.scalars(_select_passwordless_people())):
            connection.execute(update(persons).where(persons.c.id == row.id).values(language=language))
            log_event(connection, row.id, PASSWORDLESS_EVENT, {})
        return open_session(connection, row.id)


def _select_passwordless_people() -> Select[int]:
    """Build the query for people who have ever signed in by link alone."""
    return select(events.c.person).where(events.c.what == PASSWORDLESS_EVENT)


def _check_password_length(password: str) -> None:
    if len(password) < MIN_PASSWORD_LENGTH:
        raise UserError(t("a password has at least {least} characters", MIN_PASSWORD_LENGTH), where="password")


def has_password(engine: Engine, person: int) -> bool:
    """Return whether a person signs in with a password. People who came through a join link do not."""
    return _get_password_hash(engine, person) is not None


def change_password(
    engine: Engine, person: int, old: str, new: str, session: str, others: Iterable[Engine] = ()
) -> None:
    """Change a password, also in the projects `others` that share the account, and end all sessions but this one.

    Raises UserError if the old password is wrong.
    """
    _check_password_length(new)
    old_hash = _get_password_hash(engine, person)
    try:
        _hasher.verify(old_hash or _dummy_password_hash(), old)
    except VerificationError:
        raise UserError(
            "this is not your present password",
            where="password",
            fix="If you forgot it, ask an administrator for a new link.",
        ) from None
    new_hash = _hasher.hash(new)
    for project in (engine, *others):
        with locked_transaction(project) as connection:
            statement = update(persons).where(persons.c.password == old_hash).values(password=new_hash)
            for account in connection.scalars(statement.returning(persons.c.id)).all():
                connection.execute(
                    delete(sessions).where(
                        sessions.c.person == account, sessions.c.token.not_in(_hash_cookie_tokens(session))
                    )
                )
                log_event(connection, account, "changed the password", {})


def _get_password_hash(engine: Engine, person: int) -> str | None:
    """Return a person's password hash. It is salted, so only accounts copied by `open_linked_session` share one."""
    with engine.connect() as connection:
        return connection.scalar(select(persons.c.password).where(persons.c.id == person))


def open_linked_session(engine: Engine, other: Engine, person: int, *, begin: bool = False) -> str | None:
    """Open a session for the holder of an account in the project `other`. Return None if they have no account here.

    With `begin`, the account is copied as this project's administrator if there is none yet.
    """
    with other.connect() as connection:
        row = connection.execute(
            select(persons.c.name, persons.c.password, persons.c.language).where(persons.c.id == person)
        ).one()
    if row.password is None:
        return None
    with locked_transaction(engine) as connection:
        account = connection.scalar(select(persons.c.id).where(persons.c.password == row.password, ~persons.c.disabled))
        has_admin = connection.scalar(select(persons.c.id).where(IS_ACTIVE_ADMIN)) is not None
        can_become_admin = not has_admin and not _is_name_taken(connection, row.name)
        if account is None and begin and can_become_admin:
            account = create_account(connection, role="admin", **row._mapping)
            log_event(connection, account, "joined", {})
        if account is None:
            return None
        return open_session(connection, account)


def sign_in(engine: Engine, name: str, password: str) -> str | None:
    """Return a new session token, or None if the name or password is wrong.

    The name's case is ignored if that is unambiguous, because phones capitalize `kim` to `Kim`.
    """
    with engine.connect() as connection:
        query = select(persons).where(
            func.lower(persons.c.name) == func.lower(literal(name.strip(), persons.c.name.type)), ~persons.c.disabled
        )
        rows = connection.execute(query).all()
    account = next((row for row in rows if row.name == name.strip()), None)
    if account is None and len(rows) == 1:
        account = rows[0]
    password_hash = None if account is None else account.password
    try:
        _hasher.verify(password_hash or _dummy_password_hash(), password)
    except VerificationError:
        account = None
    with engine.begin() as connection:
        if account is None or not account.password:
            log_event(connection, None, "sign-in refused", {"name": name[:80]})
            return None
        log_event(connection, account.id, "signed in", {})
        return open_session(connection, account.id)


def _hash_cookie_tokens(cookie: str) -> list[str]:
    """Hash the tokens in a session cookie.

    A browser shares one cookie between all projects on a host, whatever the port, so it holds dot-separated tokens.
    """
    return [hash_token(token) for token in cookie.split(".")[:MAX_SESSIONS]]


def update_session_cookie(engine: Engine, before: str, new: str = "") -> str:
    """Return the cookie `before` with this project's token replaced by `new`, or removed if `new` is empty."""
    with engine.connect() as connection:
        replaced = set(
            connection.scalars(select(sessions.c.token).where(sessions.c.token.in_(_hash_cookie_tokens(before))))
        )
    kept = [
        token for token in before.split(".") if len(token) == SESSION_TOKEN_LENGTH and hash_token(token) not in replaced
    ]
    if new:
        kept.insert(0, new)
    return ".".join(kept[:MAX_SESSIONS])


def authenticate_session(engine: Engine, token: str, now: float | None = None) -> Person | None:
    """Return the user of a session, or None if it has expired or the account is disabled."""
    if now is None:
        now = time.time()
    with engine.connect() as connection:
        query = select(persons, sessions.c.seen).join(sessions, sessions.c.person == persons.c.id)
        alive = (
            sessions.c.seen > now - SESSION_IDLE_SECONDS,
            sessions.c.created > now - SESSION_MAX_SECONDS,
            ~persons.c.disabled,
        )
        row = connection.execute(query.where(sessions.c.token.in_(_hash_cookie_tokens(token)), *alive)).first()
    if row is None:
        return None
    if row.seen < now - 3600:  # write once per hour, not once per request
        with engine.begin() as connection:
            connection.execute(
                update(sessions).where(sessions.c.token.in_(_hash_cookie_tokens(token))).values(seen=now)
            )
    return Person(row.id, row.name, row.role, row.language)


def sign_out(engine: Engine, token: str) -> None:
    """End a session."""
    with engine.begin() as connection:
        connection.execute(delete(sessions).where(sessions.c.token.in_(_hash_cookie_tokens(token))))


def get_annotation_ids_by(engine: Engine, *people: int) -> set[int]:
    """Return the ids of all annotations that these people have ever made."""
    with engine.connect() as connection:
        query = select(judgements.c.id).join(assignments, assignments.c.id == judgements.c.assignment)
        return set(connection.scalars(query.where(assignments.c.person.in_(people))))


def set_account_disabled(engine: Engine, person: int, disabled: bool, by: int | None) -> None:
    """Withdraw an annotator, so that their annotations no longer count, or reinstate them. This ends their sessions.

    Raises UserError for the only administrator.
    """
    with locked_transaction(engine) as connection:
        if disabled and _is_only_admin(connection, person):
            raise UserError(
                "the only administrator cannot be withdrawn", where="people", fix="Invite another administrator first."
            )
        connection.execute(update(persons).where(persons.c.id == person).values(disabled=disabled))
        connection.execute(delete(sessions).where(sessions.c.person == person))
        set_annotator_counted(connection, person, not disabled)
        log_event(connection, by, "withdrew" if disabled else "took back", {"person": person})


def _is_only_admin(connection: Connection, person: int) -> bool:
    return list(connection.scalars(select(persons.c.id).where(IS_ACTIVE_ADMIN))) == [person]


def set_role(engine: Engine, person: int, role: Role, by: int | None) -> None:
    """Change a person's role. Raises UserError if that would demote the only administrator."""
    with locked_transaction(engine) as connection:
        if role != "admin" and _is_only_admin(connection, person):
            raise UserError(
                "the only administrator keeps this role", where="people", fix="Invite another administrator first."
            )
        changed = update(persons).where(persons.c.id == person, persons.c.role != role).values(role=role)
        if connection.execute(changed).rowcount:
            if role not in ANNOTATOR_ROLES and person in set(connection.scalars(_select_passwordless_people())):
                # Others on the network may have seen the link, so it must not grant the new rights.
                connection.execute(
                    update(persons).where(persons.c.id == person).values(invitation=None, invited_until=None)
                )
                connection.execute(delete(sessions).where(sessions.c.person == person))
            log_event(connection, by, "changed a role", {"person": person, "role": role})


def set_language(engine: Engine, person: int, language: str) -> None:
    """Store a person's interface language."""
    with engine.begin() as connection:
        connection.execute(update(persons).where(persons.c.id == person).values(language=language))


def open_session(connection: Connection, person: int) -> str:
    """Create a session for a person and return its token."""
    token = secrets.token_urlsafe(32)
    now = time.time()
    connection.execute(
        delete(sessions).where(
            (sessions.c.created < now - SESSION_MAX_SECONDS) | (sessions.c.seen < now - SESSION_IDLE_SECONDS)
        )
    )
    connection.execute(insert(sessions).values(token=hash_token(token), person=person, created=now, seen=now))
    return token


def hash_token(token: str) -> str:
    """Return the hash under which a link, session or API token is stored."""
    return hashlib.sha256(token.encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class ApiToken:
    """An API token as the administrator sees it: purpose, owner, and times of creation, last use and revocation."""

    id: int
    name: str
    person: str
    created: float
    used: float | None
    revoked: float | None


def create_api_token(engine: Engine, name: str, person: int) -> str:
    """Create an API token and return it. Only its hash is stored."""
    name = name.strip()
    if not 0 < len(name) <= MAX_NAME_LENGTH:
        raise UserError("a name has 1 to 80 characters", where="name")
    token = f"preftune_{secrets.token_urlsafe(32)}"
    with locked_transaction(engine) as connection:
        connection.execute(
            insert(tokens).values(person=person, name=name, token=hash_token(token), created=time.time())
        )
        log_event(connection, person, "made a token", {"token": name})
    return token


def authenticate_api_token(engine: Engine, token: str) -> Person | None:
    """Return the owner of an API token, or None if it was revoked or they are no longer an administrator."""
    now = time.time()
    query = select(persons, tokens.c.id.label("token"), tokens.c.used).join(tokens, tokens.c.person == persons.c.id)
    valid = (
        tokens.c.token == hash_token(token),
        tokens.c.revoked.is_(None),
        persons.c.role == "admin",
        ~persons.c.disabled,
    )
    with engine.connect() as connection:
        row = connection.execute(query.where(*valid)).first()
    if row is None:
        return None
    if row.used is None or row.used < now - TOKEN_USE_INTERVAL:
        with engine.begin() as connection:
            connection.execute(update(tokens).where(tokens.c.id == row.token).values(used=now))
    return Person(row.id, row.name, row.role, row.language)


def revoke_api_token(engine: Engine, token: int, by: int | None) -> None:
    """Revoke the API token with this id."""
    with locked_transaction(engine) as connection:
        ended = update(tokens).where(tokens.c.id == token, tokens.c.revoked.is_(None)).values(revoked=time.time())
        name = connection.scalar(ended.returning(tokens.c.name))
        if name is not None:
            log_event(connection, by, "revoked a token", {"token": name})


def list_api_tokens(engine: Engine) -> list[ApiToken]:
    """Return all API tokens, newest first."""
    query = (
        select(tokens, persons.c.name.label("maker"))
        .join(persons, persons.c.id == tokens.c.person)
        .order_by(tokens.c.id.desc())
    )
    with engine.connect() as connection:
        return [
            ApiToken(row.id, row.name, row.maker, row.created, row.used, row.revoked)
            for row in connection.execute(query)
        ]


def find_first_admin(engine: Engine) -> int | None:
    """Return the id of the first administrator, who owns the tokens created on the command line, or None."""
    with engine.connect() as connection:
        return connection.scalar(select(persons.c.id).where(IS_ACTIVE_ADMIN).order_by(persons.c.id).limit(1))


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
    """Median duration of an annotation."""
    invited_until: float | None
    """When their pending invitation expires."""
    link: int | None
    """The join link that they used."""
    entered: bool = False
    """Whether they sign in with their invitation link alone, without a password."""


def count_annotators(engine: Engine) -> tuple[int, int]:
    """Count the annotators and adjudicators: those who have joined, and those with a pending invitation."""
    is_annotator = (~persons.c.disabled, persons.c.role.in_(ANNOTATOR_ROLES))
    has_joined = persons.c.password.is_not(None) | persons.c.id.in_(_select_passwordless_people())
    joined = func.count().filter(has_joined)
    pending = func.count().filter(~has_joined, persons.c.invitation.is_not(None))
    with engine.connect() as connection:
        row = connection.execute(select(joined, pending).where(*is_annotator)).one()
    return row[0], row[1]


def _count_assignments(*states: str) -> ColumnElement[int]:
    return func.count(assignments.c.id).filter(assignments.c.state.in_(states))


def list_members(engine: Engine) -> list[Member]:
    """Return all accounts with their annotation statistics."""
    done = _count_assignments(*ANNOTATED_STATES, "withdrawn").label("done")
    skipped = _count_assignments("skipped").label("skipped")
    query = (
        select(persons, done, skipped)
        .outerjoin(assignments, assignments.c.person == persons.c.id)
        .group_by(persons.c.id)
        .order_by(persons.c.id)
    )
    with engine.connect() as connection:
        seconds = defaultdict(list)
        entered = set(connection.scalars(_select_passwordless_people()))
        timed = select(assignments.c.person, judgements.c.seconds).select_from(ANNOTATION_JOIN)
        for person, duration in connection.execute(timed.where(IS_NEWEST, judgements.c.seconds.is_not(None))):
            seconds[person].append(duration)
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
