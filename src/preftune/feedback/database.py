"""A project's database (SQLite or PostgreSQL): connection, locking, settings, backup, audit log, worker processes."""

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
from preftune.feedback.schema import (
    SCHEMA_VERSION,
    events,
    exchanges,
    guidelines,
    items,
    judgements,
    links,
    persons,
    pictures,
    settings,
    tasks,
)
from preftune.language import t

DATABASE_FILE = "feedback.sqlite"
_POSTGRES_SCHEME = re.compile("^postgres://")
"""The URL scheme that hosting services use."""
MIN_WAL_VERSION = (3, 51, 3)
"""Older versions of SQLite can corrupt a write-ahead log when two connections write at once."""
ADVISORY_LOCK_ID = 0x70726566
"""The id of the project's advisory lock in PostgreSQL."""
SPLIT_SETTING = "split"
"""The setting that holds the project's train/held-out split rule. Projects from older releases do not have it."""
FEW = 2000
"""Up to this many annotations, reading them takes less time than starting a process."""


def open_database(project: str) -> Engine:
    """Open a project's database, and create or migrate its tables.

    `project` is a folder (created if necessary), a backup file, or a `postgresql://` URL.

    Raises UserError if the database cannot be reached or is newer than this version of Preftune.
    """
    engine = _engine(project)
    try:
        with engine.connect() as connection:
            _migrate(connection, project)
    except DatabaseError as error:
        reason = str(error.orig).strip().splitlines()[0]
        raise UserError(
            t("the feedback database cannot be opened: {reason}", reason), where=_redact_address(project)
        ) from None
    return engine


def open_existing_database(project: str) -> Engine:
    """Like `open_database`, but raise UserError if the folder has no project."""
    if "://" not in project and not _database_file(project).is_file():
        raise UserError(
            "there is no feedback project in this folder",
            where=project,
            fix="Begin one with: preftune feedback add FILE",
        )
    return open_database(project)


def get_project_address(engine: Engine) -> str:
    """Return the project's address for a command line. A password goes into the environment instead, as PGPASSWORD."""
    url = engine.url
    if url.get_backend_name() == "sqlite":
        file = Path(str(url.database))
        return str(file.parent if file.name == DATABASE_FILE else file)
    if url.password:
        os.environ["PGPASSWORD"] = str(url.password)
    return url._replace(drivername="postgresql", password=None).render_as_string(hide_password=False)


@contextmanager
def locked_transaction(engine: Engine) -> Iterator[Connection]:
    """Open a transaction that holds the project-wide lock."""
    with engine.begin() as connection:
        acquire_project_lock(connection)
        yield connection


def acquire_project_lock(connection: Connection) -> None:
    """Block until this transaction holds the project-wide lock. In SQLite, every transaction has the write lock."""
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql(f"SELECT pg_advisory_xact_lock({ADVISORY_LOCK_ID})")


def build_dialect_insert(connection: Connection, table: Table) -> Any:
    """Build a dialect-specific INSERT, which supports `on_conflict_do_nothing`."""
    dialect = sqlite if connection.dialect.name == "sqlite" else postgresql
    return dialect.insert(table)


def get_secret_key(engine: Engine) -> bytes:
    """Return the project's secret, from which random display orders are derived."""
    return bytes.fromhex(get_or_create_random_setting(engine, "secret", 32))


def get_project_id(engine: Engine) -> str:
    """Return the id by which records and runs refer to the project, wherever it is stored."""
    return get_or_create_random_setting(engine, "id", 8)


def get_change_marker(engine: Engine) -> tuple[float | None, ...]:
    """Return a value that changes with every new vote, and with every change to which votes count."""
    newest = [func.max(table.c.id) for table in (judgements, events, guidelines)]
    removed = [
        func.count(items.c.removed),
        func.count(tasks.c.removed),
        func.count(exchanges.c.updated),
        func.max(exchanges.c.updated),
        func.sum(case((persons.c.disabled, 1), else_=0)),
    ]
    subqueries = [select(aggregate).scalar_subquery() for aggregate in (*newest, *removed)]
    with engine.connect() as connection:
        return tuple(connection.execute(select(*subqueries)).one())


def get_setting(engine: Engine, name: str) -> str | None:
    """Return a project setting, or None if it is not set."""
    with engine.connect() as connection:
        return connection.scalar(select(settings.c.value).where(settings.c.name == name))


def set_setting(engine: Engine, name: str, value: str) -> None:
    """Store a project setting, replacing any previous value."""
    with engine.begin() as connection:
        new = build_dialect_insert(connection, settings).values(name=name, value=value)
        connection.execute(new.on_conflict_do_update(index_elements=["name"], set_={"value": value}))


def get_or_create_random_setting(engine: Engine, name: str, size: int) -> str:
    """Return a setting that is generated from `size` random bytes on first use."""
    stored = select(settings.c.value).where(settings.c.name == name)
    with engine.begin() as connection:
        value = connection.scalar(stored)
        if value is None:  # another process may be generating one at the same time
            row = {"name": name, "value": secrets.token_hex(size)}
            connection.execute(build_dialect_insert(connection, settings).values(row).on_conflict_do_nothing())
            value = connection.scalars(stored).one()
    return value


def _engine(project: str) -> Engine:
    if "://" in project:
        try:
            url = make_url(_POSTGRES_SCHEME.sub("postgresql://", project))
        except ArgumentError:
            raise UserError(
                "not a database URL",
                where=_redact_address(project),
                fix="Write postgresql://user@host/name, or a folder.",
            ) from None
        if url.get_backend_name() != "postgresql":
            raise UserError(
                t("{database} is not supported", url.get_backend_name()),
                where=_redact_address(project),
                fix="Give a folder or postgresql://...",
            )
        return create_engine(url.set(drivername="postgresql+psycopg"), pool_pre_ping=True, pool_timeout=120)
    file = _database_file(project)
    file.parent.mkdir(parents=True, exist_ok=True)
    single_connection = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 120}  # the pool's queue is fair
    engine = create_engine(f"sqlite:///{file}", connect_args={"timeout": 30}, **single_connection)
    event.listen(engine, "connect", _configure_sqlite)
    event.listen(engine, "begin", _begin_immediate)
    return engine


def _database_file(project: str) -> Path:
    """Return the SQLite file in a project's folder, or `project` itself if it is a backup file."""
    return Path(project) if Path(project).is_file() else Path(project) / DATABASE_FILE


def _configure_sqlite(connection: Any, record: Any) -> None:
    """Configure a connection so that every commit is on disk before it is acknowledged."""
    connection.isolation_level = None  # `_begin_immediate` starts transactions, not the driver
    mode = "WAL" if sqlite3.sqlite_version_info >= MIN_WAL_VERSION else "TRUNCATE"
    for pragma in (f"journal_mode={mode}", "synchronous=FULL", "foreign_keys=ON", "secure_delete=ON"):
        connection.execute(f"PRAGMA {pragma}").close()


def _begin_immediate(connection: Connection) -> None:
    """Take the write lock immediately: a transaction that reads first and writes later could fail halfway."""
    connection.exec_driver_sql("BEGIN IMMEDIATE")


def _migrate(connection: Connection, project: str) -> None:
    version = None
    if inspect(connection).has_table("alembic_version"):
        version = connection.scalar(text("SELECT version_num FROM alembic_version"))
    connection.rollback()
    if version == SCHEMA_VERSION:
        return
    from alembic import command  # slow to import, and rarely needed
    from alembic.config import Config
    from alembic.script import ScriptDirectory

    config = Config()
    config.set_main_option("script_location", str(Path(__file__).parent / "migrations"))
    config.attributes["connection"] = connection
    if version and version not in {script.revision for script in ScriptDirectory.from_config(config).walk_revisions()}:
        raise UserError(
            "the project was made by a newer version of Preftune",
            where=_redact_address(project),
            fix="Update Preftune.",
        )
    command.upgrade(config, "head")
    if version is None:
        with connection.begin():
            connection.execute(
                build_dialect_insert(connection, settings)
                .values(name=SPLIT_SETTING, value="first_turn")
                .on_conflict_do_nothing()
            )


def _redact_address(project: str) -> str:
    """Return the project's address for messages, with any password hidden."""
    if "://" not in project:
        return project
    return make_url(project).render_as_string(hide_password=True)


def back_up_database(engine: Engine, file: Path) -> None:
    """Copy the database to a new file that can be opened as a project.

    Raises UserError if the file exists, and for PostgreSQL.
    """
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
        _copy_database(engine, copy)
    os.replace(part, file)


def snapshot_database(engine: Engine) -> Engine:
    """Return an in-memory copy of a SQLite project without its images, because a long read would block all writers."""
    if engine.dialect.name != "sqlite":
        return engine
    copy = sqlite3.connect(":memory:", timeout=30, check_same_thread=False, isolation_level=None)
    with engine.connect() as connection:
        has_pictures = connection.scalar(select(pictures.c.name).limit(1)) is not None
    if has_pictures:
        _copy_without_images(engine, copy)
    else:
        _copy_database(engine, copy)
    return create_engine("sqlite://", creator=lambda: copy, poolclass=StaticPool)


def _copy_database(engine: Engine, copy: sqlite3.Connection) -> None:
    get_project_id(engine)  # generate the id in the original if it has none yet, so that the copy gets the same one
    with closing(sqlite3.connect(str(engine.url.database), timeout=30)) as source:
        source.backup(copy)


def _copy_without_images(engine: Engine, copy: sqlite3.Connection) -> None:
    """Copy all tables except the images, which can be a thousand times larger."""
    get_project_id(engine)
    copy.execute("ATTACH ? AS project", (str(engine.url.database),))
    copy.execute("BEGIN")
    parts = copy.execute(
        "SELECT type, name, sql FROM project.sqlite_master "
        "WHERE sql IS NOT NULL AND name != 'sqlite_sequence' ORDER BY type = 'index'"
    ).fetchall()
    for _, _, sql in parts:
        copy.execute(sql)
    for kind, name, _ in parts:
        if kind == "table" and name != pictures.name:
            copy.execute(f'INSERT INTO main."{name}" SELECT * FROM project."{name}"')
    copy.execute("COMMIT")
    copy.execute("DETACH project")


@dataclass(frozen=True, slots=True)
class AuditEvent:
    """An entry of the audit log."""

    id: int
    who: str | None
    """None if nobody was signed in: a command, or a refused sign-in."""
    what: str
    details: Mapping[str, str]
    time: float


def log_event(connection: Connection, person: int | None, what: str, details: dict[str, Any]) -> None:
    """Add an entry to the audit log. In `details`, the values of `person`, `link` and `task` may be ids."""
    connection.execute(insert(events).values(person=person, what=what, details=details, created=time.time()))


def list_recent_events(engine: Engine, before: int | None = None, count: int = 100) -> list[AuditEvent]:
    """Return the newest audit log entries, or those older than the entry `before`."""
    query = select(events).order_by(events.c.id.desc()).limit(count)
    if before is not None:
        query = query.where(events.c.id < before)
    with engine.connect() as connection:
        names = {
            table.name: dict(connection.execute(select(table.c.id, table.c.name)).all())
            for table in (persons, links, tasks)
        }
        rows = connection.execute(query).all()
    known = {"person": names["persons"], "link": names["links"], "task": names["tasks"]}
    return [
        AuditEvent(row.id, known["person"].get(row.person), row.what, _format_details(row.details, known), row.created)
        for row in rows
    ]


def _format_details(details: Mapping[str, Any], names: Mapping[str, Mapping[Any, str]]) -> dict[str, str]:
    """Format an entry's details, with names in place of ids. A batch's internal `key` and `reading` are omitted."""
    formatted = {}
    for key, value in details.items():
        if isinstance(value, int):
            value = names.get(key, {}).get(value, value)
        text = ", ".join(map(str, value)) if isinstance(value, list) else str(value)
        if text and key not in ("key", "reading"):
            formatted[key] = text
    return formatted


def is_small_project(engine: Engine) -> bool:
    """Return whether the project has few enough annotations to read them in the server's process."""
    with engine.connect() as connection:
        return (connection.scalar(select(func.max(judgements.c.id))) or 0) <= FEW


def start_in_worker(function: Callable[..., Any], engine: Engine, *words: str) -> subprocess.Popen[bytes]:
    """Start `function(engine, *words)` in a worker process with a lower priority than the server."""
    entry_point = worker_main.__name__
    command = f"from {__name__} import {entry_point}; {entry_point}()"
    return subprocess.Popen(
        [sys.executable, "-c", command, get_project_address(engine), function.__module__, function.__name__, *words]
    )


def run_in_worker(function: Callable[..., Any], engine: Engine, *words: str) -> bool:
    """Run `function(engine, *words)`, in a worker process unless the project is small. Return whether it succeeded."""
    if not is_small_project(engine):
        return start_in_worker(function, engine, *words).wait() == 0
    function(engine, *words)
    return True


def worker_main() -> None:
    """Run the function that the command line names, on its project. This is the worker process's entry point."""
    if hasattr(os, "nice"):
        os.nice(10)
    project, module, name, *words = sys.argv[1:]
    getattr(import_module(module), name)(open_database(project), *words)
