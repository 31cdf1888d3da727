"""The three trainings of a weak-to-strong run have its settings, and its models are compared where all of them can read."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from preftune.cli.main import resolve_arguments
from preftune.data.records import Example
from preftune.experiments.weak import weak_to_strong
from preftune.experiments.weak.weak_to_strong import MODEL_TITLES, _build_stage_config, evaluate_models
from tests import tiny


@pytest.mark.parametrize("model", MODEL_TITLES)
def test_data_is_read_as_the_run_says_and_the_choice_of_a_best_checkpoint_stops_nothing(
    model: str, tmp_path: Path
) -> None:
    words = (
        "data.path=sample:hh_pairs",
        "data.system=join",
        "data.on_error=skip",
        "data.template=none",
        "eval_fraction=0.2",
    )
    best = ("eval_every=1", "best_metric=accuracy", "best_mode=max")
    _, config = resolve_arguments(
        ["weak_to_strong", "model=smollm2", "weak_model=smollm2", f"output={tmp_path}", *words, *best]
    )
    own, method = _build_stage_config(config, model, ("half.jsonl",))
    assert (own.data.system, own.data.on_error, own.data.template, own.data.path) == (
        "join",
        "skip",
        "none",
        ("half.jsonl",),
    )
    assert method == "reward" and own.best_metric is None


@pytest.mark.parametrize("learns", ["reward", "reward_outcome"])
def test_records_that_one_model_cannot_read_are_left_out_for_all(learns: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each has a tokenizer of its own, so another record may be too long for it."""
    records = [dataclasses.replace(tiny.record(2, (1, 1), seed=n), where=f"d:{n}") for n in range(3)]
    reads = {"weak": [0, 1], "student": [0, 2], "ceiling": [0, 1]}
    own = lambda model: [records[n] for n in reads[model.parent.name]]
    monkeypatch.setattr(weak_to_strong, "_score_records", lambda model, *_: (own(model), [np.array([0.9, 0.1])] * 2))
    job: Any = SimpleNamespace(output=Path("run"))
    config: Any = SimpleNamespace(method=SimpleNamespace(learns=learns))
    rows = evaluate_models([Example("p", (), id=str(n), where=f"d:{n}") for n in range(3)], job, config)
    assert {row["record"] for row in rows} == {"d:0"} and all(row[model] == 1 for row in rows for model in MODEL_TITLES)
