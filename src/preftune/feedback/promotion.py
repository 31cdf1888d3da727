"""Decide whether a candidate replaces the live model: it must be better, and must pass the forgetting check.

The evidence is a judge's or annotators' blind comparison on held-out prompts (`offline_comparison`), and the thumbs of
an A/B test (`ab_test`). Their error rates hold however often cron asks. A winner whose behavior needs review is left
to a person.
"""

from __future__ import annotations

import shlex
import time
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sqlalchemy import Engine

from preftune.evaluation.forgetting import describe_forgetting, read_forgetting_result, suggest_forgetting_remedies
from preftune.evaluation.verdict import Verdict
from preftune.evaluation.verdict.two_arms import ArmVerdict
from preftune.feedback import deployments, offline_comparison
from preftune.feedback.ab_test import ABTest, advise_ab_test, compare_logged_answers, evaluate_ab_test
from preftune.feedback.database import get_project_address
from preftune.feedback.deployments import DeployedModel
from preftune.feedback.offline_comparison import ComparisonOptions as ComparisonOptions
from preftune.feedback.offline_comparison import select_held_out_prompts as select_held_out_prompts
from preftune.feedback.progress import TaskProgress
from preftune.feedback.retention import SECONDS_PER_DAY
from preftune.feedback.round_status import Advice, RoundState, RoundStatus
from preftune.judges.behavior import BehaviorChange, compare_profiles
from preftune.language import message_from_json, message_to_json, plural, t
from preftune.runs.directory import FINAL
from preftune.runs.manifest import read_manifest

if TYPE_CHECKING:
    from preftune.api.compare import ModelAnswers

DEFAULT_MAX_DAYS = 14.0
DEFAULT_PROJECT = "feedback"


@dataclass
class Evidence:
    """What is known about a candidate."""

    ab_test: ABTest | None = None
    offline: Verdict | None = None
    """The judge's or the annotators' verdict."""
    sampling: dict[str, Any] = field(default_factory=dict)
    answers: ModelAnswers | None = None
    remembers: bool | None = True
    """Whether it passed the forgetting check or did not need it; None if the check could not run."""
    forgetting: str = ""
    task: TaskProgress | None = None
    findings: list[str] = field(default_factory=list)
    """What only a round can find out, as of the last one: the judge's verdict, or why a winner needs review."""

    @property
    def verdicts(self) -> list[ArmVerdict | Verdict]:
        """The verdicts of the A/B test and of the offline comparison, where they exist."""
        verdicts = [self.ab_test.verdict if self.ab_test else None, self.offline]
        return [verdict for verdict in verdicts if verdict is not None]

    @property
    def states(self) -> set[str]:
        """The states of all verdicts."""
        return {verdict.state for verdict in self.verdicts}

    @property
    def is_against(self) -> bool:
        """Whether the candidate lost a comparison or failed the forgetting check."""
        lost_offline = self.offline is not None and self.offline.loses
        return self.remembers is False or lost_offline or "worse" in self.states

    @property
    def has_won(self) -> bool:
        """Whether the candidate is significantly preferred in a comparison, for whatever reason."""
        return "better" in self.states or (self.offline is not None and self.offline.wins)

    @property
    def needs_review(self) -> bool:
        """Whether it won, but only a person may promote it."""
        return self.has_won and any(verdict.needs_review for verdict in self.verdicts)

    @property
    def votes_left(self) -> int:
        """The number of blind comparisons that annotators have not made yet."""
        return self.task.needed - self.task.done if self.task else 0

    @property
    def is_ahead_in_votes(self) -> bool:
        """Whether annotators lean towards the candidate, and more comparisons could settle it."""
        verdict = self.offline
        return self.task is not None and verdict is not None and bool(verdict.needed) and verdict.share.value > 0.5


def get_test_end(candidate: DeployedModel) -> float:
    """Return the time at which the candidate's test is planned to end."""
    return candidate.created + _choose_max_days(candidate, ComparisonOptions()) * SECONDS_PER_DAY


def load_evidence(engine: Engine, live: DeployedModel, candidate: DeployedModel) -> Evidence:
    """Return the verdicts on the thumbs and votes so far, with what the last round found. This runs no model."""
    evidence = Evidence(evaluate_ab_test(engine, live, candidate, end=get_test_end(candidate)))
    evidence.task = offline_comparison.find_blind_task(engine, candidate)
    if evidence.task is not None:
        evidence.offline = offline_comparison.count_votes(engine, candidate, _count_tests(evidence, candidate.share))
    if check := candidate.details.get("check"):
        evidence.remembers = check["remembers"]
        evidence.forgetting = message_from_json(check["forgetting"])
        evidence.findings = [message_from_json(finding) for finding in check["findings"]]
    return evidence


def _store_check(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions, evidence: Evidence
) -> None:
    """Keep what `load_evidence` cannot compute."""
    findings = [
        _describe_verdict(verdict, live, candidate, options)
        for verdict in evidence.verdicts
        if verdict.needs_review or (options.judge and verdict is evidence.offline)
    ]
    check = {
        "remembers": evidence.remembers,
        "forgetting": message_to_json(evidence.forgetting),
        "findings": [message_to_json(finding) for finding in findings],
    }
    deployments.update_details(engine, candidate.id, check=check)


def _count_tests(evidence: Evidence, share: float) -> int:
    return 2 if share or evidence.ab_test else 1  # two chances to be called better need twice the evidence


def judge_candidate(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions
) -> RoundStatus:
    """Promote the candidate, reject it, or let it wait for more votes or for a person, and say why."""
    share = candidate.share if options.share is None else options.share
    max_days = _choose_max_days(candidate, options)
    end = candidate.created + max_days * SECONDS_PER_DAY
    is_overdue = time.time() > end
    # Whoever ends a test on the spot may have seen that it looks good, so only a planned end gets the final analysis.
    is_planned = max_days == candidate.details.get("max_days", DEFAULT_MAX_DAYS)
    evidence = Evidence(evaluate_ab_test(engine, live, candidate, end=end if is_planned else None))
    if not evidence.is_against:
        _add_offline_evidence(evidence, engine, live, candidate, options, share)
        _store_check(engine, live, candidate, options, evidence)
    awaits_person = evidence.needs_review or candidate.details.get("awaits_person", False)
    # A candidate can be added to a project that has recorded little yet. A round has had its feedback.
    compared = len(evidence.answers.records) if evidence.answers else 0
    expects_prompts = candidate.is_added and not options.prompts and compared < options.limit
    expects_votes = bool(evidence.votes_left or share or evidence.is_ahead_in_votes or expects_prompts)
    state = _decide(evidence, awaits_person, expects_votes and not is_overdue)
    advice = Advice()
    if state == "promoted":
        deployments.promote_candidate(engine, candidate.id)
        headline = t("{name} is now live.", candidate.name)
    elif state == "rejected":
        headline = t("{name} was not promoted, and {live} stays live.", candidate.name, live.name)
        advice = _reject(engine, candidate, options, evidence, max_days if is_overdue else None)
    elif awaits_person and evidence.remembers:
        headline = t("{name} is waiting for your decision, and {live} stays live.", candidate.name, live.name)
        deployments.update_details(engine, candidate.id, awaits_person=True)
        _apply_share(engine, candidate, share)
        advice = _advise_review(engine, candidate, evidence)
    else:
        headline = t("{name} is waiting for a verdict, and {live} stays live.", candidate.name, live.name)
        if not is_overdue:
            deployments.update_details(engine, candidate.id, max_days=max_days)
        if evidence.remembers:
            advice = _advise_waiting(engine, live, _apply_share(engine, candidate, share), options, evidence, end)
    sentences = [headline, *_describe_evidence(evidence, live, candidate, options), *advice.sentences]
    task = evidence.task.id if evidence.task else None
    return RoundStatus(state, [*filter(None, sentences)], candidate.name, task, options=[*advice.options])


def reopen_undecided_candidate(engine: Engine, live: DeployedModel, options: ComparisonOptions) -> DeployedModel | None:
    """Make the newest model the candidate again, if it was rejected for too few comparisons and `options` add some."""
    newest = deployments.list_models(engine)[0]
    tried = newest.details.get("undecided_with")
    if not tried or newest.state != "rejected" or newest.baseline != live.id:
        return None
    has_other_prompts = bool(options.prompts) and list(options.prompts) != tried["prompts"]
    if options.limit <= tried["limit"] and not has_other_prompts:
        return None
    return deployments.reopen_candidate(engine, deployments.update_details(engine, newest.id, undecided_with=None))


def _choose_max_days(candidate: DeployedModel, options: ComparisonOptions) -> float:
    if options.max_days is not None:
        return options.max_days
    return float(candidate.details.get("max_days", DEFAULT_MAX_DAYS))


def _add_offline_evidence(
    evidence: Evidence,
    engine: Engine,
    live: DeployedModel,
    candidate: DeployedModel,
    options: ComparisonOptions,
    share: float,
) -> None:
    tests = _count_tests(evidence, share)
    evidence.sampling = offline_comparison.choose_sampling(engine, candidate, options)
    if options.judge:
        evidence.answers = offline_comparison.sample_answers(engine, live, candidate, options, evidence.sampling)
        if evidence.answers is not None:
            evidence.offline = offline_comparison.ask_judge(evidence.answers, candidate, options.judge, tests)
        may_go_live = share or "better" in evidence.states or evidence.needs_review
        if evidence.is_against or not may_go_live:
            return  # the slow forgetting check could not change the outcome
    if _needs_forgetting_check(live, candidate):
        evidence.remembers, evidence.forgetting = check_forgetting(candidate)
    elif candidate.location != live.location:
        evidence.forgetting = t("It gets no forgetting check, because it is not the result of a training run.")
    if not evidence.remembers:
        return
    if not options.judge:
        evidence.answers = offline_comparison.sample_answers(engine, live, candidate, options, evidence.sampling)
        if evidence.answers is not None:
            offline_comparison.extend_blind_task(engine, live, candidate, options, evidence.answers)
        evidence.task = offline_comparison.find_blind_task(engine, candidate)
        evidence.offline = offline_comparison.count_votes(engine, candidate, tests)
    if evidence.has_won:
        _add_behavior_changes(evidence, engine, live, candidate, is_judged=bool(options.judge))


def _needs_forgetting_check(live: DeployedModel, candidate: DeployedModel) -> bool:
    """Return whether the candidate has new weights from a run. The check compares them with that run's first ones."""
    if not candidate.is_added:
        return True
    if candidate.is_endpoint or candidate.location == live.location:
        return False
    path = Path(candidate.location)
    return path.name == FINAL and read_manifest(path.parent) is not None


def _add_behavior_changes(
    evidence: Evidence, engine: Engine, live: DeployedModel, candidate: DeployedModel, is_judged: bool
) -> None:
    """Tell each verdict how the two models' answers differ. A judge's verdict knows that already."""
    changes: tuple[BehaviorChange, ...] = ()
    if is_judged and evidence.offline is not None:
        changes = evidence.offline.changes
    elif evidence.answers is not None:
        new, old = evidence.answers.profiles
        changes = compare_profiles(new, old)
        if evidence.offline is not None:
            evidence.offline = evidence.offline.with_caveats(changes)
    test = evidence.ab_test
    if test is None or test.verdict.state != "better":
        return
    # There may be too few held-out prompts to show a change, so the answers that users got are checked as well.
    increases = [change for change in changes if change.first > change.second]
    changes = tuple(increases) or compare_logged_answers(engine, live, candidate)
    evidence.ab_test = replace(test, verdict=replace(test.verdict, changes=changes))


def _decide(evidence: Evidence, awaits_person: bool, expects_votes: bool) -> RoundState:
    if evidence.is_against:
        return "rejected"
    if evidence.remembers is None or awaits_person:
        return "waiting"
    if "better" in evidence.states:
        return "promoted"
    return "waiting" if expects_votes else "rejected"


def _apply_share(engine: Engine, candidate: DeployedModel, share: float) -> DeployedModel:
    return candidate if share == candidate.share else deployments.set_candidate_share(engine, share)


def _reject(
    engine: Engine, candidate: DeployedModel, options: ComparisonOptions, evidence: Evidence, waited_days: float | None
) -> Advice:
    """Reject the candidate, and say what would have decided it, if it was undecided."""
    deployments.reject_candidate(engine, candidate.id)
    retraining = t("The next round trains on this feedback again, together with what arrives until then.")
    if candidate.is_added:
        retraining = ""
    if evidence.is_against:
        return Advice([retraining])
    if waited_days is not None:
        return Advice([t("It was not shown to be better within {days:g} days.", waited_days), retraining])
    if evidence.offline is None:
        return Advice([t("There is no held-out prompt that the two models answer differently."), retraining])
    more = offline_comparison.advise_more_prompts(engine, candidate, options, evidence.offline, votes_left=0)
    if not more.sentences:
        return Advice([retraining])
    compared = len(evidence.answers.records) if evidence.answers else 0
    tried = {"prompts": list(options.prompts), "limit": max(compared, options.limit)}
    deployments.update_details(engine, candidate.id, undecided_with=tried)
    reopening = t("That reopens the comparison of {name}, until another candidate is trained.", candidate.name)
    return Advice([*more.sentences, reopening, retraining])


def _advise_review(engine: Engine, candidate: DeployedModel, evidence: Evidence) -> Advice:
    sentences = [t("It won a comparison, but a person has to read its answers first.")]
    if evidence.answers is not None:
        sentences.append(t("Both models' answers are in {folder}.", candidate.comparison_folder))
    address = get_project_address(engine)
    is_default = Path(address).absolute() == Path(DEFAULT_PROJECT).absolute()
    project = [] if is_default else ["--project", address]
    commands = t(
        "To promote it, run `{promote}`; to reject it, `{reject}`. The app's Live page has a button for each.",
        shlex.join(["preftune", "feedback", "deploy", candidate.name, *project]),
        shlex.join(["preftune", "feedback", "reject", *project]),
    )
    return Advice([*sentences, commands])


def _advise_waiting(
    engine: Engine,
    live: DeployedModel,
    candidate: DeployedModel,
    options: ComparisonOptions,
    evidence: Evidence,
    end: float,
) -> Advice:
    parts = []
    if evidence.answers is None and candidate.is_added:
        parts.append(Advice([t("No conversation is recorded yet on which the two models could be compared.")]))
    if evidence.votes_left:
        one = "{n} blind comparison is waiting for annotators in the app."
        several = "{n} blind comparisons are waiting for annotators in the app."
        parts.append(Advice([plural(one, several, evidence.votes_left)]))
    if evidence.offline is not None:
        votes_left = evidence.votes_left
        parts.append(offline_comparison.advise_more_prompts(engine, candidate, options, evidence.offline, votes_left))
    if candidate.share:
        test = evidence.ab_test or evaluate_ab_test(engine, live, candidate)
        assert test is not None, "the candidate has traffic"
        parts.append(
            Advice([t("It answers {share:.0%} of the users, whose thumbs count as an A/B test.", candidate.share)])
        )
        parts.append(advise_ab_test(engine, candidate, test, end))
    sentences = [sentence for part in parts for sentence in part.sentences]
    return Advice(
        [*sentences, t("Start the round again to decide.")], [word for part in parts for word in part.options]
    )


def _describe_evidence(
    evidence: Evidence, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions
) -> list[str]:
    verdicts = sorted(evidence.verdicts, key=lambda verdict: verdict.state == "open")
    sentences = [_describe_verdict(verdict, live, candidate, options) for verdict in verdicts]
    if evidence.answers is not None:
        text = "Both models answered {n} held-out prompts, at temperature {temperature:g}."
        sentences.append(t(text, len(evidence.answers.records), evidence.sampling["temperature"]))
    return [*sentences, evidence.forgetting, *_describe_training(candidate)]


def _describe_verdict(
    verdict: ArmVerdict | Verdict, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions
) -> str:
    source = t("The judge") if options.judge else t("Annotators")
    if isinstance(verdict, ArmVerdict):
        source = t("A/B test")
    return t("{source}: {text}", source, verdict.sentence(candidate.name, live.name))


def _describe_training(candidate: DeployedModel) -> list[str]:
    notes = candidate.details.get("notes")
    if not notes:
        return []
    method = candidate.details["method"].upper()
    sentences = [t("It was trained with {method} on the feedback on {n} questions.", method, notes["records"])]
    if notes["capped"]:
        text = "{n} votes were left out because their users gave much more feedback than the others."
        sentences.append(t(text, notes["capped"]))
    return sentences


def check_forgetting(candidate: DeployedModel) -> tuple[bool | None, str]:
    """Return whether the candidate passes the forgetting check (None if it cannot run), and the finding."""
    run = Path(candidate.location).parent
    manifest = read_manifest(run)
    if manifest is not None and read_forgetting_result(run) is None:
        from preftune.evaluation.forgetting_questions import measure_forgetting
        from preftune.methods import find_method
        from preftune.utils.console import progress_console

        config = find_method(manifest.method).config.model_validate({**manifest.config, "ability_test": True})
        measure_forgetting(config, progress_console())
    result = read_forgetting_result(run)
    if result is None:
        return None, t("The forgetting check could not run. Start the round again to repeat it.")
    if result.lost:
        finding = describe_forgetting(replace(result, learned=False))
        return False, t(
            "It failed the forgetting check. {finding} {remedy}", finding, suggest_forgetting_remedies(result)
        )
    return True, t("It passed the forgetting check.")
