"""What the general rules in `configs.py` and `build.py` don't find out about single architectures."""

from __future__ import annotations

from typing import Any

_EXPERTS = {"n_routed_experts": 4, "num_experts_per_tok": 2, "n_shared_experts": 1}
_HEAD = {"head_dim": 128}
_ROPE = {"rope_type": "default", "rope_theta": 10000.0}
_HALF_ROTARY = {"defaults": {"text_config": {"rope_parameters": {**_ROPE, "partial_rotary_factor": 0.5}}}}
_CONVOLUTION = {"layer_types": ["conv", "full_attention"], "num_hidden_layers": 2}
_SHARED_BLOCKS = {"layers_block_type": ["linear_attention", "hybrid", "hybrid"], "num_hidden_layers": 3}
_SMALL_CODEBOOK = {"base_channels": 32, "channel_multiplier": [1, 1], "num_res_blocks": 1, "latent_channels": 32}
_MOLMO = {"adapter_config": {"vision_feature_layer": [0]}}
_SHARED_KEYS = {"num_hidden_layers": 4, "layer_types": ["sliding_attention", "full_attention"] * 2}
_QWEN_VISION = {"vision_config": {"hidden_size": 256}}

OVERRIDES: dict[str, dict[str, Any]] = {
    "apertus1p5": {
        "vision_config": {**_SMALL_CODEBOOK, "codebook_size": 16},
        "audio_config": {"codebook_size": 16, "num_filters": 4, "decoder_num_layers": 1},
        "image_token_offset": 400,
        "audio_token_offset": 416,
    },
    "bamba": {"attn_layer_indices": [1]},
    "blt": {
        "encoder_hash_byte_group_vocab": 32,
        "encoder_config": {"hidden_size_global": 256},
        "decoder_config": {"hidden_size_global": 256},
    },
    "chameleon": {"vocabulary_map": {"<image>": 400}, "vq_config": _SMALL_CODEBOOK},
    "codegen": {"n_head": 4, "rotary_dim": 16},
    "cohere_compass_text": {"rope_parameters": {"full_attention": _ROPE}},
    "dbrx": {"attn_config": {"rope_theta": 10000.0, "clip_qkv": 8.0}, "ffn_config": {"hidden_size": 256}},
    "deepseek_ocr2_text": {**_EXPERTS, "mlp_layer_types": ["dense", "sparse"]},
    "deepseek_v2": _EXPERTS,
    "dory": {
        "num_hidden_layers": 6,
        "layer_types": ["sliding_attention", "mlp", "full_attention", "mlp", "sliding_attention", "mlp"],
        **dict.fromkeys(("n_input_layers", "n_recurrent_layers", "n_output_layers"), 2),
    },
    "dots1": _EXPERTS,
    "dots3_note": {"vision_config": {"adapter_out_dim": 64}, "audio_config": {"adapter_out_dim": 64}},
    "emu3": {"vocabulary_map": {"<image>": 400, "<|extra_200|>": 401}, "vq_config": _SMALL_CODEBOOK},
    "falcon_h1": {"mamba_d_ssm": 64, "mamba_d_head": 32},
    "gemma3": {"mm_tokens_per_image": 4},
    "gemma4": {"defaults": {"vision_config": {}}},
    "gemma4_text": {
        **_SHARED_KEYS,
        "num_kv_shared_layers": 2,
        "per_layer_config": {1: {"head_dim": 512}, 3: {"head_dim": 512}},
        "final_logit_softcapping": 3.0,
    },
    **dict.fromkeys(("glm46v", "glm4v", "glmga"), _HALF_ROTARY),
    "glm4v_moe_text": _HEAD,
    "gpt_neo": {"attention_types": [[["global", "local"], 1]]},
    "granite4_vision": {"defaults": {"downsample_rate": "1/2", "deepstack_layer_map": [[-1, 0]]}},
    "granitemoehybrid": {"layer_types": ["mamba", "attention"]},
    **dict.fromkeys(("hunyuan_v1_dense", "hunyuan_v1_moe", "hunyuan_vl_text", "ministral"), _HEAD),
    "hunyuan_vl": {"text_config": {"rope_parameters": {"mrope_section": [16, 16, 16, 16]}}},
    "idefics3": {"scale_factor": 2},
    "jamba": {"attn_layer_period": 2, "attn_layer_offset": 1},
    "janus": {"vq_config": {**_SMALL_CODEBOOK, "num_embeddings": 16, "image_token_embed_dim": 256}},
    "kolibri1_1": {
        "num_hidden_layers": 2,
        "layer_types": ["sliding_attention", "indexed_attention"],
        "index_layers": [1],
        "index_num_local_tokens": 16,  # fewer than index_topk, as in the real model
        "num_attention_heads": 12,
        "kv_source_layers": [0, 1],
        "mlp_only_layers": [0],
    },
    "lfm2": {**_CONVOLUTION, "full_attn_idxs": [1]},
    "lfm2_moe": _CONVOLUTION,
    "vipllava": {"vision_feature_layers": [-1]},
    "mamba2": {"head_dim": 64, "hidden_size": 64},
    "mllama": {"vision_config": {"vision_output_dim": 320, "hidden_size": 160}},
    **dict.fromkeys(("molmo2", "molmo3"), _MOLMO),
    "muse_spark": {"projector_hidden_size": 32, "out_hidden_size": 768, "audio_config": {"hidden_sizes": [16] * 4}},
    "nemotron": {"num_key_value_heads": 1},
    "qwen2_vl": _QWEN_VISION,
    "qwen3_omni_moe_text": {**_HEAD, "hidden_size": 144},
    "qwen4_exp_text": {
        "indexer_n_heads": 32,
        "indexer_kv_heads": 1,
        "indexer_head_dim": 256,
        "indexer_budget": 48,
        "indexer_compress_ratio": 4,
    },
    "recurrent_gemma": {"block_types": ["recurrent", "attention"]},
    "reformer": {"is_decoder": True, "axial_pos_embds_dim": [10, 32]},
    "step3p7": {"text_config": {"sliding_window": 48}},
    "xmod": {"default_language": "en_XX"},
    "zamba": {**_SHARED_BLOCKS, "hidden_size": 64, "attention_hidden_size": 128, "attention_head_dim": 64},
    "zamba2": {**_SHARED_BLOCKS, "hybrid_layer_ids": [1, 2], "mamba_headdim": 160},
}
"""Config settings by model type; those under `defaults` are applied before shrinking.

The entry of a language model also applies where it is a part of a vision-language model.
"""

NEEDS_MORE_THAN_TEXT = frozenset(
    {"blip", "blip-2", "idefics", "instructblip", "instructblipvideo", "pi0", "pi05", "gemma4_unified_assistant"}
)
"""Architectures that cannot read a text without other inputs. They are saved untried, and Preftune must refuse them."""

_TILES = {"size": {"longest_edge": 128}, "max_image_size": {"longest_edge": 128}, "do_image_splitting": False}
IMAGE_PROCESSOR_SETTINGS: dict[str, dict[str, Any]] = {
    "gemma4": {"max_soft_tokens": 70},
    "internvl": {"size": {"height": 448, "width": 448}},
    "idefics2": {"do_image_splitting": False},
    **dict.fromkeys(("idefics3", "smolvlm"), _TILES),
}
"""Settings of the image processor where its defaults don't fit the tiny config, or make very many tokens."""

_CLIP = {"patch_size": 14, "vision_feature_select_strategy": "default", "num_additional_image_tokens": 1}
PROCESSOR_SETTINGS: dict[str, dict[str, Any]] = {
    "aya_vision": {"patch_size": 28, "img_size": 56},
    "gemma3": {"image_seq_length": 4},
    **{name: {"num_image_tokens": 16} for name in ("deepseek_vl", "deepseek_vl_hybrid", "janus")},
    **{name: {"image_seq_len": 4} for name in ("idefics3", "smolvlm")},
    "granite_docling": {"image_seq_len": 1},
    "internvl": {"image_seq_length": 256},
    **dict.fromkeys(("llava", "vipllava", "llava_next", "llava_next_video", "video_llava"), _CLIP),
    "llava_onevision": {"num_image_tokens": 16},
}
"""Settings of the processor where its defaults don't fit the tiny config."""

PROCESSOR_RELATIVES = {
    "cosmos3_omni": "qwen3_vl",
    "glm4v_moe": "glm4v",
    "glm_ocr": "glm46v",
    "glmga": "glm46v",
    "qwen3_vl_moe": "qwen3_vl",
}
"""Model types that are published with the processor of another type."""
