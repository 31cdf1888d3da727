"""Counts a micro-batch's GPU kernel launches, syncs and bytes without a GPU, and compares memory with `preftune plan`.

python -m benchmarks.launches [--memory]

Models have the shapes of real ones and no data.
"""

from __future__ import annotations

import argparse
import gc
import weakref
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils._pytree import tree_leaves
from transformers import AutoModelForCausalLM

from benchmarks.gpu import LARGE, planned
from benchmarks.gpu_models import PAIRS, PROMPT, Place, architecture, learner_of, pairs, random_model
from benchmarks.hardware_page import SHAPES
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.distributed.world import Processes
from preftune.methods import METHODS
from preftune.models import attention, fused
from preftune.training.fsdp import load_distributed_model
from preftune.training.learner import Learner, LearningRateSchedule
from preftune.training.online.learner import ActorCritic, OnlineLearner
from preftune.training.optimizer import make_optimizer
from tests import second_device as device

aten = torch.ops.aten
NO_KERNEL = {
    aten._unsafe_view,
    aten.empty,
    aten.empty_like,
    aten.new_empty,
    aten.empty_strided,
    aten.lift_fresh,
    aten._local_scalar_dense,
}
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
SHORT_AND_WHOLE = (2, 4, 32)
"""Layers of the models whose memory is counted."""


def size(tensor: Tensor) -> int:
    """Return a tensor's size in bytes, counting broadcast elements once."""
    numbers = 1
    for length, stride in zip(tensor.shape, tensor.stride(), strict=True):
        numbers *= length if stride else 1
    return numbers * tensor.element_size()


class Count:
    """Running totals of kernels, bytes and tensor memory. Operations inside a compiled kernel are not counted."""

    def __init__(self) -> None:
        self.kernels = self.bytes = self.memory = self.peak = 0
        self.inside = False
        self.storages: dict[int, int] = {}

    def watch(self, operation: Any, arguments: Any, result: Any) -> None:
        """Count an operation of the device."""
        name = operation.overloadpacket
        if not self.inside:
            self.hold(result)
        if not (self.inside or operation.is_view or name in NO_KERNEL):
            read, written = (
                [x for x in tree_leaves(tensors) if isinstance(x, Tensor)] for tensors in (arguments, result)
            )
            self.add(*(read[1:] + written if name in ROWS_ONLY else read), *written)

    def hold(self, result: Any) -> None:
        """Track the memory of new tensors until they are freed."""
        for tensor in tree_leaves(result):
            if (
                isinstance(tensor, Tensor)
                and (key := (storage := tensor.untyped_storage())._cdata) not in self.storages
            ):
                self.storages[key] = storage.nbytes()
                self.memory += storage.nbytes()
                self.peak = max(self.peak, self.memory)
                weakref.finalize(storage, self.drop, key)

    def drop(self, key: int) -> None:
        """Record that a tensor's memory was freed."""
        self.memory -= self.storages.pop(key)

    def add(self, *tensors: Tensor) -> None:
        """Count one kernel that reads or writes these tensors."""
        self.kernels += 1
        self.bytes += sum(map(size, tensors))

    def compiled(self, function: Callable[..., Any], **options: Any) -> Callable[..., Any]:
        """Replace torch.compile: count the function as one kernel, and its backward pass as another."""
        if function.__name__ == "flex_attention":
            return lambda q, k, v, *more, **named: _Kernel.apply(self, _shapes_of_attention, q, k, v)
        return lambda *arguments: _Kernel.apply(self, function, *arguments)


COUNT = Count()
"""Shared by all models, because compiled functions are created only once."""


def _shapes_of_attention(q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    return q * (k.mean() + v.mean())


LINEAR = (fused.scaled_sum.__wrapped__, fused.rotated.__wrapped__)  # type: ignore[attr-defined]
"""Functions whose gradients do not need their inputs."""


class _Kernel(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, count: Count, function: Callable[..., Tensor], *arguments: Any) -> Tensor:
        with mock.patch.object(count, "inside", True):
            out = function(*arguments)
            shapes = [torch.empty_like(x) if isinstance(x, Tensor) else x for x in arguments]
        ctx.count, ctx.function, ctx.arguments = count, function, shapes
        if function in LINEAR:
            ctx.kept = ()
        else:
            ctx.kept = (arguments, out.detach() if function is _shapes_of_attention else None)
        count.hold(out)
        count.add(*(x for x in arguments if isinstance(x, Tensor)), out)
        return out

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Any, ...]:
        needed = ctx.needs_input_grad[2:]
        with mock.patch.object(ctx.count, "inside", True), torch.enable_grad():
            arguments = [
                x.detach().requires_grad_(n) if isinstance(x, Tensor) else x
                for x, n in zip(ctx.arguments, needed, strict=True)
            ]
            trained = [x for x, n in zip(arguments, needed, strict=True) if n]
            grads = torch.autograd.grad(ctx.function(*arguments), trained, grad)
        ctx.count.add(grad, *(x for x in arguments if isinstance(x, Tensor)), *grads)
        ctx.count.hold(grads)
        left = iter(grads)
        return None, None, *(next(left) if n else None for n in needed)


@contextmanager
def with_layers(name: str, layers: int) -> Iterator[None]:
    """Override the model's number of layers within the block."""
    hidden, feed_forward, _, *heads = SHAPES[name]["sizes"]
    with mock.patch.dict(SHAPES[name], sizes=(hidden, feed_forward, layers, *heads)):
        yield


def microbatch(case: Case, layers: int) -> tuple[int, int, int]:
    """Return the kernels, syncs and bytes that a step's second micro-batch adds, with `layers` layers."""
    gpus = (device.NAME,)
    with (
        with_layers(case.model, layers),
        device.second_device(data=False, watch=COUNT.watch) as place,
        mock.patch.multiple(attention, GPUS=gpus, _shared_memory=lambda device: 2**20),
        mock.patch.multiple(fused, GPUS=gpus, _failure=lambda device: ""),
        mock.patch.object(torch, "compile", COUNT.compiled),
    ):
        gc.collect()
        COUNT.memory = COUNT.peak = 0  # ignore memory left by an earlier model
        where, totals = Place(place, torch.bfloat16, tiny=False), []
        learner = case.learner(where)
        for batches in (1, 1, 2):  # the first step also allocates state that later steps reuse
            before = COUNT.kernels, len(device.WAITS), COUNT.bytes
            learner.step(case.records(batches, where), 0)
            totals.append(
                [now - then for now, then in zip((COUNT.kernels, len(device.WAITS), COUNT.bytes), before, strict=True)]
            )
    kernels, waits, moved = (two - one for one, two in zip(*totals[1:], strict=True))
    return kernels, waits, moved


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
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--memory", action="store_true", help="count memory, too, which takes longer")
    options = parser.parse_args()
    print("| a micro-batch of | kernels | waits | GB read and written |\n| --- | --- | --- | --- |")
    for title, case in CASES.items():
        few, more = (microbatch(case, layers) for layers in FEW)
        further = SHAPES[case.model]["sizes"][2] - FEW[0]
        kernels, waits, moved = (a + (b - a) * further // (FEW[1] - FEW[0]) for a, b in zip(few, more, strict=True))
        print(f"| {title} | {kernels:,} | {waits} | {moved / 1e9:.0f} |", flush=True)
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
    if not options.memory:
        return
    print("\n| Llama-3.1-8B | layers | counted, GB | planned, GB |\n| --- | --- | --- | --- |")
    for trains, lora in (("LoRA", True), ("all weights", False)):
        for layers in SHORT_AND_WHOLE:
            microbatch(Case(LARGE, lora=lora), layers)
            with with_layers(LARGE, layers):
                expected = planned(LARGE, Place(torch.device("cuda"), torch.bfloat16, tiny=False), lora=lora)
            print(f"| {trains} | {layers} | {COUNT.peak / 1e9:.1f} | {expected / 1e9:.1f} |", flush=True)


if __name__ == "__main__":
    main()
