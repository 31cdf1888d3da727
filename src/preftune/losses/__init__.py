"""Pure losses: tensors in, (loss, metrics) out. Nothing here knows a model, a tokenizer, a config or a device.

`losses.dpo` loads its module, and with it torch, when it is first used. So the table of methods is read without waiting for torch.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from preftune.losses import (
        advantages,
        diffusion,
        dpo,
        kl,
        metrics,
        pairwise,
        policy_gradient,
        process,
        ranking,
        single,
        token_rewards,
        weak,
    )

__all__ = [
    "advantages",
    "diffusion",
    "dpo",
    "kl",
    "metrics",
    "pairwise",
    "policy_gradient",
    "process",
    "ranking",
    "single",
    "token_rewards",
    "weak",
]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return import_module(f"{__name__}.{name}")
