"""Verify the cache of transformers' `generate`, which is wrong for some architectures, such as RWKV in a batch."""

from __future__ import annotations

import logging

import torch
from transformers import GenerationConfig

from preftune.language import t
from preftune.models.policy import Backbone
from preftune.sampling.agreement import LOGP_TOLERANCE

log = logging.getLogger(__name__)

_PROBE_ROWS = ((11, 23, 35, 47, 19), (41, 17, 29, 13, 37))
_PROBE_NEW_TOKENS = 3


def can_generate_with_cache(backbone: Backbone) -> bool:
    """Return whether `generate` gives the model's own log-probabilities with its cache. The check runs once."""
    if backbone.cache_works is None:
        try:
            backbone.cache_works = _measure_cache_error(backbone) < LOGP_TOLERANCE[backbone.compute]
        except torch.OutOfMemoryError:
            raise
        except Exception:  # whatever an architecture's cache raises, generating without it may still work
            backbone.cache_works = False
        if not backbone.cache_works:
            kind = type(backbone.hf).__name__
            log.warning(t("{kind} samples without a cache, which is slow: the cache changes its outputs.", kind))
    return backbone.cache_works


@torch.no_grad()
def _measure_cache_error(backbone: Backbone) -> float:
    """Return the mean difference between the log-probabilities of generated tokens with and without the cache."""
    ids = torch.tensor(_PROBE_ROWS, device=backbone.device)
    settings = GenerationConfig(
        max_new_tokens=_PROBE_NEW_TOKENS,
        do_sample=False,
        pad_token_id=0,
        use_cache=True,
        output_logits=True,
        return_dict_in_generate=True,
    )
    output = backbone.hf.generate(ids, attention_mask=torch.ones_like(ids), generation_config=settings)
    cached = torch.stack(output.logits, 1).float().log_softmax(-1)
    steps = cached.shape[1]
    logits = backbone.hf(input_ids=output.sequences[:, :-1], use_cache=False).logits
    plain = logits[:, -steps:].float().log_softmax(-1)
    tokens = output.sequences[:, -steps:, None]
    return float((cached.gather(-1, tokens) - plain.gather(-1, tokens)).abs().mean())
