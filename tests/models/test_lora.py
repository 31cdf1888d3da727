"""Adapters: off they are the starting model, merged they are what they were, and peft can load them."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM

import preftune
from preftune.config.run import LoraConfig
from preftune.data.packing.batch import collate
from preftune.errors import UserError
from preftune.models import load
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.lora import LoraAdapter
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel, RewardModel
from preftune.models.save import save_model
from tests import tiny
from tests.models.test_families import logps as plain_logprobs
from tests.training import runs
from tests.training.runs import LORA, command

RECORDS = [tiny.record(9, (5, 8), seed=1), tiny.record(4, (7,), seed=2)]


def adapted(
    kind: str, *, targets: str | tuple[str, ...] = "all-linear", reward: bool = False, rslora: bool = False
) -> tuple[Any, LoraAdapter]:
    """A model with an adapter that has moved from its start."""
    inner = tiny.model(kind)
    inner.set_attn_implementation(PACKED_ATTENTION_NAME)
    torch.manual_seed(2)
    model = RewardModel(inner) if reward else LanguageModel(inner)
    adapter = model.backbone.adapter = LoraAdapter(inner, rank=4, alpha=8, dropout=0.0, targets=targets, rslora=rslora)
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if "lora_B" in name:
                parameter.normal_(std=0.1)
    return model.eval(), adapter


@pytest.mark.parametrize("kind", tiny.ARCHITECTURES)
def test_switched_off_it_is_the_starting_model_bit_for_bit(kind: str) -> None:
    start = tiny.model(kind)
    start.set_attn_implementation(PACKED_ATTENTION_NAME)
    model, adapter = adapted(kind)
    with torch.no_grad():
        expected, moved = LanguageModel(start)(collate(RECORDS)), model(collate(RECORDS))
        with adapter.off():
            assert torch.equal(model(collate(RECORDS)), expected)
        assert torch.equal(model(collate(RECORDS)), moved)
    assert (moved - expected).abs().max() > 1e-2


@pytest.mark.parametrize("kind", tiny.ARCHITECTURES)
def test_written_while_it_trains_it_is_what_merging_gives_and_stays_as_it_is(kind: str, tmp_path: Path) -> None:
    start = load.locate_model(str(tiny.save(tmp_path / "start", kind)))
    model, _ = adapted(kind)
    tokenizer = load.load_tokenizer(start)
    before = {name: value.clone() for name, value in model.state_dict().items()}
    with torch.no_grad():
        expected = model(collate(RECORDS))
        save_model(model, tokenizer, tmp_path / "pushed", served=torch.float32)
        assert torch.equal(model(collate(RECORDS)), expected)
    after = model.state_dict()
    assert before.keys() == after.keys() and all(torch.equal(before[name], after[name]) for name in before)
    save_model(model, tokenizer, tmp_path / "merged")
    pushed, merged = (load_file(tmp_path / name / "model.safetensors") for name in ("pushed", "merged"))
    assert pushed.keys() == merged.keys() and all(torch.equal(pushed[name], merged[name]) for name in merged)
    assert not (tmp_path / "pushed" / "adapter").exists()
    assert (tmp_path / "pushed" / "config.json").read_text() == (tmp_path / "merged" / "config.json").read_text()


@pytest.mark.few(6)
@pytest.mark.parametrize("rslora", [False, True], ids=["lora", "rslora"])
@pytest.mark.parametrize("kind", tiny.ARCHITECTURES)
def test_merged_and_saved_it_gives_what_the_adapter_gave(kind: str, rslora: bool, tmp_path: Path) -> None:
    from peft import PeftModel

    start = tiny.save(tmp_path / "start", kind)
    model, adapter = adapted(kind, rslora=rslora)
    assert {layer.scaling["default"] for layer in adapter.layers} == {8 / 2 if rslora else 8 / 4}, (
        "alpha / sqrt(rank), or alpha / rank"
    )
    with torch.no_grad():
        expected = model(collate(RECORDS))
    save_model(model, load.load_tokenizer(load.locate_model(str(start))), tmp_path / "final")
    merged = AutoModelForCausalLM.from_pretrained(tmp_path / "final", attn_implementation=PACKED_ATTENTION_NAME)
    base = AutoModelForCausalLM.from_pretrained(start, attn_implementation=PACKED_ATTENTION_NAME)
    beside = PeftModel.from_pretrained(base, str(tmp_path / "final" / "adapter"))
    for one in (merged, beside.base_model.model):
        with torch.no_grad():
            torch.testing.assert_close(LanguageModel(one)(collate(RECORDS)), expected, atol=1e-4, rtol=1e-4)
    assert not any("lora" in name for name in load_file(tmp_path / "final" / "model.safetensors"))
    assert all("lora" in name for name in load_file(tmp_path / "final" / "adapter" / "adapter_model.safetensors"))


def test_a_reward_model_with_an_adapter_keeps_its_head(tmp_path: Path) -> None:
    start = tiny.save(tmp_path / "start")
    model, _ = adapted("llama", reward=True)
    with torch.no_grad():
        expected = model(collate(RECORDS))
    save_model(model, load.load_tokenizer(load.locate_model(str(start))), tmp_path / "final")
    classifier = load.load_classifier(load.locate_model(str(tmp_path / "final")))
    with torch.no_grad():
        torch.testing.assert_close(
            RewardModel(classifier, head=classifier.score)(collate(RECORDS)), expected, atol=1e-5, rtol=1e-4
        )


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_in_bf16_a_small_adapter_moves_the_output_as_far_as_in_fp32(kind: str) -> None:
    model, adapter = adapted(kind)
    layer: Any = model.hf.get_submodule("transformer.h.0.mlp.c_fc" if kind == "gpt2" else "model.layers.0.mlp.up_proj")
    x = torch.randn(512, 32)

    def moved(compute: torch.dtype) -> torch.Tensor:
        with torch.no_grad(), torch.autocast("cpu", dtype=torch.bfloat16, enabled=compute == torch.bfloat16):
            layer.lora_B["default"].weight.normal_(std=3e-4, generator=torch.Generator().manual_seed(0))
            on = layer(x).double()
            with adapter.off():
                return on - layer(x).double()

    exact = moved(torch.float32)
    share = (moved(torch.bfloat16) * exact).sum() / exact.square().sum()
    assert abs(share - 1) < 0.02


def test_named_targets_get_the_adapter_and_a_wrong_name_is_refused(tiny_llama: Path, tmp_path: Path) -> None:
    model, _ = adapted("llama", targets=("q_proj", "v_proj"))
    trained = {name.split(".")[-4] for name, p in model.named_parameters() if p.requires_grad}
    assert trained == {"q_proj", "v_proj"}
    with pytest.raises(UserError, match=r"lora\.targets: no layer matches.*q_proj"):
        runs.train(command("sft", tiny_llama, tmp_path / "run", *LORA, "lora.targets=[query]"))


@pytest.mark.parametrize("method", ["sft", "dpo"])
def test_only_adapters_train_and_are_in_the_checkpoint(method: str, tiny_llama: Path, tmp_path: Path) -> None:
    assert runs.train(command(method, tiny_llama, tmp_path / "run", *LORA)) == 0
    held = load_file(sorted((tmp_path / "run" / "checkpoints").glob("step-*"))[-1] / "model.safetensors")
    assert held and all("lora_" in name for name in held)
    start, final = (load_file(path / "model.safetensors") for path in (tiny_llama, tmp_path / "run" / "final"))
    assert start.keys() == final.keys()
    moved = {name for name in start if not torch.equal(start[name], final[name])}
    assert moved == {name for name in start if "proj" in name}


def test_dropout_is_refused_where_it_would_move_the_policy_from_its_reference(tiny_llama: Path, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"lora\.dropout"):
        runs.train(command("dpo", tiny_llama, tmp_path / "run", *LORA, "lora.dropout=0.1"))


def test_peft_finds_the_base_of_a_saved_adapter_from_any_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from peft import AutoPeftModelForCausalLM

    tiny.save(tmp_path / "start")
    monkeypatch.chdir(tmp_path)
    source = load.locate_model("start")
    save_model(open_policy(source, lora=LoraConfig(rank=2)), load.load_tokenizer(source), tmp_path / "final")
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    assert AutoPeftModelForCausalLM.from_pretrained("../final/adapter").peft_config["default"].r == 2


def test_peft_loads_an_adapter_that_was_trained_on_another_one(tmp_path: Path) -> None:
    from peft import AutoPeftModelForCausalLM

    start = tiny.save(tmp_path / "start")
    for seed, output in enumerate(("first", "second")):
        source = load.locate_model(str(start))
        policy = open_policy(source, lora=LoraConfig(rank=2))
        torch.manual_seed(seed)
        with torch.no_grad():
            for name, parameter in policy.named_parameters():
                if "lora_B" in name:
                    parameter.normal_(std=0.2)
        save_model(policy, load.load_tokenizer(source), tmp_path / output)
        start = tmp_path / output / "adapter"
    ids = torch.tensor([[7, 20, 30]])
    with torch.no_grad():
        wanted = AutoModelForCausalLM.from_pretrained(tmp_path / "second")(ids).logits
        torch.testing.assert_close(
            AutoPeftModelForCausalLM.from_pretrained(start).eval()(ids).logits, wanted, atol=1e-4, rtol=0
        )
        torch.testing.assert_close(
            load.load_causal_lm(load.locate_model(str(start)), attention="eager")(ids).logits, wanted, atol=1e-4, rtol=0
        )


@pytest.mark.parametrize("tied", [True, False])
def test_the_language_head_and_the_embeddings_learn_and_are_saved(tied: bool, tmp_path: Path) -> None:
    """As in continued pretraining: the final model, and peft with the starting model, give what was trained."""
    from peft import PeftModel

    load_plain = AutoModelForCausalLM.from_pretrained
    start = tiny.save(tmp_path / "start", "gemma2", tie_word_embeddings=tied)
    source = load.locate_model(str(start))
    policy = open_policy(source, lora=LoraConfig(rank=4, targets=("q_proj", "embed_tokens", "lm_head")))
    with torch.no_grad():
        before = policy(collate(RECORDS))
    optimizer = torch.optim.SGD([p for p in policy.parameters() if p.requires_grad], lr=1.0)
    for _ in range(2):  # in the first step only the half of an adapter that begins at 0 has a gradient
        optimizer.zero_grad()
        policy(collate(RECORDS)).mean().neg().backward()
        optimizer.step()
    moved = {
        name.split(".")[-4 if "lora_B" in name else -3]
        for name, p in policy.named_parameters()
        if "_B" in name and p.abs().max() > 0
    }
    assert moved == {"q_proj", "embed_tokens", "lm_head"}
    with torch.no_grad():
        expected = policy.eval()(collate(RECORDS))
        with policy.backbone.adapter.off():  # type: ignore[union-attr]
            assert torch.equal(policy(collate(RECORDS)), before)
    save_model(policy, load.load_tokenizer(source), tmp_path / "final")
    for one in (
        load_plain(tmp_path / "final"),
        PeftModel.from_pretrained(load_plain(start), str(tmp_path / "final" / "adapter")),
    ):
        with torch.no_grad():
            found = [
                plain_logprobs(one, record.prompt, response) for record in RECORDS for response in record.responses
            ]
        torch.testing.assert_close(torch.cat(found), expected, atol=1e-4, rtol=1e-4)
    assert (expected - before).abs().max() > 1e-2


def test_experts_named_as_targets_are_refused_before_the_training(tmp_path: Path) -> None:
    start = tiny.save(tmp_path / "start", "mixtral", num_local_experts=4, num_experts_per_tok=2)
    for targets in ("[w1,q_proj]", "[w1,w2,w3]"):
        with pytest.raises(UserError, match=r"lora\.targets.*experts"):
            runs.train(command("sft", start, tmp_path / "run", *LORA, f"lora.targets={targets}"))


def test_the_adapter_of_a_model_in_the_cache_keeps_its_base(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As those of smollm2, of .gguf files and of ModelScope: the cache may be emptied at any time."""
    from peft import AutoPeftModelForCausalLM

    monkeypatch.setenv("PREFTUNE_CACHE", str(tmp_path / "cache"))
    source = load.locate_model(str(tiny.save(tmp_path / "cache" / "models" / "one")))
    save_model(open_policy(source, lora=LoraConfig(rank=2)), load.load_tokenizer(source), tmp_path / "final")
    shutil.rmtree(tmp_path / "cache")
    for adapter in (
        tmp_path / "final" / "adapter",
        preftune.export(tmp_path / "final", tmp_path / "alone", to="adapter").path,
    ):
        assert AutoPeftModelForCausalLM.from_pretrained(adapter).peft_config["default"].r == 2
        assert load.locate_model(str(adapter)).base is not None
