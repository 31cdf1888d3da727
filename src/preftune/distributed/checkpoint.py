"""Sharded (FSDP, DTensor) checkpoints: `torch.distributed.checkpoint` with safetensors files."""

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

SHARD_PREFIX = "shard-"
"""The prefix of the shard files' names."""
ShardingLookup = Callable[[str, str], Tensor | None]
"""Maps a saved tensor's group and name to a tensor with the sharding to load it into, or None to load it whole."""


def write_shards(directory: Path, tensors: Mapping[str, Mapping[str, Tensor]]) -> None:
    """Write every group's tensors into `directory`. All processes must call this. Replicated ones are written once."""
    named = {
        f"{group}/{name}": tensor.detach() for group, members in tensors.items() for name, tensor in members.items()
    }
    try:
        dcp.save(named, storage_writer=HuggingFaceStorageWriter(str(directory), save_distributed=True))
    except CheckpointException as error:
        raise next((failure for failure, _ in error.failures.values() if isinstance(failure, OSError)), error) from None


def read_shards(directory: Path, like: ShardingLookup) -> dict[str, dict[str, Tensor]]:
    """Read the tensors of every group, regardless of how many processes wrote them."""
    reader = HuggingFaceStorageReader(str(directory))
    saved = cast(dict[str, TensorStorageMetadata], reader.read_metadata().state_dict_metadata)
    state: dict[str, Any] = {}
    for key, metadata in saved.items():
        group, _, name = key.partition("/")
        template = like(group, name)
        dtype = metadata.properties.dtype
        state[key] = torch.empty(metadata.size, dtype=dtype)
        if isinstance(template, DTensor) and template.shape == metadata.size:
            state[key] = torch.empty_like(template.detach(), dtype=dtype)
    # Each process reads what it needs without communication. DCP would warn that it assumes a single process.
    with warnings.catch_warnings(action="ignore"):
        dcp.load(state, storage_reader=reader, no_dist=True)
    groups: dict[str, dict[str, Tensor]] = {}
    for key, tensor in state.items():
        group, _, name = key.partition("/")
        groups.setdefault(group, {})[name] = tensor
    return groups


def shard_like(whole: Tensor, wanted: Tensor | None) -> Tensor:
    """Return this process's shard of `whole` if `wanted` is a DTensor of the same shape, otherwise `whole`."""
    if not isinstance(wanted, DTensor) or wanted.shape != whole.shape:
        return whole
    return distribute_tensor(whole.to(wanted.device), wanted.device_mesh, wanted.placements, src_data_rank=None)


def to_local_tensor(tensor: Tensor) -> Tensor:
    """Return this process's shard of a DTensor, or any other tensor unchanged."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


def to_full_tensor(tensor: Tensor) -> Tensor:
    """Return the all-gathered value of a DTensor (all processes must call this), or any other tensor unchanged."""
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor
