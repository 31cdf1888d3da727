"""Random models with the proportions of real ones: every width is divided by 32, and there are few layers."""

from __future__ import annotations

import itertools
import json
import string
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForSequenceClassification

from tests import tiny

VOCABULARY = 4008
LLAMA = {
    "model_type": "llama",
    "hidden_size": 128,
    "intermediate_size": 448,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 1,
    "max_position_embeddings": 131_072,
}
"""Llama-3.1-8B, with its context window."""
QWEN = LLAMA | {"model_type": "qwen2", "tie_word_embeddings": True}
"""A small Qwen2.5, whose language head is its embedding matrix."""
HYBRID = LLAMA | {
    "model_type": "qwen3_5_text",
    "num_hidden_layers": 4,
    "intermediate_size": 384,
    "head_dim": 32,
    "layer_types": ["linear_attention"] * 3 + ["full_attention"],
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 32,
}
"""Qwen3.5-9B: three layers with linear attention for each with full attention."""


def make_config(shape: dict[str, Any], **changes: Any) -> Any:
    """Return the transformers config of a shape, with the special tokens of `save_tokenizer`."""
    settings = {"vocab_size": VOCABULARY, "bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 2, **shape, **changes}
    return AutoConfig.for_model(settings.pop("model_type"), **settings)


def save_model(folder: Path, shape: dict[str, Any], *, reward: bool = False) -> Path:
    """Save a random language model or `reward` model in bf16, as real ones are published."""
    torch.manual_seed(0)
    if reward:
        model = AutoModelForSequenceClassification.from_config(make_config(shape, num_labels=1))
    else:
        model = AutoModelForCausalLM.from_config(make_config(shape))
    model.bfloat16().save_pretrained(folder)
    save_tokenizer(folder)
    return folder


def save_tokenizer(folder: Path) -> None:
    """Save a tokenizer in which every token of the vocabulary has a text: the bytes, and pairs of characters."""
    tiny.tokenizer().save_pretrained(folder)
    file = folder / "tokenizer.json"
    saved = json.loads(file.read_text())
    vocabulary, merges = saved["model"]["vocab"], saved["model"]["merges"]
    for first, second in itertools.product(string.ascii_letters + string.digits, repeat=2):
        if len(vocabulary) < VOCABULARY and first + second not in vocabulary:
            vocabulary[first + second] = len(vocabulary)
            merges.append([first, second])
    file.write_text(json.dumps(saved))
