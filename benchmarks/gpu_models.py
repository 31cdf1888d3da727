"""Random models and records for the GPU benchmarks, which download nothing."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import nn
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForSequenceClassification

from benchmarks.hardware_page import SHAPES, SIZES
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.distributed.world import Processes
from preftune.methods import METHODS
from preftune.models.attention import PACKED_ATTENTION_NAME
from preftune.models.fused import enable_fused_kernels
from preftune.models.lora import LoraAdapter
from preftune.models.policy import LanguageModel, freeze_model
from preftune.training.learner import Learner, LearningRateSchedule
from preftune.training.optimizer import make_optimizer
from preftune.training.plan import CUDA_RESERVED_BYTES
from preftune.training.reference import LiveReference
from preftune.utils.device import CPU, get_memory_info
from tests import tiny

PROMPT, RESPONSE, PAIRS = 220, 300, 5
"""Tokens of a prompt and of each of its two responses, and pairs in a micro-batch."""


@dataclass(frozen=True)
class Place:
    """The device that a part runs on, and whether this is a smoke test."""

    device: torch.device
    compute: torch.dtype
    tiny: bool

    @property
    def memory(self) -> float:
        """Return the bytes available to a run. There is no limit on a CPU."""
        if self.device.type == "cpu":
            return float("inf")
        return get_memory_info(self.device)[1] - CUDA_RESERVED_BYTES

    def wait(self) -> None:
        """Wait until the GPU has finished all queued work."""
        if self.device.type != "cpu":
            torch.accelerator.synchronize()

    def seconds(self, work: Callable[[], object]) -> float:
        """Time `work`."""
        self.wait()
        start = time.perf_counter()
        work()
        self.wait()
        return time.perf_counter() - start


def architecture(name: str, tiny: bool) -> Any:
    """Return the config of a model, or of a tiny one of its kind."""
    shape = dict(SHAPES[name])
    sizes = dict(zip(SIZES, shape.pop("sizes"), strict=True))
    if tiny:
        shape["vocab_size"], sizes = 300, dict(zip(SIZES, (64, 128, 2, 4, 2), strict=True))
    return AutoConfig.for_model(
        shape.pop("model_type"), **shape, **sizes, bos_token_id=None, eos_token_id=None, pad_token_id=None
    )


def random_model(name: str, place: Place, *, frozen: bool = False) -> LanguageModel:
    """Build a random model on the device. A `frozen` one is never materialised in fp32, to fit on a small GPU."""
    torch.manual_seed(0)
    dtype = place.compute if frozen else torch.float32
    with CPU if place.tiny else place.device:  # a tiny one has the same weights everywhere
        inner = AutoModelForCausalLM.from_config(
            architecture(name, place.tiny), attn_implementation=PACKED_ATTENTION_NAME, dtype=dtype
        )
    for module in inner.modules():
        for key, parameter in () if type(module) is nn.Linear else list(module.named_parameters(recurse=False)):
            setattr(module, key, nn.Parameter(parameter.detach().float()))
    inner.to(place.device)
    inner.tie_weights()
    if notice := enable_fused_kernels(inner, place.device):
        print(notice, file=sys.stderr)
    if frozen:
        freeze_model(inner, place.compute)
    return LanguageModel(inner.eval(), compute=place.compute)


def pairs(count: int, place: Place, seed: int = 0) -> list[TokenizedRecord]:
    """Return pairs of responses to random prompts."""
    random, shrink = np.random.default_rng(seed), 20 if place.tiny else 1

    def draw(tokens: int) -> np.ndarray:
        return np.asarray(random.integers(3, 290, tokens // shrink))

    score, order = np.array([1.0, 0.0]), np.array([[0.0, 1.0], [0.0, 0.0]])
    return [
        TokenizedRecord(str(i), "", draw(PROMPT), (draw(RESPONSE), draw(RESPONSE)), (True, True), score, order)
        for i in range(count)
    ]


def learner_of(name: str, place: Place, *, lora: bool) -> Learner:
    """Build a DPO learner for a model with random weights."""
    model = random_model(name, place, frozen=lora)
    if lora:
        model.backbone.adapter = LoraAdapter(model.hf, rank=16, alpha=32, dropout=0.0, targets="all-linear")
        model.to(place.device)
        reference = LiveReference(model, model.backbone.adapter.off)
    else:
        reference = LiveReference(random_model(name, place, frozen=True))
    method = METHODS["dpo"]
    assert method.loss is not None
    tokens = PAIRS * (PROMPT + 2 * RESPONSE)
    learner = Learner(method.loss, method.options(), model, Processes(place.device), tokens, reference=reference)
    learner.optimizer = make_optimizer(learner.parameters, weight_decay=0.0, betas=(0.9, 0.999), eps=1e-8)
    learner.schedule = LearningRateSchedule(1e-6, 100, 0.0, "constant")
    return learner


def save_random_model(name: str, place: Place, folder: Path, *, reward: bool = False) -> None:
    """Save a random bf16 model with a small tokenizer, as a language model or as a `reward` model."""
    config = architecture(name, place.tiny)
    if place.tiny:  # the least that vLLM's attention and the tokenizer accept
        config.update({"hidden_size": 128, "head_dim": 32, "vocab_size": 320})
    config.num_labels = 1
    model_class = AutoModelForSequenceClassification if reward else AutoModelForCausalLM
    torch.manual_seed(0)
    with place.device:
        model = model_class.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(folder)
    tiny.tokenizer().save_pretrained(folder)
