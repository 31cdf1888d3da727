"""FSDP2 (ZeRO-3) sharding: rank 0 loads the model, and each rank holds a shard of weights, gradients and optimizer.

PyTorch's `fully_shard` all-gathers a layer's weights for its computation and frees them afterwards.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable, Container, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, TypeVar, cast

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard, register_fsdp_forward_method
from transformers import PreTrainedModel
from transformers.utils import output_capturing

from preftune.distributed.checkpoint import to_full_tensor, to_local_tensor
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.models.cpu.layers import restore_original_layers
from preftune.models.fused import enable_fused_kernels
from preftune.models.layout import describe_padded_fallback, find_attention_kernel_failure
from preftune.models.policy import Backbone
from preftune.models.vision import find_non_text_modules
from preftune.utils.device import get_memory_info, is_gpu

M = TypeVar("M", bound=nn.Module)
FORWARD_METHODS = ("states", "with_logprobs", "token_scores", "outputs", "values")
"""Methods other than `forward` that use a model's weights, and so need FSDP's hooks."""


def load_distributed_model(
    open_model: Callable[[torch.device], M], world: Processes, shard: str, fits: Callable[[], bool] = lambda: False
) -> M:
    """Load a model with `open_model(device)` and shard or replicate it over all processes.

    Only rank 0 loads it, on the CPU. The other ranks receive its structure, then its weights layer by layer. `shard` is
    full, none or auto. Auto shards if training a replica takes more than half of a process's memory, unless `fits()` is
    true on rank 0. Models with 4-bit weights are not sharded: every process loads them itself.
    """
    if world.size == 1:
        return open_model(world.device)
    opened: list[M] = []
    rng_state = torch.get_rng_state()

    def structure_of_opened() -> M | None:
        opened.append(open_model(torch.device("cpu")))
        if not all(p.is_floating_point() for p in opened[0].parameters()):
            return None
        return _copy_to_meta(opened[0])

    structure = world.broadcast_result(structure_of_opened)
    if structure is None:
        opened.clear()
        torch.set_rng_state(rng_state)  # new weights must be initialized identically on every rank
        return open_model(world.device)
    for part in structure.modules():
        if isinstance(part, PreTrainedModel):  # transformers registers this only in the process that loads a model
            output_capturing._CAN_RECORD_REGISTRY[part] = part._can_record_outputs
    if is_gpu(world.device):
        adapt_to_device(structure, world)
    model = copy.deepcopy(structure)
    sources = {}
    if opened:
        sources = dict(zip(model.parameters(), opened.pop().parameters(), strict=True))

    def receive(empty: nn.Parameter) -> Tensor:
        value = torch.empty(empty.shape, dtype=empty.dtype, device=world.device)
        if empty in sources:
            value.copy_(sources.pop(empty).detach())
        dist.broadcast(value, 0)
        return value

    large = shard == "auto" and _bytes_to_train(model) > get_memory_info(world.device)[1] / 2
    if not world.share(shard == "full" or (large and world.first and not fits())):
        _materialize_parameters(model, receive)
        return model.to(world.device)
    _apply_fsdp(model, world, receive)
    setattr(model, "structure", (structure,))  # noqa: B010  (in a tuple, so that it is not registered as a submodule)
    return model


def adapt_to_device(structure: nn.Module, world: Processes) -> None:
    """Choose the kernels of a model that was opened on the CPU, by testing them on each process's device.

    If packed attention fails on any device, all processes use padded rows: they must make the same collective calls.
    """
    restore_original_layers(structure)
    fusion_notices = [notice for notice in world.gather(enable_fused_kernels(structure, world.device)) if notice]
    for backbone in structure.modules():
        if not isinstance(backbone, Backbone):
            continue
        backbone.notices += fusion_notices[:1]
        if not backbone.packed:
            continue
        reasons = [reason for reason in world.gather(find_attention_kernel_failure(backbone, world.device)) if reason]
        if reasons:
            backbone.use_packed(False)
            backbone.notices.append(describe_padded_fallback(backbone, reasons[0]))


def _apply_fsdp(model: nn.Module, world: Processes, receive: Callable[[nn.Parameter], Tensor]) -> None:
    """Materialize a model's meta parameters with `receive` and shard them, one layer at a time."""
    mesh = init_device_mesh(world.device.type, (world.size,))
    vision_modules: set[nn.Module] = set()
    for module in model.modules():
        if isinstance(module, Backbone):
            vision_modules.update(find_non_text_modules(module.hf).values())
    parts: list[nn.Module] = [*dict.fromkeys(_iter_layers(model, vision_modules)), model]
    frozen = not any(p.requires_grad for p in model.parameters())
    compute = cast(Any, model).backbone.compute
    for part in parts:
        _materialize_parameters(part, receive)
        # Embeddings and head stay gathered for the backward pass, in fp32. Layers are gathered in the compute dtype.
        is_layer = part is not model
        precision = MixedPrecisionPolicy(compute if is_layer else None, torch.float32, cast_forward_inputs=False)
        fully_shard(part, mesh=mesh, reshard_after_forward=frozen or is_layer, mp_policy=precision)
    for part in model.modules():
        if not isinstance(part, FSDPModule):
            continue
        # Each rank's loss is a term of the whole step's loss, so gradients are summed rather than averaged.
        part.set_gradient_divide_factor(1.0)
        part.set_force_sum_reduction_for_comms(True)
        if vision_modules:  # not every rank has images in each pass
            if not hasattr(part, "set_reduce_scatter_unused_params"):
                raise UserError(
                    "a divided model that reads images needs PyTorch 2.13 or newer", fix="Run `pip install -U torch`."
                )
            part.set_reduce_scatter_unused_params(True, recurse=False)
    # The warning is harmless, because no loss modifies its inputs in place.
    warnings.filterwarnings("ignore", "FSDP2-wrapped module .* returned a view tensor")
    for name in FORWARD_METHODS:
        if hasattr(model, name):
            register_fsdp_forward_method(model, name)


def is_sharded(model: nn.Module) -> bool:
    """Return whether the model is sharded with FSDP."""
    return isinstance(model, FSDPModule)


def free_gathered_weights(model: nn.Module) -> None:
    """Free the gathered weights left by a forward pass without backward. They would hide updates of the shards."""
    if isinstance(model, FSDPModule):
        model.reshard()


@contextmanager
def upcast_gathered_layers(model: nn.Module) -> Iterator[None]:
    """Cast each layer of a sharded model to fp32 while it runs. FSDP gathers layers in the compute dtype."""
    gathered: list[tuple[nn.Module, str, Any]] = []

    def upcast(layer: nn.Module, inputs: object) -> None:
        for module in layer.modules():
            for name, weight in module._parameters.items():
                if weight is not None:
                    gathered.append((module, name, weight))
                    module._parameters[name] = nn.Parameter(weight.float(), requires_grad=False)

    def restore(layer: nn.Module, inputs: object, output: object) -> None:
        while gathered:
            module, name, weight = gathered.pop()
            module._parameters[name] = weight

    with ExitStack() as hooks:
        for layer in model.modules():
            if is_sharded(layer) and layer is not model:  # these hooks run between FSDP's gather and its release
                hooks.enter_context(layer.register_forward_pre_hook(upcast))
                hooks.enter_context(layer.register_forward_hook(restore, prepend=True, always_call=True))
        yield


def gather_full_model(model: M, *, everywhere: bool = False, to_sample: bool = False) -> M | None:
    """Gather a sharded model into a full copy: on rank 0's CPU (None elsewhere), or `everywhere` on each device.

    Every process must call it. A model that is not sharded is returned as is. With `to_sample`, the weights of linear
    layers are cast to the compute dtype.
    """
    wanted = everywhere or not dist.is_initialized() or dist.get_rank() == 0
    if not is_sharded(model):
        return model if wanted else None
    free_gathered_weights(model)
    whole: M = copy.deepcopy(cast(Any, model).structure[0])
    linear = {module.weight for module in whole.modules() if isinstance(module, nn.Linear)}
    linear -= {module.weight for module in whole.modules() if isinstance(module, nn.Embedding)}
    values: dict[nn.Parameter, Tensor] = {}
    for empty, part in zip(whole.parameters(), model.parameters(), strict=True):
        value = to_full_tensor(part.detach())
        if to_sample and empty in linear:
            value = value.to(cast(Any, model).backbone.compute)
        if wanted:
            values[empty] = value if everywhere else value.cpu()
    if not wanted:
        return None
    _materialize_parameters(whole, values.__getitem__)
    return whole.to(next(iter(values.values())).device)


@contextmanager
def swap_sharded_weights(model: nn.Module, weights: dict[str, Tensor], others: dict[str, Tensor]) -> Iterator[None]:
    """Swap the values of a sharded model's `weights` and `others` for the duration of the block."""

    def exchange() -> None:
        free_gathered_weights(model)
        for name, other in others.items():
            ours = to_local_tensor(weights[name].detach())
            theirs = to_local_tensor(other)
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


# --- structure and weights ---


def _copy_to_meta(model: M) -> M:
    """Copy the model to the meta device, without the forward hooks of transformers, which cannot be pickled."""
    empties = {id(p): nn.Parameter(torch.empty_like(p, device="meta"), p.requires_grad) for p in model.parameters()}
    structure = copy.deepcopy(model, empties)
    for module in structure.modules():
        hooks = module._forward_hooks
        for key in [key for key, hook in hooks.items() if hook.__module__ == output_capturing.__name__]:
            del hooks[key]
        vars(module).pop("_output_capturing_hooks_installed", None)  # makes transformers install them again
    return structure


def _materialize_parameters(part: nn.Module, value_of: Callable[[nn.Parameter], Tensor]) -> None:
    """Replace each meta parameter by one that holds `value_of(parameter)`, preserving tied weights."""
    filled: dict[nn.Parameter, nn.Parameter] = {}
    for module in part.modules():
        for name, empty in module._parameters.items():
            if empty is not None and empty.is_meta:
                if empty not in filled:
                    filled[empty] = nn.Parameter(value_of(empty), empty.requires_grad)
                module._parameters[name] = filled[empty]


def _iter_layers(module: nn.Module, without: Container[nn.Module]) -> Iterator[nn.Module]:
    """Yield the layers of every submodel: the members of its outermost ModuleLists, except inside `without`."""
    for child in module.children():
        if child in without:
            continue
        if isinstance(child, nn.ModuleList):
            yield from child
        else:
            yield from _iter_layers(child, without)


def _bytes_to_train(model: nn.Module) -> int:
    """Return the bytes of weights, gradients and Adam's two moments."""
    return sum(p.numel() * (16 if p.requires_grad else p.element_size()) for p in model.parameters())
