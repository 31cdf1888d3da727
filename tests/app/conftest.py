"""What all tests of the app share."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from argon2 import PasswordHasher
from sqlalchemy import Engine

from preftune.app.accounts import SESSION_COOKIE
from preftune.app.app import create_app
from preftune.feedback import people
from preftune.feedback.database import open_database
from tests.feedback.conftest import engine, postgres  # noqa: F401
from tests.feedback.projects import quick_databases
from tests.servers import serving

__all__ = ["quick_databases"]


@pytest.fixture(autouse=True)
def fast_passwords(monkeypatch: pytest.MonkeyPatch) -> None:
    """Passwords take half a second to hash, which is their purpose; most tests sign somebody in."""
    monkeypatch.setattr(people, "_hasher", PasswordHasher(time_cost=1, memory_cost=8, parallelism=1))


@pytest.fixture(autouse=True)
def own_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One background job runs at a time on a machine; those of a test wait for nobody else's."""
    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))


@pytest.fixture(autouse=True)
def nothing_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages of finished runs start the process that answers, which takes many seconds."""
    monkeypatch.setattr("preftune.app.runs.LocalModel", SimpleNamespace(start=lambda: None))


@pytest.fixture
def site(tmp_path: Path, browser: Any) -> Iterator[tuple[str, Engine]]:
    """The address of a project's app, and its database; the browser is signed in as the annotator Kim."""
    engine = open_database(str(tmp_path / "project"))
    with serving(create_app(engine, runs=tmp_path / "runs")) as address:
        browser.get(f"{address}/sign-in")
        token = people.accept_invitation(
            engine, people.invite_person(engine, "Kim", "annotator"), "Kim", "long enough for a test"
        )
        browser.add_cookie({"name": SESSION_COOKIE, "value": token})
        yield address, engine
    engine.dispose()
