"""Which transformers class opens a checkpoint, and how its config is adapted for training."""

from __future__ import annotations

import re
from typing import Any

from transformers import (
    MODEL_FOR_CAUSAL_LM_MAPPING,
    MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING,
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    PreTrainedConfig,
)

from preftune.errors import UserError
from preftune.language import t

_DROPOUT_SETTING = re.compile("dropout|pdrop|layerdrop|drop_path")
_DEQUANTIZED_METHODS = ("mxfp4", "fp8")
"""Formats of published weights that have no backward pass, and that transformers can dequantize while loading."""


_NONCONFORMING_TYPES = ("kolibri1_1",)
"""Architectures that fail the conformance sweep on records longer than the probes at opening, for an unknown reason."""


def require_conforming_architecture(config: Any, where: str) -> None:
    """Raise UserError for an architecture that is known to give wrong results."""
    if config.model_type in _NONCONFORMING_TYPES:
        what = t("{type} is not supported: on long texts its results differ from transformers'", config.model_type)
        raise UserError(what, where=where, fix="Use one of the supported models.")


def get_language_model_class(config: Any) -> Any:
    """Return the auto class that loads the whole of a language model or vision-language model with this config."""
    if type(config) not in MODEL_FOR_CAUSAL_LM_MAPPING:
        return AutoModelForImageTextToText
    if not has_text_only_class(config):
        return AutoModelForCausalLM
    text_only_class: Any = MODEL_FOR_CAUSAL_LM_MAPPING[type(config)]
    if text_only_class.__name__ in (config.architectures or ()):
        return AutoModelForCausalLM  # the files hold only the language model
    return AutoModelForImageTextToText


def has_text_only_class(config: Any) -> bool:
    """Return whether `AutoModelForCausalLM` would open only a part of this vision-language model, as with Qwen3.5."""
    text_class = MODEL_FOR_CAUSAL_LM_MAPPING.get(type(config), None)
    whole_class = MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING.get(type(config), None)
    return text_class is not None and whole_class is not None and text_class is not whole_class


def get_text_only_config(config: Any) -> Any:
    """Return the config of a vision-language model's language model, with the settings that describe the files."""
    text = config.get_text_config()
    text.dtype = config.dtype
    if getattr(config, "quantization_config", None):
        text.quantization_config = config.quantization_config
    return text


def disable_dropout(config: Any) -> dict[str, Any]:
    """Set every dropout rate in a config and its sub-configs to 0. Returns the previous rates by dotted name."""
    previous = {}
    for key, value in config.to_dict().items():
        if isinstance(value, float) and value and _DROPOUT_SETTING.search(key):
            previous[key] = value
            setattr(config, key, 0.0)
        elif isinstance(vars(config).get(key), PreTrainedConfig):
            previous |= {f"{key}.{name}": rate for name, rate in disable_dropout(getattr(config, key)).items()}
    return previous


def restore_dropout(config: Any, rates: dict[str, Any]) -> None:
    """Set the rates that `disable_dropout` returned."""
    for dotted_name, rate in rates.items():
        *parents, name = dotted_name.split(".")
        part = config
        for parent in parents:
            part = getattr(part, parent)
        setattr(part, name, rate)


def count_kv_values_per_token(config: Any) -> int:
    """Return how many numbers a KV cache holds for each token. Head sizes may differ by layer, as in Gemma 4."""
    text = config.get_text_config()
    layers = text.per_layer_config if getattr(text, "is_heterogeneous", False) else [text] * text.num_hidden_layers
    total = 0
    for layer in layers:
        heads = getattr(layer, "num_key_value_heads", None) or layer.num_attention_heads
        head_dim = getattr(layer, "head_dim", None) or layer.hidden_size // layer.num_attention_heads
        key_dim = getattr(layer, "qk_head_dim", None) or head_dim
        value_dim = getattr(layer, "v_head_dim", None) or head_dim
        total += heads * (key_dim + value_dim)
    return total


def request_dequantization(config: Any) -> None:
    """Make transformers load MXFP4 (gpt-oss) or FP8 weights as plain tensors, which can be trained."""
    settings = getattr(config, "quantization_config", None)
    if isinstance(settings, dict) and settings.get("quant_method") in _DEQUANTIZED_METHODS:
        settings["dequantize"] = True
