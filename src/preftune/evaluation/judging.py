"""Evaluate judges (LLM-as-a-judge, scorers) by their agreement with human preferences."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from rich.console import Console

from preftune.data import formats
from preftune.data.annotators import cohen_kappa
from preftune.data.formats.identity import digest, record_id
from preftune.data.formats.order import preferences
from preftune.data.held_out import for_evaluation
from preftune.data.packing.tokenized_record import TokenizedRecord, judgements
from preftune.data.records import Example
from preftune.errors import UserError
from preftune.evaluation import held_out
from preftune.evaluation.held_out import EvaluationReport, EvaluationRequest, replies, scores
from preftune.evaluation.outcomes import Choices, choices, question
from preftune.evaluation.preferences import (
    Figure,
    Figures,
    Floats,
    Pairs,
    accuracies,
    length_baseline,
    lengths_of,
    pairs_of,
)
from preftune.evaluation.slices import named
from preftune.judges.completion import without_thoughts
from preftune.judges.judge import Parts
from preftune.judges.principles.chat import open_chat
from preftune.judges.principles.label import in_both_orders
from preftune.judges.rules import only_scores
from preftune.language import t
from preftune.models import load
from preftune.runs.redaction import without_secrets
from preftune.sampling.journal import work_through
from preftune.sampling.sampling import Sampling
from preftune.statistics import Estimate


def evaluate(
    request: EvaluationRequest, console: Console, read: formats.Dataset | None = None, *, as_judge: bool = False
) -> EvaluationReport:
    """Evaluate `request.model`: a model by its log-probabilities or scores, a chat model by its choices, or a judge."""
    read = read or formats.read(
        list(request.data),
        images=True,
        format=request.format,
        on_error=request.on_error,
        limit=request.limit,
        columns=request.columns,
        facts=request.facts,
    )
    examples, about_training = for_evaluation(read.examples, request.model, request.eval_fraction, request.seed)
    read = replace(read, examples=tuple(examples))
    if only_scores(request.model):
        report = _evaluate_scores(request, console, read)
    elif as_judge or "://" in request.model:
        report = _evaluate_choices(request, console, read)
    else:
        report = held_out.evaluate(request, console, read)
    return replace(report, about_training=about_training)


def _compared(request: EvaluationRequest, read: formats.Dataset) -> formats.Dataset:
    """Keep the records whose responses annotators compared. Raises UserError if there are none."""
    examples = named(read.examples)
    data = replace(read, examples=tuple(examples), tokenized=list(map(in_characters, examples)))
    data = data.without([None if preferences(example) else "no_preference" for example in examples])
    if not data.examples:
        raise UserError("no record has responses that people compared", where=request.data[0])
    return data


def _evaluate_scores(request: EvaluationRequest, console: Console, read: formats.Dataset) -> EvaluationReport:
    """Measure how often the preferred response scores higher, for the judge and each part (such as a principle)."""
    if request.reference is not None or request.gold is not None:
        where = "--gold" if request.reference is None else "--reference"
        raise UserError(
            "a judge that only scores is compared with people alone", where=where, fix="Leave this option out."
        )
    data = _compared(request, read)
    opened, scored = held_out.judged(request.model, data.examples, request, console)
    pairs = pairs_of(data.tokenized)
    prompts = pairs.of(list(map(formats.prompt_key, data.examples)))
    about = "share of pairs where the response that people prefer has the higher score"
    parts = [""]  # the empty name selects the whole judge
    if isinstance(opened.judge, Parts):
        parts.extend(opened.judge.judges)
    agreement = []
    for part in parts:
        margins = pairs.gaps(scores([of_part(example, part) for example in scored]))
        known = ~np.isnan(margins)
        if part:
            key, name = f"accuracy/part/{part}", t("Agreement, {part}", part)
        else:
            key, name = "accuracy", t("Agreement with people")
        agreement.append(Figures(prompts[known], request.level).accuracy(key, name, margins[known], about))
    longer = length_baseline(Figures(prompts, request.level), pairs, data.tokenized)
    name = str(without_secrets(request.model))
    return EvaluationReport(
        "judge",
        replace(request, model=name),
        data,
        {name: digest(opened.facts)},
        [agreement[0], longer, *agreement[1:]],
        0,
    )


def of_part(example: Example, part: str) -> Example:
    """Return the record with the scores of one part of a composite judge, or unchanged if `part` is empty."""
    if not part:
        return example
    responses = tuple(replace(response, score=response.meta["scores"][part]) for response in example.responses)
    return replace(example, responses=responses)


def _evaluate_choices(request: EvaluationRequest, console: Console, read: formats.Dataset) -> EvaluationReport:
    """Ask a chat model to choose between the compared responses, in both orders.

    Raises UserError if it never gives a clear answer.
    """
    data = _compared(request, read)
    examples = data.examples
    total = sum(len(example.responses) * (len(example.responses) - 1) for example in examples)
    name = str(without_secrets(request.model.partition(",")[0]))
    identity = load.identity(request.model)
    fingerprint = {"judge": identity, "records": digest([record_id(example) for example in examples])}
    with (
        replies(fingerprint, paid="://" in name) as journal,
        open_chat(
            request.model, Sampling(512, 0.0), precision=request.precision, console=console, where="MODEL"
        ) as chat,
    ):

        def ask_judge(**progress: Any) -> Any:
            return in_both_orders(
                examples, chat, lambda record, i, j, a, b: question(record, a, b), journal, **progress
            )

        labels = work_through(ask_judge, console, "questions", total)
    judge_choices = choices(labels)
    if np.isnan(judge_choices.outcome).all():
        raise UserError("the model chose neither (A) nor (B) in any answer", where=name, fix="Choose another model.")
    index_of = {id(example): index for index, example in enumerate(examples)}
    rows = [(index_of[id(label.record)], label.first, label.second) for label in labels]
    pairs = Pairs(*np.array(rows, dtype=np.int64).T)
    shares = [preferences(example) for example in examples]
    human = np.array([shares[r].get((i, j), np.nan) for r, i, j in zip(pairs.record, pairs.better, pairs.worse)])
    prompts = list(map(formats.prompt_key, examples))
    metrics = judge_figures(judge_choices, human, pairs, data.tokenized, prompts, request.level)
    return EvaluationReport("judge", replace(request, model=name), data, {name: identity}, metrics, 0)


def in_characters(example: Example) -> TokenizedRecord:
    """Return a record with one dummy token per character that the judge sees: an API judge has no local tokenizer."""
    empty = np.zeros(0, dtype=np.int64)
    responses = tuple(np.zeros(len(without_thoughts(response.text)), dtype=np.int64) for response in example.responses)
    return TokenizedRecord(
        example.id,
        example.where,
        empty,
        responses,
        tuple(response.finished for response in example.responses),
        **judgements(example),
    )


def kappa(people: Floats, judge: Floats) -> float:
    """Compute Cohen's kappa of choices between two responses: 1 for the first, -1 for the second, 0 for a tie.

    The order of a pair is arbitrary, so each pair counts in both orders. Otherwise all agreement would be attributed to
    chance in data where the preferred response always comes first.
    """
    return cohen_kappa(np.concatenate([people, -people]), np.concatenate([judge, -judge]))


def judge_figures(
    made: Choices,
    people: Floats,
    pairs: Pairs,
    tokenized: Sequence[TokenizedRecord],
    prompts: Sequence[str],
    level: float = 0.95,
) -> list[Figure]:
    """Compute agreement and position-bias metrics for a judge's choices on N pairs.

    `pairs.better` is the first response of each pair and `pairs.worse` the second. `people` [N] is the fraction of
    annotators who prefer the first response, NaN where nobody compared the two.
    """
    clear = ~np.isnan(people) & ~np.isnan(made.outcome)
    strict = clear & (people != 0.5)
    side = np.sign(people - 0.5)
    chosen = 2 * made.outcome - 1
    clusters = pairs.of(prompts)
    sources = pairs.of([record.source for record in tokenized])
    builder = Figures(clusters[strict], level)
    right: Floats = (side * chosen)[strict]
    longer = (side * pairs.gaps(lengths_of(tokenized)))[strict]
    metrics = [
        builder.accuracy(
            "accuracy",
            "Agreement with people",
            right,
            "share of pairs where it chooses the response that people prefer",
        ),
        builder.accuracy(
            "length_accuracy", "Baseline: always the longer response", longer, "a judge should do better than this"
        ),
        builder.accuracy(
            "first_accuracy",
            "Baseline: always the first response",
            side[strict],
            "50% if people's preferences are shuffled",
        ),
        Figures(clusters[clear], level).statistic(
            "kappa",
            "Cohen's kappa",
            kappa,
            [side[clear], chosen[clear]],
            "agreement beyond chance, ties included; 1: always",
        ),
    ]
    order_effects = (
        (made.flips, "flips", t("Changes its choice with the order"), t("these pairs count as ties")),
        (made.prefers_first, "prefers_first", t("Prefers the response shown first"), t("50% without position bias")),
    )
    nan = float("nan")
    for value, key, name, about in order_effects:
        if value is not None:
            estimate = Estimate(value, nan, nan, len(made.outcome), len(set(clusters)), level, "no interval")
            metrics.append(Figure(key, name, estimate, about, "proportion"))
    groups = {name: sources[strict] == name for name in sorted(set(sources[strict].tolist()) - {""})}
    return metrics + accuracies(
        "source", groups, right, clusters[strict], level, "agreement with people on the records of this source"
    )
