"""Fused GPU kernels for the steps between matmuls: RMSNorm, gated activation, RoPE, LoRA sum, softmax.

In eager mode each of them reads and writes the same data up to seven times, which takes as long as the matmuls.
torch.compile generates the kernels. They are tested once per process; if that fails, everything runs in eager mode.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
import re
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, TypeVar, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch._subclasses.fake_tensor import unset_fake_temporarily

from preftune.language import t
from preftune.utils.device import DEVICE_PROFILES, get_device_profile

Function = TypeVar("Function", bound=Callable[..., Tensor])
GPUS = tuple(kind for kind, profile in DEVICE_PROFILES.items() if profile.compiles)
"""Device types for which torch.compile generates kernels."""
RECOMPILE_LIMIT = 256
"""Graphs per compiled function. It needs one for each dtype, gradient mode and size of 1; PyTorch allows 8."""
_thread_state = threading.local()
PRE_NORM_PATTERN = re.compile(r"residual = (\w+)\s+\1 = self\.(\w+)\(\1\)\n")
"""Matches the source of a pre-norm layer, which continues with its normed input and keeps the input as residual."""
ROPE_FUNCTION_NAME = "apply_rotary_pos_emb"
"""The function in a model's module that applies RoPE to queries and keys."""


class FusedKernelSwitch:
    """Whether compiled kernels are used; `enable_fused_kernels` decides that."""

    on = False


def uses_fused_kernels(tensor: Tensor) -> bool:
    """Return whether functions decorated with `compile_on_gpu` run compiled on this tensor."""
    return FusedKernelSwitch.on and get_device_profile(tensor.device).compiles


def raise_recompile_limit() -> None:
    """Allow `RECOMPILE_LIMIT` graphs in the calling thread. PyTorch keeps this setting per thread."""
    if not getattr(_thread_state, "has_limit", False):
        torch._dynamo.config.recompile_limit = max(RECOMPILE_LIMIT, torch._dynamo.config.recompile_limit)
        _thread_state.has_limit = True


def compile_on_gpu(plain: Function) -> Function:
    """Decorate a function to run as one compiled kernel if its tensors are on a GPU and compiling works."""

    @functools.cache
    def compiled() -> Callable[..., Tensor]:
        return torch.compile(plain, dynamic=True, fullgraph=True)

    @functools.wraps(plain)
    def call(*arguments: Any) -> Tensor:
        if uses_fused_kernels(arguments[0]):
            raise_recompile_limit()
            return compiled()(*arguments)
        return plain(*arguments)

    return cast(Function, call)


def _autocast_dtype(x: Tensor) -> torch.dtype | None:
    """Return the dtype that autocast gives a linear layer's input; None without autocast.

    A tensor that only linear layers read is written in this dtype, so that they don't each cast it.
    """
    if torch.is_autocast_enabled(x.device.type):
        return torch.get_autocast_dtype(x.device.type)
    return None


@compile_on_gpu
def norm(x: Tensor, weight: Tensor, eps: float, dtype: torch.dtype | None = None) -> Tensor:
    """Apply Llama's RMSNorm (1910.07467)."""
    wide = x.float()
    normed = weight * (wide * torch.rsqrt(wide.square().mean(-1, keepdim=True) + eps)).to(x.dtype)
    return normed if dtype is None else normed.to(dtype)


@compile_on_gpu
def norm_around_one(x: Tensor, weight: Tensor, eps: float, dtype: torch.dtype | None = None) -> Tensor:
    """Apply Gemma's RMSNorm, whose weights are offsets from 1."""
    wide = x.float()
    normed = wide * torch.rsqrt(wide.square().mean(-1, keepdim=True) + eps) * (1.0 + weight.float())
    return normed.to(dtype or x.dtype)


def _norm_for_products(formula: Callable[..., Tensor], module: nn.Module, x: Tensor) -> Tensor:
    return formula(x, module.weight, getattr(module, "variance_epsilon", None) or module.eps, _autocast_dtype(x))


@compile_on_gpu
def _silu(gate: Tensor, up: Tensor, dtype: torch.dtype | None) -> Tensor:
    gated = F.silu(gate) * up
    return gated if dtype is None else gated.to(dtype)


@compile_on_gpu
def _gelu(gate: Tensor, up: Tensor, dtype: torch.dtype | None) -> Tensor:
    gated = F.gelu(gate, approximate="tanh") * up
    return gated if dtype is None else gated.to(dtype)


def gated_silu(gate: Tensor, up: Tensor) -> Tensor:
    """Apply the SwiGLU gate (2002.05202), in the input dtype of the next linear layer."""
    return _silu(gate, up, _autocast_dtype(up))


def gated_gelu(gate: Tensor, up: Tensor) -> Tensor:
    """Apply the GeGLU gate (2002.05202) with approximate GELU, in the input dtype of the next linear layer."""
    return _gelu(gate, up, _autocast_dtype(up))


@compile_on_gpu
def scaled_sum(result: Tensor, update: Tensor, scale: float) -> Tensor:
    """Compute result + scale * update in fp32 or higher precision."""
    return result.to(torch.promote_types(result.dtype, torch.float32)) + update * scale


@compile_on_gpu
def rotated(x: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
    """Apply Llama's rotary position embedding (RoPE, 2104.09864) to queries or keys."""
    first, second = x.chunk(2, -1)
    return x * cos + torch.cat((-second, first), -1) * sin


@compile_on_gpu
def logprobs_and_entropy(
    products: Tensor, targets: Tensor, bias: Tensor | None, scale: float, softcap: float | None
) -> Tensor:
    """Reduce the language head's [B, V] matmul output to [2, B]: the targets' log-probabilities, and the entropies.

    Every step is a reduction or feeds one, so the compiled kernel writes no [B, V] tensor in the forward pass, and only
    the gradient in the backward pass.
    """
    logits = products.to(torch.promote_types(products.dtype, torch.float32))
    if bias is not None:
        logits = logits + bias
    if softcap is not None:
        logits = softcap * torch.tanh(logits / softcap)
    logits = logits * scale
    shifted = logits - logits.detach().amax(-1, keepdim=True)
    weights = shifted.exp()
    total = weights.sum(-1)
    is_target = torch.arange(logits.shape[-1], device=logits.device) == targets.unsqueeze(-1)
    target_logit = torch.where(is_target, shifted, 0.0).sum(-1)  # the gradient of `gather` would be a second tensor
    mean_logit = (weights * shifted).sum(-1) / total
    return torch.stack([target_logit - total.log(), total.log() - mean_logit])


def apply_rope(q: Tensor, k: Tensor, cos: Tensor, sin: Tensor, unsqueeze_dim: int = 1) -> tuple[Tensor, Tensor]:
    """Apply RoPE to queries and keys. This replaces a function that transformers defines in each model's module.

    Some models rotate only the first dimensions of a head.
    """
    width = cos.shape[-1]
    cos = cos.unsqueeze(unsqueeze_dim)
    sin = sin.unsqueeze(unsqueeze_dim)
    if width == q.shape[-1]:
        return rotated(q, cos, sin), rotated(k, cos, sin)
    q, k = (torch.cat((rotated(x[..., :width], cos, sin), x[..., width:]), -1) for x in (q, k))
    return q, k


def enable_fused_kernels(model: nn.Module, device: torch.device) -> str | None:
    """Patch the model's norms, feed-forward blocks and RoPE in place to use fused kernels, if they have a known form.

    Returns a notice for the user if the kernels don't work on this GPU. The model's weights may be on any device, or
    missing.
    """
    if not get_device_profile(device).compiles:
        return None
    reason = _find_kernel_failure(device)
    if reason:
        return t("No fused kernels on this GPU, training is slower ({reason}).", reason)
    FusedKernelSwitch.on = True
    replace_forwards(model, norms=(norm, norm_around_one), gates=(gated_silu, gated_gelu))
    for module in _find_norms_before_linears(model):
        formula = get_patched_formula(module)
        if formula:
            module.forward = functools.partial(_norm_for_products, formula, module)
    for modeling_module in {sys.modules[type(module).__module__] for module in model.modules()}:
        if _matches_apply_rope(getattr(modeling_module, ROPE_FUNCTION_NAME, None)):
            setattr(modeling_module, ROPE_FUNCTION_NAME, apply_rope)
    return None


def _find_norms_before_linears(model: nn.Module) -> Iterator[Any]:
    """Yield the norms whose output only linear layers read, as far as the source of the model's layers shows."""
    for layer in model.modules():
        attention = getattr(layer, "self_attn", None)
        block = getattr(layer, "mlp", None)
        if hasattr(attention, "q_proj") and block is not None and get_patched_formula(block):
            with contextlib.suppress(OSError, TypeError):  # the source is not available
                source = inspect.getsource(type(layer).forward)
                yield from (getattr(layer, name) for _, name in PRE_NORM_PATTERN.findall(source))


def _matches_apply_rope(function: Any) -> bool:
    """Return whether a function gives the results of `apply_rope`, also for partial rotation if it supports that."""
    if function in (None, apply_rope):
        return False
    function = getattr(function, "forward", function)  # the kernels library wraps it in a module
    if list(inspect.signature(function).parameters) != list(inspect.signature(apply_rope).parameters):
        return False
    q = torch.linspace(-3, 3, 4 * PROBE_WIDTH).view(1, 2, 2, PROBE_WIDTH)
    k = torch.linspace(2, -1, 2 * PROBE_WIDTH).view(1, 1, 2, PROBE_WIDTH)
    cos = q[:, 0].cos()
    sin = q[:, 0].sin()
    for width in (PROBE_WIDTH, PROBE_WIDTH // 2):
        angles = cos[..., :width], sin[..., :width]
        try:
            original = function(q, k, *angles)
        except (RuntimeError, TypeError, ValueError):
            return width < PROBE_WIDTH
        for expected, actual in zip(original, apply_rope(q, k, *angles), strict=True):
            if expected.shape != actual.shape or not torch.allclose(expected, actual, atol=1e-6):
                return False
    return True


@functools.cache
def _find_kernel_failure(device: torch.device) -> str:
    """Test the kernels on this device, forward and backward, and return why they fail; empty if they work."""
    x, y, weight = (torch.linspace(-1, 1, n, device=device).requires_grad_() for n in (512, 512, 16))
    wide = x.view(32, 16)
    cases: list[tuple[Callable[..., Tensor], tuple[Any, ...]]] = [
        (norm, (wide, weight, 1e-5)),
        (gated_silu, (x, y)),
        (scaled_sum, (x, y, 0.5)),
        (logprobs_and_entropy, (wide, torch.arange(32, device=device) % 16, None, 0.5, None)),
        (rotated, (wide, wide.detach().cos(), wide.detach().sin())),
    ]
    was_on = FusedKernelSwitch.on
    try:
        for function, arguments in cases:
            results = []
            for compiled in (False, True):
                FusedKernelSwitch.on = compiled
                output = function(*arguments)
                results.append([output, *torch.autograd.grad(output.square().sum(), [x])])
            if not all(torch.allclose(a, b, atol=1e-3, rtol=1e-3) for a, b in zip(*results, strict=True)):
                return t("the kernel for {function} gives other numbers", function.__name__)
    except Exception as error:  # whatever Triton, the compiler or the driver raise, eager mode still works
        return (
            f"{type(error).__name__}: {str(error).strip().splitlines()[0][:120]}{get_missing_compiler_hint(str(error))}"
        )
    finally:
        FusedKernelSwitch.on = was_on
    return ""


def get_missing_compiler_hint(error: str) -> str:
    """Return a hint on what to install if a Triton error shows that it could not build its kernels; else ""."""
    if any(word in error for word in ("C compiler", "Python.h", "gcc", "clang")):
        return ". GPU kernels need a C compiler and Python's headers: install gcc and python3-dev"
    return ""


Formula = Callable[..., Tensor]
PROBE_WIDTH = 8
"""Width of the small layers on which formulas are tested."""


def replace_forwards(model: nn.Module, norms: Sequence[Formula], gates: Sequence[Formula]) -> None:
    """Patch each norm and feed-forward block in place to use the first formula that reproduces its output.

    A formula is `norm(x, weight, eps)` or `gate(gate, up)`. The model's weights may be on any device, or missing.
    """
    for module in model.modules():
        forward = _find_matching_forward(module, norms, gates)
        if forward:
            setattr(module, "forward", partial(forward, module))  # noqa: B010  (mypy refuses to replace a method)


def get_patched_formula(module: nn.Module) -> Formula | None:
    """Return the formula that `replace_forwards` gave the module, if any."""
    forward = module.__dict__.get("forward")
    if isinstance(forward, partial) and forward.func in (_norm, _feed_forward):
        formula: Formula = forward.args[0]
        return formula
    return None


def _norm(formula: Formula, module: Any, x: Tensor) -> Tensor:
    return formula(x, module.weight, getattr(module, "variance_epsilon", None) or module.eps)


def _feed_forward(formula: Formula, module: Any, x: Tensor) -> Tensor:
    out: Tensor = module.down_proj(formula(module.gate_proj(x), module.up_proj(x)))
    return out


@torch.no_grad()
def _find_matching_forward(
    module: nn.Module, norms: Sequence[Formula], gates: Sequence[Formula]
) -> Callable[..., Tensor] | None:
    """Return the forward function that reproduces the module's output on a small copy with test weights, or None."""
    is_norm = type(module).__name__.endswith("RMSNorm") and isinstance(getattr(module, "weight", None), nn.Parameter)
    projections = ("gate_proj", "up_proj", "down_proj")
    if not is_norm and not {name for name, _ in module.named_children()} >= {*projections}:
        return None
    if len(inspect.signature(type(module).forward).parameters) != 2:  # the norms of Mamba layers also take a gate
        return None
    small: Any = copy.copy(module)
    with unset_fake_temporarily(), torch.device("cpu"), torch.random.fork_rng(devices=[]):
        if is_norm:
            small._parameters = {"weight": nn.Parameter(torch.linspace(0.5, 2, PROBE_WIDTH))}
            candidates = [partial(_norm, formula) for formula in norms]
        else:
            small._modules = module._modules | {name: nn.Linear(PROBE_WIDTH, PROBE_WIDTH) for name in projections}
            candidates = [partial(_feed_forward, formula) for formula in gates]
        x = torch.linspace(-3, 3, 4 * PROBE_WIDTH).view(4, PROBE_WIDTH)
        for forward in candidates:
            try:
                if torch.allclose(forward(small, x), type(module).forward(small, x), atol=1e-6, rtol=1e-5):
                    return forward
            except (RuntimeError, TypeError, AttributeError):  # the module has another structure
                continue
    return None
