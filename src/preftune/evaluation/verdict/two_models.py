"""The verdict on two models: which one is better, from votes or from a judge's choices."""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike

from preftune.evaluation.reports import formatting
from preftune.evaluation.verdict.length_control import NO_OVERLAP, length_controlled_win_rate, may_be_length_bias
from preftune.evaluation.verdict.power import estimate_questions_needed
from preftune.evaluation.verdict.sequential import (
    CONFIDENCE_LEVEL,
    MIN_COMPARISONS,
    compute_confidence_sequence,
    compute_evidence_threshold,
    compute_question_means,
)
from preftune.language import listed, plural, t
from preftune.statistics import Estimate

MIN_LENGTH_CONTROL_QUESTIONS = 20
"""With fewer questions, the length-controlled win rate is too uncertain to mention in a verdict."""

VerdictState = Literal["better", "worse", "longer", "shorter", "equal", "open"]
"""The verdict on the first of two models. `longer` and `shorter`: it wins or loses, but length may be the only reason.
`equal`: every vote was a tie."""


@dataclass(frozen=True)
class Verdict:
    """The result of the sequential test for the first of two models."""

    state: VerdictState
    share: Estimate
    """Its win rate, with a tie as half a win. The interval is anytime-valid, and excludes 50% once decided."""
    needed: int | None = None
    """Estimated additional questions needed to decide. None if decided, or if the difference is negligible."""
    equal_length: Estimate | None = None
    """Its length-controlled win rate. None if the lengths are unknown or all equal, or with too few questions."""

    @property
    def decided(self) -> bool:
        """Whether one side is significantly preferred, possibly because of length."""
        return self.state not in ("equal", "open")

    def sentence(self, first: str, second: str) -> str:
        """Describe the verdict with its win rates and, if it is open, what it takes to decide it."""
        sentences = [self.describe_result(first, second)]
        if self.state == "open":
            sentences.append(self.missing)
        if at_equal_length := self.describe_equal_length(first):
            sentences.append(at_equal_length)
        return listed(sentences, " ")

    def describe_equal_length(self, first: str) -> str:
        """State the length-controlled win rate with its interval, or why it is unknown. Empty if there is none."""
        rate = self.equal_length
        if rate is None:
            return ""
        if rate.method == NO_OVERLAP:
            return t("One model's answers are almost always longer, so the result at equal length is unknown.")
        if math.isnan(rate.low):
            return ""
        return t(
            "With answers of equal length, {first} would win about {share} ({between}).",
            first=first,
            share=formatting.format_percent(rate.value),
            between=formatting.format_interval(rate.low, rate.high, "accuracy"),
        )

    def describe_result(self, first: str, second: str) -> str:
        """Describe which model is better, with the win rate and its interval."""
        result = t(
            "{share} of {n} comparisons (ties count half; {level} interval {between})",
            share=formatting.format_percent(self.share.value),
            n=formatting.format_number(self.share.n),
            level=f"{self.share.level:.0%}",
            between=formatting.format_interval(self.share.low, self.share.high, "accuracy"),
        )
        names = {"first": first, "second": second, "result": result}
        return {
            "better": t("{first} is better than {second}: it wins {result}.", **names),
            "worse": t("{second} is better than {first}, which wins only {result}.", **names),
            "longer": t(
                "Against {second}, {first} wins {result}, but perhaps only because its answers are longer.", **names
            ),
            "shorter": t(
                "Against {second}, {first} wins only {result}, but perhaps only because its answers are shorter.",
                **names,
            ),
            "equal": t("Nobody preferred {first} or {second} in any comparison.", **names),
            "open": t("It is too early to tell whether {first} or {second} is better: {first} wins {result}.", **names),
        }[self.state]

    @property
    def missing(self) -> str:
        """A sentence on how many more questions an open verdict needs."""
        if self.needed is None:
            return t("If there is a difference, it is too small to matter.")
        return plural(
            "About {n} more question would be needed.", "About {n} more questions would be needed.", n=self.needed
        )


def describe_training_outcome(said: Verdict, by: str) -> str:
    """Say in plain words whether training improved the responses. `by` is "people", or "model" for a reward model."""
    of_people = {
        "better": t("People prefer the new answers."),
        "worse": t("People prefer the answers from before the training."),
        "longer": t("People prefer the new answers, but perhaps only because they are longer."),
        "shorter": t("People prefer the old answers, but perhaps only because they are longer."),
        "equal": t("People find neither answer better."),
        "open": t("It is too early to tell."),
    }
    of_reward_model = {
        "better": t("Probably yes. Let people confirm it."),
        "worse": t("Probably not. Let people confirm it."),
        "longer": t("It is unclear: the new answers may only be longer."),
        "shorter": t("It is unclear: the new answers may only be shorter."),
    }
    if by == "people":
        return of_people[said.state]
    return of_reward_model.get(said.state, t("It is too early to tell."))


def decide_verdict(
    outcomes: ArrayLike,
    gaps: ArrayLike | None,
    questions: Sequence[Hashable],
    level: float = CONFIDENCE_LEVEL,
    pairs: int = 1,
) -> Verdict:
    """Run the sequential test on [N] outcomes: 1 if the first response is better, 0 if the second is, 0.5 for a tie.

    `gaps` are [N] length differences (first minus second), or None if unknown. `questions` identifies the question of
    each outcome, and `pairs` is the number of model pairs being compared. Raises ValueError without outcomes.
    """
    outcome = np.asarray(outcomes, dtype=np.float64)
    if not outcome.size:
        raise ValueError("nothing is judged")
    means = compute_question_means(outcome, questions)
    threshold = compute_evidence_threshold(questions, level, pairs)
    share = compute_confidence_sequence(outcome.size, means, threshold, level)
    if len(means) >= MIN_COMPARISONS and (outcome == 0.5).all():
        return Verdict("equal", share)
    gap = np.zeros_like(outcome) if gaps is None else np.asarray(gaps, dtype=np.float64)
    equal_length = None
    if gap.any() and len(means) >= MIN_LENGTH_CONTROL_QUESTIONS:
        equal_length = length_controlled_win_rate(outcome, gap, questions, level)
    if share.low <= 0.5 <= share.high:
        return Verdict("open", share, estimate_questions_needed(means - 0.5, threshold), equal_length)
    wins = share.low > 0.5
    if may_be_length_bias(wins, outcome, gap, questions):
        return Verdict("longer" if wins else "shorter", share, equal_length=equal_length)
    return Verdict("better" if wins else "worse", share, equal_length=equal_length)
