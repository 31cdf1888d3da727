"""What the second half of the first epoch added to the held-out accuracy, and what may be concluded from it."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from preftune.training.metrics import compute_second_half_gain, describe_second_half, describe_second_half_with_advice
from preftune.training.offline import OfflineSteps
from tests.training import runs


@pytest.mark.long
@pytest.mark.parametrize("method", ["reward", "dpo", "reward_listwise"])
def test_a_run_says_what_the_second_half_of_its_first_epoch_added(
    method: str, tiny_llama: Path, tmp_path: Path
) -> None:
    """In the first of two epochs. Its accuracies are those that evaluations at the same steps log."""
    words = ("data.limit=19", "eval_every=2", "max_length=256", "tokens_per_microbatch=256")
    assert runs.train(runs.command(method, tiny_llama, tmp_path / "run", *words)) == 0
    rows = [row for row in runs.rows(tmp_path / "run") if row["kind"] == "eval"]
    found = {row["step"]: row["accuracy"] for row in rows}
    last = rows[-1]
    assert last["step"] == 8 and (last["half_accuracy"], last["whole_accuracy"]) == pytest.approx((found[2], found[4]))
    assert (
        last["data_gain"] == pytest.approx(found[4] - found[2])
        and last["data_gain_low"] <= last["data_gain"] <= last["data_gain_high"]
    )
    assert "too few to say" in describe_second_half(last) and "data_gain" not in rows[1]


@pytest.mark.long
def test_its_interval_has_the_true_gain_in_95_of_100_runs() -> None:
    """Of 200 prompts with two pairs each, one in ten is right only with all of the data, and one in 20 only with half of it."""
    rng, held = np.random.default_rng(0), 0
    prompts = {f"{n}-{side}": f"{n}" for n in range(200) for side in "ab"}
    for _ in range(300):
        change, half = rng.choice([1, 0, -1], 200, p=[0.1, 0.85, 0.05]), rng.random(200) < 0.6
        before = np.where(change == 0, half, change < 0)
        after = np.where(change == 0, half, change > 0)
        shares = [{one: float(right[int(prompt)]) for one, prompt in prompts.items()} for right in (before, after)]
        found = compute_second_half_gain(*shares, prompts)
        held += found["data_gain_low"] <= 0.05 <= found["data_gain_high"]
    assert 0.92 <= held / 300 <= 0.98


@pytest.mark.parametrize(
    ("low", "high", "says", "advises"),
    [
        (
            0.01,
            0.08,
            "+3 points (95% interval +1 to +8). It was still improving. That does not show that it needs more data",
            True,
        ),
        (-0.03, 0.01, "almost stopped improving", False),
        (0.005, 0.015, "almost stopped improving", False),
        (-0.03, 0.08, "40 questions are too few to say whether the model was still improving", False),
    ],
)
def test_stored_metrics_are_reported_as_progress_not_as_the_value_of_data(
    low: float, high: float, says: str, advises: bool
) -> None:
    shares = {"half_accuracy": 0.6, "whole_accuracy": 0.63, "data_gain": 0.03}
    metrics = json.loads(json.dumps({**shares, "data_gain_low": low, "data_gain_high": high, "data_gain_prompts": 40}))
    assert says in describe_second_half(metrics)
    assert "data.limit" not in describe_second_half(metrics), "the app has no settings in its sentences"
    assert ("same number of steps" in describe_second_half_with_advice(metrics)) is advises
    assert describe_second_half_with_advice({"accuracy": 0.6}) == ""


@pytest.mark.parametrize(
    ("records", "most", "compares", "held_out", "halves"),
    [
        (10, None, True, 1, (2, 5)),
        (10, 4, True, 1, (2, 4)),
        (2, None, True, 1, ()),
        (10, None, False, 1, ()),
        (10, None, True, 0, ()),
    ],
)
def test_the_accuracy_is_taken_after_half_of_the_first_epoch_and_at_its_end(
    records: int, most: int | None, compares: bool, held_out: int, halves: tuple[int, ...]
) -> None:
    """Three epochs of steps with two prompts each."""
    job: Any = SimpleNamespace(config=SimpleNamespace(prompts_per_step=2, epochs=3, max_steps=most))
    made = OfflineSteps(job, None, [None] * records, [None] * held_out, {}, None, compares=compares)  # type: ignore[arg-type]
    assert made.halves == halves
