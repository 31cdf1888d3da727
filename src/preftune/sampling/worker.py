"""Loads new weights in vLLM's worker. This file runs in vLLM's own Python and imports nothing of Preftune."""

from __future__ import annotations

import base64
import math
from typing import Any

import torch
from torch.multiprocessing import reductions


class Reload:
    """Mixed into the worker by --worker-extension-cls."""

    def preftune_reload(self: Any, folder: str) -> None:
        """Read the weights in `folder`."""
        self.reload_weights(weights_path=folder)
        lay_out(self.model_runner.get_model())

    def preftune_take(self: Any, key: dict[str, Any], described: dict[str, Any]) -> None:
        """Load weights that lie in a piece of memory which the trainer shares on the same GPU. vLLM's own way to do so changes often."""
        self.model_runner.get_model().load_weights(cut(shared_tensor(key, self.device.index), **described))
        if torch.cuda.is_available():
            torch.cuda.synchronize()


def shared_tensor(key: dict[str, Any], device: int | None) -> torch.Tensor:
    """The memory that `transfer.shared_memory` gave, as this process sees it: here the GPU may have another number."""
    _, *shared = [base64.b64decode(one) if isinstance(one, str) else one for one in key["shared"]]
    size = torch.Size([key["size"]])
    return reductions.rebuild_cuda_tensor(
        torch.Tensor, size, (1,), 0, torch.storage.TypedStorage, torch.uint8, device, *shared
    )


def cut(
    memory: torch.Tensor, names: list[str], dtype_names: list[str], shapes: list[list[int]]
) -> list[tuple[str, torch.Tensor]]:
    """The weights that lie one behind the other, each as a copy: vLLM may keep it until its layer is whole."""
    found, used = [], 0
    for name, dtype_name, shape in zip(names, dtype_names, shapes, strict=True):
        dtype = getattr(torch, dtype_name)
        size = math.prod(shape) * dtype.itemsize
        found.append((name, memory[used : used + size].clone().view(dtype).view(shape)))
        used += size
    return found


def lay_out(model: Any) -> None:
    """Lay out anew what a CPU keeps beside a weight and vLLM 0.32 forgets: a tied language head."""
    for module in model.modules():
        method, weight = getattr(module, "quant_method", None), getattr(module, "weight", None)
        if hasattr(module, "cpu_linear") and method is not None and weight is not None and weight.numel():
            method.process_weights_after_loading(module)
