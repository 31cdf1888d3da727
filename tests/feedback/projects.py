"""Projects for tests: a server, people, pairs to be judged."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Engine, insert

from preftune.feedback import database
from preftune.feedback.new_items import Item
from preftune.feedback.schema import persons


@pytest.fixture(scope="session", autouse=True)
def quick_databases(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """New projects in SQLite are copies of an empty one, and nothing waits for the disk: no machine fails in these tests.

    `tests/app/test_crowd.py` proves that a judgement is on the disk before it is acknowledged.
    """
    empty = tmp_path_factory.mktemp("empty")
    database.open_database(str(empty)).dispose()
    content = (empty / database.DATABASE_FILE).read_bytes()
    engine, configure = database._engine, database._configure_sqlite

    def copied(project: str) -> Engine:
        file = database._database_file(project)
        if "://" not in project and not file.exists():
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content)
        return engine(project)

    def hurried(connection: Any, record: Any) -> None:
        configure(connection, record)
        connection.execute("PRAGMA synchronous=OFF").close()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(database, "_engine", copied)
        patch.setattr(database, "_configure_sqlite", hurried)
        yield


def _postgres_programs() -> Path | None:
    """The folder with `initdb`, in the path or where Debian puts it."""
    found = [Path(name).parent for name in filter(None, [shutil.which("initdb")])] + sorted(
        Path("/usr/lib/postgresql").glob("*/bin")
    )
    return found[-1] if found else None


@contextmanager
def run_postgres(*, durable: bool) -> Iterator[str]:
    """A PostgreSQL server on a socket in a folder of its own; its URL. It waits for the disk only if it is `durable`."""
    programs = _postgres_programs()
    if programs is None:
        pytest.skip("needs PostgreSQL (Debian: apt install postgresql)")
    folder = Path(tempfile.mkdtemp(prefix="preftune-pg-"))
    as_user = []
    if os.getuid() == 0:  # the server refuses to run as root
        shutil.chown(folder, "postgres")
        as_user = ["runuser", "-u", "postgres", "--"]
    run = lambda program, *words: subprocess.run(
        [*as_user, str(programs / program), *words], check=True, capture_output=True, cwd="/"
    )
    data = str(folder / "data")
    run("initdb", "-D", data, "-A", "trust", "-U", "postgres", "--no-sync")
    options = f"-c listen_addresses='' -k {folder} -c max_connections=100" + " -c fsync=off" * (not durable)
    run("pg_ctl", "-D", data, "-l", str(folder / "log"), "-w", "-o", options, "start")
    try:
        yield f"postgresql://postgres@/postgres?host={folder}"
    finally:
        run("pg_ctl", "-D", data, "-m", "immediate", "stop")
        shutil.rmtree(folder)


def people(engine: Engine, count: int) -> list[int]:
    """New annotators."""
    with engine.begin() as connection:
        row = lambda n: {
            "name": f"person {n}",
            "role": "annotator",
            "created": 0.0,
            "language": "en",
            "disabled": False,
        }
        return [connection.execute(insert(persons).values(row(n))).inserted_primary_key[0] for n in range(count)]


def pairs(count: int) -> list[Item]:
    """Questions with an answer of each of two models."""
    return [
        Item(f"question {n}", [(f"answer {n} of one", "model-one"), (f"answer {n} of two", "model-two")])
        for n in range(count)
    ]
