"""Continuous batching gives each request the response that it gets alone, whatever else is in the batch."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from preftune.errors import UserError
from preftune.models import load
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel
from preftune.sampling.batching import BatchedRequest, ContinuousBatcher
from preftune.sampling.cache_budget import count_cache_tokens
from preftune.sampling.engine import LocalEngine
from preftune.sampling.samples import Sample
from preftune.sampling.sampling import SamplingParams
from tests import tiny, tiny_images
from tests.models.families import small
from tests.models.test_families import LONGROPE
from tests.models.test_vision import pictures, records  # noqa: F401
from tests.sampling.test_engine import PROMPTS, policy
from tools.conformance.build import build_model

HYBRIDS = [
    "lfm2",
    "qwen3_5_text",
    "qwen3_next",
    "olmo_hybrid",
    "bamba",
    "granitemoehybrid",
    "jamba",
    "nemotron_h",
    "zamba2",
]
SAMPLINGS = [
    SamplingParams(24),
    SamplingParams(9, 0.0),
    SamplingParams(17, 0.7, top_p=0.8),
    SamplingParams(20, top_k=20, repetition_penalty=1.3),
    SamplingParams(30, stop=("7 ",)),
    SamplingParams(1),
]


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sequences outgrow their cache block several times."""
    monkeypatch.setattr("preftune.sampling.sequence_cache.SMALLEST_BLOCK_TOKENS", 8)


def make_request(
    model: LanguageModel, prompt: Sequence[int], sampling: SamplingParams, seed: int = 0
) -> BatchedRequest:
    engine = LocalEngine(model, frozenset({2}), lambda ids: " ".join(map(str, ids)))
    return BatchedRequest(engine, prompt, sampling, seed)


def assert_batched_equals_alone(
    model: LanguageModel, requests: list[BatchedRequest], **options: Any
) -> list[BatchedRequest]:
    """Submit one request per step, and return them in the order in which they ended."""
    batcher = ContinuousBatcher(model, **options)
    late = [*requests]
    samples: dict[BatchedRequest, Sample | None] = {}
    while late or batcher.is_busy:
        if late:
            batcher.submit(late.pop(0))
        samples.update(batcher.step())
    batcher.close()
    for request in requests:
        [alone] = request.engine.generate([request.prompt], 1, request.sampling, request.seed)
        batched = samples[request]
        assert batched is not None
        assert (batched.ids, batched.finish, batched.text_end) == (alone.ids, alone.finish, alone.text_end)
        np.testing.assert_allclose(batched.logp, alone.logp, atol=2e-4)
    return [*samples]


def mixed_requests(model: LanguageModel) -> list[BatchedRequest]:
    return [make_request(model, *pair, seed) for seed, pair in enumerate(zip(PROMPTS, SAMPLINGS, strict=True))]


@pytest.mark.few(2)
@pytest.mark.parametrize("kind", tiny.ARCHITECTURES)
def test_requests_that_come_and_go_get_the_responses_that_they_get_alone(kind: str) -> None:
    model = policy(kind)
    assert_batched_equals_alone(model, mixed_requests(model), prefill_tokens=5, max_batch_size=4)


@pytest.mark.long
@pytest.mark.parametrize("model_type", ["deepseek_v3", "longcat_flash"], ids=["wide keys", "two calls a layer"])
def test_unusual_caches_give_the_responses_that_requests_get_alone(model_type: str, tmp_path: Path) -> None:
    build_model(model_type, tmp_path)
    model = open_policy(str(tmp_path / "model"))
    assert model.backbone.packed
    assert_batched_equals_alone(model, mixed_requests(model)[:3], prefill_tokens=5, max_batch_size=4)


def test_a_preempted_request_continues_with_the_same_tokens(monkeypatch: pytest.MonkeyPatch) -> None:
    model = policy()
    preempted = []
    evict = ContinuousBatcher._evict

    def spy(batcher: ContinuousBatcher, request: BatchedRequest) -> None:
        preempted.append(request.row.finish is None and bool(request.row.ids))
        evict(batcher, request)

    monkeypatch.setattr(ContinuousBatcher, "_evict", spy)
    bytes_per_token = 10**9 // count_cache_tokens(model, 10**9)
    assert_batched_equals_alone(model, mixed_requests(model), prefill_tokens=8, cache_bytes=45 * bytes_per_token)
    assert any(preempted)


def test_a_model_without_packed_rows_answers_one_request_at_a_time() -> None:
    model = LanguageModel(tiny.model(scale=2.0), packed=False)
    assert_batched_equals_alone(model, mixed_requests(model)[1:3])


@pytest.mark.few(1)
@pytest.mark.parametrize("kind", HYBRIDS)
def test_requests_to_a_hybrid_model_take_turns(kind: str) -> None:
    torch.manual_seed(0)
    inner = AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **small(kind)))
    if kind in HYBRIDS[:2]:  # as they are loaded, for packed training
        inner.set_attn_implementation(PACKED_ATTENTION_NAME)
    model = LanguageModel(inner)
    requests = [make_request(model, prompt, SamplingParams(n)) for prompt, n in zip(PROMPTS, (6, 2, 3), strict=False)]
    assert assert_batched_equals_alone(model, requests)[0] is requests[1], "a later request ends first"


def test_long_sequences_of_a_model_with_dynamic_rope_keep_their_frequencies() -> None:
    model = policy(**LONGROPE)
    assert model.backbone.same_rope_up_to == 16
    lengths = (8, 4, 10, 20, 5, 3)
    requests = [make_request(model, prompt, SamplingParams(n)) for prompt, n in zip(PROMPTS, lengths, strict=True)]
    assert_batched_equals_alone(model, requests)


@pytest.mark.long
@pytest.mark.parametrize("kind", tiny_images.FAMILIES)
def test_prompts_with_images_join_the_batch(kind: str, tmp_path: Path, pictures: list[str]) -> None:
    source = load.locate_model(str(tiny_images.save(tmp_path / "model", kind)))
    tokenizer, model = load.load_tokenizer(source), open_policy(source)
    prompts = [tokenizer.encode_prompt(example.prompt) for example in records(*pictures)]
    requests = [make_request(model, prompt, SamplingParams(6, 0.0)) for prompt in [*prompts, prompts[0]]]
    assert_batched_equals_alone(model, requests)


def test_a_long_prompt_does_not_block_a_short_one_and_is_not_starved() -> None:
    model = policy()
    batcher = ContinuousBatcher(model, prefill_tokens=8)
    long = make_request(model, [9] * 100, SamplingParams(1, 0.0))
    batcher.submit(long)
    for _ in range(20):
        short = make_request(model, PROMPTS[3][:6], SamplingParams(1, 0.0))
        batcher.submit(short)
        assert short in dict(batcher.step())
    assert long.cached == 20 * 2, "a quarter of every step"


def test_a_cancelled_request_leaves_and_disturbs_no_other() -> None:
    model = policy()
    batcher = ContinuousBatcher(model, max_batch_size=2)
    running, kept, waiting = (make_request(model, prompt, SamplingParams(12, 0.0)) for prompt in PROMPTS[:3])
    for request in (running, kept, waiting):
        batcher.submit(request)
    assert batcher.step() == batcher.step() == []
    running.cancelled.set()
    waiting.cancelled.set()
    assert batcher.step() == [(running, None), (waiting, None)]
    while batcher.is_busy:
        batcher.step()
    [alone] = kept.engine.generate([kept.prompt], 1, kept.sampling)
    assert tuple(kept.row.ids) == alone.ids


def test_a_prompt_that_fills_the_window_is_refused_at_once() -> None:
    model = policy(max_position_embeddings=16)
    batcher = ContinuousBatcher(model)
    with pytest.raises(UserError, match="the prompt has 19 tokens"):
        batcher.submit(make_request(model, PROMPTS[1], SAMPLINGS[0]))
    assert not batcher.is_busy
