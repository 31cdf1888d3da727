"""Which model to take, by language, time and computer."""

from __future__ import annotations

import json

import pytest

from preftune.cli.main import run
from preftune.training import model_suggestions
from preftune.training.model_suggestions import MODELS, ModelRequirements, suggest_models

GB = 10**9
NEEDS = [ModelRequirements(model.name, 600.0 * 3**n, 2**n * GB, 12 * GB) for n, model in enumerate(MODELS)]
"""10, 30, 90, 270, 810 and 2430 minutes; 1, 2, 4, 8, 16 and 32 GB of 12."""


@pytest.mark.parametrize(
    ("language", "minutes", "titles"),
    [
        ("en", 5, "SmolLM2 135M, SmolLM2 360M, Qwen 3 0.6B"),  # none in time: the smallest first
        ("en", 30, "SmolLM2 360M, SmolLM2 135M, Qwen 3 0.6B"),  # two in time, and the next one
        ("en", 300, "Qwen 3 1.7B, Qwen 3 0.6B, SmolLM2 360M"),
        ("en", 9999, "Qwen 3 1.7B, Qwen 3 0.6B, SmolLM2 360M"),  # 4B needs 16 GB
        ("zh", 30, "Qwen 3 0.6B, Qwen 3 1.7B, Qwen 3 4B"),
        ("de", 300, "Qwen 3 1.7B, Qwen 3 0.6B, Qwen 3 4B"),
    ],
)
def test_the_best_that_learn_in_the_time_come_first(language: str, minutes: int, titles: str) -> None:
    assert ", ".join(model.title for model, _ in suggest_models(language, minutes, NEEDS)) == titles


def test_sizes_parameters_and_downloads_belong_together() -> None:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    for model in MODELS:
        with torch.device("meta"):
            whole = AutoModelForCausalLM.from_config(
                AutoConfig.for_model(**model_suggestions.build_model_config(model))
            )
        assert sum(weight.numel() for weight in whole.parameters()) == model.parameters, model.name
        assert 2 * model.parameters <= model.download < 2.6 * model.parameters, (
            "bf16; some files have the shared embeddings twice"
        )


def test_the_command_names_three_and_how_to_go_on(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(
        model_suggestions,
        "estimate_requirements",
        lambda models: [one for one in NEEDS if one.name in {model.name for model in models}],
    )
    monkeypatch.setenv("COLUMNS", "120")
    assert run(["models", "--language", "zh", "--minutes", "100"]) == 0
    said = capsys.readouterr().out
    assert "90 min" in said and "4 h, too long" in said and "14.9 GB, too much" in said and "smollm2" not in said
    assert "preftune train dpo model=Qwen/Qwen3-0.6B data=YOUR_DATA" in said
    assert run(["models", "language=en", "minutes=30", "--json"]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert [(row["name"], row["seconds"]) for row in rows[1:]] == [("smollm2", 600), ("Qwen/Qwen3-0.6B", 5400)]
    assert run(["models", "language=en", "--json"]) == 0
    assert len(json.loads(capsys.readouterr().out)) == len(MODELS)
    assert (
        run(["train", "dpo", "data=sample:support", "output=x"]) == 2 and "`preftune models`" in capsys.readouterr().err
    )


@pytest.mark.long
def test_an_ordinary_training_is_measured_without_the_model() -> None:
    small, large = model_suggestions.estimate_requirements(MODELS[:2])
    assert 0 < small.seconds < large.seconds and MODELS[0].parameters * 4 < small.memory < large.memory


def test_the_reward_encoder_follows_the_language_and_the_time():
    from preftune.training.model_suggestions import MODELS, ModelRequirements, suggest_reward_encoder

    rows = [(MODELS[2], ModelRequirements(MODELS[2].name, seconds=3600, memory=1, available=2))]
    assert suggest_reward_encoder("en", 30, rows).endswith("all-MiniLM-L6-v2")
    assert suggest_reward_encoder("en", 120, rows).endswith("ModernBERT-base")
    assert "multilingual" in suggest_reward_encoder("zh", 30, rows)
