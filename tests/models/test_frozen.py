"""A frozen reference: the numbers of the model that it was read from, in half the memory."""

from __future__ import annotations

import gc
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn
from transformers import AutoModelForCausalLM

from preftune.config.run import LoraConfig
from preftune.data.packing.batch import collate
from preftune.models import load
from preftune.models.open import open_policy, open_reward_model
from preftune.models.policy import LanguageModel, freeze_model
from preftune.models.save import save_model
from tests import tiny

RECORDS = [tiny.record(9, (5, 8), seed=1), tiny.record(4, (7,), seed=2)]


@pytest.mark.parametrize("kind", ["llama", "qwen2", "gemma2", "phi3", "gpt_neox", "gpt2"])
def test_frozen_weights_give_the_same_bits_in_half_the_memory(kind: str, tmp_path: Path) -> None:
    folder = tiny.save(tmp_path / kind, kind)
    model, frozen = (
        LanguageModel(load.load_causal_lm(load.locate_model(str(folder))), compute=torch.bfloat16) for _ in range(2)
    )
    freeze_model(frozen.hf, torch.bfloat16)
    with torch.no_grad():
        assert torch.equal(frozen(collate(RECORDS)), model.eval()(collate(RECORDS)))
    assert not any(p.requires_grad for p in frozen.parameters())
    types = {name: p.dtype for name, p in frozen.hf.named_parameters()}
    linear = {f"{name}.weight" for name, m in frozen.hf.named_modules() if isinstance(m, nn.Linear)}
    assert all(types[name] == torch.bfloat16 for name in linear & types.keys())
    assert all(kind == torch.float32 for name, kind in types.items() if "embed" in name or "norm" in name)


@pytest.mark.parametrize("kind", ["llama", "gemma2", "gemma3_text", "gpt2"])
def test_weights_that_stay_frozen_are_read_in_the_type_of_their_file(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An 8B model then needs 16 GB to begin with LoRA, not 32; every number is that of a model read in fp32."""
    folder = tiny.save(tmp_path / kind, kind)
    AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16).save_pretrained(folder)
    exact = LanguageModel(load.load_causal_lm(load.locate_model(str(folder))), compute=torch.bfloat16)
    freeze_model(exact.hf, torch.bfloat16)
    asked, read = [], load._load
    monkeypatch.setattr(load, "_load", lambda *words: (asked.append(words[4]), read(*words))[1])
    frozen = open_policy(str(folder), compute=torch.bfloat16, frozen=True)
    assert asked[0] == torch.bfloat16
    with torch.no_grad():
        assert torch.equal(frozen(collate(RECORDS)), exact(collate(RECORDS)))
    assert {n: p.dtype for n, p in frozen.hf.named_parameters()} == {n: p.dtype for n, p in exact.hf.named_parameters()}


@pytest.mark.skipif(sys.platform != "linux", reason="what is mapped into memory is read from /proc")
def test_frozen_weights_do_not_keep_the_file_in_memory(tmp_path: Path) -> None:
    folder = tiny.save(tmp_path / "model")
    mapped = lambda: str(folder) in Path("/proc/self/maps").read_text()
    model = LanguageModel(load.load_causal_lm(load.locate_model(str(folder))), compute=torch.bfloat16)
    assert mapped()
    freeze_model(model.hf, torch.bfloat16)
    gc.collect()
    assert not mapped()


def test_frozen_in_fp32_only_training_is_off() -> None:
    model = tiny.model("llama")
    before = {name: p.data_ptr() for name, p in model.named_parameters()}
    freeze_model(model, torch.float32)
    assert {name: p.data_ptr() for name, p in model.named_parameters()} == before and not any(
        p.requires_grad for p in model.parameters()
    )


@pytest.mark.parametrize("base", ["auto", "nf4"])
def test_unrounded_a_model_with_an_adapter_computes_in_fp32_and_is_then_as_before(base: str, tmp_path: Path) -> None:
    """With new weights a vLLM server is compared with this model in fp32, also where the frozen weights are bf16."""
    folder, batch = tiny.save(tmp_path / "model"), collate(RECORDS)
    lora = LoraConfig.model_validate({"rank": 2, "base": base})
    model, exact = (
        open_policy(str(folder), compute=compute, lora=lora).eval() for compute in (torch.bfloat16, torch.float32)
    )
    with torch.no_grad():
        rounded = model(batch)
        with model.backbone.compute_in_fp32():
            ours = model(batch)
        assert torch.equal(model(batch), rounded) and not torch.equal(ours, rounded)
        assert ours.dtype == torch.float32
        if base == "auto":
            for layer in exact.hf.modules():
                if type(layer) is nn.Linear and not layer.weight.requires_grad:
                    layer.weight.copy_(layer.weight.bfloat16())
            torch.testing.assert_close(ours, exact(batch), atol=1e-5, rtol=1e-5)


def open_and_record_dtypes(monkeypatch, open_model):
    """Open a model, and return it with the dtype of its first MLP matrix when it was moved to its device."""
    moved = []
    move = nn.Module.to

    def record(module, *args, **kwargs):
        moved.extend(p.dtype for name, p in module.named_parameters() if name.endswith("0.mlp.up_proj.weight"))
        return move(module, *args, **kwargs)

    loaded = []
    read = load._load
    with monkeypatch.context() as patch:
        patch.setattr(nn.Module, "to", record)
        patch.setattr(load, "_load", lambda *words, **more: (loaded.append(words[4]), read(*words, **more))[1])
        model = open_model()
    return model.eval(), {*loaded, moved[0]}


def assert_loaded_in_bf16_with_the_numbers_of_fp32(monkeypatch, open_model):
    model, dtypes = open_and_record_dtypes(monkeypatch, open_model)
    assert dtypes == {torch.bfloat16}
    monkeypatch.setattr(load, "_load_without_upcast", lambda *_: None)
    expected = open_model().eval()
    with torch.no_grad():
        assert torch.equal(model(collate(RECORDS)), expected(collate(RECORDS)))


@pytest.fixture
def bf16_folder(tmp_path: Path) -> Path:
    folder = tiny.save(tmp_path / "model")
    AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16).save_pretrained(folder)
    return folder


@pytest.mark.parametrize("compute", [torch.bfloat16, torch.float32])
def test_a_judge_is_not_upcast_on_the_cpu_and_keeps_its_fp32_head(
    compute: torch.dtype, bf16_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokenizer = load.load_tokenizer(load.locate_model(str(bf16_folder)))
    trained = open_reward_model(str(bf16_folder), new_head="random")
    save_model(trained, tokenizer, tmp_path / "reward")
    open_judge = partial(open_reward_model, str(tmp_path / "reward"), compute=compute, frozen=True)
    assert torch.equal(open_judge().head.weight, trained.head.weight)
    assert_loaded_in_bf16_with_the_numbers_of_fp32(monkeypatch, open_judge)


@pytest.mark.parametrize("base", ["auto", "nf4"])
def test_a_lora_base_is_not_upcast_on_the_cpu_for_a_gpu_without_bf16(
    base: str, bf16_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lora = LoraConfig.model_validate({"rank": 2, "base": base})
    assert_loaded_in_bf16_with_the_numbers_of_fp32(monkeypatch, partial(open_policy, str(bf16_folder), lora=lora))


@pytest.mark.parametrize("open_model", [open_policy, partial(open_reward_model, new_head="random")])
def test_an_adapter_is_merged_into_a_bf16_base_layer_by_layer(
    open_model, bf16_folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trained = open_model(str(bf16_folder), lora=LoraConfig.model_validate({"rank": 2}))
    for layer in trained.backbone.adapter.layers:
        nn.init.normal_(layer.lora_B["default"].weight, std=0.01)
    save_model(trained, load.load_tokenizer(load.locate_model(str(bf16_folder))), tmp_path / "final")
    adapter = str(tmp_path / "final" / "adapter")
    assert_loaded_in_bf16_with_the_numbers_of_fp32(
        monkeypatch, partial(open_model, adapter, compute=torch.bfloat16, frozen=True)
    )
