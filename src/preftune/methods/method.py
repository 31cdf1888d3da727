"""What a method is: one object with its texts, its settings, and how it learns."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Annotated, Any

from pydantic import Field

from preftune.config.file import Section
from preftune.config.run import RunConfig, run_config
from preftune.methods.policy_gradient import PolicyGradient
from preftune.methods.record_loss import RecordLoss, never


@dataclass(frozen=True, kw_only=True)
class Method:
    """A way to train. Commands, config, checks, docs and reports know of a method only what stands here."""

    name: str
    title: str
    paper: str = ""
    """arXiv id or address; empty where there is no one paper."""
    summary: str
    when: str
    """When to use it, and when not."""
    needs: str
    """What each record must have. Follows "Each record needs"."""
    options: type[Section]
    """Its settings, `method.*` in a config."""
    defaults: dict[str, Any] = field(default_factory=dict)
    """Its defaults for settings that all methods share."""
    aliases: tuple[str, ...] = ()
    """Names in other tools and papers, lower case; they are answered with this method's name."""
    reference: Callable[[Any], bool] = never
    """Whether it compares the model with a frozen reference model, given the settings."""
    loss: RecordLoss | None = None
    """For a method that learns from given records: its loss, and what it uses of them."""
    policy_gradient: PolicyGradient | None = None
    """For a method that learns from responses that the policy samples: their advantages, and its loss."""
    prepare: str | Callable[..., Any] = "preftune.training.records:RecordRun"
    """What prepares and trains a run, given method, config and processes: a `PreparedRun`, or `module:name` of one, imported only then."""
    config_base: type[RunConfig] = RunConfig
    """What its config has beside `options`."""

    @cached_property
    def config(self) -> type[RunConfig]:
        """The class of this method's config."""
        return run_config(
            self.options, {**self.defaults, "use": self.name}, base=self.config_base, uses_reference=self.reference
        )


class Options(Section):
    """The settings of one method, `method.*` in a config; defaults are those of its paper."""


KL_PENALTY = "strength of the KL penalty towards the reference: with a smaller value the policy moves further from it"
Beta = Annotated[float, Field(gt=0.0, description=KL_PENALTY)]
"""A setting of several methods with a reference model."""
Freeze = Annotated[
    bool,
    Field(
        description="keep the language model as it is: what it makes of the records is computed once, and only the score head learns, in "
        "seconds; then `lr` is 0.003, `epochs` 10 and `prompts_per_step` 64 unless you set them"
    ),
]
"""A setting of reward models."""
Confidence = Annotated[
    float,
    Field(
        ge=0.0,
        lt=1.0,
        description="for labels of a weaker model: weight of the model's own confident labels beside the given ones; 0 is off",
    ),
]
"""A setting of reward models."""
