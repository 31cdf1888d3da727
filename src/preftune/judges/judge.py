"""A judge is a function from records to scores. Open one from a config, call it, or score a whole file with it."""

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
from preftune.data.formats.turns import images_in
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.judges.classifier import Classifier, Encoder
from preftune.judges.completion import reasons_of
from preftune.judges.endpoint import Endpoint
from preftune.judges.functions import ListFunction, columns_of
from preftune.judges.principles.keeps import Keeps, open_principles
from preftune.judges.programs import CheckedTests
from preftune.judges.reward_server import RewardServer
from preftune.judges.rules import RULES, find, is_rule
from preftune.language import t
from preftune.models import load
from preftune.models.scoring import Scoring
from preftune.models.values import Values
from preftune.runs.manifest import without_secrets
from preftune.sampling.journal import Journal

Judge = Callable[[Sequence[Example]], Sequence[Sequence[float | None] | np.ndarray]]
"""Records -> N scores for each record. None: the response cannot be scored; `ask` turns it into NaN."""

CHUNK = 32
"""Records scored at once. Their scores are lost if the process is killed, but no reply of a model behind an API is."""


@dataclass(frozen=True)
class Parts:
    """Several judges by name, whose scores are combined into one."""

    judges: Mapping[str, Judge]
    scoring: Scoring

    def each(self, examples: Sequence[Example]) -> list[dict[str, np.ndarray]]:
        """The scores of each record by each part."""
        part_scores = {name: ask(judge, examples, name) for name, judge in self.judges.items()}
        return [{name: part_scores[name][i] for name in part_scores} for i in range(len(examples))]

    def combine(self, part_scores: Mapping[str, np.ndarray]) -> np.ndarray:
        """[N] combined scores: the sum over the parts that could score the response, or NaN (see `unscorable`)."""
        stacked = torch.from_numpy(np.stack([part_scores[name] for name in self.scoring.attributes], axis=-1))
        known = stacked.nan_to_num()
        combined: np.ndarray = self.scoring.combine(known if self.scoring.heads > 1 else known[..., 0]).numpy()
        both = () if self.scoring.safety is None else self.scoring.attributes
        weights = dict(zip(self.scoring.attributes, self.scoring.weights, strict=False))
        return np.where(unscorable(part_scores, weights, both), np.nan, combined)

    def __call__(self, examples: Sequence[Example]) -> list[list[float | None]]:
        """The combined score of every response."""
        return [_json(self.combine(one)) for one in self.each(examples)]


def unscorable(part_scores: Mapping[str, np.ndarray], weights: Mapping[str, float], needed: Collection[str] = ()) -> np.ndarray:
    """Which responses have no combined score: a `needed` part has none, or all other parts with a weight have none.

    `part_scores` holds one array for each part, with NaN for unknown scores. Parts without an entry in `weights` have weight 1.
    """
    unknown = {name: np.isnan(values) for name, values in part_scores.items()}
    added = [one for name, one in unknown.items() if name not in needed and weights.get(name, 1.0) != 0]
    lacking = [unknown[name] for name in needed] + ([np.all(added, axis=0)] if added else [])
    return np.any(lacking, axis=0)


def _json(scores: np.ndarray) -> list[float | None]:
    """Scores for JSON: None instead of NaN."""
    return [None if math.isnan(score) else score for score in scores.tolist()]


@dataclass
class Opened:
    """A judge that is ready. `facts` holds everything that its scores depend on, to recognise unfinished scores of the same judge."""

    judge: Judge
    facts: dict[str, Any]
    notices: list[str] = field(default_factory=list)

    @property
    def unscored(self) -> str:
        """Why models behind an API gave no score, as `3 filtered by the provider, 1 empty`."""
        return reasons_of(why for one in endpoints(self.judge) for why in one.unscored)


def parts_of(judge: Judge) -> list[Judge]:
    """The parts of a judge; one without parts is its only part."""
    return [*judge.judges.values()] if isinstance(judge, Parts) else [judge]


def functions(judge: Judge) -> list[ListFunction]:
    """The reward functions for TRL among the parts of a judge."""
    return [part for part in parts_of(judge) if isinstance(part, ListFunction)]


def endpoints(judge: Judge) -> list[Endpoint]:
    """The models behind an API among the parts of a judge."""
    return [part for part in parts_of(judge) if isinstance(part, Endpoint)]


def check_records(judge: Judge, examples: Sequence[Example]) -> None:
    """Raise UserError for a record that the judge cannot use, before any response is sampled or scored."""
    for part in parts_of(judge):
        if isinstance(part, CheckedTests):
            part.check(examples)


def open_judge(
    config: JudgeConfig,
    *,
    compute: torch.dtype,
    device: torch.device,
    max_length: int = 2048,
    tokens_per_microbatch: int = 4096,
    any_length: bool = False,
) -> Opened:
    """Open the judge of a config. Raises UserError if a rule or a model cannot be used.

    A reward model refuses records that are longer than `max_length`. In training `any_length` lets it read them: its tokens of a response
    may be more than the policy's, and the run must not end for that.
    """
    sizes = {"max_length": max_length, "tokens_per_microbatch": tokens_per_microbatch, "any_length": any_length}
    if config.principles is not None:
        return _principles(Path(config.principles), str(config.principles_model), compute)
    open_part = partial(_part, how={"compute": compute, "device": device, **sizes})
    if not config.parts:
        return open_part(config)
    parts = {name: open_part(part) for name, part in config.parts.items()}
    weights = () if config.safety else tuple(config.weights.get(name, 1.0) for name in parts)
    scoring = Scoring(tuple(parts), weights, safety=config.safety, threshold=config.safety_threshold)
    facts = {name: part.facts for name, part in parts.items()} | {"scoring": scoring.to_config()}
    notices = [notice for part in parts.values() for notice in part.notices]
    return Opened(Parts({name: part.judge for name, part in parts.items()}, scoring), facts, notices)


def _principles(file: Path, model: str, compute: torch.dtype) -> Opened:
    """A part for each principle; the score of a response is the mean probability that it keeps them."""
    judges, facts = open_principles(file, model, "bf16" if compute == torch.bfloat16 else "fp32")
    return Opened(Parts(judges, Scoring(tuple(judges), (1 / len(judges),) * len(judges))), facts)


def _part(part: PartConfig, how: Mapping[str, Any]) -> Opened:
    """One judge; `how` a reward model computes."""
    if part.endpoint is not None:
        endpoint = Endpoint(part.endpoint)
        return Opened(endpoint, endpoint.facts)
    assert part.use is not None
    if "://" in part.use:
        if part.options.keys() - {"template"}:
            raise UserError("a reward server has the option `template` only", where="judge.options")
        server = RewardServer(part.use, **part.options)
        return Opened(server, server.facts)
    if is_rule(part.use):
        rule = find(part.use, part.options)
        facts: dict[str, Any] = {"rule": part.use, "options": part.options, "code": rule.code}
        judge = CheckedTests(rule.judge, part.options) if part.use == "passes_tests" else rule.judge
        return Opened(judge, without_secrets(facts))
    if part.options:
        raise UserError("`options` are for rules, but this is a model", where=part.use, fix="Remove `options`.")
    source, how = load.locate(part.use), {**how, "label": part.label}
    model: Encoder | Classifier = Encoder(source, **how) if load.reads_both_ways(source) else Classifier(part.use, **how)
    facts = {"model": model.fingerprint, "max_length": how["max_length"], "precision": str(how["compute"])}
    if part.label:
        facts["label"] = part.label
    return Opened(model, facts, model.model.backbone.notices if isinstance(model, Classifier) else [])


def ask(judge: Judge, examples: Sequence[Example], name: str = "the judge") -> Values:
    """The judge's scores, one [N] array for each record, with NaN for responses that cannot be scored (None).

    Raises UserError if the judge fails or returns anything but N finite numbers or None.
    """
    if not getattr(judge, "sees_images", True) and (seen := next((one for one in examples if images_in(one.prompt)), None)):
        fix = "Use a reward model that reads images, a model behind an API, or a function."
        raise UserError(t("{name} reads text alone, and the prompts have images", name), where=seen.where, fix=fix)
    try:
        returned = list(judge(examples))
    except UserError:
        raise
    except Exception as error:  # a user's function may raise anything
        where = examples[0].where if examples else ""
        raise UserError(t("{name} fails: {kind}: {error}", name, type(error).__name__, error), where=where) from error
    if len(returned) != len(examples):
        what = t("{name} returned scores for {given} records instead of {asked}", name, len(returned), len(examples))
        raise UserError(what, where=examples[0].where if examples else "")
    scores = []
    for example, given in zip(examples, returned, strict=True):
        try:
            array = np.asarray(given, dtype=np.float64)
        except (TypeError, ValueError):
            raise UserError(t("{name} returned something else than numbers: {given!r:.80}", name, given), where=example.where) from None
        if array.shape != (len(example.responses),):
            what = t("{name} returned {given} scores for {n} responses", name, array.size, len(example.responses))
            raise UserError(what, where=example.where, fix="It must return one number for each response, in order.")
        wrong = np.flatnonzero(~np.isfinite(array) & [value is not None for value in given])
        if len(wrong):
            at = int(wrong[0])
            raise UserError(t("{name} returned the score {score} for response {number}", name, array[at], at + 1), where=example.where)
        scores.append(array)
    return scores


def score(
    examples: Sequence[Example],
    judge: Judge,
    journal: Journal,
    attribute: str | None = None,
    *,
    on_done: Callable[[int], None] = lambda done: None,
    should_stop: Callable[[], bool] = lambda: False,
) -> list[Example] | None:
    """The records with the judge's scores, or None if `should_stop` ended it. Scores in the journal are used again.

    New scores replace old ones, or are added to them under the name `attribute`. The scores by each part of a judge go to the responses'
    `meta`, under `scores`; those of a solution's steps, by a process reward model, under `step_scores`.
    """
    missing = [i for i in range(len(examples)) if str(i) not in journal.done]
    check_records(judge, [examples[i] for i in missing])
    on_done(len(examples) - len(missing))
    asked = endpoints(judge)
    for function in functions(judge):
        function.columns |= columns_of(examples)
    chunk = max([CHUNK, *(4 * endpoint.config.parallel for endpoint in asked)])
    chunk = min([chunk, *(part.at_once for part in parts_of(judge) if isinstance(part, Keeps))])
    with ExitStack() as saving:
        for endpoint in asked:
            saving.enter_context(endpoint.saving(journal))
        for start in range(0, len(missing), chunk):
            part = missing[start : start + chunk]
            records = [examples[i] for i in part]
            if should_stop() or any(endpoint.ask(records, should_stop) is None for endpoint in asked):
                return None
            _score_part(part, records, judge, journal)
            on_done(len(journal.done))
    return [_with(example, journal.done[str(i)][0], attribute) for i, example in enumerate(examples)]


def _score_part(indices: Sequence[int], examples: Sequence[Example], judge: Judge, journal: Journal) -> None:
    """Score some records and write them to the journal. If one fails, the scores of the others before it are saved."""
    try:
        each, steps = None, None
        if isinstance(judge, Parts):
            each = judge.each(examples)
            scores: Sequence[np.ndarray] = [judge.combine(one) for one in each]
        elif isinstance(judge, Classifier) and judge.per:
            steps = judge.steps(examples)
            scores = judge.of_solutions(steps)
        else:
            scores = ask(judge, examples)
    except UserError as error:
        if len(examples) == 1 or error.where not in {example.where for example in examples}:
            raise  # the judge itself fails, not one record
        half = len(examples) // 2
        _score_part(indices[:half], examples[:half], judge, journal)
        _score_part(indices[half:], examples[half:], judge, journal)
        return
    for at, index in enumerate(indices):
        more: dict[str, Any] = {}
        if each:
            more["parts"] = {name: _json(values) for name, values in each[at].items()}
        if steps:
            more["steps"] = [values.tolist() for values in steps[at]]
        journal.add({"prompt": str(index), "number": 0, "scores": _json(scores[at]), **more})


def _with(example: Example, scored: Mapping[str, Any], attribute: str | None) -> Example:
    """The record with its new scores."""
    responses = []
    for n, (response, value) in enumerate(zip(example.responses, scored["scores"], strict=True)):
        meta = dict(response.meta)
        if "parts" in scored:
            meta["scores"] = {name: values[n] for name, values in scored["parts"].items()}
        if "steps" in scored:
            meta["step_scores"] = scored["steps"][n]
        responses.append(replace(response, score=_merged(response.score, attribute, value), meta=meta))
    return replace(example, responses=tuple(responses))


def _merged(score: object, attribute: str | None, value: float | None) -> float | dict[str, float] | None:
    """The new score, or all scores by attribute; None if there is no score."""
    if attribute is None:
        return value
    others: dict[str, Any] = dict(score) if isinstance(score, Mapping) else {} if score is None else {"overall": score}
    others.pop(attribute, None)
    return {**others, **({} if value is None else {attribute: value})} or None


def without_score(examples: Sequence[Example], attribute: str | None = None) -> int:
    """Number of responses without a score, or without a score for this attribute."""
    own = lambda score: score.get(attribute) if isinstance(score, Mapping) and attribute is not None else score
    return sum(own(response.score) is None for example in examples for response in example.responses)


def inputs(facts: Mapping[str, Any], name: str) -> dict[str, str]:
    """Hashes of a judge's weights, or of the user's code, as `judge.use` or `judge.parts.a.use`: what a run must find when it goes on.

    The judge's settings are in the run's config, and built-in rules belong to Preftune.
    """
    if isinstance(facts.get("rule"), str):  # and not a part of that name
        return {} if facts["rule"] in RULES else {f"{name}.use": facts["code"]}
    if isinstance(facts.get("precision"), str):
        return {f"{name}.use": facts["model"]}
    if isinstance(facts.get("principles"), str):
        return {f"{name}.principles": facts["principles"]}
    parts = {part: inner for part, inner in facts.items() if part != "scoring" and isinstance(inner, Mapping)}
    return {key: value for part, inner in parts.items() for key, value in inputs(inner, f"{name}.parts.{part}").items()}


def header(examples: Sequence[Example], opened: Opened) -> dict[str, Any]:
    """The first line of a journal of scores: which records and which judge it belongs to. Rules also read answers and other columns."""
    digest = lambda value: hashlib.sha256(json.dumps(value, ensure_ascii=True, default=str).encode()).hexdigest()
    texts = [[_prompt(example), [response.text for response in example.responses]] for example in examples]
    facts = {"scores": 1, "records": digest(texts), "judge": json.loads(json.dumps(opened.facts))}
    if any("rule" in part for part in (opened.facts, *opened.facts.values()) if isinstance(part, Mapping)):
        facts["columns"] = digest([[example.reference_answer, example.meta] for example in examples])
    return facts


def _prompt(example: Example) -> Any:
    return example.prompt if isinstance(example.prompt, str) else [[turn.role, turn.content] for turn in example.prompt]
