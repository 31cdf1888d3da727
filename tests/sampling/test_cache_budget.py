"""The sampler's cache allocates no more than its budget, in the compute dtype, for dense and hybrid models."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from preftune.models.lora import LoraAdapter
from preftune.sampling.engine import _BatchScheduler
from preftune.sampling.sampling import SamplingParams
from tests.models.test_hybrid import open_with_long_memory
from tests.sampling.test_engine import drawn, policy


def watch_cache(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int, set[torch.dtype]]]:
    """Record the cache's bytes, rows and KV dtypes after each forward pass."""
    seen = []
    run = _BatchScheduler._run_decoder

    def watched(self: _BatchScheduler, *arguments: Any) -> torch.Tensor:
        states = run(self, *arguments)
        tensors = [tensor for store in (*self.cache.prompts, *self.cache.responses) for tensor in store.data or ()]
        size = sum(tensor.untyped_storage().nbytes() for tensor in (*tensors, *self.cache.recurrent.states))
        seen.append((size, len(self.rows), {tensor.dtype for tensor in tensors}))
        return states

    monkeypatch.setattr(_BatchScheduler, "_run_decoder", watched)
    return seen


def make_prompts(*lengths: int) -> list[list[int]]:
    return [np.random.default_rng(i).integers(7, 320, size).tolist() for i, size in enumerate(lengths)]


def test_one_long_prompt_among_short_ones_stays_within_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    prompts = make_prompts(200, *[10] * 40)
    sampling = SamplingParams(max_new_tokens=12)
    expected = drawn(policy(), sampling, prompts=prompts, n=1)
    seen = watch_cache(monkeypatch)
    samples = drawn(policy(), sampling, prompts=prompts, n=1, cache_bytes=500_000)
    assert 250_000 < max(size for size, _, _ in seen) <= 500_000
    assert max(rows for _, rows, _ in seen) >= 3 * seen[1][1], "the long prompt's room is reused once it has ended"
    assert {key: one.ids for key, one in samples.items()} == {key: one.ids for key, one in expected.items()}


def test_recurrent_states_count_in_the_budget(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    _, model = open_with_long_memory("qwen3_5_text", tmp_path)
    seen = watch_cache(monkeypatch)
    arguments = {"prompts": make_prompts(*range(5, 17)), "n": 2}
    expected = drawn(model, SamplingParams(max_new_tokens=6), **arguments)
    budget = max(size for size, _, _ in seen) // 3
    seen.clear()
    samples = drawn(model, SamplingParams(max_new_tokens=6), **arguments, cache_bytes=budget)
    assert budget / 2 < max(size for size, _, _ in seen) <= budget
    assert {key: one.ids for key, one in samples.items()} == {key: one.ids for key, one in expected.items()}


def test_an_adapter_does_not_widen_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    model = policy(compute=torch.bfloat16)
    LoraAdapter(model.hf, rank=2, alpha=2, dropout=0.0, targets="all-linear")
    seen = watch_cache(monkeypatch)
    drawn(model, SamplingParams(max_new_tokens=3))
    assert {dtype for _, _, dtypes in seen for dtype in dtypes} == {torch.bfloat16}
