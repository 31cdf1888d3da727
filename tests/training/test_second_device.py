"""Runs on a device that is not the CPU: no tensor is left behind, and the numbers are the same. No GPU is needed."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from preftune.config.run import LoraConfig
from preftune.data.packing.batch import collate
from preftune.distributed.world import Processes
from preftune.models.lora import merged_state_dict
from preftune.models.open import open_policy
from preftune.models.save import iter_merged_layer_weights
from preftune.training.optimizer import make_optimizer
from tests import second_device as second
from tests import tiny
from tests.second_device import DEVICE, second_device
from tests.tiny import KINDS, ON_RECORDS
from tests.training import runs
from tests.training.online import small
from tests.training.runs import LORA, command
from tests.training.test_learner import learner_of, trees_of

SHORT = ("epochs=1", "max_steps=2", "eval_every=2", "data.limit=10")
RUNS: dict[str, tuple[str, ...]] = {
    "sft with a state in the CPU's memory": ("sft", "offload=optimizer"),
    "dpo, LoRA, recomputing": ("dpo", *LORA, "gradient_checkpointing=true"),
    "reward": ("reward", "average=0.9"),
}


def assert_same_numbers(ours: list[dict[str, Any]], theirs: list[dict[str, Any]], exact: float) -> None:
    assert len(ours) == len(theirs) > 0
    for a, b in zip(ours, theirs, strict=True):
        numbers = lambda row: {k: v for k, v in row.items() if isinstance(v, int | float) and not runs.is_timing(k)}
        assert numbers(a) == pytest.approx(numbers(b), rel=exact, abs=exact, nan_ok=True)


def test_mixing_devices_is_an_error() -> None:
    with second_device(), pytest.raises(RuntimeError, match="same device"):
        torch.ones(2, device=DEVICE) + torch.ones(2)


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_a_whole_run_gives_the_numbers_of_the_cpu(name: str, tiny_llama: Path, tmp_path: Path) -> None:
    method, *more = RUNS[name]
    plain = [word for word in more if not word.startswith("offload")]
    assert runs.train(command(method, tiny_llama, tmp_path / "cpu", *SHORT, *plain)) == 0
    with second_device():
        assert runs.train(command(method, tiny_llama, tmp_path / "other", *SHORT, *more)) == 0
    assert_same_numbers(runs.rows(tmp_path / "other"), runs.rows(tmp_path / "cpu"), 1e-4)


@pytest.mark.long
@pytest.mark.parametrize(("method", "float64"), [("ppo", False), pytest.param("grpo", True, marks=pytest.mark.slow)])
def test_a_whole_online_run(method: str, float64: bool, tmp_path: Path) -> None:
    place = small.place(tmp_path)
    with second_device(float64=float64):
        steps = small.trained(place, tmp_path / "run", method, "max_steps=1", "eval_fraction=0.0")
    assert len(steps) == 1 and steps[0]["taken"]


@pytest.mark.long
def test_a_step_of_the_critic_alone(tmp_path: Path) -> None:
    """The policy has no gradient then, and no norm on the device."""
    place = small.place(tmp_path)
    with second_device():
        (step,) = small.trained(
            place, tmp_path / "run", "ppo", "max_steps=1", "eval_fraction=0.0", "method.critic_warmup=1"
        )
    assert step["taken"] and step["grad_norm"] > 0


@pytest.mark.long
def test_a_step_waits_for_the_device_once_however_many_micro_batches() -> None:
    """A GPU that is waited for has nothing to do while the next micro-batch is prepared."""
    with second_device():
        learner = learner_of("dpo")
        learner.model.to(DEVICE)
        learner.world = Processes(DEVICE)
        learner.__post_init__()
        learner.reference.model.to(DEVICE)  # type: ignore[union-attr]
        learner.optimizer = make_optimizer(learner.parameters, weight_decay=0.0, betas=(0.9, 0.999), eps=1e-8)
        counts = []
        for tokens in (10**6, 1):
            learner.tokens_per_microbatch, second.WAITS[:] = tokens, []
            learner.step(trees_of("dpo")[:3], 0)
            counts.append([*second.WAITS])
    assert counts[0] == counts[1] and counts[0].count("tolist") == 1 and len(counts[0]) <= 4, counts


def test_an_adapter_is_merged_where_the_model_is(tiny_llama: Path) -> None:
    """Layer by layer, for a server on the same GPU: nothing travels to the CPU and back."""
    with second_device():
        policy = open_policy(str(tiny_llama), lora=LoraConfig.model_validate({"rank": 2})).to(DEVICE)
        for layer in policy.backbone.adapter.layers:  # type: ignore[union-attr]
            torch.nn.init.ones_(layer.lora_B["default"].weight)
        second.WAITS[:] = []
        parts = list(iter_merged_layer_weights(policy.hf, torch.bfloat16))
        assert second.WAITS == [] and len(parts) == 1 + policy.hf.config.num_hidden_layers
        merged = merged_state_dict(policy.hf, torch.bfloat16)
        assert len(second.WAITS) >= 2 * 7, "the seven matrices of two layers"
        for name, tensor in (pair for part in parts for pair in part.items()):
            assert tensor.device == DEVICE and torch.equal(tensor.cpu(), merged[name].cpu()), name


def test_cached_log_probabilities_stay_where_float64_is() -> None:
    record = replace(tiny.record(9, (5, 8)), reference_logprobs=np.array([-3.0, -4.0]))
    with second_device(float64=False):
        batch = collate([record]).to(DEVICE)
        assert batch.input_ids.device == DEVICE
        assert batch.reference_logprobs is not None and batch.reference_logprobs.tolist() == [[-3.0, -4.0]]


def test_a_state_in_the_cpus_memory_is_waited_for_once_a_step() -> None:
    with second_device():
        parameters = {str(n): torch.ones(3, 4).to(DEVICE).requires_grad_() for n in range(5)}
        optimizer = make_optimizer(parameters, weight_decay=0.0, betas=(0.9, 0.999), eps=1e-8, offload=True)
        for parameter in parameters.values():
            parameter.grad = torch.ones_like(parameter)
        second.WAITS[:] = []
        optimizer.step()
        assert len(second.WAITS) == 1
        assert all(
            state["exp_avg"].device.type == "cpu" and state["exp_avg"].min() > 0 for state in optimizer.state.values()
        )


@pytest.mark.long
@pytest.mark.parametrize(
    ("methods", "float64"),
    [(KINDS, True), (ON_RECORDS.keys() - {"reward_process"}, False)],
    ids=["one of each kind", "every method"],
)
def test_a_step_gives_the_numbers_of_the_cpu(methods: Collection[str], float64: bool) -> None:
    """Of every method but the one that needs records with steps."""
    for method in methods:
        tokenized = trees_of(method)[:2]
        expected = learner_of(method).step(tokenized, 0)
        with second_device(float64=float64):
            learner = learner_of(method)
            learner.model.to(DEVICE)
            learner.world = Processes(DEVICE)
            learner.__post_init__()
            if learner.reference is not None:
                learner.reference.model.to(DEVICE)
            learner.optimizer = make_optimizer(learner.parameters, weight_decay=0.0, betas=(0.9, 0.999), eps=1e-8)
            step = learner.step(tokenized, 0)
        assert step.loss == pytest.approx(expected.loss, rel=1e-4, abs=1e-5), method
        assert step.grad_norm == pytest.approx(expected.grad_norm, rel=1e-3), method
