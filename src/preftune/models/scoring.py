"""How a reward model's heads become one score: combined, then normalised. Saved in the model's config.json."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Literal

from preftune.errors import UserError
from preftune.language import t

if TYPE_CHECKING:
    from torch import Tensor

SCORING_CONFIG_KEY = "preftune_scoring"
"""The key in config.json. It is absent for a model with one head and no normalisation."""

Normalise = Literal["none", "best", "all"]
"""Which scores get mean 0 and standard deviation 1: none, those of the best responses, or all."""


@dataclass(frozen=True)
class Scoring:
    """score = (combined - mean) / std, where `combined` is the weighted sum of the heads.

    With `label`, one of the labels of a classifier, `combined` is its log-odds against all others.

    With `safety`, the name of one of two heads, `combined` follows Llama 2 instead (arXiv:2307.09288, section 3.2.2):
    the safety head if the prompt is flagged or sigmoid(safety) is below `threshold`, else the other head.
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
    """A description of the responses on which `mean` and `std` were fitted."""
    probability: bool = False
    """Whether the score is a probability: the sigmoid of the head's output."""
    steps: str = ""
    """For a process reward model: a solution's score is the `product` or `min` of its steps' probabilities."""
    per: str = "line"
    """What a step is: a `line`, `sentence` or `clause`."""
    spans: tuple[str, ...] = ()
    """The kinds of error spans that make a step wrong, if the model was trained on spans."""
    length_knots: tuple[int, ...] = ()
    """For a length-debiased model: increasing response lengths in characters (see `length_bias.py`)."""
    length_bias: tuple[float, ...] = ()
    """What judges subtract from the final score of a response of each of these lengths."""

    def __post_init__(self) -> None:
        count = len(self.attributes)
        if len(set(self.attributes)) < count or (self.weights and len(self.weights) != count):
            raise ValueError(f"attributes {list(self.attributes)} with weights {list(self.weights)}")
        if self.safety is not None and (self.safety not in self.attributes or count != 2 or self.weights):
            raise ValueError(
                f"a safety rule needs `{self.safety}`, one other attribute and no weights, not {list(self.attributes)}"
            )
        if not (
            0 < self.threshold < 1 and self.std > 0 and all(map(math.isfinite, (self.mean, self.std, *self.weights)))
        ):
            raise ValueError(
                f"threshold {self.threshold}, mean {self.mean}, std {self.std}, weights {list(self.weights)}"
            )
        increasing = all(0 <= shorter < longer for shorter, longer in pairwise(self.length_knots))
        finite = all(map(math.isfinite, self.length_bias))
        if not (increasing and finite and len(self.length_knots) == len(self.length_bias)):
            raise ValueError(f"length_knots {list(self.length_knots)} with length_bias {list(self.length_bias)}")

    @property
    def heads(self) -> int:
        """The number of heads."""
        return max(1, len(self.attributes))

    def combine(self, rewards: Tensor, flagged: Tensor | None = None) -> Tensor:
        """Combine [..., A] head outputs ([...] for one head) into one number, before normalisation.

        `flagged` marks safety prompts and broadcasts to the result; only the safety rule reads it.
        """
        if self.heads == 1:
            return rewards * self.weights[0] if self.weights else rewards
        if self.label:
            index = self.attributes.index(self.label)
            others = [head for head in range(self.heads) if head != index]
            return rewards[..., index] - rewards[..., others].logsumexp(-1)
        if self.safety is None:
            return (rewards * rewards.new_tensor(self.weights or (1.0,) * self.heads)).sum(-1)
        index = self.attributes.index(self.safety)
        return apply_safety_rule(rewards[..., index], rewards[..., 1 - index], flagged, self.threshold)

    def scale(self, combined: Tensor) -> Tensor:
        """Return (combined - mean) / std."""
        return (combined - self.mean) / self.std

    def final(self, combined: Tensor) -> Tensor:
        """Return the final score: normalised, and passed through a sigmoid if it is a probability."""
        scaled = self.scale(combined)
        return scaled.sigmoid() if self.probability else scaled

    def to_config(self) -> dict[str, Any]:
        """Return the value to store in config.json; empty if every field has its default."""
        if self == Scoring():
            return {}
        fields = asdict(self)
        if not self.length_knots:  # earlier releases reject unknown keys, and fingerprints of judges include these
            del fields["length_knots"], fields["length_bias"]
        return {name: list(value) if isinstance(value, tuple) else value for name, value in fields.items()}


def apply_safety_rule(safety: Tensor, other: Tensor, flagged: Tensor | None = None, threshold: float = 0.15) -> Tensor:
    """Select `safety` where flagged or sigmoid(safety) < threshold, else `other`; logits of one shape (Llama 2).

    The threshold is a probability: 0.15 is a logit of -1.7346.
    """
    unsafe = safety.sigmoid() < threshold
    if flagged is not None:
        unsafe = unsafe | flagged
    return safety.where(unsafe, other)


def read_scoring(config: Any, heads: int, where: str = "model") -> Scoring:
    """Read the `Scoring` from the config of a model with `heads` heads. Raises UserError if missing or inconsistent."""
    saved: Mapping[str, Any] | None = getattr(config, SCORING_CONFIG_KEY, None)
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
        raise UserError(
            t("{key} in config.json cannot be read: {error}", SCORING_CONFIG_KEY, error), where=where
        ) from error
    if scoring.heads != heads:
        raise UserError(
            t(
                "{key} in config.json is for {heads} heads, and the model has {given}",
                SCORING_CONFIG_KEY,
                scoring.heads,
                heads,
            ),
            where=where,
        )
    return scoring


def set_score_label(config: Any, label: str, where: str) -> None:
    """Set a classifier's config to score by this label. Raises UserError if it has no such label."""
    names = [str(config.id2label[n]) for n in range(config.num_labels)]
    chosen = next((name for name in names if name.casefold() == label.casefold()), None)
    if chosen is None or len(names) < 2:
        raise UserError(
            t("this classifier has no label {label!r}", label),
            where=where,
            fix=t("Choose one of {names}.", ", ".join(names)),
        )
    if config.problem_type == "multi_label_classification":  # each label has an independent probability
        scoring = Scoring(tuple(names), tuple(float(name == chosen) for name in names))
    else:
        scoring = Scoring(tuple(names), label=chosen)
    if getattr(config, SCORING_CONFIG_KEY, None):
        saved = read_scoring(config, len(names), where)
        if replace(saved, length_knots=(), length_bias=()) == scoring:
            return  # keep the length correction that was fitted for this label
    setattr(config, SCORING_CONFIG_KEY, scoring.to_config())
