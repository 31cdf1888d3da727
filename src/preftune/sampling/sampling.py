"""Token sampling: temperature, top-k, top-p (nucleus), min-p and repetition penalty.

Tokens are sampled by inverse CDF, with one uniform number per token.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from typing import Any, Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from preftune.errors import UserError
from preftune.language import t
from preftune.runs.custom_code import load_custom_object, select_accepted_settings

CDF_BLOCK_SIZE = 64
"""Number of tokens whose probabilities are summed into one block before the cumulative sum."""
TOP_CANDIDATES = 1024
"""Number of top tokens sorted for top-p and min-p. If they do not suffice, the whole vocabulary is sorted."""


@dataclass(frozen=True)
class SamplingParams:
    """Sampling parameters, applied in this order: repetition penalty, `logits`, temperature, top-k, top-p, min-p."""

    max_new_tokens: int = 256
    temperature: float = 1.0
    """0 is greedy decoding."""
    top_p: float = 1.0
    top_k: int = 0
    """0 is off."""
    min_p: float = 0.0
    repetition_penalty: float = 1.0
    stop: tuple[str, ...] = ()
    """Stop strings: a response ends before the first occurrence of any of them."""
    logits: tuple[str, dict[str, Any]] | None = None
    """Name and settings of a custom logits processor."""

    def __post_init__(self) -> None:
        rules = (
            (self.max_new_tokens >= 1, "max_new_tokens", "at least 1"),
            (0 <= self.temperature < float("inf"), "temperature", "0 or more"),
            (0 < self.top_p <= 1, "top_p", "above 0 and at most 1"),
            (self.top_k >= 0, "top_k", "0 (off) or more"),
            (0 <= self.min_p <= 1, "min_p", "between 0 and 1"),
            (self.repetition_penalty > 0, "repetition_penalty", "above 0 (1 is off)"),
            (all(self.stop), "stop", "texts that are not empty"),
        )
        for holds, name, wanted in rules:
            if not holds:
                raise UserError(
                    t("{name} is {value!r}, it must be {wanted}", name, getattr(self, name), wanted), where=name
                )

    @classmethod
    def of(cls, config: Any, temperature: float) -> Self:
        """Build the parameters from a run's config, at the given temperature."""
        rollout = {setting.name: getattr(config.rollout, setting.name, None) for setting in fields(cls)}
        processor = config.logits and (
            config.logits,
            select_accepted_settings(load_custom_object(config.logits, "function"), config.method),
        )
        return cls(**rollout | {"temperature": temperature, "logits": processor})

    @property
    def truncates(self) -> bool:
        """Whether top-p, top-k or min-p exclude tokens."""
        return self.top_p < 1 or self.top_k > 0 or self.min_p > 0

    @property
    def changes_distribution(self) -> bool:
        """Whether the sampling distribution differs from the model's distribution at this temperature."""
        return self.truncates or self.logits is not None


def make_seeded_uniforms(seed: int, prompt: Sequence[int], number: int, count: int) -> np.ndarray:
    """Return [count] uniform numbers in [0, 1) for response `number` to `prompt` (token ids).

    They depend only on the arguments, so a response is independent of the other responses in its batch.
    """
    digest = hashlib.blake2b(np.asarray(prompt, dtype=np.int64).tobytes(), digest_size=16).digest()
    key = [seed, number, *np.frombuffer(digest, dtype=np.uint32).tolist()]
    return np.random.Generator(np.random.Philox(np.random.SeedSequence(key))).random(count)


def find_stop_string(text: str, stop: Sequence[str]) -> int | None:
    """Return the index of the earliest stop string in `text`, or None if there is none."""
    return min((index for index in map(text.find, stop) if index >= 0), default=None)


def apply_repetition_penalty(logits: Tensor, seen: Tensor, penalty: float) -> Tensor:
    """Penalise the [B, V] logits marked in `seen` [B, V]: divide positive ones by `penalty`, multiply the others."""
    return torch.where(seen, torch.where(logits > 0, logits / penalty, logits * penalty), logits)


def sample_tokens(
    logits: Tensor,
    uniform: Tensor,
    sampling: SamplingParams,
    seen: Tensor | None = None,
    change: Callable[[Tensor], Tensor] | None = None,
) -> tuple[Tensor, Tensor, Tensor]:
    """Sample one token for each row of `logits` [B, V].

    `uniform` is [B] float64 in [0, 1) and may be on the CPU. A repetition penalty needs the mask `seen` [B, V].
    `change` is a custom logits processor.

    Returns three [B] tensors: the tokens, their log-probabilities under the model at temperature 1, and their
    log-probabilities under the sampling distribution.
    """
    logits = logits.float()
    processed = logits
    if seen is not None:
        processed = apply_repetition_penalty(processed, seen, sampling.repetition_penalty)
    if change is not None:
        processed = change(processed)
    if sampling.temperature == 0:
        tokens = processed.argmax(1)
        return tokens, _gather_logp(logits, tokens), torch.zeros_like(logits[:, 0])
    if sampling.temperature != 1:
        processed = processed / sampling.temperature
    if sampling.truncates:
        tokens, sampling_logp = _sample_truncated(processed, uniform, sampling)
        return tokens, _gather_logp(logits, tokens), sampling_logp
    max_logit = processed.amax(1, keepdim=True)
    tokens, total = _sample_inverse_cdf((processed - max_logit).exp_(), uniform)
    shifted_logit = (processed.gather(1, tokens.unsqueeze(1)) - max_logit).squeeze(1)
    sampling_logp = shifted_logit - total.log().float().to(logits.device)
    if processed is logits:
        return tokens, sampling_logp, sampling_logp
    return tokens, _gather_logp(logits, tokens), sampling_logp


def _gather_logp(logits: Tensor, tokens: Tensor) -> Tensor:
    """Return the [B] log-probabilities of `tokens` [B] under `logits` [B, V]."""
    return logits.gather(1, tokens.unsqueeze(1)).squeeze(1) - logits.logsumexp(1)


def _sample_inverse_cdf(weights: Tensor, uniform: Tensor) -> tuple[Tensor, Tensor]:
    """Return the [B] indices where the cumulative sum of `weights` [B, V] exceeds `uniform` * total, and the totals.

    The search finds the block first, then the offset in it: a cumulative sum over the whole vocabulary would take
    several times as long. Float64 steps run on the device of `uniform`, and the float64 totals stay there.
    """
    device = weights.device
    float64_device = uniform.device
    if weights.shape[1] % CDF_BLOCK_SIZE:
        weights = F.pad(weights, (0, CDF_BLOCK_SIZE - weights.shape[1] % CDF_BLOCK_SIZE))
    blocks = weights.unflatten(1, (-1, CDF_BLOCK_SIZE))
    ends = blocks.sum(2).to(float64_device).double().cumsum(1)
    total = ends[:, -1]
    target = (uniform * total).unsqueeze(1)
    block = torch.searchsorted(ends, target, right=True).clamp(max=ends.shape[1] - 1)
    mass_before = torch.where(block > 0, ends.gather(1, (block - 1).clamp(min=0)), 0.0)
    block_weights = blocks[torch.arange(len(blocks), device=device), block.squeeze(1).to(device)].to(float64_device)
    offset = torch.searchsorted(block_weights.double().cumsum(1), target - mass_before, right=True)
    # Rounding must not step past the last token with nonzero probability.
    last_nonzero = CDF_BLOCK_SIZE - 1 - block_weights.gt(0).flip(1).int().argmax(1, keepdim=True)
    return (block * CDF_BLOCK_SIZE + torch.minimum(offset, last_nonzero)).squeeze(1).to(device), total


def _sample_truncated(logits: Tensor, uniform: Tensor, sampling: SamplingParams) -> tuple[Tensor, Tensor]:
    """Sample from temperature-scaled `logits` [B, V] with top-k, top-p and min-p.

    Returns the [B] tokens and their log-probabilities under the truncated distribution.
    """
    vocab_size = logits.shape[1]
    count = min(sampling.top_k or TOP_CANDIDATES, vocab_size)
    values, tokens = logits.topk(count, dim=1)
    if not sampling.top_k:
        mass = (values - logits.logsumexp(1, keepdim=True)).exp_().sum(1)
        lowest_log_ratio = values[:, -1] - values[:, 0]
        if sampling.top_p < 1:
            covered = mass >= sampling.top_p
        else:
            covered = lowest_log_ratio < np.log(max(sampling.min_p, 1e-30))
        if count < vocab_size and not bool(covered.all()):
            values, tokens = logits.sort(1, descending=True)
        log_total = logits.logsumexp(1, keepdim=True)
    else:
        log_total = values.logsumexp(1, keepdim=True)
    probs = (values - log_total).exp_()
    kept = torch.ones_like(probs, dtype=torch.bool)
    if sampling.top_p < 1:
        moved = probs.to(uniform.device)
        # The last token kept is the one that reaches top_p.
        kept = (moved.double().cumsum(1) - moved < sampling.top_p).to(probs.device)
    if sampling.min_p > 0:
        nucleus = probs * kept
        kept &= nucleus >= sampling.min_p * nucleus.amax(1, keepdim=True)
    kept[:, 0] = True
    probs = probs * kept
    index, mass = _sample_inverse_cdf(probs, uniform)
    index = index.unsqueeze(1)
    sampling_logp = probs.gather(1, index).squeeze(1).log().to(mass.device) - mass.log()
    return tokens.gather(1, index).squeeze(1), sampling_logp.to(logits.dtype).to(logits.device)
