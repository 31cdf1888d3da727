"""Faster versions of a few operations for CPUs, compiled by numba. Optional: each has a plain PyTorch version in the core.

`@faster("name", example)` marks the plain version; the compiled one, in `operations.py`, takes its place where it can.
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

from preftune.config.earlier import variable
from preftune.language import spoken, t

log = logging.getLogger(__name__)
SWITCH = "PREFTUNE_CPU"
"""Environment variable: `off` leaves everything to PyTorch."""
Example = Callable[[torch.dtype], tuple[Any, ...]]
"""Small arguments of an operation, in a type."""
F = TypeVar("F", bound=Callable[..., Any])


def wanted() -> bool:
    """Whether the user wants the faster versions."""
    return variable(SWITCH) != "off"


class Compiled:
    """Decides, once in a process, which operations run compiled.

    Each is compiled at its first use, or read from numba's cache, and compared with its plain version on a small example. If anything goes
    wrong, one line says so, and PyTorch does everything from then on.
    """

    def __init__(self) -> None:
        self.on = wanted()
        self.stand_ins: dict[str, Callable[..., Any]] | None = None
        """While memory is planned: operations on tensors without data. The others are left to PyTorch."""
        self._compared: set[tuple[str, torch.dtype]] = set()
        self._lock, self._said = threading.RLock(), False

    def version(
        self, name: str, plain: Callable[..., Any], example: Example, arguments: tuple[Any, ...]
    ) -> Callable[..., Any] | None:
        """The compiled version of an operation; None where PyTorch must do it, for instance on a GPU."""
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
                    notice = threading.Timer(3, self._say_compiling)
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
        except Exception as error:  # whatever numba, LLVM or the cache directory raise, PyTorch can go on
            reason = next(iter(str(error).strip().splitlines()), "")[:200]
            log.warning(
                "No compiled operations on this CPU, PyTorch does them, slower: %s: %s (%s)",
                type(error).__name__,
                reason,
                name,
            )
        self.on = False
        return None

    def _say_compiling(self) -> None:
        if not self._said:
            log.warning(spoken(t("Compiling for this CPU, once: up to a minute in all.")))
        self._said = True


COMPILED = Compiled()


def faster(name: str, example: Example) -> Callable[[F], F]:
    """Mark the plain version of an operation that has a compiled one, with arguments on which the two are compared."""

    def mark(plain: F) -> F:
        @functools.wraps(plain)
        def call(*arguments: Any) -> Any:
            return (COMPILED.version(name, plain, example, arguments) or plain)(*arguments)

        return call  # type: ignore[return-value]

    return mark


def _compare(run: Callable[..., Any], plain: Callable[..., Any], example: Example, dtype: torch.dtype) -> None:
    """Raise ArithmeticError where results or gradients of the two versions differ by more than rounding."""
    for ours, theirs in zip(_outcome(run, example, dtype), _outcome(plain, example, dtype), strict=True):
        gap = float((ours.double() - theirs.double()).norm() / theirs.double().norm().clamp(min=1e-3))
        if not gap < (1e-4 if dtype == torch.float32 else 2e-2):
            raise ArithmeticError(f"results differ from PyTorch's by {gap:.1e}")


def _outcome(run: Callable[..., Any], example: Example, dtype: torch.dtype) -> list[Tensor]:
    """What a version returns for the example, and the gradients of its arguments."""
    keep = lambda tensor: tensor  # activation recomputation counts what is saved around it
    hooks = torch.autograd.graph.saved_tensors_hooks(keep, keep)
    with hooks, torch.enable_grad(), torch.autocast("cpu", enabled=False), torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        arguments = example(dtype)
        made = run(*arguments)
        results = [made] if isinstance(made, Tensor) else list(made)
        leaves = [one for one in arguments if isinstance(one, Tensor) and one.requires_grad]
        if leaves:
            results += torch.autograd.grad(torch.stack([one.float().square().sum() for one in results]).sum(), leaves)
        return [one.detach() for one in results]
