"""Runs on records with images: from the words of a command to a folder that plain transformers reads."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForImageTextToText, AutoProcessor

from preftune.errors import UserError
from preftune.models.comparison import Predictions
from preftune.models.load import load_tokenizer, locate_model
from preftune.models.open import open_reward_model
from preftune.runs.metrics import read_metrics
from tests import tiny, tiny_images
from tests.training import runs
from tests.training.processes import run_world
from tests.training.runs import train
from tests.training.test_distributed import close

SETTINGS = ("prompts_per_step=2", "precision=fp32", "device=cpu", "threads=1", "show_responses=1")


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model and four pairs about drawn dots."""
    folder = tmp_path_factory.mktemp("dots")
    tiny_images.save(folder / "model", scale=1.0)
    rows: list[dict[str, Any]] = []
    for colour in ("red", "blue", "green", "black"):
        tiny_images.picture(folder / f"{colour}.png", colour)
        rows.append(
            {"images": [f"{colour}.png"], "prompt": "Which colour?", "chosen": colour, "rejected": "I see nothing."}
        )
    (folder / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    return folder


def run(folder: Path, method: str, *words: str, model: str = "model", output: Path | None = None) -> Path:
    output = output or folder / method
    train(
        [
            method,
            f"model={folder / model}",
            f"data.path={folder / 'pairs.jsonl'}",
            f"output={output}",
            *SETTINGS,
            *words,
            *([] if "max_steps" in str(words) else ["max_steps=2"]),
        ]
    )
    return output


def test_dpo_trains_what_transformers_reads(folder: Path) -> None:
    output = run(folder, "dpo", "lora.rank=4")
    first = next(line for line in read_metrics(output / "metrics.jsonl") if "loss" in line)
    assert first["loss"] == pytest.approx(math.log(2), abs=1e-5)
    model, processor = (kind.from_pretrained(output / "final") for kind in (AutoModelForImageTextToText, AutoProcessor))
    turns = [
        {
            "role": "user",
            "content": [{"type": "image", "path": str(folder / "red.png")}, {"type": "text", "text": "Which colour?"}],
        }
    ]
    inputs = processor.apply_chat_template(
        turns, tokenize=True, return_dict=True, return_tensors="pt", add_generation_prompt=True
    )
    assert model(**inputs).logits.isfinite().all()


def test_a_reward_model_with_images_can_be_opened_again(folder: Path) -> None:
    output = run(folder, "reward")
    source = locate_model(str(output))
    assert load_tokenizer(source).images is not None
    assert open_reward_model(source).head.weight.shape == torch.Size([1, 32])


def test_a_text_model_refuses_images_before_it_is_loaded(folder: Path) -> None:
    tiny.save(folder / "text")
    with pytest.raises(UserError, match="reads text alone"):
        run(folder, "sft", model="text")


def reward(completions: list[Any], images: list[Any], **_: Any) -> list[float]:
    """How red the picture is, if there is one, and how short the answer."""
    red = lambda seen: sum(one.getpixel((16, 16))[0] / 255 for one in seen)
    return [red(seen) - len(said[0]["content"]) / 100 for said, seen in zip(completions, images, strict=True)]


@pytest.mark.long
def test_grpo_samples_and_trains_with_images_and_goes_on_with_a_rollout_on_disk(folder: Path) -> None:
    words = ("rollout.n=2", "rollout.max_new_tokens=8", "rollout.prompts=4", f"judge={__file__}:reward", "save_every=1")
    straight = run(folder, "grpo", *words)
    stopped = folder / "stopped"
    for steps in (1, 2):
        run(folder, "grpo", *words, f"max_steps={steps}", output=stopped)
    first, *_ = losses = [
        [line for line in read_metrics(each / "metrics.jsonl") if "loss" in line] for each in (straight, stopped)
    ]
    assert len(first) == 2 and first[0]["score"] < 1
    assert first[0]["step_kl"] < 1e-6, "the step reads what was sampled from, images included"
    assert [line["loss"] for line in losses[1]] == [line["loss"] for line in first]
    assert (straight / "final" / "processor_config.json").is_file()


@pytest.mark.long
def test_conversations_about_images_are_trained_as_they_were_sampled(folder: Path, tmp_path: Path) -> None:
    talk = (
        f"environment={Path(__file__).parent / 'online/talk.py'}:Echo",
        "judge=environment",
        "rollout.n=4",
        "rollout.max_new_tokens=24",
        "rollout.stop=[e, a, o]",
    )
    rows = read_metrics(
        run(folder, "rloo", *talk, "max_length=200", "method.passes=2", output=tmp_path / "out") / "metrics.jsonl"
    )
    first = next(row for row in rows if "loss" in row)
    assert first["turns"] > 1 and first["ratio"] == 1.0 and first["sampler_gap"] < 1e-5


@pytest.mark.few(1)
@pytest.mark.parametrize(
    "words", [("teacher.system=Name the colour.",), ("teacher.model={model}", "method.responses=given")]
)
def test_a_teacher_sees_the_images(
    folder: Path, tmp_path: Path, words: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []
    forward = Predictions.of
    monkeypatch.setattr(
        Predictions, "of", lambda model, batch, *more: seen.append(batch.images) or forward(model, batch, *more)
    )
    words = tuple(word.format(model=folder / "model") for word in words)
    rows = read_metrics(
        run(folder, "distill", "rollout.max_new_tokens=8", *words, output=tmp_path / "out") / "metrics.jsonl"
    )
    assert [math.isfinite(row["loss"]) for row in rows if "loss" in row] == [True] * 2
    assert seen and all(images is not None and all(images.records) for images in seen)


@pytest.mark.long
def test_the_next_rollout_is_sampled_in_the_background(folder: Path) -> None:
    """The thread has a copy of the policy, which reads images, too."""
    words = (
        "rollout.n=2",
        "rollout.max_new_tokens=8",
        "rollout.asynchronous=true",
        "method.importance_cap=2",
        "max_steps=3",
        "epochs=2",
    )
    rows = read_metrics(
        run(folder, "grpo", *words, f"judge={__file__}:reward", output=folder / "ahead") / "metrics.jsonl"
    )
    assert [math.isfinite(row["loss"]) for row in rows if "loss" in row] == [True] * 3


PARTS = {
    "divided": ("dpo", "shard=full"),
    "copied": ("dpo", "shard=none", "lora.rank=4"),
    "sampling": ("grpo", "shard=full", "rollout.n=2", "rollout.max_new_tokens=8", f"judge={__file__}:reward"),
}


@pytest.mark.long
@pytest.mark.parametrize(
    "words",
    [pytest.param(words, id=name, marks=pytest.mark.slow if name == "copied" else ()) for name, words in PARTS.items()],
)
def test_two_processes_give_what_one_gives(folder: Path, tmp_path: Path, words: tuple[str, ...]) -> None:
    """Half of the prompts have no image, so that often one of the processes has nothing to see."""
    asked = [json.loads(line) for line in (folder / "pairs.jsonl").read_text().splitlines()]
    plain = [{"role": "user", "content": "Is it raining today?"}]
    mixed = [row for one in asked for row in (one, {"prompt": plain, "chosen": one["chosen"], "rejected": "Why?"})]
    images = lambda row: {"images": [str(folder / name) for name in row["images"]]} if "images" in row else {}
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row | images(row)) + "\n" for row in mixed))
    shared = [
        f"model={folder / 'model'}",
        f"data.path={tmp_path / 'pairs.jsonl'}",
        *SETTINGS,
        "tokens_per_microbatch=64",
        "max_length=64",
    ]
    whole, parts = ([words[0], *shared, *words[1:], f"output={tmp_path / name}"] for name in ("whole", "parts"))
    assert run_world(runs._child, parts, str(tmp_path / "log"), "") == [0, 0], (tmp_path / "log").read_text()
    train(whole)
    for ours, theirs in zip(*(runs.rows(tmp_path / name) for name in ("parts", "whole")), strict=True):
        close(ours, theirs)
    found, expected = (load_file(tmp_path / name / "final" / "model.safetensors") for name in ("parts", "whole"))
    for name, tensor in expected.items():
        torch.testing.assert_close(found[name], tensor, atol=2e-4, rtol=1e-3)
