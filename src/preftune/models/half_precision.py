"""Loading frozen weights in the half precision of their files, which halves the peak memory and changes no value."""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open
from torch import nn

HALF_DTYPES = (torch.bfloat16, torch.float16)


def restore_fp32_tensors(model: nn.Module, files: Collection[Path]) -> bool:
    """Reload the parameters that the `files` store in fp32, such as a score head, which loading has rounded.

    Returns False if that is not possible for all of them, because transformers renamed some or there are no files.
    """
    parameters = dict(model.named_parameters())
    unused = getattr(model, "preftune_unused", {})
    restored_all = bool(files)
    for file in sorted(files):
        with safe_open(file, framework="pt") as saved:
            for name in saved.keys():  # noqa: SIM118
                if saved.get_slice(name).get_dtype() != "F32" or name in unused:
                    continue
                if name in parameters and list(parameters[name].shape) == saved.get_slice(name).get_shape():
                    parameters[name].data = saved.get_tensor(name)
                else:
                    restored_all = False
    return restored_all


def upcast_unusable_weights(model: nn.Module, compute: torch.dtype) -> None:
    """Cast the model to fp32, one tensor at a time, if its weights have a dtype that `compute` cannot use.

    Call it after the model is on its device, so that the CPU never holds the fp32 copy.
    """
    dtypes = {parameter.dtype for parameter in model.parameters()}
    if dtypes & (set(HALF_DTYPES) - {compute}):
        model.float()


def upcast_all_but_linear_layers(model: nn.Module) -> None:
    """Cast all weights to fp32, except the matrices of the linear layers inside the model's repeated blocks."""
    matrices = set()
    for blocks in model.modules():
        if isinstance(blocks, nn.ModuleList):
            matrices |= {layer.weight for layer in blocks.modules() if type(layer) is nn.Linear}
    for parameter in model.parameters():
        if parameter not in matrices:
            parameter.data = parameter.data.float()


def merge_half_precision_layers(adapted: nn.Module) -> None:
    """Merge a PEFT adapter into the half-precision linear layers, one at a time and in fp32, so that it rounds once."""
    layers: list[Any] = [layer for layer in adapted.modules() if type(getattr(layer, "base_layer", None)) is nn.Linear]
    for layer in layers:
        weight = layer.base_layer.weight
        dtype = weight.dtype
        if dtype in HALF_DTYPES:
            weight.data = weight.data.float()
            layer.merge()
            weight.data = weight.data.to(dtype)
