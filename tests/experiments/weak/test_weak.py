"""Weak-to-strong: the three trainings, what the student is told, and the share of the gap that it recovers."""

from __future__ import annotations

import dataclasses
import json
import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from scipy.special import expit

from preftune.cli.main import run
from preftune.data import formats
from preftune.data.packing.batch import collate
from preftune.data.packing.tokenized_record import build_annotation_fields
from preftune.data.records import Example, Response
from preftune.experiments.weak import weak_to_strong as weak
from preftune.experiments.weak.weak_to_strong import compute_gap_recovered
from preftune.losses.weak import balanced_threshold, confident_labels, confident_pairs, own_label_weight
from preftune.methods import METHODS, Outputs
from tests import tiny


def test_worked_numbers() -> None:
    """Performance gap recovered (arXiv 2312.09390): (78 - 60) / (92 - 60) = .5625; as good as the supervisor is 0, as the ceiling 1; without a gap there is no share."""
    assert compute_gap_recovered(0.60, 0.78, 0.92) == pytest.approx(0.5625)
    assert compute_gap_recovered(0.6, 0.6, 0.9) == 0 and compute_gap_recovered(0.6, 0.9, 0.9) == pytest.approx(1)
    assert math.isnan(compute_gap_recovered(0.9, 0.95, 0.91))


def test_the_mixed_target_is_the_sum_of_two_cross_entropies() -> None:
    rewards, p, a = torch.tensor([[1.2, -0.3, 0.0]], dtype=torch.float64), 0.3, 0.4
    preference = torch.tensor([[[0, p, 0], [1 - p, 0, 0], [0, 0, 0]]], dtype=torch.float64)
    mixed = confident_pairs(preference, rewards, a)
    gap = rewards[0, 0] - rewards[0, 1]
    log = torch.nn.functional.logsigmoid
    given, own = -(p * log(gap) + (1 - p) * log(-gap)), -log(gap)
    ours = -(mixed[0, 0, 1] * log(gap) + mixed[0, 1, 0] * log(-gap))
    torch.testing.assert_close(ours, (1 - a) * given + a * own)
    assert mixed[0, 2].sum() == mixed[0, :, 2].sum() == 0, "pairs that nobody compared stay out"
    labels, scores = torch.tensor([0.7, 0.2, 0.1]), torch.tensor([0.0, 5.0, 1.0])
    assert balanced_threshold(scores, labels) == 3, "one label is 1, as the mean says"
    assert confident_labels(labels, scores, 3.0, 0.0).equal(labels) and confident_labels(
        labels, scores, 3.0, 1.0
    ).tolist() == [0, 1, 0]
    assert [balanced_threshold(scores, torch.full((3,), p)) for p in (0.0, 1.0)] == [math.inf, -math.inf]


def test_the_student_s_own_labels_come_in_over_the_first_fifth_of_the_run() -> None:
    """arXiv:2312.09390, A.4; both reward models that have the setting, at the start, on the way and after it."""
    assert [own_label_weight(0.75, progress) for progress in (0, 0.1, 0.2, 1)] == [0, 0.375, 0.75, 0.75]
    p = 0.7
    record = dataclasses.replace(
        tiny.record(2, (1, 1)), preference=np.array([[0, p], [1 - p, 0]]), labels=np.array([p, 1 - p])
    )
    gap = torch.tensor([[0.5, -0.5]], dtype=torch.float64)
    lost = lambda target: -target * math.log(expit(1)) - (1 - target) * math.log(expit(-1))
    for progress, own in ((0.0, 0.0), (0.1, 0.25), (0.6, 0.5)):
        options = METHODS["reward"].options(confidence=0.5)
        loss, _ = METHODS["reward"].loss(Outputs(rewards=gap, progress=progress), collate([record]), options)
        assert loss.item() == pytest.approx(lost((1 - own) * p + own))
        outcome = METHODS["reward_outcome"]
        options, kept = outcome.options(confidence=0.5), outcome.loss.select_responses(record, outcome.options())
        survey = 0.0 if outcome.loss.survey.needed(options, progress) else None
        loss, _ = outcome.loss(
            Outputs(token_scores=2 * gap[0], survey=survey, progress=progress), collate([kept]), options
        )
        assert loss.item() == pytest.approx(lost((1 - own) * p + own))


def test_the_weak_model_s_labels_are_its_chances_and_each_model_is_judged_by_the_true_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Two responses, the second is right; the weak model gives 2 and 1, or 90% and 20% where it learned outcomes."""
    responses = (Response("a", label=False, rank=2), Response("b", label=True, rank=1))
    example = Example("p", responses, id="1", where="d:1")
    record = dataclasses.replace(tiny.record(2, (1, 1)), where="d:1", **build_annotation_fields(example))
    job: Any = SimpleNamespace(output=Path())
    for learns, scores, told in (("reward", [2.0, 1.0], expit(1)), ("reward_outcome", [0.9, 0.2], 0.9)):
        monkeypatch.setattr(
            weak,
            "_score_records",
            lambda model, *_, scores=scores: ([record], [np.array(scores if "weak" in str(model) else scores[::-1])]),
        )
        config: Any = SimpleNamespace(method=SimpleNamespace(learns=learns))
        (labelled,) = weak.relabel_with_weak_model([example], job, config)
        assert (
            labelled.comparisons[0].outcome if learns == "reward" else labelled.responses[0].score
        ) == pytest.approx(told)
        rows = weak.evaluate_models([example], job, config)
        assert all(row["weak"] == 0 and row["student"] == row["ceiling"] == 1 for row in rows) and rows


@pytest.mark.long
@pytest.mark.parametrize("learns", ["reward", "reward_outcome"])
def test_three_trainings_and_a_comparison(tmp_path: Path, learns: str) -> None:
    tiny.save(tmp_path / "strong")
    tiny.save(tmp_path / "weak", num_hidden_layers=1)
    rows = [
        {
            "prompt": f"Say {n}",
            "responses": [{"text": f"{n}!", "label": True, "rank": 1}, {"text": "no", "label": False, "rank": 2}],
        }
        for n in range(24)
    ]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    words = [
        f"model={tmp_path / 'strong'}",
        f"weak_model={tmp_path / 'weak'}",
        f"data={tmp_path / 'rows.jsonl'}",
        f"output={tmp_path / 'run'}",
    ]
    words += [
        "lr=1e-2",
        "prompts_per_step=4",
        "max_steps=2",
        "eval_fraction=0.3",
        f"method.learns={learns}",
        "precision=fp32",
    ]
    assert run(["train", "weak_to_strong", *words]) == 0
    result = json.loads((tmp_path / "run/weak_to_strong.json").read_text())
    assert set(result) == {"weak", "student", "ceiling", "recovered"} and 0 <= result["weak"]["value"] <= 1
    first, second = (formats.read(str(tmp_path / f"run/{name}.jsonl")).examples for name in ("first", "second"))
    assert not {e.prompt for e in first} & {e.prompt for e in second}
    told = formats.read(str(tmp_path / "run/labels.jsonl")).examples
    assert {e.prompt for e in told} == {e.prompt for e in second}
    assert all(r.label is None and r.rank is None for e in told for r in e.responses), (
        "the student never sees a true label"
    )
    rows = [json.loads(line) for line in (tmp_path / "run/held_out.jsonl").read_text().splitlines()]
    assert sum(row["student"] for row in rows) / len(rows) == pytest.approx(result["student"]["value"])
    assert (tmp_path / "run/final/config.json").exists() and run(["train", "weak_to_strong", *words]) == 0


def test_held_out_records_that_nothing_can_be_compared_on_are_refused_before_training(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    tiny.save(tmp_path / "model")
    pairs = "".join(json.dumps({"prompt": f"Say {n}", "chosen": f"{n}!", "rejected": "no"}) + "\n" for n in range(9))
    (tmp_path / "pairs.jsonl").write_text(pairs)
    (tmp_path / "plain.jsonl").write_text('{"prompt": "Say 99", "response": "99!"}\n')
    words = [f"model={tmp_path / 'model'}", f"weak_model={tmp_path / 'model'}", f"data={tmp_path / 'pairs.jsonl'}"]
    words += [f"output={tmp_path / 'run'}", f"eval_data={tmp_path / 'plain.jsonl'}", "eval_fraction=0"]
    assert run(["train", "weak_to_strong", *words]) == 2
    assert (
        "no held-out record has what the models learn" in capfd.readouterr().err
        and not (tmp_path / "run" / "weak").exists()
    )
