"""vLLM worker extension for weight sync. This file runs in vLLM's interpreter and must not import Preftune."""

from __future__ import annotations

import base64
import math
from typing import Any

import torch
from torch.multiprocessing import reductions


class Reload:
    """Mixed into the worker by --worker-extension-cls."""

    def preftune_reload(self: Any, folder: str) -> None:
        """Load the weights in `folder`."""
        self.reload_weights(weights_path=folder)
        repack_cpu_weights(self.model_runner.get_model())

    def preftune_take(self: Any, key: dict[str, Any], described: dict[str, Any]) -> None:
        """Load weights from a CUDA IPC buffer of the trainer. vLLM's API for this changes too often to rely on."""
        # PyTorch pairs one export with one release. Opening a buffer twice would release it twice, and its unsigned
        # reference count would then never let the trainer free it.
        if getattr(self, "_preftune_key", None) != key:
            self._preftune_buffer = shared_tensor(key, self.device.index)
            self._preftune_key = key
        self.model_runner.get_model().load_weights(split_weights(self._preftune_buffer, **described))
        if torch.cuda.is_available():
            torch.cuda.synchronize()

    def preftune_release(self: Any) -> None:
        """Close the trainer's buffer at the end of a weight update."""
        self._preftune_buffer = None
        self._preftune_key = None


def shared_tensor(key: dict[str, Any], device: int | None) -> torch.Tensor:
    """Open a buffer from `transfer.allocate_ipc_buffer`. `device` is the GPU's index here, which may differ there."""
    _, *shared = [base64.b64decode(item) if isinstance(item, str) else item for item in key["shared"]]
    size = torch.Size([key["size"]])
    return reductions.rebuild_cuda_tensor(
        torch.Tensor, size, (1,), 0, torch.storage.TypedStorage, torch.uint8, device, *shared
    )


def split_weights(
    memory: torch.Tensor, names: list[str], dtype_names: list[str], shapes: list[list[int]]
) -> list[tuple[str, torch.Tensor]]:
    """Split a byte buffer into named weights. Each is a copy, as vLLM may hold it until its layer is complete."""
    weights = []
    offset = 0
    for name, dtype_name, shape in zip(names, dtype_names, shapes, strict=True):
        dtype = getattr(torch, dtype_name)
        size = math.prod(shape) * dtype.itemsize
        weights.append((name, memory[offset : offset + size].clone().view(dtype).view(shape)))
        offset += size
    return weights


def repack_cpu_weights(model: Any) -> None:
    """Rebuild the packed CPU copies of weights. vLLM 0.32 does not refresh that of a tied LM head on reload."""
    for module in model.modules():
        method = getattr(module, "quant_method", None)
        weight = getattr(module, "weight", None)
        if hasattr(module, "cpu_linear") and method is not None and weight is not None and weight.numel():
            method.process_weights_after_loading(module)
