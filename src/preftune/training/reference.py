"""The reference model (a frozen copy, the policy without its LoRA adapter, or TR-DPO's), and the weight EMA."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from preftune.config.run import RunConfig
from preftune.data.packing.batch import Batch
from preftune.distributed.checkpoint import to_local_tensor
from preftune.distributed.world import Processes
from preftune.models.open import open_policy
from preftune.models.policy import LanguageModel
from preftune.training.fsdp import is_sharded, load_distributed_model, swap_sharded_weights

T = TypeVar("T")
Reference = Callable[[Batch], Tensor]
"""Takes a batch and returns the [M] log-probabilities of its response tokens, without gradient."""


@dataclass(frozen=True)
class LiveReference:
    """A reference that runs `model` on every batch. `without` disables the adapter if `model` is the policy itself."""

    model: LanguageModel
    without: Callable[[], AbstractContextManager[None]] = nullcontext

    def __call__(self, batch: Batch) -> Tensor:
        """Return the [M] log-probabilities of the batch's response tokens."""
        return self.apply(LanguageModel.__call__, batch)

    @torch.no_grad()
    def apply(self, function: Callable[[LanguageModel, Batch], T], batch: Batch) -> T:
        """Call `function` with the reference model and the batch, without gradient."""
        with self.without():
            return function(self.model, batch)


def make_reference(
    config: RunConfig, policy: LanguageModel, parameters: Mapping[str, Tensor], world: Processes
) -> LiveReference | MovingReference:
    """Create the reference that the config specifies. `parameters` are the policy's trainable parameters.

    It is a moving reference, the policy without its adapter, the named model, or a second copy of the starting model.
    """
    if config.reference_sync is not None:
        return MovingReference(policy, parameters, config.reference_sync.every, config.reference_sync.mix)
    backbone = policy.backbone
    if config.reference is None and backbone.adapter is not None:
        return LiveReference(policy, backbone.adapter.off)

    def open_reference(device: torch.device) -> LanguageModel:
        return open_policy(config.reference or config.model, compute=backbone.compute, device=device, frozen=True)

    reference = load_distributed_model(open_reference, world, "full" if is_sharded(policy) else "none")
    if backbone.proven and type(reference.hf) is type(policy.hf):  # the same architecture handles images the same way
        reference.backbone.use_packed(backbone.packed)
        reference.backbone.proven = True
    return LiveReference(reference)


class MovingReference:
    """A reference that is moved towards the policy every `every` steps (TR-DPO, 2404.09656).

    It shares the policy's module and keeps a separate copy of the trainable weights only.
    """

    def __init__(self, model: LanguageModel, parameters: Mapping[str, Tensor], every: int, mix: float) -> None:
        self.model = model
        self.policy = dict(parameters)
        self.every = every
        self.mix = mix
        self.tensors = {name: parameter.detach().clone() for name, parameter in parameters.items()}

    def __call__(self, batch: Batch) -> Tensor:
        """Return the [M] log-probabilities under the current reference weights, without dropout."""
        return self.apply(LanguageModel.__call__, batch)

    @torch.no_grad()
    def apply(self, function: Callable[[LanguageModel, Batch], T], batch: Batch) -> T:
        """Call `function` with the current reference weights, without dropout or gradient."""
        training = self.model.training
        self.model.eval()
        try:
            if is_sharded(self.model):  # functional_call cannot replace sharded weights
                with swap_sharded_weights(self.model, self.policy, self.tensors):
                    return function(self.model, batch)
            weights = {f"model.{name}": tensor for name, tensor in self.tensors.items()}
            result: T = torch.func.functional_call(_FunctionModule(self.model, function), weights, (batch,))
            return result
        finally:
            self.model.train(training)

    @torch.no_grad()
    def follow(self, before: int, done: int) -> None:
        """Set reference <- mix * policy + (1 - mix) * reference if a multiple of `every` is in (before, done]."""
        if done // self.every > before // self.every:
            for name, tensor in self.tensors.items():
                to_local_tensor(tensor).lerp_(to_local_tensor(self.policy[name]), self.mix)


class _FunctionModule(nn.Module):
    """Wraps a function of a model as a module, so that `functional_call` can replace the weights."""

    def __init__(self, model: LanguageModel, function: Callable[[LanguageModel, Batch], Any]) -> None:
        super().__init__()
        self.model = model
        self.function = function

    def forward(self, batch: Batch) -> Any:
        return self.function(self.model, batch)


class RunningAverage:
    """Exponential moving average (EMA) of the weights, as in InstructGPT (2203.02155).

    After every step, average <- decay * average + (1 - decay) * weights.
    """

    def __init__(self, parameters: Mapping[str, Tensor], decay: float) -> None:
        self.parameters = parameters
        self.decay = decay
        self.tensors = {name: parameter.detach().clone() for name, parameter in parameters.items()}

    @torch.no_grad()
    def follow(self, before: int, done: int) -> None:
        """Update the average after a step."""
        for name, tensor in self.tensors.items():
            to_local_tensor(tensor).lerp_(to_local_tensor(self.parameters[name]), 1 - self.decay)

    @torch.no_grad()
    def install(self) -> None:
        """Replace the weights by the average."""
        for name, tensor in self.tensors.items():
            to_local_tensor(self.parameters[name]).copy_(to_local_tensor(tensor))
