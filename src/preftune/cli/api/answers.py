"""`preftune evaluate --suite answers`: a model answers prompts, and its own answers are measured."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import numpy as np

from preftune.cli.api.data import Data, dataset
from preftune.cli.sample import converse
from preftune.data import formats
from preftune.data.formats.identity import digest
from preftune.data.formats.recognise import OnlyPrompts
from preftune.data.held_out import for_evaluation
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.evaluation.answers import answer_figures
from preftune.evaluation.held_out import EvaluationReport, EvaluationRequest
from preftune.evaluation.judging import in_characters
from preftune.evaluation.overlap import overlap_figures
from preftune.evaluation.preferences import Figure, Figures
from preftune.judges.completion import without_thoughts
from preftune.language import t
from preftune.models import load
from preftune.models.open import open_policy
from preftune.models.values import Values, token_values
from preftune.runs.device import compute_dtype, find_device


def evaluate_answers(request: EvaluationRequest, data: Data, *, n: int, **sampling: Any) -> EvaluationReport:
    """Sample `n` answers to each prompt of the data, which is files or rows; `sampling` are settings of `converse`.

    With reference answers, the report says how many are right. With a reference model it also has the answers' KL from that model.
    """
    source = load.locate(request.model)
    reference = load.locate(request.reference) if request.reference else None
    if reference is not None:  # before the model writes its answers
        load.require_same_tokens(reference, load.load_tokenizer(source), "reference model")
    how: dict[str, Any] = {
        "format": request.format,
        "columns": request.columns,
        "on_error": request.on_error,
        "limit": request.limit,
    }
    how["facts"] = request.facts
    asked = dataset(data, prompts=True, images=True, **how).examples
    questions, about_training = for_evaluation(asked, request.model, request.eval_fraction, request.seed)
    asked_for, reading = (data, how) if request.eval_fraction is None else (questions, {})
    examples = converse(request.model, asked_for, n=n, **sampling, seed=request.seed, **reading)
    answered = whole_groups(examples, n)
    prompts = [formats.prompt_key(example) for example in answered]
    hashes = {"answers": digest([example.id for example in answered])}
    records = formats.Dataset(
        tuple(answered), "prompts", examples.dropped, hashes, tokenized=list(map(in_characters, answered))
    )
    figures = [*_rewards(answered, prompts, request.level), *answer_figures(answered, prompts, request.level)]
    texts = [[without_thoughts(response.text) for response in example.responses] for example in answered]
    notices = []
    try:
        figures += overlap_figures(texts, _right_texts(request, data, answered), prompts, request.level)
    except UserError as missing:  # a package; the answers were expensive
        notices.append(t("No BLEU and ROUGE: {why}", missing))
    if reference is not None:
        figures.append(_kl(source, reference, examples, request))
    models = {one.name: load.fingerprint(one) for one in (source, reference) if one is not None}
    return EvaluationReport("answers", request, records, models, figures, 0, notices, about_training)


def _right_texts(request: EvaluationRequest, data: Data, answered: Sequence[Example]) -> list[str | None]:
    """The one right text for each record: its reference answer, or the only response that the data has to its prompt."""
    given: dict[str, set[str]] = {}
    with suppress(OnlyPrompts):
        for one in dataset(data, format=request.format, columns=request.columns, on_error="skip").examples:
            given.setdefault(formats.prompt_key(one), set()).update(response.text for response in one.responses)
    only = {key: next(iter(texts)) for key, texts in given.items() if len(texts) == 1}
    return [
        only.get(formats.prompt_key(one)) if one.reference_answer is None else one.reference_answer for one in answered
    ]


def whole_groups(examples: Sequence[Example], n: int) -> list[Example]:
    """One record for each prompt with its `n` answers: conversations that went other ways are records of their own."""
    groups: list[Example] = []
    for example in examples:
        if groups and len(groups[-1].responses) < n:
            groups[-1] = replace(groups[-1], responses=(*groups[-1].responses, *example.responses))
        else:
            groups.append(example)
    return groups


def _rewards(examples: Sequence[Example], prompts: Sequence[str], level: float) -> list[Figure]:
    """The mean reward of an environment; empty if there was none."""
    rewards = [
        [response.score for response in example.responses if isinstance(response.score, float)] for example in examples
    ]
    known = [n for n, each in enumerate(rewards) if each]
    if not known:
        return []
    values = np.array([np.mean(rewards[n]) for n in known])
    about = "of the environment, for a whole conversation; those without a reward are left out"
    return [Figures(np.asarray([prompts[n] for n in known]), level).mean("reward", "Reward", values, about, "")]


def _kl(
    source: load.ModelSource, reference: load.ModelSource, examples: Sequence[Example], request: EvaluationRequest
) -> Figure:
    """The answers' mean KL from the reference model."""
    tokenized = load.load_tokenizer(source).tokenize(examples, None).tokenized
    device = find_device()
    compute = compute_dtype(request.precision, device)
    policy, other = (
        token_values(open_policy(one, compute=compute, device=device), tokenized, request.tokens_per_microbatch)
        for one in (source, reference)
    )
    cuts = [np.cumsum([len(response) for response in record.responses])[:-1] for record in tokenized]
    each = [
        float(sequence_kl(np.split(p, cut), np.split(q, cut)).mean())
        for p, q, cut in zip(policy, other, cuts, strict=True)
    ]
    key = {example.where: formats.prompt_key(example) for example in examples}
    about = f"how much the answers differ from those of {reference.name}; exact only with --temperature 1"
    figures = Figures(np.array([key[record.where] for record in tokenized]), request.level)
    return figures.mean("kl", "KL from the reference, per answer", np.array(each), about, "nats")


def sequence_kl(policy: Values, reference: Values) -> np.ndarray:
    """[N] estimates of KL(policy || reference) in nats, from token log-probabilities of N responses sampled from the policy.

    The sum over tokens of k3 = exp(-r) - 1 + r with r = log policy - log reference: unbiased at temperature 1, and never negative.
    """
    ratios = [np.clip(p - q, -20, 20) for p, q in zip(policy, reference, strict=True)]
    return np.array([float((np.expm1(-r) + r).sum()) for r in ratios])
