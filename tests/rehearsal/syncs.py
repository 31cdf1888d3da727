"""Counts kernel launches and synchronizations, on `tests.second_device` with the code paths of a GPU."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch import nn

from tests import second_device
from tests.rehearsal.gpu import gpu_code_paths
from tests.rehearsal.kernels import Kernels

aten = torch.ops.aten
NO_KERNEL = {
    aten._unsafe_view,
    aten.empty,
    aten.empty_like,
    aten.new_empty,
    aten.empty_strided,
    aten.lift_fresh,
    aten._local_scalar_dense,
}


class Work(NamedTuple):
    kernels: int
    syncs: int


@dataclass
class LaunchCounter:
    """Running totals. A compiled function counts as one kernel, and its backward pass as another."""

    kernels: int = 0
    is_inside_kernel: bool = False

    @property
    def total(self) -> Work:
        return Work(self.kernels, len(second_device.WAITS))

    def since(self, earlier: Work) -> Work:
        return Work(*(now - then for now, then in zip(self.total, earlier, strict=True)))

    def on_operation(self, operation: Any, arguments: Any, result: Any) -> None:
        if not (self.is_inside_kernel or operation.is_view or operation.overloadpacket in NO_KERNEL):
            self.on_kernel([arguments], [result])

    def on_kernel(self, read: list[Any], written: list[Any]) -> None:
        self.kernels += 1

    @contextmanager
    def inside_kernel(self) -> Iterator[None]:
        with mock.patch.object(self, "is_inside_kernel", True):
            yield


@contextmanager
def counting_device(counter: LaunchCounter, *, data: bool = True) -> Iterator[torch.device]:
    """Yield a device whose work `counter` counts. Without `data` its tensors have only shapes."""
    with (
        second_device.second_device(data=data, watch=counter.on_operation) as device,
        gpu_code_paths(device.type),
        mock.patch("preftune.models.fused._find_kernel_failure", lambda device: ""),
        mock.patch.multiple(Kernels, inside=counter.inside_kernel, launched=counter.on_kernel),
    ):
        yield device


@contextmanager
def record_decoding_steps(counter: LaunchCounter) -> Iterator[list[tuple[Work, bool]]]:
    """Yield a list that gets the work from each decoding pass to the next, and whether a response ended in between."""
    steps: list[tuple[Work, bool]] = []
    previous: tuple[Work, int] | None = None

    def on_forward(module: nn.Module, inputs: Any) -> None:
        nonlocal previous
        if not isinstance(module, nn.Embedding):
            return
        rows = inputs[0].numel()
        if previous is not None and rows <= previous[1] and not torch.is_grad_enabled():
            steps.append((counter.since(previous[0]), rows < previous[1]))
        previous = (counter.total, rows)

    with nn.modules.module.register_module_forward_pre_hook(on_forward):
        yield steps
