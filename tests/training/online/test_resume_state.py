"""A run reads its `ResumeState` once, while it holds the directory lock."""

from __future__ import annotations

from pathlib import Path

import pytest

from preftune.config.run import RunConfig
from preftune.runs.directory import is_run_locked
from preftune.runs.resume import ResumeState
from tests.training.online import small


def test_the_resume_state_is_read_once_under_the_lock(
    place: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    read = ResumeState.read
    reads = []

    def recording_read(config: RunConfig) -> ResumeState:
        state = read(config)
        reads.append({"locked": is_run_locked(Path(config.output)), "resumed": state.manifest is not None})
        return state

    monkeypatch.setattr(ResumeState, "read", recording_read)
    small.trained(place, tmp_path / "run", "grpo", "max_steps=1")
    small.trained(place, tmp_path / "run", "grpo", "max_steps=2")
    assert reads == [{"locked": True, "resumed": False}, {"locked": True, "resumed": True}]
