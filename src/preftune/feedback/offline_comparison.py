"""Compare a candidate with the live model on held-out prompts: by a judge, or by annotators who vote blind."""

from __future__ import annotations

import json
import math
import random
from collections import Counter
from collections.abc import Sequence, Set
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sqlalchemy import Engine, select

from preftune.data import formats
from preftune.data.formats.identity import hash_json
from preftune.data.formats.native import to_native_row
from preftune.data.held_out import read_trained_on
from preftune.data.records import Example
from preftune.evaluation.verdict import CONFIDENCE_LEVEL, Verdict, decide_verdict
from preftune.feedback import deployments
from preftune.feedback.annotation_rows import load_valid_annotations
from preftune.feedback.deployed_answers import sample_deployed_answers
from preftune.feedback.deployments import COMPARISON_FOLDER as COMPARISON_FOLDER
from preftune.feedback.deployments import DeployedModel
from preftune.feedback.exchange_records import cap_per_user, has_text_prompt
from preftune.feedback.exchanges import row_to_exchange
from preftune.feedback.images import from_stored_prompt, to_stored_prompt
from preftune.feedback.kinds import iter_pairwise_outcomes
from preftune.feedback.masking import mask_turns
from preftune.feedback.new_items import MODEL_COMPARISON_PREFIX, NO_ANSWER, Item
from preftune.feedback.progress import TaskProgress, get_task_progress
from preftune.feedback.retention import EXCHANGE_KEY
from preftune.feedback.round_status import Advice
from preftune.feedback.schema import exchanges, items
from preftune.feedback.system_prompts import get_system_prompt, replace_system_prompt
from preftune.feedback.tasks import extend_task
from preftune.language import t
from preftune.utils.durable import write_atomically

if TYPE_CHECKING:
    from preftune.api.compare import ModelAnswers

PROMPTS_FILE = "prompts.jsonl"
MAX_RECENT_EXCHANGES = 20_000
"""Held-out prompts and sampling settings are taken from this many of the newest exchanges."""
DEFAULT_SAMPLING = {"temperature": 0.0, "max_new_tokens": 256}
"""For settings that no recorded request has."""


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
    max_days: float | None = None
    """None keeps the candidate's earlier value, which is 14 at first."""
    temperature: float | None = None
    max_new_tokens: int | None = None
    """For both, None keeps the candidate's earlier value, which is that of most users' requests at first."""


def choose_sampling(engine: Engine, candidate: DeployedModel, options: ComparisonOptions) -> dict[str, Any]:
    """Return the comparison's sampling settings. They stay with the candidate, so that its answers are sampled once."""
    stored = candidate.details.get("sampling")
    sampling = dict(stored or DEFAULT_SAMPLING | _find_common_sampling(engine))
    if options.temperature is not None:
        sampling["temperature"] = options.temperature
    if options.max_new_tokens is not None:
        sampling["max_new_tokens"] = options.max_new_tokens
    if sampling != stored:
        deployments.update_details(engine, candidate.id, sampling=sampling)
    return sampling


def _find_common_sampling(engine: Engine) -> dict[str, Any]:
    """Return the sampling settings of most users' recent requests. All anonymous requests count as one user."""
    newest = select(exchanges.c.end_user, exchanges.c.sampling).order_by(exchanges.c.id.desc())
    with engine.connect() as connection:
        rows = connection.execute(newest.limit(MAX_RECENT_EXCHANGES)).all()
    requests = [(user, json.dumps(sampling, sort_keys=True)) for user, sampling in rows if sampling]
    requests_by_user = Counter(user for user, _ in requests)
    weights: dict[str, float] = {}
    for user, sampling in requests:
        weights[sampling] = weights.get(sampling, 0.0) + 1 / requests_by_user[user]
    return dict(json.loads(max(weights, key=weights.__getitem__, default="{}")))


def select_held_out_prompts(
    engine: Engine, candidate: DeployedModel, options: ComparisonOptions, taken: Set[str] = frozenset()
) -> list[Example]:
    """Return distinct prompts that neither the candidate nor the live model was trained on, newest first.

    `taken` has the keys of prompts that are already in the comparison. They count towards the limit.
    """
    if options.prompts:
        pool = list(formats.read_prompts(list(options.prompts)).examples)
    else:
        pool = _load_project_prompts(engine)
    models = filter(None, (candidate, deployments.get_deployment(engine).live))
    trained = [read_trained_on(Path(model.location)) for model in models if not model.is_endpoint]
    by_key: dict[str, Example] = {}
    for example in pool:
        if len(taken) + len(by_key) >= options.limit:
            break
        key = formats.prompt_key(example)
        was_seen = any(example in seen or seen.has_variant_of(example) for seen in trained if seen is not None)
        if key not in taken and not was_seen:
            by_key.setdefault(key, example)
    return list(by_key.values())


def _load_project_prompts(engine: Engine) -> list[Example]:
    """Return the prompts of the logged exchanges, rated or not, followed by those of the annotated items.

    They are without the system prompts of deployed models, because each model of a comparison gets its own.
    """
    is_kept = exchanges.c.review.is_distinct_from("discarded")
    newest = select(exchanges).where(is_kept).order_by(exchanges.c.id.desc()).limit(MAX_RECENT_EXCHANGES)
    with engine.connect() as connection:
        logged = [row_to_exchange(row) for row in connection.execute(newest)]
    prompts = [
        Example(from_stored_prompt(mask_turns(exchange.messages)), (), meta={EXCHANGE_KEY: exchange.id})
        for exchange in cap_per_user(list(filter(has_text_prompt, logged)))
    ]
    for vote in reversed(load_valid_annotations(engine)[0]):
        if not vote.task.startswith(MODEL_COMPARISON_PREFIX):
            prompts.append(Example(from_stored_prompt(vote.item.prompt), ()))
    deployed = {model.system_prompt for model in deployments.list_models(engine) if model.system_prompt}
    return [replace_system_prompt(one, "") if get_system_prompt(one) in deployed else one for one in prompts]


def _locate_prompts(candidate: DeployedModel, options: ComparisonOptions) -> Path:
    folder = _comparison_folder(candidate)
    of_earlier_release = folder / f"{hash_json([list(options.prompts), options.limit])[:8]}-{PROMPTS_FILE}"
    file = folder / f"{hash_json(list(options.prompts))[:8]}-{PROMPTS_FILE}"
    if of_earlier_release.exists() and not file.exists():
        of_earlier_release.rename(file)
    return file


def _read_prompts(file: Path) -> list[Example]:
    return list(formats.read_prompts(str(file)).examples) if file.exists() else []


def _extend_prompts(engine: Engine, candidate: DeployedModel, options: ComparisonOptions) -> Path | None:
    """Fill the comparison's prompts up to the limit, and return their file, or None if there are none.

    Prompts are only ever added, so a repeated round reuses its answers and cannot shop for a verdict.
    """
    file = _locate_prompts(candidate, options)
    known = _read_prompts(file)
    if len(known) >= options.limit:
        return file
    new = select_held_out_prompts(engine, candidate, options, set(map(formats.prompt_key, known)))
    if new:
        file.parent.mkdir(parents=True, exist_ok=True)
        rows = [{"prompt": to_native_row(example)["prompt"]} for example in [*known, *new]]
        write_atomically(file, "\n".join(map(json.dumps, rows)).encode())
    return file if file.exists() else None


def sample_answers(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions, sampling: dict[str, Any]
) -> ModelAnswers | None:
    """Let both models answer the held-out prompts, the candidate first. Return None if there are no such prompts."""
    file = _extend_prompts(engine, candidate, options)
    if file is None:
        return None
    from preftune.api.compare import collect_answers  # imports torch

    models = (candidate, live)
    if candidate.is_added or any(model.system_prompt or model.is_endpoint for model in models):
        prompts = _read_prompts(file)
        answer_files = [sample_deployed_answers(model, prompts, file.parent, sampling) for model in models]
        return collect_answers(answer_files, str(file), output=file.parent)
    others = {name: value for name, value in sampling.items() if name not in DEFAULT_SAMPLING}
    return collect_answers(
        [candidate.location, live.location],
        str(file),
        output=file.parent,
        temperature=sampling["temperature"],
        max_new_tokens=sampling["max_new_tokens"],
        sampling=others,
    )


def _comparison_folder(candidate: DeployedModel) -> Path:
    folder = candidate.comparison_folder
    assert folder is not None, "the round gives each candidate a folder"
    return folder


def ask_judge(answers: ModelAnswers, candidate: DeployedModel, judge: str, tests: int) -> Verdict:
    """Return the judge's verdict on the candidate, as one of this many `tests`."""
    from preftune.api.compare import judge_answers

    level = 1 - (1 - CONFIDENCE_LEVEL) / tests
    folder = _comparison_folder(candidate)
    judged = judge_answers(answers, judge, folder, question=None, max_length=4096, precision="auto", level=level)
    return judged[answers.names[0], answers.names[1]].verdict


def _task_name(candidate: DeployedModel) -> str:
    return f"{MODEL_COMPARISON_PREFIX}{candidate.name})"


def find_blind_task(engine: Engine, candidate: DeployedModel) -> TaskProgress | None:
    """Return the task in which annotators compare the candidate with the live model, if there is one."""
    return next((task for task in get_task_progress(engine) if task.name == _task_name(candidate)), None)


def extend_blind_task(
    engine: Engine, live: DeployedModel, candidate: DeployedModel, options: ComparisonOptions, answers: ModelAnswers
) -> None:
    """Give annotators the held-out prompts that the two models answer differently, each of them once."""
    asked = _load_asked_prompts(engine, candidate)
    origins = {formats.prompt_key(example): example.meta for example in reversed(_load_project_prompts(engine))}
    new_items = []
    for record in answers.records:
        texts = [response.text.strip() or NO_ANSWER for response in record.responses]
        truncated = [number for number, response in enumerate(record.responses) if not response.finished]
        key = formats.prompt_key(record)
        meta = {"record": record.id, "cut": truncated, **origins.get(key, {})}
        was_deleted = key not in origins and not options.prompts
        if texts[0] != texts[1] and not was_deleted and key not in asked:
            responses = [(texts[0], candidate.name), (texts[1], live.name)]
            new_items.append(Item(to_stored_prompt(record), responses, meta))
    if not new_items:
        return
    random.shuffle(new_items)
    settings = None if asked else {"comments": True}
    extend_task(engine, _task_name(candidate), "pair", new_items, options=settings, source=candidate.name)


def _load_asked_prompts(engine: Engine, candidate: DeployedModel) -> set[str]:
    task = find_blind_task(engine, candidate)
    if task is None:
        return set()
    with engine.connect() as connection:
        prompts = connection.scalars(select(items.c.prompt).where(items.c.task == task.id))
        return {formats.prompt_key(Example(from_stored_prompt(prompt), ())) for prompt in prompts}


def count_votes(engine: Engine, candidate: DeployedModel, tests: int) -> Verdict | None:
    """Return the annotators' verdict on the candidate as one of this many `tests`, or None before the first vote."""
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


def advise_more_prompts(
    engine: Engine, candidate: DeployedModel, options: ComparisonOptions, verdict: Verdict, votes_left: int
) -> Advice:
    """Say which options add the comparisons that an open verdict needs. Empty if it has enough of them."""
    missing = (verdict.needed or 0) - votes_left
    if missing <= 0:
        return Advice()
    known = set(map(formats.prompt_key, _read_prompts(_locate_prompts(candidate, options))))
    # A prompt that both models answer alike gives annotators nothing to compare.
    prompts_per_comparison = max(1.0, len(known) / (verdict.share.clusters + votes_left))
    limit = len(known) + math.ceil(missing * prompts_per_comparison)
    larger = ComparisonOptions(prompts=options.prompts, limit=limit)
    available = len(known) + len(select_held_out_prompts(engine, candidate, larger, known))
    if available < limit:
        text = (
            "That takes {n} held-out prompts, and there are only {available}. Give more: `--prompts FILE --limit {n}`."
        )
        return Advice([t(text, limit, available)])
    return Advice([t("To add them, start the round with `--limit {n}`.", limit)], ["--limit", str(limit)])
