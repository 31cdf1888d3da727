"""Log-probabilities under the reference model: a second model, the policy without its adapter, a cache, or a moving average."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from preftune.config.run import RunConfig
from preftune.data.packing.batch import Batch
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel
from preftune.runs.distributed import Processes
from preftune.runs.shards import local
from preftune.training.sharding import exchanged, is_sharded, open_everywhere

T = TypeVar("T")
Reference = Callable[[Batch], Tensor]
"""Takes a batch and returns the [M] log-probabilities of its response tokens, without gradient."""


@dataclass(frozen=True)
class LiveReference:
    """A reference that runs `model` on every batch; `without` switches the adapter off if this is the policy itself."""

    model: LanguageModel
    without: Callable[[], AbstractContextManager[None]] = nullcontext

    def __call__(self, batch: Batch) -> Tensor:
        """[M] log-probabilities of the batch's response tokens."""
        return self.apply(LanguageModel.__call__, batch)

    @torch.no_grad()
    def apply(self, function: Callable[[LanguageModel, Batch], T], batch: Batch) -> T:
        """What `function` computes with the reference model."""
        with self.without():
            return function(self.model, batch)


def make_reference(
    config: RunConfig, policy: LanguageModel, parameters: Mapping[str, Tensor], world: Processes
) -> LiveReference | MovingReference:
    """The reference that a run's settings ask for; `parameters` are what trains of the policy.

    One that follows the policy, or the policy without its adapter, or the named model, or a second copy of the starting model.
    """
    if config.reference_sync is not None:
        return MovingReference(policy, parameters, config.reference_sync.every, config.reference_sync.mix)
    backbone = policy.backbone
    if config.reference is None and backbone.adapter is not None:
        return LiveReference(policy, backbone.adapter.off)
    open_reference = lambda device: open_policy(
        config.reference or config.model, compute=backbone.compute, device=device, frozen=True
    )
    reference = open_everywhere(open_reference, world, "full" if is_sharded(policy) else "none")
    if backbone.proven and type(reference.hf) is type(policy.hf):  # it reads images in the same way
        reference.backbone.use_packed(backbone.packed)
        reference.backbone.proven = True
    return LiveReference(reference)


class MovingReference:
    """A reference that is moved towards the policy every `every` steps (TR-DPO, 2404.09656).

    It shares the policy's module and holds its own copy of the trained weights only.
    """

    def __init__(self, model: LanguageModel, parameters: Mapping[str, Tensor], every: int, mix: float) -> None:
        self.model, self.policy, self.every, self.mix = model, dict(parameters), every, mix
        self.tensors = {name: parameter.detach().clone() for name, parameter in parameters.items()}

    def __call__(self, batch: Batch) -> Tensor:
        """[M] log-probabilities under the present weights of the reference, without dropout."""
        return self.apply(LanguageModel.__call__, batch)

    @torch.no_grad()
    def apply(self, function: Callable[[LanguageModel, Batch], T], batch: Batch) -> T:
        """What `function` computes with the present weights of the reference, without dropout."""
        training = self.model.training
        self.model.eval()
        try:
            if is_sharded(self.model):  # functional_call cannot replace a part of a weight
                with exchanged(self.model, self.policy, self.tensors):
                    return function(self.model, batch)
            weights = {f"model.{name}": tensor for name, tensor in self.tensors.items()}
            result: T = torch.func.functional_call(_Applied(self.model, function), weights, (batch,))
            return result
        finally:
            self.model.train(training)

    @torch.no_grad()
    def follow(self, before: int, done: int) -> None:
        """reference <- mix * policy + (1 - mix) * reference if a multiple of `every` lies after step `before`, up to step `done`."""
        if done // self.every > before // self.every:
            for name, tensor in self.tensors.items():
                local(tensor).lerp_(local(self.policy[name]), self.mix)


class _Applied(nn.Module):
    """A function of a model, as a module whose weights can be replaced."""

    def __init__(self, model: LanguageModel, function: Callable[[LanguageModel, Batch], Any]) -> None:
        super().__init__()
        self.model, self.function = model, function

    def forward(self, batch: Batch) -> Any:
        return self.function(self.model, batch)


class RunningAverage:
    """A running average of weights: average <- decay * average + (1 - decay) * weights after every step (InstructGPT's EMA, 2203.02155)."""

    def __init__(self, parameters: Mapping[str, Tensor], decay: float) -> None:
        self.parameters, self.decay = parameters, decay
        self.tensors = {name: parameter.detach().clone() for name, parameter in parameters.items()}

    @torch.no_grad()
    def follow(self, before: int, done: int) -> None:
        """Update the average after a step."""
        for name, tensor in self.tensors.items():
            local(tensor).lerp_(local(self.parameters[name]), 1 - self.decay)

    @torch.no_grad()
    def install(self) -> None:
        """Replace the weights by the average."""
        for name, tensor in self.tensors.items():
            local(self.parameters[name]).copy_(local(tensor))
