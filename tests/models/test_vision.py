"""Models that read images: packed rows, padded rows and plain transformers give the same numbers and gradients, in every family."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForImageTextToText

from preftune.data.images import open_image
from preftune.data.packing.batch import collate
from preftune.data.records import Example, Message, Response
from preftune.models import load
from preftune.models.open import open_policy
from preftune.models.vision import verify_image_packing
from preftune.sampling.engine import LocalEngine
from preftune.sampling.samples import samples_to_record
from preftune.sampling.sampling import SamplingParams
from tests import tiny_images

RESPONSES = (Response("red"), Response("blue, I think"))
PADDED = {"gemma3"}
"""Families whose tokens of an image see each other in both directions."""


@pytest.fixture(scope="module")
def pictures(tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    folder = tmp_path_factory.mktemp("pictures")
    return [
        tiny_images.picture(folder / f"{colour}.png", colour, size)
        for colour, size in (("red", (32, 32)), ("blue", (64, 48)))
    ]


def records(red: str, blue: str) -> list[Example]:
    """Prompts with one image, with two in an earlier turn, and with text alone; all begin with the same text."""
    ask = lambda text, *images: Message("user", text, {"images": images} if images else {})
    prompts = (
        (ask("Which colour is the dot? <image>", red),),
        (ask("Which colour is the dot? <image>", blue),),
        (ask("Which colour is the dot? <image>like <image>?", blue, red), Message("assistant", "No."), ask("Why?")),
        (ask("Which colour is the dot?"),),
    )
    return [Example(prompt, RESPONSES, id=str(n)) for n, prompt in enumerate(prompts)]


def plain_logps(model: Any, processor: Any, example: Example) -> torch.Tensor:
    """[M] log-probabilities of all responses' tokens from transformers alone: its processor and one forward pass for each."""
    part = lambda text: {"type": "image"} if text == "<image>" else {"type": "text", "text": text}
    turns = [
        {"role": turn.role, "content": list(map(part, filter(None, re.split("(<image>)", turn.content))))}
        for turn in example.prompt
    ]
    images = [open_image(image) for turn in example.prompt for image in turn.extra.get("images", ())]
    options: dict[str, Any] = {"images": [images]} if images else {}
    read = lambda text: processor(text=[text], return_tensors="pt", **options)
    prompt = processor.tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=True)
    start, found = read(prompt)["input_ids"].shape[1], []
    for response in example.responses:
        inputs = read(f"{prompt}{response.text}<|end|>")
        logp = torch.log_softmax(model(**inputs, use_cache=False).logits[0].float(), -1)
        ids = inputs["input_ids"][0]
        found.append(logp[torch.arange(start - 1, len(ids) - 1), ids[start:]])
    return torch.cat(found)


@pytest.mark.parametrize("kind", tiny_images.FAMILIES)
def test_packed_and_padded_rows_give_the_numbers_and_gradients_of_transformers(
    kind: str, tmp_path: Path, pictures: list[str]
) -> None:
    source = load.locate_model(str(tiny_images.save(tmp_path / "model", kind)))
    tokenizer, ours = load.load_tokenizer(source), open_policy(source)
    theirs, examples = AutoModelForImageTextToText.from_pretrained(source.path), records(*pictures)
    tokenized = [tokenizer.encode(example, None) for example in examples]
    before = tokenized[0].prompt.tolist().index(tokenizer.images.token_ids[0])  # type: ignore[union-attr]
    assert collate(tokenized[:2]).layout.shared == before, "two images can have the same tokens"  # type: ignore[arg-type]
    batch = collate(tokenized)  # type: ignore[arg-type]
    assert batch.layout.shared > 8, "what stands before the images is in the row once"
    verify_image_packing(ours.backbone, [record.images for record in tokenized])  # type: ignore[union-attr]
    assert bool(ours.backbone.notices) == (kind in PADDED) == (not ours.backbone.packed)

    expected = torch.cat([plain_logps(theirs, tokenizer.images.processor, example) for example in examples])
    weight = torch.linspace(-1, 1, len(expected))
    (expected * weight).sum().backward()
    gradients = {name: parameter.grad for name, parameter in theirs.named_parameters() if parameter.grad is not None}
    assert any("vis" in name for name in gradients) and len(gradients) > 20
    for packed in {ours.backbone.packed, False}:
        ours.backbone.use_packed(packed)
        ours.zero_grad()
        found = ours(batch)
        torch.testing.assert_close(found, expected, atol=2e-5, rtol=1e-5)
        (found * weight).sum().backward()
        for name, parameter in ours.hf.named_parameters():
            if name in gradients:
                most = gradients[name].abs().max().item()
                torch.testing.assert_close(
                    parameter.grad, gradients[name], atol=2e-5 * max(1.0, most), rtol=1e-4, msg=f"{name} {packed}"
                )


def test_bf16_does_not_hide_that_a_family_cannot_be_packed(tmp_path: Path, pictures: list[str]) -> None:
    source = load.locate_model(str(tiny_images.save(tmp_path / "model", "gemma3", scale=1.0)))
    model, tokenizer = open_policy(source, compute=torch.bfloat16), load.load_tokenizer(source)
    verify_image_packing(model.backbone, [tokenizer.encode_prompt(records(*pictures)[0].prompt).images])
    assert not model.backbone.packed


def test_the_text_of_a_message_cannot_write_an_image(tmp_path: Path, pictures: list[str]) -> None:
    tokenizer = load.load_tokenizer(load.locate_model(str(tiny_images.save(tmp_path / "model"))))
    image = tokenizer.tokenizer.convert_tokens_to_ids("<image>")
    count = lambda text, **extra: tokenizer.encode_prompt([Message("user", text, extra)]).count(image)
    assert count("What does <image> mean?") == 0 and count("<image>?", images=[pictures[0]]) == 16


@pytest.mark.few(1)
@pytest.mark.parametrize("kind", tiny_images.FAMILIES)
def test_the_engine_samples_what_transformers_generates(kind: str, tmp_path: Path, pictures: list[str]) -> None:
    source = load.locate_model(str(tiny_images.save(tmp_path / "model", kind)))
    tokenizer, ours = load.load_tokenizer(source), open_policy(source)
    prompts = [tokenizer.encode_prompt(example.prompt) for example in records(*pictures)]
    samples = LocalEngine(ours, tokenizer.turn_ends).generate(
        prompts, 2, SamplingParams(max_new_tokens=12, temperature=0)
    )
    found = {(sample.prompt, sample.number): sample for sample in samples}
    theirs = AutoModelForImageTextToText.from_pretrained(source.path)
    for n, prompt in enumerate(prompts):
        inputs: dict[str, Any] = {"input_ids": torch.tensor([prompt])}
        if prompt.images is not None:
            inputs = prompt.images.reader.read(prompt.images.text, prompt.images.files)[1]
        ends = [*tokenizer.turn_ends, *tokenizer.images.token_ids.tolist()]  # type: ignore[union-attr]
        out = theirs.generate(**inputs, max_new_tokens=12, do_sample=False, eos_token_id=ends, pad_token_id=0)
        assert list(found[n, 0].ids) == out[0, len(prompt) :].tolist() == list(found[n, 1].ids)
        record = samples_to_record(prompt, [found[n, 0]])
        torch.testing.assert_close(
            ours(collate([record])).double(), torch.from_numpy(found[n, 0].logp), atol=1e-4, rtol=1e-4
        )
