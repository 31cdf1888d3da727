"""What the Live page says about a candidate: the verdict in one sentence, its evidence, and the one next step.

The verdicts are those of `feedback/promotion.py`, on the thumbs and votes up to now. Only a round acts on them.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Literal

from sqlalchemy import Engine

from preftune.feedback.ab_test import advise_ab_test
from preftune.feedback.deployments import DeployedModel
from preftune.feedback.promotion import Evidence, get_test_end, load_evidence
from preftune.feedback.round_status import Advice
from preftune.feedback.thumb_trends import count_answers, estimate_mean_liking
from preftune.language import t
from preftune.statistics import Estimate

Step = Literal["review", "reject", "promote", "conclude", "compare", "vote", "test", "wait"]


@dataclass(frozen=True)
class Arm:
    """What one model's users did while the candidate had traffic."""

    answers: int
    liking: Estimate


@dataclass(frozen=True)
class Decision:
    """The state of the decision between the live model and the candidate."""

    evidence: Evidence
    step: Step
    advice: Advice
    """What the running A/B test still needs."""
    arms: tuple[Arm, Arm] | None
    """Those of the live model and of the candidate; None without an A/B test."""
    started: float | None
    """When the candidate first got traffic."""

    def summarize(self, candidate: str, live: str) -> str:
        """Return the verdict in one sentence."""
        evidence = self.evidence
        if evidence.is_against:
            return t("{candidate} has lost against {live}.", candidate, live)
        if self.step == "review":
            return t("{candidate} won, but someone has to read its answers first.", candidate)
        if "better" in evidence.states:
            return t("{candidate} is better than {live}.", candidate, live)
        if evidence.has_won:
            return t("{candidate} is preferred, but perhaps only for the length of its answers.", candidate)
        if evidence.verdicts or evidence.findings:
            return t("It is too early to tell whether {candidate} is better than {live}.", candidate, live)
        return t("There is no verdict on {candidate} yet.", candidate)


def assess_candidate(engine: Engine, live: DeployedModel, candidate: DeployedModel) -> Decision:
    """Return the state of the decision. This runs no model and changes nothing."""
    evidence = load_evidence(engine, live, candidate)
    step = _choose_step(candidate, evidence)
    test = evidence.ab_test
    if test is None:
        return Decision(evidence, step, Advice(), None, None)
    advice = Advice()
    if candidate.share and step in ("vote", "wait"):
        advice = advise_ab_test(engine, candidate, test, get_test_end(candidate))
    periods = _list_test_periods(candidate)
    answers = count_answers(engine, periods)

    def measure_arm(model: DeployedModel) -> Arm:
        thumbs = [rater.thumbs for rater in test.raters if rater.model == model.name]
        return Arm(answers[model.name], estimate_mean_liking(thumbs))

    return Decision(evidence, step, advice, (measure_arm(live), measure_arm(candidate)), periods[0][0])


def _list_test_periods(candidate: DeployedModel) -> list[tuple[float, float]]:
    history = candidate.share_history
    ends = [*(start for start, _ in history[1:]), time.time()]
    return [(start, end) for (start, share), end in zip(history, ends, strict=True) if share]


def _choose_step(candidate: DeployedModel, evidence: Evidence) -> Step:
    if evidence.is_against:
        return "reject"
    if evidence.remembers is None:
        return "compare"
    if candidate.details.get("awaits_person"):
        return "review"
    if "better" in evidence.states:
        return "promote"
    if time.time() > get_test_end(candidate):
        return "conclude"
    if "check" not in candidate.details and evidence.task is None:
        return "compare"
    if evidence.votes_left:
        return "vote"
    return "wait" if candidate.share else "test"
