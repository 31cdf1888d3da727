"""Training of mixture-of-experts models: the router's auxiliary loss, and expert load in the metrics."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor

from preftune.data.packing.batch import Batch
from preftune.distributed.world import Processes
from preftune.errors import UserError
from preftune.language import t
from preftune.losses.metrics import Metrics
from preftune.models.policy import Backbone
from preftune.models.router import Routers, find_routers, summarize_expert_load


@dataclass
class ExpertBalancer:
    """Adds `coefficient` times the load-balancing loss to the gradient. The logged loss stays that of the method."""

    backbone: Backbone
    routers: Routers
    coefficient: float

    @contextmanager
    def observe(self, batch: Batch) -> Iterator[None]:
        """Observe the routers in the passes with gradient on this micro-batch."""
        load = self.routers.load
        self.routers.losses = []
        self.backbone.routers = self.routers
        try:
            yield
        finally:
            self.backbone.routers = None
            if batch.idle:
                self.routers.load = load

    def add_loss(self, loss: Tensor, metrics: Metrics, batch: Batch) -> tuple[Tensor, Metrics]:
        """Return the micro-batch's loss and metrics with those of the observed pass."""
        losses, self.routers.losses = self.routers.losses, []
        if not losses:
            return loss, metrics
        weight = batch.prompt_weight.sum()
        auxiliary = weight * torch.cat(losses).mean().to(weight.device)
        if self.coefficient:
            loss = loss + self.coefficient * (auxiliary - auxiliary.detach())
        return loss, {**metrics, "router_aux_loss": (auxiliary.detach(), weight)}

    def reset_load(self) -> None:
        """Start counting the tokens of a new step."""
        self.routers.load = None

    def summarize_load(self, world: Processes) -> dict[str, float]:
        """Return the expert load of the step, over all processes."""
        own = None if self.routers.load is None else self.routers.load.cpu()
        loads = [load for load in world.gather(own) if load is not None]
        return summarize_expert_load(torch.stack(loads).sum(0)) if loads else {}


def make_expert_balancer(backbone: Backbone, coefficient: float | None) -> ExpertBalancer | None:
    """Return the balancer of a mixture-of-experts model, or None for another model.

    Without a `coefficient`, the config decides as in transformers: its `router_aux_loss_coef` applies if it sets
    `output_router_logits`. Raises UserError if the loss is asked for and there are no routers to compute it from.
    """
    routers = find_routers(backbone.hf)
    if routers is None and coefficient:
        what = t("{kind} has no mixture-of-experts routers that can be observed", type(backbone.hf).__name__)
        raise UserError(what, where="router_aux_loss_coef", fix="Leave it out.")
    config = backbone.hf.config.get_text_config()
    declared = getattr(config, "router_aux_loss_coef", None) or 0.0
    if coefficient is None and declared:
        if routers is not None and getattr(config, "output_router_logits", False):
            coefficient = declared
        elif routers is not None:
            line = (
                "The load-balancing loss is off, because the model's config does not set output_router_logits. "
                "router_aux_loss_coef={value:g} turns it on with the config's weight."
            )
            backbone.notices.append(t(line, declared))
        elif getattr(config, "output_router_logits", False):
            line = "{kind} is trained without its load-balancing loss: its routers cannot be observed."
            backbone.notices.append(t(line, type(backbone.hf).__name__))
    return None if routers is None else ExpertBalancer(backbone, routers, coefficient or 0.0)
