"""Hybrid models decode prompts of any lengths in one batch, with the numbers of plain transformers."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from preftune.sampling.sampling import SamplingParams
from tests.models.test_families import logps
from tests.models.test_hybrid import RARE, open_with_long_memory
from tests.sampling.test_engine import ALIKE, drawn


@pytest.mark.parametrize("kind", ["qwen3_5_text", "lfm2", *(pytest.param(k, marks=pytest.mark.long) for k in RARE)])
@pytest.mark.parametrize(
    "prompts", [[*ALIKE, [*range(20, 33)]], [[9], [8, 30], [*range(50, 130)]]], ids=["shared", "apart"]
)
def test_responses_have_the_logprobs_of_the_plain_model(kind: str, prompts: list[list[int]], tmp_path: Path) -> None:
    plain, policy = open_with_long_memory(kind, tmp_path)
    passes = []
    policy.hf.get_input_embeddings().register_forward_hook(lambda *_: passes.append(1))
    samples = drawn(policy, SamplingParams(max_new_tokens=12), prompts=prompts, n=2)
    assert len(passes) <= 1 + 12, "one probe, one prefill, and one pass for each further token"
    for (prompt, _), sample in samples.items():
        expected = logps(plain, np.array(prompts[prompt]), np.array(sample.ids))
        np.testing.assert_allclose(sample.logp, expected.detach(), atol=1e-4)
