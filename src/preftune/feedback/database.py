"""Open a project's database, SQLite in its folder or PostgreSQL by URL; copy it; log who changed what; work beside its server."""

from __future__ import annotations

import os
import re
import secrets
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

from sqlalchemy import Connection, Engine, Table, case, create_engine, event, func, insert, inspect, select, text
from sqlalchemy.dialects import postgresql, sqlite
from sqlalchemy.engine import make_url
from sqlalchemy.exc import ArgumentError, DatabaseError
from sqlalchemy.pool import StaticPool

from preftune.errors import UserError
from preftune.feedback.schema import VERSION, events, guidelines, items, judgements, links, persons, pictures, settings, tasks
from preftune.language import t

FILE = "feedback.sqlite"
_POSTGRES = re.compile("^postgres://")
"""How hosting services write the URLs of their databases."""
SAFE_WAL = (3, 51, 3)
"""Older versions of SQLite can damage a write-ahead log when two connections write at once."""
LOCK = 0x70726566
"""The number of the project's lock in PostgreSQL."""
SPLIT_SETTING = "split"
"""The rule by which the project holds questions out. Projects of releases until c55b97f5 do not have it."""
FEW = 2000
"""So many judgements are read sooner than a process starts."""


def open_database(project: str) -> Engine:
    """The database of a project: a folder, which is created, the file of a backup, or a `postgresql://` URL. Its tables are created or
    migrated.

    Raises UserError where the database cannot be reached or is newer than this version of Preftune.
    """
    engine = _engine(project)
    try:
        with engine.connect() as connection:
            _migrate(connection, project)
    except DatabaseError as error:
        reason = str(error.orig).strip().splitlines()[0]
        raise UserError(t("the feedback database cannot be opened: {reason}", reason), where=_shown(project)) from None
    return engine


def open_existing(project: str) -> Engine:
    """As `open_database`, but a folder without a project is the user's mistake."""
    if "://" not in project and not _file(project).is_file():
        raise UserError("there is no feedback project in this folder", where=project, fix="Begin one with: preftune feedback add FILE")
    return open_database(project)


def address_of(engine: Engine) -> str:
    """The project as commands take it. A password does not go into it but into the environment, where a command finds it."""
    url = engine.url
    if url.get_backend_name() == "sqlite":
        file = Path(str(url.database))
        return str(file.parent if file.name == FILE else file)
    if url.password:
        os.environ["PGPASSWORD"] = str(url.password)
    return url._replace(drivername="postgresql", password=None).render_as_string(hide_password=False)


@contextmanager
def exclusive(engine: Engine) -> Iterator[Connection]:
    """A transaction that no other one of these runs beside."""
    with engine.begin() as connection:
        lock(connection)
        yield connection


def lock(connection: Connection) -> None:
    """Wait until this transaction is the only one that holds the project's lock. SQLite gives every transaction the write lock."""
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql(f"SELECT pg_advisory_xact_lock({LOCK})")


def insert_new(connection: Connection, table: Table) -> Any:
    """An INSERT that may say `on_conflict_do_nothing`."""
    return (sqlite if connection.dialect.name == "sqlite" else postgresql).insert(table)


def secret_key(engine: Engine) -> bytes:
    """The project's own secret, from which random orders are derived."""
    return bytes.fromhex(random_setting(engine, "secret", 32))


def project_id(engine: Engine) -> str:
    """The name by which records and runs know the project, wherever it lies."""
    return random_setting(engine, "id", 8)


def changes(engine: Engine) -> tuple[int | None, ...]:
    """What is another one after every new vote, and after every change of what counts."""
    newest = [func.max(table.c.id) for table in (judgements, events, guidelines)]
    gone = [func.count(items.c.removed), func.count(tasks.c.removed), func.sum(case((persons.c.disabled, 1), else_=0))]
    with engine.connect() as connection:
        return tuple(connection.execute(select(*(select(one).scalar_subquery() for one in (*newest, *gone)))).one())


def setting(engine: Engine, name: str) -> str | None:
    """A single value that the project keeps."""
    with engine.connect() as connection:
        return connection.scalar(select(settings.c.value).where(settings.c.name == name))


def set_setting(engine: Engine, name: str, value: str) -> None:
    """Keep a single value in the place of the one before."""
    with engine.begin() as connection:
        new = insert_new(connection, settings).values(name=name, value=value)
        connection.execute(new.on_conflict_do_update(index_elements=["name"], set_={"value": value}))


def random_setting(engine: Engine, name: str, size: int) -> str:
    """A value that is drawn once, when it is first asked for."""
    stored = select(settings.c.value).where(settings.c.name == name)
    with engine.begin() as connection:
        value = connection.scalar(stored)
        if value is None:  # another process may draw one at the same time
            row = {"name": name, "value": secrets.token_hex(size)}
            connection.execute(insert_new(connection, settings).values(row).on_conflict_do_nothing())
            value = connection.scalars(stored).one()
    return value


def _engine(project: str) -> Engine:
    if "://" in project:
        try:
            url = make_url(_POSTGRES.sub("postgresql://", project))
        except ArgumentError:
            raise UserError("not a database URL", where=_shown(project), fix="Write postgresql://user@host/name, or a folder.") from None
        if url.get_backend_name() != "postgresql":
            raise UserError(
                t("{database} is not supported", url.get_backend_name()),
                where=_shown(project),
                fix="Give a folder or postgresql://...",
            )
        return create_engine(url.set(drivername="postgresql+psycopg"), pool_pre_ping=True, pool_timeout=120)
    file = _file(project)
    file.parent.mkdir(parents=True, exist_ok=True)
    one_after_the_other = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 120}  # waiting here is fair
    engine = create_engine(f"sqlite:///{file}", connect_args={"timeout": 30}, **one_after_the_other)
    event.listen(engine, "connect", _configure_sqlite)
    event.listen(engine, "begin", _begin_immediate)
    return engine


def _file(project: str) -> Path:
    """The project's file in its folder, or a backup."""
    return Path(project) if Path(project).is_file() else Path(project) / FILE


def _configure_sqlite(connection: Any, record: Any) -> None:
    """Every commit is on the disk before it is acknowledged."""
    connection.isolation_level = None  # transactions are begun below, not by the driver
    mode = "WAL" if sqlite3.sqlite_version_info >= SAFE_WAL else "TRUNCATE"
    for pragma in (f"journal_mode={mode}", "synchronous=FULL", "foreign_keys=ON"):
        connection.execute(f"PRAGMA {pragma}").close()


def _begin_immediate(connection: Connection) -> None:
    """Take the write lock at once: a transaction that reads first and writes later could fail in the middle."""
    connection.exec_driver_sql("BEGIN IMMEDIATE")


def _migrate(connection: Connection, project: str) -> None:
    known = inspect(connection).has_table("alembic_version")
    version = connection.scalar(text("SELECT version_num FROM alembic_version")) if known else None
    connection.rollback()
    if version == VERSION:
        return
    from alembic import command  # slow to import, and rarely needed
    from alembic.config import Config
    from alembic.script import ScriptDirectory

    config = Config()
    config.set_main_option("script_location", str(Path(__file__).parent / "migrations"))
    config.attributes["connection"] = connection
    if version and version not in {script.revision for script in ScriptDirectory.from_config(config).walk_revisions()}:
        raise UserError("the project was made by a newer version of Preftune", where=_shown(project), fix="Update Preftune.")
    command.upgrade(config, "head")
    if version is None:
        with connection.begin():
            connection.execute(insert_new(connection, settings).values(name=SPLIT_SETTING, value="first_turn").on_conflict_do_nothing())


def _shown(project: str) -> str:
    """The project as messages may show it, without a password."""
    return make_url(project).render_as_string(hide_password=True) if "://" in project else project


def backup(engine: Engine, file: Path) -> None:
    """Write the project to a new file, which can be opened as a project. Raises UserError for one that exists, and for PostgreSQL."""
    if engine.dialect.name != "sqlite":
        address = engine.url._replace(drivername="postgresql", password=None).render_as_string()
        fix = t("Run: pg_dump -Fc -f {file} '{address}'. To restore it: pg_restore -d ADDRESS {file}", file, address)
        raise UserError("PostgreSQL makes its own backups", where=str(file), fix=fix)
    if file.exists():
        raise UserError("this file exists", where=str(file), fix="Choose another name, or remove the file.")
    file.parent.mkdir(parents=True, exist_ok=True)
    part = file.with_name(file.name + ".part")
    part.unlink(missing_ok=True)
    with closing(sqlite3.connect(part)) as copy:
        _copy(engine, copy)
    os.replace(part, file)


def snapshot(engine: Engine) -> Engine:
    """The project as it is at this moment, without its pictures, to be read at leisure: SQLite lets nobody write while somebody reads."""
    if engine.dialect.name != "sqlite":
        return engine
    copy = sqlite3.connect(":memory:", timeout=30, check_same_thread=False, isolation_level=None)
    with engine.connect() as connection:
        has_pictures = connection.scalar(select(pictures.c.name).limit(1)) is not None
    (_copy_texts if has_pictures else _copy)(engine, copy)
    return create_engine("sqlite://", creator=lambda: copy, poolclass=StaticPool)


def _copy(engine: Engine, copy: sqlite3.Connection) -> None:
    project_id(engine)  # drawn in the project itself, if nobody has asked for it yet: the copy must have the same
    with closing(sqlite3.connect(str(engine.url.database), timeout=30)) as source:
        source.backup(copy)


def _copy_texts(engine: Engine, copy: sqlite3.Connection) -> None:
    """Copy all tables but that of the pictures, which may be a thousand times as large."""
    project_id(engine)
    copy.execute("ATTACH ? AS project", (str(engine.url.database),))
    copy.execute("BEGIN")
    parts = copy.execute("SELECT type, name, sql FROM project.sqlite_master WHERE sql IS NOT NULL ORDER BY type = 'index'").fetchall()
    for _, _, sql in parts:
        copy.execute(sql)
    for kind, name, _ in parts:
        if kind == "table" and name != pictures.name:
            copy.execute(f'INSERT INTO main."{name}" SELECT * FROM project."{name}"')
    copy.execute("COMMIT")
    copy.execute("DETACH project")


@dataclass(frozen=True, slots=True)
class Event:
    """A line of the log."""

    id: int
    who: str | None
    """None where nobody was signed in: a command, or a refused sign-in."""
    what: str
    details: Mapping[str, str]
    time: float


def log(connection: Connection, person: int | None, what: str, details: dict[str, Any]) -> None:
    """Add a line. In `details`, `person`, `link` and `task` may be ids."""
    connection.execute(insert(events).values(person=person, what=what, details=details, created=time.time()))


def newest_events(engine: Engine, before: int | None = None, count: int = 100) -> list[Event]:
    """The newest lines, or those before one of them."""
    query = select(events).order_by(events.c.id.desc()).limit(count)
    with engine.connect() as connection:
        names = {table.name: dict(connection.execute(select(table.c.id, table.c.name)).all()) for table in (persons, links, tasks)}
        rows = connection.execute(query if before is None else query.where(events.c.id < before)).all()
    known = {"person": names["persons"], "link": names["links"], "task": names["tasks"]}
    return [Event(row.id, known["person"].get(row.person), row.what, _readable(row.details, known), row.created) for row in rows]


def _readable(details: Mapping[str, Any], known: Mapping[str, Mapping[Any, str]]) -> dict[str, str]:
    """The details as text, with names in the place of ids. An addition's `key` and `reading` are for programs."""
    readable = {}
    for key, value in details.items():
        named = known.get(key, {}).get(value, value) if isinstance(value, int) else value
        text = ", ".join(map(str, named)) if isinstance(named, list) else str(named)
        if text and key not in ("key", "reading"):
            readable[key] = text
    return readable


def is_small(engine: Engine) -> bool:
    """Whether the project's judgements can be read at once."""
    with engine.connect() as connection:
        return (connection.scalar(select(func.max(judgements.c.id))) or 0) <= FEW


def start_beside(function: Callable[..., Any], engine: Engine, *words: str) -> subprocess.Popen[bytes]:
    """Call `function(engine, *words)` in a process that gives way to the server."""
    command = f"from {__name__} import called_beside; called_beside()"
    return subprocess.Popen([sys.executable, "-c", command, address_of(engine), function.__module__, function.__name__, *words])


def call_beside(function: Callable[..., Any], engine: Engine, *words: str) -> bool:
    """Call `function(engine, *words)` and wait for it: here where the project is small. Returns whether it went well."""
    if not is_small(engine):
        return start_beside(function, engine, *words).wait() == 0
    function(engine, *words)
    return True


def called_beside() -> None:
    """Call the function that the command names with its project."""
    if hasattr(os, "nice"):
        os.nice(10)
    project, module, name, *words = sys.argv[1:]
    getattr(import_module(module), name)(open_database(project), *words)
