"""The models and data of the rehearsal."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.rehearsal import models
from tests.rehearsal.commands import write_records


@dataclass(frozen=True)
class Files:
    dense: Path
    tied: Path
    hybrid: Path
    judge: Path
    pairs: Path
    prompts: Path


@pytest.fixture(scope="session")
def files(tmp_path_factory: pytest.TempPathFactory) -> Files:
    folder = tmp_path_factory.mktemp("rehearsal")
    return Files(
        models.save_model(folder / "dense", models.LLAMA),
        models.save_model(folder / "tied", models.QWEN),
        models.save_model(folder / "hybrid", models.HYBRID),
        models.save_model(folder / "judge", models.LLAMA, reward=True),
        *write_records(folder, 12, prompt=60, response=60),
    )


@pytest.fixture(autouse=True)
def work_in_a_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
