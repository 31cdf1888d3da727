"""From logits to tokens: temperature, top-k, top-p and min-p, and inverse-CDF sampling with one uniform number per token."""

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
from preftune.runs.own_code import load, settings_for

BLOCK = 64
"""Tokens whose probabilities are summed before the cumulative sum."""
CANDIDATES = 1024
"""Most likely tokens that are sorted for top-p and min-p. If they are not enough, the whole vocabulary is sorted."""


@dataclass(frozen=True)
class Sampling:
    """How responses are sampled. In this order: repetition penalty, `logits`, temperature, top-k, top-p, min-p."""

    max_new_tokens: int = 256
    temperature: float = 1.0
    """0 is greedy decoding."""
    top_p: float = 1.0
    top_k: int = 0
    """0 is off."""
    min_p: float = 0.0
    repetition_penalty: float = 1.0
    stop: tuple[str, ...] = ()
    """A response ends before the first of these texts."""
    logits: tuple[str, dict[str, Any]] | None = None
    """The name of a function of the user's own that changes the logits, and its settings."""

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
        """The settings of the config of a run that samples, at one temperature."""
        rollout = {setting.name: getattr(config.rollout, setting.name, None) for setting in fields(cls)}
        own = config.logits and (config.logits, settings_for(load(config.logits, "function"), config.method))
        return cls(**rollout | {"temperature": temperature, "logits": own})

    @property
    def truncates(self) -> bool:
        """Whether top-p, top-k or min-p exclude tokens."""
        return self.top_p < 1 or self.top_k > 0 or self.min_p > 0

    @property
    def differs(self) -> bool:
        """Whether tokens are drawn from another distribution than the model's at this temperature."""
        return self.truncates or self.logits is not None


def uniforms(seed: int, prompt: Sequence[int], number: int, count: int) -> np.ndarray:
    """[count] uniform numbers in [0, 1) for response `number` to `prompt` (token ids).

    They depend on nothing else, so a response does not depend on the other responses in its batch.
    """
    digest = hashlib.blake2b(np.asarray(prompt, dtype=np.int64).tobytes(), digest_size=16).digest()
    key = [seed, number, *np.frombuffer(digest, dtype=np.uint32).tolist()]
    return np.random.Generator(np.random.Philox(np.random.SeedSequence(key))).random(count)


def stop_text_at(text: str, stop: Sequence[str]) -> int | None:
    """Where the first of the stop texts begins in the text; None if there is none."""
    return min((at for at in map(text.find, stop) if at >= 0), default=None)


def penalise(logits: Tensor, seen: Tensor, penalty: float) -> Tensor:
    """Logits [B, V]; those of tokens marked in `seen` [B, V] are divided by the penalty if positive, else multiplied by it."""
    return torch.where(seen, torch.where(logits > 0, logits / penalty, logits * penalty), logits)


def draw(
    logits: Tensor,
    uniform: Tensor,
    sampling: Sampling,
    seen: Tensor | None = None,
    change: Callable[[Tensor], Tensor] | None = None,
) -> tuple[Tensor, Tensor, Tensor]:
    """Sample one token for each row of `logits` [B, V] with `uniform` [B] in [0, 1), float64, which may be on the CPU.

    A repetition penalty needs `seen` [B, V]. `change` is a function of the user's own from logits to logits.

    Returns [B] tokens, their log-probabilities under the model at temperature 1, and those under the distribution they were sampled from.
    """
    logits = logits.float()
    shaped = logits if seen is None else penalise(logits, seen, sampling.repetition_penalty)
    shaped = shaped if change is None else change(shaped)
    if sampling.temperature == 0:
        tokens = shaped.argmax(1)
        return tokens, _logp(logits, tokens), torch.zeros_like(logits[:, 0])
    if sampling.temperature != 1:
        shaped = shaped / sampling.temperature
    if sampling.truncates:
        tokens, drawn = _from_candidates(shaped, uniform, sampling)
        return tokens, _logp(logits, tokens), drawn
    top = shaped.amax(1, keepdim=True)
    tokens, total = _inverse_cdf((shaped - top).exp_(), uniform)
    drawn = (shaped.gather(1, tokens.unsqueeze(1)) - top).squeeze(1) - total.log().float().to(logits.device)
    return tokens, drawn if shaped is logits else _logp(logits, tokens), drawn


def _logp(logits: Tensor, tokens: Tensor) -> Tensor:
    """[B] log-probabilities of tokens [B]."""
    return logits.gather(1, tokens.unsqueeze(1)).squeeze(1) - logits.logsumexp(1)


def _inverse_cdf(weights: Tensor, uniform: Tensor) -> tuple[Tensor, Tensor]:
    """[B] index where the cumulative sum of weights [B, V] exceeds `uniform` times their total, and that total (float64).

    First the block is found, then the place in it: a cumulative sum over the whole vocabulary would take several times as long.
    What needs float64 is computed where `uniform` is, and the total stays there.
    """
    near, exact = weights.device, uniform.device
    if weights.shape[1] % BLOCK:
        weights = F.pad(weights, (0, BLOCK - weights.shape[1] % BLOCK))
    blocks = weights.unflatten(1, (-1, BLOCK))
    ends = blocks.sum(2).to(exact).double().cumsum(1)
    total = ends[:, -1]
    target = (uniform * total).unsqueeze(1)
    block = torch.searchsorted(ends, target, right=True).clamp(max=ends.shape[1] - 1)
    before = torch.where(block > 0, ends.gather(1, (block - 1).clamp(min=0)), 0.0)
    inside = blocks[torch.arange(len(blocks), device=near), block.squeeze(1).to(near)].to(exact)
    at = torch.searchsorted(inside.double().cumsum(1), target - before, right=True)
    last = (
        BLOCK - 1 - inside.gt(0).flip(1).int().argmax(1, keepdim=True)
    )  # rounding must not step past the last token with a probability
    return (block * BLOCK + torch.minimum(at, last)).squeeze(1).to(near), total


def _from_candidates(shaped: Tensor, uniform: Tensor, sampling: Sampling) -> tuple[Tensor, Tensor]:
    """[B] tokens and their log-probability under the truncated distribution of [B, V] logits (temperature already applied)."""
    width = shaped.shape[1]
    count = min(sampling.top_k or CANDIDATES, width)
    values, tokens = shaped.topk(count, dim=1)
    if not sampling.top_k:
        mass = (values - shaped.logsumexp(1, keepdim=True)).exp_().sum(1)
        least = values[:, -1] - values[:, 0]
        held = (mass >= sampling.top_p) if sampling.top_p < 1 else (least < np.log(max(sampling.min_p, 1e-30)))
        if count < width and not bool(held.all()):
            values, tokens = shaped.sort(1, descending=True)
        total = shaped.logsumexp(1, keepdim=True)
    else:
        total = values.logsumexp(1, keepdim=True)
    share = (values - total).exp_()
    kept = torch.ones_like(share, dtype=torch.bool)
    if sampling.top_p < 1:
        exact = share.to(uniform.device)
        kept = (exact.double().cumsum(1) - exact < sampling.top_p).to(
            share.device
        )  # the last one kept is the token that reaches top_p
    if sampling.min_p > 0:
        nucleus = share * kept
        kept &= nucleus >= sampling.min_p * nucleus.amax(1, keepdim=True)
    kept[:, 0] = True
    share = share * kept
    at, mass = _inverse_cdf(share, uniform)
    at = at.unsqueeze(1)
    drawn = share.gather(1, at).squeeze(1).log().to(mass.device) - mass.log()
    return tokens.gather(1, at).squeeze(1), drawn.to(shaped.dtype).to(shaped.device)
