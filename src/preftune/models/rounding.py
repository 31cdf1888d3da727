"""Stochastic rounding: weights are trained in fp32 and saved in the model's original dtype."""

from __future__ import annotations

import json
import zlib
from collections.abc import Collection, Mapping
from pathlib import Path

import torch
from torch import Tensor

HIDDEN_STATE_TOLERANCE = {torch.float32: 1e-4, torch.bfloat16: 5e-2}
"""Largest difference in hidden states, relative to their size, between two correct ways to compute them."""
_DROPPED_BITS = {torch.bfloat16: 16, torch.float16: 13}
"""Number of low bits of an fp32 value that each dtype drops."""


def get_saved_dtype(config: object) -> torch.dtype:
    """Return the dtype to save a model in, given its files' config: bf16 or fp16 if the files are, else fp32."""
    dtype = getattr(config, "dtype", None)
    if isinstance(dtype, str):
        dtype = getattr(torch, dtype.removeprefix("torch."), None)
    return dtype if dtype in _DROPPED_BITS else torch.float32


def round_stochastically(
    tensors: Mapping[str, Tensor], dtype: torch.dtype, keep: Collection[str] = ()
) -> dict[str, Tensor]:
    """Round the fp32 tensors to `dtype`, except those whose name contains a word in `keep`. Tied tensors stay tied.

    Training often changes a weight by less than half the distance between two bf16 numbers, and rounding to nearest
    would undo that. Here a value between two numbers is rounded up with a probability that keeps the mean unbiased
    (stochastic rounding, arXiv:1502.02551). A value that `dtype` can represent, such as an untrained weight, is
    unchanged. The same tensors always give the same result.
    """
    by_storage: dict[tuple[int, torch.Size], Tensor] = {}
    result = {}
    for name, tensor in tensors.items():
        if tensor.dtype != torch.float32 or any(word in name for word in keep) or dtype not in _DROPPED_BITS:
            result[name] = tensor
            continue
        storage = (tensor.data_ptr(), tensor.shape)
        if storage not in by_storage:
            by_storage[storage] = _round_tensor(tensor.detach(), dtype, zlib.crc32(name.encode()))
        result[name] = by_storage[storage]
    return result


def _round_tensor(tensor: Tensor, dtype: torch.dtype, seed: int) -> Tensor:
    generator = torch.Generator(tensor.device).manual_seed(seed)
    step = 1 << _DROPPED_BITS[dtype]
    bits = tensor.contiguous().view(torch.int32)
    noise = torch.randint(0, step, bits.shape, dtype=torch.int32, device=tensor.device, generator=generator)
    truncated = (noise.add_(bits).bitwise_and_(-step)).view(torch.float32)
    return torch.where(tensor.isfinite(), truncated, tensor).to(dtype)


def write_config_dtype(folder: Path, dtype: torch.dtype) -> None:
    """Write the dtype into the folder's config.json, where transformers recorded that of the model in memory."""
    file = folder / "config.json"
    config = json.loads(file.read_text(encoding="utf-8"))
    sub_configs = [value for value in config.values() if isinstance(value, dict)]
    for part in (config, *sub_configs):
        if "dtype" in part:
            part["dtype"] = str(dtype).removeprefix("torch.")
    file.write_text(json.dumps(config, indent=2, sort_keys=True, ensure_ascii=False) + "\n", encoding="utf-8")
