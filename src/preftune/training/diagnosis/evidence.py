"""A run's metrics as evidence: how much a metric changed, and how much of that may be noise."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean, stdev
from typing import Any, Self

from preftune.language import t
from preftune.training.auto_lr import format_lr
from preftune.training.diagnosis.result import Advice

Row = Mapping[str, Any]

MIN_STEPS = 4
"""With fewer steps, the noise between steps cannot be estimated."""
MIN_HELD_OUT = 10
"""A change on fewer held-out records is not trusted."""
MIN_LR_CHANGE = 3
"""`lr=auto` is suggested only if it changes the rate by this factor, in the needed direction."""


@dataclass(frozen=True)
class Change:
    """A metric before and after. `noise` is half the width of the 95% interval of the difference."""

    before: float
    after: float
    noise: float = 0.0

    @property
    def difference(self) -> float:
        """The value after minus the value before."""
        return self.after - self.before

    def rose(self, share: float = 0.0) -> bool:
        """Return whether it rose by more than noise, and by more than `share` of its starting value."""
        return self.difference > max(self.noise, share * abs(self.before))

    def fell(self, share: float = 0.0) -> bool:
        """Return whether it fell by more than noise, and by more than `share` of its starting value."""
        return -self.difference > max(self.noise, share * abs(self.before))

    def stayed_within(self, share: float) -> bool:
        """Return whether the whole interval lies within `share` of the starting value."""
        return abs(self.difference) + self.noise <= share * abs(self.before)

    def describe(self, name: str) -> str:
        """Describe the change of the metric with this display name."""
        return t("{name} went from {before:z.3f} to {after:z.3f}", name, self.before, self.after)


@dataclass(frozen=True)
class RunEvidence:
    """The training and evaluation rows of a run, and its settings."""

    train: Sequence[Row]
    evaluations: Sequence[Row]
    config: Mapping[str, Any]
    score_change: Mapping[str, float] | None = None
    auto_lr: float | None = None
    """What `lr=auto` would have chosen, if that is known and the run did not use it."""

    @classmethod
    def from_rows(
        cls, rows: Sequence[Row], config: Mapping[str, Any], score_change: Mapping[str, float] | None = None
    ) -> Self:
        """Split the rows of a metrics log by kind. Non-finite values, which are logged as null, are left out."""
        rows = [{name: value for name, value in row.items() if value is not None} for row in rows]
        train = [row for row in rows if row["kind"] == "train"]
        evaluations = [row for row in rows if row["kind"] == "eval"]
        return cls(train, evaluations, config, score_change)

    @property
    def samples_responses(self) -> bool:
        """Whether the model trained on its own responses, so that its loss does not show progress."""
        return any("prompts_drawn" in row or "score_sampled" in row for row in self.train)

    @property
    def repeats_data(self) -> bool:
        """Whether the run may have seen a record more than once."""
        return bool(self.config.get("epochs", 1) > 1)

    @property
    def method_settings(self) -> Mapping[str, Any]:
        """The settings under `method`."""
        return self.config.get("method") or {}

    @property
    def final(self) -> Row:
        """The last evaluation after training began; empty if there is none."""
        if self.evaluations and self.evaluations[-1]["step"] > 0:
            return self.evaluations[-1]
        return {}

    @property
    def initial(self) -> Row:
        """The evaluation before the first step; empty if there is none, as without `eval_every`."""
        if self.evaluations and self.evaluations[0]["step"] == 0:
            return self.evaluations[0]
        return {}

    @property
    def held_out_records(self) -> int:
        """The number of held-out records."""
        return int(self.final.get("records") or 0)

    def compare_evaluations(self, name: str) -> Change | None:
        """Return a metric on the same held-out records before and after training, or None if one is missing."""
        values = get_values([self.initial, self.final], name)
        if len(values) < 2:
            return None
        return Change(*values)

    @property
    def lr(self) -> float:
        """The peak learning rate."""
        configured = self.config.get("lr", 0.0)
        if configured == "auto":
            return max(get_values(self.train, "lr"), default=0.0)
        return float(configured)

    def scale_lr(self, factor: float) -> str:
        """Return the run's learning rate times `factor` as a setting."""
        if not self.lr:  # `lr=auto`, and no step shows its choice
            return "lr=auto"
        return f"lr={self.lr * factor:.0e}".replace("e-0", "e-")

    def advise_higher_lr(self) -> Advice:
        """Advise a run that changed too little."""
        if self.auto_lr is not None and self.auto_lr >= MIN_LR_CHANGE * self.lr:
            return Advice(t("Try `lr=auto` ({lr} for this run), or more steps.", format_lr(self.auto_lr)), "lr=auto")
        setting = self.scale_lr(10)
        return Advice(t("Try `{setting}`, or more steps.", setting), setting)

    def advise_lower_lr(self) -> Advice:
        """Advise a run that changed too much."""
        if self.auto_lr is not None and MIN_LR_CHANGE * self.auto_lr <= self.lr:
            return Advice(t("Try `lr=auto` ({lr} for this run).", format_lr(self.auto_lr)), "lr=auto")
        setting = self.scale_lr(0.1)
        return Advice(t("Try `{setting}`.", setting), setting)

    def advise_more_steps(self) -> Advice:
        """Advise a run that was too short."""
        if self.config.get("max_steps") == self.train[-1]["step"]:
            return Advice(t("Raise `max_steps`."))
        return Advice(t("Use more data, or lower `prompts_per_step`."))

    def advise_evaluations(self) -> Advice:
        """Advise a run that lacks held-out data, or an evaluation before its first step."""
        settings = []
        if not self.final:
            settings.append("eval_fraction=0.1")
        if "eval_every" in self.config and "rounds" not in self.config:  # rounds always evaluate at the start
            settings.append(f"eval_every={max(1, self.train[-1]['step'] // 4)}")
        return Advice(t("Set `{settings}`.", " ".join(settings)))


def get_values(rows: Sequence[Row], name: str) -> list[float]:
    """Return the finite values of a metric, skipping the rows without one."""
    values = (row.get(name) for row in rows)
    return [float(value) for value in values if isinstance(value, int | float) and math.isfinite(value)]


def estimate_step_noise(values: Sequence[float]) -> float:
    """Return half the width of a 95% interval for one step's value; infinite if there are too few steps.

    It comes from the differences of successive values, so a trend does not count as noise.
    """
    from scipy.special import stdtrit  # slow to import

    if len(values) < MIN_STEPS:
        return math.inf
    differences = [after - before for before, after in pairwise(values)]
    degrees_of_freedom = 2 * (len(differences) - 1) / 3  # successive differences share a value
    return float(stdtrit(degrees_of_freedom, 0.975)) * stdev(differences) / math.sqrt(2)


def measure_trend(values: Sequence[float], first_share: float = 0.25) -> Change:
    """Compare the mean of the first `first_share` of the steps with that of the last quarter."""
    first = values[: max(1, int(len(values) * first_share))]
    last = values[-max(1, len(values) // 4) :]
    noise = estimate_step_noise(values) * math.sqrt(1 / len(first) + 1 / len(last))
    return Change(fmean(first), fmean(last), noise)
