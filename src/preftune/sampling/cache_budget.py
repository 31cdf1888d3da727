"""How much memory the sampler's cache may take, and how much a set of prompts allocates in it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Self

import torch

from preftune.models.architecture import count_kv_values_per_token
from preftune.models.policy import LanguageModel
from preftune.sampling.kv_cache import KVCache, PrefillPlan, round_up_capacity
from preftune.utils.device import get_memory_info, is_gpu

DEFAULT_CACHE_BYTES = 2 * 10**9
"""Default size of the KV cache."""


def choose_cache_bytes(gigabytes: float, device: torch.device) -> int:
    """Return the KV cache size in bytes. On a GPU, the default grows to a third of the free memory if that is larger.

    More responses then fit in a batch, and a GPU decodes a large batch almost as fast as a single response.
    """
    size = int(gigabytes * 1e9)
    if size != DEFAULT_CACHE_BYTES or not is_gpu(device):
        return size
    return max(size, get_memory_info(device)[0] // 3)


def count_cache_tokens(model: LanguageModel, cache_bytes: int) -> int:
    """Return the number of tokens whose keys and values fit in `cache_bytes`."""
    return max(1, cache_bytes // _count_bytes_per_token(model))


def _count_bytes_per_token(model: LanguageModel) -> int:
    item_size = 2 if model.backbone.compute == torch.bfloat16 else 4
    return count_kv_values_per_token(model.hf.config) * item_size


class CacheShape(NamedTuple):
    """The cache's two dense blocks. Every prompt takes the room of the longest, and so does every response."""

    prompts: int = 0
    prompt_tokens: int = 0
    responses: int = 0
    response_tokens: int = 0

    def add_prompt(self, length: int, responses: int, new_tokens: int) -> CacheShape:
        """Return the shape with one more prompt and its responses, of up to `new_tokens` tokens each."""
        return CacheShape(
            self.prompts + 1,
            max(self.prompt_tokens, round_up_capacity(length)),
            self.responses + responses,
            max(self.response_tokens, round_up_capacity(new_tokens)),
        )

    def cover(self, other: Sequence[int]) -> CacheShape:
        """Return the smallest shape that holds both."""
        return CacheShape(*map(max, self, other))


@dataclass(frozen=True)
class CacheCosts:
    """The bytes of a token's keys and values, and of a response's convolution and recurrent states."""

    per_token: int
    per_response: int = 0

    @classmethod
    def of(cls, model: LanguageModel) -> Self:
        """Return a model's costs. A hybrid model's are measured on one token, since its layers differ."""
        backbone = model.backbone
        if not backbone.is_hybrid:
            return cls(_count_bytes_per_token(model))
        cache = KVCache(0)
        plan = PrefillPlan(cache, (1,), 0)
        zero = torch.zeros((1, 1), dtype=torch.long, device=backbone.device)
        backbone.decoder(input_ids=zero, position_ids=zero, use_cache=False, packed_plan=plan)
        kv_bytes = sum(tensor.nbytes for store in cache.prompts for tensor in store.data or ())
        return cls(kv_bytes // round_up_capacity(1), sum(state.nbytes for state in plan.segments.final_states))

    def count_bytes(self, shape: CacheShape) -> int:
        """Return the most that a cache of this shape allocates."""
        tokens = shape.prompts * shape.prompt_tokens + shape.responses * shape.response_tokens
        return tokens * self.per_token + shape.responses * self.per_response
