"""Custom logits processors: `f(logits, responses, **settings)` changes the logits before each token is sampled."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias

from torch import Tensor

from preftune.errors import UserError
from preftune.language import t
from preftune.runs.custom_code import load_custom_object
from preftune.sampling.sampling import SamplingParams

CustomLogitsProcessor: TypeAlias = Callable[[Sequence[Sequence[int]], Tensor], Tensor]
"""Maps the token ids of B partial responses and their logits [B, V] to new logits [B, V]."""


def load_logits_processor(sampling: SamplingParams) -> CustomLogitsProcessor | None:
    """Load the logits processor named in `sampling`, or return None if there is none."""
    if sampling.logits is None:
        return None
    name, settings = sampling.logits
    return partial(_apply_processor, partial(load_custom_object(name, "function"), **settings), name)


def _apply_processor(
    function: Callable[..., Tensor], name: str, responses: Sequence[Sequence[int]], logits: Tensor
) -> Tensor:
    """Call the processor. Raises UserError if its result has another shape or masks every token of a response."""
    try:
        changed = function(logits.clone(), responses)
        same_shape = changed.shape == logits.shape
    except Exception as error:  # a user's function may raise anything
        raise UserError(t("the function fails: {kind}: {error}", type(error).__name__, error), where=name) from error
    if not same_shape or not bool(changed.amax(1).isfinite().all()):
        what = t(
            "the function must return logits like those that it gets, {shape}, "
            "with a token that can follow in each row",
            [*logits.shape],
        )
        raise UserError(what, where=name)
    return changed
