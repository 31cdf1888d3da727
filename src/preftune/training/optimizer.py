"""Fused AdamW, with its state in fp32 or 8 bits, on the GPU or offloaded to the CPU.

The state is allocated before the first step, so a run without memory for it fails immediately.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.optim.adamw import adamw

from preftune.config.run import RunConfig
from preftune.errors import UserError
from preftune.utils.packages import import_package

MOMENT_KEYS = ("exp_avg", "exp_avg_sq")
QUANTIZATION_BLOCK = 256
"""Number of 8-bit values that share a scale."""
ALIGNMENT_BYTES = 64
"""Alignment of offloaded tensors, in bytes."""
MIN_QUANTIZED_SIZE = 4096
"""Parameters with fewer elements keep their state in fp32 (2110.02861)."""


class HostMemoryPool:
    """A pool of CPU memory for tensors of about `total` bytes. Pinning makes GPU transfers several times faster.

    PyTorch rounds each pinned allocation up to a power of two, which can double it. So tensors are carved out of blocks
    of such sizes.
    """

    def __init__(self, total: int, *, pinned: bool) -> None:
        self.block = 1 << (total // 16).bit_length()
        self.pinned = pinned
        self.free: list[Tensor] = []
        """The unused remainder of each block."""

    def zeros(self, shape: torch.Size, dtype: torch.dtype) -> Tensor:
        """Allocate a zero-filled tensor from the pool."""
        size = shape.numel() * dtype.itemsize
        aligned_size = -(-size // ALIGNMENT_BYTES) * ALIGNMENT_BYTES
        index = next((i for i, left in enumerate(self.free) if len(left) >= aligned_size), len(self.free))
        if index == len(self.free):
            block_size = max(self.block, 1 << (aligned_size - 1).bit_length())
            self.free.append(torch.empty(block_size, dtype=torch.uint8, pin_memory=self.pinned))
        block = self.free[index]
        self.free[index] = block[aligned_size:]
        return block[:size].view(dtype).view(shape).zero_()


class LowMemoryAdamW(torch.optim.AdamW):
    """AdamW whose state is quantized to 8 bits by bitsandbytes (2110.02861), or offloaded to the CPU.

    A step dequantizes the state of one parameter at a time. With fp32 state, the results equal those of plain AdamW.
    """

    def __init__(self, groups: Any, *, packed: bool, offload: bool, **options: Any) -> None:
        super().__init__(groups, **options)
        self.offload = offload
        self.maps = {}
        if packed:
            self.functions = import_package("bitsandbytes.functional", "optimizer")
            device = self.param_groups[0]["params"][0].device
            self.maps = {
                key: self.functions.create_dynamic_map(signed=key == "exp_avg").to(device) for key in MOMENT_KEYS
            }
        if offload:
            parameters = [parameter for group in self.param_groups for parameter in group["params"]]
            total = len(MOMENT_KEYS) * sum(
                parameter.numel() * (1 if packed else parameter.element_size()) for parameter in parameters
            )
            self.host = HostMemoryPool(total, pinned=any(parameter.is_cuda for parameter in parameters))

    def new_state(self, parameter: Tensor) -> dict[str, Tensor]:
        """Allocate the initial state of a parameter."""

        def zeros(shape: torch.Size, dtype: torch.dtype) -> Tensor:
            if self.offload:
                return self.host.zeros(shape, dtype)
            return torch.zeros(shape, dtype=dtype, device=parameter.device)

        state = {"step": torch.zeros((), device=parameter.device)}
        for key in MOMENT_KEYS:
            packed = bool(self.maps) and parameter.numel() >= MIN_QUANTIZED_SIZE
            state[key] = zeros(parameter.shape, torch.uint8 if packed else parameter.dtype)
            if packed:
                state[f"{key}_scale"] = zeros(torch.Size([-(-parameter.numel() // QUANTIZATION_BLOCK)]), torch.float32)
        return state

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            beta1, beta2 = group["betas"]
            for parameter in group["params"]:
                if parameter.grad is None:
                    continue
                state = self.state[parameter]
                averages = [self._load_moment(state, key, parameter.device) for key in MOMENT_KEYS]
                adamw(
                    [parameter],
                    [parameter.grad],
                    [averages[0]],
                    [averages[1]],
                    [],
                    [state["step"]],
                    fused=True,
                    amsgrad=False,
                    maximize=False,
                    beta1=beta1,
                    beta2=beta2,
                    lr=group["lr"],
                    weight_decay=group["weight_decay"],
                    eps=group["eps"],
                )
                for key, average in zip(MOMENT_KEYS, averages, strict=True):
                    self._store_moment(state, key, average)
        if self.offload:  # synchronize once, so that all copies to the CPU are complete before they are read
            next(iter(self.state.values()))["step"].item()

    def _load_moment(self, state: dict[str, Tensor], key: str, device: torch.device) -> Tensor:
        stored = state[key].to(device, non_blocking=True)
        if f"{key}_scale" not in state:
            return stored
        scale = state[f"{key}_scale"].to(device, non_blocking=True)
        moment: Tensor = self.functions.dequantize_blockwise(
            stored, absmax=scale, code=self.maps[key], blocksize=QUANTIZATION_BLOCK
        )
        return moment

    def _store_moment(self, state: dict[str, Tensor], key: str, average: Tensor) -> None:
        if f"{key}_scale" in state:
            average, quant_state = self.functions.quantize_blockwise(
                average, code=self.maps[key], blocksize=QUANTIZATION_BLOCK
            )
            state[f"{key}_scale"].copy_(quant_state.absmax, non_blocking=True)
        if average is not state[key]:
            state[key].copy_(average, non_blocking=True)


def make_optimizer(
    parameters: dict[str, Tensor],
    *,
    weight_decay: float,
    betas: tuple[float, float],
    eps: float,
    lr_scale: Callable[[str], float] = lambda name: 1.0,
    packed: bool = False,
    offload: bool = False,
) -> torch.optim.AdamW:
    """Create fused AdamW with weight decay on matrices only, and allocate its state.

    `lr_scale(name)` is a parameter's learning rate multiplier. `packed` quantizes the state to 8 bits, and `offload`
    keeps it in CPU memory. Raises UserError for `offload` without a GPU.
    """
    if offload and all(parameter.device.type == "cpu" for parameter in parameters.values()):
        raise UserError(
            "there is no GPU, so the optimizer's state is in the CPU's memory anyway",
            where="offload",
            fix="Set it to none.",
        )
    if (packed or offload) and any(isinstance(parameter, DTensor) for parameter in parameters.values()):
        what = "the state of a model that is divided over processes is kept in fp32 and on the GPUs"
        raise UserError(
            what, where="offload" if offload else "optimizer", fix="Leave this setting out, or set shard to none."
        )
    groups: dict[tuple[float, float], dict[str, Any]] = {}
    for name, parameter in parameters.items():
        is_matrix = parameter.ndim >= 2
        decay = weight_decay if is_matrix else 0.0
        scale = lr_scale(name)
        order = (scale, not is_matrix)
        group = groups.setdefault(order, {"params": [], "weight_decay": decay, "lr_scale": scale})
        group["params"].append(parameter)
    ordered = [groups[key] for key in sorted(groups)]
    options = {"lr": 0.0, "betas": betas, "eps": eps, "fused": True}
    if packed or offload:
        small = LowMemoryAdamW(ordered, packed=packed, offload=offload, **options)
        small.state.update({parameter: small.new_state(parameter) for parameter in parameters.values()})
        return small
    optimizer = torch.optim.AdamW(ordered, **options)  # type: ignore[arg-type]
    for parameter in parameters.values():
        averages = {key: torch.zeros_like(parameter) for key in MOMENT_KEYS}
        optimizer.state[parameter] = {"step": torch.zeros((), device=parameter.device), **averages}
    return optimizer


def make_optimizer_from_config(
    config: RunConfig, parameters: dict[str, Tensor], lr_scale: Callable[[str], float]
) -> torch.optim.AdamW:
    """Create the optimizer that the config specifies."""
    return make_optimizer(
        parameters,
        weight_decay=config.weight_decay,
        betas=config.betas,
        eps=config.eps,
        lr_scale=lr_scale,
        packed=config.optimizer == "adamw_8bit",
        offload=config.offloads_optimizer,
    )


def get_optimizer_state(optimizer: torch.optim.Optimizer, parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the optimizer's state tensors, keyed by `parameter/key`."""
    tensors = {}
    for name, parameter in parameters.items():
        for key, value in sorted(optimizer.state[parameter].items()):
            tensors[f"{name}/{key}"] = value
    return tensors


@torch.no_grad()
def load_optimizer_state(
    optimizer: torch.optim.Optimizer, parameters: Mapping[str, Tensor], saved: Mapping[str, Tensor]
) -> None:
    """Load what `get_optimizer_state` returned. The state of a parameter that is missing there is reset to zero."""
    for name, tensor in get_optimizer_state(optimizer, parameters).items():
        if name in saved:
            tensor.copy_(saved[name])
        else:
            tensor.zero_()
