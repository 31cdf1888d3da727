"""One model over several processes: the first one opens it, and each holds a part of its weights, gradients and optimizer state.

The work is done by PyTorch's FSDP2 (`fully_shard`): a layer's weights are gathered when it computes, and dropped after it.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Container, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard, register_fsdp_forward_method
from transformers import PreTrainedModel
from transformers.utils import output_capturing

from preftune.errors import UserError
from preftune.models.cpu.layers import run_own_code
from preftune.models.fused import fuse
from preftune.models.policy import Backbone
from preftune.models.vision import parts_beside_text
from preftune.runs.device import memory
from preftune.runs.distributed import Processes
from preftune.runs.shards import full, local

M = TypeVar("M", bound=nn.Module)
FORWARDS = ("states", "with_logprobs", "token_scores", "outputs", "values")
"""Methods that compute with a model's weights, beside `forward`."""


def open_everywhere(
    open_model: Callable[[torch.device], M], world: Processes, shard: str, fits: Callable[[], bool] = lambda: False
) -> M:
    """The model that `open_model(device)` returns, on this process's device; with several processes each holds a part of it, or all.

    Only the first process opens it, on the CPU: the others get its structure and then its weights, layer by layer. `shard` is full, none,
    or auto: full if training a whole copy takes more than half of the memory that a process has, and the first one does not say that it
    `fits`. Weights in 4 bits are not divided: then every process opens the model.
    """
    if world.size == 1:
        return open_model(world.device)
    opened: list[M] = []
    random = torch.get_rng_state()

    def structure_of_opened() -> M | None:
        opened.append(open_model(torch.device("cpu")))
        return _structure(opened[0]) if all(p.is_floating_point() for p in opened[0].parameters()) else None

    structure = world.share_result(structure_of_opened)
    if structure is None:
        opened.clear()
        torch.set_rng_state(random)  # the same new weights in each
        return open_model(world.device)
    for part in structure.modules():
        if isinstance(part, PreTrainedModel):  # what transformers notes where a model is opened
            output_capturing._CAN_RECORD_REGISTRY[part] = part._can_record_outputs
    if world.device.type != "cpu":
        run_own_code(structure)
        fuse(structure, world.device)
    model = copy.deepcopy(structure)
    sources = dict(zip(model.parameters(), opened.pop().parameters(), strict=True)) if opened else {}

    def receive(empty: nn.Parameter) -> Tensor:
        value = torch.empty(empty.shape, dtype=empty.dtype, device=world.device)
        if empty in sources:
            value.copy_(sources.pop(empty).detach())
        dist.broadcast(value, 0)
        return value

    large = shard == "auto" and _bytes_to_train(model) > memory(world.device)[1] / 2
    if not world.share(shard == "full" or (large and world.first and not fits())):
        _fill(model, receive)
        return model.to(world.device)
    mesh = init_device_mesh(world.device.type, (world.size,))
    seeing = {
        part for one in model.modules() if isinstance(one, Backbone) for part in parts_beside_text(one.hf).values()
    }
    parts: list[nn.Module] = [*dict.fromkeys(_layers(model, seeing)), model]
    frozen = not any(p.requires_grad for p in model.parameters())
    compute = cast(Any, model).backbone.compute
    for part in parts:
        _fill(part, receive)
        layer = (
            part is not model
        )  # embeddings and head stay for the backward pass, in fp32; layers travel in the type of their products
        travelling = MixedPrecisionPolicy(compute if layer else None, torch.float32, cast_forward_inputs=False)
        fully_shard(part, mesh=mesh, reshard_after_forward=frozen or layer, mp_policy=travelling)
    for part in model.modules():
        if isinstance(part, FSDPModule):  # losses are parts of the whole step's loss, so their gradients are summed
            part.set_gradient_divide_factor(1.0)
            part.set_force_sum_reduction_for_comms(True)
            if seeing:  # not every process has images in each pass
                if not hasattr(part, "set_reduce_scatter_unused_params"):
                    raise UserError(
                        "a divided model that reads images needs PyTorch 2.13 or newer",
                        fix="Run `pip install -U torch`.",
                    )
                part.set_reduce_scatter_unused_params(True, recurse=False)
    warnings.filterwarnings(
        "ignore", "FSDP2-wrapped module .* returned a view tensor"
    )  # no loss changes its inputs in place
    for name in FORWARDS:
        if hasattr(model, name):
            register_fsdp_forward_method(model, name)
    setattr(model, "structure", (structure,))  # noqa: B010  (in a tuple, for it is no part of the model)
    return model


def is_sharded(model: nn.Module) -> bool:
    """Whether each process holds a part of the model."""
    return isinstance(model, FSDPModule)


def release(model: nn.Module) -> None:
    """Drop the gathered weights that a forward pass without a backward pass left; they would hide a change of the parts."""
    if isinstance(model, FSDPModule):
        model.reshard()


def in_one_piece(model: M, *, everywhere: bool = False, to_sample: bool = False) -> M | None:
    """A copy of a sharded model with all weights: in the first process on the CPU (None in the others), or on each one's device.

    Every process must call it. A model that is not sharded is returned itself. Copies `to_sample` from have the weights of linear layers
    in the type of their products.
    """
    wanted = everywhere or not dist.is_initialized() or dist.get_rank() == 0
    if not is_sharded(model):
        return model if wanted else None
    release(model)
    whole: M = copy.deepcopy(cast(Any, model).structure[0])
    linear = {module.weight for module in whole.modules() if isinstance(module, nn.Linear)}
    linear -= {module.weight for module in whole.modules() if isinstance(module, nn.Embedding)}
    values: dict[nn.Parameter, Tensor] = {}
    for empty, part in zip(whole.parameters(), model.parameters(), strict=True):
        value = full(part.detach())
        if to_sample and empty in linear:
            value = value.to(cast(Any, model).backbone.compute)
        if wanted:
            values[empty] = value if everywhere else value.cpu()
    if not wanted:
        return None
    _fill(whole, values.__getitem__)
    return whole.to(next(iter(values.values())).device)


@contextmanager
def exchanged(model: nn.Module, weights: dict[str, Tensor], others: dict[str, Tensor]) -> Iterator[None]:
    """Inside the block the weights of a sharded model and `others` have each other's values."""

    def exchange() -> None:
        release(model)
        for name, other in others.items():
            ours, theirs = local(weights[name].detach()), local(other)
            before = ours.clone()
            ours.copy_(theirs)
            theirs.copy_(before)

    with torch.no_grad():
        exchange()
    try:
        yield
    finally:
        with torch.no_grad():
            exchange()


# --- structure and weights ------------------------------------------------------------------------------------------------------


def _structure(model: M) -> M:
    """A copy of the model without its weights, and without the hooks that transformers adds in a pass: they cannot be sent."""
    empties = {id(p): nn.Parameter(torch.empty_like(p, device="meta"), p.requires_grad) for p in model.parameters()}
    structure = copy.deepcopy(model, empties)
    for module in structure.modules():
        hooks = module._forward_hooks
        for key in [key for key, hook in hooks.items() if hook.__module__ == output_capturing.__name__]:
            del hooks[key]
        vars(module).pop("_output_capturing_hooks_installed", None)  # then it adds them again
    return structure


def _fill(part: nn.Module, value_of: Callable[[nn.Parameter], Tensor]) -> None:
    """Replace each empty parameter, also where it occurs twice, by one with its value."""
    filled: dict[nn.Parameter, nn.Parameter] = {}
    for module in part.modules():
        for name, empty in module._parameters.items():
            if empty is not None and empty.is_meta:
                if empty not in filled:
                    filled[empty] = nn.Parameter(value_of(empty), empty.requires_grad)
                module._parameters[name] = filled[empty]


def _layers(module: nn.Module, without: Container[nn.Module]) -> Iterator[nn.Module]:
    """The layers of every model inside: the members of its outermost lists. Those of the parts `without` stay together."""
    for child in module.children():
        if child not in without:
            yield from child if isinstance(child, nn.ModuleList) else _layers(child, without)


def _bytes_to_train(model: nn.Module) -> int:
    """Memory of weights, gradients and Adam's two averages."""
    return sum(p.numel() * (16 if p.requires_grad else p.element_size()) for p in model.parameters())
