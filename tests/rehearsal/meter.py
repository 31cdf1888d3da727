"""Counts the tensor memory that a GPU would hold, while the operations run on the CPU."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

aten = torch.ops.aten
PRODUCTS = {aten.mm.default, aten.bmm.default, aten.addmm.default}
MIN_BYTES = 1024
"""Smaller tensors are not counted: they add up to little, and are most of the work."""
HOST_FUNCTIONS = frozenset(
    {"load_causal_lm", "load_classifier", "freeze_model", "quantise_to_nf4", "save_model", "estimate_memory"}
)
"""Functions of Preftune whose tensors are in the CPU's memory, or have no data, when a GPU trains."""


class MemoryMeter(TorchDispatchMode):
    """Tracks the bytes of live tensors: those that operations return, and the weights that are given to `hold`."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0
        self.peak = 0
        self._sizes: dict[int, int] = {}
        self._in_kernel = False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = self.run(func, args, kwargs or {})
        if not (self._in_kernel or func.is_view or func._schema.is_mutable):
            self.hold(result)
        return result

    def run(self, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        """Run an operation. bf16 products accumulate in fp32, as on a GPU; most CPUs have no fast kernel for them."""
        if func in PRODUCTS and args[0].dtype == torch.bfloat16:
            return func(*(factor.float() for factor in args), **kwargs).bfloat16()
        return func(*args, **kwargs)

    def hold(self, tensors: Any) -> None:
        """Count a tensor, or a sequence of them, until its memory is freed."""
        for tensor in tensors if isinstance(tensors, list | tuple) else (tensors,):
            if type(tensor) is not Tensor and not isinstance(tensor, torch.nn.Parameter):
                continue
            storage = tensor.untyped_storage()
            if storage.nbytes() < MIN_BYTES or tensor.is_meta or storage._cdata in self._sizes or _is_on_host():
                continue
            self._sizes[storage._cdata] = storage.nbytes()
            self.now += storage.nbytes()
            self.peak = max(self.peak, self.now)
            weakref.finalize(storage, self._release, storage._cdata)

    def _release(self, key: int) -> None:
        self.now -= self._sizes.pop(key)

    @contextmanager
    def inside_kernel(self) -> Iterator[None]:
        """Leave out the tensors of the block: a fused kernel writes no intermediate results."""
        before = self._in_kernel
        self._in_kernel = True
        try:
            yield
        finally:
            self._in_kernel = before


def _is_on_host() -> bool:
    frame: Any = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name in HOST_FUNCTIONS:
            return True
        frame = frame.f_back
    return False
