"""`Method`: one object with a training method's descriptions, settings and loss; and settings that methods share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property
from typing import Annotated, Any

from pydantic import Field

from preftune.config.file import Section
from preftune.config.run import RunConfig, make_run_config_class
from preftune.methods.policy_gradient import PolicyGradient
from preftune.methods.record_loss import RecordLoss, never


@dataclass(frozen=True, kw_only=True)
class Method:
    """A training method. Commands, configs, checks, docs and reports know a method only through these fields."""

    name: str
    title: str
    paper: str = ""
    """arXiv id or URL; empty if there is no single paper."""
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
    """Lower-case names used by other tools and papers. A user who types one is pointed to this method."""
    reference: Callable[[Any], bool] = never
    """Whether it compares the model with a frozen reference model, given the settings."""
    loss: RecordLoss | None = None
    """For an offline method: its loss, and which parts of the records it uses."""
    policy_gradient: PolicyGradient | None = None
    """For an online method, which trains on the policy's samples: its advantages and its loss."""
    prepare: str | Callable[..., Any] = "preftune.training.offline:OfflineRun"
    """Prepares and trains a run, given method, config and processes.

    A `PreparedRun`, or the `module:name` of one, which is imported lazily.
    """
    config_base: type[RunConfig] = RunConfig
    """The base class of its config, which holds everything but `options`."""

    @cached_property
    def config(self) -> type[RunConfig]:
        """This method's config class."""
        return make_run_config_class(
            self.options, {**self.defaults, "use": self.name}, base=self.config_base, uses_reference=self.reference
        )


class Options(Section):
    """The settings of one method, `method.*` in a config; defaults are those of its paper."""


KL_PENALTY_HELP = (
    "strength of the KL penalty towards the reference: with a smaller value the policy moves further from it"
)
Beta = Annotated[float, Field(gt=0.0, description=KL_PENALTY_HELP)]
"""A setting of several methods with a reference model."""
Freeze = Annotated[
    bool,
    Field(
        description=(
            "freeze the language model: its features of the records are computed once and only the score head is "
            "trained, in seconds; then `lr` is 0.003, `epochs` 10 and `prompts_per_step` 64 unless you set them"
        )
    ),
]
"""A setting of reward models."""
Confidence = Annotated[
    float,
    Field(
        ge=0.0,
        lt=1.0,
        description=(
            "for labels of a weaker model: weight of the model's own confident labels beside the given ones; 0 is off"
        ),
    ),
]
"""A setting of reward models."""
