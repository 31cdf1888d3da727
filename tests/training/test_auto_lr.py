"""`lr=auto`: its rule, what a run prints and keeps, and the diagnosis's advice."""

from __future__ import annotations

import json

import pytest

from preftune.cli.main import resolve_arguments
from preftune.errors import UserError
from preftune.training import loop
from preftune.training.auto_lr import compute_auto_lr
from preftune.training.diagnosis import diagnose_metrics, diagnose_run
from preftune.training.diagnosis.evidence import RunEvidence
from tests.training import runs
from tests.training.online import small


def configure(method: str, *more: str):
    return resolve_arguments([method, "model=smollm2", "data=sample:hh_pairs", "output=none", "lr=auto", *more])[1]


@pytest.mark.parametrize(
    ("words", "width", "steps", "expected"),
    [
        (["dpo"], 4096, 1000, 1e-6),  # the method's default
        (["dpo"], 576, 40, 2e-5),  # 1e-6 * 7.11 * 25 ** 0.32
        (["dpo", "lora={}"], 576, 40, 2e-4),
        (["dpo", "lora={alpha: 128, rank: 64}"], 576, 40, 5e-5),
        (["dpo", "lora={rslora: true}"], 576, 40, 5e-5),  # alpha 32 * sqrt(16)
        (["dpo"], 4096, 2, 3.1e-6),  # as for 30 steps
        (["sft", "lora={}"], 576, 40, 1e-3),  # the limit
        (["reward", "method.freeze=true"], 576, 40, 3e-3),
    ],
)
def test_the_rule(words, width, steps, expected):
    assert compute_auto_lr(configure(*words), width, steps) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("words", "message"),
    [(["diffusion_dpo"], "image models"), (["ppo", "judge=length", "method.critic_lr=1e-5"], "critic_lr")],
)
def test_what_has_no_rule_is_refused(words, message):
    with pytest.raises(UserError, match=message):
        configure(*words)


@pytest.mark.long
def test_a_run_prints_its_choice_and_keeps_it_when_it_is_extended(tmp_path, capsys, monkeypatch):
    place = small.place(tmp_path)
    words = small.words(place, tmp_path / "run", "grpo", "lr=auto", "eval_fraction=0")
    assert runs.train([*words, "max_steps=2"]) == 0
    width = json.loads((place / "model" / "config.json").read_text())["hidden_size"]
    assert f"lr=auto: 1e-4, for this method, all weights, hidden size {width} and 2 steps." in capsys.readouterr().err
    monkeypatch.setattr(loop, "compute_auto_lr", lambda *_: 0.5)
    assert runs.train([*words, "max_steps=4"]) == 0
    assert "1e-4, as chosen when this run began" in capsys.readouterr().err
    assert [row["lr"] for row in small.steps(tmp_path / "run")] == [1e-4] * 4
    assert diagnose_run(tmp_path / "run") is not None


def test_the_diagnosis_suggests_auto_only_where_it_differs_in_the_right_direction():
    rows = [{"kind": "train", "step": step, "loss": 0.693, "lr": 1e-6, "grad_norm": 1.0} for step in range(1, 41)]
    rows += [{"kind": "eval", "step": step, "loss": 0.693, "records": 100} for step in (0, 40)]
    assert diagnose_metrics(rows, {"lr": 1e-6}, auto_lr=2e-5).advice.setting == "lr=auto"
    assert diagnose_metrics(rows, {"lr": 1e-6}, auto_lr=1.2e-6).advice.setting == "lr=1e-5"
    assert diagnose_metrics(rows, {"lr": "auto"}).advice.setting == "lr=1e-5"
    assert RunEvidence(rows, [], {"lr": 3e-4}, auto_lr=2e-5).advise_lower_lr().setting == "lr=auto"
    assert RunEvidence(rows, [], {"lr": 1e-6}, auto_lr=2e-5).advise_lower_lr().setting == "lr=1e-7"
