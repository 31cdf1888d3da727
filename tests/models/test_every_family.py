"""Each family that people train: saved, merged or exported, plain transformers and peft get the logits of the trained model."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from tokenizers import pre_tokenizers
from transformers import AutoConfig, AutoModelForCausalLM

import preftune
from preftune.data.packing.batch import collate
from preftune.errors import UserError
from preftune.exporting.architectures import ARCHITECTURES
from preftune.models.load import disable_dropout
from preftune.training import offline
from tests import tiny
from tests.models.families import small
from tests.training import runs

ONE_STEP = ("max_steps=1", "lr=1e-2", "data.limit=4", "eval_fraction=0", "eval_every=null")
RECORD = tiny.record(9, (8,), seed=1)
GEMMA = {"sliding_window": 6, "query_pre_attn_scalar": 8}
WINDOWS = {"layer_types": ["sliding_attention", "full_attention"]}
VISION = {
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "image_size": 28,
    "patch_size": 14,
}
KINDS: dict[str, dict[str, Any]] = {
    "llama": {"tie_word_embeddings": True},
    "qwen2": {"tie_word_embeddings": True},
    "qwen3": {"tie_word_embeddings": False},
    "qwen3_moe": {"tie_word_embeddings": False},
    "mixtral": {},
    "mistral": {"sliding_window": None},
    "gemma2": {**GEMMA, "attn_logit_softcapping": 5.0, "final_logit_softcapping": 3.0},
    "gemma3_text": GEMMA,
    "gemma3": {"mm_tokens_per_image": 4, "vision_config": VISION},
    "phi3": {},
    "olmo2": {},
    "granite": {},
    "gpt_oss": WINDOWS,
}


def save(kind: str, folder: Path) -> Path:
    """A random model with its tokenizer."""
    torch.manual_seed(0)
    options = KINDS[kind]
    if kind == "gemma3":
        options = {**options, "text_config": {**small("gemma3_text"), **GEMMA, **WINDOWS}}
    else:
        options = {**small(kind), **options}
    config = AutoConfig.for_model(kind, **options)
    disable_dropout(config)
    model = AutoModelForCausalLM.from_config(config).float()
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            if parameter.ndim >= 2 and "embed" not in name:
                parameter.mul_(3)
    model.save_pretrained(folder)
    tokenizer = tiny.tokenizer()
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.save_pretrained(folder)
    return folder


@torch.no_grad()
def logprobs(model: Any) -> torch.Tensor:
    """[R] log-probabilities of the record's response by the model's own logits."""
    prompt, response = RECORD.prompt.tolist(), RECORD.responses[0].tolist()
    logits = model.eval()(input_ids=torch.tensor([prompt + response]), use_cache=False).logits[0, len(prompt) - 1 : -1]
    return torch.log_softmax(logits.float(), -1).gather(1, torch.tensor(response)[:, None])[:, 0]


@pytest.fixture
def trained(monkeypatch: pytest.MonkeyPatch) -> list[torch.Tensor]:
    """What each model gave at the end of its training, before it was saved."""
    found: list[torch.Tensor] = []
    save_model: Callable[..., None] = offline.save_model

    def remember(model: Any, *arguments: Any) -> None:
        with torch.no_grad():
            found.append(model.eval()(collate([RECORD])))
        save_model(model, *arguments)

    monkeypatch.setattr(offline, "save_model", remember)
    return found


@pytest.mark.long
@pytest.mark.parametrize(
    "lora", [pytest.param((), id="all weights", marks=pytest.mark.slow), pytest.param(runs.LORA, id="LoRA")]
)
@pytest.mark.parametrize("kind", KINDS)
def test_others_read_what_was_trained(
    kind: str, lora: tuple[str, ...], trained: list[torch.Tensor], tmp_path: Path
) -> None:
    start = save(kind, tmp_path / "start")
    load = lambda folder: AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    same = lambda model: torch.testing.assert_close(logprobs(model), trained[-1], atol=2e-4, rtol=1e-4)
    for method in ("sft", "dpo"):
        output = tmp_path / method
        assert runs.train(runs.command(method, start, output, *ONE_STEP, *lora)) == 0
        assert (trained[-1] - logprobs(load(start))).abs().max() > 1e-2
        same(load(output / "final"))
    if lora:
        adapters = load_file(output / "final" / "adapter" / "adapter_model.safetensors")
        assert not [name for name, tensor in adapters.items() if "lora_B" in name and not tensor.any()]
        same(PeftModel.from_pretrained(load(start), str(output / "final" / "adapter")))
        same(load(preftune.export(output / "final" / "adapter", tmp_path / "merged", to="merged").path))
    if kind in ARCHITECTURES or kind == "gemma3":
        file = preftune.export(output, tmp_path / "gguf", quantize="f32").path
        config = AutoConfig.from_pretrained(
            output / "final"
        ).get_text_config()  # transformers reads only a part of it from the file
        known = {} if kind == "mistral" else {"config": config}  # in the file Mistral is a Llama
        same(AutoModelForCausalLM.from_pretrained(file.parent, gguf_file=file.name, dtype=torch.float32, **known))
    else:
        with pytest.raises(UserError, match=r"no GGUF file.*convert_hf_to_gguf\.py"):
            preftune.export(output, tmp_path / "gguf")
