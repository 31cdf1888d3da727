"""Config and method entry for weak-to-strong generalisation (arXiv:2312.09390)."""

from __future__ import annotations

from typing import ClassVar, Literal

from pydantic import Field, model_validator

from preftune.config.file import Section, refuse
from preftune.config.run import RunConfig, Text
from preftune.methods.method import Method


class WeakConfig(RunConfig):
    """Config of a weak-to-strong run."""

    title: ClassVar[str] = "Weak-to-strong"
    unused: ClassVar[frozenset[str]] = frozenset({"loss"})

    weak_model: Text = Field(description="The smaller model: a folder, a Hub id, a .gguf file, or smollm2.")
    weak_lr: float | None = Field(None, gt=0, description="Learning rate of the weak model; null = `lr`.")

    @model_validator(mode="after")
    def _check_split(self) -> WeakConfig:
        why = "records must be held out, on which the three models are compared: set `eval_fraction` or `eval_data`"
        refuse(not self.eval_fraction and self.eval_data is None, "eval_fraction", why)
        return self


class WeakOptions(Section):
    """Settings of a weak-to-strong run."""

    learns: Literal["reward", "reward_outcome"] = Field(
        "reward",
        description=(
            "what all models learn: which response is better (reward), or whether a response is right (reward_outcome)"
        ),
    )
    confidence: float = Field(
        0.5,
        ge=0,
        lt=1,
        description="largest weight of the student's own confident labels; 0 = it learns the supervisor's alone",
    )


ROWS = (
    Method(
        name="weak_to_strong",
        title="Weak-to-strong generalisation",
        paper="2312.09390",
        summary=(
            "a strong model learns from the labels of a weak one; "
            "a second strong model with the true labels is the ceiling"
        ),
        when=(
            "Use it to study supervision by people or models that know less than the model they judge. "
            "It trains three reward models."
        ),
        needs=(
            "two or more responses with ranks, scores or comparisons; or, with `method.learns: "
            "reward_outcome`, a response with a label"
        ),
        options=WeakOptions,
        prepare="preftune.experiments.weak.weak_to_strong:WeakToStrongRun",
        config_base=WeakConfig,
        defaults={"lr": 1e-5, "eval_fraction": 0.2, "eval_limit": None},
        aliases=("weak", "w2s", "weak2strong"),
    ),
)
