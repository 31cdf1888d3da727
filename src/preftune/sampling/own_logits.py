"""A function of the user's own that changes the logits before a token is drawn: `f(logits, responses, **settings)`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias

from torch import Tensor

from preftune.errors import UserError
from preftune.language import t
from preftune.runs.own_code import load
from preftune.sampling.sampling import Sampling

OwnLogits: TypeAlias = Callable[[Sequence[Sequence[int]], Tensor], Tensor]
"""The token ids of B responses so far, and their logits [B, V] -> the changed logits [B, V]."""


def own_logits(sampling: Sampling) -> OwnLogits | None:
    """The function that these settings name, if there is one."""
    if sampling.logits is None:
        return None
    word, settings = sampling.logits
    return partial(_changed, partial(load(word, "function"), **settings), word)


def _changed(function: Callable[..., Tensor], word: str, responses: Sequence[Sequence[int]], logits: Tensor) -> Tensor:
    """What the function returns. Raises UserError if that is of another shape, or leaves a response without a next token."""
    try:
        changed = function(logits.clone(), responses)
        fits = changed.shape == logits.shape
    except Exception as error:  # a user's function may raise anything
        raise UserError(t("the function fails: {kind}: {error}", type(error).__name__, error), where=word) from error
    if not fits or not bool(changed.amax(1).isfinite().all()):
        what = t(
            "the function must return logits like those that it gets, {shape}, with a token that can follow in each row",
            [*logits.shape],
        )
        raise UserError(what, where=word)
    return changed
