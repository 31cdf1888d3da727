"""Custom advantage functions and logits processors. Their parameters with defaults become settings of the method."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from pydantic import Field, create_model

from preftune.errors import UserError
from preftune.language import t
from preftune.methods.advantages import RolloutTensors, standard_advantages, token_rewards
from preftune.methods.method import Method
from preftune.runs.custom_code import load_custom_object, select_accepted_settings

if TYPE_CHECKING:
    from torch import Tensor


def load_function_and_add_settings(method: Method, word: str) -> tuple[Callable[..., Any], Method]:
    """Load the function that `word` (`file.py:function`) names, and return it and the method with its settings added.

    Parameters whose default is a number, a string or a boolean become settings.
    """
    function = load_custom_object(word, "function")
    if not callable(function):
        raise UserError("this is no function", where=word, fix="Give the name of one: file.py:function.")
    options = method.options
    new_fields: dict[str, Any] = {}
    for name, parameter in inspect.signature(function).parameters.items():
        default = parameter.default
        if isinstance(default, bool | int | float | str) and name not in options.model_fields:
            new_fields[name] = (type(default), Field(default, description=t("setting of {word}", word)))
    if new_fields:
        options = create_model(options.__name__, __base__=options, **new_fields)
    return function, replace(method, options=options)


def with_custom_advantages(method: Method, word: str) -> Method:
    """Return the method with a custom function that computes advantages from each prompt's [G, N] scores."""
    function, method = load_function_and_add_settings(method, word)
    policy_gradient = method.policy_gradient
    assert policy_gradient is not None
    _require_signature(function, ["scores"], method, word)
    if policy_gradient.critic:
        raise UserError(
            t("{title} takes its advantages from a critic", t(method.title)), where=word, fix="Take grpo or reinforce."
        )

    @standard_advantages
    def advantages(rollout: RolloutTensors, settings: Any, kl: float) -> tuple[Tensor, None]:
        reward_kl = kl if policy_gradient.kl_in_reward(settings) else 0.0
        rewards = token_rewards(rollout, reward_kl).sum(1).view(rollout.scores.shape)
        result = function(
            rewards.masked_fill(~rollout.scored, float("nan")), **select_accepted_settings(function, settings)
        )
        if getattr(result, "shape", None) != rewards.shape:
            what = t("the function must return a number for each score, {shape}", [*rewards.shape])
            raise UserError(what, where=word)
        return rollout.per_token(result.masked_fill(~rollout.scored, 0.0)), None

    return replace(method, policy_gradient=replace(policy_gradient, advantages=advantages, greedy=False))


def with_custom_logits_processor(method: Method, word: str) -> Method:
    """Return the method with the settings of a custom logits processor, which the sampler calls."""
    function, method = load_function_and_add_settings(method, word)
    _require_signature(function, ["logits", "responses"], method, word)
    return method


def _require_signature(function: Callable[..., Any], first: Sequence[str], method: Method, spec: str) -> None:
    """Raise UserError unless the function takes the `first` parameters, followed only by settings of the method."""
    names = [*inspect.signature(function).parameters]
    if names[: len(first)] != first or not {*names[len(first) :]} <= method.options.model_fields.keys():
        what = t(
            "this function must take ({first}) and then settings, with a default or of the method; it takes ({names})",
            ", ".join(first),
            ", ".join(names),
        )
        raise UserError(what, where=spec)
