"""With LoRA, vLLM gets only the adapter after each step."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch

from preftune.config.run import LoraConfig
from preftune.errors import UserError
from preftune.models.open import open_policy
from preftune.sampling.vllm import engine
from preftune.sampling.vllm.adapters import ServedAdapters, can_serve_adapter, perturb_adapter
from preftune.utils.http import HttpClient
from tests.sampling.fake_vllm import Fake
from tests.sampling.served import ServedWithAdapters
from tests.training import runs
from tests.training.online.test_served import ROOT, fake, place, served  # noqa: F401

LORA = ("lora.rank=2", "lora.alpha=8", "lora.rslora=true", "lr=5e-2")


def assert_sampled_on_policy(output: Path) -> None:
    rows = [row for row in runs.rows(output) if row["kind"] == "train"]
    assert len(rows) == 3 and all(row["sampler_gap"] < 1e-4 for row in rows) and rows[-1]["kl_response_k3"] > 1e-3


@pytest.mark.long
def test_only_the_adapter_is_sent_and_a_server_that_lost_it_gets_it_again(place: Path, fake: Fake) -> None:
    side = ServedWithAdapters(fake, place / "model")
    loaded_at_once = []

    def reply(body, count):
        loaded_at_once.append(len(side.adapters))
        if count == 12:
            side.adapters.clear()
        return side.reply(body, count)

    fake.reply = reply
    assert runs.train(served(place, fake, *LORA, "rollout.vllm.weights=adapter", "rollout.vllm.parallel=1")) == 0
    assert_sampled_on_policy(place / "run")
    assert side.folders == [] and len(side.bytes_received) == 3 + 1
    assert max(side.bytes_received) < (place / "model" / "model.safetensors").stat().st_size / 4
    assert max(loaded_at_once) == 1 and side.adapters == {}


@pytest.mark.long
def test_a_server_that_ignores_the_adapter_is_noticed(place: Path, fake: Fake) -> None:
    ServedWithAdapters(fake, place / "model").deaf = True
    with pytest.raises(UserError, match="does not serve the new weights"):
        runs.train(served(place, fake, *LORA, "rollout.vllm.weights=adapter"))


@pytest.mark.long
@pytest.mark.parametrize("ignores", [False, True])
def test_auto_sends_the_adapter_unless_the_server_fails_a_trial(
    ignores: bool, place: Path, monkeypatch, capsys
) -> None:
    python = place / "python"
    python.write_text(
        f'#!/bin/sh\nPYTHONPATH="{ROOT}/src:{ROOT}" exec "{sys.executable}" -m tests.sampling.fake_policy "$@"\n'
    )
    python.chmod(0o755)
    saved = []
    save = engine.save_model
    monkeypatch.setattr(
        engine, "save_model", lambda *words, **more: (saved.append(more["adapted"]), save(*words, **more))
    )
    more = ["rollout.vllm.urls=[]", f"rollout.vllm.python={python}"]
    if ignores:
        more.append("rollout.vllm.arguments=[--ignore-adapters]")
    assert runs.train(served(place, Fake(), *LORA, *more)) == 0
    assert_sampled_on_policy(place / "run")
    assert saved == ([False, True, True, True] if ignores else [False])
    assert ("merged weights are sent instead" in "".join(capsys.readouterr())) == ignores


def test_a_version_stays_loaded_until_its_requests_end(fake: Fake) -> None:
    unloaded = []
    fake.routes["/v1/load_lora_adapter"] = lambda body: (200, "")
    fake.routes["/v1/unload_lora_adapter"] = lambda body: (200, unloaded.append(body["lora_name"]))
    adapters = ServedAdapters(HttpClient(fake.url), "here", 30)
    adapters.add(Path("a"))
    with adapters.use_latest() as in_use:
        adapters.add(Path("b"))
        adapters.add(Path("c"))
        assert in_use.name == "a" and unloaded == ["b"]
    adapters.add(Path("d"))
    assert unloaded == ["b", "a", "c"]
    fake.routes["/v1/load_lora_adapter"] = lambda body: (404, {"detail": "Not Found"})
    with pytest.raises(UserError, match=r"status 404.*--enable-lora"):
        adapters.add(Path("e"))


def test_the_trial_adapter_changes_no_weight_and_no_random_state(tiny_llama: Path) -> None:
    model = open_policy(str(tiny_llama), lora=LoraConfig(rank=4))
    before = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    random_state = torch.get_rng_state()
    with perturb_adapter(model.hf), torch.no_grad():
        layer = model.backbone.adapter.layers[0]
        assert layer.get_delta_weight("default").norm() / layer.weight.norm() == pytest.approx(0.05, rel=0.3)
    torch.testing.assert_close(model.state_dict(), before, atol=0, rtol=0)
    assert torch.equal(torch.get_rng_state(), random_state)


@pytest.mark.parametrize(("target", "expected"), [("q_proj", True), ("lm_head", False), ("embed_tokens", False)])
def test_only_adapters_on_inner_linear_layers_are_sent_alone(target: str, expected: bool, tiny_llama: Path) -> None:
    assert can_serve_adapter(open_policy(str(tiny_llama), lora=LoraConfig(rank=2, targets=(target,))).hf) == expected
