"""The metrics of a running training are read as they come, and read anew after a resume."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

from preftune.errors import UserError
from preftune.runs.metrics import MetricsLog, MetricsReader, read_metrics


@pytest.fixture
def log(tmp_path: Path) -> MetricsLog:
    log = MetricsLog(tmp_path / "metrics.jsonl")
    for step in range(1, 101):
        log.append(step, "train", {"loss": 1 / step})
    return log


def test_only_new_rows_are_read(log: MetricsLog, monkeypatch: pytest.MonkeyPatch) -> None:
    reader = MetricsReader(log.path)
    assert reader.rows() == read_metrics(log.path)
    log.append(101, "train", {"loss": 0.5})
    with log.path.open("ab") as file:
        file.write(b'{"step": 102, "ki')  # it is being written
    amount, opened = 0, Path.open

    class Counted(io.FileIO):
        def read(self, size: int | None = -1) -> bytes:  # type: ignore[override]
            nonlocal amount
            content = super().read(-1 if size is None else size)
            amount += len(content)
            return content

    monkeypatch.setattr(
        Path, "open", lambda path, mode="r", **options: Counted(path) if mode == "rb" else opened(path, mode, **options)
    )
    assert reader.rows()[-1] == {"step": 101, "kind": "train", "loss": 0.5}
    assert amount < 200, "the last row that was known, and what came after it"
    monkeypatch.undo()
    with log.path.open("ab") as file:
        file.write(b'nd": "train"}\n')
    assert reader.rows() == read_metrics(log.path) and len(reader.rows()) == 102


def test_a_resumed_run_has_other_rows(log: MetricsLog) -> None:
    reader = MetricsReader(log.path)
    assert len(reader.rows()) == 100
    log.truncate(50)
    for step in range(51, 120):
        log.append(step, "train", {"loss": 2.0})
    assert reader.rows() == read_metrics(log.path) and len(reader.rows()) == 119


def test_a_broken_line_is_named_with_its_number(log: MetricsLog) -> None:
    reader = MetricsReader(log.path)
    reader.rows()
    with log.path.open("ab") as file:
        file.write(b"broken\n")
    with pytest.raises(UserError) as error:
        reader.rows()
    assert error.value.where == f"{log.path}:101"
