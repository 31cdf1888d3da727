"""Tiny configs of the text families of transformers."""

from __future__ import annotations

from typing import Any

from transformers import AutoConfig

SIZES: dict[str, Any] = {
    "vocab_size": 320, "bos_token_id": 1, "eos_token_id": 2, "pad_token_id": 0, "max_position_embeddings": 256, "n_positions": 256,
    "hidden_size": 32, "intermediate_size": 64, "n_embd": 32, "d_model": 32, "embedding_size": 32, "ffn_dim": 64, "word_embed_proj_dim": 32,
    "num_hidden_layers": 2, "n_layer": 2, "n_layers": 2, "num_layers": 2, "head_dim": 8, "rotary_dim": 4,
    "num_attention_heads": 4, "num_key_value_heads": 2, "n_head": 4, "n_heads": 4, "num_heads": 4,
    "num_experts": 4, "num_local_experts": 4, "n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16,
    "shared_expert_intermediate_size": 16, "n_shared_experts": 1, "num_shared_experts": 1, "n_group": 1, "topk_group": 1,
    "first_k_dense_replace": 1, "q_lora_rank": 8, "kv_lora_rank": 8, "qk_rope_head_dim": 8, "qk_nope_head_dim": 8, "v_head_dim": 8,
    "linear_num_value_heads": 4, "linear_num_key_heads": 2, "linear_key_head_dim": 8, "linear_value_head_dim": 8,
    "mamba_n_heads": 4, "mamba_d_head": 16, "mamba_d_state": 8, "mamba_n_groups": 1, "mamba_num_heads": 4, "mamba_head_dim": 16,
    "ssm_state_size": 8, "state_size": 8, "n_groups": 1, "time_step_rank": 4, "attention_hidden_size": 32,
}  # fmt: skip
"""What makes a config small, by whatever name it has."""
LINEAR = {"layer_types": ["linear_attention", "full_attention"]}
CONVOLUTION = {"layer_types": ["conv", "full_attention"]}

FAMILIES: dict[str, dict[str, Any]] = {
    # attention
    "apertus": {}, "cohere2": {}, "ernie4_5": {}, "glm4_moe": {}, "gpt_bigcode": {}, "gpt_oss": {}, "gptj": {}, "granite": {},
    "hyperclovax": {}, "llama4_text": {}, "bloom": {},
    # recurrent, and hybrids of both
    "bamba": {"attn_layer_indices": [1]}, "falcon_mamba": {}, "granitemoehybrid": {"layer_types": ["mamba", "attention"]},
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1}, "lfm2": CONVOLUTION, "mamba": {}, "mamba2": {"head_dim": 16},
    "nemotron_h": {"layers_block_type": ["mamba", "attention"]}, "olmo_hybrid": LINEAR, "qwen3_5_text": LINEAR, "qwen3_next": LINEAR,
    "rwkv": {}, "zamba2": {"layers_block_type": ["mamba", "hybrid"], "attention_hidden_size": 64},
}  # fmt: skip
"""Each family that no other test has, with the settings that only it needs."""


def small(kind: str) -> dict[str, Any]:
    """The settings of a tiny model of this type."""
    config = AutoConfig.for_model(kind)
    aliases = type(config).attribute_map
    known = {
        name: value
        for name, value in SIZES.items()
        if name in config.to_dict() or name in aliases or name in tuple(SIZES)[:5]
    }
    return {name: value for name, value in known.items() if aliases.get(name) not in known} | FAMILIES.get(kind, {})
