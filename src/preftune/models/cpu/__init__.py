"""Optional CPU kernels compiled with numba. Each operation also has a plain PyTorch implementation.

`@with_cpu_kernel("name", example)` marks the PyTorch implementation; the compiled one, in `operations.py`, replaces it
where it can.
"""

from __future__ import annotations

import functools
import importlib
import logging
import threading
from collections.abc import Callable
from typing import Any, TypeVar

import torch
from torch import Tensor

from preftune.config.compat import get_env_variable
from preftune.language import t, translate_for_terminal

log = logging.getLogger(__name__)
CPU_KERNELS_VARIABLE = "PREFTUNE_CPU"
"""Environment variable: `off` leaves everything to PyTorch."""
ExampleArguments = Callable[[torch.dtype], tuple[Any, ...]]
"""Creates small example arguments of an operation, in a given dtype."""
F = TypeVar("F", bound=Callable[..., Any])


def cpu_kernels_enabled() -> bool:
    """Return whether the CPU optimisations are enabled."""
    return get_env_variable(CPU_KERNELS_VARIABLE) != "off"


class CpuKernelDispatcher:
    """Decides, once per process, which operations run compiled.

    Each is compiled on first use, or read from numba's cache, and compared with its PyTorch implementation on a small
    example. If anything goes wrong, one line is logged, and PyTorch runs everything from then on.
    """

    def __init__(self) -> None:
        self.on = cpu_kernels_enabled()
        self.stand_ins: dict[str, Callable[..., Any]] | None = None
        """During memory planning: replacements that run on tensors without data. PyTorch runs the other operations."""
        self._compared: set[tuple[str, torch.dtype]] = set()
        self._lock = threading.RLock()
        self._announced = False

    def get_compiled(
        self, name: str, plain: Callable[..., Any], example: ExampleArguments, arguments: tuple[Any, ...]
    ) -> Callable[..., Any] | None:
        """Return the compiled version of an operation; None if PyTorch must run it, for instance on a GPU."""
        if self.stand_ins is not None:
            return self.stand_ins.get(name)
        if not self.on:
            return None
        try:
            accepts, run = importlib.import_module(f"{__name__}.operations").OPERATIONS[name]
            dtype = accepts(*arguments)
            if dtype is None:
                return None
            with self._lock:
                if (name, dtype) not in self._compared:
                    notice = threading.Timer(3, self._announce_compiling)
                    notice.start()
                    try:
                        _compare(run, plain, example, dtype)
                    finally:
                        notice.cancel()
                    self._compared.add((name, dtype))
            compiled: Callable[..., Any] = run
            return compiled
        except ModuleNotFoundError as error:
            log.info("%s is not installed: PyTorch does everything on this CPU", error.name)
        except Exception as error:  # whatever numba, LLVM or the cache directory raise, PyTorch still works
            reason = next(iter(str(error).strip().splitlines()), "")[:200]
            log.warning(
                "No compiled operations on this CPU, PyTorch does them, slower: %s: %s (%s)",
                type(error).__name__,
                reason,
                name,
            )
        self.on = False
        return None

    def _announce_compiling(self) -> None:
        if not self._announced:
            log.warning(translate_for_terminal(t("Compiling for this CPU, once: up to a minute in all.")))
        self._announced = True


COMPILED = CpuKernelDispatcher()


def with_cpu_kernel(name: str, example: ExampleArguments) -> Callable[[F], F]:
    """Decorate a PyTorch operation that has a compiled version. `example` gives arguments to compare the two on."""

    def mark(plain: F) -> F:
        @functools.wraps(plain)
        def call(*arguments: Any) -> Any:
            return (COMPILED.get_compiled(name, plain, example, arguments) or plain)(*arguments)

        return call  # type: ignore[return-value]

    return mark


def _compare(run: Callable[..., Any], plain: Callable[..., Any], example: ExampleArguments, dtype: torch.dtype) -> None:
    """Raise ArithmeticError if the results or gradients of the two versions differ by more than rounding."""
    tolerance = 1e-4 if dtype == torch.float32 else 2e-2
    for actual, expected in zip(_outcome(run, example, dtype), _outcome(plain, example, dtype), strict=True):
        gap = float((actual.double() - expected.double()).norm() / expected.double().norm().clamp(min=1e-3))
        if not gap < tolerance:
            raise ArithmeticError(f"results differ from PyTorch's by {gap:.1e}")


def _identity(tensor: Tensor) -> Tensor:
    return tensor


def _outcome(run: Callable[..., Any], example: ExampleArguments, dtype: torch.dtype) -> list[Tensor]:
    """Run an operation on the example, and return its results and the gradients of its arguments."""
    # Hide these saved tensors from activation checkpointing, which counts the tensors saved inside it.
    hooks = torch.autograd.graph.saved_tensors_hooks(_identity, _identity)
    with hooks, torch.enable_grad(), torch.autocast("cpu", enabled=False), torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        arguments = example(dtype)
        output = run(*arguments)
        results = [output] if isinstance(output, Tensor) else list(output)
        leaves = [argument for argument in arguments if isinstance(argument, Tensor) and argument.requires_grad]
        if leaves:
            loss = torch.stack([result.float().square().sum() for result in results]).sum()
            results += torch.autograd.grad(loss, leaves)
        return [result.detach() for result in results]
