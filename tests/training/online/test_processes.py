"""Methods that sample give over several processes what they give in one."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from preftune.distributed.world import Processes
from preftune.runs.metrics import read_metrics
from tests.training import runs
from tests.training.online import small
from tests.training.processes import run_world
from tests.training.rounds.test_rounds import words as rounds_words

PASSES = ("method.passes=2", "rollout.prompts=4", "max_steps=5", "eval_every=4", "rollout.eval_n=2")
CASES: dict[str, list[tuple[str, ...]]] = {
    "shard=none": [("grpo", *PASSES, "lora.rank=4")],
    "shard=full": [("grpo", *PASSES), ("ppo", *PASSES, "gradient_checkpointing=true"), ("rounds",)],
    "sequence_parallel=2": [("grpo", *PASSES, "lora.rank=4"), ("ppo", *PASSES)],
}


def command(place: Path, output: Path, method: str, *more: str) -> list[str]:
    if method == "rounds":
        return rounds_words(place, output, "raft", "method.kl=0.1", *more)
    return small.words(place, output, method, *more)


def several(place: str, folder: str, setting: str) -> None:
    """Every run of a case, one after the other, in one of the processes."""
    world = Processes.join("cpu")
    for number, words in enumerate(CASES[setting]):
        runs.train(command(Path(place), Path(folder) / f"two-{number}", *words, setting))
    world.leave()


def rows(output: Path) -> list[dict[str, Any]]:
    return [
        {key: value for key, value in row.items() if not runs.is_timing(key)}
        for row in read_metrics(output / "metrics.jsonl")
    ]


@pytest.mark.long
@pytest.mark.parametrize(
    "setting", [pytest.param("shard=none", marks=pytest.mark.slow), "shard=full", "sequence_parallel=2"]
)
def test_two_processes_sample_judge_and_learn_as_one(setting: str, place: Path, tmp_path: Path) -> None:
    if setting == "shard=none":  # killed in the second rollout, while it samples
        assert run_world(several, str(place), str(tmp_path), setting, failpoints={1: "rollout.sample:kill:9"}) == [
            1,
            -9,
        ]
    assert run_world(several, str(place), str(tmp_path), setting) == [0, 0]
    for number, words in enumerate(CASES[setting]):
        one, two = tmp_path / f"one-{number}", tmp_path / f"two-{number}"
        assert runs.train(command(place, one, *words)) == 0
        for ours, theirs in zip(rows(two), rows(one), strict=True):
            assert ours.keys() == theirs.keys()
            for key, value in theirs.items():
                if isinstance(value, float) and math.isfinite(value):
                    assert ours[key] == pytest.approx(value, rel=1e-3, abs=1e-4), (words, key, ours["step"])
        for model in ("final", "critic") if words[0] == "ppo" else ("final",):
            found = load_file(two / model / "model.safetensors")
            for name, tensor in load_file(one / model / "model.safetensors").items():
                torch.testing.assert_close(
                    found[name], tensor, atol=1e-4, rtol=1e-3, msg=lambda text, of=(words, name): f"{of}: {text}"
                )
