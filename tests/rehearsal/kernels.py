"""A stand-in for `torch.compile` on a machine without a GPU.

Dynamo really traces each function, so its guards, recompilations and errors are those of a GPU. No code is generated:
the function runs as one operation, which saves for the backward pass what a fused kernel saves.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import _disable_current_modes

_COMPILE = torch.compile
UNSAVED_ARGUMENTS = {"scaled_sum": (0, 1), "rotated": (0,)}
"""The arguments in which a function is linear: its gradient does not need them."""


class Kernels:
    """What the compiled functions did. It is one per process, because Preftune compiles each function once."""

    graphs = Counter[str]()
    """Number of graphs that Dynamo made for each function."""
    threads: set[str] = set()
    """Names of the threads that called a compiled function."""
    inside: Callable[[], AbstractContextManager[None]] = nullcontext
    """Entered while a kernel runs."""
    launched: Callable[[list[Any], list[Any]], None] = lambda read, written: None
    """Called with what each kernel has read and written."""


def compile_as_kernel(function: Callable[..., Any], **options: Any) -> Callable[..., Any]:
    """Take the place of `torch.compile`."""
    name = function.__name__

    def count_graph(graph: torch.fx.GraphModule, inputs: Any) -> Callable[..., Any]:
        Kernels.graphs[name] += 1
        outputs = len(graph.graph.output_node().args[0])
        return lambda *arguments: [None] * outputs

    traced = _COMPILE(function, **options | {"backend": count_graph})

    def call(*arguments: Any, **named: Any) -> Tensor:
        Kernels.threads.add(threading.current_thread().name)
        if arguments[0].device.type == "cpu":  # Dynamo cannot trace tensors of `tests.second_device`
            with _disable_current_modes():
                traced(*arguments, **named)
        if name == "flex_attention":
            q, k, v, score_mod, block_mask, scale, _ = arguments
            assert score_mod is None and "return_aux" not in named, "soft caps and sinks are not simulated"
            return _Kernel.apply(name, partial(_attend, block_mask.mask_mod, scale), q, k, v)
        return _Kernel.apply(name, function, *arguments)

    return call


def _attend(is_visible: Callable[..., Tensor], scale: float, q: Tensor, k: Tensor, v: Tensor) -> Tensor:
    """Compute what FlexAttention does, which has no backward pass on a CPU."""
    index = torch.arange(q.shape[2], device=q.device)
    visible = is_visible(None, None, index[:, None], index[None])
    keys, values = (x.float().repeat_interleave(q.shape[1] // k.shape[1], 1) for x in (k, v))
    with torch.autocast(q.device.type, enabled=False):
        scores = (q.float() * scale @ keys.mT).masked_fill(~visible, -torch.inf)
        return (scores.softmax(-1) @ values).to(v.dtype)


class _Kernel(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, name: str, function: Callable[..., Tensor], *arguments: Any) -> Tensor:
        with Kernels.inside():
            output = function(*arguments)
        Kernels.launched([*arguments], [output])
        tensors = {index: x for index, x in enumerate(arguments) if isinstance(x, Tensor)}
        saved = {index: x for index, x in tensors.items() if index not in UNSAVED_ARGUMENTS.get(name, ())}
        ctx.function = function
        ctx.constants = [None if index in tensors else x for index, x in enumerate(arguments)]
        ctx.saved_indices = list(saved)
        ctx.unsaved = {index: (x.shape, x.dtype) for index, x in tensors.items() if index not in saved}
        ctx.save_for_backward(*saved.values(), output if name == "flex_attention" else None)
        return output

    @staticmethod
    def backward(ctx: Any, grad: Tensor) -> tuple[Any, ...]:
        saved = dict(zip(ctx.saved_indices, ctx.saved_tensors[:-1], strict=True))  # this may recompute a whole layer
        needed = ctx.needs_input_grad[2:]
        arguments = list(ctx.constants)
        with Kernels.inside(), torch.enable_grad():
            zeros = {index: grad.new_zeros(shape, dtype=dtype) for index, (shape, dtype) in ctx.unsaved.items()}
            for index, tensor in (saved | zeros).items():
                arguments[index] = tensor.detach().requires_grad_(needed[index])
            trained = [x for x, is_needed in zip(arguments, needed, strict=True) if is_needed]
            grads = torch.autograd.grad(ctx.function(*arguments), trained, grad)
        Kernels.launched([grad, *saved.values()], [*grads])
        remaining = iter(grads)
        return None, None, *(next(remaining) if is_needed else None for is_needed in needed)
