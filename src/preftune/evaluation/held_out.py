"""`preftune evaluate`: metrics of a policy or reward model on held-out data."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from itertools import compress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal

import numpy as np
from rich.console import Console

from preftune.config.choices import SystemTurns
from preftune.config.judge import JudgeConfig, parse_judge_config
from preftune.data import formats
from preftune.data.formats.identity import hash_json
from preftune.data.formats.order import strict_pairs
from preftune.data.packing.pairs import PairTokenizer, remove_prompt_tokens
from preftune.data.packing.steps import mask_segment_ends
from preftune.data.packing.tokenized_record import TokenizedRecord
from preftune.data.reasons import describe_reason
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.evaluation.null_replies import audit_reward_model
from preftune.evaluation.preferences import (
    Figure,
    compute_best_of_n_metrics,
    compute_policy_metrics,
    compute_reward_metrics,
)
from preftune.evaluation.slices import compute_slice_metrics, fill_in_sources, find_tied_pairs
from preftune.evaluation.steps import compute_outcome_metrics, compute_step_metrics
from preftune.evaluation.summary import summarize_metrics
from preftune.home import cache_home
from preftune.judges.judge import (
    LoadedJudge,
    build_score_journal_header,
    list_endpoint_judges,
    open_judge,
    score_records,
)
from preftune.language import t
from preftune.methods.process import convert_spans_to_step_labels, mask_to_labelled_steps
from preftune.models import load
from preftune.models.encoder_io import load_scoring_tokenizer
from preftune.models.length_bias import subtract_length_bias
from preftune.models.open import open_policy, open_reward_model
from preftune.models.policy import LanguageModel, RewardModel
from preftune.models.scoring import Scoring
from preftune.models.values import Values, compute_response_values, compute_token_values
from preftune.runs.manifest import package_versions
from preftune.sampling.journal import Journal
from preftune.statistics import Estimate, replace_non_finite
from preftune.utils.device import compute_dtype, find_device
from preftune.utils.progress import meter
from preftune.utils.signals import Stopped

ORDER_CHECK_RECORDS = 16
"""Number of records that are scored a second time in reverse order."""


@dataclass(frozen=True)
class EvaluationRequest:
    """The options of an evaluation."""

    model: str
    data: tuple[str, ...]
    reference: str | None = None
    format: str = "auto"
    on_error: formats.OnError = "auto"
    columns: formats.Columns | None = None
    limit: int | None = None
    eval_fraction: float | None = None
    """Use only the prompts that are held out with this `eval_fraction`, and that the model was not trained on."""
    seed: int = 0
    """The seed that chose the held-out prompts in a legacy run (releases up to 82972ff) whose folder is gone."""
    max_length: int = 1024
    tokens_per_microbatch: int = 4096
    precision: str = "fp32"
    """Rounding in bf16 hides small differences between a model and its reference."""
    level: float = 0.95
    gold: str | None = None
    """A second (gold) judge, for the Best-of-n curve."""
    system: SystemTurns = "keep"
    """Same as `data.system` of a training run."""
    facts: str | None = None
    """Same as `facts` of a training run."""


@dataclass
class EvaluationReport:
    """Evaluation metrics, with the data and models they were computed on."""

    kind: Literal["reward", "policy", "judge", "answers"]
    request: EvaluationRequest
    records: formats.Dataset
    """The tokenized records, and those that were dropped."""
    fingerprints: dict[str, str]
    figures: list[Figure]
    without_pair: int
    notices: list[str] = field(default_factory=list)
    about_training: list[str] = field(default_factory=list)
    """A contamination notice, if the model was trained on some of these prompts or that is unknown."""
    warnings: list[str] = field(default_factory=list)
    """Reasons not to trust the model as a judge."""

    def plain(self) -> dict[str, Any]:
        """Return the report as JSON data, with null for NaN and infinity."""
        data = self.records
        return {
            "format": 1,
            "kind": self.kind,
            "summary": summarize_metrics(self.figures),
            "warnings": self.warnings,
            "request": asdict(self.request),
            "models": self.fingerprints,
            "data": {
                "format": data.format,
                "sha256": data.sha256,
                "rows": data.rows,
                "kept": len(data.tokenized),
                "without_pair": self.without_pair,
                "dropped": data.dropped_by_reason(),
                "dropped_where": {reason: data.places(reason)[:5] for reason in data.dropped_by_reason()},
                "responses_cut": data.truncated,
                "trained_on": self.about_training,
            },
            "figures": metrics_to_json(self.figures),
            "versions": package_versions(),
        }


def metrics_to_json(figures: Sequence[Figure]) -> list[dict[str, Any]]:
    """Return metrics as JSON data, with null for NaN and infinity."""
    return [
        {
            "key": metric.key,
            "name": metric.name,
            **replace_non_finite(asdict(metric.estimate)),
            "unit": metric.unit,
            "about": metric.about,
        }
        for metric in figures
    ]


def evaluate_model(request: EvaluationRequest, console: Console, read: formats.Dataset) -> EvaluationReport:
    """Evaluate the model on the records. Raises UserError for wrong options, models or data."""
    source = load.locate_model(request.model)
    reference = None
    if request.reference:
        reference = load.locate_model(request.reference)
    read = replace(read, examples=tuple(fill_in_sources(read.examples)))
    tokenizer = load_scoring_tokenizer(source, system=request.system)
    if reference is not None:
        load.require_same_tokens(reference, tokenizer, "reference model")
    scoring = load.read_saved_scoring(source) or Scoring()
    if scoring.steps:
        read = replace(read, examples=tuple(convert_spans_to_step_labels(read.examples, scoring)))
    responses = [response for example in read.examples for response in example.responses]
    by_step = bool(scoring.steps) and any(response.steps for response in responses)
    by_outcome = scoring.probability and any(response.label is not None for response in responses)
    keep: Callable[[TokenizedRecord], TokenizedRecord | str] = (
        mask_to_labelled_steps if by_step else lambda record: record
    )
    data = _require_usable_records(tokenizer.tokenize(read, request.max_length, keep=keep, on_error=request.on_error))
    if scoring.steps and not by_step:
        at_step_ends = [
            mask_segment_ends(record, example, tokenizer.decode, scoring.per)
            for record, example in zip(data.tokenized, data.examples, strict=True)
        ]
        data = replace(data, tokenized=at_step_ends)
    device = find_device()
    compute = compute_dtype(request.precision, device)
    is_reward_model = load.is_reward_model(source)
    _check_options(request, is_reward_model=is_reward_model, by_step=by_step)
    if is_reward_model and not (by_step or by_outcome) and request.gold is None:
        data = _keep_compared_records(data)
    notices = tokenizer.describe_prompt_handling(read.examples)

    values: list[Values] = []
    fingerprints = {}
    order_metrics: list[Figure] = []
    open_model = open_reward_model if is_reward_model else open_policy
    for model_source in filter(None, (source, reference)):
        model = open_model(model_source, compute=compute, device=device, frozen=True)
        notices += model.backbone.notices
        values.append(_run_model(model, model_source.name, data.tokenized, request, console, by_step=by_step))
        if isinstance(model, RewardModel) and not by_step:
            order_metrics = [_measure_order_sensitivity(model, data.tokenized, values[0], request)]
            values[0] = [
                subtract_length_bias(model.scoring, example, scores)
                for example, scores in zip(data.examples, values[0], strict=True)
            ]
        fingerprints[model_source.name] = load.hash_model_files(model_source)
        del model  # free it before the next one is loaded

    values, data = _drop_non_finite(values, data)
    if isinstance(tokenizer, PairTokenizer):
        data = replace(data, tokenized=[remove_prompt_tokens(record) for record in data.tokenized])
    records = data.tokenized
    prompts = [formats.prompt_key(example) for example in data.examples]
    gold_scores = None
    if request.gold is not None:
        gold_scores = collect_response_scores(score_with_judge(request.gold, data.examples, request, console)[1])
    with console.status("intervals"):
        if by_step:
            metrics = compute_step_metrics(values[0], records, prompts, request.level)
        elif is_reward_model:
            metrics = _collect_reward_metrics(
                values[0], gold_scores, data, prompts, request.level, by_outcome=by_outcome
            )
            metrics += order_metrics
        else:
            reference_logps = values[1] if reference is not None else None
            metrics = compute_policy_metrics(values[0], reference_logps, records, prompts, request.level)
    without_pair = sum(not _has_preference_pair(record) for record in records)
    report = EvaluationReport(
        "reward" if is_reward_model else "policy", request, data, fingerprints, metrics, without_pair, notices
    )
    return _add_null_reply_audit(report, values[0], console) if is_reward_model and not by_step else report


def _add_null_reply_audit(report: EvaluationReport, scores: Values, console: Console) -> EvaluationReport:
    """Add how null replies fare against the data's responses, which have these scores."""
    request = report.request
    device = find_device()
    compute = compute_dtype(request.precision, device)
    config = JudgeConfig.model_validate({"use": request.model})
    with console.status(t("null replies")):
        opened = open_judge(config, compute=compute, device=device, max_length=request.max_length, any_length=True)
        metrics, warnings = audit_reward_model(opened.judge, report.records.examples, scores, request.level)
    return replace(report, figures=[*report.figures, *metrics], warnings=warnings)


def _check_options(request: EvaluationRequest, *, is_reward_model: bool, by_step: bool) -> None:
    """Raise UserError for options that do not apply to this kind of model."""
    if is_reward_model and request.reference:
        raise UserError("a reward model has no reference model", where="--reference", fix="Leave this option out.")
    if request.gold is not None and (not is_reward_model or by_step):
        raise UserError("a second judge is for reward models", where="--gold", fix="Leave this option out.")


def _run_model(
    model: LanguageModel | RewardModel,
    name: str,
    records: Sequence[TokenizedRecord],
    request: EvaluationRequest,
    console: Console,
    *,
    by_step: bool,
) -> Values:
    """Return the model's score or log-probability for each response, or for each labelled step."""
    with meter(console, name, len(records)) as progress:
        if by_step:
            return compute_token_values(model, records, request.tokens_per_microbatch)
        return compute_response_values(model, records, request.tokens_per_microbatch, progress.at)


def _collect_reward_metrics(
    rewards: Values,
    gold_scores: Values | None,
    data: formats.Dataset,
    prompts: Sequence[str],
    level: float,
    *,
    by_outcome: bool,
) -> list[Figure]:
    """Compute every reward model metric that the data supports: outcome labels, preference pairs, Best-of-n."""
    metrics = []
    if by_outcome:
        metrics += compute_outcome_metrics(rewards, data.tokenized, prompts, level)
    if any(map(_has_preference_pair, data.tokenized)):
        metrics += compute_reward_metrics(rewards, data.tokenized, prompts, level)
        metrics += compute_slice_metrics(rewards, data.tokenized, data.examples, prompts, level)
    if gold_scores is not None:
        metrics += compute_best_of_n_metrics(rewards, gold_scores, prompts, level)
    return metrics


def _require_usable_records(data: formats.Dataset) -> formats.Dataset:
    """Return `data`, or raise UserError if no record is left."""
    if not data.tokenized:
        reasons = "; ".join(f"{count} {describe_reason(reason)}" for reason, count in data.dropped_by_reason().items())
        raise UserError(
            t("there is no usable record: {reasons}", reasons),
            where="data",
            fix="Give other data, or increase --max-length.",
        )
    return data


def _has_preference_pair(record: TokenizedRecord) -> bool:
    return bool((record.preference > record.preference.T).any())


def _keep_compared_records(data: formats.Dataset) -> formats.Dataset:
    """Keep the records that have a preferred response or an annotated tie."""
    any_pair = any(map(_has_preference_pair, data.tokenized))
    reasons: list[str | None] = []
    for record, example in zip(data.tokenized, data.examples, strict=True):
        if any_pair and (_has_preference_pair(record) or find_tied_pairs([example]).record.size > 0):
            reasons.append(None)
        elif strict_pairs(example):  # the data has a preference, which truncation removed
            reasons.append("equal_responses")
        else:
            reasons.append("no_preference")
    return _require_usable_records(data.without(reasons))


def _measure_order_sensitivity(
    model: RewardModel, tokenized: Sequence[TokenizedRecord], scores: Values, request: EvaluationRequest
) -> Figure:
    """Return the largest change of a score when the responses are rescored in reverse order, one prompt at a time."""
    rescored = []
    for record in tokenized[:ORDER_CHECK_RECORDS]:
        reversed_record = record.keep(range(len(record.responses))[::-1])
        reversed_scores = compute_response_values(model, [reversed_record], request.tokens_per_microbatch)[0]
        rescored.append(reversed_scores[::-1])
    change = max(float(np.abs(again - scores[index]).max()) for index, again in enumerate(rescored))
    nan = float("nan")
    about = "the same responses in reverse order, one prompt at a time; more than rounding: scores depend on the batch"
    estimate = Estimate(
        change, nan, nan, sum(map(len, rescored)), len(rescored), request.level, "no interval: a maximum"
    )
    return Figure("order_change", "Largest change with order and batch", estimate, about)


def score_with_judge(
    judge: str, examples: Sequence[Example], request: EvaluationRequest, console: Console
) -> tuple[LoadedJudge, list[Example]]:
    """Open the judge that `judge` specifies, and return it with the scored records."""
    device = find_device()
    opened = open_judge(parse_judge_config(judge), compute=compute_dtype(request.precision, device), device=device)
    paid = bool(list_endpoint_judges(opened.judge))
    with (
        open_judge_journal(build_score_journal_header(examples, opened), paid=paid) as journal,
        meter(console, "records", len(examples), len(journal.done)) as progress,
    ):
        scored = score_records(examples, opened.judge, journal, on_done=progress.at)
    assert scored is not None
    return opened, scored


def collect_response_scores(examples: Sequence[Example]) -> Values:
    """Return the scores of each record's responses, NaN where a score is missing."""
    return [np.array([response.score for response in example.responses], dtype=np.float64) for example in examples]


@contextmanager
def open_judge_journal(facts: dict[str, Any], *, paid: bool) -> Iterator[Journal]:
    """Open a journal of a judge's replies, keyed by the fingerprint `facts`.

    A `paid` judge's journal is kept in the cache, so that an interrupted evaluation resumes when it is run again.
    """
    with TemporaryDirectory(prefix="preftune-") as scratch:
        folder = cache_home() / "judging" if paid else Path(scratch)
        with Journal(folder / f"{hash_json(facts)[:16]}.jsonl", facts) as journal:
            try:
                yield journal
            except Stopped as stopped:
                # A temporary journal is deleted with its folder, so there is nothing to resume.
                raise stopped if paid else KeyboardInterrupt from None
            journal.path.unlink()


def _drop_non_finite(values: Sequence[Values], data: formats.Dataset) -> tuple[list[Values], formats.Dataset]:
    """Drop the records for which any model gave a non-finite value."""
    finite = [all(np.isfinite(array).all() for array in arrays) for arrays in zip(*values, strict=True)]
    kept = [list(compress(model_values, finite)) for model_values in values]
    return kept, _require_usable_records(data.without([None if is_finite else "not_finite" for is_finite in finite]))
