"""vLLM itself: minutes, so `PREFTUNE_VLLM_PYTHON=.../bin/python pytest -m slow tests/sampling/test_vllm_real.py` runs it."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from preftune.config.rollout import VllmConfig
from preftune.config.run import LoraConfig
from preftune.data import formats
from preftune.data.packing.batch import collate
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.models import load
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel
from preftune.models.save import save_model
from preftune.sampling.agreement import compute_response_logps, measure_logp_agreement
from preftune.sampling.engine import LocalEngine
from preftune.sampling.sampling import SamplingParams, apply_repetition_penalty
from preftune.sampling.vllm import transfer
from preftune.sampling.vllm.adapters import build_lora_arguments
from preftune.sampling.vllm.engine import VllmSampler
from tests import tiny, tiny_images
from tests.sampling import shared_file
from tests.sampling.gloo_group import GlooGroup

PYTHON = os.environ.get("PREFTUNE_VLLM_PYTHON")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not PYTHON, reason="PREFTUNE_VLLM_PYTHON names no Python with vLLM"),
]
NOISE = {torch.float32: 1e-4, torch.bfloat16: 0.1}
"""Mean difference of log-probabilities that is rounding."""


@pytest.fixture(scope="module", params=[torch.float32, torch.bfloat16], ids=["fp32", "bf16"])
def sides(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """A server, the model and tokenizer that it serves, prompts, and what was said."""
    source = load.locate_model("smollm2")
    tokenizer, model = load.load_tokenizer(source), LanguageModel(load.load_causal_lm(source), compute=request.param)
    folder = tmp_path_factory.mktemp("model") / "smollm2"
    save_model(model, tokenizer, folder)
    found = formats.read_prompts(["sample:hh_pairs"], limit=40).examples
    prompts = [ids for e in found if len(ids := tokenizer.encode_prompt(e.prompt)) <= 200][:6]
    said: list[str] = []
    config = VllmConfig(python=PYTHON, arguments=("--max-model-len", "1024"))
    with VllmSampler(
        config, str(folder), tokenizer.turn_ends, tokenizer.decode, compute=request.param, say=said.append
    ) as server:
        yield server, model, tokenizer, prompts, said


def paired(prompts: Any, samples: Any) -> Any:
    return [(prompts[one.prompt], one) for one in samples]


def test_log_probabilities_are_the_trainer_s(sides: Any) -> None:
    server, model, tokenizer, prompts, _ = sides
    noise = NOISE[model.backbone.compute]
    for sampling in (
        SamplingParams(24),
        SamplingParams(24, 0.7, 0.9, 50, 0.0, 1.1),
        SamplingParams(24, 0.0),
        SamplingParams(48, 0.6, stop=("the", "\n")),
    ):
        found = list(server.generate(prompts, 2, sampling, 3))
        assert len(found) == 12
        agreed = measure_logp_agreement(model, paired(prompts, found))
        print(f"\n{sampling}: {agreed}")
        assert agreed.mean < noise and agreed.k3 < noise
        for one in found:
            ended = one.ids[-1] in tokenizer.turn_ends
            assert (one.finish == "stop") == (ended or one.text_end is not None) and not tokenizer.turn_ends & set(
                one.ids[:-1]
            )
            if one.text_end is not None:
                assert tokenizer.decode(one.ids)[one.text_end :].startswith(("the", "\n"))
        if model.backbone.compute == torch.float32:  # in bf16 rounding decides between likely tokens
            again = {(s.prompt, s.number): s.ids for s in server.generate(prompts, 2, sampling, 3)}
            assert sum(again[s.prompt, s.number] == s.ids for s in found) >= 10, (
                "the same seed draws the same but for rounding"
            )


def test_the_shaped_distribution_is_ours(sides: Any) -> None:
    server, model, _, prompts, _ = sides
    sampling = SamplingParams(24, 0.7, 0.9, 50, 0.0, 1.1)
    (one,) = server.generate(prompts[:1], 1, sampling, 3)
    model.backbone.use_packed(False)
    with torch.no_grad(), model.backbone.precision():
        logits = model.hf(torch.tensor([[*prompts[0], *one.ids]])).logits[0].float()
    model.backbone.use_packed(True)
    worst = 0.0
    for k, token in enumerate(one.ids):
        before, row = [*prompts[0], *one.ids[:k]], logits[len(prompts[0]) + k - 1][None]
        seen = torch.zeros_like(row, dtype=torch.bool)
        seen[0, torch.tensor(before)] = True
        values, ids = (apply_repetition_penalty(row, seen, 1.1) / 0.7).topk(50)
        share = values.softmax(1)
        told = values.masked_fill(share.cumsum(1) - share >= 0.9, -torch.inf).log_softmax(1)[ids == token]
        worst = max(worst, abs(float(told[0]) - float(one.drawn_logp[k])) if len(told) else np.inf)
    if model.backbone.compute == torch.float32:
        assert worst < 1e-3


def test_greedy_is_ours(sides: Any) -> None:
    server, model, tokenizer, prompts, _ = sides
    if model.backbone.compute != torch.float32:
        pytest.skip("in bf16 rounding decides between likely tokens")
    theirs = {s.prompt: s.ids for s in server.generate(prompts, 1, SamplingParams(24, 0.0))}
    assert theirs == {
        s.prompt: s.ids for s in LocalEngine(model, tokenizer.turn_ends).generate(prompts, 1, SamplingParams(24, 0.0))
    }


def test_more_prompts_than_a_batch_holds(sides: Any) -> None:
    """On a CPU vLLM 0.32 dies when it reads a part of a prompt that has a seed."""
    server, _, _, _, said = sides
    long = [[*range(100 + i, 400 + i)] for i in range(64)]
    assert len(list(server.generate(long, 1, SamplingParams(4), 3))) == 64 and said == []


def test_a_server_that_is_killed_loses_nothing(sides: Any) -> None:
    server, model, _, prompts, said = sides
    found = []
    for one in server.generate(prompts, 4, SamplingParams(24), 5):
        found.append(one)
        if len(found) == 5:
            os.killpg(server.services[0].child._process.pid, signal.SIGKILL)
    assert len({(s.prompt, s.number) for s in found}) == len(found) == 24 and "it is started again" in said[-1]
    assert measure_logp_agreement(model, paired(prompts, found)).mean < NOISE[model.backbone.compute]


def test_new_weights_arrive_and_old_ones_would_be_noticed(sides: Any, tmp_path: Path) -> None:
    server, model, tokenizer, prompts, said = sides
    noise = NOISE[model.backbone.compute]
    said.clear()
    assert server.push(model, tokenizer, tmp_path).mean < noise
    generator = torch.Generator().manual_seed(0)
    for size in (0.003, 0.1):
        with torch.no_grad():
            for parameter in model.hf.parameters():
                parameter += size * parameter.std() * torch.randn(parameter.shape, generator=generator)
        if size == 0.1:
            with pytest.raises(UserError, match="does not serve the new weights"):
                server.verify_weights(model, tokenizer)
        agreed = server.push(model, tokenizer, tmp_path)
        print(f"\nafter a step of {size}: {agreed}")
        assert agreed.mean < noise
        assert (
            measure_logp_agreement(model, paired(prompts, server.generate(prompts, 1, SamplingParams(12), 3))).mean
            < noise
        ), "no old key or value is left"
    assert said == [], "none of it needed a new start"
    os.killpg(server.services[0].child._process.pid, signal.SIGKILL)
    found = list(server.generate(prompts, 1, SamplingParams(12), 9))
    assert measure_logp_agreement(model, paired(prompts, found)).mean < noise, (
        "started again, it has the newest weights"
    )


def test_small_steps_of_training_raise_no_alarm(sides: Any, tmp_path: Path) -> None:
    """Steps that change log-probabilities by no more than rounding in bf16 does."""
    server, model, tokenizer, _, _ = sides
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    server.push(model, tokenizer, tmp_path)
    for seed in range(6):
        optimizer.zero_grad()
        model(collate([tiny.record(20, (40,), seed=seed)])).mean().neg().backward()
        optimizer.step()
        with pytest.raises(UserError, match="does not serve the new weights"):
            server.verify_weights(model, tokenizer)
        server.push(model, tokenizer, tmp_path)


@pytest.mark.parametrize("weights", ["nccl", "ipc"])
def test_weights_arrive_without_a_file(weights: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """vLLM's own ways for new weights, with gloo in place of NCCL and a file in place of a GPU's memory.

    The model's words and language head are one tensor or two.
    """
    monkeypatch.setattr(transfer, "NcclGroup", GlooGroup)
    monkeypatch.setattr(transfer, "allocate_ipc_buffer", shared_file.shared_memory)
    theirs = Path(__file__).with_name("gloo_engine.py").read_text() if weights == "nccl" else shared_file.IN_WORKER
    for tied in (False, True):
        folder = tmp_path / f"tied-{tied}"
        tiny.save(folder, scale=2.0, tie_word_embeddings=tied, hidden_size=128, head_dim=32)
        source = load.locate_model(str(folder))
        tokenizer, model = (
            load.load_tokenizer(source),
            LanguageModel(load.load_causal_lm(source), compute=torch.float32),
        )
        arguments = ("--weight-transfer-config", '{"backend": "gloo"}') if weights == "nccl" else ()
        config = VllmConfig.model_validate({"python": PYTHON, "weights": weights, "arguments": arguments})
        server = VllmSampler(config, str(folder), tokenizer.turn_ends, tokenizer.decode, compute=torch.float32)
        worker = server.services[0].child.modules / "preftune_worker.py"  # type: ignore[union-attr]
        worker.write_text(worker.read_text() + theirs)
        with server:
            for _ in range(3):
                assert server.push(model, tokenizer).mean < 1e-4
                assert (
                    measure_logp_agreement(
                        model, paired([[5, 6]], server.generate([[5, 6]], 4, SamplingParams(12), 3))
                    ).mean
                    < 1e-4
                )
                with torch.no_grad():
                    for parameter in model.hf.parameters():
                        parameter += 0.1 * parameter.std() * torch.randn(parameter.shape)
            with pytest.raises(UserError, match="does not serve the new weights"):
                server.verify_weights(model, tokenizer)


def test_images_are_read_alike_also_by_new_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tiny_images, "TEXT", {**tiny_images.TEXT, "hidden_size": 128, "head_dim": 32})
    folder = tiny_images.save(tmp_path / "model")
    weights = load_file(
        folder / "model.safetensors"
    )  # vLLM 0.32 knows the weights that read images by the names of older models
    named = {name.replace("vision_tower.", "vision_tower.vision_model."): tensor for name, tensor in weights.items()}
    save_file(named, folder / "model.safetensors", {"format": "pt"})
    tokenizer, model = (
        load.load_tokenizer(load.locate_model(str(folder))),
        open_policy(str(folder), compute=torch.float32),
    )
    files = [tiny_images.picture(tmp_path / f"{colour}.png", colour) for colour in ("red", "blue")]
    prompts = [tokenizer.encode_prompt([Message("user", "Hi<image>!", {"images": [file]})]) for file in files]
    with VllmSampler(
        VllmConfig(python=PYTHON), str(folder), tokenizer.turn_ends, tokenizer.decode, compute=torch.float32
    ) as server:
        for _ in range(2):
            samples = list(server.generate(prompts, 3, SamplingParams(12), 3))
            assert len(samples) == 6 and measure_logp_agreement(model, paired(prompts, samples)).mean < 1e-4
            with torch.no_grad():
                for parameter in model.hf.parameters():
                    parameter += 0.1 * parameter.std() * torch.randn(parameter.shape)
            assert measure_logp_agreement(model, paired(prompts, samples)).mean > 1e-3, (
                "the old weights would be noticed"
            )
            server.push(model, tokenizer, tmp_path)


def test_an_adapter_update_gives_the_trainer_s_log_probabilities(tmp_path: Path) -> None:
    source = load.locate_model("smollm2")
    tokenizer = load.load_tokenizer(source)
    model = open_policy(source, lora=LoraConfig(rank=16))
    prompts = [tokenizer.encode_prompt([Message("user", text)]) for text in ("Name a river.", "What is rain?")]
    arguments = ("--max-model-len", "256", *build_lora_arguments(16, versions=2))
    config = VllmConfig(python=PYTHON, weights="adapter", arguments=arguments)
    server = VllmSampler(config, "", tokenizer.turn_ends, tokenizer.decode, compute=torch.float32)
    with closing(server):
        server.start_with(model, tokenizer, tmp_path)
        for layer in model.backbone.adapter.layers:
            torch.nn.init.normal_(layer.lora_B["default"].weight, std=0.02)
        stale = measure_logp_agreement(model, paired(prompts, server.generate(prompts, 2, SamplingParams(12), 3)))
        server.push(model, tokenizer, tmp_path)
        updated = measure_logp_agreement(model, paired(prompts, server.generate(prompts, 2, SamplingParams(12), 3)))
        sizes = {folder.name: sum(file.stat().st_size for file in folder.iterdir()) for folder in tmp_path.iterdir()}
        print(f"\nbefore the update: {stale}\nafter it: {updated}\nbytes: {sizes}")
        assert updated.mean < NOISE[torch.float32] and stale.mean > 0.01 and len(sizes) == 2
        os.killpg(server.services[0].child._process.pid, signal.SIGKILL)
        restarted = measure_logp_agreement(model, paired(prompts, server.generate(prompts, 2, SamplingParams(12), 3)))
        assert restarted.mean < NOISE[torch.float32]


def test_responses_in_flight_continue_with_new_weights(tmp_path: Path) -> None:
    """Each token's reported log-probability is that of the old weights up to some point, and of the new ones after."""
    folder = tiny.save(tmp_path / "model", scale=2.0, hidden_size=128, head_dim=32, max_position_embeddings=2048)
    tokenizer = load.load_tokenizer(load.locate_model(str(folder)))
    old, new = (open_policy(str(folder)) for _ in range(2))
    with torch.no_grad():
        for parameter in new.hf.parameters():
            parameter += 0.2 * parameter.std() * torch.randn(parameter.shape)
    server = VllmSampler(VllmConfig(python=PYTHON), str(folder), frozenset(), compute=torch.float32, continuous=True)
    with server, ThreadPoolExecutor(1) as thread:
        server.push(old, tokenizer, tmp_path)
        sampling = thread.submit(list, server.generate([[5, 6]], 1, SamplingParams(2000), 3))
        time.sleep(0.5)
        server.push(new, tokenizer, tmp_path)
        (sample,) = sampling.result()
    old_gap, new_gap = (
        abs(compute_response_logps(model, [[5, 6]], [sample.ids])[0] - sample.logp) for model in (old, new)
    )
    switch = int(np.flatnonzero(old_gap > 1e-3)[0])
    print(f"\nthe weights changed at token {switch}; largest difference after it: {new_gap[switch:].max():.1e}")
    assert switch > 0 and new_gap[switch:].max() < 1e-3
