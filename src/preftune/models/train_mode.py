"""Make a model compute in training mode what it computes in evaluation mode.

Policy, reference and sampler must agree, and setting dropout rates to 0 is not always enough for that: the router of
Phi-3.5-MoE, for instance, samples its experts in training mode.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from transformers import GradientCheckpointingLayer, PreTrainedModel


@torch.no_grad()
def disable_training_noise(model: nn.Module, compute_states: Callable[[], Tensor]) -> None:
    """Keep modules in evaluation mode if the forward pass on a probe text is random in training mode.

    The decoder and its layers stay in training mode, which activation checkpointing needs.
    """
    expected = compute_states().float()
    with torch.random.fork_rng(devices=[]):  # new weights are initialised later, from the run's seed
        rng_state = torch.get_rng_state()
        model.train()
        try:
            actual = compute_states().float()
        finally:
            model.eval()
        draws_numbers = not torch.equal(rng_state, torch.get_rng_state())
    if not draws_numbers and torch.allclose(actual, expected):
        return
    for module in model.modules():
        if not isinstance(module, PreTrainedModel | GradientCheckpointingLayer):
            module.register_forward_pre_hook(_switch_to_evaluation)


def _switch_to_evaluation(module: nn.Module, arguments: Any) -> None:
    module.training = False
