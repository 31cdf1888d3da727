"""AdamW's three forms: plain, with its state in the CPU's memory, and with its state in 8 bits."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

from preftune.errors import UserError
from preftune.training.optimizer import (
    HostMemoryPool,
    LowMemoryAdamW,
    get_optimizer_state,
    load_optimizer_state,
    make_optimizer,
)
from preftune.training.reference import RunningAverage
from tests import tiny
from tests.training import runs
from tests.training.runs import command

SETTINGS: dict[str, Any] = {"weight_decay": 0.1, "betas": (0.9, 0.95), "eps": 1e-8}


def weights() -> dict[str, Tensor]:
    torch.manual_seed(0)
    return {"matrix": torch.randn(64, 128, requires_grad=True), "vector": torch.randn(128, requires_grad=True)}


def train(parameters: dict[str, Tensor], optimizer: torch.optim.Optimizer, steps: range) -> None:
    """Steps with gradients that depend on the weights and on the step."""
    for step in steps:
        for parameter in parameters.values():
            noise = torch.randn(parameter.shape, generator=torch.Generator().manual_seed(step))
            parameter.grad = parameter.detach() * 0.1 + noise
        for group in optimizer.param_groups:
            group["lr"] = 1e-2
        optimizer.step()


def test_a_state_in_the_cpus_memory_gives_the_same_bits() -> None:
    plain, offloaded = weights(), weights()
    train(plain, make_optimizer(plain, **SETTINGS), range(4))
    with pytest.raises(UserError, match="offload: there is no GPU"):
        make_optimizer(offloaded, offload=True, **SETTINGS)
    groups = [{"params": [offloaded["matrix"]]}, {"params": [offloaded["vector"]], "weight_decay": 0.0}]
    optimizer = LowMemoryAdamW(groups, packed=False, offload=True, fused=True, **SETTINGS)
    optimizer.state.update({parameter: optimizer.new_state(parameter) for parameter in offloaded.values()})
    train(offloaded, optimizer, range(4))
    assert all(torch.equal(plain[name], offloaded[name]) for name in plain)


def test_memory_for_a_gpu_s_copies_is_not_rounded_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """PyTorch takes a power of two for each pinned block. The shapes are those of Qwen2.5-7B, whose state has 61 GB."""
    layer = [(18944, 3584)] * 3 + [(3584, 3584)] * 2 + [(512, 3584)] * 2 + [(3584,)] * 3 + [(512,)] * 2
    shapes = [(152064, 3584), *layer * 28, (3584,), (152064, 3584)]
    taken, empty = list[int](), torch.empty

    def noting(size: int, **options: Any) -> Tensor:
        taken.append(1 << (size - 1).bit_length())
        return empty(size, dtype=torch.uint8, device="meta")

    monkeypatch.setattr(torch, "empty", noting)
    needed = sum(2 * 4 * torch.Size(shape).numel() for shape in shapes)
    memory = HostMemoryPool(needed, pinned=True)
    made = [memory.zeros(torch.Size(shape), torch.float32) for shape in shapes for _ in range(2)]
    assert [tuple(one.shape) for one in made[::2]] == shapes and sum(taken) < 1.1 * needed


def test_a_state_in_8_bits_takes_a_quarter_of_the_memory_and_learns_nearly_the_same() -> None:
    pytest.importorskip("bitsandbytes")
    start, plain, small = weights(), weights(), weights()
    optimizers = [make_optimizer(plain, **SETTINGS), make_optimizer(small, packed=True, **SETTINGS)]
    for parameters, optimizer in zip((plain, small), optimizers, strict=True):
        train(parameters, optimizer, range(10))
    size = [
        sum(x.nbytes for name, x in get_optimizer_state(o, p).items() if "matrix" in name)
        for o, p in zip(optimizers, (plain, small))
    ]
    assert size[1] < 0.27 * size[0]
    for name in start:
        moved, other = (parameters[name] - start[name] for parameters in (plain, small))
        assert (moved - other).norm() < 0.05 * moved.norm()


@pytest.mark.parametrize("packed", [False, True])
def test_a_restored_state_goes_on_with_the_same_bits(packed: bool) -> None:
    if packed:
        pytest.importorskip("bitsandbytes")
    whole, first = weights(), weights()
    train(whole, make_optimizer(whole, packed=packed, **SETTINGS), range(5))
    optimizer = make_optimizer(first, packed=packed, **SETTINGS)
    train(first, optimizer, range(3))
    saved = {name: tensor.clone() for name, tensor in get_optimizer_state(optimizer, first).items()}
    optimizer = make_optimizer(first, packed=packed, **SETTINGS)
    load_optimizer_state(optimizer, first, saved)
    train(first, optimizer, range(3, 5))
    assert all(torch.equal(whole[name], first[name]) for name in whole)


def test_a_whole_run_with_8_bits(tiny_llama: Path, tmp_path: Path) -> None:
    pytest.importorskip("bitsandbytes")
    assert runs.train(command("sft", tiny_llama, tmp_path / "run", "optimizer=adamw_8bit", "max_steps=3")) == 0
    losses = [row["loss"] for row in runs.rows(tmp_path / "run") if row["kind"] == "train"]
    assert len(losses) == 3 and losses[-1] < losses[0]


# ---- a running average of the weights: its formula, where it goes, and that it disturbs nothing


def test_it_is_the_formula_written_out() -> None:
    weights = {"w": torch.tensor([1.0, 2.0]).requires_grad_()}
    average = RunningAverage(weights, 0.75)
    for value in (5.0, 9.0):
        with torch.no_grad():
            weights["w"].fill_(value)
        average.follow(0, 1)
    assert torch.allclose(
        average.tensors["w"],
        torch.tensor([0.75 * (0.75 * 1 + 0.25 * 5) + 0.25 * 9, 0.75 * (0.75 * 2 + 0.25 * 5) + 0.25 * 9]),
    )
    average.install()
    assert torch.equal(weights["w"], average.tensors["w"]) and weights["w"].requires_grad


@pytest.mark.long
def test_the_final_model_is_the_average_and_training_is_as_without_it(tmp_path: Path) -> None:
    model = tiny.save(tmp_path / "model")
    plain, averaged, soon = (tmp_path / name for name in ("plain", "averaged", "soon"))
    assert runs.train(command("sft", model, plain)) == 0
    assert runs.train(command("sft", model, averaged, "average=0.9")) == 0
    assert runs.train(command("sft", model, soon, "average=1e-9")) == 0
    assert runs.rows(plain) == runs.rows(averaged)
    newest = max((averaged / "checkpoints").glob("step-*"))
    kept, final = load_file(newest / "average.safetensors"), load_file(averaged / "final/model.safetensors")
    assert all(torch.equal(tensor, final[name.removeprefix("backbone.hf.")]) for name, tensor in kept.items())
    last, near = load_file(plain / "final/model.safetensors"), load_file(soon / "final/model.safetensors")
    assert any(not torch.allclose(final[name], last[name], atol=1e-5) for name in last)
    assert all(torch.allclose(near[name], last[name], atol=1e-6) for name in last)


@pytest.mark.long
def test_a_run_that_is_stopped_goes_on_with_its_average(tmp_path: Path) -> None:
    model = tiny.save(tmp_path / "model")
    words = lambda name: command("sft", model, tmp_path / name, "average=0.9")
    assert runs.train(words("whole")) == 0
    assert runs.run(words("killed"), tmp_path / "log", failpoint="step:kill:4") < 0
    assert runs.run(words("killed"), tmp_path / "log") == 0
    runs.assert_same(tmp_path / "killed", tmp_path / "whole")
