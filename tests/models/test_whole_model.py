"""What goes in comes out: the architecture, every tensor, adapters of other tools and releases, and images."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import peft
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForSequenceClassification

from preftune.data.packing.batch import collate
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.models import load
from preftune.models.architecture import disable_dropout, restore_dropout
from preftune.models.open import open_policy, open_reward_model
from preftune.models.save import save_model
from preftune.models.unused_tensors import list_tensor_files
from preftune.models.vision import verify_image_packing
from preftune.training import setup
from tests import tiny, tiny_images
from tests.training import runs
from tools.conformance.build import build_model
from tools.conformance.checks import compute_plain_logprobs, load_plain

RECORDS = [tiny.record(9, (5, 8), seed=1, vocab=250)]


@pytest.fixture(scope="module")
def qwen(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Qwen3.5 as published: `AutoModelForCausalLM` opens only a part of it."""
    folder = tmp_path_factory.mktemp("qwen")
    assert not build_model("qwen3_5", folder)
    return folder / "model"


def open_and_save(start: Path, saved: Path) -> Any:
    source = load.locate_model(str(start))
    policy = open_policy(source)
    save_model(policy, load.load_tokenizer(source), saved)
    return policy


def read_tensors(folder: Path) -> dict[str, torch.Tensor]:
    files = set(list_tensor_files(folder).values())
    return {name: tensor for file in files for name, tensor in load_file(folder / file).items()}


def add_tensors(folder: Path, tensors: dict[str, torch.Tensor]) -> None:
    save_file(load_file(folder / "model.safetensors") | tensors, folder / "model.safetensors", {"format": "pt"})


@torch.no_grad()
def assert_same_logprobs(ours: Any, theirs: Any) -> None:
    expected = compute_plain_logprobs(theirs.eval(), RECORDS)
    torch.testing.assert_close(ours(collate(RECORDS)), expected, atol=2e-4, rtol=1e-4)


def test_tensors_that_transformers_does_not_load_are_saved_unchanged_twice_in_a_row(qwen: Path, tmp_path: Path) -> None:
    start = Path(shutil.copytree(qwen, tmp_path / "start"))
    ignored_and_unexpected = {"mtp.fc.weight": torch.randn(3, 2).bfloat16(), "draft.bias": torch.randn(4)}
    add_tensors(start, ignored_and_unexpected)
    open_and_save(start, tmp_path / "first")
    policy = open_and_save(tmp_path / "first", tmp_path / "second")
    torch.testing.assert_close(read_tensors(tmp_path / "second"), read_tensors(start), atol=0, rtol=0)
    assert_same_logprobs(policy, load_plain(tmp_path / "second"))


def test_masks_of_old_checkpoints_are_not_copied(tmp_path: Path) -> None:
    start = tiny.save(tmp_path / "start", "gpt2")
    add_tensors(start, {"transformer.h.0.attn.bias": torch.ones(1, 1, 4, 4)})
    open_and_save(start, tmp_path / "saved")
    assert set(list_tensor_files(tmp_path / "saved").values()) == {"model.safetensors"}


def test_mxfp4_experts_are_trained_and_saved_as_plain_tensors(tmp_path: Path) -> None:
    build_model("gpt_oss", tmp_path)
    start = tmp_path / "model"
    tensors = load_file(start / "model.safetensors")
    for name in [name for name in tensors if name.endswith(("experts.gate_up_proj", "experts.down_proj"))]:
        experts, inputs, outputs = tensors.pop(name).shape
        tensors[f"{name}_blocks"] = torch.full((experts, outputs, inputs // 32, 16), 0x22, dtype=torch.uint8)  # 1.0
        tensors[f"{name}_scales"] = torch.full((experts, outputs, inputs // 32), 127 - 5, dtype=torch.uint8)
    save_file(tensors, start / "model.safetensors", {"format": "pt"})
    config = json.loads((start / "config.json").read_text())
    (start / "config.json").write_text(json.dumps(config | {"quantization_config": {"quant_method": "mxfp4"}}))
    policy = open_and_save(start, tmp_path / "saved")
    policy(collate(RECORDS)).sum().backward()
    assert policy.hf.model.layers[0].mlp.experts.down_proj.grad.any()
    assert (read_tensors(tmp_path / "saved")["model.layers.0.mlp.experts.down_proj"] == 2**-5).all()
    assert_same_logprobs(policy, load_plain(tmp_path / "saved"))


def test_dropout_is_off_in_every_part_and_restored_for_saving() -> None:
    config = AutoConfig.for_model("llava", text_config={"model_type": "llama", "attention_dropout": 0.25})
    rates = disable_dropout(config)
    assert config.text_config.attention_dropout == 0
    restore_dropout(config, rates)
    assert config.text_config.attention_dropout == 0.25


@pytest.mark.parametrize("options", [{}, {"modules_to_save": ["lm_head"]}], ids=["layers", "with the head"])
def test_an_adapter_of_the_text_only_class_is_merged_into_the_whole_model(
    qwen: Path, options: dict[str, Any], tmp_path: Path
) -> None:
    config = peft.LoraConfig(r=2, target_modules=["q_proj", "up_proj"], init_lora_weights=False, **options)
    adapted = peft.get_peft_model(AutoModelForCausalLM.from_pretrained(qwen), config)
    with torch.no_grad():
        for parameter in adapted.parameters():
            parameter.mul_(1.5 if parameter.requires_grad else 1)
    adapted.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    assert_same_logprobs(open_and_save(tmp_path / "adapter", tmp_path / "merged"), adapted)
    assert list_tensor_files(tmp_path / "merged") == list_tensor_files(qwen)
    assert_same_logprobs(open_policy(str(tmp_path / "merged")), adapted)


def test_an_adapter_from_before_peft_targeted_experts_by_their_last_name_is_merged(tmp_path: Path) -> None:
    build_model("deepseek_v3", tmp_path)
    plain = load_plain(tmp_path / "model")
    linear = [name for name, _ in plain.named_modules() if name.endswith("down_proj")]
    adapted = peft.get_peft_model(plain, peft.LoraConfig(r=2, target_modules=linear, init_lora_weights=False))
    adapted.peft_config["default"].target_modules = {"down_proj"}
    adapted.save_pretrained(tmp_path / "adapter")
    assert_same_logprobs(open_policy(str(tmp_path / "adapter")), adapted)


def test_a_reward_model_on_qwen_is_read_by_transformers(qwen: Path, tmp_path: Path) -> None:
    reward = open_reward_model(str(qwen), new_head="random")
    save_model(reward, load.load_tokenizer(load.locate_model(str(qwen))), tmp_path / "reward")
    plain = AutoModelForSequenceClassification.from_pretrained(tmp_path / "reward")
    ids = torch.tensor([[*RECORDS[0].prompt, *RECORDS[0].responses[0]]])
    with torch.no_grad():
        scores = reward(collate(RECORDS))
        torch.testing.assert_close(plain(input_ids=ids).logits[0, 0], scores[0, 0], atol=1e-4, rtol=1e-4)
        torch.testing.assert_close(open_reward_model(str(tmp_path / "reward"))(collate(RECORDS)), scores)


@pytest.mark.long
@pytest.mark.parametrize("lora", [(), runs.LORA], ids=["all weights", "LoRA"])
def test_a_run_that_began_with_the_text_only_class_is_resumed_with_it(
    qwen: Path, lora: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    words = runs.command("sft", qwen, tmp_path / "run", "data.limit=12", *lora)
    locate = setup.locate_model_and_tokenizer

    def locate_as_before(*arguments: Any) -> tuple[Any, Any]:
        source, tokenizer = locate(*arguments)
        return replace(source, text_only=True), tokenizer

    with monkeypatch.context() as earlier:
        earlier.setattr(setup, "locate_model_and_tokenizer", locate_as_before)
        runs.train([*words, "max_steps=1"])
    runs.train([*words, "max_steps=2"])
    assert runs.rows(tmp_path / "run")[-1]["step"] == 2
    assert AutoConfig.from_pretrained(tmp_path / "run" / "final").architectures == ["Qwen3_5ForCausalLM"]


def test_a_model_that_ignores_the_pixels_stops_the_run(qwen: Path) -> None:
    source = load.locate_model(str(qwen))
    prompt = [Message("user", "<image>What is it?", {"images": (str(qwen.parent / "red.png"),)})]
    images = load.load_tokenizer(source).encode_prompt(prompt).images
    backbone = open_policy(replace(source, text_only=True)).backbone
    for _ in range(2):  # a server goes on after an error
        with pytest.raises(UserError, match="the images do not reach Qwen3_5ForCausalLM"):
            verify_image_packing(backbone, [images])
    with pytest.raises(UserError, match="restart=true"):
        load.load_tokenizer(replace(source, text_only=True)).encode_prompt(prompt)


@pytest.mark.parametrize("kind", tiny_images.FAMILIES)
def test_a_chat_template_that_leaves_out_images_stops_the_run(kind: str, tmp_path: Path) -> None:
    template = tmp_path / "blind.jinja"
    template.write_text(tiny_images.PARTS.replace("IMAGE", ""))
    source = load.locate_model(str(tiny_images.save(tmp_path / "model", kind)))
    prompt = [Message("user", "<image>What is it?", {"images": (tiny_images.picture(tmp_path / "a.png", "red"),)})]
    with pytest.raises(UserError, match="must write each image"):
        load.load_tokenizer(source, chat_template=str(template)).encode_prompt(prompt)
