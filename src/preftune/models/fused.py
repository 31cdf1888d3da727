"""On a GPU, one kernel each for what a layer does between its matrix products: norm, gate, rotation, and the sum with a LoRA adapter.

Written plainly, each of them reads and writes the same numbers up to seven times, which takes as long as the matrix products. torch.compile
makes the kernels. They are tried once in a process; where that fails, everything runs as it is written.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, TypeVar, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch._subclasses.fake_tensor import unset_fake_temporarily

from preftune.language import t

Function = TypeVar("Function", bound=Callable[..., Tensor])
GPUS = ("cuda", "xpu")
"""Devices that torch.compile makes kernels for."""
NORMED = re.compile(r"residual = (\w+)\s+\1 = self\.(\w+)\(\1\)\n")
"""A layer goes on with its normed input, and adds the result to the input itself."""
ROTATION = "apply_rotary_pos_emb"
"""The function in a model's file that rotates queries and keys."""


class Kernels:
    """Whether compiled kernels are used; `fuse` decides that."""

    on = False


def one_kernel(plain: Function) -> Function:
    """Run the function as one compiled kernel where its tensors are on a GPU and compiling works."""

    @functools.cache
    def compiled() -> Callable[..., Tensor]:
        torch._dynamo.config.recompile_limit = max(64, torch._dynamo.config.recompile_limit)
        return torch.compile(plain, dynamic=True, fullgraph=True)

    @functools.wraps(plain)
    def call(*arguments: Any) -> Tensor:
        return compiled()(*arguments) if Kernels.on and arguments[0].device.type in GPUS else plain(*arguments)

    return cast(Function, call)


def _for_products(x: Tensor) -> torch.dtype | None:
    """The type that a linear layer casts its input to. What only such layers read is written in it, and not cast by each of them."""
    return torch.get_autocast_dtype(x.device.type) if torch.is_autocast_enabled(x.device.type) else None


@one_kernel
def norm(x: Tensor, weight: Tensor, eps: float, dtype: torch.dtype | None = None) -> Tensor:
    """RMSNorm (1910.07467) as Llama has it."""
    wide = x.float()
    normed = weight * (wide * torch.rsqrt(wide.square().mean(-1, keepdim=True) + eps)).to(x.dtype)
    return normed if dtype is None else normed.to(dtype)


@one_kernel
def norm_around_one(x: Tensor, weight: Tensor, eps: float, dtype: torch.dtype | None = None) -> Tensor:
    """RMSNorm as Gemma has it, whose weights are differences from 1."""
    wide = x.float()
    return (wide * torch.rsqrt(wide.square().mean(-1, keepdim=True) + eps) * (1.0 + weight.float())).to(
        dtype or x.dtype
    )


def _norm_for_products(formula: Callable[..., Tensor], module: nn.Module, x: Tensor) -> Tensor:
    return formula(x, module.weight, getattr(module, "variance_epsilon", None) or module.eps, _for_products(x))


@one_kernel
def _silu(gate: Tensor, up: Tensor, dtype: torch.dtype | None) -> Tensor:
    gated = F.silu(gate) * up
    return gated if dtype is None else gated.to(dtype)


@one_kernel
def _gelu(gate: Tensor, up: Tensor, dtype: torch.dtype | None) -> Tensor:
    gated = F.gelu(gate, approximate="tanh") * up
    return gated if dtype is None else gated.to(dtype)


def gated_silu(gate: Tensor, up: Tensor) -> Tensor:
    """The gate of SwiGLU (2002.05202), for the linear layer after it."""
    return _silu(gate, up, _for_products(up))


def gated_gelu(gate: Tensor, up: Tensor) -> Tensor:
    """The gate of GeGLU (2002.05202), with the approximate GELU, for the linear layer after it."""
    return _gelu(gate, up, _for_products(up))


@one_kernel
def scaled_sum(result: Tensor, update: Tensor, scale: float) -> Tensor:
    """result + scale * update in fp32 or better."""
    return result.to(torch.promote_types(result.dtype, torch.float32)) + update * scale


@one_kernel
def rotated(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Rotary embedding (2104.09864) of queries or keys as Llama has it."""
    first, second = x.chunk(2, -1)
    return x * cos + torch.cat((-second, first), -1) * sin


def rotate(q: Tensor, k: Tensor, cos: Tensor, sin: Tensor, unsqueeze_dim: int = 1) -> tuple[Tensor, Tensor]:
    """Queries and keys with their rotary embedding, in the place of a function that transformers has in the file of each model.

    Some models rotate only the first numbers of a head.
    """
    cos, sin, width = cos.unsqueeze(unsqueeze_dim), sin.unsqueeze(unsqueeze_dim), cos.shape[-1]
    if width == q.shape[-1]:
        return rotated(q, cos, sin), rotated(k, cos, sin)
    first, second = (torch.cat((rotated(x[..., :width], cos, sin), x[..., width:]), -1) for x in (q, k))
    return first, second


def fuse(model: nn.Module, device: torch.device) -> str | None:
    """Let norms, feed-forward blocks and rotations of a model for this device use one kernel each, where they have a usual form, in place.

    Returns a notice for the user if the GPU cannot. The model's weights may be anywhere, or missing.
    """
    if device.type not in GPUS:
        return None
    if reason := _failure(device):
        return t("No fused kernels on this GPU, training is slower ({reason}).", reason)
    Kernels.on = True
    replace_forwards(model, norms=(norm, norm_around_one), gates=(gated_silu, gated_gelu))
    for module in _norms_before_products(model):
        if formula := formula_of(module):
            module.forward = functools.partial(_norm_for_products, formula, module)
    for file in {sys.modules[type(module).__module__] for module in model.modules()}:
        if _rotates(getattr(file, ROTATION, None)):
            setattr(file, ROTATION, rotate)
    return None


def _norms_before_products(model: nn.Module) -> Iterator[Any]:
    """The norms whose output nothing reads but linear layers, as far as the code of the model's layers shows it."""
    for layer in model.modules():
        attention, block = getattr(layer, "self_attn", None), getattr(layer, "mlp", None)
        if hasattr(attention, "q_proj") and block is not None and formula_of(block):
            with contextlib.suppress(OSError, TypeError):  # there is no source
                yield from (getattr(layer, name) for _, name in NORMED.findall(inspect.getsource(type(layer).forward)))


def _rotates(function: Any) -> bool:
    """Whether a function gives the numbers of `rotate`, also for heads that are rotated in part, if it takes them."""
    if function in (None, rotate) or list(inspect.signature(function).parameters) != list(
        inspect.signature(rotate).parameters
    ):
        return False
    q, k = torch.linspace(-3, 3, 4 * WIDTH).view(1, 2, 2, WIDTH), torch.linspace(2, -1, 2 * WIDTH).view(1, 1, 2, WIDTH)
    cos, sin = q[:, 0].cos(), q[:, 0].sin()
    for width in (WIDTH, WIDTH // 2):
        part = cos[..., :width], sin[..., :width]
        try:
            theirs = function(q, k, *part)
        except (RuntimeError, TypeError, ValueError):
            return width < WIDTH
        if not all(
            a.shape == b.shape and torch.allclose(a, b, atol=1e-6)
            for a, b in zip(theirs, rotate(q, k, *part), strict=True)
        ):
            return False
    return True


@functools.cache
def _failure(device: torch.device) -> str:
    """Why the kernels do not work on this device, forward and backward; empty if they do."""
    x, y, weight = (torch.linspace(-1, 1, n, device=device).requires_grad_() for n in (512, 512, 16))
    wide = x.view(32, 16)
    cases: list[tuple[Callable[..., Tensor], tuple[Any, ...]]] = [
        (norm, (wide, weight, 1e-5)),
        (gated_silu, (x, y)),
        (scaled_sum, (x, y, 0.5)),
        (rotated, (wide, wide.detach().cos(), wide.detach().sin())),
    ]
    before = Kernels.on
    try:
        for function, arguments in cases:
            results = []
            for Kernels.on in (False, True):
                made = function(*arguments)
                results.append([made, *torch.autograd.grad(made.square().sum(), [x])])
            if not all(torch.allclose(a, b, atol=1e-3, rtol=1e-3) for a, b in zip(*results, strict=True)):
                return t("the kernel for {function} gives other numbers", function.__name__)
    except Exception as error:  # whatever Triton, the compiler or the driver raise, the plain way still works
        return f"{type(error).__name__}: {str(error).strip().splitlines()[0][:120]}{missing_compiler(str(error))}"
    finally:
        Kernels.on = before
    return ""


def missing_compiler(error: str) -> str:
    """What to install, if an error of Triton says that it could not build its kernels; else nothing."""
    built = any(word in error for word in ("C compiler", "Python.h", "gcc", "clang"))
    return ". GPU kernels need a C compiler and Python's headers: install gcc and python3-dev" if built else ""


Formula = Callable[..., Tensor]
WIDTH = 8
"""Numbers in a row of the layers that are tried."""


def replace_forwards(model: nn.Module, norms: Sequence[Formula], gates: Sequence[Formula]) -> None:
    """Let each norm and block use the first formula that gives its own numbers: `norm(x, weight, eps)` or `gate(gate, up)`. In place.

    The model's weights may be anywhere, or missing.
    """
    for module in model.modules():
        if forward := _form(module, norms, gates):
            setattr(module, "forward", partial(forward, module))  # noqa: B010  (mypy refuses to replace a method)


def formula_of(module: nn.Module) -> Formula | None:
    """The formula that `replace_forwards` gave the module."""
    forward = module.__dict__.get("forward")
    return forward.args[0] if isinstance(forward, partial) and forward.func in (_norm, _feed_forward) else None


def _norm(formula: Formula, module: Any, x: Tensor) -> Tensor:
    return formula(x, module.weight, getattr(module, "variance_epsilon", None) or module.eps)


def _feed_forward(formula: Formula, module: Any, x: Tensor) -> Tensor:
    out: Tensor = module.down_proj(formula(module.gate_proj(x), module.up_proj(x)))
    return out


@torch.no_grad()
def _form(module: nn.Module, norms: Sequence[Formula], gates: Sequence[Formula]) -> Callable[..., Tensor] | None:
    """The forward pass that gives the module's own numbers, tried on a small copy with other weights; None without one."""
    is_norm = type(module).__name__.endswith("RMSNorm") and isinstance(getattr(module, "weight", None), nn.Parameter)
    projections = ("gate_proj", "up_proj", "down_proj")
    if not is_norm and not {name for name, _ in module.named_children()} >= {*projections}:
        return None
    if len(inspect.signature(type(module).forward).parameters) != 2:  # the norms of Mamba layers also take a gate
        return None
    small: Any = copy.copy(module)
    with unset_fake_temporarily(), torch.device("cpu"), torch.random.fork_rng(devices=[]):
        if is_norm:
            small._parameters = {"weight": nn.Parameter(torch.linspace(0.5, 2, WIDTH))}
        else:
            small._modules = module._modules | {name: nn.Linear(WIDTH, WIDTH) for name in projections}
        x = torch.linspace(-3, 3, 4 * WIDTH).view(4, WIDTH)
        for form in (
            (partial(_norm, norm) for norm in norms) if is_norm else (partial(_feed_forward, gate) for gate in gates)
        ):
            try:
                if torch.allclose(form(small, x), type(module).forward(small, x), atol=1e-6, rtol=1e-5):
                    return form
            except (RuntimeError, TypeError, AttributeError):  # a module of another form
                continue
    return None
