"""The state of an online run: prompt order, dynamic sampling (DAPO), and adaptive coefficients such as the KL's.

Prompts and steps depend only on the settings, so that a resumed run reproduces them.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from preftune.config.online import OnlineConfig
from preftune.data.packing.order import DataCursor, epoch_permutation, iterate_step_indices
from preftune.losses.kl import reference_coefficient, trust_region_coefficient
from preftune.training.learner import StepResult
from preftune.training.online.monitor import BEHAVIOR_METRICS, detect_reward_hacking
from preftune.training.online.objective_monitor import detect_objective_hacking, select_objective_alarm_metrics
from preftune.training.online.rollout import ScoredGroup

ALARM_METRICS = (
    "score",
    "gold",
    "gold_agreement",
    "reference_perplexity",
    "response_tokens",
    "kl_response",
    "kl_response_k3",
    *BEHAVIOR_METRICS.values(),
)
"""The metrics of each rollout that the reward hacking alarm uses."""


@dataclass(frozen=True)
class PromptOrder:
    """The order in which a run uses its `count` prompts."""

    count: int
    config: OnlineConfig

    def next(self, start: DataCursor, wanted: int) -> list[int]:
        """Return the next `wanted` prompts from `start`, or as many as remain in the run's epochs."""
        order = iterate_step_indices(self.count, 1, self.config.epochs, self.config.seed, start)
        return [int(chosen[0]) for (chosen, _), _ in zip(order, range(wanted), strict=False)]

    def after(self, start: DataCursor, taken: int) -> DataCursor:
        """Return the cursor `taken` prompts after `start`."""
        done = start.epoch * self.count + start.taken + taken
        return DataCursor(done // self.count, done % self.count)

    def count_steps(self, prompts: int) -> int:
        """Return the number of optimizer steps on a rollout of this many prompts."""
        return -(-prompts // self.config.prompts_per_step) * int(self.config.method.passes)

    def step_groups(self, prompts: int, rollout: int) -> list[list[int]]:
        """Return the indices of a rollout's prompts in each of its steps, reshuffled in each pass (PPO epoch)."""
        size = self.config.prompts_per_step
        groups = []
        seed = int(np.random.SeedSequence([self.config.seed, rollout, 1]).generate_state(1)[0])
        for number in range(int(self.config.method.passes)):
            order = [int(i) for i in epoch_permutation(prompts, seed, number)]
            groups += [order[start : start + size] for start in range(0, prompts, size)]
        return groups

    @property
    def total(self) -> int:
        """Optimizer steps of the whole run, if no rollout ends early."""
        whole, rest = divmod(self.count * self.config.epochs, self.config.prompts_per_rollout)
        total = whole * self.count_steps(self.config.prompts_per_rollout) + self.count_steps(rest)
        return min(total, self.config.max_steps or total)


@dataclass
class RolloutCollector:
    """Collects the prompts of one rollout and their scored responses.

    Dynamic sampling (DAPO): groups whose scores are all equal are replaced by the next prompts, up to `method.redraw`
    times.
    """

    order: PromptOrder
    start: DataCursor
    attempt: int = 0
    taken: int = 0
    """Number of sampled prompts, including those that were replaced."""
    tokens: int = 0
    """Number of sampled tokens."""
    prompts: list[int] = field(default_factory=list)
    judged: list[ScoredGroup] = field(default_factory=list)
    """The responses to each of `prompts`."""

    @property
    def _redraws(self) -> int:
        return int(getattr(self.order.config.method, "redraw", 0))

    def next_prompts(self) -> list[int]:
        """Return the prompts to sample next; none if the rollout is complete."""
        missing = self.order.config.prompts_per_rollout - len(self.prompts)
        if self.attempt > self._redraws or not missing:
            return []
        return self.order.next(self.order.after(self.start, self.taken), missing)

    def add(self, prompts: Sequence[int], judged: Sequence[ScoredGroup]) -> None:
        """Add scored groups. Dynamic sampling drops those whose scores are all equal."""
        self.taken += len(prompts)
        self.tokens += sum(group.record.response_tokens for group in judged)
        useful = [g for g, group in enumerate(judged) if group.differs or not self._redraws]
        last = self.attempt == self._redraws or not self.order.next(self.order.after(self.start, self.taken), 1)
        if last and not (self.prompts or useful):
            useful = list(range(len(judged)))  # there must be something to train on, and to report
        self.prompts += [prompts[g] for g in useful]
        self.judged += [judged[g] for g in useful]
        self.attempt += 1

    def metrics(self, seconds: Mapping[str, float]) -> dict[str, float]:
        """Return the amount sampled, the throughput, and the seconds of each phase."""
        speed = self.tokens / max(seconds["seconds_sampling"], 1e-9)
        return {"prompts_drawn": float(self.taken), **seconds, "sampled_tokens_per_second": speed}


@dataclass
class OnlineState:
    """The state of an online run between two steps. It is stored in checkpoints."""

    rollout: int = 1
    made: int = 0
    """Number of steps taken on this rollout."""
    began: int = 0
    """The step count before this rollout's first step."""
    drawn: int = 0
    """The step count when this rollout was sampled."""
    seen: tuple[float, float, float] = (0.0, 0.0, 0.0)
    """Count, mean and sum of squared deviations of all scores so far."""
    coefficients: dict[str, float] = field(default_factory=dict)
    history: list[dict[str, float]] = field(default_factory=list)
    alarm: str | None = None
    alarm_step: int | None = None
    cursor: DataCursor = field(default_factory=DataCursor)
    """The position in the prompts."""

    def next_rollout(
        self, config: OnlineConfig, rollout: Mapping[str, float], step: StepResult, responses: int, done: int
    ) -> bool:
        """Update the coefficients after a rollout's last step and move on. Return True if the first alarm fires now.

        `rollout` holds its metrics, `responses` is its number of responses, and `done` the current step count.
        """
        metrics = {name: value for name, value in {**step.metrics, **rollout}.items() if math.isfinite(value)}
        self.history.append(
            {key: metrics[key] for key in ALARM_METRICS if key in metrics} | select_objective_alarm_metrics(metrics)
        )
        if "scores_seen" in metrics:
            self.seen = (metrics["scores_seen"], metrics["scores_mean"], metrics["scores_squares"])
        self.coefficients = update_coefficients(
            self.coefficients, config, metrics, responses, step.metrics.get("step_kl", 0.0)
        )
        new_alarm = None
        if config.alarms is not None and self.alarm is None:
            if config.objectives:
                new_alarm = detect_objective_hacking(self.history, config)
            else:
                new_alarm = detect_reward_hacking(self.history, config.alarms)
        if new_alarm:
            self.alarm = new_alarm
            self.alarm_step = done
        if self.alarm is not None:
            step.metrics["alarm"] = 1.0
        step.metrics.update(
            {f"coefficient_{name}": value for name, value in self.coefficients.items() if name != "value"}
        )
        self.drawn = self.began if config.rollout.one_rollout_ahead else done
        self.rollout += 1
        self.made = 0
        self.began = done
        return new_alarm is not None


def initial_coefficients(config: OnlineConfig, critic_shared: bool) -> dict[str, float]:
    """Return the initial coefficients of KL, cost, PPO's KL penalty and value loss, as far as the method has them."""
    settings = config.method
    coefficients = {"kl": float(settings.kl)}
    if config.constraint is not None:
        coefficients["cost"] = config.constraint.start
    if getattr(settings, "objective", "clip") == "penalty":
        coefficients["penalty"] = float(settings.penalty)
    if hasattr(settings, "value_weight"):
        coefficients["value"] = float(settings.value_weight or (0.1 if critic_shared else 1.0))
    return coefficients


def update_coefficients(
    coefficients: Mapping[str, float],
    config: OnlineConfig,
    metrics: Mapping[str, float],
    responses: int,
    step_kl: float,
) -> dict[str, float]:
    """Return the coefficients after a rollout with these `metrics` and `responses`, whose last step had `step_kl`.

    `kl` follows the adaptive KL controller (1909.08593), `cost` is the Lagrange multiplier of Safe RLHF (2310.12773),
    and `penalty` follows PPO's adaptive rule (1707.06347, section 4).
    """
    settings = config.method
    constraint = config.constraint
    changed = dict(coefficients)
    kl = metrics.get("kl_response")
    if settings.kl_target is not None and kl is not None:
        changed["kl"] = reference_coefficient(changed["kl"], kl, settings.kl_target, responses, settings.kl_horizon)
    if constraint is not None and f"score_{constraint.part}" in metrics:  # missing if no response has a cost
        changed["cost"] *= math.exp(constraint.lr * (metrics[f"score_{constraint.part}"] - constraint.at_most))
    if "penalty" in changed:
        changed["penalty"] = trust_region_coefficient(changed["penalty"], step_kl, settings.penalty_target)
    return changed
