"""Audit the judge of an RL run against the policy's own answers, in the first rollout and in `preftune check`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

from preftune.config.online import OnlineConfig
from preftune.data.packing.chat import ChatTokenizer
from preftune.data.records import Example, Response
from preftune.errors import UserError
from preftune.judges import audit
from preftune.judges.functions import TOKEN_IDS
from preftune.judges.judge import LoadedJudge, call_judge, list_endpoint_judges
from preftune.language import listed, t
from preftune.models.policy import LanguageModel
from preftune.runs.metrics import METRICS_FILE, read_metrics
from preftune.sampling.engine import LocalEngine
from preftune.sampling.sampling import SamplingParams
from preftune.training.check import CheckResult
from preftune.training.fsdp import gather_full_model
from preftune.training.online.judge import get_score_array
from preftune.training.online.objectives import Objective
from preftune.utils.console import progress_console

MAX_PROMPTS = 16
CHECK_PROMPTS = 8
CHECK_ANSWERS = 4
"""With the null replies, `check` scores fewer responses than the audit of a rollout can."""
CHECK_MAX_NEW_TOKENS = 128

ScoreRecords = Callable[[Sequence[Example]], Sequence[np.ndarray]]


def should_audit(config: OnlineConfig) -> bool:
    """Return whether the run's judge is audited. A null reply cannot stand in for a conversation with tools."""
    if not config.audit_judge or config.environment or config.tools:
        return False
    return config.judge.use not in audit.VERIFIERS  # these are tested on reference solutions instead


def list_audit_notices(config: OnlineConfig, judge: LoadedJudge) -> list[str]:
    """Return what is known before any response is sampled: the audit's API cost, and doubts about a reward model."""
    if not should_audit(config):
        return []
    notices = _warn_if_no_better_than_length(config)
    requests = MAX_PROMPTS * len(audit.NULL_REPLY_TITLES) * len(list_endpoint_judges(judge.judge))
    if requests:
        notices.append(t("Auditing the judge sends up to {n:,} API requests. audit_judge=false skips it.", requests))
    return notices


def check_judge(
    config: OnlineConfig,
    judge: LoadedJudge,
    policy: LanguageModel,
    tokenizer: ChatTokenizer,
    prompts: Sequence[Example],
    *,
    expects_refusals: bool = False,
) -> CheckResult:
    """Sample a few responses from the policy, and audit the judge against them."""
    rows = audit.sample_audit_rows([prompt.id for prompt in prompts], CHECK_PROMPTS)
    answered = _sample_answers(config, policy, tokenizer, [prompts[row] for row in rows])
    score = partial(call_judge, judge.judge)
    warnings = audit_judge(answered, score(answered), tokenizer, score, expects_refusals=expects_refusals)
    if warnings:
        return CheckResult("null replies", True, listed(warnings, " "), is_warning=True)
    detail = t("none clearly beats the policy's own responses to {n} prompts", len(answered))
    return CheckResult("null replies", True, detail)


def _sample_answers(
    config: OnlineConfig, policy: LanguageModel, tokenizer: ChatTokenizer, prompts: Sequence[Example]
) -> list[Example]:
    model = gather_full_model(policy, everywhere=True, to_sample=True)
    assert model is not None
    max_new_tokens = min(config.rollout.max_new_tokens, CHECK_MAX_NEW_TOKENS)
    sampling = SamplingParams(max_new_tokens, temperature=config.rollout.temperature)
    encoded = [tokenizer.encode_record_prompt(prompt) for prompt in prompts]
    responses: list[list[Response]] = [[] for _ in prompts]
    with progress_console().status(t("Sampling responses to audit the judge")):
        for sample in LocalEngine(model.eval(), tokenizer.turn_ends).generate(encoded, CHECK_ANSWERS, sampling):
            text = tokenizer.decode_record_sample(prompts[sample.prompt], sample.ids, sample.text_end)
            response = Response(text, finished=sample.finish == "stop", meta={TOKEN_IDS: sample.ids})
            responses[sample.prompt].append(response)
    return [replace(prompt, responses=tuple(group)) for prompt, group in zip(prompts, responses, strict=True)]


def audit_objective(
    config: OnlineConfig, objective: Objective, scored: Sequence[Example], tokenizer: ChatTokenizer, score: ScoreRecords
) -> list[str]:
    """Return warnings about one objective's judge, from its records among the `scored` ones of a rollout."""
    answered = objective.select(scored)
    scores = [get_score_array(example) for example in answered]
    warnings = audit_judge(answered, scores, tokenizer, score, expects_refusals=objective.expects_refusals)
    if config.objectives:
        return [t("{objective}: {reason}", objective.name, warning) for warning in warnings]
    return warnings


def audit_judge(
    answered: Sequence[Example],
    scores: Sequence[np.ndarray],
    tokenizer: ChatTokenizer,
    score: ScoreRecords,
    *,
    expects_refusals: bool = False,
) -> list[str]:
    """Return warnings about a judge that gave these [N] `scores` to the policy's answers."""
    rows = audit.sample_audit_rows([example.id for example in answered], MAX_PROMPTS)
    # Where refusing is right, one refusal fits all prompts.
    acceptable = ("refusal", "other_answer") if expects_refusals else ()
    kinds = [kind for kind in audit.NULL_REPLY_TITLES if kind not in acceptable]
    null_records = audit.make_null_records([answered[row] for row in rows], kinds)
    try:
        null_scores = score([_add_token_ids(record, tokenizer) for record in null_records])
    except UserError as error:
        return [audit.describe_failed_audit(error)]
    results = audit.compare_null_scores(null_scores, [scores[row] for row in rows], kinds)
    warnings = [results[0].warning if results else "", audit.warn_if_ranked_by_length(answered, scores)]
    return [warning for warning in warnings if warning]


def _add_token_ids(record: Example, tokenizer: ChatTokenizer) -> Example:
    """Give the responses the token ids that sampled ones have, which reward functions may read."""
    responses = []
    for response in record.responses:
        encoded = tokenizer.encode(replace(record, responses=(response,)), None)
        ids = [tokenizer.turn_end] if isinstance(encoded, str) else encoded.responses[0].tolist()
        responses.append(replace(response, meta={TOKEN_IDS: ids}))
    return replace(record, responses=tuple(responses))


def _warn_if_no_better_than_length(config: OnlineConfig) -> list[str]:
    """Return a warning for each reward model whose own training run did not show that it beats a length rule."""
    names = [config.judge.use, *(part.use for part in config.judge.parts.values())]
    warnings = []
    for name in filter(None, names):
        evaluation = _read_last_evaluation(Path(name))
        length_accuracy = evaluation.get("length_accuracy")
        if length_accuracy is None or evaluation["accuracy_low"] > length_accuracy:
            continue
        text = (
            "The reward model {name} is not clearly better than length: its held-out accuracy was {accuracy:.0%}, and "
            "always choosing the longer or the shorter response gives {length:.0%}. "
            "Train it on more pairs, and on pairs of similar length."
        )
        warnings.append(t(text, name, evaluation["accuracy"], length_accuracy))
    return warnings


def _read_last_evaluation(model: Path) -> dict[str, float]:
    """Return the last held-out metrics of the run that trained this model; none if it is from elsewhere."""
    if not model.is_dir():
        return {}
    for folder in (model, model.parent):
        if (folder / METRICS_FILE).is_file():
            rows = read_metrics(folder / METRICS_FILE)
            evaluations = [row for row in rows if row["kind"] == "eval" and row.get("accuracy_low") is not None]
            return dict(evaluations[-1]) if evaluations else {}
    return {}
