"""Logits processors that belong to one request: OpenAI's frequency and presence penalties, and a grammar's mask."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from preftune.sampling.engine import LocalEngine
from preftune.sampling.samples import RunningSequence

ResponseProcessor = Callable[[Sequence[int], Tensor], Tensor]
"""Maps the token ids of a partial response and the [V] logits of its next token to new logits."""


def apply_penalties(response: Sequence[int], logits: Tensor, *, frequency: float, presence: float) -> Tensor:
    """Lower each token's logit by `frequency` times its count in the response, and by `presence` if it occurs."""
    tokens = torch.tensor(response, dtype=torch.long, device=logits.device)
    counts = torch.bincount(tokens, minlength=len(logits))
    return logits - frequency * counts - presence * (counts > 0)


@dataclass
class RequestEngine(LocalEngine):
    """The engine of one response, whose `processors` follow the custom logits processor."""

    processors: Sequence[ResponseProcessor] = ()

    def bind_logits_processor(self, rows: Sequence[RunningSequence]) -> Callable[[Tensor], Tensor] | None:
        """See `LocalEngine`."""
        custom = super().bind_logits_processor(rows)
        if not self.processors:
            return custom
        (row,) = rows
        return partial(self._process, custom, row.ids)

    def _process(self, custom: Callable[[Tensor], Tensor] | None, response: Sequence[int], logits: Tensor) -> Tensor:
        (row,) = logits if custom is None else custom(logits)
        for processor in self.processors:
            row = processor(response, row)
        return row[None]
