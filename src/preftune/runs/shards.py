"""Tensors that several processes write and read together, each its own parts: `torch.distributed.checkpoint` in safetensors files."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, cast

import torch
import torch.distributed.checkpoint as dcp
from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.hf_storage import HuggingFaceStorageReader, HuggingFaceStorageWriter
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.tensor import DTensor, distribute_tensor

PREFIX = "shard-"
"""Names of the files begin so."""
Like = Callable[[str, str], Tensor | None]
"""Takes group and name of a saved tensor, and returns one that is divided over the processes as it is to be read; None: read it whole."""


def write_shards(directory: Path, tensors: Mapping[str, Mapping[str, Tensor]]) -> None:
    """Write every group's tensors into `directory`; all processes must call it. A tensor that all have is written once."""
    named = {
        f"{group}/{name}": tensor.detach() for group, members in tensors.items() for name, tensor in members.items()
    }
    try:
        dcp.save(named, storage_writer=HuggingFaceStorageWriter(str(directory), save_distributed=True))
    except CheckpointException as error:
        raise next((one for one, _ in error.failures.values() if isinstance(one, OSError)), error) from None


def read_shards(directory: Path, like: Like) -> dict[str, dict[str, Tensor]]:
    """The tensors of every group that any number of processes wrote."""
    reader = HuggingFaceStorageReader(str(directory))
    saved = cast(dict[str, TensorStorageMetadata], reader.read_metadata().state_dict_metadata)
    state: dict[str, Any] = {}
    for key, facts in saved.items():
        group, _, name = key.partition("/")
        wanted, dtype = like(group, name), facts.properties.dtype
        state[key] = torch.empty(facts.size, dtype=dtype)
        if isinstance(wanted, DTensor) and wanted.shape == facts.size:
            state[key] = torch.empty_like(wanted.detach(), dtype=dtype)
    with warnings.catch_warnings(action="ignore"):  # that it takes this for a single process
        dcp.load(
            state, storage_reader=reader, no_dist=True
        )  # each process reads what it needs, and need not ask the others
    found: dict[str, dict[str, Tensor]] = {}
    for key, tensor in state.items():
        group, _, name = key.partition("/")
        found.setdefault(group, {})[name] = tensor
    return found


def part_of(whole: Tensor, wanted: Tensor | None) -> Tensor:
    """This process's part of a tensor, if `wanted` is divided over the processes; else all of it."""
    if not isinstance(wanted, DTensor) or wanted.shape != whole.shape:
        return whole
    return distribute_tensor(whole.to(wanted.device), wanted.device_mesh, wanted.placements, src_data_rank=None)


def local(tensor: Tensor) -> Tensor:
    """This process's part of a tensor that is divided over the processes; any other as it is."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def full(tensor: Tensor) -> Tensor:
    """A tensor that is divided over the processes put together, which all must ask for; any other as it is."""
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
