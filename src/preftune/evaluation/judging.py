"""Judges compared with people: how often they choose the response that people prefer, or give it the higher score."""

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
from preftune.runs.manifest import without_secrets
from preftune.sampling.journal import work_through
from preftune.sampling.sampling import Sampling
from preftune.statistics import Estimate


def evaluate(
    request: EvaluationRequest, console: Console, read: formats.Dataset | None = None, *, as_judge: bool = False
) -> EvaluationReport:
    """Evaluate whatever `request.model` names: a model by its probabilities or scores, a chat model by its choices, any other judge."""
    how: dict[str, Any] = {
        "format": request.format,
        "on_error": request.on_error,
        "limit": request.limit,
        "columns": request.columns,
    }
    how["facts"] = request.facts
    read = read or formats.read(list(request.data), images=True, **how)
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
    """The records with responses that people compared."""
    every = named(read.examples)
    data = replace(read, examples=tuple(every), tokenized=list(map(in_characters, every)))
    data = data.without([None if preferences(example) else "no_preference" for example in every])
    if not data.examples:
        raise UserError("no record has responses that people compared", where=request.data[0])
    return data


def _evaluate_scores(request: EvaluationRequest, console: Console, read: formats.Dataset) -> EvaluationReport:
    """How often the preferred response has the higher score, from the judge and from each of its parts, such as written principles."""
    if request.reference is not None or request.gold is not None:
        where = "--gold" if request.reference is None else "--reference"
        raise UserError(
            "a judge that only scores is compared with people alone", where=where, fix="Leave this option out."
        )
    data = _compared(request, read)
    opened, scored = held_out.judged(request.model, data.examples, request, console)
    pairs = pairs_of(data.tokenized)
    prompts = pairs.of(list(map(formats.prompt_key, data.examples)))
    agreement, about = [], "share of pairs where the response that people prefer has the higher score"
    for part in ("", *(opened.judge.judges if isinstance(opened.judge, Parts) else ())):
        margins = pairs.gaps(scores([of_part(example, part) for example in scored]))
        known = ~np.isnan(margins)
        key, name = (
            (f"accuracy/part/{part}", t("Agreement, {part}", part))
            if part
            else ("accuracy", t("Agreement with people"))
        )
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
    """The record with the scores of one part of a judge, or as it is."""
    own = lambda response: replace(response, score=response.meta["scores"][part])
    return replace(example, responses=tuple(map(own, example.responses))) if part else example


def _evaluate_choices(request: EvaluationRequest, console: Console, read: formats.Dataset) -> EvaluationReport:
    """Ask the model about the responses that people compared, in both orders. Raises UserError if it never gives a clear answer."""
    data = _compared(request, read)
    examples = data.examples
    total = sum(len(one.responses) * (len(one.responses) - 1) for one in examples)
    name = str(without_secrets(request.model.partition(",")[0]))
    known = load.identity(request.model)
    facts = {"judge": known, "records": digest([record_id(one) for one in examples])}
    with (
        replies(facts, paid="://" in name) as journal,
        open_chat(
            request.model, Sampling(512, 0.0), precision=request.precision, console=console, where="MODEL"
        ) as chat,
    ):
        write = lambda record, i, j, a, b: question(record, a, b)
        asking = lambda **progress: in_both_orders(examples, chat, write, journal, **progress)
        asked = work_through(asking, console, "questions", total)
    made = choices(asked)
    if np.isnan(made.outcome).all():
        raise UserError("the model chose neither (A) nor (B) in any answer", where=name, fix="Choose another model.")
    place = {id(example): n for n, example in enumerate(examples)}
    pairs = Pairs(*np.array([(place[id(one.record)], one.first, one.second) for one in asked], dtype=np.int64).T)
    shares = [preferences(example) for example in examples]
    people = np.array([shares[r].get((i, j), np.nan) for r, i, j in zip(pairs.record, pairs.better, pairs.worse)])
    figures = judge_figures(made, people, pairs, data.tokenized, list(map(formats.prompt_key, examples)), request.level)
    return EvaluationReport("judge", replace(request, model=name), data, {name: known}, figures, 0)


def in_characters(example: Example) -> TokenizedRecord:
    """The record with one number for each character that a judge sees, since one behind an API has no tokenizer here."""
    empty = np.zeros(0, dtype=np.int64)
    responses = tuple(np.zeros(len(without_thoughts(one.text)), dtype=np.int64) for one in example.responses)
    return TokenizedRecord(
        example.id,
        example.where,
        empty,
        responses,
        tuple(one.finished for one in example.responses),
        **judgements(example),
    )


def kappa(people: Floats, judge: Floats) -> float:
    """Cohen's kappa of choices between two responses: 1 for the first, -1 for the second, 0 for a tie.

    Which response is the first means nothing, so each pair counts both ways. Else the judge would agree by chance alone wherever the
    preferred response always comes first.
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
    """Figures for choices about N pairs: `pairs.better` is the first response of each pair, `pairs.worse` the second.

    `people` [N] is the share of people who prefer the first response, NaN where nobody compared the two.
    """
    clear = ~np.isnan(people) & ~np.isnan(made.outcome)
    strict = clear & (people != 0.5)
    side, chosen = np.sign(people - 0.5), 2 * made.outcome - 1
    clusters, sources = pairs.of(prompts), pairs.of([tokenized_record.source for tokenized_record in tokenized])
    figures = Figures(clusters[strict], level)
    right: Floats = (side * chosen)[strict]
    longer = (side * pairs.gaps(lengths_of(tokenized)))[strict]
    found = [
        figures.accuracy(
            "accuracy",
            "Agreement with people",
            right,
            "share of pairs where it chooses the response that people prefer",
        ),
        figures.accuracy(
            "length_accuracy", "Baseline: always the longer response", longer, "a judge should do better than this"
        ),
        figures.accuracy(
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
    whole = (
        (made.flips, "flips", t("Changes its choice with the order"), t("these pairs count as ties")),
        (made.prefers_first, "prefers_first", t("Prefers the response shown first"), t("50% without position bias")),
    )
    nan = float("nan")
    for value, key, name, about in whole:
        if value is not None:
            estimate = Estimate(value, nan, nan, len(made.outcome), len(set(clusters)), level, "no interval")
            found.append(Figure(key, name, estimate, about, "proportion"))
    groups = {name: sources[strict] == name for name in sorted(set(sources[strict].tolist()) - {""})}
    return found + accuracies(
        "source", groups, right, clusters[strict], level, "agreement with people on the records of this source"
    )
