"""Where an online run is: the prompts of each rollout, those of each step, and what changes from rollout to rollout.

Prompts and steps are functions of the settings alone, so that a resumed run agrees.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from preftune.config.online import OnlineConfig
from preftune.data.packing.order import Cursor, permutation, steps
from preftune.losses.kl import reference_coefficient, trust_region_coefficient
from preftune.training.learner import Step
from preftune.training.online.monitor import alarm
from preftune.training.online.rollout import Judged

IN_HISTORY = ("score", "gold", "gold_agreement", "reference_perplexity", "response_tokens", "kl_response_k3")
"""Metrics of every rollout that an alarm looks at."""


@dataclass(frozen=True)
class PromptOrder:
    """The order in which a run uses its `count` prompts."""

    count: int
    config: OnlineConfig

    def next(self, start: Cursor, wanted: int) -> list[int]:
        """The next prompts from `start` on: as many as wanted, or those that are left of the run's epochs."""
        order = steps(self.count, 1, self.config.epochs, self.config.seed, start)
        return [int(chosen[0]) for (chosen, _), _ in zip(order, range(wanted), strict=False)]

    def after(self, start: Cursor, taken: int) -> Cursor:
        """The place `taken` prompts after `start`."""
        done = start.epoch * self.count + start.taken + taken
        return Cursor(done // self.count, done % self.count)

    def steps_of(self, prompts: int) -> int:
        """Optimizer steps that a rollout of so many prompts makes."""
        return -(-prompts // self.config.prompts_per_step) * int(self.config.method.passes)

    def step_groups(self, prompts: int, rollout: int) -> list[list[int]]:
        """Which of a rollout's prompts make each of its steps, shuffled anew in each pass."""
        size, groups = self.config.prompts_per_step, []
        seed = int(np.random.SeedSequence([self.config.seed, rollout, 1]).generate_state(1)[0])
        for number in range(int(self.config.method.passes)):
            order = [int(i) for i in permutation(prompts, seed, number)]
            groups += [order[at : at + size] for at in range(0, prompts, size)]
        return groups

    @property
    def total(self) -> int:
        """Optimizer steps of the whole run, if no rollout ends early."""
        whole, rest = divmod(self.count * self.config.epochs, self.config.prompts_per_rollout)
        total = whole * self.steps_of(self.config.prompts_per_rollout) + (self.steps_of(rest) if rest else 0)
        return min(total, self.config.max_steps or total)


@dataclass
class Draw:
    """The prompts of one rollout and their judged responses.

    With `method.redraw` prompts whose responses all have the same score are replaced by the next ones, up to so many times.
    """

    order: PromptOrder
    start: Cursor
    attempt: int = 0
    taken: int = 0
    """Prompts that were sampled, those that were replaced too."""
    tokens: int = 0
    """Tokens that were sampled."""
    prompts: list[int] = field(default_factory=list)
    judged: list[Judged] = field(default_factory=list)
    """The responses to each of `prompts`."""

    @property
    def _redraws(self) -> int:
        return int(getattr(self.order.config.method, "redraw", 0))

    def next_prompts(self) -> list[int]:
        """The prompts to sample now; none if the rollout has what it needs."""
        missing = self.order.config.prompts_per_rollout - len(self.prompts)
        return (
            self.order.next(self.order.after(self.start, self.taken), missing)
            if self.attempt <= self._redraws and missing
            else []
        )

    def add(self, prompts: Sequence[int], judged: Sequence[Judged]) -> None:
        """Keep the responses to these prompts that can teach something."""
        self.taken += len(prompts)
        self.tokens += sum(responses.record.response_tokens for responses in judged)
        useful = [g for g, responses in enumerate(judged) if responses.differs or not self._redraws]
        last = self.attempt == self._redraws or not self.order.next(self.order.after(self.start, self.taken), 1)
        if last and not (self.prompts or useful):
            useful = list(range(len(judged)))  # there must be something to train on, and to report
        self.prompts += [prompts[g] for g in useful]
        self.judged += [judged[g] for g in useful]
        self.attempt += 1

    def metrics(self, seconds: Mapping[str, float]) -> dict[str, float]:
        """How much was sampled, and the seconds of each phase."""
        speed = self.tokens / max(seconds["seconds_sampling"], 1e-9)
        return {"prompts_drawn": float(self.taken), **seconds, "sampled_tokens_per_second": speed}


@dataclass
class Phase:
    """Where a run is between two steps, and what changes from rollout to rollout. A checkpoint keeps it."""

    rollout: int = 1
    made: int = 0
    """Steps that were made of this rollout."""
    began: int = 0
    """Steps that were done when this rollout's first step began."""
    drawn: int = 0
    """Steps that were done when this rollout was sampled."""
    seen: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """Number, mean and squared deviations of all scores so far."""
    coefficients: dict[str, float] = field(default_factory=dict)
    history: list[dict[str, float]] = field(default_factory=list)
    alarm: str | None = None
    alarm_step: int | None = None
    moved: bool = True
    """Whether any step had a gradient."""
    scores_differed: bool = True
    """Whether responses to one prompt ever had different scores. Checkpoints of earlier releases have neither."""
    cursor: Cursor = field(default_factory=Cursor)
    """How far the prompts are used up."""

    def next_rollout(
        self, config: OnlineConfig, rollout: Mapping[str, float], step: Step, responses: int, done: int
    ) -> bool:
        """After a rollout's last step: update the coefficients and begin the next rollout. True if there is an alarm now, the first one.

        `rollout` are its metrics, `responses` how many it had, and `done` how many steps are done now.
        """
        metrics = {name: value for name, value in {**step.metrics, **rollout}.items() if math.isfinite(value)}
        self.history.append({key: metrics[key] for key in IN_HISTORY if key in metrics})
        if "scores_seen" in metrics:
            self.seen = (metrics["scores_seen"], metrics["scores_mean"], metrics["scores_squares"])
        self.coefficients = next_coefficients(
            self.coefficients, config, metrics, responses, step.metrics.get("step_kl", 0.0)
        )
        new_alarm = alarm(self.history, config.alarms) if config.alarms is not None and self.alarm is None else None
        if new_alarm:
            self.alarm, self.alarm_step = new_alarm, done
        if self.alarm is not None:
            step.metrics["alarm"] = 1.0
        step.metrics.update(
            {f"coefficient_{name}": value for name, value in self.coefficients.items() if name != "value"}
        )
        self.drawn = self.began if config.rollout.asynchronous else done
        self.rollout, self.made, self.began = self.rollout + 1, 0, done
        return new_alarm is not None


def initial_coefficients(config: OnlineConfig, critic_shared: bool) -> dict[str, float]:
    """The coefficients of KL, cost, PPO's penalty and value loss at the start, as far as the method has them."""
    settings = config.method
    coefficients = {"kl": float(settings.kl)}
    if config.constraint is not None:
        coefficients["cost"] = config.constraint.start
    if getattr(settings, "objective", "clip") == "penalty":
        coefficients["penalty"] = float(settings.penalty)
    if hasattr(settings, "value_weight"):
        coefficients["value"] = float(settings.value_weight or (0.1 if critic_shared else 1.0))
    return coefficients


def next_coefficients(
    coefficients: Mapping[str, float],
    config: OnlineConfig,
    metrics: Mapping[str, float],
    responses: int,
    step_kl: float,
) -> dict[str, float]:
    """The coefficients after a rollout with these metrics and so many responses, whose last step had the KL `step_kl`.

    `kl` follows the adaptive KL controller (1909.08593), `cost` the constraint's Lagrange multiplier (2310.12773), `penalty` PPO's rule
    (1707.06347, section 4).
    """
    settings, constraint, changed = config.method, config.constraint, dict(coefficients)
    kl = metrics.get("kl_response")
    if settings.kl_target is not None and kl is not None:
        changed["kl"] = reference_coefficient(changed["kl"], kl, settings.kl_target, responses, settings.kl_horizon)
    if constraint is not None and f"score_{constraint.part}" in metrics:  # missing if no response has a cost
        changed["cost"] *= math.exp(constraint.lr * (metrics[f"score_{constraint.part}"] - constraint.at_most))
    if "penalty" in changed:
        changed["penalty"] = trust_region_coefficient(changed["penalty"], step_kl, settings.penalty_target)
    return changed
