"""Objects of the user that are called during a run: they see its metrics, add their own, and may end it. No torch."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from preftune.errors import UserError
from preftune.language import listed, t
from preftune.runs.own_code import load

MOMENTS = ("before_step", "after_step", "after_evaluation", "after_rollout", "at_end")
"""The methods that a callback may have. Each takes a `Moment`."""
_ELSEWHERE = {
    "on_step_begin": "before_step",
    "on_step_end": "after_step",
    "on_log": "after_step",
    "on_evaluate": "after_evaluation",
    "on_train_end": "at_end",
}
"""Methods of a `TrainerCallback` of transformers, and what they are called here."""


@dataclass
class Moment:
    """What a callback is told."""

    step: int
    """Steps that are done."""
    steps: int
    """Steps of the whole run."""
    model: Any
    """The model that trains, a PyTorch module."""
    output: Path
    """The run's folder."""
    first: bool
    """Whether this process is the first of the run's: only that one should write files."""
    metrics: dict[str, Any] = field(default_factory=dict)
    """Figures of the step, the evaluation or the rollout. What a callback adds is logged with them."""
    rollout: Sequence[Mapping[str, Any]] = ()
    """After a rollout: a dict for each prompt, with `prompt`, `responses` and `scores`."""
    reason: str = ""

    def stop(self, reason: str = "a callback asked for it") -> None:
        """End the run after this step. The final model is that of this step."""
        self.reason = reason


class Callbacks:
    """The callbacks of a run, by the words that name them in its config."""

    def __init__(self, words: Sequence[str]) -> None:
        """Load them. Raises UserError for one that is not there, or that has none of the methods."""
        self._every = {word: _open(word) for word in words}
        self.error: UserError | None = None
        """Why a callback failed. The run ends after the step in which it did."""
        self.stopped = ""
        """Why a callback ended the run."""

    def __bool__(self) -> bool:
        return bool(self._every)

    def wants(self, name: str) -> bool:
        """Whether any callback has this method."""
        return any(hasattr(callback, name) for callback in self._every.values())

    def tell(self, name: str, moment: Moment) -> dict[str, float]:
        """Call the method of every callback that has it. Returns the metrics that they added."""
        known, added = set(moment.metrics), dict[str, float]()
        for word, method in self._methods(name):
            try:
                method(moment)
                added = {key: float(value) for key, value in moment.metrics.items() if key not in known}
            except Exception as error:  # a user's method may raise anything
                self.error = self.error or UserError(
                    t("{name} of the callback fails: {kind}: {error}", name, type(error).__name__, error), where=word
                )
        self.stopped = self.stopped or moment.reason
        return added

    def state(self) -> dict[str, Any]:
        """What each callback's `state()` returns, for a checkpoint."""
        return {word: method() for word, method in self._methods("state")}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Give each callback its state back."""
        for word, method in self._methods("restore"):
            if word in state:
                method(state[word])

    def _methods(self, name: str) -> Iterator[tuple[str, Callable[..., Any]]]:
        return ((word, getattr(callback, name)) for word, callback in self._every.items() if hasattr(callback, name))


def _open(word: str) -> Any:
    callback = load(word, "callback")
    if inspect.isclass(callback):
        try:
            callback = callback()
        except Exception as error:
            raise UserError(
                t("the callback cannot be made: {kind}: {error}", type(error).__name__, error), where=word
            ) from error
    if not any(hasattr(callback, name) for name in MOMENTS):
        theirs = [
            t("{name} is {ours} here", name, ours) for name, ours in _ELSEWHERE.items() if name in vars(type(callback))
        ]
        raise UserError(
            t("a callback needs one of the methods {names}", ", ".join(MOMENTS)), where=word, fix=listed(theirs, ". ")
        )
    return callback
