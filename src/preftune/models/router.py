"""Mixture-of-experts routers: the load-balancing loss (Switch Transformer, arXiv 2101.03961), and expert load.

The loss is computed for each record and then averaged, so that it does not depend on how a step is cut into
micro-batches. For one record it is transformers' `aux_loss` on the rows of prompt + response.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from preftune.data.packing.batch import PackedLayout, move_to_device


class Routers:
    """Observes the routers of a model during training passes."""

    def __init__(self, layers: list[tuple[nn.Module, int]], top_k: int) -> None:
        """`layers` holds each router with the index of the logits in its output."""
        self._layers = layers
        self._top_k = top_k
        self._outputs: list[tuple[Tensor, Tensor]] = []
        self.losses: list[Tensor] = []
        """The [G] losses of the records of each observed pass."""
        self.load: Tensor | None = None
        """[layers, E] tokens routed to each expert in the observed passes."""

    @contextlib.contextmanager
    def capture(self) -> Iterator[None]:
        """Keep the routers' outputs of one decoder call, for `add`."""
        outputs: list[tuple[Any, int]] = []
        handles = []
        for layer, index in self._layers:
            # The hook computes nothing: gradient checkpointing recomputes the layer without it.
            hook = layer.register_forward_hook(lambda _, args, output, index=index: outputs.append((output, index)))
            handles.append(hook)
        try:
            yield
        finally:
            for handle in handles:
                handle.remove()
        self._outputs += [self._read_output(output, index) for output, index in outputs]

    def _read_output(self, output: Any, index: int) -> tuple[Tensor, Tensor]:
        """Return a router's [N, E] logits and the [N, k] experts that it chose."""
        parts = output if isinstance(output, tuple | list) else ()
        logits = (parts[index] if parts else output).flatten(0, -2)
        for part in parts:  # a router may choose by more than its logits: a bias, or groups of experts
            if isinstance(part, Tensor) and not part.is_floating_point() and part.shape == (len(logits), self._top_k):
                return logits, part.long().clamp(0, logits.shape[1] - 1)
        return logits, logits.topk(self._top_k).indices

    def add(self, layout: PackedLayout, to_row: Callable[[Tensor], Tensor], calls: int = 1) -> None:
        """Add the losses and load of the last `calls` captured calls. `to_row` maps their tokens to the packed row."""
        outputs, self._outputs = self._outputs, []
        layers = len(outputs) // calls
        if not layers:
            return
        by_layer = [outputs[layer::layers] for layer in range(layers)]
        summed = sum(torch.cat([logits for logits, _ in layer]).float().softmax(-1) for layer in by_layer)
        assert isinstance(summed, Tensor)
        probabilities = to_row(summed / layers)
        chosen = to_row(torch.stack([torch.cat([experts for _, experts in layer]) for layer in by_layer], 1))
        self.losses.append(load_balancing_loss(layout, probabilities, chosen))
        by_expert = chosen.transpose(0, 1).flatten(1)
        load = probabilities.new_zeros(layers, probabilities.shape[1])
        load.scatter_add_(1, by_expert, torch.ones_like(by_expert, dtype=load.dtype))
        self.load = load if self.load is None else self.load + load


def load_balancing_loss(layout: PackedLayout, probabilities: Tensor, chosen: Tensor) -> Tensor:
    """Return each record's loss E * sum_e f_e * P_e, which is k if the load is even: [G].

    `probabilities` is [T, E], averaged over the layers, and `chosen` is [T, layers, k]. f_e is the share of tokens
    routed to expert e, and P_e their mean probability of it. A prompt counts once for each of its responses.
    """
    weights = np.zeros((len(layout.records), layout.tokens), dtype=np.float32)
    start = layout.shared
    for row, (prompt, responses), size in zip(weights, layout.records, layout.own, strict=True):
        row[start : start + size] = 1
        row[: layout.shared] = row[start : start + prompt - layout.shared] = len(responses)
        row /= row.sum()
        start += size
    mean = move_to_device(weights, probabilities.device)
    choices = chosen.flatten(1)
    routed = torch.zeros_like(probabilities).scatter_add_(1, choices, torch.ones_like(choices, dtype=mean.dtype))
    with torch.autocast(probabilities.device.type, enabled=False):
        shares = mean @ routed / chosen.shape[1]
        return probabilities.shape[1] * (shares * (mean @ probabilities)).sum(1)


def find_routers(model: Any) -> Routers | None:
    """Return the routers whose logits transformers records for this model; None if it has none."""
    config = model.config.get_text_config()
    names = ("num_experts_per_tok", "top_k_experts", "moe_topk", "moe_k")
    top_k = next((getattr(config, name) for name in names if getattr(config, name, None)), None)
    layers: dict[nn.Module, int] = {}
    for part in model.modules():
        recorder: Any = (getattr(part, "_can_record_outputs", None) or {}).get("router_logits")
        if getattr(recorder, "target_class", None) is None or getattr(part, "config", None) is not config:
            continue
        for name, layer in part.named_modules():
            if isinstance(layer, recorder.target_class) and (recorder.layer_name or "") in name:
                layers[layer] = recorder.index
    if not layers or not isinstance(top_k, int):
        return None
    return Routers(list(layers.items()), top_k)


def summarize_expert_load(load: Tensor) -> dict[str, float]:
    """Return the metrics of the [layers, E] tokens routed to each expert in a step."""
    busiest = load.amax(1) / load.mean(1)
    return {"expert_load_max": float(busiest.mean()), "experts_unused": float((load == 0).float().mean())}
