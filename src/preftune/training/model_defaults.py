"""Defaults that depend on the model to train, which a config does not know."""

from __future__ import annotations

from typing import Literal, TypeVar

from preftune.config.run import LORA_LR_FACTOR, RunConfig
from preftune.methods.reward import BaseRewardOptions
from preftune.models import load

ENCODER_LR = 1e-4
"""The learning rate of encoder reward models; docs/studies/defaults.md says how it was chosen."""

Config = TypeVar("Config", bound=RunConfig)


def trains_encoder(config: RunConfig) -> bool:
    """Return whether the run trains an encoder reward model."""
    if not isinstance(config.method, BaseRewardOptions):
        return False
    return load.is_bidirectional_encoder(load.locate_model(config.model))


def apply_model_defaults(config: Config) -> Config:
    """Return the config with an encoder's learning rate, unless the user has set one."""
    if "lr" in config.model_fields_set or config.frozen or not trains_encoder(config):
        return config
    config = config.model_copy()
    lr = ENCODER_LR if config.lora is None else float(f"{ENCODER_LR * LORA_LR_FACTOR:.3g}")
    object.__setattr__(config, "lr", lr)  # the field stays marked as unset, so that a resumed run keeps its own
    return config


def choose_head_init(config: RunConfig) -> Literal["random", "zero"]:
    """Return how a new score head is initialised."""
    requested = getattr(config.method, "head_init", "auto")
    if requested != "auto":
        return "zero" if requested == "zero" else "random"
    # An encoder's pooled features are so small that a head that starts at zero hardly learns in a short run.
    return "zero" if config.frozen else "random"
