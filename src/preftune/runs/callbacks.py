"""Training callbacks: user objects that see a run's metrics, add metrics, and may stop it. Does not import torch."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from preftune.errors import UserError
from preftune.language import listed, t
from preftune.runs.custom_code import load_custom_object

HOOK_NAMES = ("before_step", "after_step", "after_evaluation", "after_rollout", "at_end")
"""The methods that a callback may define. Each takes a `Moment`."""
_HOOKS_BY_TRANSFORMERS_NAME = {
    "on_step_begin": "before_step",
    "on_step_end": "after_step",
    "on_log": "after_step",
    "on_evaluate": "after_evaluation",
    "on_train_end": "at_end",
}
"""Methods of transformers' `TrainerCallback`, and their equivalents here."""


@dataclass
class Moment:
    """The state of the run that is passed to a callback."""

    step: int
    """The number of completed steps."""
    steps: int
    """The total number of steps in the run."""
    model: Any
    """The model being trained, a PyTorch module."""
    output: Path
    """The run's folder."""
    first: bool
    """Whether this is the main process (rank 0), the only one that should write files."""
    metrics: dict[str, Any] = field(default_factory=dict)
    """The metrics of the step, evaluation or rollout. Metrics that a callback adds are logged with them."""
    rollout: Sequence[Mapping[str, Any]] = ()
    """After a rollout: a dict for each prompt, with `prompt`, `responses` and `scores`."""
    reason: str = ""

    def stop(self, reason: str = "a callback asked for it") -> None:
        """End the run after this step. The final model is that of this step."""
        self.reason = reason


class Callbacks:
    """The callbacks of a run, keyed by their `file.py:name` specs in the config."""

    def __init__(self, words: Sequence[str]) -> None:
        """Load the callbacks. Raises UserError if one is missing or defines none of the hooks."""
        self._callbacks = {spec: _load_callback(spec) for spec in words}
        self.error: UserError | None = None
        """Why a callback failed. The run ends after the step in which it did."""
        self.stopped = ""
        """Why a callback ended the run."""

    def __bool__(self) -> bool:
        return bool(self._callbacks)

    def has_hook(self, name: str) -> bool:
        """Return whether any callback defines this hook."""
        return any(hasattr(callback, name) for callback in self._callbacks.values())

    def tell(self, name: str, moment: Moment) -> dict[str, float]:
        """Call the hook `name` of every callback that defines it, and return the metrics they added."""
        known = set(moment.metrics)
        added: dict[str, float] = {}
        for spec, method in self._methods(name):
            try:
                method(moment)
                added = {key: float(value) for key, value in moment.metrics.items() if key not in known}
            except Exception as error:  # a user's method may raise anything
                self.error = self.error or UserError(
                    t("{name} of the callback fails: {kind}: {error}", name, type(error).__name__, error), where=spec
                )
        self.stopped = self.stopped or moment.reason
        return added

    def state(self) -> dict[str, Any]:
        """Return the result of each callback's `state()`, for a checkpoint."""
        return {spec: method() for spec, method in self._methods("state")}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Restore each callback's state from a checkpoint."""
        for spec, method in self._methods("restore"):
            if spec in state:
                method(state[spec])

    def _methods(self, name: str) -> Iterator[tuple[str, Callable[..., Any]]]:
        return (
            (spec, getattr(callback, name)) for spec, callback in self._callbacks.items() if hasattr(callback, name)
        )


def _load_callback(spec: str) -> Any:
    callback = load_custom_object(spec, "callback")
    if inspect.isclass(callback):
        try:
            callback = callback()
        except Exception as error:
            raise UserError(
                t("the callback cannot be made: {kind}: {error}", type(error).__name__, error), where=spec
            ) from error
    if not any(hasattr(callback, name) for name in HOOK_NAMES):
        hints = [
            t("{name} is {ours} here", name, hook)
            for name, hook in _HOOKS_BY_TRANSFORMERS_NAME.items()
            if name in vars(type(callback))
        ]
        raise UserError(
            t("a callback needs one of the methods {names}", ", ".join(HOOK_NAMES)), where=spec, fix=listed(hints, ". ")
        )
    return callback
