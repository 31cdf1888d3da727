"""Counts the GPU kernel launches and synchronizations of a micro-batch and of a decoding step, without a GPU.

python -m benchmarks.launches

Training uses models with the shapes of real ones and no data. Decoding uses a narrow one: its counts do not depend on
the width.
"""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import peft
import torch
import torch.distributed as dist
from torch import Tensor
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._pytree import tree_leaves
from transformers import AutoModelForCausalLM

from benchmarks.gpu import LARGE
from benchmarks.gpu_models import PAIRS, PROMPT, Place, architecture, learner_of, pairs, random_model
from benchmarks.hardware_page import SHAPES
from preftune.config.run import LoraConfig
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.distributed.world import Processes
from preftune.methods import METHODS
from preftune.models.open import open_policy
from preftune.sampling.engine import LocalEngine
from preftune.sampling.sampling import SamplingParams
from preftune.training.fsdp import load_distributed_model
from preftune.training.learner import Learner, LearningRateSchedule
from preftune.training.online.learner import ActorCritic, OnlineLearner
from preftune.training.optimizer import make_optimizer
from tests import tiny
from tests.rehearsal.syncs import LaunchCounter, Work, counting_device, record_decoding_steps

aten = torch.ops.aten
ROWS_ONLY = {
    aten.embedding,
    aten.index_select,
    aten.gather,
    aten.index,
    aten.index_put,
    aten.index_add,
    aten.scatter_add,
}
"""Operations that read or write some rows of their first tensor."""


@dataclass(frozen=True)
class Case:
    """A training setup whose micro-batches are counted."""

    model: str
    method: str = "dpo"
    lora: bool = False
    recomputes: bool = False
    """Whether activation checkpointing is on."""

    def learner(self, where: Place) -> Learner:
        """Build the learner, with random weights."""
        made = learner_of(self.model, where, lora=self.lora)
        if self.recomputes:
            made.model.hf.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": False})
        method = METHODS[self.method]
        if method.loss is not None:
            made.record_loss, made.options = method.loss, method.options()
            made.reference = made.reference if self.method == "dpo" else None
            return made
        assert method.policy_gradient is not None
        options: Any = method.options()
        loss, actor = method.policy_gradient.loss(options, SAMPLED), ActorCritic(made.model)
        online = OnlineLearner(
            loss, options, actor, made.world, made.tokens_per_microbatch, coefficients={"kl": 0.0, "value": 1.0}
        )
        online.optimizer, online.schedule = made.optimizer, made.schedule
        return online

    def records(self, microbatches: int, where: Place) -> list[TokenizedRecord]:
        """Return enough records to fill `microbatches` micro-batches."""
        if self.method != "grpo":
            drawn = pairs(microbatches * PAIRS, where)
            return drawn if self.method == "dpo" else [one.keep([0]) for one in drawn]
        each = tuple(np.full(SAMPLED, 5) for _ in range(AT_ONCE))
        known = {"advantages": tuple(np.ones(SAMPLED) for _ in each)}
        first = pairs(1, where)[0]
        row = replace(
            first,
            prompt=np.full(PROMPT, 5),
            responses=each,
            finished=(True,) * AT_ONCE,
            scores=np.zeros(AT_ONCE),
            preference=np.zeros((AT_ONCE, AT_ONCE)),
            token_values=known,
        )
        return [replace(row, id=str(i)) for i in range(microbatches)]


GPUS, TOGETHER = 8, 4
"""Number of GPUs that the model is sharded over, and micro-batches per step."""
SAMPLED, AT_ONCE = 512, 5
"""Tokens of a response in a rollout, and responses to a prompt in a micro-batch."""
MEDIUM = "Qwen/Qwen2.5-1.5B-Instruct"
CASES = {
    "DPO, Llama-3.1-8B, LoRA": Case(LARGE, lora=True),
    "the same with `gradient_checkpointing`": Case(LARGE, lora=True, recomputes=True),
    "SFT, Llama-3.1-8B, all weights": Case(LARGE, "sft"),
    "GRPO, Qwen2.5-1.5B, all weights": Case(MEDIUM, "grpo"),
}
FEW = (2, 3)
"""Layers of the models whose kernels are counted: each further layer adds the same."""
DECODED_RESPONSES, DECODED_TOKENS = 8, 12


def size(tensor: Tensor) -> int:
    """Return a tensor's size in bytes, counting broadcast elements once."""
    numbers = 1
    for length, stride in zip(tensor.shape, tensor.stride(), strict=True):
        numbers *= length if stride else 1
    return numbers * tensor.element_size()


class TrafficCounter(LaunchCounter):
    """Also counts the bytes that kernels read and write."""

    bytes = 0

    def on_operation(self, operation: Any, arguments: Any, result: Any) -> None:
        if operation.overloadpacket in ROWS_ONLY:
            arguments = [_list_tensors(arguments)[1:], result]
        super().on_operation(operation, arguments, result)

    def on_kernel(self, read: list[Any], written: list[Any]) -> None:
        super().on_kernel(read, written)
        self.bytes += sum(map(size, _list_tensors([read, written])))


def _list_tensors(values: Any) -> list[Tensor]:
    return [value for value in tree_leaves(values) if isinstance(value, Tensor)]


@contextmanager
def with_layers(name: str, layers: int) -> Iterator[None]:
    """Override the model's number of layers within the block."""
    hidden, feed_forward, _, *heads = SHAPES[name]["sizes"]
    with mock.patch.dict(SHAPES[name], sizes=(hidden, feed_forward, layers, *heads)):
        yield


def count_microbatch(case: Case, layers: int) -> tuple[int, int, int]:
    """Return the kernels, syncs and bytes that a step's second micro-batch adds, with `layers` layers."""
    counter = TrafficCounter()
    totals = []
    with with_layers(case.model, layers), counting_device(counter, data=False) as device:
        where = Place(device, torch.bfloat16, tiny=False)
        learner = case.learner(where)
        for batches in (1, 1, 2):  # the first step also allocates state that later steps reuse
            work_before, bytes_before = counter.total, counter.bytes
            learner.step(case.records(batches, where), 0)
            totals.append((*counter.since(work_before), counter.bytes - bytes_before))
    kernels, syncs, moved = (two - one for one, two in zip(*totals[1:], strict=True))
    return kernels, syncs, moved


def count_decoding(layers: int, *, lora: bool) -> dict[str, Work]:
    """Return the work of a typical decoding step, of one in which a response ends, and of one of `generate`."""
    counter = LaunchCounter()
    adapter = LoraConfig.model_validate({}) if lora else None
    prompts = [list(range(10, 30)), list(range(40, 60))]
    with tempfile.TemporaryDirectory() as folder, counting_device(counter) as device:
        tiny.save(Path(folder), num_hidden_layers=layers)
        plain: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16)
        if adapter is not None:
            plain = peft.get_peft_model(plain, peft.LoraConfig(r=adapter.rank, target_modules="all-linear"))
        ids = torch.tensor(prompts).to(device)
        options = {"do_sample": True, "top_k": 0, "max_new_tokens": 4, "min_new_tokens": 4}
        with record_decoding_steps(counter) as theirs:
            plain.to(device).generate(input_ids=ids, attention_mask=torch.ones_like(ids), **options)
        policy = open_policy(folder, compute=torch.bfloat16, device=device, lora=adapter, frozen=not lora)
        engine = LocalEngine(policy, turn_ends=frozenset(range(0, 320, 12)))
        with record_decoding_steps(counter) as ours:
            list(engine.generate(prompts, DECODED_RESPONSES // len(prompts), SamplingParams(DECODED_TOKENS)))
    return {
        "Preftune": min(work for work, has_ended in ours[1:] if not has_ended),
        "a response ends": max((work for work, has_ended in ours[1:] if has_ended), key=lambda work: work.syncs),
        "`generate`": theirs[-1][0],
    }


def extrapolate(few: Sequence[int], more: Sequence[int], layers: int) -> list[int]:
    """Return the counts of a model with `layers` layers, from those of two models with `FEW`."""
    return [a + (b - a) * (layers - FEW[0]) // (FEW[1] - FEW[0]) for a, b in zip(few, more, strict=True)]


def print_decoding_table() -> None:
    """Print the work of a decoding step with 32 layers."""
    print("| a decoding step | kernels | syncs |\n| --- | --- | --- |")
    for lora in (False, True):
        few, more = (count_decoding(layers, lora=lora) for layers in FEW)
        for name in few:
            kernels, syncs = extrapolate(few[name], more[name], 32)
            print(f"| {name}{', LoRA' if lora else ''} | {kernels:,} | {syncs} |", flush=True)


def travelling(microbatches: int, *, each: bool) -> dict[str, int]:
    """Return the bytes that an SFT step all-gathers and reduces, for a tiny model sharded over eight GPUs.

    With `each`, gradients are reduced after every micro-batch instead of once per step.
    """
    sent, place = Counter[str](), Place(torch.device("cpu"), torch.bfloat16, tiny=True)
    world = Processes(place.device, 0, GPUS)

    def counted(what: str, collective: Callable[..., Any]) -> Callable[..., Any]:
        def send(*given: Any, **named: Any) -> Any:
            sent[what] += max(x.nbytes for x in (*given, *named.values()) if isinstance(x, Tensor))
            return collective(*given, **named)

        return send

    collectives = {"all_gather_single": "weights", "reduce_scatter_single": "gradients"}
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=GPUS)
    with mock.patch.multiple(dist, **{name: counted(what, getattr(dist, name)) for name, what in collectives.items()}):
        method, model = METHODS["sft"], load_distributed_model(lambda device: random_model(LARGE, place), world, "full")
        assert method.loss is not None
        learner = Learner(method.loss, method.options(), model, world, sum(map(len, pairs(1, place)[0].responses)))
        learner.sync_each_microbatch = each
        learner.optimizer = make_optimizer(learner.parameters, weight_decay=0.0, betas=(0.9, 0.999), eps=1e-8)
        learner.schedule = LearningRateSchedule(1e-6, 10)
        learner.step([one.keep([0]) for one in pairs(microbatches * GPUS, place)], 0)
    dist.destroy_process_group()
    return dict(sent)


def main() -> None:
    """Print the tables."""
    print_decoding_table()
    print("\n| a micro-batch of | kernels | syncs | GB read and written |\n| --- | --- | --- | --- |")
    for title, case in CASES.items():
        few, more = (count_microbatch(case, layers) for layers in FEW)
        kernels, syncs, moved = extrapolate(few, more, SHAPES[case.model]["sizes"][2])
        print(f"| {title} | {kernels:,} | {syncs} | {moved / 1e9:.0f} |", flush=True)
    with torch.device("meta"):
        whole = AutoModelForCausalLM.from_config(architecture(LARGE, tiny=False)).num_parameters()
    small = random_model(LARGE, Place(torch.device("cpu"), torch.bfloat16, tiny=True)).hf.num_parameters()
    print(
        f"\n| SFT, Llama-3.1-8B on {GPUS} GPUs, {TOGETHER} micro-batches | GB of weights | GB of gradients |\n"
        "| --- | --- | --- |"
    )
    for each in (True, False):
        sent = {what: size / small * whole / 1e9 for what, size in travelling(TOGETHER, each=each).items()}
        print(f"| sync_each_microbatch={str(each).lower()} | {sent['weights']:.0f} | {sent['gradients']:.0f} |")


if __name__ == "__main__":
    main()
