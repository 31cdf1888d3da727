"""How the heads of a reward model make one score: combined, then shifted and scaled. Saved in the model's config.json."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Literal

from preftune.errors import UserError
from preftune.language import t

if TYPE_CHECKING:
    from torch import Tensor

KEY = "preftune_scoring"
"""The key in config.json. A model with one head and no scale does not have it."""

Normalise = Literal["none", "best", "all"]
"""Whose scores get mean 0 and standard deviation 1: nobody's, the best responses', or all responses'."""


@dataclass(frozen=True)
class Scoring:
    """score = (combined - mean) / std, where `combined` is the weighted sum of the heads.

    With `label`, one of the labels of a classifier, `combined` is its log-odds against all others.

    With `safety`, the name of one of two heads, `combined` follows Llama 2 instead (arXiv:2307.09288, section 3.2.2): the safety head if
    the prompt is flagged or sigmoid(safety) is below `threshold`, else the other head.
    """

    attributes: tuple[str, ...] = ()
    """The name of each head, in order; empty for a single head without a name."""
    weights: tuple[float, ...] = ()
    """The weight of each head, in order; empty for 1 each."""
    label: str = ""
    safety: str | None = None
    threshold: float = 0.15
    mean: float = 0.0
    std: float = 1.0
    fitted_on: str = ""
    """Whose scores have this mean and std, in words."""
    probability: bool = False
    """Whether the score is a probability: the sigmoid of the head's output."""
    steps: str = ""
    """For a process reward model: a solution's score is the `product` or `min` of the probabilities that its steps are right."""
    per: str = "line"
    """What a step is: a `line`, `sentence` or `clause`."""
    spans: tuple[str, ...] = ()
    """Kinds of marked errors that make a step wrong, if the model learned from those."""

    def __post_init__(self) -> None:
        named, others = len(self.attributes), len(self.attributes) - 1
        if len(set(self.attributes)) < named or (self.weights and len(self.weights) != named):
            raise ValueError(f"attributes {list(self.attributes)} with weights {list(self.weights)}")
        if self.safety is not None and (self.safety not in self.attributes or others != 1 or self.weights):
            raise ValueError(
                f"a safety rule needs `{self.safety}`, one other attribute and no weights, not {list(self.attributes)}"
            )
        if not (
            0 < self.threshold < 1 and self.std > 0 and all(map(math.isfinite, (self.mean, self.std, *self.weights)))
        ):
            raise ValueError(
                f"threshold {self.threshold}, mean {self.mean}, std {self.std}, weights {list(self.weights)}"
            )

    @property
    def heads(self) -> int:
        """The number of heads."""
        return max(1, len(self.attributes))

    def combine(self, rewards: Tensor, flagged: Tensor | None = None) -> Tensor:
        """One number from [..., A] head outputs ([...] for one head), before it is shifted and scaled.

        `flagged` marks safety prompts and broadcasts to the result; only the safety rule reads it.
        """
        if self.heads == 1:
            return rewards * self.weights[0] if self.weights else rewards
        if self.label:
            at = self.attributes.index(self.label)
            others = [n for n in range(self.heads) if n != at]
            return rewards[..., at] - rewards[..., others].logsumexp(-1)
        if self.safety is None:
            return (rewards * rewards.new_tensor(self.weights or (1.0,) * self.heads)).sum(-1)
        at = self.attributes.index(self.safety)
        return safety_first(rewards[..., at], rewards[..., 1 - at], flagged, self.threshold)

    def scale(self, combined: Tensor) -> Tensor:
        """(combined - mean) / std."""
        return (combined - self.mean) / self.std

    def final(self, combined: Tensor) -> Tensor:
        """The score: scaled, and a probability if it is one."""
        return self.scale(combined).sigmoid() if self.probability else self.scale(combined)

    def to_config(self) -> dict[str, Any]:
        """The value of KEY in config.json; empty if everything is at its default."""
        return (
            {}
            if self == Scoring()
            else {name: list(v) if isinstance(v, tuple) else v for name, v in asdict(self).items()}
        )


def safety_first(safety: Tensor, other: Tensor, flagged: Tensor | None = None, threshold: float = 0.15) -> Tensor:
    """`safety` where flagged or sigmoid(safety) < threshold, else `other`; logits of one shape (Llama 2).

    The threshold is a probability: 0.15 is a logit of -1.7346.
    """
    unsafe = safety.sigmoid() < threshold
    return safety.where(unsafe if flagged is None else unsafe | flagged, other)


def scoring_of(config: Any, heads: int, where: str = "model") -> Scoring:
    """The scoring in the config of a model with so many heads. Raises UserError if it is missing or does not fit."""
    saved: Mapping[str, Any] | None = getattr(config, KEY, None)
    if saved is None:
        if heads == 1:
            return Scoring()
        names = ", ".join(map(str, config.id2label.values()))
        fix = t(
            "Say which one is wanted: {model}#{label}, or `label: {label}` in the judge's section.",
            where,
            config.id2label[heads - 1],
        )
        raise UserError(t("this classifier has several labels: {names}", names), where=where, fix=fix)
    try:
        values: dict[str, Any] = {name: tuple(v) if isinstance(v, list) else v for name, v in saved.items()}
        scoring = Scoring(**values)
    except (AttributeError, TypeError, ValueError) as error:
        raise UserError(t("{key} in config.json cannot be read: {error}", KEY, error), where=where) from error
    if scoring.heads != heads:
        raise UserError(
            t("{key} in config.json is for {heads} heads, and the model has {given}", KEY, scoring.heads, heads),
            where=where,
        )
    return scoring


def choose_label(config: Any, label: str, where: str) -> None:
    """Write into a classifier's config that its score is that of this label. Raises UserError if it has no such label."""
    names = [str(config.id2label[n]) for n in range(config.num_labels)]
    chosen = next((name for name in names if name.casefold() == label.casefold()), None)
    if chosen is None or len(names) < 2:
        raise UserError(
            t("this classifier has no label {label!r}", label),
            where=where,
            fix=t("Choose one of {names}.", ", ".join(names)),
        )
    if config.problem_type == "multi_label_classification":  # each label has a probability of its own
        scoring = Scoring(tuple(names), tuple(float(name == chosen) for name in names))
    else:
        scoring = Scoring(tuple(names), label=chosen)
    setattr(config, KEY, scoring.to_config())
