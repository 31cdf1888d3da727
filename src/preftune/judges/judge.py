"""Judges (reward sources) map records to scores. This module loads, combines and calls them, and scores whole files."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from preftune.config.judge import JudgeConfig, PartConfig
from preftune.data.formats.trajectories import render_response_text, render_with_calls
from preftune.data.formats.turns import list_prompt_images
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.judges.classifier import DecoderRewardJudge, EncoderRewardJudge
from preftune.judges.completion import summarize_incomplete_replies
from preftune.judges.endpoint import EndpointJudge
from preftune.judges.functions import TrlRewardFunction, find_column_names
from preftune.judges.instructions.reward import InstructionReward
from preftune.judges.principles.scoring import PrincipleJudge, open_principle_judges
from preftune.judges.programs import CheckedTests
from preftune.judges.reward_server import RewardServer
from preftune.judges.rules import RULES, bind_rule, is_rule
from preftune.language import t
from preftune.models import load
from preftune.models.scoring import Scoring
from preftune.models.values import Values
from preftune.runs.manifest import without_secrets
from preftune.sampling.journal import Journal

Judge = Callable[[Sequence[Example]], Sequence[Sequence[float | None] | np.ndarray]]
"""Records -> N scores per record. None means that a response cannot be scored; `call_judge` turns it into NaN."""

SCORING_CHUNK_SIZE = 32
"""Records scored at once. Their scores are lost if the process is killed, but API replies are saved one by one."""


@dataclass(frozen=True)
class CombinedJudge:
    """Several judges by name, whose scores are combined into one."""

    judges: Mapping[str, Judge]
    scoring: Scoring

    def each(self, examples: Sequence[Example]) -> list[dict[str, np.ndarray]]:
        """Return each record's scores by part."""
        part_scores = {name: call_judge(judge, examples, name) for name, judge in self.judges.items()}
        by_record = []
        for index in range(len(examples)):
            by_record.append({name: scores[index] for name, scores in part_scores.items()})
        return by_record

    def combine(self, part_scores: Mapping[str, np.ndarray]) -> np.ndarray:
        """Return the [N] weighted sum over the parts that gave a score, or NaN (see `unscorable_mask`)."""
        stacked = torch.from_numpy(np.stack([part_scores[name] for name in self.scoring.attributes], axis=-1))
        known = stacked.nan_to_num()
        combined: np.ndarray = self.scoring.combine(known if self.scoring.heads > 1 else known[..., 0]).numpy()
        required = () if self.scoring.safety is None else self.scoring.attributes
        weights = dict(zip(self.scoring.attributes, self.scoring.weights, strict=False))
        return np.where(unscorable_mask(part_scores, weights, required), np.nan, combined)

    def __call__(self, examples: Sequence[Example]) -> list[list[float | None]]:
        """Return the combined score of every response."""
        return [_nan_to_none(self.combine(part_scores)) for part_scores in self.each(examples)]


def unscorable_mask(
    part_scores: Mapping[str, np.ndarray], weights: Mapping[str, float], needed: Collection[str] = ()
) -> np.ndarray:
    """Mark the responses without a combined score: a `needed` part has none, or no other weighted part has one.

    `part_scores` holds one array per part, with NaN for unknown scores. Parts missing from `weights` have weight 1.
    """
    unknown = {name: np.isnan(values) for name, values in part_scores.items()}
    lacking = [unknown[name] for name in needed]
    optional = [mask for name, mask in unknown.items() if name not in needed and weights.get(name, 1.0) != 0]
    if optional:
        lacking.append(np.all(optional, axis=0))
    return np.any(lacking, axis=0)


def _nan_to_none(scores: np.ndarray) -> list[float | None]:
    """Convert scores for JSON, with None instead of NaN."""
    return [None if math.isnan(score) else score for score in scores.tolist()]


@dataclass
class LoadedJudge:
    """A loaded judge. `facts` is its fingerprint: all that its scores depend on, to recognise resumable scoring."""

    judge: Judge
    facts: dict[str, Any]
    notices: list[str] = field(default_factory=list)

    @property
    def unscored(self) -> str:
        """Why API judges gave no score, as in `3 filtered by the provider, 1 empty`."""
        return summarize_incomplete_replies(
            why for endpoint in list_endpoint_judges(self.judge) for why in endpoint.unscored
        )

    @property
    def truncated(self) -> int:
        """The number of responses whose end an encoder has not read."""
        encoders = [part for part in list_judge_parts(self.judge) if isinstance(part, EncoderRewardJudge)]
        return max((encoder.truncated for encoder in encoders), default=0)


def list_judge_parts(judge: Judge) -> list[Judge]:
    """Return the parts of a combined judge, or a list with the judge itself."""
    return [*judge.judges.values()] if isinstance(judge, CombinedJudge) else [judge]


def list_reward_functions(judge: Judge) -> list[TrlRewardFunction]:
    """Return the TRL-style reward functions among the parts of a judge."""
    return [part for part in list_judge_parts(judge) if isinstance(part, TrlRewardFunction)]


def list_endpoint_judges(judge: Judge) -> list[EndpointJudge]:
    """Return the API judges among the parts of a judge."""
    return [part for part in list_judge_parts(judge) if isinstance(part, EndpointJudge)]


def check_records(judge: Judge, examples: Sequence[Example]) -> None:
    """Raise `UserError` for a record that the judge cannot use, before any response is sampled or scored."""
    for part in list_judge_parts(judge):
        if isinstance(part, CheckedTests | InstructionReward):
            part.check(examples)


def open_judge(
    config: JudgeConfig,
    *,
    compute: torch.dtype,
    device: torch.device,
    max_length: int = 2048,
    tokens_per_microbatch: int = 4096,
    any_length: bool = False,
    legacy: bool = False,
) -> LoadedJudge:
    """Load the judge of a config. Raises `UserError` if a rule or a model cannot be used.

    A reward model rejects records longer than `max_length`. Training passes `any_length` to allow them: the reward
    model may need more tokens for a response than the policy did, which must not end the run.
    `legacy` is for resumed runs of earlier releases: see `EncoderRewardJudge`.
    """
    sizes = {"max_length": max_length, "tokens_per_microbatch": tokens_per_microbatch, "any_length": any_length}
    if config.principles is not None:
        return _open_principles_judge(Path(config.principles), str(config.principles_model), compute)
    open_part = partial(
        _open_single_judge, model_options={"compute": compute, "device": device, **sizes}, legacy=legacy
    )
    if not config.parts:
        return open_part(config)
    parts = {name: open_part(part) for name, part in config.parts.items()}
    weights: tuple[float, ...] = ()
    if not config.safety:
        weights = tuple(config.weights.get(name, 1.0) for name in parts)
    scoring = Scoring(tuple(parts), weights, safety=config.safety, threshold=config.safety_threshold)
    facts = {name: part.facts for name, part in parts.items()} | {"scoring": scoring.to_config()}
    notices = [notice for part in parts.values() for notice in part.notices]
    return LoadedJudge(CombinedJudge({name: part.judge for name, part in parts.items()}, scoring), facts, notices)


def _open_principles_judge(file: Path, model: str, compute: torch.dtype) -> LoadedJudge:
    """Load a judge with one part per principle. The score is the mean probability that a response follows them."""
    judges, facts = open_principle_judges(file, model, "bf16" if compute == torch.bfloat16 else "fp32")
    return LoadedJudge(CombinedJudge(judges, Scoring(tuple(judges), (1 / len(judges),) * len(judges))), facts)


def _open_single_judge(part: PartConfig, model_options: Mapping[str, Any], legacy: bool) -> LoadedJudge:
    """Load a single judge. `model_options` apply if it is a reward model."""
    if part.endpoint is not None:
        endpoint = EndpointJudge(part.endpoint)
        return LoadedJudge(endpoint, endpoint.facts)
    assert part.use is not None
    if "://" in part.use:
        if part.options.keys() - {"template"}:
            raise UserError("a reward server has the option `template` only", where="judge.options")
        server = RewardServer(part.use, **part.options)
        return LoadedJudge(server, server.facts)
    if is_rule(part.use):
        rule = bind_rule(part.use, part.options)
        facts: dict[str, Any] = {"rule": part.use, "options": part.options, "code": rule.code}
        if part.use == "passes_tests":
            return LoadedJudge(CheckedTests(rule.judge, part.options), without_secrets(facts))
        return LoadedJudge(rule.judge, without_secrets(facts))
    if part.options:
        raise UserError("`options` are for rules, but this is a model", where=part.use, fix="Remove `options`.")
    source = load.locate_model(part.use)
    model: EncoderRewardJudge | DecoderRewardJudge
    if load.is_bidirectional_encoder(source):
        model = EncoderRewardJudge(source, label=part.label, legacy=legacy, **model_options)
        notices = []
    else:
        model = DecoderRewardJudge(part.use, label=part.label, legacy=legacy, **model_options)
        notices = model.model.backbone.notices
    facts = {
        "model": model.fingerprint,
        "max_length": model_options["max_length"],
        "precision": str(model_options["compute"]),
    }
    if part.label:
        facts["label"] = part.label
    return LoadedJudge(model, facts, notices)


def call_judge(judge: Judge, examples: Sequence[Example], name: str = "the judge") -> Values:
    """Call a judge and return one [N] array per record, with NaN for responses that cannot be scored.

    Raises `UserError` if the judge fails or returns anything but N finite numbers or None.
    """
    if not getattr(judge, "sees_images", True):
        for example in examples:
            if list_prompt_images(example.prompt):
                what = t("{name} reads text alone, and the prompts have images", name)
                fix = "Use a reward model that reads images, a model behind an API, or a function."
                raise UserError(what, where=example.where, fix=fix)
    where = examples[0].where if examples else ""
    try:
        returned = list(judge(examples))
    except UserError:
        raise
    except Exception as error:  # a user's function may raise anything
        raise UserError(t("{name} fails: {kind}: {error}", name, type(error).__name__, error), where=where) from error
    if len(returned) != len(examples):
        what = t("{name} returned scores for {given} records instead of {asked}", name, len(returned), len(examples))
        raise UserError(what, where=where)
    return [_validate_scores(given, example, name) for example, given in zip(examples, returned, strict=True)]


def _validate_scores(given: Sequence[float | None] | np.ndarray, example: Example, name: str) -> np.ndarray:
    """Convert what the judge `name` returned for one record to an [N] array."""
    try:
        scores = np.asarray(given, dtype=np.float64)
    except (TypeError, ValueError):
        what = t("{name} returned something else than numbers: {given!r:.80}", name, given)
        raise UserError(what, where=example.where) from None
    if scores.shape != (len(example.responses),):
        what = t("{name} returned {given} scores for {n} responses", name, scores.size, len(example.responses))
        raise UserError(what, where=example.where, fix="It must return one number for each response, in order.")
    invalid = np.flatnonzero(~np.isfinite(scores) & [value is not None for value in given])
    if len(invalid):
        index = int(invalid[0])
        what = t("{name} returned the score {score} for response {number}", name, scores[index], index + 1)
        raise UserError(what, where=example.where)
    return scores


def score_records(
    examples: Sequence[Example],
    judge: Judge,
    journal: Journal,
    attribute: str | None = None,
    *,
    on_done: Callable[[int], None] = lambda done: None,
    should_stop: Callable[[], bool] = lambda: False,
) -> list[Example] | None:
    """Return the records with the judge's scores, or None if `should_stop` interrupted. Journalled scores are reused.

    New scores replace old ones, or are added under the name `attribute`. A response's `meta` gets the scores of a
    judge's parts under `scores`, and a process reward model's step scores under `step_scores`.
    """
    missing = [i for i in range(len(examples)) if str(i) not in journal.done]
    check_records(judge, [examples[i] for i in missing])
    on_done(len(examples) - len(missing))
    api_judges = list_endpoint_judges(judge)
    for function in list_reward_functions(judge):
        function.columns |= find_column_names(examples)
    chunk = max([SCORING_CHUNK_SIZE, *(4 * endpoint.config.parallel for endpoint in api_judges)])
    chunk = min([chunk, *(part.at_once for part in list_judge_parts(judge) if isinstance(part, PrincipleJudge))])
    with ExitStack() as saving:
        for endpoint in api_judges:
            saving.enter_context(endpoint.saving(journal))
        for start in range(0, len(missing), chunk):
            part = missing[start : start + chunk]
            records = [examples[i] for i in part]
            if should_stop() or any(endpoint.ask(records, should_stop) is None for endpoint in api_judges):
                return None
            _score_chunk(part, records, judge, journal)
            on_done(len(journal.done))
    return [_apply_scores(example, journal.done[str(i)][0], attribute) for i, example in enumerate(examples)]


def _score_chunk(indices: Sequence[int], examples: Sequence[Example], judge: Judge, journal: Journal) -> None:
    """Score records and write them to the journal. If one fails, bisect so that those before it are still saved."""
    try:
        by_part = steps = None
        if isinstance(judge, CombinedJudge):
            by_part = judge.each(examples)
            scores: Sequence[np.ndarray] = [judge.combine(part_scores) for part_scores in by_part]
        elif isinstance(judge, DecoderRewardJudge) and judge.per:
            steps = judge.steps(examples)
            scores = judge.aggregate_steps(steps)
        else:
            scores = call_judge(judge, examples)
    except UserError as error:
        if len(examples) == 1 or error.where not in {example.where for example in examples}:
            raise  # the judge itself fails, not one record
        half = len(examples) // 2
        _score_chunk(indices[:half], examples[:half], judge, journal)
        _score_chunk(indices[half:], examples[half:], judge, journal)
        return
    for position, index in enumerate(indices):
        entry: dict[str, Any] = {"prompt": str(index), "number": 0, "scores": _nan_to_none(scores[position])}
        if by_part:
            entry["parts"] = {name: _nan_to_none(values) for name, values in by_part[position].items()}
        if steps:
            entry["steps"] = [values.tolist() for values in steps[position]]
        journal.add(entry)


def _apply_scores(example: Example, scored: Mapping[str, Any], attribute: str | None) -> Example:
    """Return the record with the scores of a journal entry."""
    responses = []
    for n, (response, value) in enumerate(zip(example.responses, scored["scores"], strict=True)):
        meta = dict(response.meta)
        if "parts" in scored:
            meta["scores"] = {name: values[n] for name, values in scored["parts"].items()}
        if "steps" in scored:
            meta["step_scores"] = scored["steps"][n]
        responses.append(replace(response, score=_merge_score(response.score, attribute, value), meta=meta))
    return replace(example, responses=tuple(responses))


def _merge_score(score: object, attribute: str | None, value: float | None) -> float | dict[str, float] | None:
    """Return the new score, or all scores by attribute. Returns None if there is no score."""
    if attribute is None:
        return value
    scores: dict[str, Any] = {}
    if isinstance(score, Mapping):
        scores = dict(score)
    elif score is not None:
        scores = {"overall": score}
    scores.pop(attribute, None)
    if value is not None:
        scores[attribute] = value
    return scores or None


def count_unscored(examples: Sequence[Example], attribute: str | None = None) -> int:
    """Count the responses without a score, or without a score for this attribute."""
    count = 0
    for example in examples:
        for response in example.responses:
            value = response.score
            if isinstance(value, Mapping) and attribute is not None:
                value = value.get(attribute)
            if value is None:
                count += 1
    return count


def get_judge_input_hashes(facts: Mapping[str, Any], name: str) -> dict[str, str]:
    """Return the hashes of a judge's weights or custom code, which must match when a run is resumed.

    The keys are settings such as `judge.use` or `judge.parts.a.use`.
    The judge's settings are in the run's config, and built-in rules belong to Preftune.
    """
    if isinstance(facts.get("rule"), str):  # and not a part of that name
        if facts["rule"] in RULES:
            return {}
        return {f"{name}.use": facts["code"]}
    if isinstance(facts.get("precision"), str):
        return {f"{name}.use": facts["model"]}
    if isinstance(facts.get("principles"), str):
        return {f"{name}.principles": facts["principles"]}
    hashes: dict[str, str] = {}
    for part, part_facts in facts.items():
        if part != "scoring" and isinstance(part_facts, Mapping):
            hashes |= get_judge_input_hashes(part_facts, f"{name}.parts.{part}")
    return hashes


def build_score_journal_header(examples: Sequence[Example], opened: LoadedJudge) -> dict[str, Any]:
    """Return the first line of a score journal, which identifies the records and the judge."""
    texts = []
    for example in examples:
        texts.append([_prompt_to_json(example), [render_response_text(response) for response in example.responses]])
    facts = {"scores": 1, "records": _hash_json(texts), "judge": json.loads(json.dumps(opened.facts))}
    if any("rule" in part for part in (opened.facts, *opened.facts.values()) if isinstance(part, Mapping)):
        # Rules also read reference answers and other columns.
        facts["columns"] = _hash_json([[example.reference_answer, example.meta] for example in examples])
    return facts


def _hash_json(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, ensure_ascii=True, default=str).encode()).hexdigest()


def _prompt_to_json(example: Example) -> Any:
    if isinstance(example.prompt, str):
        return example.prompt
    return [[turn.role, render_with_calls(turn)] for turn in example.prompt]
