"""Shrink an architecture's default config to that of a tiny model which still has every kind of layer.

Head sizes are kept, because rotary embeddings and many assertions depend on them. Windows are longer than the probes
that Preftune runs when it opens a model, and shorter than the sweep's records: a window that is ignored goes unnoticed
by the probes, as it would in a real model, and the sweep finds it.
"""

from __future__ import annotations

import copy
import re
from typing import Any

from transformers import CONFIG_MAPPING, PreTrainedConfig

from tools.conformance.overrides import OVERRIDES

VOCABULARY = 512
WINDOW = 48
HEADS = 2
PATCHES_PER_SIDE = 4

Settings = dict[str, Any]

_DEPTH = ("num_hidden_layers", "num_layers", "n_layer", "n_layers", "depth", "decoder_layers", "num_blocks")
_WIDTH = ("embed_dim", "hidden_size", "d_model", "n_embd", "emb_dim", "hidden_dim", "dim")
_HEAD_COUNT = ("num_attention_heads", "num_heads", "n_head", "n_heads", "decoder_attention_heads", "attention_heads")
_LIMITS = {
    r".*vocab_size.*": VOCABULARY,
    r"index(er)?_(n|num)_heads": 32,  # with few heads, many keys tie at a score of 0, and top-k is arbitrary
    r".*(intermediate|ffn|mlp|inner|d_ff|dff|expert_hidden).*(size|dim)\w*|d_ff|dff|n_inner|d_inner": 32,
    r"(num|n|moe_num)_(local_|routed_)?experts|zero_expert_num": 4,
    r"num_experts_per_tok(en)?|moe_top_?k|moe_k|top_k_experts|num_selected_experts|experts_per_token": 2,
    r"n_groups?|topk_group|num_expert_groups?|mamba_n_?groups|first_k_dense_replace|num_dense_layers|o_groups": 1,
    r"\w*lora_rank|\w*_rank|hidden_size_per_layer_input": 16,
    r"(\w*_)?(d_state|state_size)|(mamba_)?chunk_size|linear_(key|value)_head_dim": 16,
    r"sliding_window(_size)?|attention_chunk_size|(attention_)?window_size|index_topk|keep_window_size": WINDOW,
    r"(\w+_)?(num|n)_\w*heads?|\w+_attention_heads": HEADS,
    r"encoder_layers": 2,
    r"\w+_(num_)?(hidden_layers|depth)|num_global_layers": 1,
    r"num_kv_shared_layers": 0,
}
"""The largest value of each integer setting whose name matches."""
_TEXT_WIDTH = re.compile(r"out_hidden_size|text_hidden_size|projection_dim|output_dim|llm_hidden_size|out_dim")
"""Settings of an encoder or projector that give the width of the language model."""


def make_tiny_config(model_type: str) -> PreTrainedConfig:
    """Return the config of a tiny model of this type. Raises whatever transformers raises for invalid settings."""
    config_class = CONFIG_MAPPING[model_type]
    overrides = copy.deepcopy(OVERRIDES.get(model_type, {}))
    default = config_class(**overrides.pop("defaults", {}))
    text = default.get_text_config()
    text_width = _shrink(text, 0, is_text=True).get("hidden_size", 0)
    settings = _shrink(default, text_width, is_text=text is default, text=text)
    _merge(settings, overrides)
    settings.pop("model_type", None)
    return config_class(**settings)


def _merge(settings: Settings, overrides: Settings) -> None:
    for name, value in overrides.items():
        if isinstance(value, dict) and isinstance(settings.get(name), dict):
            _merge(settings[name], value)
        else:
            settings[name] = value


def _find_setting(settings: Settings, names: tuple[str, ...]) -> str | None:
    return next((name for name in names if type(settings.get(name)) is int), None)


def _shrink(config: PreTrainedConfig, text_width: int, *, is_text: bool, text: Any = None) -> Settings:
    """Return the shrunken settings of a config and its sub-configs."""
    original = config.to_dict()
    settings = {name: value for name, value in original.items() if not name.startswith("_")}
    for name, value in original.items():
        if isinstance(getattr(config, "__dict__", {}).get(name), PreTrainedConfig):
            part = getattr(config, name)
            settings[name] = _shrink(part, text_width, is_text=part is text, text=text)
        elif type(value) is int:
            settings[name] = _limit(name, value, is_text)
    _shrink_width(settings, original)
    _shrink_depth(settings, original, is_text)
    if not is_text and type(original.get("image_size")) is int and type(original.get("patch_size")) is int:
        settings["image_size"] = PATCHES_PER_SIDE * original["patch_size"]
    if not is_text and text_width:
        settings |= {name: text_width for name in original if _TEXT_WIDTH.fullmatch(name)}
    for name, token in (("pad_token_id", 0), ("bos_token_id", 1), ("eos_token_id", 2)):
        if is_text or original.get(name) is not None:
            settings[name] = token
    large_ids = [name for name, value in settings.items() if re.search("_(id|index)$", name) and type(value) is int]
    for offset, name in enumerate(name for name in large_ids if settings[name] >= VOCABULARY):
        settings[name] = VOCABULARY - 1 - offset
    if is_text:
        _merge(settings, copy.deepcopy(OVERRIDES.get(config.model_type, {})))
        settings.pop("defaults", None)
    return settings


def _limit(name: str, value: int, is_text: bool) -> int:
    if name == "vocab_size" and is_text:
        return VOCABULARY
    if "window" in name and not is_text:
        return value
    return next((min(value, limit) for pattern, limit in _LIMITS.items() if re.fullmatch(pattern, name)), value)


def _shrink_width(settings: Settings, original: Settings) -> None:
    """Set the width to that of two heads, and scale the sizes that were multiples of the width."""
    width_name = _find_setting(original, _WIDTH)
    if width_name is None:
        return
    width = original[width_name]
    heads_name = _find_setting(original, _HEAD_COUNT)
    new_width = 64
    if heads_name and original[heads_name]:
        head_size = width // original[heads_name]
        if original.get("head_dim") in (None, head_size) and "kv_lora_rank" not in original:
            new_width = settings[heads_name] * head_size
    for name, value in original.items():
        is_size = type(value) is int and re.search("size|dim|embd|d_model|width|channels|d_ssm", name)
        is_other = re.search("vocab|head|window|image|patch|chunk|position", name)
        if is_size and not is_other and settings[name] == value and value in (width, 2 * width, 4 * width):
            settings[name] = value // width * new_width
    grouped = original.get("num_key_value_heads") not in (None, original.get("num_attention_heads"))
    if grouped:
        settings["num_key_value_heads"] = 1
    for heads, size in (("mamba_n_heads", "mamba_d_head"), ("mamba_num_heads", "mamba_head_dim")):
        if heads in original:
            settings[size] = original.get("mamba_expand", 2) * new_width // settings[heads]


def _shrink_depth(settings: Settings, original: Settings, is_text: bool) -> None:
    """Keep the first layer of each kind, and at least two layers of a language model."""
    depth_name = _find_setting(original, _DEPTH)
    if depth_name is None:
        return
    depth = original[depth_name]
    per_layer = {name: value for name, value in original.items() if isinstance(value, list) and len(value) == depth}
    kinds = [repr([values[layer] for values in per_layer.values()]) for layer in range(depth)]
    kept = sorted({kinds.index(kind) for kind in kinds})[:4]
    if len(kept) == 1 and depth > 1 and is_text:
        kept.append(1)
    settings |= {name: len(kept) for name in _DEPTH if original.get(name) == depth}
    for name, values in per_layer.items():
        chosen = [values[layer] for layer in kept]
        settings[name] = [_limit(name, value, is_text) if type(value) is int else value for value in chosen]
    if isinstance(original.get("per_layer_config"), dict):
        by_layer = {int(layer): values for layer, values in original["per_layer_config"].items()}
        settings["per_layer_config"] = {
            new: {
                name: _limit(name, value, is_text) if type(value) is int else value
                for name, value in by_layer[old].items()
            }
            for new, old in enumerate(kept)
            if old in by_layer
        }
    for name, value in original.items():
        is_layer_list = isinstance(value, list) and re.search("index|indices|idx|layers|layer_ids", name)
        if is_layer_list and name not in per_layer and value and all(type(layer) is int for layer in value):
            settings[name] = [len(kept) - 1]
