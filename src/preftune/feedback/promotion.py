"""Decide whether a candidate replaces the live model: it must be better, and must pass the forgetting check.

The evidence is a judge's or annotators' blind comparison on held-out prompts, and the thumbs of an A/B test. The
verdicts are anytime-valid, so cron can ask as often as it likes.
"""

from __future__ import annotations

import json
import random
import time
from collections import defaultdict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING

from sqlalchemy import Engine, select

from preftune.data import formats
from preftune.data.formats.identity import hash_json
from preftune.data.formats.native import to_native_row
from preftune.data.held_out import TrainingPrompts, read_trained_on
from preftune.data.records import Example
from preftune.evaluation.forgetting import describe_forgetting, read_forgetting_result, suggest_forgetting_remedies
from preftune.evaluation.verdict import CONFIDENCE_LEVEL, Verdict, decide_verdict
from preftune.feedback import deployments
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.deployments import DeployedModel
from preftune.feedback.exchange_records import cap_per_user, has_text_prompt
from preftune.feedback.exchanges import row_to_exchange
from preftune.feedback.images import from_stored_prompt, to_stored_prompt
from preftune.feedback.kinds import iter_pairwise_outcomes
from preftune.feedback.new_items import MODEL_COMPARISON_PREFIX, NO_ANSWER, Item
from preftune.feedback.progress import TaskProgress, get_task_progress
from preftune.feedback.retention import EXCHANGE_KEY, SECONDS_PER_DAY
from preftune.feedback.round_status import RoundState, RoundStatus
from preftune.feedback.schema import exchanges
from preftune.feedback.tasks import extend_task
from preftune.language import plural, t
from preftune.runs.manifest import read_manifest
from preftune.utils.durable import write_atomically

if TYPE_CHECKING:
    from preftune.api.compare import ModelAnswers

COMPARISON_FOLDER = "comparison"
PROMPTS_FILE = "prompts.jsonl"
MAX_RECENT_EXCHANGES = 20_000
"""Held-out prompts are taken from this many of the newest exchanges."""
RATINGS_PER_USER = 5
"""In an A/B test, a user counts once, with the mean of this many first ratings."""


@dataclass(frozen=True)
class ComparisonOptions:
    """How a candidate is compared with the live model."""

    judge: str | None = None
    """As in `preftune compare`. Without a judge, annotators vote."""
    prompts: Sequence[str] = ()
    """Files with held-out prompts. By default they come from the logged conversations."""
    limit: int = 100
    share: float | None = None
    """The candidate's share of the traffic while it waits. None leaves it as it is."""
    max_days: float = 14
    temperature: float = 0.0
    max_new_tokens: int = 256


@dataclass
class Evidence:
    """What is known about a candidate."""

    verdicts: dict[str, Verdict] = field(default_factory=dict)
    """By who gave them."""
    remembers: bool | None = True
    """Whether it passed the forgetting check or did not need it; None if the check could not run."""
    forgetting: str = ""
    task: TaskProgress | None = None

    @property
    def states(self) -> set[str]:
        """The states of all verdicts."""
        return {verdict.state for verdict in self.verdicts.values()}

    @property
    def votes_left(self) -> int:
        """The number of blind comparisons that annotators have not made yet."""
        return self.task.needed - self.task.done if self.task else 0


def judge_candidate(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions
) -> RoundStatus:
    """Promote the candidate, reject it, or let it wait for more votes, and say why."""
    share = candidate.share if options.share is None else options.share
    evidence = _gather_evidence(engine, live, candidate, options, share)
    is_overdue = time.time() > candidate.created + options.max_days * SECONDS_PER_DAY
    state = _decide(evidence, expects_votes=bool(evidence.votes_left or share) and not is_overdue)
    reasons = [
        t("{source}: {text}", source, verdict.sentence(candidate.name, live.name))
        for source, verdict in evidence.verdicts.items()
    ]
    reasons += [evidence.forgetting, *_describe_training(candidate)]
    if state == "promoted":
        deployments.promote_candidate(engine, candidate.id)
        headline = t("{name} is now live.", candidate.name)
    elif state == "rejected":
        deployments.reject_candidate(engine, candidate.id)
        headline = t("{name} was not promoted, and {live} stays live.", candidate.name, live.name)
        if is_overdue:
            reasons.append(t("It was not shown to be better within {days:g} days.", options.max_days))
        elif not evidence.verdicts and evidence.remembers:
            reasons.append(t("There is no held-out prompt that the two models answer differently."))
        reasons.append(t("The next round trains on this feedback again, together with what arrives until then."))
    else:
        headline = t("{name} is waiting for a verdict, and {live} stays live.", candidate.name, live.name)
        if evidence.remembers:
            if share != candidate.share:
                deployments.set_candidate_share(engine, share)
            reasons += _describe_waiting(evidence.votes_left, share)
    task = evidence.task.id if evidence.task else None
    return RoundStatus(state, [headline, *filter(None, reasons)], candidate.name, task)


def _gather_evidence(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions, share: float
) -> Evidence:
    evidence = Evidence()
    ab_outcomes = collect_ab_outcomes(engine, live, candidate)
    tests = 2 if share or ab_outcomes else 1  # two chances to be called better need twice the evidence
    if ab_outcomes:
        evidence.verdicts[t("A/B test")] = decide_verdict(ab_outcomes, None, range(len(ab_outcomes)), pairs=tests)
    if options.judge:
        verdict = _ask_judge(engine, live, candidate, options, tests)
        if verdict is not None:
            evidence.verdicts[t("The judge")] = verdict
        if not share and "better" not in evidence.states:
            return evidence  # the slow forgetting check could not change the outcome
    evidence.remembers, evidence.forgetting = check_forgetting(candidate)
    if evidence.remembers and not options.judge:
        evidence.task = _find_task(engine, candidate) or _create_blind_task(engine, live, candidate, options)
        verdict = _count_votes(engine, candidate, tests)
        if verdict is not None:
            evidence.verdicts[t("Annotators")] = verdict
    return evidence


def _decide(evidence: Evidence, expects_votes: bool) -> RoundState:
    if evidence.remembers is False or evidence.states & {"worse", "shorter"}:
        return "rejected"
    if evidence.remembers is None:
        return "waiting"
    if "better" in evidence.states:
        return "promoted"
    return "waiting" if expects_votes else "rejected"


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


def _describe_waiting(votes_left: int, share: float) -> list[str]:
    sentences = []
    if votes_left:
        one = "{n} blind comparison is waiting for annotators in the app."
        sentences.append(plural(one, "{n} blind comparisons are waiting for annotators in the app.", votes_left))
    if share:
        sentences.append(t("It answers {share:.0%} of the users, whose thumbs count as an A/B test.", share))
    return [*sentences, t("Start the round again to decide.")]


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


def collect_ab_outcomes(engine: Engine, live: DeployedModel, candidate: DeployedModel) -> list[float]:
    """Return the A/B test as comparisons: the n-th user of the candidate against the n-th user of the live model.

    An outcome is above 0.5 if the candidate's user gave more thumbs up. Users are assigned at random, so outcomes
    average 0.5 if the models are equal. An anonymous rating counts as one user.
    """
    query = (
        select(exchanges.c.id, exchanges.c.end_user, exchanges.c.model, exchanges.c.rating)
        .where(exchanges.c.created >= candidate.created, exchanges.c.rating.is_not(None))
        .where(exchanges.c.review.is_distinct_from("discarded"))
        .order_by(exchanges.c.id)
    )
    first_answer = select(exchanges.c.id).where(exchanges.c.model == candidate.name).order_by(exchanges.c.id).limit(1)
    arms: dict[str, dict[Hashable, list[bool]]] = defaultdict(lambda: defaultdict(list))
    with engine.connect() as connection:
        for row in connection.execute(query.where(exchanges.c.id >= first_answer.scalar_subquery())):
            arms[row.model][row.end_user or row.id].append(row.rating > 0)
    new, old = (
        [fmean(thumbs[:RATINGS_PER_USER]) for thumbs in arms[model.name].values()] for model in (candidate, live)
    )
    return [0.5 + (first - second) / 2 for first, second in zip(new, old, strict=False)]


def select_held_out_prompts(engine: Engine, candidate: DeployedModel, options: ComparisonOptions) -> list[Example]:
    """Return distinct prompts that neither the candidate nor the models before it were trained on, newest first."""
    if options.prompts:
        pool = list(formats.read_prompts(list(options.prompts)).examples)
    else:
        pool = _load_project_prompts(engine)
    trained = read_trained_on(Path(candidate.location)) or TrainingPrompts()
    by_key: dict[str, Example] = {}
    for example in pool:
        if example not in trained and not trained.has_variant_of(example):
            by_key.setdefault(formats.prompt_key(example), example)
        if len(by_key) == options.limit:
            break
    return list(by_key.values())


def _load_project_prompts(engine: Engine) -> list[Example]:
    """Return the prompts of the logged exchanges, rated or not, followed by those of the annotated items."""
    is_kept = exchanges.c.review.is_distinct_from("discarded")
    newest = select(exchanges).where(is_kept).order_by(exchanges.c.id.desc()).limit(MAX_RECENT_EXCHANGES)
    with engine.connect() as connection:
        logged = [row_to_exchange(row) for row in connection.execute(newest)]
    prompts = [
        Example(from_stored_prompt(exchange.messages), (), meta={EXCHANGE_KEY: exchange.id})
        for exchange in cap_per_user(list(filter(has_text_prompt, logged)))
    ]
    for vote in reversed(load_valid_annotations(engine)[0]):
        if not vote.task.startswith(MODEL_COMPARISON_PREFIX):
            prompts.append(Example(from_stored_prompt(vote.item.prompt), ()))
    return prompts


def _sample_answers(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions
) -> ModelAnswers | None:
    """Let both models answer the held-out prompts, the candidate first. Return None if there are no such prompts."""
    from preftune.api.compare import collect_answers

    folder = _comparison_folder(candidate)
    # The prompts are fixed at the first attempt: a resumed round reuses its answers, and cannot shop for a verdict.
    file = folder / f"{hash_json([list(options.prompts), options.limit])[:8]}-{PROMPTS_FILE}"
    if not file.exists():
        prompts = select_held_out_prompts(engine, candidate, options)
        if not prompts:
            return None
        folder.mkdir(exist_ok=True)
        rows = [{"prompt": to_native_row(example)["prompt"]} for example in prompts]
        write_atomically(file, "\n".join(map(json.dumps, rows)).encode())
    return collect_answers(
        [candidate.location, live.location],
        str(file),
        output=folder,
        temperature=options.temperature,
        max_new_tokens=options.max_new_tokens,
    )


def _comparison_folder(candidate: DeployedModel) -> Path:
    return Path(candidate.location).parent / COMPARISON_FOLDER


def _ask_judge(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions, tests: int
) -> Verdict | None:
    from preftune.api.compare import judge_answers

    answers = _sample_answers(engine, live, candidate, options)
    if answers is None:
        return None
    level = 1 - (1 - CONFIDENCE_LEVEL) / tests
    folder = _comparison_folder(candidate)
    judged = judge_answers(
        answers, options.judge, folder, question=None, max_length=4096, precision="auto", level=level
    )
    return judged[answers.names[0], answers.names[1]].verdict


def _task_name(candidate: DeployedModel) -> str:
    return f"{MODEL_COMPARISON_PREFIX}{candidate.name})"


def _find_task(engine: Engine, candidate: DeployedModel) -> TaskProgress | None:
    return next((task for task in get_task_progress(engine) if task.name == _task_name(candidate)), None)


def _create_blind_task(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions
) -> TaskProgress | None:
    """Give annotators the held-out prompts that the two models answer differently."""
    answers = _sample_answers(engine, live, candidate, options)
    origins = {formats.prompt_key(example): example.meta for example in reversed(_load_project_prompts(engine))}
    items = []
    for record in answers.records if answers else ():
        texts = [response.text.strip() or NO_ANSWER for response in record.responses]
        truncated = [number for number, response in enumerate(record.responses) if not response.finished]
        key = formats.prompt_key(record)
        meta = {"record": record.id, "cut": truncated, **origins.get(key, {})}
        was_deleted = key not in origins and not options.prompts
        if texts[0] != texts[1] and not was_deleted:
            items.append(Item(to_stored_prompt(record), [(texts[0], candidate.name), (texts[1], live.name)], meta))
    if not items:
        return None
    random.shuffle(items)
    extend_task(engine, _task_name(candidate), "pair", items, options={"comments": True}, source=candidate.name)
    return _find_task(engine, candidate)


def _count_votes(engine: Engine, candidate: DeployedModel, tests: int) -> Verdict | None:
    """Return the annotators' verdict on the candidate, or None before the first vote."""
    outcomes = []
    length_gaps = []
    questions = []
    for vote in load_valid_annotations(engine, _task_name(candidate))[0]:
        if vote.is_verdict or candidate.name not in vote.models:
            continue
        side = vote.models.index(candidate.name)
        for _, _, outcome in iter_pairwise_outcomes(vote.kind, vote.value):
            outcomes.append(1 - outcome if side else outcome)
            length_gaps.append(len(vote.texts[side]) - len(vote.texts[1 - side]))
            questions.append(vote.item_id)
    return decide_verdict(outcomes, length_gaps, questions, pairs=tests) if outcomes else None
