"""The sampler's copy of the weights can hold the LoRA adapter, and leaves the model as it was."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from preftune.models.lora import LoraAdapter
from preftune.sampling import inference_weights
from preftune.sampling.sampling import SamplingParams
from tests.sampling.test_engine import PROMPTS, drawn, fresh_logp, policy


def make_adapted_policy(compute: torch.dtype) -> tuple[Any, list[int]]:
    """Return a policy with a trained adapter, and a list that grows whenever the adapter is run."""
    model = policy("qwen2", compute=compute)
    adapter = LoraAdapter(model.hf, rank=4, alpha=8, dropout=0.0, targets="all-linear")
    calls: list[int] = []
    for layer in adapter.layers:
        torch.nn.init.normal_(layer.lora_B["default"].weight, std=0.05)
        layer.lora_B["default"].register_forward_hook(lambda *_: calls.append(1))
    return model, calls


def test_a_prepacked_fp32_copy_holds_the_adapter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inference_weights, "PACKED_FP32_BYTES", range(2**31))
    model, calls = make_adapted_policy(torch.float32)
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    samples = drawn(model, SamplingParams(max_new_tokens=16))
    assert not calls
    assert fresh_logp(model, PROMPTS, samples) < 1e-4
    assert calls
    assert all(torch.equal(tensor, before[name]) for name, tensor in model.state_dict().items())


@pytest.mark.parametrize("merge", [False, True])
def test_bf16_merges_only_on_request(merge: bool) -> None:
    model, calls = make_adapted_policy(torch.bfloat16)
    samples = drawn(model, SamplingParams(max_new_tokens=4), merge_adapter=merge)
    assert bool(calls) != merge
    assert fresh_logp(model, PROMPTS, samples) < 0.2
