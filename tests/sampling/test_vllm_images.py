"""Prompts with images go to vLLM's chat API, which makes the same tokens of them, or is refused."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from transformers import AutoProcessor

from preftune.config.rollout import VllmConfig
from preftune.data.records import Message
from preftune.errors import UserError
from preftune.models.load import load_tokenizer, locate_model
from preftune.sampling.sampling import SamplingParams
from preftune.sampling.vllm.engine import VllmSampler
from tests import tiny_images
from tests.sampling import fake_vllm
from tests.sampling.fake_vllm import Fake
from tests.servers import running


def test_a_server_reads_the_images_and_its_prompt_is_compared(tmp_path: Path) -> None:
    folder = str(tiny_images.save(tmp_path / "model"))
    processor, tokenizer, added = (
        AutoProcessor.from_pretrained(folder),
        load_tokenizer(locate_model(folder)),
        list[int](),
    )
    image = tiny_images.picture(tmp_path / "red.png", "red")
    prompts = [
        tokenizer.encode_prompt([Message("user", "Hi<image>!", {"images": [image]})]),
        tokenizer.encode_prompt("Hi"),
    ]

    def chat(body: dict[str, Any]) -> tuple[int, Any]:
        turns = [{**turn, "content": [_part(part) for part in turn["content"]]} for turn in body["messages"]]
        read = processor.apply_chat_template(turns, tokenize=True, return_dict=True, add_generation_prompt=True)[
            "input_ids"
        ][0]
        choice = fake_vllm.complete({**body, "prompt": [*read, *added]}, lambda ids: fake_vllm.hashed(ids[-3:]))
        told = {"content": [{"logprob": value} for value in choice["logprobs"]["token_logprobs"]]}
        return 200, {"prompt_token_ids": choice.pop("prompt_token_ids"), "choices": [{**choice, "logprobs": told}]}

    with running(Fake()) as fake:
        fake.routes["/v1/chat/completions"], fake.window = chat, 512
        server = VllmSampler(VllmConfig(urls=(fake.url,)), "m", frozenset({0}), fake_vllm.text, compute=torch.float32)
        samples = sorted(server.generate(prompts, 2, SamplingParams(6)), key=lambda one: (one.prompt, one.number))
        assert [(one.prompt, one.number) for one in samples] == [(0, 0), (0, 1), (1, 0), (1, 1)]
        assert all(len(one.ids) == len(one.logp) > 0 and np.isfinite(one.logp).all() for one in samples)
        with pytest.raises(UserError, match="at these settings"):
            list(server.generate(prompts, 1, SamplingParams(6, 0.7)))
        added.append(5)
        with pytest.raises(UserError, match=r"another prompt.*own chat template"):
            list(server.generate(prompts, 1, SamplingParams(6)))


def _part(part: dict[str, Any]) -> dict[str, Any]:
    return {"type": "image", "url": part["image_url"]["url"]} if part["type"] == "image_url" else part
