"""Skipping responses and passes changes no gradient, and the metrics that it leaves to a sample are unbiased."""

from __future__ import annotations

import itertools
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from preftune.distributed.world import Processes
from preftune.models.policy import Backbone
from preftune.training.online.selection import draw_metric_sample
from tests.training import runs
from tests.training.online import small
from tests.training.processes import run_world

RULES = '''
def binary(example, response):
    """Differs only for the prompts that say "again" twice, and cannot score some responses."""
    if len(response.text) % 7 == 0:
        return None
    return float(len(response.text) % 2) if example.question.count("again") == 2 else 1.0


def constant(example, response):
    return 1.0
'''
EVERYTHING = ("skip_zero_gradients=false", "metric_sample=1", "method.old_logprobs=recomputed")
COMMON = ("rollout.n=6", "prompts_per_step=3", "eval_fraction=0", "audit_judge=false", "alarms=null", "clip_norm=1e6")
NO_KL = ("method.kl=0", "method.missing_eos=keep")
SEVERAL_STEPS = ("rollout.prompts=6", "method.passes=2")
CASES = {
    "grpo": ("grpo", *NO_KL),
    "grpo, several steps": ("grpo", *NO_KL, *SEVERAL_STEPS, "method.loss_average=response", "rollout.top_p=0.9"),
    "grpo, KL in the loss": ("grpo", "method.kl=0.1", "method.missing_eos=mask", *SEVERAL_STEPS),
    "grpo, entropy bonus": ("grpo", *NO_KL, "method.entropy=0.1"),
    "gspo, importance weights": ("gspo", *NO_KL, "method.passes=2", "method.importance_cap=2", "lora.rank=4"),
    "rloo": ("rloo", *NO_KL),
    "rloo, KL in the reward": ("rloo", "method.missing_eos=mask"),
    "reinforce++": ("reinforce++", "method.kl=0", "method.missing_eos=mask", *SEVERAL_STEPS),
    "ppo": ("ppo", "method.kl=0", "method.missing_eos=mask", *SEVERAL_STEPS),
    "ppo, shared critic": ("ppo", "method.critic=shared", *SEVERAL_STEPS),
}
QUICK = ("grpo", "rloo")


def make_settings(place: Path, rule: str = "binary") -> tuple[str, ...]:
    path = place / "selection_rules.py"
    if not path.exists():
        path.write_text(RULES)
    return (*COMMON, f"judge={path}:{rule}")


def record_steps(place: Path, output: Path, method: str, *more: str, count: int = 1, rule: str = "binary") -> list[Any]:
    """Return each step's result with its gradient as one vector."""
    gradients = []
    with small.opened(place, output, method, *make_settings(place, rule), *more) as run:
        parameters = run.learner.parameters.values()
        run.learner.optimizer.register_step_pre_hook(
            lambda *_: gradients.append(torch.cat([p.grad.flatten() for p in parameters if p.grad is not None]))
        )
        steps = [step for _, step in itertools.islice(run.steps(0), count)]
    return list(zip(steps, gradients, strict=True))


def count_passes(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the responses that the reference reads, and that the policy reads with and without a gradient."""
    counts: Counter[str] = Counter()
    forward = Backbone.forward

    def counted(backbone: Backbone, batch: Any) -> torch.Tensor:
        is_policy = next(backbone.parameters()).requires_grad
        kind = "reference" if not is_policy else "update" if torch.is_grad_enabled() else "policy"
        counts[kind] += len(batch.cell) if batch.token_values else 0
        return forward(backbone, batch)

    monkeypatch.setattr(Backbone, "forward", counted)
    return counts


@pytest.mark.parametrize("name", [pytest.param(n, marks=() if n in QUICK else pytest.mark.long) for n in CASES])
def test_gradients_equal_those_without_any_skip(name: str, place: Path, tmp_path: Path) -> None:
    count = 4 if "rollout.prompts=6" in CASES[name] else 2
    skipping = record_steps(place, tmp_path / "skipping", *CASES[name], count=count)
    complete = record_steps(place, tmp_path / "complete", *CASES[name], *EVERYTHING, count=count)
    assert skipping[0][0].metrics["skipped_responses"] > 0 == complete[0][0].metrics["skipped_responses"]
    assert any(gradient.any() for _, gradient in complete)
    for (step, gradient), (expected_step, expected) in zip(skipping, complete, strict=True):
        assert (gradient - expected).norm() <= 1e-3 * expected.norm()
        assert step.loss == pytest.approx(expected_step.loss, abs=1e-5)
        assert step.metrics["policy_loss"] == pytest.approx(expected_step.metrics["policy_loss"], abs=1e-5)


def test_only_useful_responses_and_a_sample_are_read(place: Path, tmp_path: Path, monkeypatch: Any) -> None:
    counts = count_passes(monkeypatch)
    ((step, _),) = record_steps(place, tmp_path, "grpo", *NO_KL, "prompts_per_step=9")
    trained = round(54 * (1 - step.metrics["skipped_responses"]))
    assert 0 < trained <= 18
    assert counts["update"] == trained
    assert counts["policy"] <= 9
    assert counts["reference"] == step.metrics["metric_sample"] <= 11
    assert step.metrics["kl_response"] == pytest.approx(0, abs=1e-4)
    assert step.metrics["reference_perplexity"] == pytest.approx(step.metrics["policy_perplexity"], rel=1e-4)


def test_a_second_pass_reuses_the_first_steps_logprobs(place: Path, tmp_path: Path, monkeypatch: Any) -> None:
    counts = count_passes(monkeypatch)
    settings = (*NO_KL, "method.passes=2", "skip_zero_gradients=false", "watch_reference=false", "prompts_per_step=9")
    (first, _), (second, _) = record_steps(place, tmp_path, "grpo", *settings, count=2)
    assert +counts == {"update": 2 * 54}
    assert first.metrics["step_kl"] == 0 < second.metrics["step_kl"]


def test_a_step_without_any_gradient_still_updates_the_optimizer(place: Path, tmp_path: Path) -> None:
    ((step, gradient),) = record_steps(place, tmp_path, "grpo", *NO_KL, rule="constant")
    assert step.taken and step.metrics["skipped_responses"] == 1
    assert len(gradient) and not gradient.any()
    assert step.metrics["entropy"] > 0


@pytest.mark.long
def test_a_complete_sample_gives_the_exact_metrics(place: Path, tmp_path: Path) -> None:
    words = ("grpo", *NO_KL, "rollout.prompts=6", "rollout.top_p=0.9", "lr=1e-2")
    skipping = record_steps(place, tmp_path / "skipping", *words, "metric_sample=1", count=3)
    complete = record_steps(place, tmp_path / "complete", *words, *EVERYTHING, count=3)
    assert abs(complete[2][0].metrics["kl_response"]) > 1e-3
    for (step, _), (expected, _) in zip(skipping, complete, strict=True):
        for name, value in expected.metrics.items():
            if not runs.is_timing(name) and name != "skipped_responses":
                assert step.metrics[name] == pytest.approx(value, rel=2e-3, abs=1e-4), name


@pytest.mark.long
def test_every_step_of_later_passes_has_its_metrics_and_the_exact_clip_fraction(place: Path, tmp_path: Path) -> None:
    words = ("grpo", *NO_KL, "rollout.prompts=9", "prompts_per_step=2", "method.passes=2", "lr=1e-2")
    skipping = record_steps(place, tmp_path / "skipping", *words, count=10)
    complete = record_steps(place, tmp_path / "complete", *words, *EVERYTHING, count=10)
    assert any(step.metrics["clip_fraction"] for step, _ in complete)
    for (step, _), (expected, _) in zip(skipping, complete, strict=True):
        assert step.metrics["clip_fraction"] == pytest.approx(expected.metrics["clip_fraction"], abs=1e-5)
        assert step.metrics["entropy"] == pytest.approx(expected.metrics["entropy"], rel=0.2)


def test_the_sample_represents_every_response_equally() -> None:
    trained = np.random.default_rng(0).random((6, 8)) < 0.3
    generator = np.random.default_rng(1)
    draws = np.stack([draw_metric_sample(trained, [[4, 0, 2], [1, 5, 3]], 0.125, generator) for _ in range(2000)])
    np.testing.assert_allclose(draws.sum((1, 2)), 48)
    np.testing.assert_allclose(draws.mean(0), 1, atol=0.2)
    assert np.count_nonzero(draws[0]) <= 10


TWO_PROCESSES = ("grpo", *NO_KL, "max_steps=4", "prompts_per_step=2", "rollout.prompts=4")


def train_in_world(place: str, folder: str, shard: str) -> None:
    world = Processes.join("cpu")
    runs.train(
        small.words(Path(place), Path(folder), TWO_PROCESSES[0], *make_settings(Path(place)), *TWO_PROCESSES[1:], shard)
    )
    world.leave()


@pytest.mark.long
@pytest.mark.parametrize("shard", ["shard=none", "shard=full"])
def test_two_processes_train_as_one_when_one_has_nothing_left(shard: str, place: Path, tmp_path: Path) -> None:
    method, *words = TWO_PROCESSES
    rows = small.trained(place, tmp_path / "one", method, *make_settings(place), *words, *EVERYTHING)
    assert run_world(train_in_world, str(place), str(tmp_path / "two"), shard) == [0, 0]
    two = small.steps(tmp_path / "two")
    assert two[0]["equal_scores"] >= 0.5 and any(row["grad_norm"] for row in rows)
    assert [row["grad_norm"] for row in two] == pytest.approx([row["grad_norm"] for row in rows], rel=1e-3)
    weights = load_file(tmp_path / "two/final/model.safetensors")
    for name, expected in load_file(tmp_path / "one/final/model.safetensors").items():
        torch.testing.assert_close(weights[name], expected, atol=1e-4, rtol=1e-3)


@pytest.mark.long
def test_a_run_that_stops_after_a_rollouts_first_step_resumes_exactly(place: Path, tmp_path: Path) -> None:
    words = (*make_settings(place), *NO_KL, *SEVERAL_STEPS, "max_steps=4")
    small.trained(place, tmp_path / "whole", "grpo", *words)
    small.trained(place, tmp_path / "parts", "grpo", *words, "max_steps=1")
    small.trained(place, tmp_path / "parts", "grpo", *words)
    whole, parts = ((tmp_path / name / "final/model.safetensors").read_bytes() for name in ("whole", "parts"))
    assert whole == parts
