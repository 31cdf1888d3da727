"""The possible outcomes of a training run, and the line that states one."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from preftune.language import listed, t


class Outcome(StrEnum):
    """What the metrics of a run show, or why they cannot tell."""

    LEARNED = "learned"

    HARDLY_MOVED = "hardly_moved"
    NO_GRADIENT = "no_gradient"
    OVERFITTED = "overfitted"
    CHOSEN_FELL = "chosen_fell"
    GOT_WORSE = "got_worse"
    FLAT_REWARD = "flat_reward"
    NO_SIGNAL = "no_signal"

    TOO_FEW_STEPS = "too_few_steps"
    NO_HELD_OUT = "no_held_out"
    NO_BASELINE = "no_baseline"
    NOISE = "noise"
    ALARM = "alarm"


_PROBLEM_HEADLINES = {
    Outcome.HARDLY_MOVED: "It hardly moved",
    Outcome.NO_GRADIENT: "No weight changed",
    Outcome.OVERFITTED: "It overfitted",
    Outcome.CHOSEN_FELL: "The chosen responses became much less likely",
    Outcome.GOT_WORSE: "It got worse",
    Outcome.FLAT_REWARD: "The reward stayed flat",
    Outcome.NO_SIGNAL: "Most groups had no signal",
}
_OTHER_HEADLINES = {
    Outcome.LEARNED: "It learned",
    Outcome.TOO_FEW_STEPS: "Cannot tell whether it learned (too few steps)",
    Outcome.NO_HELD_OUT: "Cannot tell whether it learned (no held-out data)",
    Outcome.NO_BASELINE: "Cannot tell whether it learned (no evaluation before training)",
    Outcome.NOISE: "Cannot tell whether it learned (within noise)",
    Outcome.ALARM: "It may have learned to exploit the judge",
}


@dataclass(frozen=True)
class Advice:
    """What to change."""

    text: str
    setting: str = ""
    """The first thing to try as `key=value`, if it is a single setting."""


@dataclass(frozen=True)
class Diagnosis:
    """The outcome of a run, the numbers that show it, and what to change."""

    outcome: Outcome
    finding: str
    advice: Advice = Advice("")

    @property
    def is_problem(self) -> bool:
        """Whether the metrics show that something went wrong. False if they cannot tell."""
        return self.outcome in _PROBLEM_HEADLINES

    @property
    def headline(self) -> str:
        """The outcome in words."""
        return t((_PROBLEM_HEADLINES | _OTHER_HEADLINES)[self.outcome])

    @property
    def line(self) -> str:
        """The diagnosis as one translatable line."""
        statement = t("{headline}: {finding}.", self.headline, self.finding)
        return listed(filter(None, (statement, self.advice.text)), " ")
