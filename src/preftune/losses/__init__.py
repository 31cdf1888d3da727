"""Pure loss functions: tensors in, (loss, metrics) out. They don't depend on a model, tokenizer, config or device.

Submodules such as `losses.dpo` are imported lazily on first use, so the method registry loads without importing torch.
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
