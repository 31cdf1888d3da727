"""Model architectures supported for GGUF export: their llama.cpp names, hyperparameters and weight layouts."""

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
class GgufArchitecture:
    """How llama.cpp reads models of one type."""

    name: str
    activation: str = "silu"
    pairs: bool = False
    """RoPE is interleaved: llama.cpp rotates adjacent query and key dimensions, transformers i with i + half."""
    norms_from_zero: bool = False
    """transformers stores the norm weights minus one."""
    windows: bool = False
    """llama.cpp supports its sliding-window layers. Otherwise the context length is limited to the window."""


_GEMMA: dict[str, Any] = {"activation": "gelu_pytorch_tanh", "norms_from_zero": True}
ARCHITECTURES: Mapping[str, GgufArchitecture] = {
    "llama": GgufArchitecture("llama", pairs=True),
    "mistral": GgufArchitecture("llama", pairs=True),
    "qwen2": GgufArchitecture("qwen2"),
    "qwen3": GgufArchitecture("qwen3"),
    "gemma": GgufArchitecture("gemma", **_GEMMA),
    "gemma2": GgufArchitecture("gemma2", **_GEMMA, windows=True),
    "gemma3_text": GgufArchitecture("gemma3", **_GEMMA, windows=True),
    "phi3": GgufArchitecture("phi3"),
}
"""By `model_type` of transformers."""
_YARN_DEFAULTS = {"attention_factor": None, "mscale": None, "beta_fast": 32, "beta_slow": 1, "truncate": True}
"""The YaRN parameters that llama.cpp assumes."""


def get_gguf_architecture(config: Any, model: str) -> GgufArchitecture:
    """Return the GGUF architecture for a config. Raises UserError if the model would behave differently there."""
    kind = config.model_type
    if kind not in ARCHITECTURES:
        raise refusal(t("Preftune writes no GGUF file for models of type {kind}", kind), model)
    spec = ARCHITECTURES[kind]
    activation = getattr(config, "hidden_activation", None) or config.hidden_act
    rope = get_full_attention_rope(config)
    scale = getattr(config, "query_pre_attn_scalar", None)
    rope_types = {"default", "linear", "yarn"}
    if spec.pairs:
        rope_types.add("llama3")
    elif kind == "phi3":
        rope_types.add("longrope")
    if activation != spec.activation:
        raise refusal(t("llama.cpp has no {kind} with the activation {activation}", kind, activation), model)
    if rope["rope_type"] not in rope_types:
        raise refusal(
            t("Preftune writes no GGUF file for {kind} with positions of type {type}", kind, rope["rope_type"]), model
        )
    changed = [name for name, default in _YARN_DEFAULTS.items() if rope.get(name) not in (None, default)]
    if rope["rope_type"] == "yarn" and changed:
        raise refusal(t("the position embeddings of this {kind} have a non-default {changed}", kind, changed[0]), model)
    if scale is not None and scale != config.head_dim:
        raise refusal(t("the attention of this {kind} is scaled by {scale}", kind, scale), model)
    if kind == "gemma2" and not (config.attn_logit_softcapping and config.final_logit_softcapping):
        raise refusal("llama.cpp caps the logits of every gemma2, and this one has none capped", model)
    if spec.name != "llama" and getattr(config, "attention_bias", False):
        raise refusal(t("llama.cpp has no {kind} with biases in its attention", kind), model)
    return spec


def refusal(what: str, model: str) -> UserError:
    """Build the error for a model that only llama.cpp's converter may be able to export."""
    fix = (
        "llama.cpp's own converter may: `python convert_hf_to_gguf.py FOLDER`, "
        "with the folder that `--to merged` writes."
    )
    return UserError(what, where=model, fix=fix)


def get_full_attention_rope(config: Any) -> dict[str, Any]:
    """Return the RoPE parameters of the full-attention layers."""
    rope = config.rope_parameters
    return dict(rope.get("full_attention", rope))


def write_hyperparameters(writer: Any, config: Any, known: GgufArchitecture) -> None:
    """Write the model's hyperparameters to a `gguf.GGUFWriter`."""
    import gguf

    heads = config.num_attention_heads
    rope = get_full_attention_rope(config)
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // heads
    layer_types = getattr(config, "layer_types", None) or []
    window = None
    if not layer_types or "sliding_attention" in layer_types:
        window = getattr(config, "sliding_window", None)
    context = config.max_position_embeddings
    if window and not known.windows:
        writer.add_context_length(min(window, context))
    else:
        writer.add_context_length(context)
    writer.add_vocab_size(config.vocab_size)
    writer.add_embedding_length(config.hidden_size)
    writer.add_block_count(config.num_hidden_layers)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(heads)
    writer.add_head_count_kv(config.num_key_value_heads or heads)
    writer.add_key_length(head_dim)
    writer.add_value_length(head_dim)
    writer.add_layer_norm_rms_eps(config.rms_norm_eps)
    writer.add_rope_dimension_count(int(head_dim * rope.get("partial_rotary_factor", 1.0)))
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
        writer.add_sliding_window_pattern([layer_type == "sliding_attention" for layer_type in layer_types])
    sliding_rope = config.rope_parameters.get("sliding_attention")
    if sliding_rope:
        writer.add_rope_freq_base_swa(sliding_rope["rope_theta"])
    if getattr(config, "attn_logit_softcapping", None):
        writer.add_attn_logit_softcapping(config.attn_logit_softcapping)
    if getattr(config, "final_logit_softcapping", None):
        writer.add_final_logit_softcapping(config.final_logit_softcapping)


def convert_weight_layout(name: str, tensor: Tensor, config: Any, known: GgufArchitecture) -> Tensor:
    """Convert the transformers weight `name` to the layout that llama.cpp expects."""
    if known.norms_from_zero and name.endswith("norm.weight"):
        return tensor.float() + 1
    layer = name.rpartition(".")[0]
    if known.pairs and layer.endswith(("q_proj", "k_proj")):
        heads = config.num_attention_heads
        if layer.endswith("k_proj"):
            heads = config.num_key_value_heads or heads
        return tensor.unflatten(0, (heads, 2, -1)).transpose(1, 2).reshape(tensor.shape)
    return tensor


def compute_rope_factors(config: Any) -> dict[str, Tensor]:
    """Return the tensors by which llama.cpp divides the RoPE frequencies of long-context (LongRoPE, Llama 3) models."""
    rope = get_full_attention_rope(config)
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
