"""One round of learning in production: train a candidate on the new feedback unless there is one, then judge it.

Every step can be repeated. A killed round resumes its training, answers and verdicts, and the live model changes only
in the last transaction.
"""

from __future__ import annotations

import fcntl
import json
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from itertools import count
from pathlib import Path

from sqlalchemy import Engine, select

from preftune.config.file import load_config
from preftune.config.run import RunConfig
from preftune.data import formats
from preftune.data.formats.identity import prompt_has_retrieved_context
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.feedback import deployments, images
from preftune.feedback.ab_test import describe_anonymous_ratings
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.copies import remember_runs_folder
from preftune.feedback.database import get_project_id, snapshot_database
from preftune.feedback.deployments import DeployedModel
from preftune.feedback.exchange_records import CAPPED_REASON, MIN_USER_CAP, build_exchange_records
from preftune.feedback.export import aggregate_annotations
from preftune.feedback.methods import (
    MethodSuggestion,
    choose_round_method,
    project_split_rule,
    split_held_out,
    suggest_imitation,
)
from preftune.feedback.new_items import MODEL_COMPARISON_PREFIX
from preftune.feedback.promotion import ComparisonOptions, judge_candidate, reopen_undecided_candidate
from preftune.feedback.retention import erase_pending_copies, expire_exchanges
from preftune.feedback.round_status import RoundStatus, set_round_status
from preftune.feedback.schema import exchanges
from preftune.language import plural, t
from preftune.methods import find_method
from preftune.runs.directory import FINAL
from preftune.utils.durable import write_atomically

PLAN_FILE = "round.json"
TRAINING_FILE = "training.jsonl"
HELD_OUT_FILE = "held-out.jsonl"
DEFAULT_MIN_FEEDBACK = 50
RESERVED_SETTINGS = ("model", "data", "eval_data", "output", "use", "resume", "restart")


class RoundRunningError(UserError):
    """Another process is running a round of this project."""


@dataclass(frozen=True)
class RoundPlan:
    """What a round trains on. It is written to the run's folder after the data, and fixes both for a resumed round."""

    project: str
    parent: int
    method: str
    settings: list[str]
    overrides: list[str]
    exchanges: list[int]
    judgements: list[int]
    feedback_until: float
    last_judgement: int
    notes: dict[str, int]
    base: str = ""
    """The model that is trained, if it is not the live one."""


@dataclass(frozen=True)
class NewFeedback:
    """The feedback that arrived after a model's round began."""

    records: list[Example]
    capped: int
    last_judgement: int


@dataclass(frozen=True)
class RoundProgress:
    """What a round would train on now, and whether that is enough."""

    feedback: NewFeedback
    suggestion: MethodSuggestion | None
    questions: int
    """The number of questions with usable feedback that no round with the same settings has tried."""
    wanted: int
    shortage: str
    """What is missing, or an empty string."""


def run_next_round(
    engine: Engine,
    runs: Path,
    comparison: ComparisonOptions,
    overrides: Sequence[str] = (),
    min_feedback: int = DEFAULT_MIN_FEEDBACK,
    base: str = "",
) -> RoundStatus:
    """Decide on the waiting candidate, or train a new one and decide on that. Store and return the outcome.

    `overrides` are training settings as `key=value`. `base` is the location of a model to train in place of the live
    one, on all liked answers.

    Raises UserError if there is neither a candidate nor a model to train, and RoundRunningError if a round is running.
    """
    _check_overrides(overrides)
    remember_runs_folder(engine, runs)
    expire_exchanges(engine)  # before the lock, which keeps the candidate's folder from being cleaned
    with _lock_rounds(engine, runs):
        deployment = deployments.get_deployment(engine)
        live = deployment.live
        if live is None:
            raise UserError("the project has no live model", fix="Name one: preftune feedback deploy MODEL")
        known = deployment.candidate or reopen_undecided_candidate(engine, live, comparison)
        candidate = known or _train_candidate(engine, runs.resolve(), live, overrides, min_feedback, base)
        if isinstance(candidate, RoundStatus):
            status = candidate
        else:
            status = judge_candidate(engine, live, _assign_folder(engine, runs, candidate), comparison)
        if warning := describe_anonymous_ratings(engine, since=live.details.get("feedback_until", 0.0)):
            status = replace(status, sentences=[*status.sentences, warning])
        set_round_status(engine, status)
    erase_pending_copies(engine)
    return status


def load_new_feedback(engine: Engine, model: DeployedModel | None) -> NewFeedback:
    """Load the end users' feedback and the annotations that are newer than those of this model's round."""
    details = model.details if model else {}
    records, unused = build_exchange_records(engine, details.get("feedback_until", 0.0))
    valid, _ = load_valid_annotations(engine)
    votes = [vote for vote in valid if not vote.task.startswith(MODEL_COMPARISON_PREFIX)]
    last_seen = details.get("last_judgement", 0)
    new_items = {vote.item_id for vote in votes if vote.id > last_seen}
    annotated, _ = aggregate_annotations([vote for vote in votes if vote.item_id in new_items])
    return NewFeedback([*annotated, *records], unused[CAPPED_REASON], max((vote.id for vote in valid), default=0))


def measure_round_progress(
    engine: Engine,
    live: DeployedModel,
    base: str = "",
    overrides: Sequence[str] = (),
    min_feedback: int = DEFAULT_MIN_FEEDBACK,
) -> RoundProgress:
    """Return the feedback for a round from the live model or from `base`, and how much of it is new."""
    suggest = suggest_imitation if base else choose_round_method
    feedback = load_new_feedback(engine, None if base else live)
    suggestion = suggest(feedback.records)
    # Without this, cron would retrain on a rejected round's data until chance favours a candidate.
    last_tried = next((one for one in deployments.list_models(engine) if _is_attempt(one, live, base, overrides)), None)
    untried = suggest(load_new_feedback(engine, last_tried).records) if last_tried else suggestion
    questions = len(untried.records) if untried else 0
    shortage = _describe_shortage(suggestion, questions, min_feedback)
    return RoundProgress(feedback, suggestion, questions, min_feedback, shortage)


def _is_attempt(model: DeployedModel, live: DeployedModel, base: str, overrides: Sequence[str]) -> bool:
    """Return whether a round trained this model from the same start and with the same settings."""
    details = model.details
    if "method" not in details or details.get("base", "") != base:
        return False
    # Earlier releases did not record the settings.
    has_same_settings = details.get("overrides", list(overrides)) == list(overrides)
    return has_same_settings and (bool(base) or model.baseline == live.id)


def _assign_folder(engine: Engine, runs: Path, candidate: DeployedModel) -> DeployedModel:
    """Give a candidate that no round trained a folder for its comparison."""
    if candidate.comparison_folder is not None:
        return candidate
    folder = runs.resolve() / f"candidate-{get_project_id(engine)[:8]}-{candidate.id}"
    return deployments.update_details(engine, candidate.id, folder=str(folder))


def _check_overrides(overrides: Sequence[str]) -> None:
    for word in overrides:
        key, separator, _ = word.partition("=")
        if not separator:
            raise UserError(t("{word!r} is no setting", word), where="--set", fix="Write key=value, such as lr=1e-5.")
        if key.strip() in RESERVED_SETTINGS:
            raise UserError(t("`{key}` is set by the round", key), where="--set", fix="Remove it.")


def _require_trainable(live: DeployedModel, base: str) -> None:
    if "://" in base:
        raise UserError("an endpoint cannot be trained", where="--base", fix="Give a run, a folder or a Hub id.")
    if live.is_endpoint and not base:
        fix = (
            "Train a model of your own on its feedback with `--base smollm2`, "
            "or compare another model or system prompt: preftune feedback candidate"
        )
        raise UserError("the live model is an endpoint, which cannot be trained", where=live.name, fix=fix)


@contextmanager
def _lock_rounds(engine: Engine, runs: Path) -> Iterator[None]:
    """Hold the lock that keeps two rounds of a project apart. The system releases it if the process is killed."""
    runs.mkdir(parents=True, exist_ok=True)
    with (runs / f".round-{get_project_id(engine)}.lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RoundRunningError("a round of this project is already running") from None
        yield


def _train_candidate(
    engine: Engine, runs: Path, live: DeployedModel, overrides: Sequence[str], min_feedback: int, base: str
) -> DeployedModel | RoundStatus:
    """Train and record a candidate, or return why there is not enough to train on."""
    _require_trainable(live, base)
    folder, plan = _find_round_folder(engine, runs)
    if plan is None or plan.base != base or not _can_resume(engine, plan, live, overrides):
        planned = _plan_round(engine, folder, live, overrides, min_feedback, base)
        if isinstance(planned, RoundStatus):
            return planned
        plan = planned
    from preftune.cli.train import train  # imports torch

    train([plan.method, *plan.settings])
    kept = ("method", "feedback_until", "last_judgement", "notes", "overrides", "base")
    return deployments.add_candidate(
        engine,
        str(folder / FINAL),
        folder.name,
        parent=live.id,
        exchange_ids=set(plan.exchanges),
        judgement_ids=set(plan.judgements),
        details={name: getattr(plan, name) for name in kept},
        base=base,
    )


def _find_round_folder(engine: Engine, runs: Path) -> tuple[Path, RoundPlan | None]:
    """Return the folder and plan of this project's unfinished round, or else an unused folder."""
    models = deployments.list_models(engine)
    names = {model.name for model in models}
    locations = {model.location for model in models}
    for number in count(1):
        folder = runs / f"round-{number}"
        if folder.name in names or str(folder / FINAL) in locations:
            continue
        if not folder.exists():
            break
        if (folder / PLAN_FILE).is_file():
            plan = RoundPlan(**json.loads((folder / PLAN_FILE).read_bytes()))
            if plan.project == get_project_id(engine):
                return folder, plan
    return folder, None


def _can_resume(engine: Engine, plan: RoundPlan, live: DeployedModel, overrides: Sequence[str]) -> bool:
    """Return whether an interrupted round is still wanted: same model, same settings, and no feedback withdrawn."""
    is_kept = exchanges.c.review.is_distinct_from("discarded")
    with engine.connect() as connection:
        kept = set(connection.scalars(select(exchanges.c.id).where(is_kept)))
    return plan.parent == live.id and plan.overrides == list(overrides) and kept.issuperset(plan.exchanges)


def _plan_round(
    engine: Engine, folder: Path, live: DeployedModel, overrides: Sequence[str], min_feedback: int, base: str
) -> RoundPlan | RoundStatus:
    """Write a round's data and plan to its folder, or return why there is not enough to train on."""
    started = time.time()  # before the snapshot, so that feedback that arrives meanwhile is new in the next round
    progress = measure_round_progress(snapshot_database(engine), live, base, overrides, min_feedback)
    feedback, suggestion = progress.feedback, progress.suggestion
    if progress.shortage or suggestion is None:
        sentences = [progress.shortage, describe_cap(feedback.capped)]
        if base:
            sentences.append(t("Only answers that people liked or corrected count."))
        return RoundStatus("no_feedback", [*filter(None, sentences)])
    training, held_out = split_held_out(suggestion.records, project_split_rule(engine))
    paths = {"model": base or live.location, "data": folder / TRAINING_FILE, "eval_data": folder / HELD_OUT_FILE}
    settings = {name: json.dumps(str(path)) for name, path in (paths | {"output": folder}).items()}
    settings |= suggestion.settings | {"ability_test": "false"}  # the forgetting check runs when it is needed
    if any(prompt_has_retrieved_context(record.prompt) for record in suggestion.records):
        settings["data.system"] = "join"
    settings |= dict(word.split("=", 1) for word in overrides)
    plan = RoundPlan(
        project=get_project_id(engine),
        parent=live.id,
        method=suggestion.method,
        settings=[f"{name}={value}" for name, value in settings.items()],
        overrides=list(overrides),
        exchanges=sorted({number for record in training for number in record.meta.get("exchanges", ())}),
        judgements=sorted({number for record in training for number in record.meta["judgements"]}),
        feedback_until=started,
        last_judgement=feedback.last_judgement,
        notes={"records": len(training), "capped": feedback.capped},
        base=base,
    )
    _load_plan_config(plan)  # a wrong setting is reported before anything is written
    _write_round(engine, folder, plan, training, held_out)
    return plan


def describe_cap(capped: int) -> str:
    """Say how much feedback the cap per user removes, or return an empty string."""
    if not capped:
        return ""
    return plural(
        "{n} more rating does not count: one user counts at most twice as much as the median user, or {least} times.",
        "{n} more ratings do not count: one user counts at most twice as much as the median user, or {least} times.",
        capped,
        MIN_USER_CAP,
    )


def _describe_shortage(suggestion: MethodSuggestion | None, new: int, wanted: int) -> str:
    """Say what feedback is missing for a round, or return an empty string."""
    if new < wanted or suggestion is None:
        return t(
            "Nothing was trained: there is new feedback on {n} questions, and a round needs {wanted}.", new, wanted
        )
    if suggestion.lacks_a_label:
        return t("Nothing was trained: a round needs both thumbs up and thumbs down.")
    prompts = len(set(map(formats.prompt_key, suggestion.records)))
    if prompts < 5:
        return plural(
            "Nothing was trained: all new feedback is about {n} question.",
            "Nothing was trained: all new feedback is about {n} questions.",
            prompts,
        )
    return ""


def _load_plan_config(plan: RoundPlan) -> RunConfig:
    config: RunConfig = load_config(find_method(plan.method).config, None, plan.settings)
    return config


def _write_round(
    engine: Engine, folder: Path, plan: RoundPlan, training: Sequence[Example], held_out: Sequence[Example]
) -> None:
    """Write the folder under another name and rename it, so that a round's folder is always complete."""
    partial = folder.with_name(f".{folder.name}-{plan.project}")
    shutil.rmtree(partial, ignore_errors=True)
    if folder.exists():  # an interrupted round of this project that is no longer wanted
        folder.rename(partial)
        shutil.rmtree(partial)
    partial.mkdir()
    formats.write(training, partial / TRAINING_FILE)
    formats.write(held_out, partial / HELD_OUT_FILE)
    images.export_images(engine, [*training, *held_out], partial)
    write_atomically(partial / PLAN_FILE, json.dumps(asdict(plan)).encode())
    partial.rename(folder)
