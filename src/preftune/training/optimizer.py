"""AdamW, and how its state is kept: in fp32 or in 8 bits, in the GPU's or in the CPU's memory.

The state exists before the first step, so a run that has no memory for it ends at once.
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
from preftune.runs.packages import import_package

AVERAGES = ("exp_avg", "exp_avg_sq")
BLOCK = 256
"""Numbers in 8 bits that share a scale."""
ALIGNED = 64
"""Bytes: each tensor in the CPU's memory begins at a multiple of it."""
LEAST_PACKED = 4096
"""Smaller parameters keep a state in fp32 (2110.02861)."""


class HostMemory:
    """Memory of the CPU for tensors of about `total` bytes. For a GPU it is pinned, which makes copies several times as fast.

    PyTorch rounds each pinned block up to a power of two, up to twice what is needed. So tensors are cut out of blocks of such sizes.
    """

    def __init__(self, total: int, *, pinned: bool) -> None:
        self.block, self.pinned = 1 << (total // 16).bit_length(), pinned
        self.free: list[Tensor] = []
        """What is left of each block."""

    def zeros(self, shape: torch.Size, dtype: torch.dtype) -> Tensor:
        """A new tensor."""
        size = shape.numel() * dtype.itemsize
        taken = -(-size // ALIGNED) * ALIGNED
        place = next((i for i, left in enumerate(self.free) if len(left) >= taken), len(self.free))
        if place == len(self.free):
            self.free.append(
                torch.empty(max(self.block, 1 << (taken - 1).bit_length()), dtype=torch.uint8, pin_memory=self.pinned)
            )
        own, self.free[place] = self.free[place][:size], self.free[place][taken:]
        return own.view(dtype).view(shape).zero_()


class SmallAdamW(torch.optim.AdamW):
    """AdamW whose state is packed in 8 bits (2110.02861), by bitsandbytes, or in the CPU's memory.

    A step unpacks the state of one parameter at a time. With a state in fp32 the results are those of plain AdamW.
    """

    def __init__(self, groups: Any, *, packed: bool, offload: bool, **options: Any) -> None:
        super().__init__(groups, **options)
        self.offload, self.maps = offload, {}
        if packed:
            self.functions = import_package("bitsandbytes.functional", "optimizer")
            device = self.param_groups[0]["params"][0].device
            self.maps = {key: self.functions.create_dynamic_map(signed=key == "exp_avg").to(device) for key in AVERAGES}
        if offload:
            parameters = [parameter for group in self.param_groups for parameter in group["params"]]
            total = len(AVERAGES) * sum(
                parameter.numel() * (1 if packed else parameter.element_size()) for parameter in parameters
            )
            self.host = HostMemory(total, pinned=any(parameter.is_cuda for parameter in parameters))

    def new_state(self, parameter: Tensor) -> dict[str, Tensor]:
        """The state of a parameter before its first step."""
        new = lambda shape, dtype: (
            self.host.zeros(shape, dtype) if self.offload else torch.zeros(shape, dtype=dtype, device=parameter.device)
        )
        state = {"step": torch.zeros((), device=parameter.device)}
        for key in AVERAGES:
            packed = bool(self.maps) and parameter.numel() >= LEAST_PACKED
            state[key] = new(parameter.shape, torch.uint8 if packed else parameter.dtype)
            if packed:
                state[f"{key}_scale"] = new(torch.Size([-(-parameter.numel() // BLOCK)]), torch.float32)
        return state

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            beta1, beta2 = group["betas"]
            for parameter in group["params"]:
                if parameter.grad is None:
                    continue
                state = self.state[parameter]
                averages = [self._unpacked(state, key, parameter.device) for key in AVERAGES]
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
                for key, average in zip(AVERAGES, averages, strict=True):
                    self._keep(state, key, average)
        if self.offload:  # one wait for all copies to the CPU's memory, before anybody reads them
            next(iter(self.state.values()))["step"].item()

    def _unpacked(self, state: dict[str, Tensor], key: str, device: torch.device) -> Tensor:
        near = state[key].to(device, non_blocking=True)
        if f"{key}_scale" not in state:
            return near
        scale = state[f"{key}_scale"].to(device, non_blocking=True)
        average: Tensor = self.functions.dequantize_blockwise(near, absmax=scale, code=self.maps[key], blocksize=BLOCK)
        return average

    def _keep(self, state: dict[str, Tensor], key: str, average: Tensor) -> None:
        if f"{key}_scale" in state:
            average, how = self.functions.quantize_blockwise(average, code=self.maps[key], blocksize=BLOCK)
            state[f"{key}_scale"].copy_(how.absmax, non_blocking=True)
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
    """Fused AdamW with weight decay on matrices only, and its state. `lr_scale(name)` multiplies the learning rate of a parameter.

    Its state is `packed` in 8 bits if asked, and in the CPU's memory with `offload`. Raises UserError for `offload` without a GPU.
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
        decay, scale = weight_decay if parameter.ndim >= 2 else 0.0, lr_scale(name)
        matrix = float(parameter.ndim >= 2)
        groups.setdefault((scale, -matrix), {"params": [], "weight_decay": decay, "lr_scale": scale})["params"].append(
            parameter
        )
    ordered, options = [groups[key] for key in sorted(groups)], {"lr": 0.0, "betas": betas, "eps": eps, "fused": True}
    if packed or offload:
        small = SmallAdamW(ordered, packed=packed, offload=offload, **options)
        small.state.update({parameter: small.new_state(parameter) for parameter in parameters.values()})
        return small
    optimizer = torch.optim.AdamW(ordered, **options)  # type: ignore[arg-type]
    for parameter in parameters.values():
        averages = {key: torch.zeros_like(parameter) for key in AVERAGES}
        optimizer.state[parameter] = {"step": torch.zeros((), device=parameter.device), **averages}
    return optimizer


def optimizer_for(
    config: RunConfig, parameters: dict[str, Tensor], lr_scale: Callable[[str], float]
) -> torch.optim.AdamW:
    """The optimizer that a run's settings ask for."""
    return make_optimizer(
        parameters,
        weight_decay=config.weight_decay,
        betas=config.betas,
        eps=config.eps,
        lr_scale=lr_scale,
        packed=config.optimizer == "adamw_8bit",
        offload=config.offload == "optimizer",
    )


def state_tensors(optimizer: torch.optim.Optimizer, parameters: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """The optimizer's state, named `parameter/key`."""
    return {
        f"{name}/{key}": value for name, p in parameters.items() for key, value in sorted(optimizer.state[p].items())
    }


@torch.no_grad()
def restore_state(
    optimizer: torch.optim.Optimizer, parameters: Mapping[str, Tensor], saved: Mapping[str, Tensor]
) -> None:
    """Load what `state_tensors` returned. A parameter without a saved state starts anew."""
    for name, tensor in state_tensors(optimizer, parameters).items():
        if name in saved:
            tensor.copy_(saved[name])
        else:
            tensor.zero_()
