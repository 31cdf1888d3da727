"""What is decided from the memory plan: what shares the GPU, `rollout.engine=auto`, and refusing a run early."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from transformers import AutoConfig

from preftune.cli.common.arguments import resolve_arguments
from preftune.errors import UserError
from preftune.runs.resume import ResumeState
from preftune.training import engine_choice, plan
from preftune.training.memory import make_typical_records
from preftune.training.plan import describe_gpu_machine, estimate_process_memory, require_models_fit, resolve_engine
from tests.training import prompted, runs
from tests.training.online.test_asynchronous import words

CARD = describe_gpu_machine(1, 24, None)
LLAMA_8B = {
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
}
PARAMETERS = 8_030_261_248
"""Of Llama-3.1-8B, from its model card."""
EMBEDDINGS = 128256 * 4096


@pytest.fixture(scope="module")
def llama_8b(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Only its config."""
    folder = tmp_path_factory.mktemp("llama")
    AutoConfig.for_model("llama", **LLAMA_8B).save_pretrained(folder)
    return folder


def grpo(model: Path, *more: str) -> Any:
    common = ["data=none", "output=none", "judge=length", "lora.rank=16", "gradient_checkpointing=true"]
    settings = dict(word.split("=", 1) for word in (*common, *more))
    return resolve_arguments(["grpo", f"model={model}", *(f"{key}={value}" for key, value in settings.items())])[1]


def estimate(config: Any) -> Any:
    return estimate_process_memory(config, CARD, make_typical_records(config))


@pytest.mark.long
def test_the_plan_counts_vllm_and_the_judge(llama_8b: Path) -> None:
    assert estimate(grpo(llama_8b)).total < CARD.memory
    with_vllm = estimate(grpo(llama_8b, "rollout.engine=vllm"))
    assert with_vllm.peak_parts["vLLM's weights"] == pytest.approx(2 * PARAMETERS, rel=0.01)
    assert with_vllm.total > CARD.memory and "gradients" not in with_vllm.peak_parts
    elsewhere = estimate(grpo(llama_8b, "rollout.engine=vllm", "rollout.vllm.urls=http://127.0.0.1:8000"))
    assert elsewhere.total < CARD.memory
    with_judge = estimate(grpo(llama_8b, f"judge={llama_8b}"))
    assert with_judge.parts["judge"] == pytest.approx(2 * (PARAMETERS - 2 * EMBEDDINGS) + 4 * EMBEDDINGS, rel=0.001)


@pytest.mark.long
def test_a_run_whose_weights_exceed_the_gpu_is_refused_with_settings_that_fit(
    llama_8b: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plan, "measure_local_machine", lambda *_, **__: CARD)
    with pytest.raises(UserError, match=r"vLLM's weights 15\.0.*the GPU has 24\.0") as refusal:
        require_models_fit(grpo(llama_8b, "rollout.engine=vllm", "max_length=1024", "tokens_per_microbatch=1024"))
    assert "It fits with" in str(refusal.value)
    too_many_activations = grpo(llama_8b, "gradient_checkpointing=false")
    assert estimate(too_many_activations).total > CARD.memory
    require_models_fit(too_many_activations)  # its texts may be short


@pytest.mark.long
def test_auto_takes_vllm_where_it_is_installed_and_fits(llama_8b: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def choose(gigabytes: int, installed: bool, *more: str) -> tuple[str, str]:
        monkeypatch.setattr(plan, "measure_local_machine", lambda *_, **__: describe_gpu_machine(1, gigabytes, None))
        monkeypatch.setattr(engine_choice, "is_vllm_installed", lambda _: installed)
        config, line = resolve_engine(grpo(llama_8b, "rollout.engine=auto", *more), ResumeState())
        return config.rollout.engine, line

    assert choose(80, True) == ("vllm", "Sampling with vLLM.")
    for (engine, line), reason in (
        (choose(24, True), "with vLLM the run needs"),
        (choose(80, False), "not installed"),
        (choose(80, True, "rollout.temperature=3"), "temperatures"),
    ):
        assert engine == "local" and reason in line and "slower than vLLM" in line


@pytest.mark.long
def test_a_resumed_run_keeps_the_engine_that_auto_chose(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    place = prompted.place(tmp_path, 6)
    auto = ("rollout.engine=auto", f"rollout.vllm.python={tmp_path / 'missing'}")
    assert runs.train(words(place, place / "run", *auto, "max_steps=1")) == 0
    monkeypatch.setattr(engine_choice, "is_vllm_installed", lambda _: True)
    assert runs.train(words(place, place / "run", *auto, "max_steps=2")) == 0
    assert json.loads((place / "run" / "run.json").read_text())["config"]["rollout"]["engine"] == "local"
    assert [row["step"] for row in runs.rows(place / "run") if row["kind"] == "train"] == [1, 2]
