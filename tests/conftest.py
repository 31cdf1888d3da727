"""Fixtures that all tests may use."""

from __future__ import annotations

import gc
import os
import random
import secrets
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, settings

# The processes that tests start read compiled modules, also where the user wants none written: each starts a second sooner.
sys.dont_write_bytecode = False
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
os.environ.setdefault("HF_HUB_OFFLINE", "1")  # no test depends on the network
os.environ.setdefault("PREFTUNE_GROUNDEDNESS_MODEL", "overlap")
os.environ.setdefault("PREFTUNE_EMBEDDING_MODEL", "none")
# No test depends on the hardware: `auto` means fp32 on the CPU, also in subprocesses. `PREFTUNE_PRECISION=bf16 make test` tests bf16.
os.environ["PREFTUNE_DEVICE"] = "cpu"
if os.environ.get("PREFTUNE_PRECISION") != "bf16":
    os.environ["PREFTUNE_PRECISION"] = "fp32"

# No test fails because a machine is slow, or by chance. `make soak` tries new examples each time, and more of them.
_ANY_SPEED: dict[str, Any] = {"deadline": None, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("quick", **_ANY_SPEED, max_examples=12, derandomize=True)
settings.register_profile("thorough", **_ANY_SPEED, max_examples=300)
settings.load_profile("quick")
pytest.register_assert_rewrite("tests.training.runs")

# Also what the app draws in secret, such as the side of an answer, is the same in each run of a test.
_drawn = random.Random()
secrets.token_bytes = lambda size=None: _drawn.randbytes(32 if size is None else size)

_SHARED_DATA = Path(__file__).resolve().parents[1] / ".." / "shared" / "data"


@pytest.fixture(scope="session", autouse=True)
def own_cache(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """What Preftune keeps on a machine is not shared with programs that run beside the tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PREFTUNE_CACHE", str(tmp_path_factory.mktemp("cache")))
        yield


@pytest.fixture
def auto_means_fp32(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that compare greedy tokens across batch shapes: in bf16 two logits can tie, and kernels break ties differently."""
    monkeypatch.setenv("PREFTUNE_PRECISION", "fp32")


@pytest.fixture(scope="session")
def shared_data() -> Path:
    """The folder of public feedback data beside the repository; tests that need it are skipped where it is absent."""
    if not _SHARED_DATA.is_dir():
        pytest.skip("needs the public feedback data in ../shared/data, which is not part of the repository")
    return _SHARED_DATA


@pytest.fixture(scope="session")
def smollm2() -> Path:
    """The small model that examples begin with; what needs it is skipped where it is not in the cache of the Hub's files."""
    from preftune.errors import UserError
    from preftune.models.load import locate_model

    try:
        return Path(locate_model("smollm2").whole)
    except UserError as missing:
        pytest.skip(str(missing))


@pytest.fixture(scope="session")
def browser() -> Iterator[Any]:
    """A headless Chromium; what needs it is skipped where there is none."""
    from tests.browser import open_browser

    with open_browser() as found:
        yield found


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The files that take minutes first, so that no worker is left alone with one at the end. `few` makes most cases of a test long."""
    items.sort(key=lambda item: "training" not in item.path.parts)
    cases = defaultdict[str, list[pytest.Item]](list)
    for item in items:
        if item.get_closest_marker("few"):
            cases[item.nodeid.partition("[")[0]].append(item)
    for found in cases.values():
        (count,) = found[0].get_closest_marker("few").args
        quick = {round(n * (len(found) - 1) / max(1, count - 1)) for n in range(count)}
        for n, item in enumerate(found):
            if n not in quick:
                item.add_marker("long")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """What a test and its fixtures draw without a seed does not depend on the tests before it, which differ from run to run."""
    random.seed(0)
    np.random.seed(0)
    torch.manual_seed(0)
    _drawn.seed(item.nodeid)


def pytest_collection_finish() -> None:
    """Leave the millions of objects that imports made out of every garbage collection."""
    gc.collect()
    gc.freeze()
