"""The server's tests share the app's fixtures, and a stand-in for an upstream endpoint."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.app.conftest import engine, fast_passwords, own_machine, postgres, quick_databases  # noqa: F401
from tests.servers import serving
from tests.serving.upstream import Upstream


@pytest.fixture(scope="session")
def running_upstream() -> Iterator[tuple[Upstream, str]]:
    upstream = Upstream()
    with serving(upstream.app) as address:
        yield upstream, f"{address}/v1"


@pytest.fixture
def upstream(running_upstream: tuple[Upstream, str]) -> Iterator[Upstream]:
    upstream, _ = running_upstream
    upstream.requests.clear()
    upstream.go_on.clear()
    upstream.stream_ended.clear()
    yield upstream
    upstream.go_on.set()


@pytest.fixture
def upstream_url(running_upstream: tuple[Upstream, str], upstream: Upstream) -> str:
    return running_upstream[1]
