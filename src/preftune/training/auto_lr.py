"""`lr=auto`: scale a method's default learning rate to the model's width, LoRA and the run's length. No torch.

The defaults are the customary rates for models of about 8B parameters and runs of about 1,000 steps, so a small model
hardly moves in a short run. docs/reference/runs.md compares the rule with the rates that were measured.
"""

from __future__ import annotations

import json
import math
from pathlib import Path

from preftune.config.run import FROZEN_BACKBONE_DEFAULTS, LORA_LR_FACTOR, LoraConfig, RunConfig
from preftune.errors import UserError
from preftune.language import t
from preftune.methods import METHODS
from preftune.runs.directory import FINAL
from preftune.runs.manifest import RunManifest
from preftune.runs.resume import read_recorded_config

REFERENCE_WIDTH = 4096
"""Adam's best rate for hidden weights is inversely proportional to the width (muP, arXiv:2203.03466)."""
REFERENCE_STEPS = 1000
STEPS_EXPONENT = 0.32
"""The best rate falls with this power of the length of training (Bjorck et al., arXiv:2409.19913)."""
STEPS_RANGE = (30, 10_000)
"""The power law was fitted on pretraining, so it is not followed to the extremes."""
MAX_FULL_LR = 1e-4
"""With LoRA this is 1e-3, the highest rate that the Tinker cookbook's sweep found best for any model."""
REFERENCE_LORA_ALPHA = 32


def compute_auto_lr(config: RunConfig, width: int, steps: int) -> float:
    """Return the peak learning rate for a model of hidden size `width` that takes `steps` steps."""
    if config.frozen:  # only a new linear head is trained
        return FROZEN_BACKBONE_DEFAULTS["lr"]
    default = type(config).model_fields["lr"].default
    fewest, most = STEPS_RANGE
    width_factor = REFERENCE_WIDTH / width
    length_factor = (REFERENCE_STEPS / min(max(steps, fewest), most)) ** STEPS_EXPONENT
    lr = min(default * width_factor * length_factor, max(MAX_FULL_LR, default))
    if config.lora is not None:
        lr *= _compute_lora_factor(config.lora)
    return float(f"{lr:.2g}")


def describe_auto_lr(config: RunConfig, width: int, steps: int) -> str:
    """Say which rate is chosen, and for what."""
    lr = format_lr(compute_auto_lr(config, width, steps))
    if config.frozen:
        return t("lr=auto: {lr}, for the score head of a frozen model.", lr)
    weights = t("all weights") if config.lora is None else "LoRA"
    return t(
        "lr=auto: {lr}, for this method, {weights}, hidden size {width} and {steps} steps.", lr, weights, width, steps
    )


def format_lr(lr: float) -> str:
    """Format a rate as users write it, such as 2e-5 or 1.5e-4."""
    return f"{lr:.1e}".replace(".0e", "e").replace("e-0", "e-")


def estimate_auto_lr(folder: Path, run: RunManifest, steps: int) -> float | None:
    """Return what `lr=auto` would have chosen for a finished run; None if that is unknown, or the run used it."""
    if run.method not in METHODS or run.config.get("lr") == "auto" or "rounds" in run.config:
        return None
    try:
        config = read_recorded_config(METHODS[run.method].config, run)
        model_config = json.loads((folder / FINAL / "config.json").read_bytes())
    except (OSError, ValueError, UserError):
        return None
    width = model_config.get("text_config", model_config).get("hidden_size")
    if config is None or config.draws or not width:
        return None
    return compute_auto_lr(config, width, steps)


def _compute_lora_factor(lora: LoraConfig) -> float:
    """Return the factor for LoRA. It holds for any rank at alpha 32, and falls if adapters are scaled up further."""
    alpha = lora.alpha * math.sqrt(lora.rank) if lora.rslora else lora.alpha
    return LORA_LR_FACTOR * min(1.0, REFERENCE_LORA_ALPHA / alpha)
