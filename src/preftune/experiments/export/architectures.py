"""What llama.cpp must know about a model: its name there, its shape, and which weights it stores in another way than transformers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from transformers.modeling_rope_utils import ROPE_INIT_FUNCTIONS

from preftune.errors import UserError
from preftune.language import t


@dataclass(frozen=True)
class Architecture:
    """How llama.cpp reads models of one type."""

    name: str
    activation: str = "silu"
    pairs: bool = False
    """It turns neighbouring dimensions of queries and keys together, where transformers turns dimension i with i + half."""
    norms_from_zero: bool = False
    """transformers stores the weights of norms minus one."""
    windows: bool = False
    """It knows layers that see only the last tokens. Others get a context as long as this window."""


_GEMMA: dict[str, Any] = {"activation": "gelu_pytorch_tanh", "norms_from_zero": True}
ARCHITECTURES: Mapping[str, Architecture] = {
    "llama": Architecture("llama", pairs=True),
    "mistral": Architecture("llama", pairs=True),
    "qwen2": Architecture("qwen2"),
    "qwen3": Architecture("qwen3"),
    "gemma": Architecture("gemma", **_GEMMA),
    "gemma2": Architecture("gemma2", **_GEMMA, windows=True),
    "gemma3_text": Architecture("gemma3", **_GEMMA, windows=True),
    "phi3": Architecture("phi3"),
}
"""By `model_type` of transformers."""
_YARN = {"attention_factor": None, "mscale": None, "beta_fast": 32, "beta_slow": 1, "truncate": True}
"""How llama.cpp scales positions with YaRN."""


def architecture(config: Any, model: str) -> Architecture:
    """The architecture of a model with this config. Raises UserError for one that would answer otherwise in llama.cpp."""
    kind = config.model_type
    if kind not in ARCHITECTURES:
        raise refusal(t("Preftune writes no GGUF file for models of type {kind}", kind), model)
    known = ARCHITECTURES[kind]
    activation = getattr(config, "hidden_activation", None) or config.hidden_act
    rope = whole_text_rope(config)
    scale = getattr(config, "query_pre_attn_scalar", None)
    kinds = {"default", "linear", "yarn", *(["llama3"] if known.pairs else ["longrope"] if kind == "phi3" else [])}
    if activation != known.activation:
        raise refusal(t("llama.cpp has no {kind} with the activation {activation}", kind, activation), model)
    if rope["rope_type"] not in kinds:
        raise refusal(
            t("Preftune writes no GGUF file for {kind} with positions of type {type}", kind, rope["rope_type"]), model
        )
    if changed := [
        name for name, usual in _YARN.items() if rope["rope_type"] == "yarn" and rope.get(name) not in (None, usual)
    ]:
        raise refusal(t("the positions of this {kind} have their own {changed}", kind, changed[0]), model)
    if scale is not None and scale != config.head_dim:
        raise refusal(t("the attention of this {kind} is scaled by {scale}", kind, scale), model)
    if kind == "gemma2" and not (config.attn_logit_softcapping and config.final_logit_softcapping):
        raise refusal("llama.cpp caps the logits of every gemma2, and this one has none capped", model)
    if known.name != "llama" and getattr(config, "attention_bias", False):
        raise refusal(t("llama.cpp has no {kind} with biases in its attention", kind), model)
    return known


def refusal(what: str, model: str) -> UserError:
    """The error for a model that only llama.cpp's own converter can write."""
    fix = "llama.cpp's own converter may: `python convert_hf_to_gguf.py FOLDER`, with the folder that `--to merged` writes."
    return UserError(what, where=model, fix=fix)


def whole_text_rope(config: Any) -> dict[str, Any]:
    """The settings of the rotary positions in layers that see the whole text."""
    rope = config.rope_parameters
    return dict(rope.get("full_attention", rope))


def describe(writer: Any, config: Any, known: Architecture) -> None:
    """Write the model's shape to a `gguf.GGUFWriter`."""
    import gguf

    heads, rope = config.num_attention_heads, whole_text_rope(config)
    width = getattr(config, "head_dim", None) or config.hidden_size // heads
    kinds = getattr(config, "layer_types", None) or []
    window = getattr(config, "sliding_window", None) if not kinds or "sliding_attention" in kinds else None
    context = config.max_position_embeddings
    writer.add_context_length(context if known.windows or not window else min(window, context))
    writer.add_vocab_size(config.vocab_size)
    writer.add_embedding_length(config.hidden_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(heads)
    writer.add_head_count_kv(config.num_key_value_heads or heads)
    writer.add_key_length(width)
    writer.add_value_length(width)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_rope_dimension_count(int(width * rope.get("partial_rotary_factor", 1.0)))
    writer.add_rope_freq_base(rope["rope_theta"])
    if rope["rope_type"] in ("linear", "yarn", "longrope"):
        writer.add_rope_scaling_type(gguf.RopeScalingType(rope["rope_type"]))
        writer.add_rope_scaling_orig_ctx_len(
            rope.get("original_max_position_embeddings") or int(context / rope["factor"])
        )
        if rope["rope_type"] == "longrope":
            writer.add_rope_scaling_attn_factors(ROPE_INIT_FUNCTIONS["longrope"](config, torch.device("cpu"))[1])
        else:
            writer.add_rope_scaling_factor(rope["factor"])
    if known.windows:
        writer.add_sliding_window(window or 0)
        writer.add_sliding_window_pattern([kind == "sliding_attention" for kind in kinds])
    if near := config.rope_parameters.get("sliding_attention"):
        writer.add_rope_freq_base_swa(near["rope_theta"])
    if limit := getattr(config, "attn_logit_softcapping", None):
        writer.add_attn_logit_softcapping(limit)
    if limit := getattr(config, "final_logit_softcapping", None):
        writer.add_final_logit_softcapping(limit)


def as_stored(name: str, tensor: Tensor, config: Any, known: Architecture) -> Tensor:
    """A weight of transformers, by its name there, as llama.cpp stores it."""
    if known.norms_from_zero and name.endswith("norm.weight"):
        return tensor.float() + 1
    layer = name.rpartition(".")[0]
    if known.pairs and layer.endswith(("q_proj", "k_proj")):
        heads = (
            config.num_attention_heads
            if layer.endswith("q_proj")
            else config.num_key_value_heads or config.num_attention_heads
        )
        return tensor.unflatten(0, (heads, 2, -1)).transpose(1, 2).reshape(tensor.shape)
    return tensor


def frequency_factors(config: Any) -> dict[str, Tensor]:
    """What llama.cpp divides rotary frequencies by, as tensors of the file, for models that were made fit for long texts."""
    rope = whole_text_rope(config)
    if rope["rope_type"] == "longrope":
        return {
            f"rope_factors_{length}.weight": torch.tensor(rope[f"{length}_factor"], dtype=torch.float32)
            for length in ("long", "short")
        }
    if rope["rope_type"] != "llama3":
        return {}
    scaled, _ = ROPE_INIT_FUNCTIONS["llama3"](config, torch.device("cpu"))
    steps = torch.arange(len(scaled)) / len(scaled)
    return {"rope_freqs.weight": 1 / (rope["rope_theta"] ** steps * scaled)}
