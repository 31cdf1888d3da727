"""Memory estimates of what only runs forward: judges, teachers, the built-in sampler, vLLM, and the trained model."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

from preftune.config.judge import PartConfig
from preftune.config.run import RunConfig
from preftune.errors import UserError
from preftune.judges.rules import is_rule
from preftune.models.architecture import count_kv_values_per_token
from preftune.models.load import is_encoder_config, locate_model, read_config
from preftune.models.logprobs import GPU_CHUNK_BYTES
from preftune.models.open import build_meta_model
from preftune.models.policy import freeze_model
from preftune.sampling.cache_budget import DEFAULT_CACHE_BYTES
from preftune.sampling.engine import MAX_PREFILL_TOKENS
from preftune.sampling.kv_cache import round_up_capacity

FP32_BYTES = 4
SPARE_GPU_BYTES = 2 * 2**30
"""Bytes of GPU memory that a colocated vLLM leaves to the trainer's libraries and to fragmentation."""
VLLM_WORKSPACE_BYTES = 2 * 2**30
"""Assumed bytes of vLLM's CUDA context, CUDA graphs and activations."""
VLLM_ASLEEP_BYTES = 2**30
"""Assumed bytes that vLLM keeps while it sleeps: its CUDA context and graphs."""
SAMPLING_BYTES_PER_LOGIT = 20
"""Sampling a token holds the logits in the compute dtype, and up to four tensors of their shape in fp32."""


def read_architecture(model: str) -> Any:
    """Return the transformers config of a model, or of its base if it is an adapter."""
    source = locate_model(model)
    while source.base is not None:
        source = source.base
    return read_config(source.plain)


def estimate_frozen_bytes(model: str, compute: torch.dtype, *, reward: bool = False) -> int:
    """Return the bytes of a frozen model's weights. A `reward` model has no language head."""
    architecture = read_architecture(model)
    if is_encoder_config(architecture):
        encoder, _ = build_meta_model(
            architecture, reward=True, compute=compute, lora=None, recompute_activations=False
        )
        return sum(parameter.nbytes for parameter in encoder.parameters())
    built, _ = build_meta_model(architecture, reward=False, compute=compute, lora=None, recompute_activations=False)
    freeze_model(built.hf, compute)
    counted = built.backbone.decoder if reward else built.hf
    return sum(parameter.nbytes for parameter in counted.parameters())


def estimate_forward_bytes(architecture: Any, tokens: int) -> int:
    """Return the activations of a forward pass without gradients, whose peak is in one feed-forward block."""
    text = architecture.get_text_config()
    inner = getattr(text, "intermediate_size", None)
    if not isinstance(inner, int):
        inner = 4 * text.hidden_size
    return tokens * (3 * inner + 6 * text.hidden_size) * FP32_BYTES


def estimate_head_copy_bytes(architecture: Any, compute: torch.dtype, *, trained: bool) -> int:
    """Return the bytes of the language head's copy in `compute`. One that is trained or tied is stored in fp32."""
    text = architecture.get_text_config()
    is_fp32 = trained or getattr(architecture, "tie_word_embeddings", False)
    if compute == torch.float32 or not is_fp32:
        return 0
    return int(text.vocab_size * text.hidden_size * compute.itemsize)


def estimate_decoding_bytes(architecture: Any, responses: int, prompt_tokens: int) -> int:
    """Return the built-in sampler's activations: of a prefill, or of the logits of `responses` at once."""
    logits = responses * architecture.get_text_config().vocab_size * SAMPLING_BYTES_PER_LOGIT
    return int(max(logits, estimate_forward_bytes(architecture, prompt_tokens)))


def estimate_cache_budget(gigabytes: float, free: float) -> float:
    """Return what `choose_cache_bytes` gives on a GPU with `free` bytes."""
    size = gigabytes * 1e9
    return max(size, free / 3) if size == DEFAULT_CACHE_BYTES else size


def estimate_rollout_cache_bytes(config: Any, compute: torch.dtype) -> float:
    """Return the bytes of the KV cache of a whole rollout: each prompt once, and its responses."""
    rollout = config.rollout
    architecture = read_architecture(config.model)
    prompt = round_up_capacity(max(1, config.max_length - rollout.max_new_tokens))
    tokens = prompt + rollout.n * round_up_capacity(rollout.max_new_tokens)
    keys_and_values = tokens * count_kv_values_per_token(architecture) * compute.itemsize
    states = rollout.n * _count_linear_attention_state(architecture) * FP32_BYTES
    return float(config.prompts_per_rollout * (keys_and_values + states))


def _count_linear_attention_state(architecture: Any) -> int:
    """Return the size of one response's state in a model with gated delta rule layers, such as Qwen3.5; else 0."""
    text = architecture.get_text_config()
    if not hasattr(text, "linear_num_value_heads"):
        return 0
    per_layer = text.linear_num_value_heads * text.linear_key_head_dim * text.linear_value_head_dim
    return int(text.layer_types.count("linear_attention") * per_layer)


def estimate_builtin_sampler(config: Any, compute: torch.dtype, free: float) -> dict[str, float]:
    """Return the built-in sampler's memory by component, on a GPU with `free` bytes beside the models."""
    architecture = read_architecture(config.model)
    whole = estimate_rollout_cache_bytes(config, compute)
    one_prompt = whole / config.prompts_per_rollout  # it is sampled even if it exceeds the budget
    cache = min(whole, max(one_prompt, estimate_cache_budget(config.rollout.cache_gb, free)))
    prompt = max(1, config.max_length - config.rollout.max_new_tokens)
    prefill = max(prompt, min(MAX_PREFILL_TOKENS, prompt * config.prompts_per_rollout))
    responses = config.prompts_per_rollout * config.rollout.n
    return {"KV cache": cache, "activations": estimate_decoding_bytes(architecture, responses, prefill)}


def estimate_vllm(config: Any, compute: torch.dtype, parameters: float) -> dict[str, float]:
    """Return the memory of a colocated vLLM by component. It takes more for its KV cache if more is free."""
    architecture = read_architecture(config.model)
    text = architecture.get_text_config()
    one_request = count_kv_values_per_token(architecture) * compute.itemsize * (config.max_length + 1)
    wanted = min(config.rollout.cache_gb * 1e9, estimate_rollout_cache_bytes(config, compute))
    verification = text.vocab_size * text.hidden_size * FP32_BYTES  # new weights are checked in fp32, one at a time
    return {
        "vLLM's weights": parameters * compute.itemsize,
        "vLLM's KV cache": max(one_request, wanted),
        "vLLM's workspace": VLLM_WORKSPACE_BYTES + SPARE_GPU_BYTES + verification,
    }


def estimate_inference_bytes(config: RunConfig, compute: torch.dtype, memory: float, *, reward: bool) -> float:
    """Return the peak of `evaluate`, `sample`, `chat` or `serve` with the trained model, on a GPU of `memory` bytes."""
    architecture = read_architecture(config.model)
    weights = estimate_frozen_bytes(config.model, compute, reward=reward)
    forward = estimate_forward_bytes(architecture, config.tokens_per_microbatch)
    if reward:
        return weights + forward
    weights += estimate_head_copy_bytes(architecture, compute, trained=False)
    sampling = estimate_cache_budget(DEFAULT_CACHE_BYTES / 1e9, memory - weights)
    sampling += estimate_forward_bytes(architecture, MAX_PREFILL_TOKENS)
    return weights + max(forward + GPU_CHUNK_BYTES, sampling)


def list_judge_models(config: RunConfig) -> list[tuple[str, bool]]:
    """Return the models that the run's judges load, each with whether it is a reward model and not a chat model."""
    models = []
    for part in _iter_judge_parts(config):
        if part.use is not None and "://" not in part.use and not is_rule(part.use):
            models.append((part.use, True))
        if part.principles_model is not None and "://" not in part.principles_model:
            models.append((part.principles_model, False))
    return models


def _iter_judge_parts(config: RunConfig) -> Iterator[PartConfig]:
    for judge in (getattr(config, "judge", None), getattr(config, "gold", None)):
        if judge is not None:
            yield judge
            yield from judge.parts.values()
    yield from getattr(config, "dense", {}).values()


def can_read_architecture(model: str) -> bool:
    """Return whether the model's config can be read. A judge may not have been trained yet when a run is planned."""
    try:
        read_architecture(model)
    except UserError:
        return False
    return True


def estimate_judges(config: RunConfig, compute: torch.dtype) -> tuple[float, float]:
    """Return the bytes of the weights of all judge models that can be read, and of the largest one's activations."""
    weights = activations = 0.0
    for model, is_reward_model in list_judge_models(config):
        if not can_read_architecture(model):
            continue
        weights += estimate_frozen_bytes(model, compute, reward=is_reward_model)
        forward = estimate_forward_bytes(read_architecture(model), config.tokens_per_microbatch)
        activations = max(activations, forward if is_reward_model else forward + DEFAULT_CACHE_BYTES)
    return weights, activations
