"""Opening models: what cannot work is refused before any work starts."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForSequenceClassification

from preftune.config.run import LoraConfig
from preftune.errors import UserError
from preftune.models import load
from preftune.models.load import locate_model
from preftune.models.open import open_policy
from tests import tiny
from tests.training import runs
from tests.training.online import small


@pytest.mark.parametrize("method", ["dpo", "grpo"])
def test_a_reference_with_other_tokens_is_refused_before_training(method: str, tmp_path: Path) -> None:
    other, place = tiny.save_with_other_tokens(tmp_path / "other"), small.place(tmp_path)
    words = (
        small.words(place, tmp_path / "run", method)
        if method == "grpo"
        else runs.command(method, place / "model", tmp_path / "run")
    )
    with pytest.raises(UserError, match="the reference model has another tokenizer"):
        runs.train([*words, f"reference={other}"])


def test_a_reward_model_with_tied_embeddings_is_no_policy(tmp_path: Path) -> None:
    start = tiny.save(tmp_path / "start", tie_word_embeddings=True)
    AutoModelForSequenceClassification.from_pretrained(start, num_labels=1).save_pretrained(start)
    with pytest.raises(UserError, match="this is a reward model, and a language model is needed"):
        open_policy(str(start))


def test_the_fingerprint_covers_old_weights_and_parts_in_subfolders(tmp_path: Path) -> None:
    model = tmp_path / "model"
    (model / "parts").mkdir(parents=True)
    (model / "config.json").write_text("{}")
    torch.save({"a": torch.zeros(1)}, model / "pytorch_model.bin")
    (model / "parts" / "1.safetensors").write_bytes(b"one")
    (model / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"b": "parts/1.safetensors"}}))
    found = [load.hash_model_files(load.locate_model(str(model)))]
    torch.save({"a": torch.ones(1)}, model / "pytorch_model.bin")
    found.append(load.hash_model_files(load.locate_model(str(model))))
    (model / "parts" / "1.safetensors").write_bytes(b"two")
    found.append(load.hash_model_files(load.locate_model(str(model))))
    shutil.copytree(model, tmp_path / "copy")
    assert len(set(found)) == 3 and load.hash_model_files(load.locate_model(str(tmp_path / "copy"))) == found[-1]


def test_every_id_that_the_model_ends_a_turn_with_is_in_its_tokenizer(tmp_path: Path) -> None:
    start = tiny.save(tmp_path / "start")
    (start / "generation_config.json").write_text(json.dumps({"eos_token_id": [2, 5]}))
    assert load.load_tokenizer(load.locate_model(str(start))).turn_ends == {2, 5}
    (start / "generation_config.json").unlink()
    config = json.loads((start / "config.json").read_text()) | {"eos_token_id": 6}
    (start / "config.json").write_text(json.dumps(config))
    assert load.load_tokenizer(load.locate_model(str(start))).turn_ends == {2, 6}


def test_the_folder_of_a_run_means_its_trained_model(tmp_path: Path) -> None:
    final = tiny.save(tmp_path / "mine" / "final")
    assert locate_model(str(tmp_path / "mine")) == locate_model(str(final))


def test_an_adapter_that_leaves_the_experts_out_says_so(tmp_path: Path) -> None:
    start = tiny.save(tmp_path / "start", "qwen3_moe", num_experts=4, num_experts_per_tok=2, moe_intermediate_size=16)
    said = [any("experts of this model stay as they are" in line for line in open_policy(str(start), lora=lora).backbone.notices)
            for lora in (None, LoraConfig())]  # fmt: skip
    assert said == [False, True]
