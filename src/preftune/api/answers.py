"""`preftune evaluate --suite answers`: sample from a model and measure accuracy, BLEU, ROUGE, reward and KL."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from preftune.api.data import Data, read_dataset
from preftune.api.sampling import converse
from preftune.data import formats
from preftune.data.formats.identity import hash_json
from preftune.data.formats.recognise import OnlyPrompts
from preftune.data.held_out import select_evaluation_records
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.evaluation.answers import compute_response_metrics
from preftune.evaluation.held_out import EvaluationReport, EvaluationRequest
from preftune.evaluation.judging import tokenize_by_characters
from preftune.evaluation.overlap import compute_overlap_metrics
from preftune.evaluation.preferences import Figure, MetricBuilder
from preftune.judges.behavior import describe_refusal_detector
from preftune.judges.completion import strip_reasoning
from preftune.language import t
from preftune.models import load
from preftune.models.open import open_policy
from preftune.models.values import Values, compute_token_values
from preftune.utils.device import compute_dtype, find_device


def evaluate_answers(request: EvaluationRequest, data: Data, *, n: int, **sampling: Any) -> EvaluationReport:
    """Sample `n` answers to each prompt of `data` (files or rows) and evaluate them. `sampling` goes to `converse`.

    With reference answers, the report has the accuracy. With a reference model, it also has the KL divergence from it.
    """
    source = load.locate_model(request.model)
    reference = load.locate_model(request.reference) if request.reference else None
    if reference is not None:  # fail before sampling
        load.require_same_tokens(reference, load.load_tokenizer(source), "reference model")
    read_options: dict[str, Any] = {
        "format": request.format,
        "columns": request.columns,
        "on_error": request.on_error,
        "limit": request.limit,
        "facts": request.facts,
    }
    all_prompts = read_dataset(data, prompts=True, images=True, **read_options).examples
    held_out, about_training = select_evaluation_records(
        all_prompts, request.model, request.eval_fraction, request.seed
    )
    if request.eval_fraction is None:
        examples = converse(request.model, data, n=n, **sampling, seed=request.seed, **read_options)
    else:
        examples = converse(request.model, held_out, n=n, **sampling, seed=request.seed)
    answered = merge_into_groups(examples, n)
    prompts = [formats.prompt_key(example) for example in answered]
    hashes = {"answers": hash_json([example.id for example in answered])}
    records = formats.Dataset(
        tuple(answered), "prompts", examples.dropped, hashes, tokenized=list(map(tokenize_by_characters, answered))
    )
    metrics = [
        *_compute_reward_metrics(answered, prompts, request.level),
        *compute_response_metrics(answered, prompts, request.level),
    ]
    texts = []
    for example in answered:
        texts.append([strip_reasoning(response.text) for response in example.responses])
    notices = []
    try:
        metrics += compute_overlap_metrics(
            texts, _find_reference_texts(request, data, answered), prompts, request.level
        )
    except UserError as missing:  # a missing package must not discard the samples, which were expensive
        notices.append(t("No BLEU and ROUGE: {why}", missing))
    if reference is not None:
        metrics.append(_compute_kl_metric(source, reference, examples, request))
    models = {model.name: load.hash_model_files(model) for model in (source, reference) if model is not None}
    if notice := describe_refusal_detector():
        notices.append(notice)
    return EvaluationReport("answers", request, records, models, metrics, 0, notices, about_training)


def _find_reference_texts(request: EvaluationRequest, data: Data, answered: Sequence[Example]) -> list[str | None]:
    """Return each record's reference text: its reference answer, or else the data's only response to its prompt."""
    responses: dict[str, set[str]] = {}
    with suppress(OnlyPrompts):
        for example in read_dataset(data, format=request.format, columns=request.columns, on_error="skip").examples:
            texts = responses.setdefault(formats.prompt_key(example), set())
            texts.update(response.text for response in example.responses)
    only_response = {key: next(iter(texts)) for key, texts in responses.items() if len(texts) == 1}
    references: list[str | None] = []
    for example in answered:
        if example.reference_answer is None:
            references.append(only_response.get(formats.prompt_key(example)))
        else:
            references.append(example.reference_answer)
    return references


def merge_into_groups(examples: Sequence[Example], n: int) -> list[Example]:
    """Return one record per prompt with its `n` answers. Conversations that diverged arrive as separate records."""
    groups: list[Example] = []
    for example in examples:
        if groups and len(groups[-1].responses) < n:
            groups[-1] = replace(groups[-1], responses=(*groups[-1].responses, *example.responses))
        else:
            groups.append(example)
    return groups


def _compute_reward_metrics(examples: Sequence[Example], prompts: Sequence[str], level: float) -> list[Figure]:
    """Return the environment's mean reward as a list of one metric; empty if there are no rewards."""
    means = []
    rewarded_prompts = []
    for example, prompt in zip(examples, prompts, strict=True):
        rewards = [response.score for response in example.responses if isinstance(response.score, float)]
        if rewards:
            means.append(np.mean(rewards))
            rewarded_prompts.append(prompt)
    if not means:
        return []
    about = "of the environment, for a whole conversation; those without a reward are left out"
    return [MetricBuilder(np.asarray(rewarded_prompts), level).mean("reward", "Reward", np.array(means), about, "")]


def _compute_kl_metric(
    source: load.ModelSource, reference: load.ModelSource, examples: Sequence[Example], request: EvaluationRequest
) -> Figure:
    """Estimate the mean KL divergence from the reference model, per answer."""
    tokenized = load.load_tokenizer(source).tokenize(examples, None).tokenized
    device = find_device()
    compute = compute_dtype(request.precision, device)

    def compute_logprobs(model: load.ModelSource) -> Values:
        policy = open_policy(model, compute=compute, device=device, frozen=True)
        return compute_token_values(policy, tokenized, request.tokens_per_microbatch)

    policy_logprobs = compute_logprobs(source)
    reference_logprobs = compute_logprobs(reference)
    divergences = []
    for record, p, q in zip(tokenized, policy_logprobs, reference_logprobs, strict=True):
        boundaries = np.cumsum([len(response) for response in record.responses])[:-1]
        divergences.append(float(estimate_sequence_kl(np.split(p, boundaries), np.split(q, boundaries)).mean()))
    prompt_keys = {example.where: formats.prompt_key(example) for example in examples}
    about = f"how much the answers differ from those of {reference.name}; exact only with --temperature 1"
    metrics = MetricBuilder(np.array([prompt_keys[record.where] for record in tokenized]), request.level)
    return metrics.mean("kl", "KL from the reference, per answer", np.array(divergences), about, "nats")


def estimate_sequence_kl(policy: Values, reference: Values) -> np.ndarray:
    """Estimate KL(policy || reference) in nats from the token log-probabilities of N policy samples. Returns [N].

    Sums the k3 estimator exp(-r) - 1 + r over the tokens, with r = log policy - log reference. It is unbiased at
    temperature 1, and never negative.
    """
    log_ratios = [np.clip(p - q, -20, 20) for p, q in zip(policy, reference, strict=True)]
    return np.array([float((np.expm1(-r) + r).sum()) for r in log_ratios])
