"""`method.freeze`: the head that learns from features computed once is the one that the ordinary loop trains, and it finds the optimum."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from scipy.optimize import minimize

from preftune.config.run import FROZEN_BACKBONE_DEFAULTS
from preftune.distributed.world import Processes
from preftune.errors import UserErrors
from preftune.methods import METHODS
from preftune.models.policy import RewardModel
from preftune.training import offline
from preftune.training.learner import Learner, LearningRateSchedule
from preftune.training.optimizer import make_optimizer
from tests import tiny
from tests.training import runs

ROWS = {
    "reward": {"chosen": "yes, {n}", "rejected": "no"},
    "reward_listwise": {
        "responses": [{"text": "yes, {n}", "rank": 1}, {"text": "no", "rank": 2}, {"text": "perhaps {n}", "rank": 3}]
    },
    "reward_pointwise": {"responses": [{"text": "yes, {n}", "score": 4}, {"text": "no", "score": 1}]},
    "reward_process": {
        "responses": [
            {"text": "one {n}\ntwo", "steps": [{"text": "one {n}\n", "label": 1}, {"text": "two", "label": -1}]}
        ]
    },
    "reward_outcome": {"responses": [{"text": "yes, {n}", "label": 1}, {"text": "no", "label": 0}]},
}
"""A record for each method; {n} is its number."""
FEW = ("epochs=3", "prompts_per_step=4", "eval_fraction=0.25", "method.freeze=true", "lr=1e-2")


@pytest.mark.parametrize("method", ROWS)
def test_features_computed_once_give_the_result_of_the_ordinary_loop(
    method: str, tiny_llama: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And the language model stays as it is."""
    data = tmp_path / "data.jsonl"
    rows = [json.dumps({"prompt": f"question {n}", **ROWS[method]}).replace("{n}", str(n)) for n in range(12)]
    data.write_text("\n".join(rows) + "\n")
    words = (f"data.path={data}", "data.limit=null", *FEW)
    assert runs.train(runs.command(method, tiny_llama, tmp_path / "once", *words)) == 0
    assert len(list((tmp_path / "once" / "cache").glob("features-*.safetensors"))) == 2
    monkeypatch.setattr(offline, "cache_features", lambda *_: None)
    assert runs.train(runs.command(method, tiny_llama, tmp_path / "always", *words)) == 0
    once, always = (load_file(tmp_path / name / "final" / "model.safetensors") for name in ("once", "always"))
    for ours, theirs in zip(runs.rows(tmp_path / "once"), runs.rows(tmp_path / "always"), strict=True):
        assert ours["loss"] == pytest.approx(theirs["loss"], rel=1e-4) and ours["step"] == theirs["step"]
    torch.testing.assert_close(once["score.weight"], always["score.weight"], rtol=1e-3, atol=1e-5)
    assert once["score.weight"].abs().max() > 0
    before = load_file(tiny_llama / "model.safetensors")
    assert all(torch.equal(tensor, before[name]) for name, tensor in once.items() if name != "score.weight")


def trained(method: str, features: np.ndarray, judge: Any, **options: Any) -> np.ndarray:
    """[D] what the head has learned from [P, 2, D] features of two responses to each prompt; `judge` says what people thought of them."""
    model = RewardModel(tiny.model())
    model.requires_grad_(False).head.requires_grad_(True)
    row = METHODS[method]
    learner = Learner(row.loss, row.options(freeze=True, **options), model, Processes(torch.device("cpu")), 10**9)
    learner.optimizer = make_optimizer(learner.parameters, weight_decay=0.0, betas=(0.9, 0.99), eps=1e-8)
    learner.schedule = LearningRateSchedule(0.05, 300, floor=0.001)
    made = [
        replace(
            judge(n, tiny.record(1, (1, 1), name=f"{n}")),
            features=(both[:1].astype(np.float32), both[1:].astype(np.float32)),
        )
        for n, both in enumerate(features)
    ]
    for step in range(300):
        learner.step(made, step)
    return model.head.weight.detach().double().numpy()[0]


@pytest.mark.long
def test_ratings_end_at_the_least_squares() -> None:
    rng = np.random.default_rng(0)
    features, ratings = rng.normal(size=(40, 2, 32)), rng.normal(size=(40, 2))
    found = trained("reward_pointwise", features, lambda n, record: replace(record, target_ratings=ratings[n][:, None]))
    best, *_ = np.linalg.lstsq(features.reshape(80, 32), ratings.reshape(80), rcond=None)
    assert found == pytest.approx(best, abs=2e-3)


@pytest.mark.long
def test_pairs_end_at_the_optimum_of_logistic_regression() -> None:
    rng = np.random.default_rng(0)
    features, first = rng.normal(size=(120, 2, 32)), rng.random(120) < 0.6
    preference = lambda wins: np.array([[0.0, wins], [1.0 - wins, 0.0]])
    found = trained("reward", features, lambda n, record: replace(record, preference=preference(float(first[n]))))
    apart = np.where(first[:, None], 1, -1) * (features[:, 0] - features[:, 1])
    best = minimize(lambda w: np.logaddexp(0, -apart @ w).mean(), np.zeros(32), tol=1e-10).x
    assert found == pytest.approx(best, abs=5e-3)


def test_it_has_defaults_of_its_own_and_says_what_does_not_fit() -> None:
    values = {"model": "m", "data": "d", "output": "o"}
    config = METHODS["reward"].config
    frozen = config.model_validate({**values, "lr": 0.5, "method": {"freeze": True}})
    assert (
        frozen.lr == 0.5
        and frozen.epochs == FROZEN_BACKBONE_DEFAULTS["epochs"]
        and config.model_validate(values).epochs == 1
    )
    for wrong, why in (
        ({"lora": {}}, "a frozen model has no adapter"),
        ({"method": {"freeze": True, "imitation": 0.1}}, "does not learn"),
    ):
        with pytest.raises((ValueError, UserErrors), match=why):
            config.model_validate({**values, "method": {"freeze": True}, **wrong})
