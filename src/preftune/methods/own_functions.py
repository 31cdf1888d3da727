"""Functions of the user's own in a method. Their parameters with a default become settings of the method."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from pydantic import Field, create_model

from preftune.errors import UserError
from preftune.language import t
from preftune.methods.advantages import RolloutTensors, token_rewards
from preftune.methods.method import Method
from preftune.runs.own_code import load, settings_for

if TYPE_CHECKING:
    from torch import Tensor


def with_settings(method: Method, word: str) -> tuple[Callable[..., Any], Method]:
    """The function that the word names, and the method with its settings: parameters with a number, a text or a truth as their default."""
    function = load(word, "function")
    if not callable(function):
        raise UserError("this is no function", where=word, fix="Give the name of one: file.py:function.")
    new: dict[str, Any] = {
        one.name: (type(one.default), Field(one.default, description=t("setting of {word}", word)))
        for one in inspect.signature(function).parameters.values()
        if isinstance(one.default, bool | int | float | str) and one.name not in method.options.model_fields
    }
    options = create_model(method.options.__name__, __base__=method.options, **new) if new else method.options
    return function, replace(method, options=options)


def with_advantages(method: Method, word: str) -> Method:
    """The method with advantages that the function makes of the scores [G, N] of each prompt's responses."""
    function, method = with_settings(method, word)
    own = method.policy_gradient
    assert own is not None
    _require(function, ["scores"], method, word)
    if own.critic:
        raise UserError(
            t("{title} takes its advantages from a critic", t(method.title)), where=word, fix="Take grpo or reinforce."
        )

    def advantages(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, None]:
        rewards = token_rewards(rollout, kl if own.kl_in_reward(settings) else 0.0).sum(1).view(rollout.scores.shape)
        made = function(rewards.masked_fill(~rollout.scored, float("nan")), **settings_for(function, settings))
        if getattr(made, "shape", None) != rewards.shape:
            what = t("the function must return a number for each score, {shape}", [*rewards.shape])
            raise UserError(what, where=word)
        return rollout.per_token(made.masked_fill(~rollout.scored, 0.0)), None

    return replace(method, policy_gradient=replace(own, advantages=advantages, greedy=False))


def with_logits(method: Method, word: str) -> Method:
    """The method with the settings of a function that changes the logits, which the sampler calls."""
    function, method = with_settings(method, word)
    _require(function, ["logits", "responses"], method, word)
    return method


def _require(function: Callable[..., Any], first: Sequence[str], method: Method, word: str) -> None:
    """Raise UserError unless the function takes these parameters first, and then settings of the method."""
    names = [*inspect.signature(function).parameters]
    if names[: len(first)] != first or not {*names[len(first) :]} <= method.options.model_fields.keys():
        what = t(
            "this function must take ({first}) and then settings, with a default or of the method; it takes ({names})",
            ", ".join(first),
            ", ".join(names),
        )
        raise UserError(what, where=word)
