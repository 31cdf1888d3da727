"""Model recommendations, with the time and memory of a typical run on this machine. Nothing is downloaded."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from preftune.config.model_name import SMALL_MODEL

SMALL_DATA_SETTINGS: Mapping[str, str] = {
    "lora": "{}",
    "epochs": "4",
    "prompts_per_step": "4",
    "tokens_per_microbatch": "2048",
}
"""Settings for 50 to 500 annotations, on a computer without a large GPU."""
TONE_SETTINGS: Mapping[str, str] = {"lr": "3e-4", "method.sft_weight": "1"}
"""DPO alone learns to rank off-policy answers but keeps its writing style. An SFT term also teaches their tone."""
COMPARISONS = 100
"""Number of comparisons in a typical run."""
WORDS = 200
"""Words in the question and both answers of a typical comparison."""
TOKENS = 256
"""Tokens in the question and both answers of a typical comparison."""
SETTINGS = [f"{name}={value}" for name, value in {**SMALL_DATA_SETTINGS, **TONE_SETTINGS}.items()]


@dataclass(frozen=True)
class Model:
    """An instruction-tuned model that can be downloaded without a login."""

    name: str
    title: str
    parameters: int
    download: int
    """Bytes."""
    sizes: tuple[int, int, int, int, int, int]
    """The values of `SIZE_KEYS` in its config.json."""
    english: bool = False
    """Whether it is English-only. Qwen 3 was trained on 119 languages."""
    licence: str = "Apache 2.0"


SIZE_KEYS = (
    "hidden_size",
    "intermediate_size",
    "num_hidden_layers",
    "num_attention_heads",
    "num_key_value_heads",
    "vocab_size",
)
MODELS = (
    Model(SMALL_MODEL, "SmolLM2 135M", 134_515_008, 269_060_552, (576, 1536, 30, 9, 3, 49152), english=True),
    Model(
        "HuggingFaceTB/SmolLM2-360M-Instruct",
        "SmolLM2 360M",
        361_821_120,
        723_674_912,
        (960, 2560, 32, 15, 5, 49152),
        english=True,
    ),
    Model("Qwen/Qwen3-0.6B", "Qwen 3 0.6B", 596_049_920, 1_503_300_328, (1024, 3072, 28, 16, 8, 151936)),
    Model("Qwen/Qwen3-1.7B", "Qwen 3 1.7B", 1_720_574_976, 4_063_515_592, (2048, 6144, 28, 16, 8, 151936)),
    Model("Qwen/Qwen3-4B-Instruct-2507", "Qwen 3 4B", 4_022_468_096, 8_044_936_192, (2560, 9728, 36, 32, 8, 151936)),
    Model("Qwen/Qwen3-8B", "Qwen 3 8B", 8_190_735_360, 16_381_470_720, (4096, 12288, 36, 32, 8, 151936)),
)
"""As of December 2026, from weakest to strongest."""


@dataclass(frozen=True)
class ModelRequirements:
    """Estimated time and memory of a typical run of a model on this machine."""

    name: str
    seconds: float
    memory: float
    """Bytes."""
    available: float


def estimate_requirements(models: Sequence[Model] = MODELS) -> list[ModelRequirements]:
    """Estimate the requirements of each model, as `preftune plan` does."""
    from transformers import AutoConfig

    from preftune.config.file import load_config
    from preftune.methods import DPO
    from preftune.training.memory import make_typical_records
    from preftune.training.plan import estimate_duration, estimate_process_memory, measure_local_machine

    needs = []
    machine = None
    with tempfile.TemporaryDirectory() as folder:
        for model in models:
            path = Path(folder, model.title)
            AutoConfig.for_model(**build_model_config(model)).save_pretrained(path)
            overrides = [f"model={json.dumps(str(path))}", "data=none", "output=none", f"max_length={TOKENS}"]
            config = load_config(DPO.config, None, [*overrides, *SETTINGS])
            machine = machine or measure_local_machine(config)
            size = estimate_process_memory(config, machine, make_typical_records(config))
            steps, seconds = estimate_duration(
                config, machine, size, [*make_typical_records(config)(TOKENS)] * COMPARISONS
            )
            needs.append(ModelRequirements(model.name, steps * seconds, size.total, machine.memory))
    return needs


def build_model_config(model: Model) -> dict[str, Any]:
    """Return the model's `transformers` config as a dictionary."""
    kind = {"model_type": "llama"} if model.english else {"model_type": "qwen3", "head_dim": 128}
    return {**kind, **dict(zip(SIZE_KEYS, model.sizes, strict=True)), "tie_word_embeddings": model.parameters < 5e9}


def list_models_for_language(language: str) -> list[Model]:
    """Return the models that support a language, given as `en`, `zh` and so on."""
    return [model for model in MODELS if language == "en" or not model.english]


def suggest_models(
    language: str, minutes: float, needs: Sequence[ModelRequirements]
) -> list[tuple[Model, ModelRequirements]]:
    """Return the three best models that fit the time and memory, best first. The next larger ones fill any gap."""
    needs_by_name = {entry.name: entry for entry in needs}
    rows = [(model, needs_by_name[model.name]) for model in list_models_for_language(language)]
    fitting = [row for row in rows if fits_time_and_memory(row[1], minutes)]
    too_large = [row for row in rows if row not in fitting]
    return [*reversed(fitting), *too_large][:3]


def fits_time_and_memory(needs: ModelRequirements, minutes: float) -> bool:
    """Return whether a model trains within `minutes` and fits into memory."""
    return needs.seconds <= 60 * minutes and needs.memory <= needs.available


REWARD_ENCODERS = {
    "en": ("sentence-transformers/all-MiniLM-L6-v2", "answerdotai/ModernBERT-base"),
    "other": ("sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2", "FacebookAI/xlm-roberta-base"),
}
"""A small and a base-size encoder for reward models, by language."""
BASE_ENCODER_MIN_PARAMETERS = 500_000_000
"""A computer that can train a language model of this size in time can afford the base-size encoder."""


def suggest_reward_encoder(language: str, minutes: float, rows: Sequence[tuple[Model, ModelRequirements]]) -> str:
    """Return the encoder to train as a reward model, given the language models that `suggest_models` returned."""
    small, base = REWARD_ENCODERS.get(language, REWARD_ENCODERS["other"])
    for model, needs in rows:
        if model.parameters >= BASE_ENCODER_MIN_PARAMETERS and fits_time_and_memory(needs, minutes):
            return base
    return small
