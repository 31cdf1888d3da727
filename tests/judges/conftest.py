"""A chat API on this machine."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from transformers import AutoConfig, AutoModelForSequenceClassification

from preftune.utils import http
from tests import tiny
from tests.judges.test_endpoint import Server
from tests.servers import running


@pytest.fixture
def server() -> Iterator[Server]:
    with running(Server()) as server:
        yield server


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """A question is asked again soon."""
    monkeypatch.setattr(http, "INITIAL_BACKOFF", 0.02)


@pytest.fixture(scope="session")
def reward_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A sequence classifier with one label."""
    folder = tiny.save(tmp_path_factory.mktemp("reward") / "tiny")
    AutoModelForSequenceClassification.from_config(AutoConfig.from_pretrained(folder, num_labels=1)).save_pretrained(
        folder
    )
    return folder
