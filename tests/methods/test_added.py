"""Methods that code outside the package adds, each in one file: they train, evaluate and report as the package's own do."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

import preftune
from examples import exponential, median
from preftune import methods
from preftune.errors import UserError
from preftune.methods.advantages import RolloutTensors
from tests import tiny
from tests.training.online import small

SHARED: dict[str, Any] = {
    "precision": "fp32",
    "device": "cpu",
    "threads": 1,
    "max_steps": 2,
    "prompts_per_step": 2,
    "show_responses": 0,
}


@pytest.fixture(autouse=True)
def _added(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(methods, "METHODS", dict(methods.METHODS))
    methods.add(exponential.METHOD)
    methods.add(median.METHOD)
    yield


def reported(run: preftune.Run, title: str) -> list[dict[str, Any]]:
    """The evaluations of a finished run, whose report names the method."""
    assert run.status == "finished" and title in (run.folder / "report.html").read_text(encoding="utf-8")
    return [row for row in run.metrics if row["kind"] == "eval"]


def test_a_loss_of_one_s_own_trains(tmp_path: Path) -> None:
    data = {"path": "sample:hh_pairs", "limit": 8}
    run = preftune.train(
        "exponential", model=tiny.save(tmp_path / "model"), data=data, output=tmp_path / "run", method={"beta": 0.5}, lr=1e-3,
        eval_fraction=0.4, max_length=160, tokens_per_microbatch=320, **SHARED,
    )  # fmt: skip
    first, second = (row["loss"] for row in run.metrics if row["kind"] == "train")
    assert first == pytest.approx(1.0, abs=1e-5) and second != first  # exp(0), while the policy is the reference
    (evaluation,) = reported(run, "exponential")
    assert 0 <= evaluation["accuracy"] <= 1


@pytest.mark.long
def test_an_online_method_of_one_s_own_trains(tmp_path: Path) -> None:
    place = small.place(tmp_path)
    run = preftune.train(
        "median", model=place / "model", data=place / "prompts.jsonl", output=tmp_path / "run", reward=f"{place}/rule.py:rule", lr=1e-5,
        eval_fraction=0.2, rollout={"max_new_tokens": 8, "n": 6}, max_length=48, tokens_per_microbatch=80, **SHARED,
    )  # fmt: skip
    assert any(row["grad_norm"] > 0 and row["score"] > 0 for row in run.metrics if row["kind"] == "train")
    (evaluation,) = reported(run, "median")
    assert evaluation["records"] == 2 and 0 <= evaluation["score"] <= 1


def test_the_median_is_the_baseline() -> None:
    scores, mask = torch.tensor([[1.0, 2.0, 9.0], [3.0, float("nan"), 3.5]]), torch.ones(6, 2, dtype=torch.bool)
    nothing = torch.zeros(6, 2)
    rollout = RolloutTensors(scores, (~scores.isnan()).float(), mask, nothing, nothing.bool(), nothing)
    advantages, _ = median.against_median(rollout, median.MedianSettings(largest=5), 0.0)
    assert (
        advantages[:, 0].tolist() == advantages[:, 1].tolist() == [-1, 0, 5, 0, 0, 0.5]
    )  # the lower of two is the median


def test_a_name_of_the_package_is_refused() -> None:
    with pytest.raises(UserError, match="there is a method 'dpo' already"):
        methods.add(methods.METHODS["dpo"])
