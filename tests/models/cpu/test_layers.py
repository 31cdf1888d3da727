"""Layers that keep less: the model's own numbers and gradients, in less memory."""

from __future__ import annotations

import copy
from pathlib import Path

import pytest
import torch
from torch import nn
from torch._subclasses.fake_tensor import FakeTensorMode
from transformers import AutoModelForCausalLM

from preftune.data.packing.batch import collate
from preftune.models.cpu import COMPILED, CPU_KERNELS_VARIABLE
from preftune.models.cpu.layers import GatedSiLU, RMSNorm, restore_original_layers, use_memory_efficient_layers
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel
from tests import tiny

RECORDS = [tiny.record(9, (5, 8), seed=1), tiny.record(4, (7,), seed=2)]


@pytest.fixture(autouse=True)
def switched_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(CPU_KERNELS_VARIABLE, raising=False)


def draw(*shape: int) -> torch.Tensor:
    return torch.randn(
        *shape, generator=torch.Generator().manual_seed(sum(shape)), dtype=torch.float64
    ).requires_grad_()


def test_gradients_are_those_of_finite_differences() -> None:
    assert torch.autograd.gradcheck(lambda x, w: RMSNorm.apply(x, w, 1e-5), (draw(2, 3, 6), draw(6)))
    assert torch.autograd.gradcheck(
        GatedSiLU.apply, (draw(2, 3, 6), draw(2, 3, 6).mT.contiguous().mT.detach().requires_grad_())
    )


def changed(model: nn.Module) -> list[str]:
    return [name.rpartition(".")[2] for name, module in model.named_modules() if "forward" in vars(module)]


def test_norms_and_feed_forward_blocks_of_the_usual_form_are_changed() -> None:
    model = tiny.model("llama")
    use_memory_efficient_layers(model)
    layers = model.config.num_hidden_layers
    assert sorted(changed(model)) == sorted(["norm", *["input_layernorm", "post_attention_layernorm", "mlp"] * layers])
    restore_original_layers(model)
    assert not changed(model)
    for kind in ("gemma2", "gemma3_text", "opt", "gpt2"):  # norms that multiply by 1 + weight, GELU, other names
        model = tiny.model(kind)
        use_memory_efficient_layers(model)
        assert not changed(model), kind


@pytest.mark.parametrize("kind", ["llama", "gemma2", "qwen3"])
def test_a_plan_of_the_memory_changes_the_same_modules(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    model = tiny.model(kind)
    use_memory_efficient_layers(model)
    monkeypatch.setattr(COMPILED, "stand_ins", {})
    with FakeTensorMode():
        planned = AutoModelForCausalLM.from_config(model.config)
        use_memory_efficient_layers(planned)
    assert changed(planned) == changed(model)


def step(model: nn.Module, compute: torch.dtype) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
    logp = LanguageModel(model, compute=compute)(collate(RECORDS))
    (logp * torch.linspace(-1, 1, len(logp))).sum().backward()
    return logp.detach(), {name: p.grad for name, p in model.named_parameters() if p.grad is not None}


@pytest.mark.parametrize("kind", ["llama", "qwen2", "qwen3", "mistral", "phi3"])
def test_log_probabilities_and_gradients_stay_the_same(kind: str) -> None:
    own, ours = tiny.model(kind), tiny.model(kind)
    use_memory_efficient_layers(ours)
    for found, expected in zip(step(ours, torch.float32), step(own, torch.float32), strict=True):
        torch.testing.assert_close(found, expected, atol=2e-5, rtol=1e-4)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_norms_of_16_bit_weights_are_computed_as_the_model_does(dtype: torch.dtype) -> None:
    own, ours = tiny.model("llama").model.norm.to(dtype), tiny.model("llama").model.norm.to(dtype)
    use_memory_efficient_layers(ours)
    x = 400 * torch.randn(
        3, len(own.weight), generator=torch.Generator().manual_seed(0)
    )  # fp16 has no squares of these
    torch.testing.assert_close(ours(x.to(dtype)), own(x.to(dtype)), atol=0, rtol=0)


def test_less_is_kept_for_the_backward_pass() -> None:
    many = collate([tiny.record(400, (4, 4), seed=3)])

    def kept(model: nn.Module) -> int:
        parameters = {p.untyped_storage().data_ptr() for p in model.parameters()}
        storages = {}

        def note(tensor: torch.Tensor) -> torch.Tensor:
            storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(note, lambda t: t):
            alive = LanguageModel(model, compute=torch.bfloat16)(many)
        assert alive.requires_grad
        return sum(storage.nbytes() for at, storage in storages.items() if at not in parameters)

    ours = tiny.model("llama")
    use_memory_efficient_layers(ours)
    assert kept(ours) < 0.9 * kept(tiny.model("llama"))


def test_a_copy_reads_its_own_weights() -> None:
    model = tiny.model("llama")
    use_memory_efficient_layers(model)
    norm = copy.deepcopy(model.model.norm)
    with torch.no_grad():
        model.model.norm.weight.mul_(2)
    x = torch.randn(3, len(norm.weight))
    torch.testing.assert_close(2 * norm(x), model.model.norm(x))


def test_a_model_opened_on_a_cpu_is_changed_and_one_on_another_device_is_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = str(tiny.save(tmp_path / "model"))
    assert changed(open_policy(folder).backbone.hf)
    elsewhere = tiny.model("llama").to("meta")
    use_memory_efficient_layers(elsewhere)
    assert not changed(elsewhere)
    monkeypatch.setenv(CPU_KERNELS_VARIABLE, "off")
    assert not changed(open_policy(folder).backbone.hf)
