"""The switch of the rehearsal: inside `simulated_gpu()`, Preftune makes on the CPU every choice that it makes on CUDA.

`python -m tests.rehearsal.gpu ARGUMENTS` runs `preftune ARGUMENTS` that way, also under torchrun.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import torch
from torch import nn
from torch.utils._python_dispatch import _disable_current_modes

from preftune.cli.main import run
from preftune.models import attention, fused
from preftune.sampling.kv_cache import LayerKVStore
from preftune.training import memory
from preftune.training.learner import Learner
from preftune.utils import device
from tests.rehearsal.kernels import Kernels, compile_as_kernel
from tests.rehearsal.meter import MemoryMeter

GIB = 2**30
RTX_4090_SHARED_MEMORY = 101_376


@dataclass
class SimulatedGpu:
    """What happened on the GPU. Sizes are in bytes."""

    meter: MemoryMeter
    resident: int = 0
    """The most memory in use when a forward pass began: weights, their copies, and caches."""
    cache_dtypes: set[torch.dtype] = field(default_factory=set)
    threads: set[str] = field(default_factory=set)
    """Names of the threads that called a compiled function."""
    graphs_by_step: list[int] = field(default_factory=list)
    """Number of graphs that the process had compiled after each optimizer step."""

    @property
    def peak(self) -> int:
        return self.meter.peak


@contextmanager
def gpu_code_paths(device_type: str) -> Iterator[None]:
    """Give a type of device the profile of CUDA, with the stand-in for compiled kernels."""
    with (
        mock.patch.dict(device.DEVICE_PROFILES, {device_type: device.DEVICE_PROFILES["cuda"]}),
        mock.patch.object(torch, "compile", compile_as_kernel),
        mock.patch.object(attention, "_shared_memory_bytes", lambda device: RTX_4090_SHARED_MEMORY),
        mock.patch("torch.nn.attention.flex_attention._validate_device", lambda *tensors: None),
        mock.patch.object(fused.FusedKernelSwitch, "on", False),
    ):
        yield


@contextmanager
def simulated_gpu(
    gigabytes: float = 24, *, has_bf16: bool = True, meter: MemoryMeter | None = None
) -> Iterator[SimulatedGpu]:
    """Make the CPU a GPU with this much memory, and measure what happens on it."""
    gc.collect()
    meter = meter or MemoryMeter()
    gpu = SimulatedGpu(meter)
    total = int(gigabytes * GIB)
    cpu_profile = device.DEVICE_PROFILES["cpu"]

    def get_memory_info() -> tuple[int, int]:
        return total - memory.CUDA_RESERVED_BYTES - meter.now, total

    def on_moved(module: nn.Module, *_: Any) -> None:
        meter.hold([*module.parameters(), *module.buffers()])

    def on_forward(module: nn.Module, inputs: Any) -> None:
        if isinstance(module, nn.Embedding):
            gpu.resident = max(gpu.resident, meter.now)

    def trace_on_cpu(*arguments: Any, trace: Any = memory._trace_microbatch) -> Any:
        """Beside a real GPU too, the fake tensors of a plan are on the CPU."""
        with mock.patch.dict(device.DEVICE_PROFILES, cpu=cpu_profile), _disable_current_modes():
            return trace(*arguments)

    Kernels.threads = gpu.threads
    with ExitStack() as patches:
        for patch in (
            gpu_code_paths("cpu"),
            mock.patch.dict(os.environ, PREFTUNE_DEVICE="cpu", PREFTUNE_PRECISION="auto"),
            mock.patch.object(device, "detect_dtype", lambda _: torch.bfloat16 if has_bf16 else torch.float32),
            mock.patch.object(device, "_get_host_memory_info", get_memory_info),
            mock.patch.object(memory, "_trace_microbatch", trace_on_cpu),
            mock.patch.multiple(Kernels, inside=meter.inside_kernel, launched=lambda _, written: meter.hold(written)),
            after_each_call(nn.Module, "to", on_moved),
            after_each_call(LayerKVStore, "reserve", lambda _, pair: gpu.cache_dtypes.update(x.dtype for x in pair)),
            after_each_call(Learner, "step", lambda *_: gpu.graphs_by_step.append(Kernels.graphs.total())),
            nn.modules.module.register_module_forward_pre_hook(on_forward),
            meter,
        ):
            patches.enter_context(patch)
        yield gpu


def after_each_call(owner: type, name: str, observe: Callable[[Any, Any], None]) -> Any:
    """Return a patch that calls `observe` with the object and the result after each call of a method."""
    original = getattr(owner, name)

    def method(self: Any, *arguments: Any, **named: Any) -> Any:
        result = original(self, *arguments, **named)
        observe(self, result)
        return result

    return mock.patch.object(owner, name, method)


if __name__ == "__main__":
    with simulated_gpu():
        sys.exit(run(sys.argv[1:]))
