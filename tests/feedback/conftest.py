"""An empty project in each kind of database."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from sqlalchemy import Engine

from preftune.feedback.database import open_database
from tests.feedback.projects import quick_databases, run_postgres

__all__ = ["quick_databases"]


@pytest.fixture(scope="session")
def postgres() -> Iterator[str]:
    """The URL of a PostgreSQL server of our own."""
    with run_postgres(durable=False) as address:
        yield address


@pytest.fixture(params=["sqlite", "postgresql"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    """An empty project in each kind of database."""
    if request.param == "sqlite":
        found = open_database(str(tmp_path / "project"))
    else:
        found = open_database(request.getfixturevalue("postgres"))
        with found.begin() as connection:
            connection.exec_driver_sql("TRUNCATE persons, tasks, settings, events, deployments CASCADE")
    yield found
    found.dispose()
