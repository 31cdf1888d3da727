"""Activation offloading: the inputs of checkpointed layers wait for the backward pass in pinned CPU memory."""

from __future__ import annotations

import torch
from torch import nn
from transformers import PreTrainedModel

from preftune.config.run import RunConfig
from preftune.errors import UserError
from preftune.utils.device import get_device_profile


def require_offload_device(config: RunConfig, device: torch.device) -> None:
    """Raise UserError if activations are to be offloaded from a device that has no memory of its own."""
    if config.offloads_activations and not get_device_profile(device).has_own_memory:
        what = "this device shares the CPU's memory, so offloading activations saves nothing"
        raise UserError(what, where="offload", fix="Set it to none.")


def enable_activation_offload(module: nn.Module) -> None:
    """Offload the checkpointed activations of every transformers model in `module`.

    Call it after the model is distributed: transformers installs a function that cannot be sent to other processes.
    """
    if not isinstance(module, PreTrainedModel):
        for child in module.children():
            enable_activation_offload(child)
        return
    module.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": False}, offload=True)
    module.disable_input_require_grads()  # only reentrant recomputation needs gradients of frozen embeddings
